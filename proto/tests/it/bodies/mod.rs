//! The bodies of the fuzz targets. Each function is called by the target of the same name in
//! `proto/fuzz/`, and by a test with the checked-in seeds and mutations of them.

pub(crate) mod dialled;
pub(crate) mod history;
pub(crate) mod successor;
mod transactions;

use std::time::Duration;

use bytes::{Bytes, BytesMut};
use callring_proto::base::time::Instant;
use callring_proto::cluster::wire;
use callring_proto::sip::dialog::{has_sdp, origin, sdp_of};
use callring_proto::sip::framing::{Framed, StreamFramer};
use callring_proto::sip::sdp::Media;
use callring_proto::sip::{HeaderName, Message, NameAddr, Params, ResponseBuilder, Uri, Via};
use callring_testkit::ShardFixture;
use dialled::OutgoingCallDriver;
use history::{Choices, IncomingLegDriver};
use transactions::Transaction;

/// Parses a datagram, reads all its fields, responds to it and checks that it reparses identically.
pub(crate) fn message(data: &[u8]) {
    let message = match Message::parse(Bytes::copy_from_slice(data)) {
        Ok(message) => {
            let again = Message::parse(message.bytes().clone());
            assert_eq!(again.as_ref(), Ok(&message), "it reads back as itself");
            message
        }
        Err(malformed) => match malformed.partial {
            Some(partial) => *partial,
            None => return,
        },
    };
    for field in message.fields() {
        for value in message.values(field.name) {
            if let Ok(via) = Via::parse(value) {
                let _ = (via.received_ip(), via.host.ip(), walk(&via.params));
            }
            if let Ok(address) = NameAddr::parse(value) {
                let _ = (address.display_text(), walk(&address.params));
            }
        }
    }
    let via = message.top_via().expect("a Via that was found can be read");
    assert_eq!(
        Ok(via),
        Via::parse(message.values(HeaderName::Via).next().unwrap_or_default()),
        "the parts that were kept are those that are there"
    );
    let _ = (
        message.uri().map(|uri| uri.user_text()),
        message.from().map(|from| from.tag()),
        message.to().map(|to| to.tag()),
        message.contact(),
        message.expires(),
        message.max_forwards(),
        message.require().count(),
        has_sdp(&message).then(|| sdp_of(&message)),
    );
    if message.is_request() {
        let source = "192.0.2.7:5060".parse().expect("an address");
        let answer = ResponseBuilder::new(&message, 400).source(source);
        let _ = answer.to_tag("x").with_record_route().build();
    }
}

fn walk(params: &Params<'_>) -> usize {
    params.iter().map(|param| param.text().len()).sum()
}

/// Checks that a stream yields the same messages however it is split.
pub(crate) fn stream(data: &[u8]) {
    let Some((cuts, data)) = data.split_first() else {
        return;
    };
    let size = usize::from(*cuts).max(1);
    let whole = framed(std::iter::once(data));
    let pieces = framed(data.chunks(size));
    // Smaller pieces may reveal an error earlier, but the messages before it are the same.
    let common = whole.len().min(pieces.len());
    assert_eq!(
        whole.get(..common),
        pieces.get(..common),
        "pieces of {size}"
    );
    for bytes in whole {
        message(&bytes);
    }
}

fn framed<'a>(pieces: impl Iterator<Item = &'a [u8]>) -> Vec<Bytes> {
    let mut framer = StreamFramer::new(Instant::START);
    let mut found = Vec::new();
    for piece in pieces {
        framer.push(piece, Instant::START);
        loop {
            match framer.poll() {
                Ok(Some(Framed::Message(bytes))) => found.push(bytes),
                Ok(Some(_)) => {}
                Ok(None) => break,
                Err(_) => return found,
            }
        }
    }
    found
}

