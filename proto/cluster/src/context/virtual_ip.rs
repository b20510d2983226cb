//! Tells a virtual IP from the other addresses of cluster scope (PROTOCOL.md rule 39).
//!
//! The configuration of a virtual IP, of an anycast address and of a node behind DNS SRV can be the
//! same. They differ in the hosts to which the bound address is assigned, which the members gossip.

use crate::view::SharedIp;

/// What one member has last reported.
#[derive(Clone, Copy)]
pub(super) struct AddressReport<'a> {
    pub(super) shared_ips: &'a [SharedIp],
    /// The member is known to be running, so the report is not that of a failed holder.
    pub(super) is_current: bool,
}

/// Returns whether one of this member's addresses is a virtual IP, or `None` if the reports do not
/// show that, as while the address moves. `reports` includes this member's own.
pub(super) fn has_virtual_ip<'a>(
    own: &[SharedIp],
    reports: &(impl Iterator<Item = AddressReport<'a>> + Clone),
) -> Option<bool> {
    let mut verdict = None;
    for &SharedIp { address, .. } in own {
        let with_state = |is_held| {
            let state = SharedIp { address, is_held };
            reports
                .clone()
                .filter(move |report| report.shared_ips.contains(&state))
        };

        let is_anycast = with_state(true).filter(|report| report.is_current).count() > 1;
        if is_anycast {
            return Some(false);
        }
        if with_state(true).count() <= 1 && with_state(false).count() > 0 {
            verdict = Some(true);
        }
    }
    verdict
}
