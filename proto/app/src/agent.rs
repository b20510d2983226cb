//! Derives the identity of a queue's agent, by which its legs are recognised in any call
//! (QUEUES.md Q5).

use bytes::Bytes;
use callring_queues::Order;
use callring_sip::Uri;
use callring_sip::registrar::Callee;

/// The prefix of the signal that carries an [`Order`] of the queues' host to a call.
pub const ORDER_PREFIX: &[u8] = b"\0queue";

/// Encodes an order as a signal's body.
#[must_use]
pub fn order_signal(order: &Order) -> Bytes {
    callring_base::extension::with_prefix(ORDER_PREFIX, order).into()
}

/// Decodes a signal's body. Returns `None` if it is of another kind.
#[must_use]
pub fn read_order(body: &[u8]) -> Option<Order> {
    postcard::from_bytes(body.strip_prefix(ORDER_PREFIX)?).ok()
}

/// Returns whether `user` is a telephone number with a country code.
fn is_global_number(user: &str) -> bool {
    let digits = user.strip_prefix('+').unwrap_or_default();
    !digits.is_empty() && digits.bytes().all(|byte| byte.is_ascii_digit())
}

/// Returns the identity of a registered user, given as `name@domain`.
#[must_use]
pub fn user_identity(user: &str) -> Option<String> {
    let (name, domain) = user.rsplit_once('@')?;
    Some(format!("{name}@{}", domain.to_ascii_lowercase()))
}

/// Returns the identity of the endpoint that a `registered:` target or a URI leads to. A global
/// number is the same endpoint at every host.
#[must_use]
pub fn identity(target: &str) -> Option<String> {
    if let Some(callee) = Callee::of(target) {
        return user_identity(callee.user);
    }

    let uri = Uri::parse(target).ok()?;
    if !uri.is_sip() {
        let number = uri.opaque().split(';').next().unwrap_or_default();
        return is_global_number(number).then(|| number.to_owned());
    }

    let user = uri.user_text().unwrap_or_default();
    let host = uri.host.as_str().to_ascii_lowercase();
    Some(match uri.port {
        _ if is_global_number(&user) => user,
        None | Some(5060 | 5061) => format!("{user}@{host}"),
        Some(port) => format!("{user}@{host}:{port}"),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn spellings_of_one_endpoint_have_one_identity() {
        let same = [
            ["registered:201@Example.com", "sip:201@example.com;x=y"],
            ["sip:a@192.0.2.1:5060", "sips:a@192.0.2.1"],
            ["sip:+4930123@trunk.example.com", "tel:+4930123;ext=1"],
        ];
        for [one, other] in same {
            assert_eq!(identity(one).unwrap(), identity(other).unwrap());
        }
        assert_ne!(identity("sip:a@h:5070"), identity("sip:a@h:5072"));
        assert_eq!(identity("registered:201"), None);
    }
}
