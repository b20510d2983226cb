//! The server side of digest authentication: issuing challenges and verifying credentials (RFC 7616
//! 3.3 to 3.6, RFC 8760 2, RFC 3261 22.4).
//!
//! Challenges are stateless. A nonce is encrypted and authenticated with the cluster key by a
//! [`Sealer`]. It is bound to a Call-ID, a source IP and the *nonce epoch*, a
//! counter that all members advance together. Any member can verify it, and an eavesdropper cannot
//! use it for another call or address. The caller must enforce single use, with the nonce ID that
//! an authenticated request gets in [`AuthResult::Known`].
//!
//! Password hashes are looked up through a callback and never stored here.

use std::net::IpAddr;

use callring_base::rng::Rng;

use super::hash::{Algorithm, DigestInput, Hash, Qop, SignedRequest};
use super::params::DigestParams;
use crate::header::HeaderName;
use crate::htdigest::Ha1;
use crate::locator::{Nonce, Sealer};
use crate::message::Message;
use crate::uri::Uri;

/// Issues digest challenges and verifies credentials for one realm.
#[derive(Clone, Copy, Debug)]
pub struct DigestServer<'a> {
    /// The realm: a domain without quotes or backslashes.
    pub realm: &'a str,
    /// The current nonce epoch, as known to this member.
    pub epoch: u32,
    /// Encrypts and authenticates nonces with the cluster key.
    pub sealer: &'a Sealer,
}

/// A request and its source address.
#[derive(Clone, Copy, Debug)]
pub struct Source<'a> {
    /// The request as received.
    pub request: &'a Message,
    /// The source IP address. The port is omitted, because a NAT may change it between requests.
    pub address: IpAddr,
}

/// The unverified contents of a request's credentials.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ClaimedIdentity {
    /// The user name.
    pub user: String,
    /// The hash algorithm of the credentials.
    pub hash: Hash,
    /// The nonce in the credentials.
    pub nonce: String,
    /// Whether the cluster recently issued the nonce to this source and Call-ID, which shows that
    /// the source address is not spoofed.
    pub has_valid_nonce: bool,
}

/// The result of verifying a request's credentials.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum AuthResult {
    /// There are no credentials for this realm, so the request must be challenged.
    Nothing,
    /// The request is authenticated.
    Known {
        /// The user name.
        user: String,
        /// An ID of the nonce that is the same on every member, for replay detection.
        nonce: u64,
    },
    /// The nonce has expired or the credentials belong to another source or request, so the
    /// password was not checked. The request must be challenged again with `stale`. This is not a
    /// failed login, because user agents reuse nonces.
    Stale,
    /// The nonce is valid, but the password is wrong or there is no such user.
    Wrong {
        /// The claimed user name.
        user: String,
    },
}

impl Nonce {
    /// The nonce contents for this request in the current epoch. `scope` is a hash of the request's
    /// Call-ID and source IP.
    fn of(server: &DigestServer<'_>, source: &Source<'_>) -> Self {
        let address = source.address.to_canonical().to_string();
        let parts = [source.request.call_id().as_bytes(), address.as_bytes()];
        Self {
            epoch: server.epoch,
            scope: high_bits(server.sealer.fingerprint(&parts)),
        }
    }

    /// Whether this nonce has the same Call-ID and source as `current`, and is from the previous,
    /// current or next epoch. Another member may have advanced the epoch first. A nonce thus
    /// expires after at most two epochs.
    fn is_valid_for(self, current: Self) -> bool {
        let oldest_epoch = current.epoch.wrapping_sub(1);
        self.scope == current.scope && self.epoch.wrapping_sub(oldest_epoch) <= 2
    }
}

/// Shortens a keyed hash to 64 bits.
fn high_bits(hash: u128) -> u64 {
    u64::try_from(hash >> 64).unwrap_or_default()
}

