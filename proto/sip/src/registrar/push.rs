//! The push notification parameters of a Contact (RFC 8599 4.1).

use serde::{Deserialize, Serialize};

use super::request::stable_hash;
use crate::header::NameAddr;
use crate::scan::is_token;
use crate::uri::{Uri, unescape};

/// The parameters needed to send a push notification to a user agent.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PushParams {
    /// `pn-provider`: the service, such as `apns`, `fcm` or `webpush`.
    pub provider: String,
    /// `pn-prid`: the user agent's ID at the service.
    pub prid: String,
    /// `pn-param`: additional service-specific data.
    pub param: Option<String>,
}

/// Identifies a push token among those of one user. It has 31 bits, so that it fits into the number
/// of a task.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct TokenId(pub u32);

impl PushParams {
    /// Returns the ID of the token.
    #[must_use]
    pub fn id(&self) -> TokenId {
        let hash = stable_hash(&(&self.provider, &self.prid));
        TokenId((hash >> 33) as u32)
    }

    /// Extracts the parameters from a Contact URI. Returns `None` if it does not request push.
    #[must_use]
    pub fn of(uri: &str) -> Option<Self> {
        let uri = Uri::parse(uri).ok()?;
        let param = |name| {
            uri.param(name)
                .filter(|value| !value.is_empty())
                .map(unescape)
        };
        Some(Self {
            provider: param("pn-provider")?,
            prid: param("pn-prid")?,
            param: param("pn-param"),
        })
    }

    /// Extracts the parameters from a Contact value.
    pub(super) fn of_contact(value: &str) -> Option<Self> {
        Self::of(NameAddr::parse(value).ok()?.uri.as_str())
    }
}

/// The Feature-Caps value for a Contact with a `pn-provider` (RFC 8599 5.6.1).
pub(super) fn capability(value: &str) -> Option<String> {
    let provider = NameAddr::parse(value).ok()?.uri.param("pn-provider")?;
    is_token(provider).then(|| format!("*;+sip.pns=\"{provider}\""))
}

/// Strips the `pn-` parameters from a Contact value before it is shown to other user agents, which
/// could use them to send pushes (RFC 8599 13).
pub(super) fn without_push_params(value: &str) -> String {
    let Some((uri, rest)) = value.split_once('>') else {
        return value.to_owned();
    };

    let is_push_param = |part: &&str| {
        part.get(..3)
            .is_some_and(|name| name.eq_ignore_ascii_case("pn-"))
    };
    // A part with an `@` is the end of the user name, and not a URI parameter.
    let parts = uri
        .split(';')
        .filter(|part| !is_push_param(part) || part.contains('@'));
    format!("{}>{rest}", parts.collect::<Vec<_>>().join(";"))
}
