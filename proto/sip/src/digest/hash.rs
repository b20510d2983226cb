//! Digest algorithms and the computation of the `response` parameter (RFC 7616 3.4, RFC 8760 2).

use data_encoding::HEXLOWER;
use md5::Md5;
use sha2::{Digest, Sha256, Sha512_256};

/// A digest hash function. Variants are ordered from weakest to strongest.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Hash {
    /// MD5, the only algorithm that many phones and trunks support.
    Md5,
    /// SHA-256.
    Sha256,
    /// SHA-512/256.
    Sha512_256,
}

impl Hash {
    const ALL: [Self; 3] = [Self::Md5, Self::Sha256, Self::Sha512_256];

    /// The name used in the `algorithm` parameter.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Md5 => "MD5",
            Self::Sha256 => "SHA-256",
            Self::Sha512_256 => "SHA-512-256",
        }
    }

    /// The hash of `parts` with colons between them, in hexadecimal.
    #[must_use]
    pub fn of(self, parts: &[&[u8]]) -> String {
        match self {
            Self::Md5 => hash_joined::<Md5>(parts),
            Self::Sha256 => hash_joined::<Sha256>(parts),
            Self::Sha512_256 => hash_joined::<Sha512_256>(parts),
        }
    }

    /// Computes `H(A1)`, which is equivalent to the password within its realm.
    #[must_use]
    pub fn secret(self, user: &str, realm: &str, password: &str) -> String {
        self.of(&[user.as_bytes(), realm.as_bytes(), password.as_bytes()])
    }
}

fn hash_joined<Hasher: Digest>(parts: &[&[u8]]) -> String {
    let mut hash = Hasher::new();
    for (at, part) in parts.iter().enumerate() {
        if at > 0 {
            hash.update(b":");
        }
        hash.update(part);
    }
    HEXLOWER.encode(&hash.finalize())
}

/// The value of the `algorithm` parameter.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Algorithm {
    pub(super) hash: Hash,
    /// A `-sess` variant, in which HA1 is hashed again with both nonces.
    pub(super) session: bool,
}

impl Algorithm {
    /// Returns `None` if the algorithm is unsupported.
    pub(super) fn parse(text: Option<&str>) -> Option<Self> {
        let text = text.unwrap_or(Hash::Md5.as_str()); // RFC 7616 3.3
        let suffix_start = text.len().saturating_sub("-sess".len());
        let (name, session) = match text.split_at_checked(suffix_start) {
            Some((name, suffix)) if suffix.eq_ignore_ascii_case("-sess") => (name, true),
            _ => (text, false),
        };

        let hash = Hash::ALL
            .into_iter()
            .find(|hash| hash.as_str().eq_ignore_ascii_case(name))?;
        Some(Self { hash, session })
    }

    pub(super) fn name(self) -> String {
        let suffix = if self.session { "-sess" } else { "" };
        format!("{}{suffix}", self.hash.as_str())
    }
}

/// The quality of protection: which parts of a request the digest covers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Qop {
    /// The method and URI.
    Auth,
    /// The method, URI and body.
    AuthInt,
}

impl Qop {
    pub(super) const fn as_str(self) -> &'static str {
        match self {
            Self::Auth => "auth",
            Self::AuthInt => "auth-int",
        }
    }

    pub(super) fn parse(text: &str) -> Option<Self> {
        [Self::Auth, Self::AuthInt]
            .into_iter()
            .find(|qop| qop.as_str().eq_ignore_ascii_case(text))
    }
}

/// The parts of a request that a digest covers.
#[derive(Clone, Copy, Debug)]
pub struct SignedRequest<'a> {
    /// Its method.
    pub method: &'a str,
    /// Its Request-URI.
    pub uri: &'a str,
    /// Its body.
    pub body: &'a [u8],
}

/// The challenge and client parameters that enter a digest.
#[derive(Clone, Copy, Debug)]
pub(super) struct DigestInput<'a> {
    pub(super) algorithm: Algorithm,
    /// `None` selects the RFC 2069 computation, without `cnonce` and `count`.
    pub(super) qop: Option<Qop>,
    pub(super) nonce: &'a str,
    pub(super) cnonce: &'a str,
    /// The `nc` parameter, verbatim.
    pub(super) count: &'a str,
}

