//! The client side of digest authentication: responding to challenges from proxies and from the UAS
//! (RFC 3261 22.2, 22.3; RFC 7616 3.4).
//!
//! A [`DigestClient`] belongs to one request and its retries. Each retry carries credentials for
//! all challenges so far. A realm that rejects the first use of a nonce has rejected the password,
//! unless it marks the nonce as stale, which it may do once in a row. A challenge to a nonce that
//! was used before is always answered. The limits apply to each server separately.

use std::fmt;
use std::sync::Arc;

use super::challenge::Challenge;
use super::hash::{DigestInput, Hash, SignedRequest};
use crate::header::HeaderName;
use crate::message::Message;

/// The maximum number of realms that may challenge one request. With more, the request fails.
const REALMS_MAX: usize = 4;

/// The maximum number of challenges from one server that are answered for one request.
const CHALLENGES_MAX: u8 = 8;

/// Each challenge header and the header that carries its credentials.
const FIELDS: [(HeaderName, HeaderName); 2] = [
    (HeaderName::WwwAuthenticate, HeaderName::Authorization),
    (
        HeaderName::ProxyAuthenticate,
        HeaderName::ProxyAuthorization,
    ),
];

/// A user name and password for authenticating to a remote server.
#[derive(Clone, PartialEq, Eq)]
pub struct Login {
    user: Box<str>,
    password: Box<str>,
}

/// The error for a user name that cannot be sent, because the two sides would hash different bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("a user name must not be empty or contain quotes, backslashes or control characters")]
pub struct BadLogin;

impl Login {
    /// Creates a login from a user name and password.
    ///
    /// # Errors
    /// [`BadLogin`] if the name is empty or contains quotes, backslashes or control characters.
    pub fn new(user: &str, password: &str) -> Result<Self, BadLogin> {
        let forbidden = |c: char| c.is_control() || matches!(c, '"' | '\\');
        if user.is_empty() || user.contains(forbidden) {
            return Err(BadLogin);
        }

        Ok(Self {
            user: user.into(),
            password: password.into(),
        })
    }

    /// The user name.
    #[must_use]
    pub fn user(&self) -> &str {
        &self.user
    }
}

impl fmt::Debug for Login {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Login {:?} (secret)", self.user)
    }
}

/// The client's next step after a 401 or 407.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ChallengeOutcome {
    /// The server has asked for credentials: retry the request with them.
    Asked,
    /// The server rejected credentials that were already sent.
    Refused,
    /// The response contains no supported challenge.
    Unanswerable,
}

/// The digest authentication state of one outgoing request and its retries.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DigestClient {
    login: Arc<Login>,
    realms: Vec<RealmState>,
    /// The number of 401 and 407 responses to the current request.
    challenges: u8,
    /// The latest challenge was answerable, and the retry has not been built yet.
    needs_retry: bool,
}

/// The authentication state for one realm.
#[derive(Clone, Debug, PartialEq, Eq)]
struct RealmState {
    /// The header that carries the credentials.
    field: HeaderName,
    challenge: Challenge,
    /// The nonce count: the number of requests sent with this nonce.
    count: u32,
    /// Whether this nonce replaced one that was stale at its first use.
    renewed: bool,
}

impl RealmState {
    /// Whether `challenge` rejects only the nonce, and not the password. This holds if it has
    /// `stale`, unless the previous nonce was stale at its first use too. Some servers with
    /// single-use nonces omit `stale`, so it also holds if the nonce was sent more than once: the
    /// server must have accepted it the first time.
    fn is_outdated_by(&self, challenge: &Challenge) -> bool {
        let was_accepted = self.count > 1;
        let is_first_stale = challenge.stale && !self.renewed;
        was_accepted || is_first_stale
    }
}

impl DigestClient {
    /// Creates the state for a request that has not been challenged yet.
    #[must_use]
    pub fn new(login: Arc<Login>) -> Self {
        Self {
            login,
            realms: Vec::new(),
            challenges: 0,
            needs_retry: false,
        }
    }

