//! Seeded mutations of valid and invalid messages never make the parser, accessors or builders
//! panic. An accepted message can be responded to and reparsed.

use bytes::Bytes;
use callring_proto::base::rng;
use callring_proto::sip::{HeaderName, Message, NameAddr, ResponseBuilder, Uri, Via};
use rand::RngExt as _;

use super::sip_torture::rows;

/// Fragments that often break parsers.
const PIECES: [&[u8]; 24] = [
    b"\r\n",
    b"\r\n ",
    b"\n",
    b"\r",
    b"\0",
    b"\"",
    b"\\",
    b"<",
    b">",
    b";",
    b",",
    b":",
    b"@",
    b"[",
    b"]",
    b"?",
    b"=",
    b"%",
    b"\xff",
    b"\xc3\xa4",
    b"\r\nVia: ",
    b";rport;received=",
    b"99999999999",
    b"\r\n\r\n",
];

fn mutate(bytes: &mut Vec<u8>, rng: &mut rng::Rng) {
    for _ in 0..rng.random_range(1..6) {
        let at = rng.random_range(0..=bytes.len());
        let to = (at + rng.random_range(0..12)).min(bytes.len());
        match rng.random_range(0..5) {
            0 => drop(bytes.drain(at..to)),
            1 => {
                let piece = PIECES[rng.random_range(0..PIECES.len())];
                bytes.splice(at..at, piece.iter().copied());
            }
            2 => {
                let again = bytes[at..to].to_vec();
                bytes.splice(to..to, again);
            }
            3 => {
                let piece = PIECES[rng.random_range(0..PIECES.len())];
                bytes.splice(at..to, piece.iter().copied());
            }
            _ => {
                if let Some(byte) = bytes.get_mut(at) {
                    *byte ^= 1 << rng.random_range(0..8);
                }
            }
        }
    }
}

/// Calls every accessor of a message.
fn exercise(message: &Message, whole: bool) {
    for field in message.fields() {
        assert!(!field.value.contains(['\r', '\n']));
        for value in message.values(field.name).take(4) {
            let _ = Via::parse(value);
            if let Ok(address) = NameAddr::parse(value) {
                let _ = (
                    address.display_text(),
                    address.tag(),
                    address.uri.user_text(),
                );
                assert!(address.uri.is_equivalent(&address.uri));
            }
        }
    }
    let _ = (
        message.contact(),
        message.expires(),
        message.max_forwards(),
        message.require().count(),
    );
    let _ = (
        message.content_type(),
        message.body_bytes(),
        format!("{message:?}"),
    );
    if let Ok(uri) = Uri::parse(message.request_uri()) {
        let _ = (uri.params().count(), uri.headers().count(), uri.host.ip());
    }
    #[cfg(feature = "rsip")]
    let _ = (rsip::Uri::try_from(
        &message.uri().unwrap_or(Uri::parse("sip:h").unwrap()),
    ),);
    if !message.is_request() {
        return;
    }
    let source = "192.0.2.77:6000".parse().unwrap();
    let response = ResponseBuilder::new(message, 480)
        .source(source)
        .to_tag("x")
        .build();
    if whole {
        let response = Message::parse(response.unwrap()).unwrap();
        assert_eq!(response.branch(), message.branch());
        assert_eq!(
            response.header(HeaderName::CallId),
            message.header(HeaderName::CallId)
        );
    }
}

#[test]
#[ignore = "slow: ./test.sh runs it with optimisation"]
fn mutated_messages_never_panic() {
    let mut rng = rng::from_seed([7; 32]);
    let seeds: Vec<Bytes> = rows().into_iter().map(|row| row.bytes).collect();
    let (mut whole, mut partial) = (0, 0);
    for round in 0..200_000 {
        let mut bytes = seeds[round % seeds.len()].to_vec();
        mutate(&mut bytes, &mut rng);
        let bytes = Bytes::from(bytes);
        match Message::parse(bytes.clone()) {
            Ok(message) => {
                whole += 1;
                exercise(&message, true);
                assert_eq!(
                    Message::parse(message.bytes().clone()).as_ref(),
                    Ok(&message)
                );
            }
            Err(malformed) => {
                if let Some(message) = callring_proto::sip::repair::repair(&bytes) {
                    exercise(&message, true);
                }
                assert!((400..600).contains(&malformed.status));
                if let Some(message) = malformed.partial {
                    partial += 1;
                    exercise(&message, false);
                }
            }
        }
    }
    // The mutations stay close to valid input, so both paths get good coverage.
    assert!(whole > 20_000 && partial > 20_000, "{whole} {partial}");
}
