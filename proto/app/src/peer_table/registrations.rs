//! Which server of a peer has the cluster's registration, so that requests go there first (NAMES.md
//! N24). The shard that registers reports the server, and any shard reports a 403 to a call.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use callring_base::peer::{PeerReportMap, RegistrationReport};
use callring_base::time::{Duration, Instant};
use callring_sip::resolve::{Target, TargetSet};
use callring_sip::uri::Uri;

use super::PeerTable;

/// How long a 403 is reported. The report must reach every member.
const REJECTION_PERIOD: Duration = Duration::from_secs(3);

/// What this shard reports about one peer.
#[derive(Clone, Copy, Debug, Default)]
struct LocalRegistration {
    server: Option<SocketAddr>,
    rejected_until: Option<Instant>,
}

/// The registrations, by the name of the peer.
#[derive(Clone, Debug, Default)]
pub(super) struct Registrations {
    /// An entry is never removed, because other members keep a report until a new one replaces it.
    local: BTreeMap<String, LocalRegistration>,
    remote: BTreeMap<String, RegistrationReport>,
}

impl Registrations {
    pub(super) fn on_reports(&mut self, reports: &PeerReportMap) {
        self.remote.clone_from(&reports.registrations);
    }

    /// Adds this shard's reports, and returns when the next of them changes by itself.
    pub(super) fn report(&mut self, reports: &mut PeerReportMap, now: Instant) -> Option<Instant> {
        for (peer, local) in &mut self.local {
            local.rejected_until.take_if(|until| *until <= now);
            let report = RegistrationReport {
                server: local.server,
                has_rejected_call: local.rejected_until.is_some(),
            };
            reports.registrations.insert(peer.clone(), report);
        }
        let ends = self.local.values().filter_map(|local| local.rejected_until);
        ends.min()
    }

    /// Withdraws the servers of the peers for which `is_registered` is false.
    pub(super) fn retain_servers(&mut self, is_registered: impl Fn(&str) -> bool) {
        for (peer, local) in &mut self.local {
            local.server.take_if(|_| !is_registered(peer));
        }
    }
}

impl PeerTable {
    /// Returns what the cluster knows about its registration with `peer`.
    #[doc(hidden)]
    #[must_use]
    pub fn registration(&self, peer: &str) -> RegistrationReport {
        let local = self
            .registrations
            .local
            .get(peer)
            .copied()
            .unwrap_or_default();
        let remote = self
            .registrations
            .remote
            .get(peer)
            .copied()
            .unwrap_or_default();
        RegistrationReport {
            server: local.server.or(remote.server),
            has_rejected_call: local.rejected_until.is_some() || remote.has_rejected_call,
        }
    }

    /// Sets the server at which this shard is registered with the peer at this index.
    #[doc(hidden)]
    pub fn set_registered_server(
        &mut self,
        index: usize,
        server: Option<SocketAddr>,
        now: Instant,
    ) {
        // Only a host name leaves the choice of a server to callring.
        let Some(entry) = self
            .peers
            .get(index)
            .filter(|entry| !entry.resolved.is_empty())
        else {
            return;
        };

        let local = &mut self.registrations.local;
        if local.get(&entry.rules.name).and_then(|local| local.server) != server {
            local.entry(entry.rules.name.clone()).or_default().server = server;
            self.next_report = Some(now);
        }
    }

    /// Records that `peer` has rejected a call with 403, as it does if it has lost the
    /// registration.
    #[doc(hidden)]
    pub fn on_call_forbidden(&mut self, peer: &str, now: Instant) {
        if self
            .named(peer)
            .is_some_and(|rules| rules.register.is_some())
        {
            let local = self.registrations.local.entry(peer.to_owned()).or_default();
            local.rejected_until = Some(now + REJECTION_PERIOD);
            self.schedule_report(now);
        }
    }

    /// Returns whether the latest DNS result for the peer at this index prefers no other server to
    /// `server`.
    #[doc(hidden)]
    #[must_use]
    pub fn is_preferred_server(&self, index: usize, server: SocketAddr) -> bool {
        let mut names = self
            .peers
            .get(index)
            .into_iter()
            .flat_map(|entry| &entry.resolved);
        names.any(|resolved| {
            let mut preferred = resolved.targets.iter().take(resolved.preferred_count);
            preferred.any(|target| target.address == server)
        })
    }

    /// Puts the server that has the registration with `peer` before the other `targets`, to which
    /// the URI `hop` has resolved. That server may have left DNS since.
    #[doc(hidden)]
    pub fn prefer_registered_server(&self, peer: &str, hop: &str, targets: &mut TargetSet) {
        let Some(address) = self.registration(peer).server else {
            return;
        };
        let (Some(entry), Ok(uri), Some(first)) =
            (self.entry(peer), Uri::parse(hop), targets.target())
        else {
            return;
        };

        // The peer may have another host name, port or transport for calls than for REGISTER.
        let is_same_service = entry.host_names().any(|(name, resolved)| {
            let has_resolved_to_server = resolved.seen.iter().any(|(ip, _)| *ip == address.ip());
            let transport = resolved.targets.first().map(|target| target.transport);
            name.is_of(uri.host.as_str())
                && has_resolved_to_server
                && transport == Some(first.transport)
                && uri.port.is_none_or(|port| port == address.port())
        });
        let listed = targets
            .all()
            .iter()
            .find(|target| target.address == address);
        let unlisted = is_same_service.then_some(Target { address, ..first });
        if let Some(target) = listed.copied().or(unlisted) {
            targets.put_first(target);
        }
    }
}
