//! The layout of a call's state is stable: a shard writes what the golden file contains, and a
//! successor restores the call from that file and handles its BYE.

use std::collections::VecDeque;
use std::fs;
use std::path::Path;

use bytes::Bytes;
use callring_proto::base::rng;
use callring_proto::cluster::wire::{Frame, Record, VERSION, decode};
use callring_proto::io::Output;
use callring_proto::shard::plain_state;
use callring_testkit::sealer;

use super::golden::{damage, golden};
use crate::bodies::successor::{
    CALL_ID, NOW, bye_at_successor, drain, grant, link, request, shard, sip,
};

/// Answers a call beside another member, and returns the record and the call's tag.
fn written() -> (Record, String) {
    let mut owner = shard("sip-1");
    owner.handle(NOW, link("sip-2"));
    owner.handle(NOW, sip("sip-1", &request("INVITE", "one", "", 1)));
    let mut records = Vec::new();
    let mut outputs: VecDeque<Output> = drain(&mut owner).into();
    while let Some(output) = outputs.pop_front() {
        match output {
            Output::Frame { bytes, .. } => match decode(&bytes) {
                Ok((_, Frame::Batch(batch))) => records.extend(batch.records),
                // No record is sent until the other member grants the reservation.
                Ok((_, Frame::Reservations(reservations))) => {
                    owner.handle(NOW, grant("sip-2", &reservations));
                    outputs.extend(drain(&mut owner));
                }
                _ => {}
            },
            Output::Sip { bytes, .. } => panic!("let out before it was acknowledged: {bytes:?}"),
            Output::Forward { .. } | Output::Control { .. } => {}
            Output::Task(_) | Output::Peers(_) | Output::CallEnded(_) | Output::Step(..) => {}
            Output::ConnectionProven(_) | Output::Close { .. } | Output::Resolve(_) => {}
            Output::ResetConnection(_) => {}
        }
    }
    assert_eq!(records.len(), 1, "one record for one change");
    let record = records.remove(0);
    let text = String::from_utf8_lossy(&record.state).into_owned();
    let tags = text.split(|c: char| !c.is_ascii_alphanumeric());
    let mut sealed = tags.filter_map(|word| {
        let opened = sealer().open_tag(CALL_ID.as_bytes(), word)?;
        (opened.call == record.key).then(|| word.to_owned())
    });
    let tag = sealed.next().expect("a record holds the call's own tag");
    (record, tag)
}

fn golden_tag() -> String {
    let text = String::from_utf8(golden(1, "call-tag.txt")).expect("a tag is a word");
    text.trim().to_owned()
}

fn replaced(state: &[u8], from: &str, to: &str) -> Vec<u8> {
    assert_eq!(from.len(), to.len(), "tags have one length");
    let mut state = state.to_vec();
    let places: Vec<usize> = (0..state.len())
        .filter(|at| state[*at..].starts_with(from.as_bytes()))
        .collect();
    for at in places {
        state[at..at + to.len()].copy_from_slice(to.as_bytes());
    }
    state
}

/// Replaces the capability headers in a golden state's responses with this build's. The layout of a
/// stored response is frozen, but its content is not.
fn with_current_headers(state: &[u8], made: &[u8]) -> Vec<u8> {
    // From Allow up to Content-Type.
    let capabilities = |text: &str| {
        let from = text.find("Allow: ")?;
        let to = text[from..].find("Content-Type")?;
        Some(text[from..from + to].to_owned())
    };
    let current = capabilities(&String::from_utf8_lossy(made)).expect("a response");
    let mut out = Vec::new();
    let mut rest = state;
    while let Some(at) = rest.windows(8).position(|part| part == b"SIP/2.0 ") {
        // A two-byte postcard varint length precedes it.
        let (before, message) = rest.split_at(at);
        let [low, high] = before[at - 2..] else {
            panic!("a length");
        };
        let length = usize::from(low & 0x7f) + usize::from(high) * 128;
        let (message, after) = message.split_at(length);
        let message = String::from_utf8_lossy(message);
        let before_it = capabilities(&message).unwrap_or_else(|| current.clone());
        let message = message.replace(&before_it, &current);
        out.extend(&before[..at - 2]);
        let length = u16::try_from(message.len()).expect("a short message");
        out.push(u8::try_from(length % 128).expect("seven bits") | 0x80);
        out.push(u8::try_from(length / 128).expect("seven bits"));
        out.extend(message.as_bytes());
        rest = after;
    }
    out.extend(rest);
    out
}

/// Apart from the random tag, the state is deterministic.
#[test]
fn call_state_matches_golden_file() {
    let (record, tag) = written();
    for version in 2..=VERSION {
        let beside = Path::new(env!("CARGO_TARGET_TMPDIR"));
        let made = beside.join(format!("v{version}-call-state.bin"));
        let state = replaced(&plain_state(&record.state), &tag, &golden_tag());
        fs::write(&made, &state).expect("the write succeeds");
        let golden = with_current_headers(&plain_state(&golden(version, "call-state.bin")), &state);
        assert!(
            state == golden,
            "this build writes another state, see {}. Nodes of both builds meet in one cluster \
             during an upgrade: the golden stays, a new layout is a new STATE_VERSION",
            made.display()
        );
    }
}

#[test]
fn call_is_restored_from_golden_state() {
    for (version, age_ms) in [
        (1, 0),
        (2, 0),
        (3, 0),
        (1, 90_000),
        (3, 90_000),
        (1, u32::MAX),
    ] {
        let answers = bye_at_successor(Bytes::from(golden(version, "call-state.bin")), age_ms);
        assert!(
            answers.contains(&(200, "BYE".into())),
            "version {version}, {age_ms}: {answers:?}"
        );
    }
}

/// A corrupted state is rejected or runs, but never crashes the shard.
#[test]
#[ignore = "slow: ./test.sh runs it with optimisation"]
fn corrupted_state_never_panics() {
    let mut rng = rng::from_seed([44; 32]);
    for version in [2, 3] {
        let state = golden(version, "call-state.bin");
        for cut in 0..state.len() {
            bye_at_successor(Bytes::copy_from_slice(&state[..cut]), 0);
        }
        for _ in 0..2_000 {
            let damaged = damage(state.clone(), &mut rng);
            bye_at_successor(Bytes::from(damaged), 1_000);
        }
    }
}
