//! Wire compatibility: frames, records and greetings must match their golden files, and truncated
//! or corrupted input must not cause a panic.

mod examples;
mod extensions;

use std::fs;
use std::path::{Path, PathBuf};

use callring_proto::base::rng;
use callring_proto::cluster::wire::{
    DecodeError, Greeting, HEADER_BYTES, HELLO_HEAD_BYTES, VERSION, decode, encode,
};
use examples::{ADDRESS, frames, greetings, record};
use rand::RngExt as _;

fn folder(version: u8) -> PathBuf {
    let goldens = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/golden");
    goldens.join(format!("v{version}"))
}

/// A golden file's bytes; empty if it does not exist.
#[expect(
    clippy::disallowed_methods,
    reason = "the wall is the core's, tests read files"
)]
pub(crate) fn golden(version: u8, name: &str) -> Vec<u8> {
    fs::read(folder(version).join(name)).unwrap_or_default()
}

/// Compares encodings with the golden files, and saves any that differ for inspection.
fn check(version: u8, actual: &[(String, Vec<u8>)]) {
    let beside = Path::new(env!("CARGO_TARGET_TMPDIR"));
    let mut other = Vec::new();
    for (name, actual) in actual {
        if golden(version, name) != *actual {
            fs::write(beside.join(format!("v{version}-{name}")), actual)
                .expect("the test's own folder can be written");
            other.push(name);
        }
    }
    assert!(
        other.is_empty(),
        "{other:?}: this build writes other bytes, see {}. The goldens stay: a new layout is a new \
         version (tests/golden/README.md)",
        beside.display()
    );
}

#[test]
fn frames_match_golden_files() {
    let file = |name: &str| format!("frame-{name}.bin");
    let actual: Vec<_> = frames()
        .iter()
        .map(|(name, frame)| (file(name), encode(ADDRESS, frame).to_vec()))
        .collect();
    check(VERSION, &actual);
    for (name, frame) in frames() {
        let golden = golden(VERSION, &file(name));
        assert_eq!(decode(&golden), Ok((ADDRESS, frame)), "{name}");
    }
}

/// Release 0.1.2 stamps version 2 on frames for a member whose link it has not recorded.
#[test]
fn header_versions_two_and_three_are_read() {
    const VERSION_OFFSET: usize = 2;
    for (name, frame) in frames() {
        let mut bytes = golden(VERSION, &format!("frame-{name}.bin"));
        for version in [2, 3] {
            bytes[VERSION_OFFSET] = version;
            assert_eq!(decode(&bytes), Ok((ADDRESS, frame.clone())), "{name}");

            let split = callring_cluster::wire::split(&mut bytes.as_slice().into());
            assert_eq!(split.unwrap().unwrap().1, bytes, "{name}");
        }
        for version in [0, 1, VERSION + 1] {
            bytes[VERSION_OFFSET] = version;
            assert_eq!(decode(&bytes), Err(DecodeError::Version(version)), "{name}");
        }
    }
}

#[test]
fn records_match_golden_files() {
    let actual = postcard::to_vec(&record()).expect("a record is plain data");
    check(VERSION, &[("record.bin".into(), actual)]);
    for version in 2..=VERSION {
        let golden = golden(version, "record.bin");
        assert_eq!(postcard::from_bytes(&golden), Ok(record()));
    }
}

#[test]
fn greetings_match_golden_files() {
    let file = |name: &str| format!("greeting-{name}.bin");
    let actual: Vec<_> = greetings()
        .iter()
        .map(|(name, greeting)| (file(name), greeting.encode()))
        .collect();
    check(1, &actual);
    for (name, greeting) in greetings() {
        let file = file(name);
        let bytes = golden(1, &file);
        let (head, body) = bytes
            .split_first_chunk::<HELLO_HEAD_BYTES>()
            .expect("a head");
        assert_eq!(Greeting::body_length(head), Ok(body.len()), "{file}");
        assert_eq!(Greeting::decode_body(body), Ok(greeting), "{file}");
    }
}

/// Every golden file is covered by a test.
#[test]
fn every_golden_file_is_tested() {
    let frames = frames()
        .into_iter()
        .map(|(name, _)| format!("frame-{name}.bin"));
    let mut expected: Vec<String> = frames.collect();
    expected.extend(["record.bin", "call-state.bin"].map(str::to_owned));
    expected.extend(extensions::FILES.map(str::to_owned));
    expected.sort();
    assert_eq!(listed(VERSION), expected);

    for version in 2..VERSION {
        assert_eq!(listed(version), ["call-state.bin", "record.bin"]);
    }
}

