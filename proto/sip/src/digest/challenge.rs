//! A challenge as we receive it: who asks, and how it may be answered. RFC 7616 3.3, RFC 8760 2.

use super::fields::Fields;
use super::hash::{Algorithm, Qop};
use crate::scan;

/// One that can be answered.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Challenge {
    pub(super) realm: String,
    pub(super) nonce: String,
    /// To be given back as it is.
    pub(super) opaque: Option<String>,
    pub(super) algorithm: Algorithm,
    /// The way that the answer takes, of those that were offered.
    pub(super) qop: Option<Qop>,
    /// Only the nonce was too old: whoever answered it knows the password.
    pub(super) stale: bool,
}

impl Challenge {
    /// None if there is no answer that its sender would take from here.
    pub(super) fn read(value: &str) -> Option<Self> {
        let fields = Fields::read(value)?;
        let algorithm = Algorithm::read(fields.get("algorithm"))?;
        let offered = fields
            .get("qop")
            .map(scan::trim)
            .filter(|qop| !qop.is_empty());
        let qop = match offered {
            // Whoever passes a request on may change its body: `auth` if that will do.
            Some(offered) => {
                let known = offered.split(',').map(scan::trim).filter_map(Qop::read);
                Some(known.min_by_key(|qop| *qop == Qop::AuthInt)?)
            }
            None if algorithm.session => return None, // there would be no `cnonce` to hash
            None => None,
        };
        Some(Self {
            realm: fields.get("realm")?.to_owned(),
            nonce: fields.get("nonce")?.to_owned(),
            opaque: fields.get("opaque").map(str::to_owned),
            algorithm,
            qop,
            stale: fields
                .get("stale")
                .is_some_and(|stale| stale.eq_ignore_ascii_case("true")),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    // Method: what stands beside realm and nonce; the algorithm and the way of the answer.
    #[test]
    fn a_challenge_is_answered_as_it_allows() {
        for (says, expected) in [
            ("", Some("MD5 None")),
            (", qop=\"\"", Some("MD5 None")),
            (
                ", qop=auth, algorithm=\"SHA-256\"",
                Some("SHA-256 Some(Auth)"),
            ),
            (", qop=\"auth-int,auth\"", Some("MD5 Some(Auth)")),
            (", qop=\"auth-int, new\"", Some("MD5 Some(AuthInt)")),
            (", qop=\"new\"", None),
            (
                ", algorithm=MD5-sess, qop=\"auth\"",
                Some("MD5-sess Some(Auth)"),
            ),
            (", algorithm=MD5-sess", None),
            (", algorithm=AKAv1-MD5, qop=\"auth\"", None),
        ] {
            let read = Challenge::read(&format!("Digest realm=\"r\", nonce=\"n\"{says}"));
            let way = read.map(|one| format!("{} {:?}", one.algorithm.name(), one.qop));
            assert_eq!(way.as_deref(), expected, "{says}");
        }
        for bad in [
            "Digest realm=\"r\"",
            "Digest nonce=\"n\"",
            "Basic realm=\"r\"",
        ] {
            assert_eq!(Challenge::read(bad), None, "{bad}");
        }
    }
}
