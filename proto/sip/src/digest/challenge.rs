//! Parses a received digest challenge (RFC 7616 3.3, RFC 8760 2).

use super::hash::{Algorithm, Qop};
use super::params::DigestParams;
use crate::scan;

/// A digest challenge with a supported algorithm and qop.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Challenge {
    pub(super) realm: String,
    pub(super) nonce: String,
    /// Echoed unchanged in the credentials.
    pub(super) opaque: Option<String>,
    pub(super) algorithm: Algorithm,
    /// The qop chosen from those offered.
    pub(super) qop: Option<Qop>,
    /// The previous credentials were correct, but their nonce had expired.
    pub(super) stale: bool,
}

impl Challenge {
    /// Returns `None` if the challenge is malformed or offers no supported algorithm or qop.
    pub(super) fn parse(value: &str) -> Option<Self> {
        let fields = DigestParams::parse(value)?;
        let algorithm = Algorithm::parse(fields.get("algorithm"))?;

        let offered = fields
            .get("qop")
            .map(scan::trim)
            .filter(|qop| !qop.is_empty());
        let qop = match offered {
            // Prefer `auth`, because a proxy may modify the body.
            Some(offered) => {
                let known = offered.split(',').map(scan::trim).filter_map(Qop::parse);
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

    #[test]
    fn algorithm_and_qop_are_chosen_from_the_challenge() {
        for (params, expected) in [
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
            let read = Challenge::parse(&format!("Digest realm=\"r\", nonce=\"n\"{params}"));
            let chosen =
                read.map(|challenge| format!("{} {:?}", challenge.algorithm.name(), challenge.qop));
            assert_eq!(chosen.as_deref(), expected, "{params}");
        }
        for bad in [
            "Digest realm=\"r\"",
            "Digest nonce=\"n\"",
            "Basic realm=\"r\"",
        ] {
            assert_eq!(Challenge::parse(bad), None, "{bad}");
        }
    }
}