fn listed(version: u8) -> Vec<String> {
    let entries = fs::read_dir(folder(version)).expect("the goldens can be listed");
    let mut found: Vec<String> = entries
        .map(|entry| entry.expect("an entry can be read").file_name())
        .map(|name| name.to_string_lossy().into_owned())
        .collect();
    found.sort();
    found
}

/// A truncated frame is an error, even if its header has the truncated length.
#[test]
fn truncated_frame_is_an_error() {
    for (name, frame) in frames() {
        let whole = encode(ADDRESS, &frame);
        for cut in 0..whole.len() {
            assert!(decode(&whole[..cut]).is_err(), "{name} cut at {cut}");
            if cut >= HEADER_BYTES {
                let agreeing = with_length(&whole[..cut]);
                assert!(
                    decode(&agreeing).is_err(),
                    "{name} cut at {cut}, length adjusted"
                );
            }
        }
    }
}

/// A trailing byte is an error, whether or not the header's length includes it.
#[test]
fn trailing_bytes_are_an_error() {
    for (name, frame) in frames() {
        let mut longer = encode(ADDRESS, &frame).to_vec();
        longer.push(0);
        assert!(decode(&longer).is_err(), "{name} and a byte");
        assert!(
            decode(&with_length(&longer)).is_err(),
            "{name} and a byte, length adjusted"
        );
    }
}

/// Sets the length in the header to match the frame.
fn with_length(bytes: &[u8]) -> Vec<u8> {
    let mut bytes = bytes.to_vec();
    let body = bytes.len().saturating_sub(HEADER_BYTES);
    if let Some(field) = bytes.get_mut(8..HEADER_BYTES) {
        field.copy_from_slice(&u32::try_from(body).expect("a short body").to_be_bytes());
    }
    bytes
}

/// A corrupted frame yields an error or another frame that round-trips, never a panic.
#[test]
fn corrupted_frames_never_panic() {
    const ROUNDS: u32 = 2_000;
    let mut rng = rng::from_seed([42; 32]);
    let mut still_frames = 0;
    for (name, frame) in frames() {
        let whole = encode(ADDRESS, &frame).to_vec();
        for _ in 0..ROUNDS {
            let damaged = damage(whole.clone(), &mut rng);
            for bytes in [with_length(&damaged), damaged] {
                let Ok((address, read)) = decode(&bytes) else {
                    continue;
                };
                still_frames += 1;
                let again = encode(address, &read);
                assert_eq!(decode(&again), Ok((address, read)), "{name}: {bytes:02x?}");
            }
        }
    }
    // Otherwise the corruption is too coarse to exercise the body decoders.
    assert!(still_frames > ROUNDS, "{still_frames}");
}

/// Randomly truncates, inserts, repeats or changes a few bytes.
pub(crate) fn damage(mut bytes: Vec<u8>, rng: &mut rng::Rng) -> Vec<u8> {
    for _ in 0..rng.random_range(1..4) {
        let at = rng.random_range(0..bytes.len().max(1)).min(bytes.len());
        match rng.random_range(0..5) {
            0 => bytes.truncate(at),
            1 => bytes.insert(at, rng.random()),
            2 => bytes.extend_from_within(at..),
            3 => drop(bytes.splice(at..(at + 4).min(bytes.len()), [0xff; 10])),
            _ => bytes
                .iter_mut()
                .skip(at)
                .take(1)
                .for_each(|byte| *byte ^= 1 << (at % 8)),
        }
    }
    bytes
}

/// Greetings are the first bytes from an unauthenticated source.
#[test]
fn corrupted_greetings_never_panic() {
    let mut rng = rng::from_seed([43; 32]);
    for (name, greeting) in greetings() {
        let body = greeting.encode().split_off(HELLO_HEAD_BYTES);
        for cut in 0..body.len() {
            assert!(
                Greeting::decode_body(&body[..cut]).is_err(),
                "{name} cut at {cut}"
            );
        }
        for _ in 0..2_000 {
            let damaged = damage(body.clone(), &mut rng);
            if let Ok(read) = Greeting::decode_body(&damaged) {
                let again = read.encode().split_off(HELLO_HEAD_BYTES);
                assert_eq!(
                    Greeting::decode_body(&again),
                    Ok(read),
                    "{name}: {damaged:02x?}"
                );
            }
        }
    }
}
