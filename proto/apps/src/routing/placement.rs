//! A route's constraints on which member owns its new calls.

use callring_app::{Message, PlacementHint};
use callring_sip::Uri;

use crate::common::{is_among, uri_of};

/// Constrains which member owns a route's new calls. By default a call stays where it arrives.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PlacementRule {
    /// The owner must have this label.
    pub label: Option<String>,
    /// Calls with the same value in this header field get the same owner. For From and To, only the
    /// user part counts. Calls without the field are placed as usual.
    pub affinity: Option<String>,
}

impl PlacementRule {
    /// Returns the label and the affinity key for the call that `invite` starts.
    pub(super) fn hint(&self, invite: &Message) -> PlacementHint<'_> {
        let affinity_key = |name: &str| {
            let value = invite.header_named(name)?;
            if !is_among(name, &["From", "To"]) {
                return Some(value.to_owned());
            }

            let uri = uri_of(value);
            let user = Uri::parse(uri).ok().and_then(|uri| uri.user_text());
            Some(user.as_deref().unwrap_or(uri).to_owned())
        };

        PlacementHint {
            label: self.label.as_deref(),
            affinity: self.affinity.as_deref().and_then(affinity_key),
        }
    }
}