impl DigestInput<'_> {
    /// Computes the `response` parameter from the HA1 `secret` (RFC 7616 3.4.1; see
    /// [`Hash::secret`]).
    pub(super) fn response(&self, secret: &str, request: &SignedRequest<'_>) -> String {
        let hash = self.algorithm.hash;
        let nonce = self.nonce.as_bytes();
        let cnonce = self.cnonce.as_bytes();

        let session_ha1 = self
            .algorithm
            .session
            .then(|| hash.of(&[secret.as_bytes(), nonce, cnonce]));
        let ha1 = session_ha1.as_deref().unwrap_or(secret).as_bytes();

        let method = request.method.as_bytes();
        let uri = request.uri.as_bytes();
        let ha2 = match self.qop {
            Some(Qop::AuthInt) => {
                let body = hash.of(&[request.body]);
                hash.of(&[method, uri, body.as_bytes()])
            }
            Some(Qop::Auth) | None => hash.of(&[method, uri]),
        };
        let ha2 = ha2.as_bytes();

        match self.qop {
            Some(qop) => {
                let count = self.count.as_bytes();
                let qop = qop.as_str().as_bytes();
                hash.of(&[ha1, nonce, count, cnonce, qop, ha2])
            }
            None => hash.of(&[ha1, nonce, ha2]),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Uses the examples of RFC 7616 3.9.1 and 3.9.2 (with erratum 4897), RFC 2617 3.5 and, without
    /// `qop`, RFC 2069 2.4 (with erratum 749).
    #[test]
    fn responses_match_rfc_examples() {
        let get = |uri| SignedRequest {
            method: "GET",
            uri,
            body: b"",
        };
        let index = get("/dir/index.html");
        let circle = "Circle of Life";
        let mufasa = |hash: Hash| hash.secret("Mufasa", "http-auth@example.org", circle);
        let newer = |algorithm| DigestInput {
            algorithm: Algorithm::parse(Some(algorithm)).unwrap(),
            qop: Some(Qop::Auth),
            nonce: "7ypf/xlj9XXwfDPEoM4URrv/xwf94BcCAzFZH4GiTo0v",
            cnonce: "f2/wE4q74E6zIJEtWaHKaf5wv/H5QzzpXusqGemxURZJ",
            count: "00000001",
        };
        assert_eq!(
            newer("MD5").response(&mufasa(Hash::Md5), &index),
            "8ca523f5e9506fed4657c9700eebdbec"
        );
        assert_eq!(
            newer("sha-256").response(&mufasa(Hash::Sha256), &index),
            "753927fa0e85d155564e2e272a28d1802ca10daf4496794697cf8db5856cb6c1"
        );
        let jasoon = "J\u{e4}s\u{f8}n Doe";
        let secret = Hash::Sha512_256.secret(jasoon, "api@example.org", "Secret, or not?");
        let last = DigestInput {
            nonce: "5TsQWLVdgBdmrQ0XsxbDODV+57QdFR34I9HAbC/RVvkK",
            cnonce: "NTg6RKcb9boFIAS3KrFK9BGeh+iDa/sm6jUMp2wds69v",
            ..newer("SHA-512-256")
        };
        assert_eq!(
            last.response(&secret, &get("/doe.json")),
            "3798d4131c277846293534c3edc11bd8a5e4cdcbff78b05db9d95eeb1cec68a5"
        );
        let older = DigestInput {
            nonce: "dcd98b7102dd2f0e8b11d0f600bfb0c093",
            cnonce: "0a4f113b",
            ..newer("MD5")
        };
        let secret = Hash::Md5.secret("Mufasa", "testrealm@host.com", "Circle Of Life");
        assert_eq!(
            older.response(&secret, &index),
            "6629fae49393a05397450978507c4ef1"
        );
        let eldest = DigestInput { qop: None, ..older };
        let secret = Hash::Md5.secret("Mufasa", "testrealm@host.com", "CircleOfLife");
        assert_eq!(
            eldest.response(&secret, &index),
            "1949323746fe6a43ef61f9606e7febea"
        );
    }

    #[test]
    fn algorithm_names_are_parsed() {
        let read = |text| Algorithm::parse(text).map(Algorithm::name);
        for (text, expected) in [
            (None, Some("MD5")),
            (Some("md5"), Some("MD5")),
            (Some("MD5-sess"), Some("MD5-sess")),
            (Some("Sha-256-SESS"), Some("SHA-256-sess")),
            (Some("SHA-512-256"), Some("SHA-512-256")),
            (Some("-sess"), None),
            (Some("AKAv1-MD5"), None),
            (Some("\u{e4}\u{e4}\u{e4}x"), None),
        ] {
            assert_eq!(read(text).as_deref(), expected, "{text:?}");
        }
    }
}
