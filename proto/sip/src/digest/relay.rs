//! Passes a server's digest challenges to an endpoint, and the endpoint's credentials back (SIP.md
//! S14).
//!
//! Both the proxy and the B2BUA do this. The endpoint's retry may arrive at any cluster member.
//! Each challenge therefore gets a *mark*, an authenticated prefix in its `opaque` parameter, which
//! the endpoint echoes (RFC 7616 3.3). From the mark, any member learns which server has issued the
//! nonce, and that the sender has received the challenge at its source address. The digest does not
//! cover `opaque`, so the mark can be removed again. For an endpoint that omits `opaque`, each
//! shard remembers the challenges that it has recently forwarded.

use std::collections::BTreeMap;
use std::hash::{Hash as _, Hasher as _};
use std::net::IpAddr;
use std::ops::{Range, RangeFrom};

use siphasher::sip::SipHasher13;

use super::params::DigestParams;
use crate::header::HeaderName;
use crate::locator::Sealer;
use crate::message::Message;
use crate::method::Method;
use crate::scan;
use crate::uri::Uri;

/// The length of a mark. It has 8 hexadecimal digits for the server's ID, 8 for a hash of the
/// expected retry's Call-ID and CSeq, and 16 for the MAC. The server's own `opaque` follows after a
/// dot.
const MARK_CHARS: usize = 32;
/// The position of the server's ID in a mark.
const MARK_SERVER: Range<usize> = 0..8;
/// The position of the MAC in a mark.
const MARK_MAC: RangeFrom<usize> = 16..;

/// A shard remembers at least this many of its latest challenges, and at most twice as many.
const RECENT_MIN: usize = 16_384;

/// The server of each recent challenge, by a keyed hash of the nonce and the expected retry. Two
/// generations bound its size without a timestamp per entry.
#[derive(Clone, Debug, Default)]
pub struct RecentChallenges {
    current: BTreeMap<u64, u32>,
    /// What `current` held when it last reached [`RECENT_MIN`] entries.
    previous: BTreeMap<u64, u32>,
}

impl RecentChallenges {
    /// Adds a key from [`DigestRelay::retry_keys`].
    pub fn insert(&mut self, key: u64, server: u32) {
        if self.current.len() >= RECENT_MIN {
            self.previous = std::mem::take(&mut self.current);
        }
        self.current.insert(key, server);
    }

    fn server(&self, key: u64) -> Option<u32> {
        self.current
            .get(&key)
            .or_else(|| self.previous.get(&key))
            .copied()
    }
}

/// Identifies the server at a SIP URI, with the same result on all members.
#[must_use]
pub fn server_id(target: &str) -> u32 {
    let mut hasher = SipHasher13::new();
    if let Ok(uri) = Uri::parse(target) {
        let host = uri.host.as_str().to_ascii_lowercase();
        (host, uri.port.unwrap_or(5060)).hash(&mut hasher);
    }
    u32::try_from(hasher.finish() >> 32).unwrap_or_default()
}

/// Returns whether this header field carries a challenge.
#[must_use]
pub const fn is_challenge(name: HeaderName) -> bool {
    matches!(
        name,
        HeaderName::WwwAuthenticate | HeaderName::ProxyAuthenticate
    )
}

const fn is_credentials(name: HeaderName) -> bool {
    matches!(
        name,
        HeaderName::Authorization | HeaderName::ProxyAuthorization
    )
}

/// Returns whether a response shows that the credentials of its request are wrong.
#[must_use]
pub fn rejects_login(response: &Message) -> bool {
    let is_stale = |value| {
        let stale = DigestParams::parse(value).and_then(|params| params.get("stale"));
        stale.is_some_and(|stale| stale.eq_ignore_ascii_case("true"))
    };

    match response.status() {
        Some(401 | 407) => !response
            .fields()
            .any(|field| is_challenge(field.name) && is_stale(field.value)),
        status => status == Some(403) && *response.method() == Method::Register,
    }
}

/// What a server's final response shows of the credentials in its request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LoginOutcome {
    /// A 2xx.
    Accepted,
    /// The password is wrong.
    Wrong,
    /// A 403 to another request than REGISTER. The password is wrong, or the user lacks a right.
    Forbidden,
    /// Any other failure. The server may not have checked the password.
    OtherFailure,
}

