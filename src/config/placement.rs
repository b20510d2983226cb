//! The keys of `[node]` that control call placement: sites, labels and admission.
//!
//! A *site* is a group of members that can fail as a whole, such as a data centre. Routes select
//! members by their *labels*. `standby`, `ramp_up_s` and `back_off` reduce a member's share of the
//! new calls that edge nodes distribute. An edge node receives SIP for the members, and owns no
//! calls.

use std::time::Duration;

use callring_runtime::config_reader::{Sourced, Validator};
use callring_runtime::node::Placement;

use super::raw::RawConfig;

/// The maximum number of labels that members read from each other's metadata.
const LABELS_MAX: usize = 16;
/// The longest zone, site or label.
const NAME_BYTES_MAX: usize = 63;
const RAMP_UP_S_MAX: u64 = 3_600;

/// Validates a zone, a site or a label. `subject` names it in the error.
pub(super) fn short_name(
    check: &mut Validator,
    subject: &str,
    given: Option<&Sourced<String>>,
) -> String {
    let Some(given) = given else {
        return String::new();
    };

    if given.value.len() > NAME_BYTES_MAX
        || !given.value.bytes().all(|byte| byte.is_ascii_graphic())
    {
        let text =
            format!("invalid {subject}; use at most 63 printable ASCII characters, without spaces");
        check.error(given, text);
    }
    given.value.clone()
}

pub(super) fn validate(check: &mut Validator, config: &RawConfig) -> Placement {
    let keys = &config.placement;
    if let Some(label) = keys.labels.get(LABELS_MAX) {
        let text = format!("too many labels; the limit is {LABELS_MAX}");
        check.error(label, text);
    }

    let site = short_name(check, "site", keys.site.as_ref());
    let is_edge = config
        .role
        .as_ref()
        .is_some_and(|role| role.value == "edge");
    if let Some(ack) = config.ack.as_ref().filter(|ack| ack.value == "site")
        && site.is_empty()
        && !is_edge
    {
        let text = "\"site\" requires this node's site; set it in [node], e.g. site = \
                    \"west\"";
        check.error(ack, text);
    }

    let flag = |given: &Option<Sourced<bool>>| given.as_ref().map(|given| given.value);
    // The minimum and the default are both 0.
    let ramp_up_s = check.number(keys.ramp_up_s.as_ref(), 0, RAMP_UP_S_MAX, 0);

    let mut placement = Placement::default();
    placement.site = site;
    placement.labels = keys
        .labels
        .iter()
        .map(|label| short_name(check, "label", Some(label)))
        .collect();
    placement.standby = flag(&keys.standby).unwrap_or(placement.standby);
    placement.ramp_up = Duration::from_secs(ramp_up_s);
    placement.back_off = flag(&keys.back_off).unwrap_or(placement.back_off);
    placement
}
