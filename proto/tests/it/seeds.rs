//! Runs the fuzz targets' bodies on their seeds, the torture messages, the golden frames and seeded
//! mutations of all of these.

use std::fs;
use std::path::{Path, PathBuf};

use callring_proto::base::rng;
use rand::RngExt as _;

use crate::bodies;

const MUTATIONS: usize = 20;

#[expect(
    clippy::disallowed_methods,
    reason = "the wall is the core's, tests read files"
)]
fn files(folder: &str) -> Vec<Vec<u8>> {
    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join(folder);
    let read = |path: &PathBuf| fs::read(path).expect("a seed can be read");
    let entries = fs::read_dir(folder).expect("the folder of seeds is there");
    let mut paths: Vec<_> = entries.map(|entry| entry.expect("a file").path()).collect();
    paths.retain(|path| path.is_file());
    paths.sort();
    paths.iter().map(read).collect()
}

fn check(body: fn(&[u8]), seeds: &[Vec<u8>]) {
    assert!(!seeds.is_empty(), "there are seeds");
    let mut rng = rng::from_seed([4; 32]);
    for seed in seeds {
        body(seed);
        for _ in 0..MUTATIONS {
            let mut copy = seed.clone();
            for _ in 0..rng.random_range(1..4) {
                if copy.is_empty() {
                    break;
                }
                let at = rng.random_range(0..copy.len());
                match rng.random_range(0..4) {
                    0 => copy[at] = rng.random(),
                    1 => drop(copy.remove(at)),
                    2 => copy.insert(at, copy[at]),
                    _ => copy.truncate(at),
                }
            }
            body(&copy);
        }
    }
}

fn messages() -> Vec<Vec<u8>> {
    let mut all = files("tests/torture/rfc4475");
    all.extend(files("tests/torture/rfc5118"));
    all.extend(files("fuzz/seeds/message"));
    all
}

fn before(first: u8, seeds: Vec<Vec<u8>>) -> Vec<Vec<u8>> {
    let with = |seed: Vec<u8>| [&[first][..], &seed].concat();
    seeds.into_iter().map(with).collect()
}

#[test]
fn messages_are_read_and_answered() {
    check(bodies::message, &messages());
}

#[test]
fn stream_framing_ignores_chunking() {
    check(bodies::stream, &before(7, messages()));
}

#[test]
fn uris_are_read() {
    check(bodies::uri, &files("fuzz/seeds/uri"));
}

#[test]
fn sdp_versions_increment_by_one() {
    check(bodies::sdp, &files("fuzz/seeds/sdp"));
}

#[test]
fn frames_are_read() {
    check(bodies::frame, &files("tests/golden/v4"));
}

#[test]
fn incoming_calls_keep_invariants() {
    check(bodies::call, &files("fuzz/seeds/call"));
}

#[test]
#[ignore = "slow: ./test.sh runs it with optimisation"]
fn outgoing_calls_terminate() {
    check(bodies::dialled, &files("fuzz/seeds/dialled"));
}

#[test]
fn transactions_keep_invariants() {
    check(bodies::transaction, &files("fuzz/seeds/transaction"));
}

#[test]
fn records_are_restored_or_rejected() {
    check(bodies::record, &files("fuzz/seeds/record"));
}

#[test]
fn shard_survives_any_datagram() {
    check(bodies::shard, &before(20, messages()));
    check(bodies::shard, &files("fuzz/seeds/shard"));
}