impl LoginOutcome {
    /// Returns `None` for a challenge that only replaces a stale nonce.
    #[must_use]
    pub fn of(response: &Message) -> Option<Self> {
        match response.status()? {
            _ if rejects_login(response) => Some(Self::Wrong),
            ..300 => Some(Self::Accepted),
            401 | 407 => None,
            403 => Some(Self::Forbidden),
            _ => Some(Self::OtherFailure),
        }
    }
}

/// Returns a digest value in which the parameter `name` has this text, or is absent.
fn with_param(value: &str, name: &str, text: Option<&str>) -> String {
    let (scheme, params) = scan::trim(value)
        .split_once([' ', '\t'])
        .unwrap_or_default();

    let mut kept = Vec::new();
    let mut rest = Some(params);
    while let Some(params) = rest {
        let (param, after) = scan::split_outside_quotes(params, b',');
        rest = after;
        if let Some((param_name, _)) = scan::cut(param, b'=')
            && !scan::trim(param_name).eq_ignore_ascii_case(name)
        {
            kept.push(scan::trim(param));
        }
    }

    let added = text.map(|text| format!("{name}={text}"));
    kept.extend(added.as_deref());
    format!("{scheme} {}", kept.join(", "))
}

/// Credentials that respond to a marked challenge.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MarkedCredentials {
    /// The [`server_id`] of the server that has issued the nonce.
    pub server: u32,
    /// Whether the request directly follows the one that was challenged.
    pub is_retry: bool,
    /// A keyed hash of the claimed identity: the From user and the user name in the credentials.
    pub login: u64,
}

/// The origin of a challenge, from its mark or from [`RecentChallenges`].
struct ChallengeOrigin<'a> {
    server: u32,
    /// Whether the request directly follows the one that was challenged.
    is_retry: bool,
    /// The server's own `opaque`.
    opaque: Option<&'a str>,
}

/// Marks the challenges to one request, and reads the marks in its credentials.
#[derive(Clone, Copy, Debug)]
pub struct DigestRelay<'a> {
    /// The cluster's keys. Its `fingerprint` is a 128-bit keyed hash that is the same on all
    /// members.
    pub sealer: &'a Sealer,
    /// The shard's recent challenges.
    pub recent: &'a RecentChallenges,
    /// The endpoint's request.
    pub request: &'a Message,
    /// The endpoint's address.
    pub source: IpAddr,
}

