//! Follows 3xx redirects (RFC 3261 8.1.3.4, 21.3). The callee is not trusted: the router must allow
//! each address, each is tried once, and their number is limited. `forwarding` then applies the
//! callee's rights to them.

use callring_app::Message;
use callring_base::sort::DynSort as _;
use callring_sip::{HeaderName, NameAddr};
use serde::{Deserialize, Serialize};

use crate::routing::dialler::rights::{ChosenBy, Target};
use crate::routing::{Redirects, Router};

/// The maximum number of targets, including those already tried, up to which a call follows
/// redirects.
const FOLLOWED_MAX: usize = 8;

/// The redirect policy of a call and the targets that it has tried.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct RedirectHistory {
    pub(super) redirects: Redirects,
    /// Every target tried so far.
    tried: Vec<String>,
}

impl RedirectHistory {
    /// Records that `target` is being tried.
    pub(super) fn record(&mut self, target: &str) {
        if self.redirects == Redirects::Follow {
            self.tried.push(target.to_owned());
        }
    }

    /// Returns the Contacts of a 3xx that may be followed, highest q-value first.
    pub(super) fn redirect_targets(&self, router: &dyn Router, response: &Message) -> Vec<String> {
        // 305 names a proxy and 380 another service, so neither is followed.
        if self.redirects != Redirects::Follow || !matches!(response.status(), Some(300..=302)) {
            return Vec::new();
        }

        let contacts = response.values(HeaderName::Contact);
        let contacts = contacts.filter_map(|value| NameAddr::parse(value).ok());
        let mut accepted: Vec<(u16, String)> = Vec::new();
        for contact in contacts {
            // A Request-URI has no headers (RFC 3261 19.1.1).
            let target = contact.uri.without_headers();

            let is_duplicate = accepted.iter().any(|(_, other)| other == target);
            let was_tried = self.tried.iter().any(|other| other == target);
            let has_room = self.tried.len() + accepted.len() < FOLLOWED_MAX;
            let is_allowed = Target::new(target, ChosenBy::Redirect)
                .check(router)
                .is_ok();

            if has_room && is_allowed && !is_duplicate && !was_tried {
                let q = contact.params.get("q").map(|param| param.text());
                accepted.push((q_in_thousandths(q.as_deref()), target.to_owned()));
            }
        }

        // Stable: ties keep their order.
        accepted.dyn_sort_by_key(|(q, _)| std::cmp::Reverse(*q));
        accepted.into_iter().map(|(_, target)| target).collect()
    }
}

/// Converts a q-value to thousandths. A missing or invalid one counts as 1.
fn q_in_thousandths(q: Option<&str>) -> u16 {
    let q = q.and_then(|text| text.trim().parse::<f32>().ok());
    let q = q.filter(|q| (0.0..=1.0).contains(q)).unwrap_or(1.0);
    (q * 1_000.0).round() as u16
}