    /// Discards all nonces and attempts, because the request moves to another server.
    pub(crate) fn reset(&mut self) {
        *self = Self::new(Arc::clone(&self.login));
    }

    /// Records that the request succeeded. The next request reuses the nonces, and its count of
    /// challenges starts at zero.
    pub(crate) fn on_accepted(&mut self) {
        self.challenges = 0;
    }

    /// Processes a 401 or 407 response: stores its challenges, and returns whether to retry.
    pub fn on_challenge(&mut self, response: &Message) -> ChallengeOutcome {
        let outcome = self.add_challenges(challenges(response));
        self.needs_retry = outcome == ChallengeOutcome::Asked;
        outcome
    }

    /// Stores one challenge per realm. A second challenge from a realm means that the password is
    /// wrong, unless it only replaces the nonce.
    fn add_challenges(&mut self, challenges: Vec<(HeaderName, Challenge)>) -> ChallengeOutcome {
        if challenges.is_empty() {
            return ChallengeOutcome::Unanswerable;
        }

        self.challenges = self.challenges.saturating_add(1);
        if self.challenges > CHALLENGES_MAX {
            return ChallengeOutcome::Refused;
        }

        for (field, challenge) in challenges {
            let new_state = |renewed| RealmState {
                field,
                challenge: challenge.clone(),
                count: 0,
                renewed,
            };
            let is_full = self.realms.len() >= REALMS_MAX;
            let same_realm = self
                .realms
                .iter_mut()
                .find(|state| state.field == field && state.challenge.realm == challenge.realm);

            match same_realm {
                Some(state) if state.is_outdated_by(&challenge) => {
                    let was_first_use = state.count <= 1;
                    *state = new_state(was_first_use);
                }
                None if !is_full => self.realms.push(new_state(false)),
                _ => return ChallengeOutcome::Refused,
            }
        }
        ChallengeOutcome::Asked
    }

    /// Whether the request must be retried with credentials.
    #[must_use]
    pub(crate) fn needs_retry(&self) -> bool {
        self.needs_retry
    }

    /// Builds the Authorization and Proxy-Authorization header fields for the next request, and
    /// counts a use of each nonce. The `cnonce` is a hash of `branch`, which is unpredictable.
    pub fn authorization_fields(
        &mut self,
        request: &SignedRequest<'_>,
        branch: &str,
    ) -> Vec<(String, String)> {
        self.needs_retry = false;
        let cnonce = Hash::Md5.of(&[branch.as_bytes()]);

        self.realms
            .iter_mut()
            .map(|state| {
                let value = state.credentials(&self.login, request, &cnonce);
                (state.field.as_str().to_owned(), value)
            })
            .collect()
    }
}

impl RealmState {
    /// Builds the Authorization or Proxy-Authorization value, and counts a use of the nonce.
    fn credentials(&mut self, login: &Login, request: &SignedRequest<'_>, cnonce: &str) -> String {
        self.count = self.count.saturating_add(1);
        let Challenge {
            realm,
            nonce,
            opaque,
            algorithm,
            qop,
            stale: _,
        } = &self.challenge;

        let count = format!("{:08x}", self.count);
        let input = DigestInput {
            algorithm: *algorithm,
            qop: *qop,
            nonce,
            cnonce,
            count: &count,
        };

        let secret = algorithm.hash.secret(&login.user, realm, &login.password);
        let response = input.response(&secret, request);

        let mut text = format!(
            "Digest username=\"{}\", realm=\"{realm}\", nonce=\"{nonce}\", uri=\"{}\", \
             response=\"{response}\", algorithm={}",
            login.user,
            request.uri,
            algorithm.name()
        );

        if let Some(qop) = qop {
            let qop = qop.as_str();
            text += &format!(", qop={qop}, cnonce=\"{cnonce}\", nc={count}");
        }
        if let Some(opaque) = opaque {
            text += &format!(", opaque=\"{opaque}\"");
        }
        text
    }
}

