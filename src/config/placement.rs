//! The keys of `[node]` that control call placement: sites, labels and admission.
//!
//! Routes select members by their labels. `standby`, `ramp_up_s` and `back_off` reduce a member's
//! share of the new calls that edge nodes distribute. See [`Placement`].

use std::time::Duration;

use callring_runtime::config_reader::{Sourced, Validator};
use callring_runtime::node::Placement;

use super::keys::{node, replication};
use super::raw::RawConfig;

/// The maximum number of labels that members read from each other's metadata.
const LABELS_MAX: usize = 16;
/// The longest zone, site or label.
const NAME_BYTES_MAX: usize = 63;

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

pub(super) fn validate(check: &mut Validator, raw: &RawConfig) -> Placement {
    let labels = node::LABELS.given(raw);
    if let Some(label) = labels.get(LABELS_MAX) {
        let text = format!("too many labels; the limit is {LABELS_MAX}");
        check.error(label, text);
    }

    let site = short_name(check, "site", node::SITE.given(raw));
    let is_edge = node::ROLE
        .given(raw)
        .is_some_and(|role| role.value == "edge");
    if let Some(ack) = replication::ACK
        .given(raw)
        .filter(|ack| ack.value == "site")
        && site.is_empty()
        && !is_edge
    {
        let text = "\"site\" requires this node's site; set it in [node], e.g. site = \
                    \"west\"";
        check.error(ack, text);
    }

    let ramp_up_s = node::RAMP_UP_S.value(check, raw);

    let mut placement = Placement::default();
    placement.site = site;
    placement.labels = labels
        .iter()
        .map(|label| short_name(check, "label", Some(label)))
        .collect();
    placement.standby = node::STANDBY.value(raw);
    placement.ramp_up = Duration::from_secs(ramp_up_s);
    placement.back_off = node::BACK_OFF.value(raw);
    placement
}