impl DigestServer<'_> {
    /// Returns the WWW-Authenticate or Proxy-Authenticate values, one per header field, strongest
    /// first (RFC 8760 2.3). `hashes` should be the algorithms for which the From user has an HA1,
    /// since some user agents always pick the first challenge. For an unknown user, pass those that
    /// most users have.
    pub fn challenges(
        &self,
        source: &Source<'_>,
        hashes: &[Hash],
        stale: bool,
        rng: &mut Rng,
    ) -> Vec<String> {
        let nonce = self.sealer.seal_nonce(Nonce::of(self, source), rng);

        let mut hashes = hashes.to_vec();
        hashes.sort_unstable_by(|left, right| right.cmp(left));
        hashes.dedup();

        let stale = if stale { ", stale=true" } else { "" };
        let value = |hash: Hash| {
            let realm = self.realm;
            let name = hash.as_str();
            format!(
                "Digest realm=\"{realm}\", nonce=\"{nonce}\", algorithm={name}, \
                 qop=\"auth\"{stale}"
            )
        };
        hashes.into_iter().map(value).collect()
    }

    /// Extracts the claimed user and algorithm, and checks that the nonce was recently issued to
    /// this source. This needs no password.
    #[must_use]
    pub fn claim(&self, source: &Source<'_>) -> Option<ClaimedIdentity> {
        let fields = self.credentials_in(source.request, HeaderName::Authorization)?;
        let nonce = self
            .sealer
            .open_nonce(fields.get("nonce").unwrap_or_default());

        Some(ClaimedIdentity {
            user: fields.get("username")?.to_owned(),
            hash: Algorithm::parse(fields.get("algorithm"))?.hash,
            nonce: fields.get("nonce").unwrap_or_default().to_owned(),
            has_valid_nonce: nonce.is_some_and(|nonce| nonce.is_valid_for(Nonce::of(self, source))),
        })
    }

    /// The credentials for our realm. A field with an empty nonce or response only names the user
    /// (3GPP TS 24.229 5.1.1.2). Such a field is ignored: it is no failed login, and it reveals
    /// nothing about the password.
    fn credentials_in<'m>(
        &self,
        request: &'m Message,
        field: HeaderName,
    ) -> Option<DigestParams<'m>> {
        request
            .headers(field)
            .filter_map(DigestParams::parse)
            .find(|fields| {
                let names_only_user = fields.get("nonce").is_none_or(str::is_empty)
                    || fields.get("response") == Some("");
                fields.get("realm") == Some(self.realm) && !names_only_user
            })
    }

    /// Verifies the credentials in `field`, which is Authorization or Proxy-Authorization. `secret`
    /// looks up a user's HA1. An unknown user costs the same computation as a known one.
    pub fn check(
        &self,
        source: &Source<'_>,
        field: HeaderName,
        secret: impl Fn(&str, Hash) -> Option<Ha1>,
    ) -> AuthResult {
        let Some(fields) = self.credentials_in(source.request, field) else {
            return AuthResult::Nothing;
        };
        let Some(user) = fields.get("username") else {
            return AuthResult::Nothing;
        };

        // Without a valid nonce, the source address may be forged, so the attempt cannot count as
        // a failed login. The result must therefore not depend on the password.
        let nonce_text = fields.get("nonce").unwrap_or_default();
        let nonce = self.sealer.open_nonce(nonce_text);
        let is_nonce_valid = nonce.is_some_and(|nonce| nonce.is_valid_for(Nonce::of(self, source)));
        let uri = fields.get("uri").unwrap_or_default();
        if !is_nonce_valid || !digest_uri_matches(source.request, uri) {
            return AuthResult::Stale;
        }

        let wrong = || AuthResult::Wrong {
            user: user.to_owned(),
        };
        let Some(hash) = Algorithm::parse(fields.get("algorithm")).map(|algorithm| algorithm.hash)
        else {
            return wrong();
        };

        // An unknown user is checked against a dummy hash, and rejected only afterwards.
        let ha1 = secret(user, hash);
        let expected =
            expected_response(&fields, ha1.as_deref().unwrap_or("nobody"), source.request);
        let Some((expected, received)) = expected.zip(fields.get("response")) else {
            return wrong();
        };

        // Compare keyed hashes, so that the timing reveals nothing.
        let received = received.to_ascii_lowercase();
        let fingerprint = |text: &str| self.sealer.fingerprint(&[text.as_bytes()]);
        if fingerprint(&expected) != fingerprint(&received) || ha1.is_none() {
            return wrong();
        }

        AuthResult::Known {
            user: user.to_owned(),
            nonce: high_bits(fingerprint(nonce_text)),
        }
    }
}

/// Whether the digest `uri` matches this request (RFC 7616 3.4.6), so that captured credentials
/// cannot be used to dial another number. The To user also matches, because a proxy may have
/// rewritten the Request-URI. A `uri` without a user is accepted, because some user agents send
/// only a domain.
fn digest_uri_matches(request: &Message, uri: &str) -> bool {
    let user = |uri: &Uri<'_>| uri.user_text();
    let Some(signed_user) = Uri::parse(uri).ok().as_ref().and_then(user) else {
        return true;
    };

    let target = request.uri().ok().as_ref().and_then(user);
    let to = || request.to().ok().and_then(|to| user(&to.uri));
    target.as_ref() == Some(&signed_user) || to() == Some(signed_user)
}

