//! Responds to the STUN Binding requests that user agents send to the SIP port, to keep a NAT
//! mapping open and detect changes to it (RFC 5626 3.5.2, RFC 8489). Responses are stateless and
//! only slightly larger than requests.

use std::net::{IpAddr, SocketAddr};

use bytes::Bytes;

const BINDING_REQUEST: [u8; 2] = [0x00, 0x01];
const BINDING_SUCCESS: [u8; 2] = [0x01, 0x01];
const XOR_MAPPED_ADDRESS: [u8; 2] = [0x00, 0x20];
const COOKIE: [u8; 4] = [0x21, 0x12, 0xa4, 0x42];

/// Builds the response to a Binding request from `source`. Returns `None` if `datagram` is not one,
/// or has a comprehension-required attribute.
#[must_use]
pub fn binding_response(datagram: &[u8], source: SocketAddr) -> Option<Bytes> {
    let (kind, rest) = datagram.split_first_chunk::<2>()?;
    let (length, rest) = rest.split_first_chunk::<2>()?;
    let (cookie, rest) = rest.split_first_chunk::<4>()?;
    let (transaction, attributes) = rest.split_first_chunk::<12>()?;
    let is_complete = usize::from(u16::from_be_bytes(*length)) == attributes.len();
    if *kind != BINDING_REQUEST || *cookie != COOKIE || !is_complete || !are_optional(attributes) {
        return None;
    }

    // The port is XORed with the first half of the magic cookie.
    let port = source.port() ^ 0x2112;
    let (family, address) = match source.ip().to_canonical() {
        IpAddr::V4(address) => (1, masked(&address.octets(), transaction)),
        IpAddr::V6(address) => (2, masked(&address.octets(), transaction)),
    };

    // The attribute's value has 4 bytes before the address, and follows 4 bytes of type and length.
    let value_len = u8::try_from(address.len()).ok()?.checked_add(4)?;
    let attribute_len = value_len.checked_add(4)?;
    let parts: [&[u8]; 9] = [
        &BINDING_SUCCESS,
        &[0, attribute_len],
        &COOKIE,
        transaction,
        &XOR_MAPPED_ADDRESS,
        &[0, value_len],
        &[0, family],
        &port.to_be_bytes(),
        &address,
    ];
    Some(parts.concat().into())
}

/// Whether all attributes are well formed and comprehension-optional, with a type of at least
/// 0x8000 (RFC 8489 14).
fn are_optional(mut attributes: &[u8]) -> bool {
    while let Some((kind, rest)) = attributes.split_first_chunk::<2>() {
        let Some((length, rest)) = rest.split_first_chunk::<2>() else {
            return false;
        };
        let padded = usize::from(u16::from_be_bytes(*length)).next_multiple_of(4);
        match rest.get(padded..) {
            Some(rest) if u16::from_be_bytes(*kind) >= 0x8000 => attributes = rest,
            _ => return false,
        }
    }
    attributes.is_empty()
}

/// XORs an address with the magic cookie and the transaction ID.
fn masked(address: &[u8], transaction: &[u8; 12]) -> Vec<u8> {
    let mask = COOKIE.iter().chain(transaction);
    address
        .iter()
        .zip(mask)
        .map(|(byte, mask)| byte ^ mask)
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn request(attributes: &[u8]) -> Vec<u8> {
        let length = u16::try_from(attributes.len()).unwrap().to_be_bytes();
        let transaction: Vec<u8> = (1..=12).collect();
        let parts: [&[u8]; 5] = [&[0, 1], &length, &COOKIE, &transaction, attributes];
        parts.concat()
    }

    #[test]
    fn response_has_xor_mapped_address() {
        let software = [0x80, 0x22, 0, 3, b'a', b'b', b'c', 0];
        let source = "192.0.2.1:32853".parse().unwrap();
        let response = binding_response(&request(&software), source).expect("an answer");
        // The address and its masked form are from RFC 5769 2.2.
        assert_eq!(response[..4], [1, 1, 0, 12]);
        assert_eq!(response[4..20], request(&[])[4..20]);
        assert_eq!(
            response[20..],
            [0, 0x20, 0, 8, 0, 1, 0xa1, 0x47, 0xe1, 0x12, 0xa6, 0x43]
        );
        let source = "[2001:db8::1]:5060".parse().unwrap();
        let response = binding_response(&request(&[]), source).expect("an answer");
        assert_eq!((response[3], response[23], response.len()), (24, 20, 44));
    }

    #[test]
    fn other_datagrams_get_no_response() {
        let source = "192.0.2.1:5060".parse().unwrap();
        let good = request(&[]);
        let mut reply = good.clone();
        reply[0] = 1;
        let user = request(&[0, 6, 0, 1, b'a', 0, 0, 0]);
        let truncated = request(&[0x80, 0x22, 0, 9, 1]);
        for bad in [&good[..19], &reply, &user, &truncated, b"\r\n\r\n", b""] {
            assert_eq!(binding_response(bad, source), None);
        }
    }
}
