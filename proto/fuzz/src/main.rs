//! All fuzz targets in one binary. The environment variable `FUZZ_TARGET` selects one.
//!
//! The targets and their assertions are in `proto/tests/it/bodies/`, where ordinary tests run
//! them too.
#![no_main]
#![allow(dead_code, unreachable_pub, clippy::disallowed_methods)]

#[path = "../../tests/it/bodies/mod.rs"]
mod bodies;
#[path = "../../stream/tests/it/fuzz_target.rs"]
mod bot;
#[path = "../../twiml/tests/it/fuzz_target.rs"]
mod twiml;

use std::sync::LazyLock;

type Target = fn(&[u8]);

const TARGETS: [(&str, Target); 12] = [
    ("bot", bot::run),
    ("call", bodies::call),
    ("dialled", bodies::dialled),
    ("frame", bodies::frame),
    ("message", bodies::message),
    ("record", bodies::record),
    ("sdp", bodies::sdp),
    ("shard", bodies::shard),
    ("stream", bodies::stream),
    ("transaction", bodies::transaction),
    ("twiml", twiml::run),
    ("uri", bodies::uri),
];

static SELECTED: LazyLock<Target> = LazyLock::new(|| {
    let wanted = std::env::var("FUZZ_TARGET").unwrap_or_default();
    let Some((_, target)) = TARGETS.iter().find(|(name, _)| *name == wanted) else {
        let names = TARGETS.map(|(name, _)| name).join(", ");
        eprintln!("FUZZ_TARGET is {wanted:?}; expected one of {names}");
        std::process::exit(2);
    };
    *target
});

libfuzzer_sys::fuzz_target!(
    init: LazyLock::force(&SELECTED),
    |data: &[u8]| SELECTED(data)
);
