//! Public GRUUs (RFC 5627; NAMES.md N19): an address-of-record with a `gr` parameter that selects
//! one user agent by its `+sip.instance`. They are stateless, so every cluster member generates and
//! parses them in the same way.

use std::fmt;

use super::{Binding, proxied};
use crate::uri::{escape, unescape};

/// The prefix of a target that refers to a registered user.
const SCHEME: &str = "registered:";

/// A registered user, or one of that user's instances, as the target of a request. It is written
/// `registered:alice@example.com`, optionally followed by `;gr=urn:uuid:...`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Callee<'a> {
    /// The user and domain, such as `alice@example.com`.
    pub user: &'a str,
    /// The URI-escaped `gr` value, or `None` for all of the user's bindings.
    pub instance: Option<&'a str>,
}

impl<'a> Callee<'a> {
    /// Parses a target. Returns `None` if it does not start with `registered:`.
    #[must_use]
    pub fn of(target: &'a str) -> Option<Self> {
        let named = target.strip_prefix(SCHEME)?;

        Some(match named.rsplit_once(";gr=") {
            // An `@` after `;gr=` shows that the text is part of the user name.
            Some((user, instance)) if !instance.contains('@') => Self {
                user,
                instance: Some(instance),
            },
            _ => Self {
                user: named,
                instance: None,
            },
        })
    }

    /// Whether the target selects this binding of the user.
    #[must_use]
    pub fn means(&self, binding: &Binding) -> bool {
        let Some(instance) = self.instance else {
            return true;
        };
        // `instance` can also be an internal selector for a binding that is registered at a PBX.
        if let Some(is_selected) = proxied::selects(instance, binding) {
            return is_selected;
        }

        binding
            .instance
            .as_deref()
            .is_some_and(|own| urn(own).eq_ignore_ascii_case(&unescape(instance)))
    }
}

impl fmt::Display for Callee<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{SCHEME}{}", self.user)?;
        if let Some(instance) = self.instance {
            write!(f, ";gr={instance}")?;
        }
        Ok(())
    }
}

/// The URN in a `+sip.instance` value, without its angle brackets.
fn urn(instance: &str) -> &str {
    instance.trim_matches(['<', '>'])
}

/// The public GRUU for an instance of an address-of-record such as `sip:alice@example.com`.
pub(super) fn public(aor: &str, instance: &str) -> Option<String> {
    let (user, domain) = aor.strip_prefix("sip:")?.rsplit_once('@')?;
    let user = escape(user, b"-_.+*");
    let gr = escape(urn(instance), b"-_.:");
    if gr.is_empty() || proxied::is_proxied(aor) {
        return None;
    }

    Some(format!("sip:{user}@{domain};gr={gr}"))
}