/// Returns the strongest supported challenge for each realm (RFC 8760 2.4), with the header that
/// must carry its credentials.
fn challenges(response: &Message) -> Vec<(HeaderName, Challenge)> {
    let mut found: Vec<(HeaderName, Challenge)> = Vec::new();
    for (challenge_header, credentials_header) in FIELDS {
        for challenge in response
            .headers(challenge_header)
            .filter_map(Challenge::parse)
        {
            // With more realms than the maximum, the request already fails.
            let is_full = found.len() > REALMS_MAX;
            let same_realm = found.iter_mut().find(|(field, chosen)| {
                *field == credentials_header && chosen.realm == challenge.realm
            });

            match same_realm {
                Some((_, chosen)) if chosen.algorithm.hash < challenge.algorithm.hash => {
                    *chosen = challenge;
                }
                None if !is_full => found.push((credentials_header, challenge)),
                _ => {}
            }
        }
    }
    found
}

#[cfg(test)]
mod tests {
    use super::super::params::DigestParams;
    use super::ChallengeOutcome::{Asked, Refused, Unanswerable};
    use super::*;

    fn login() -> Arc<Login> {
        Arc::new(Login::new("trunk", "secret").unwrap())
    }

    /// Builds a 401 with one challenge per line of `challenges`.
    fn unauthorized(challenges: &str) -> Message {
        let fields = challenges
            .lines()
            .map(str::trim)
            .fold(String::new(), |text, line| {
                let (header, rest) = line.split_once(' ').unwrap();
                format!("{text}{header}-Authenticate: Digest nonce=\"{rest}\r\n")
            });
        let text = format!(
            "SIP/2.0 401 No\r\nVia: SIP/2.0/UDP h;branch=z9hG4bK1\r\nFrom: <sip:a@h>;tag=a\r\n\
             To: <sip:b@h>;tag=b\r\nCall-ID: c\r\nCSeq: 1 INVITE\r\n{fields}\
             Content-Length: 0\r\n\r\n"
        );
        Message::parse(text.into()).unwrap()
    }