/// Checks that a URI keeps its text and is equivalent to itself.
pub(crate) fn uri(data: &[u8]) {
    let Ok(text) = std::str::from_utf8(data) else {
        return;
    };
    let Ok(uri) = Uri::parse(text) else {
        return;
    };
    assert_eq!(uri.as_str(), text);
    assert!(uri.is_equivalent(&uri), "{text}");
    let _ = (uri.user_text(), uri.is_loose(), uri.host.ip());
    let _ = (uri.params().count(), uri.headers().count());
}

/// Takes two SDP bodies separated by NUL, and checks that the version stays or increases by one.
pub(crate) fn sdp(data: &[u8]) {
    let at = data.iter().position(|byte| *byte == 0);
    let (last, next) = data.split_at(at.unwrap_or(data.len() / 2));
    let (before, after) = (origin::version(last), origin::version(next));
    let versioned = origin::with_next_version(last, next);
    if let (Some(before), Some(_)) = (before, after) {
        let version = origin::version(&versioned).expect("an SDP version");
        assert!(
            version == before || before.checked_add(1).is_none_or(|next| version == next),
            "{before} then {version}"
        );
        assert_eq!(
            origin::with_next_version(&versioned, &versioned),
            versioned,
            "nothing has changed"
        );
    }
    for media in [Media::silent(), Media::at(([192, 0, 2, 1], 4000))] {
        let Ok(answer) = media.answer(next) else {
            continue;
        };
        assert!(media.agreed(next).is_ok(), "what is answered is agreed on");
        let streams = |text: &[u8]| {
            let lines = text.split(|byte| *byte == b'\n');
            lines.filter(|line| line.starts_with(b"m=")).count()
        };
        assert_eq!(streams(answer.as_bytes()), streams(next), "RFC 3264 6");
        assert!(answer.len() < 1_000 + 2 * next.len(), "it is bounded");
    }
}

/// Checks that any frame that decodes also round-trips.
pub(crate) fn frame(data: &[u8]) {
    let _ = wire::peek(data);
    if let Ok((address, frame)) = wire::decode(data) {
        let again = wire::decode(&wire::encode(address, &frame));
        assert_eq!(again.ok(), Some((address, frame)));
    }
    let mut buffer = BytesMut::from(data);
    while let Ok(Some(_)) = wire::split(&mut buffer) {}
}

/// Drives an incoming call, one byte per choice.
pub(crate) fn call(data: &[u8]) {
    let data = data.get(..600).unwrap_or(data);
    let mut driver = IncomingLegDriver::new(Choices(data));
    while driver.has_input() {
        driver.step();
        driver.round_trip();
    }
    driver.finish();
}

/// Drives an outgoing call, one byte per choice.
pub(crate) fn dialled(data: &[u8]) {
    let data = data.get(..300).unwrap_or(data);
    let mut dialled = OutgoingCallDriver::new(Choices(data));
    while dialled.has_input() {
        dialled.step();
    }
    dialled.finish();
}

/// Checks that a successor either runs or rejects an arbitrary call state.
pub(crate) fn record(data: &[u8]) {
    let (age, state) = data.split_first().unwrap_or((&0, &[]));
    successor::bye_at_successor(Bytes::copy_from_slice(state), u32::from(*age) * 500);
}

/// Drives a transaction, one byte per choice.
pub(crate) fn transaction(data: &[u8]) {
    let data = data.get(..200).unwrap_or(data);
    let mut transaction = Transaction::new(Choices(data));
    while transaction.has_input() {
        transaction.step();
    }
    transaction.finish();
}

/// Feeds one shard datagrams separated by `0xff`, advancing time between them.
pub(crate) fn shard(data: &[u8]) {
    let mut uas = ShardFixture::default();
    for datagram in data.split(|byte| *byte == 0xff) {
        let wait = datagram.first().copied().unwrap_or_default();
        let bytes = datagram.get(1..).unwrap_or_default();
        uas.bytes(Bytes::copy_from_slice(bytes));
        uas.advance(Duration::from_millis(u64::from(wait) * u64::from(wait)));
    }
}
