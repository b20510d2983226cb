//! Passes the caller's identity on in the INVITEs of a webhook application, with the same header
//! fields and privacy rules as a B2BUA route (RFC 3323, RFC 3325). The fields are stored, because a
//! `dial` may come long after the INVITE.
//!
//! The recipient's trust level is not known until a target is dialled, so the filtered fields are
//! stored once for each level. The numbers that the caller withholds are stored too, so that an
//! application cannot reveal one by putting it into `from`.

use callring_app::{Dial, Message};
use callring_base::sort::DynSort as _;
use callring_sip::Uri;
use serde::{Deserialize, Serialize};

use super::events::truncate;
use crate::common::{Fields, header_uri, is_among, uri_of};
use crate::routing::HeaderPolicy;
use crate::routing::identity::{ANONYMOUS, IdentityFilter, Party, Trust, has_anonymous_from};

/// The header fields that are inherited, the most important first.
const FIELDS: [&str; 7] = [
    "Privacy",
    "P-Asserted-Identity",
    "Remote-Party-ID",
    "Diversion",
    "History-Info",
    "Identity",
    "Identity-Info",
];
/// The size limit for the fields that one trust level receives.
const BYTES_MAX: usize = 3 * 1024;
/// Two numbers count as the same if they agree in this many last digits, whatever their prefixes.
const SIGNIFICANT_DIGITS: usize = 7;

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct CallerIdentity {
    /// The fields for an untrusted UA, a user and a trusted peer, indexed by `Trust as usize`.
    fields: [Fields; 3],
    /// The caller's numbers or user names, if it withholds them.
    withheld: Vec<String>,
}

/// Returns the user of a URI, or the last digits if that is a telephone number.
fn number_of(uri: &str) -> Option<String> {
    let user = match uri.strip_prefix("tel:") {
        Some(number) => number,
        None => Uri::parse(uri).ok()?.user?,
    };
    let user = user.split(';').next()?;

    let digits: String = user.chars().filter(char::is_ascii_digit).collect();
    let start = digits.len().checked_sub(SIGNIFICANT_DIGITS);
    let number = start.map_or(user, |start| &digits[start..]);
    Some(truncate(number).to_owned())
}

fn has_header(dial: &Dial, name: &str) -> bool {
    dial.headers
        .iter()
        .any(|(present, _)| is_among(present, &[name]))
}

impl CallerIdentity {
    /// Reads the INVITE of `caller`, which has authenticated as `user`.
    pub(super) fn of(invite: &Message, caller: Party, user: Option<&str>) -> Self {
        let policy = HeaderPolicy {
            pass: FIELDS.map(str::to_owned).into(),
            ..HeaderPolicy::default()
        };
        let rank = |name: &str| FIELDS.iter().position(|field| is_among(name, &[field]));

        let fields = [Trust::Untrusted, Trust::User, Trust::Trusted].map(|trust| {
            let from = caller;
            let to = Party::new(trust);
            let mut fields = IdentityFilter { from, to }.initial_headers(&policy, invite, user);
            fields.retain(|(name, _)| rank(name).is_some());
            fields.dyn_sort_by_key(|(name, _)| rank(name));

            let mut bytes = 0;
            fields.retain(|(name, value)| {
                bytes += name.len() + value.len();
                bytes <= BYTES_MAX
            });
            fields
        });

        let is_withheld = caller.hides_name() || has_anonymous_from(invite);
        let mut withheld = Vec::new();
        if is_withheld {
            withheld = ["From", "P-Asserted-Identity", "Remote-Party-ID"]
                .into_iter()
                .filter_map(|name| number_of(header_uri(invite, name)))
                .filter(|number| !is_among(number, &["anonymous"]))
                .collect();
        }

        Self { fields, withheld }
    }

    /// Returns whether this URI has a number that the caller withholds.
    pub(super) fn withholds(&self, uri: &str) -> bool {
        number_of(uri).is_some_and(|number| self.withheld.contains(&number))
    }

    /// Adds the caller's fields to an INVITE that presents the caller. A field that the application
    /// has set takes the place of the caller's field of that name. Identity fields that the
    /// caller's privacy request keeps from this recipient are then removed, including those that
    /// the application has set.
    pub(super) fn add_to_invite(&self, dial: &mut Dial, filter: IdentityFilter, trust: Trust) {
        let inherited: Fields = self.fields[trust as usize]
            .iter()
            .filter(|(name, _)| !has_header(dial, name))
            .cloned()
            .collect();
        dial.headers.extend(inherited);

        let is_private =
            |name: &str, value: &str| is_among(name, &FIELDS) && filter.is_private(name, value);
        dial.headers
            .retain(|(name, value)| !is_private(name, value));

        if self.withholds(uri_of(&dial.from)) {
            if trust != Trust::Trusted {
                ANONYMOUS.clone_into(&mut dial.from);
            } else if !has_header(dial, "Privacy") {
                dial.headers.push(("Privacy".to_owned(), "id".to_owned()));
            }
        }
    }
}