    const REQUEST: SignedRequest<'_> = SignedRequest {
        method: "INVITE",
        uri: "sip:b@h",
        body: b"v=0",
    };

    /// Summarises the next request's credentials: header, realm, nonce, algorithm and nonce count.
    fn next_credentials(client: &mut DigestClient) -> Vec<String> {
        let line = |(field, value): (String, String)| {
            let fields = DigestParams::parse(&value).unwrap();
            let get = |name| fields.get(name).unwrap_or("-");
            let [realm, nonce, hash, count] = ["realm", "nonce", "algorithm", "nc"].map(get);
            format!("{field} {realm} {nonce} {hash} {count}")
        };
        client
            .authorization_fields(&REQUEST, "mine")
            .into_iter()
            .map(line)
            .collect()
    }

    #[test]
    fn each_realm_gets_one_attempt_plus_one_if_stale() {
        let old = "WWW n2\", realm=\"r\", qop=\"auth\", stale=TRUE";
        for (responses, expected) in [
            (
                &["WWW n\", realm=\"r\""][..],
                &["Authorization r n MD5 -"][..],
            ),
            (
                &["WWW n\", realm=\"r\", qop=\"auth\"", old],
                &["Authorization r n2 MD5 00000001"],
            ),
            (
                &[
                    "Proxy n\", realm=\"r\", qop=\"auth\"",
                    "WWW m\", realm=\"r\", qop=\"auth\"",
                ],
                &[
                    "Proxy-Authorization r n MD5 00000002",
                    "Authorization r m MD5 00000001",
                ],
            ),
            (
                &[
                    "WWW n\", realm=\"r\", qop=\"auth\"",
                    "Proxy m\", realm=\"s\", qop=\"auth\"",
                    "WWW o\", realm=\"r\", qop=\"auth\"",
                ],
                &[
                    "Authorization r o MD5 00000001",
                    "Proxy-Authorization s m MD5 00000002",
                ],
            ),
            (
                &["WWW n\", realm=\"r\", algorithm=MD5, qop=\"auth\"
                   WWW o\", realm=\"r\", algorithm=SHA-256, qop=\"auth\"
                   WWW p\", realm=\"s\", algorithm=none"],
                &["Authorization r o SHA-256 00000001"],
            ),
        ] {
            let mut client = DigestClient::new(login());
            let mut credentials = Vec::new();
            for response in responses {
                assert_eq!(
                    client.on_challenge(&unauthorized(response)),
                    Asked,
                    "{response}"
                );
                assert!(client.needs_retry());
                credentials = next_credentials(&mut client);
                assert!(!client.needs_retry());
            }
            assert_eq!(credentials, expected);
            let again = unauthorized("WWW x\", realm=\"r\"");
            assert_eq!(client.on_challenge(&again), Refused, "{responses:?}");
            assert!(!client.needs_retry());
        }
    }

    #[test]
    fn stale_nonce_is_retried_only_once() {
        let mut client = DigestClient::new(login());
        let old = unauthorized("WWW n\", realm=\"r\", stale=true");
        for expected in [Asked, Asked, Refused] {
            assert_eq!(client.on_challenge(&old), expected);
        }
    }

    /// Each retry reuses the other realm's single-use nonce, so the challenges would never end.
    #[test]
    fn used_nonces_are_replaced_up_to_the_limit() {
        let mut client = DigestClient::new(login());
        let both = ["Proxy n\", realm=\"p\"", "WWW m\", realm=\"r\""];
        let answered = both.iter().cycle().take(50).take_while(|challenge| {
            next_credentials(&mut client);
            client.on_challenge(&unauthorized(challenge)) == Asked
        });
        assert_eq!(answered.count(), 8);
    }

    #[test]
    fn number_of_realms_is_limited() {
        let mut client = DigestClient::new(login());
        for realm in 0..REALMS_MAX {
            let challenge = unauthorized(&format!("Proxy n\", realm=\"{realm}\""));
            assert_eq!(client.on_challenge(&challenge), Asked);
        }
        let one_more = unauthorized("Proxy n\", realm=\"more\"");
        assert_eq!(client.on_challenge(&one_more), Refused);
        let none = unauthorized("WWW n\", realm=\"r\", qop=\"other\"");
        assert_eq!(DigestClient::new(login()).on_challenge(&none), Unanswerable);
    }

    #[test]
    fn credentials_have_correct_response_and_echo_opaque() {
        let mut client = DigestClient::new(login());
        let challenge = "WWW n\", realm=\"a \\\"b\\\"\", opaque=\"o\", qop=\"auth-int\"";
        client.on_challenge(&unauthorized(challenge));
        let (_, value) = client.authorization_fields(&REQUEST, "mine").remove(0);
        let fields = DigestParams::parse(&value).unwrap();
        let secret = Hash::Md5.secret("trunk", "a \\\"b\\\"", "secret");
        let body = Hash::Md5.of(&[b"v=0"]);
        let ha2 = Hash::Md5.of(&[b"INVITE", b"sip:b@h", body.as_bytes()]);
        let cnonce = fields.get("cnonce").unwrap();
        let all = format!("{secret}:n:00000001:{cnonce}:auth-int:{ha2}");
        let right = Hash::Md5.of(&[all.as_bytes()]);
        assert_eq!(fields.get("response"), Some(right.as_str()));
        assert_eq!(fields.get("opaque"), Some("o"));
        assert!(value.contains("qop=auth-int, "), "RFC 3261 25.1: no quotes");
    }

    #[test]
    fn debug_hides_password_and_bad_names_are_rejected() {
        let text = format!("{:?}", DigestClient::new(login()));
        assert!(
            text.contains("trunk") && !text.contains("\"secret\""),
            "{text}"
        );
        for bad in ["", "a\"b", "a\\", "a\r\nb"] {
            assert_eq!(Login::new(bad, "x"), Err(BadLogin), "{bad:?}");
        }
    }
}