/// Computes the expected `response` parameter from the HA1 `secret`. `uri` may differ from the
/// Request-URI, which a proxy may have rewritten (RFC 3261 22.4). Returns `None` if a parameter is
/// missing or unsupported.
fn expected_response(fields: &DigestParams<'_>, secret: &str, request: &Message) -> Option<String> {
    let qop = match fields.get("qop") {
        Some(qop) => Some(Qop::parse(qop)?),
        None => None, // RFC 2069 clients
    };
    let input = DigestInput {
        algorithm: Algorithm::parse(fields.get("algorithm"))?,
        qop,
        nonce: fields.get("nonce")?,
        cnonce: fields.get("cnonce").unwrap_or_default(),
        count: fields.get("nc").unwrap_or_default(),
    };

    let signed = SignedRequest {
        method: request.method().as_str(),
        uri: fields.get("uri")?,
        body: request.body(),
    };
    Some(input.response(secret, &signed))
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use callring_base::rng::from_seed;

    use super::super::{ChallengeOutcome, DigestClient, Login};
    use super::*;
    use crate::locator::{SealKey, SealKeys};

    const REALM: &str = "example.com";

    fn sealer(key: u8) -> Sealer {
        let keys = SealKeys {
            current: SealKey {
                id: 1,
                key: [key; 32],
            },
            previous: None,
            position_secret: [1; 16],
            stateless_secret: [2; 16],
        };
        Sealer::new(keys).unwrap()
    }

    fn server(sealer: &Sealer, epoch: u32) -> DigestServer<'_> {
        DigestServer {
            realm: REALM,
            epoch,
            sealer,
        }
    }

    fn message(start: &str, call_id: &str, fields: &str) -> Message {
        let text = format!(
            "{start}\r\nVia: SIP/2.0/UDP h;branch=z9hG4bK1\r\nFrom: <sip:alice@h>;tag=a\r\n\
             To: <sip:b@h>\r\nMax-Forwards: 70\r\nCall-ID: {call_id}\r\nCSeq: 1 REGISTER\r\n\
             {fields}Content-Length: 0\r\n\r\n"
        );
        Message::parse(text.into()).unwrap()
    }

    fn request(call_id: &str, fields: &str) -> Message {
        message("REGISTER sip:h SIP/2.0", call_id, fields)
    }

    fn secret(user: &str, hash: Hash) -> Option<Ha1> {
        (user == "alice").then(|| hash.secret(user, REALM, "wonder"))
    }

    #[test]
    fn empty_credentials_are_not_a_failed_login() {
        let sealer = sealer(1);
        let server = server(&sealer, 0);
        let check = |fields: &str| verify(&server, "c", "192.0.2.9", fields);
        let valid = authorization(&server, &[Hash::Md5], "wonder");
        for rest in [
            "",
            r#",nonce="",response="""#,
            r#",nonce="",response="0""#,
            r#",nonce=1,response="""#,
        ] {
            let empty = format!("Authorization: Digest username=alice,realm={REALM}{rest}\r\n");
            assert_eq!(check(&empty), AuthResult::Nothing, "{rest}");
            assert!(matches!(check(&(empty + &valid)), AuthResult::Known { .. }));
        }
    }

    /// The Authorization header with which alice responds to a challenge for Call-ID `c`.
    fn authorization(server: &DigestServer<'_>, hashes: &[Hash], password: &str) -> String {
        let source = Source {
            request: &request("c", ""),
            address: "192.0.2.9".parse().unwrap(),
        };
        let challenges = server.challenges(&source, hashes, false, &mut from_seed([3; 32]));
        let fields = challenges.iter().fold(String::new(), |text, value| {
            format!("{text}WWW-Authenticate: {value}\r\n")
        });
        let unauthorized = message("SIP/2.0 401 Unauthorized", "c", &fields);
        let login = Login::new("alice", password).unwrap();
        let mut client = DigestClient::new(Arc::new(login));
        assert_eq!(client.on_challenge(&unauthorized), ChallengeOutcome::Asked);
        let signed = SignedRequest {
            method: "REGISTER",
            uri: "sip:h",
            body: b"",
        };
        let (name, value) = client.authorization_fields(&signed, "mine").remove(0);
        format!("{name}: {value}\r\n")
    }

    fn verify(server: &DigestServer<'_>, call_id: &str, address: &str, fields: &str) -> AuthResult {
        let source = Source {
            request: &request(call_id, fields),
            address: address.parse().unwrap(),
        };
        server.check(&source, HeaderName::Authorization, secret)
    }

    /// Any member accepts the nonce within these bounds. Outside them, the result is `Stale`.
    #[test]
    fn nonce_is_bound_to_call_id_source_and_adjacent_epochs() {
        let seals = sealer(7);
        for epoch in [5, 0, u32::MAX] {
            let fields =
                authorization(&server(&seals, epoch), &[Hash::Md5, Hash::Sha256], "wonder");
            assert!(fields.contains("algorithm=SHA-256"), "{fields}");
            for (later, known) in [(-2, false), (-1, true), (0, true), (1, true), (2, false)] {
                let server = server(&seals, epoch.wrapping_add_signed(later));
                let good = matches!(
                    verify(&server, "c", "192.0.2.9", &fields),
                    AuthResult::Known { user, .. } if user == "alice"
                );
                assert_eq!(good, known, "{later} epochs later");
                let same = verify(&server, "c", "::ffff:192.0.2.9", &fields);
                assert_eq!(matches!(same, AuthResult::Known { .. }), known);
                let [call, source] = [("d", "192.0.2.9"), ("c", "192.0.2.8")]
                    .map(|(call, source)| verify(&server, call, source, &fields));
                assert_eq!([call, source], [AuthResult::Stale, AuthResult::Stale]);
            }
            let other_cluster = verify(&server(&sealer(8), epoch), "c", "192.0.2.9", &fields);
            assert_eq!(other_cluster, AuthResult::Stale);
        }
    }

    #[test]
    fn invalid_credentials_are_wrong_or_absent() {
        let seals = sealer(7);
        let server = server(&seals, 1);
        let right = authorization(&server, &[Hash::Md5], "wonder");
        let here = |fields: &str| verify(&server, "c", "192.0.2.9", fields);
        let wrong = |user: &str| AuthResult::Wrong {
            user: user.to_owned(),
        };
        let upper = right.find("response=\"").expect("a response") + 10;
        let upper = right[..upper].to_owned()
            + &right[upper..upper + 32].to_ascii_uppercase()
            + &right[upper + 32..];
        assert!(matches!(here(&upper), AuthResult::Known { .. }), "{upper}");
        for (fields, expected) in [
            (String::new(), AuthResult::Nothing),
            (right.replace(REALM, "example.org"), AuthResult::Nothing),
            (right.replace("Digest", "Basic"), AuthResult::Nothing),
            (right.replace("username", "user"), AuthResult::Nothing),
            (
                authorization(&server, &[Hash::Md5], "guess"),
                wrong("alice"),
            ),
            (right.replace("alice", "bob"), wrong("bob")),
            (right.replace("sip:h", "sip:i"), wrong("alice")),
            (right.replace("qop=auth", "qop=all"), wrong("alice")),
            (right.replace("response", "reply"), wrong("alice")),
            (right.replace("=MD5", "=MD4"), wrong("alice")),
        ] {
            assert_eq!(here(&fields), expected, "{fields}");
        }
    }

    /// Captured credentials must not allow dialling another number.
    #[test]
    fn digest_uri_must_match_request_uri_or_to() {
        for (target, to, uri, expected) in [
            ("sip:b@h", "sip:b@h", "sip:b@h", true),
            ("sip:%62@i;x=y", "sip:c@h", "sip:b@h", true),
            ("sip:17@h", "sip:b@h", "sip:b@h", true),
            ("sip:0900@h", "sip:0900@h", "sip:b@h", false),
            ("sip:0900@h", "sip:0900@h", "sip:h", true),
        ] {
            let text = format!(
                "INVITE {target} SIP/2.0\r\nVia: SIP/2.0/UDP h;branch=z9hG4bK1\r\n\
                 From: <sip:alice@h>;tag=a\r\nTo: <{to}>\r\nCall-ID: c\r\nCSeq: 1 INVITE\r\n\r\n"
            );
            let request = Message::parse(text.into()).unwrap();
            let matches = digest_uri_matches(&request, uri);
            assert_eq!(matches, expected, "{target} {to} {uri}");
        }
    }

    /// Replay detection must distinguish two nonces issued for the same call.
    #[test]
    fn nonces_are_unique_and_have_stable_ids() {
        let seals = sealer(7);
        let server = server(&seals, 1);
        let source = Source {
            request: &request("c", ""),
            address: "192.0.2.9".parse().unwrap(),
        };
        let mut rng = from_seed([4; 32]);
        let mut challenge = |stale| server.challenges(&source, &[Hash::Sha256], stale, &mut rng);
        let (one, other) = (challenge(false), challenge(true));
        assert_ne!(one[0], other[0].replace(", stale=true", ""));
        assert!(other[0].ends_with(", stale=true"), "{other:?}");
        let answer = authorization(&server, &[Hash::Md5], "wonder");
        let here = || verify(&server, "c", "192.0.2.9", &answer);
        assert_eq!(here(), here());
    }
}
