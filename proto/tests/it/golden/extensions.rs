//! The extension fields of a call's record, in frames and in a store.

use std::time::Duration;

use bytes::Bytes;
use callring_base::extension::Extensions;
use callring_base::ids::{CallId, NodeId};
use callring_cluster::recovery::LastMembership;
use callring_cluster::recovery::{Contents, Head, StoredRecord, encode_change};
use callring_cluster::wire::{
    Batch, Frame, Promise, PromiseRecord, Record, VERSION, decode, encode,
};

use super::examples::{ADDRESS, member, record};
use super::{check, golden};
use crate::bodies::successor::bye_at_successor;

pub(super) const FILES: [&str; 4] = [
    "frame-batch-extended.bin",
    "frame-promise-extended.bin",
    "store-record.bin",
    "store-record-pinned.bin",
];

const HEAD: &[u8] = include_bytes!("../../golden/46a28dd8/store-head.bin");
const RECORD: &[u8] = include_bytes!("../../golden/46a28dd8/store-record.bin");
const PINNED: &[u8] = include_bytes!("../../golden/46a28dd8/store-record-pinned.bin");
const WRITTEN: Duration = Duration::from_secs(1_800_000_000);

fn fields() -> Extensions {
    let mut fields = Extensions::default();
    fields.set(200, &300_u32);
    fields.set(201, "later");
    fields
}

fn extended(mut record: Record) -> Record {
    record.set_extensions(&fields());
    record
}

fn frames_with(record: &Record) -> [Frame; 2] {
    let batch = Batch {
        session: 7,
        stamp: 8,
        first: 9,
        records: vec![super::record(), record.clone()],
    };
    let promise = Promise {
        key: record.key,
        ballot: record.ballot,
        record: PromiseRecord::Known(record.clone()),
    };
    [Frame::Batch(batch), Frame::Promise(promise)]
}

/// Returns the record's entry in a store, first as it is normally written and then pinned.
fn stored(record: Record) -> [Vec<u8>; 2] {
    let written = encode_change(&(record.key, Some(record.clone())), WRITTEN);
    let loaded = StoredRecord {
        record,
        current_at: WRITTEN,
        pinned: false,
        outdated: false,
    };
    [written, loaded.pin(true)].map(|(_, value)| value.unwrap())
}

fn parse(head: &[u8], entry: &[u8]) -> Contents {
    let key = record().key.to_bytes();
    Contents::parse(&[([0; 16], head.to_vec()), (key, entry.to_vec())])
}

#[test]
fn fields_are_replaced_without_changing_the_state() {
    let mut one = extended(extended(record()));
    assert_eq!(one.extensions(), Ok(fields()));
    assert_eq!(one.bare_state(), record().state);
    one.set_extensions(&Extensions::default());
    assert_eq!(one, record());
}

#[test]
fn state_of_a_named_record_is_never_an_envelope() {
    let named = Record {
        key: CallId {
            position: 5,
            nonce: 1,
        },
        ..extended(record())
    };
    assert!(named.key.is_name());
    assert_eq!(named.extensions(), Ok(Extensions::default()));
    assert_eq!(named.bare_state(), named.state);
    assert_eq!(extended(named.clone()), named);
    for frame in frames_with(&named) {
        let bytes = encode(ADDRESS, &frame);
        assert_eq!(decode(&bytes), Ok((ADDRESS, frame)));
    }
}

#[test]
fn extended_records_match_golden_files() {
    let frames = frames_with(&extended(record()));
    let encoded = frames.iter().map(|frame| encode(ADDRESS, frame).to_vec());
    let encoded = encoded.chain(stored(extended(record())));
    let names = FILES.map(str::to_owned).into_iter();
    check(VERSION, &Vec::from_iter(names.zip(encoded)));
    for (name, frame) in FILES.into_iter().zip(frames) {
        let golden = golden(VERSION, name);
        assert_eq!(decode(&golden), Ok((ADDRESS, frame)));
    }
}

#[test]
fn call_is_taken_over_unless_its_envelope_is_damaged() {
    let state = Bytes::from(golden(VERSION, "call-state.bin"));
    let mut one = extended(Record { state, ..record() });
    let is_served = |state| bye_at_successor(state, 0).contains(&(200, "BYE".into()));
    assert!(is_served(one.state.clone()));

    // The second field gets the tag of the first.
    let mut damaged = one.state.to_vec();
    let tag = damaged.iter().position(|byte| *byte == 201).unwrap();
    damaged[tag] = 200;
    one.state = damaged.into();
    assert!(one.extensions().is_err());
    assert!(!is_served(one.state.clone()));
    let [entry, _] = stored(one.clone());
    assert_eq!(parse(HEAD, &entry).records[0].record, one);
}

#[test]
fn store_entries_match_those_of_the_last_release() {
    let head = Head {
        cluster: 77,
        members: LastMembership {
            me: member("sip-1", 3),
            incarnations: vec![member("sip-1", 3), member("sip-2", 1)],
        },
        current_at: WRITTEN,
        served: [(NodeId::of("sip-2"), WRITTEN)].into(),
    };
    assert_eq!(head.encode().1.unwrap(), HEAD);
    assert_eq!(parse(HEAD, RECORD).head, Some(head));
    assert_eq!(stored(record()), [RECORD, PINNED]);
}

/// Earlier releases read the bare record and, in the case of 46a28dd8, a `bool` that pins it.
#[test]
fn stored_fields_follow_what_earlier_releases_read() {
    let [entry, pinned] = stored(extended(record()));
    let rest = entry.strip_prefix(RECORD).unwrap();
    assert!(postcard::from_bytes::<bool>(rest).is_err());
    assert!(pinned.starts_with(PINNED));
}

#[test]
fn stored_record_is_loaded_with_its_fields_and_pin() {
    for record in [record(), extended(record())] {
        for (entry, pinned) in stored(record.clone()).into_iter().zip([false, true]) {
            let expected = StoredRecord {
                record: record.clone(),
                current_at: WRITTEN,
                pinned,
                outdated: pinned,
            };
            assert_eq!(parse(HEAD, &entry).records, [expected]);
        }
    }
}

#[test]
fn damaged_store_entries_count_as_undecodable() {
    let [entry, _] = stored(extended(record()));
    for cut in PINNED.len() + 1..entry.len() {
        assert_eq!(parse(HEAD, &entry[..cut]).undecodable, 1, "{cut} bytes");
    }
    assert_eq!(parse(HEAD, &[RECORD, &[3]].concat()).undecodable, 1);

    let readable = (0..HEAD.len()).filter_map(|cut| parse(&HEAD[..cut], RECORD).head);
    let readable = Vec::from_iter(readable);
    // Only the head of release 3bb3eee is left, which ends before `served`.
    assert_eq!(readable.len(), 1);
    assert!(readable[0].served.is_empty());
    assert_eq!(parse(&HEAD[..HEAD.len() - 1], RECORD).undecodable, 1);
}