impl DigestRelay<'_> {
    /// The mark for a challenge of `server` whose retry will have the CSeq `cseq`.
    fn mark(&self, server: u32, nonce: &str, cseq: u32) -> String {
        let call_id = self.request.call_id();
        let retry = self
            .sealer
            .fingerprint(&[call_id.as_bytes(), &cseq.to_be_bytes()]);

        let source = self.source.to_canonical().to_string();
        let parts = [
            b"challenge",
            source.as_bytes(),
            nonce.as_bytes(),
            &server.to_be_bytes(),
        ];
        let mac = self.sealer.fingerprint(&parts);

        format!("{server:08x}{:08x}{:016x}", retry >> 96, mac >> 64)
    }

    /// The key in [`RecentChallenges`] for a retry with this nonce and CSeq, from the request's
    /// source and with its Call-ID.
    fn retry_key(&self, nonce: &str, cseq: u32) -> u64 {
        let source = self.source.to_canonical().to_string();
        let cseq = cseq.to_be_bytes();
        let parts = [
            source.as_bytes(),
            nonce.as_bytes(),
            self.request.call_id().as_bytes(),
            &cseq,
        ];
        u64::try_from(self.sealer.fingerprint(&parts) >> 64).unwrap_or_default()
    }

    /// Returns the key in [`RecentChallenges`] of each challenge in the request's response.
    #[must_use]
    pub fn retry_keys(&self, response: &Message) -> Vec<u64> {
        let cseq = self.request.cseq_number().wrapping_add(1);
        response
            .fields()
            .filter(|field| is_challenge(field.name))
            .filter_map(|field| DigestParams::parse(field.value)?.get("nonce"))
            .map(|nonce| self.retry_key(nonce, cseq))
            .collect()
    }

    /// Reads the mark at the start of `opaque`. Returns `None` unless its MAC is valid.
    fn read_mark<'v>(&self, opaque: &'v str, nonce: &str) -> Option<ChallengeOrigin<'v>> {
        let (mark, rest) = opaque.split_at_checked(MARK_CHARS)?;
        let server = u32::from_str_radix(mark.get(MARK_SERVER)?, 16).ok()?;
        let expected = self.mark(server, nonce, self.request.cseq_number());
        if mark.get(MARK_MAC) != expected.get(MARK_MAC) {
            return None;
        }

        // The MAC does not cover the CSeq. The whole mark matches only for the expected retry.
        Some(ChallengeOrigin {
            server,
            is_retry: mark == expected,
            opaque: rest.strip_prefix('.'),
        })
    }

    /// Determines which server's challenge a credentials value responds to, from its mark or else
    /// from the recent challenges. Also returns the server's own `opaque`.
    fn read<'v>(&self, value: &'v str) -> Option<(MarkedCredentials, Option<&'v str>)> {
        let params = DigestParams::parse(value)?;
        let nonce = params.get("nonce")?;

        let marked = params
            .get("opaque")
            .and_then(|opaque| self.read_mark(opaque, nonce));
        let ChallengeOrigin {
            server,
            is_retry,
            opaque,
        } = marked.or_else(|| {
            let key = self.retry_key(nonce, self.request.cseq_number());
            Some(ChallengeOrigin {
                server: self.recent.server(key)?,
                is_retry: true,
                opaque: None,
            })
        })?;

        let from = self.request.from().ok().and_then(|from| from.uri.user);
        let names = [from.unwrap_or_default(), params.get("username")?].map(str::as_bytes);
        let credentials = MarkedCredentials {
            server,
            is_retry,
            login: u64::try_from(self.sealer.fingerprint(&names) >> 64).ok()?,
        };
        Some((credentials, opaque))
    }

    /// The values of the request's Authorization and Proxy-Authorization fields.
    fn credential_values(&self) -> impl Iterator<Item = &str> {
        self.request
            .fields()
            .filter(|field| is_credentials(field.name))
            .map(|field| field.value)
    }

    /// The request's credentials whose challenge can be traced to a server.
    fn all_marked(&self) -> impl Iterator<Item = MarkedCredentials> {
        self.credential_values()
            .filter_map(|value| self.read(value))
            .map(|(credentials, _)| credentials)
    }

    /// Returns the request's marked credentials. It prefers those of a retry.
    #[must_use]
    pub fn credentials(&self) -> Option<MarkedCredentials> {
        self.all_marked()
            .min_by_key(|credentials| !credentials.is_retry)
    }

    /// Returns the [`MarkedCredentials::login`] hash of each of the request's marked credentials.
    pub fn logins(&self) -> impl Iterator<Item = u64> {
        self.all_marked().map(|credentials| credentials.login)
    }

    /// Returns the request's credentials for `server`.
    #[must_use]
    pub fn credentials_for(&self, server: u32) -> Option<MarkedCredentials> {
        self.all_marked()
            .find(|credentials| credentials.server == server)
    }

    /// Prepares the header fields that go to `server`. It removes the marks, and the credentials
    /// for other servers. If `is_strict`, it also removes credentials without a mark. Their
    /// rejection would not count as a failed login, so an attacker's guesses of a password would go
    /// uncounted.
    pub fn unmark(&self, fields: &mut Vec<(String, String)>, server: u32, is_strict: bool) {
        fields.retain_mut(|(name, value)| {
            if !is_credentials(HeaderName::from_bytes(name.as_bytes())) {
                return true;
            }
            let Some((credentials, opaque)) = self.read(value) else {
                return !is_strict;
            };

            let opaque = opaque.map(|opaque| format!("\"{opaque}\""));
            *value = with_param(value, "opaque", opaque.as_deref());
            credentials.server == server
        });
    }

    /// Adds a mark to a challenge of `server`. If the request had credentials but none for this
    /// server, it also sets `stale`, so that the endpoint does not conclude that its password is
    /// wrong.
    #[must_use]
    pub fn mark_challenge(&self, value: &str, server: u32) -> String {
        let Some(params) = DigestParams::parse(value) else {
            return value.to_owned();
        };
        let Some(nonce) = params.get("nonce") else {
            return value.to_owned();
        };

        let mark = self.mark(server, nonce, self.request.cseq_number().wrapping_add(1));
        let opaque = match params.get("opaque") {
            Some(own) => format!("\"{mark}.{own}\""),
            None => format!("\"{mark}\""),
        };
        let marked = with_param(value, "opaque", Some(&opaque));

        let has_credentials = self.credential_values().next().is_some();
        if has_credentials && self.credentials_for(server).is_none() {
            with_param(&marked, "stale", Some("true"))
        } else {
            marked
        }
    }
}
