//! Selects the realm and algorithms with which to challenge a request, from the user table.

use super::Hash;
use crate::htdigest::{Ha1, UserHashes, Users};
use crate::message::Message;
use crate::uri::Uri;

impl UserHashes {
    fn secret(&self, hash: Hash) -> Option<&Ha1> {
        match hash {
            Hash::Md5 => self.md5.as_ref(),
            Hash::Sha256 => self.sha256.as_ref(),
            Hash::Sha512_256 => None,
        }
    }

    /// The algorithms for which the user has an HA1.
    fn hashes(&self) -> Vec<Hash> {
        [Hash::Md5, Hash::Sha256]
            .into_iter()
            .filter(|hash| self.secret(*hash).is_some())
            .collect()
    }
}

impl Users {
    /// The realm in which to challenge a request: the From domain or else the Request-URI domain,
    /// if it is local. Otherwise it is the first local domain, since many user agents use only our
    /// IP address. Returns `None` if there are no domains.
    #[must_use]
    pub fn realm(&self, request: &Message) -> Option<&str> {
        let local_domain = |uri: &Uri<'_>| {
            let host = uri.host.as_str();
            self.domains()
                .iter()
                .find(|domain| domain.eq_ignore_ascii_case(host))
        };

        request
            .from()
            .ok()
            .and_then(|from| local_domain(&from.uri))
            .or_else(|| request.uri().ok().as_ref().and_then(local_domain))
            .or(self.domains().first())
            .map(String::as_str)
    }

    /// The HA1 of `user` in `realm` for `hash`.
    #[must_use]
    #[doc(hidden)]
    pub fn secret(&self, user: &str, realm: &str, hash: Hash) -> Option<&Ha1> {
        self.get(user, realm)?.secret(hash)
    }

    /// The algorithms to offer: those for which the From user has an HA1, since some user agents
    /// always pick the first challenge. An unknown user is offered those that most users have.
    #[must_use]
    #[doc(hidden)]
    pub fn hashes(&self, request: &Message, realm: &str) -> Vec<Hash> {
        let from = request.from().ok();
        let user = from.and_then(|from| from.uri.user_text());
        if let Some(user_hashes) = user.and_then(|user| self.get(&user, realm)) {
            return user_hashes.hashes();
        }

        [Hash::Md5, Hash::Sha256]
            .into_iter()
            // `common_algorithms` has one flag per algorithm, in this order.
            .zip(self.common_algorithms())
            .filter(|(_, is_common)| *is_common)
            .map(|(hash, _)| hash)
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MD5: &str = "939e7578ed9e3c518a452acee763bce9";
    const SHA: &str = "7a2dc1f1cd7a1e3ba2a8f3f6f0ee6bd09dd5d1ebc9c3f6a7c5a6bd21b4f3fa10";

    fn request(target: &str, from: &str) -> Message {
        let text = format!(
            "INVITE {target} SIP/2.0\r\nVia: SIP/2.0/UDP h;branch=z9hG4bK1\r\nFrom: <{from}>;tag=1\
             \r\nTo: <sip:b@h>\r\nCall-ID: c\r\nCSeq: 1 INVITE\r\n\r\n"
        );
        Message::parse(text.into()).unwrap()
    }

    // A user agent that picks the first challenge must be able to use it. The challenge must not
    // reveal whether a user with the usual algorithms exists.
    #[test]
    fn challenge_offers_only_the_users_algorithms() {
        let text = format!(
            "old:example.com:{MD5}\nnew:example.com:{SHA}\nboth:example.com:{MD5}\n\
             both:example.com:{SHA}\nolder:example.com:{MD5}\nolder:example.org:{MD5}"
        );
        let domains = ["Example.com".to_owned(), "example.org".to_owned()];
        let users = Users::read(&text, &domains).unwrap();
        for (from, realm, expected) in [
            ("sip:old@example.com", "example.com", vec![Hash::Md5]),
            ("sip:new@example.com", "example.com", vec![Hash::Sha256]),
            (
                "sip:both@192.0.2.1",
                "example.com",
                vec![Hash::Md5, Hash::Sha256],
            ),
            ("sip:nobody@example.com", "example.com", vec![Hash::Md5]),
            ("sip:old@EXAMPLE.org", "example.org", vec![Hash::Md5]),
        ] {
            let request = request("sip:1@192.0.2.2", from);
            assert_eq!(users.realm(&request), Some(realm), "{from}");
            assert_eq!(users.hashes(&request, realm), expected, "{from}");
        }
        let elsewhere = request("sip:1@example.org", "sip:x@192.0.2.2");
        assert_eq!(users.realm(&elsewhere), Some("example.org"));
        assert_eq!(Users::default().realm(&elsewhere), None);
        assert_eq!(
            format!("{users:?}"),
            "5 users of [\"example.com\", \"example.org\"]"
        );
    }
}
