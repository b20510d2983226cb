//! Validates the quotas of `[limits]`, and the `pin` key of listeners and peers.
//!
//! `pin` selects *source pinning*: which source addresses may send a call's in-dialog requests. It
//! is unrelated to the PIN of a conference room.

use std::time::Duration;

use callring_proto::base::limits::SIP_MESSAGE_BYTES_MAX;
use callring_proto::base::quota::{Quotas, SourcePinning};
use callring_runtime::config_reader::{Sourced, Validator};

use super::raw::RawConfig;

/// The largest quota of calls.
const CALLS_MAX: u64 = 100_000_000;

pub(super) fn quotas(check: &mut Validator, raw: &RawConfig) -> Quotas {
    let limits = &raw.quotas;
    // Each quota is validated against the minimum and the maximum that follow it below.
    let mut number = |given: &Option<Sourced<u64>>, min, max| -> Option<u32> {
        Some(check.number(Some(given.as_ref()?), min, max, min))
    };
    let calls = number(&limits.calls, 1, CALLS_MAX);
    let calls_per_source = number(&limits.calls_per_source, 1, CALLS_MAX);
    let legless_calls = number(&limits.legless_calls, 1, CALLS_MAX);
    let sdp_bytes = number(&limits.sdp_bytes, 256, SIP_MESSAGE_BYTES_MAX as u64);
    let memory_mb = number(&limits.memory_mb, 32, 16_000_000);
    let ban_s = number(&limits.ban_s, 0, 86_400);
    let unverified_per_s = number(&limits.unverified_per_s, 1, 1_000_000);

    let mut quotas = Quotas::default();
    quotas.calls = calls;
    quotas.calls_per_source = calls_per_source;
    quotas.memory_mb = memory_mb;
    quotas.sdp_bytes = sdp_bytes.map_or(quotas.sdp_bytes, |bytes| bytes as usize);
    quotas.legless_calls = legless_calls.unwrap_or(quotas.legless_calls);
    quotas.unverified_per_s = unverified_per_s.unwrap_or(quotas.unverified_per_s);
    quotas.ban = ban_s.map(|seconds| Duration::from_secs(seconds.into()));

    for name in &raw.scanners {
        if name.value.len() < 3 {
            let text = "use at least 3 characters; a shorter string would also match \
                        legitimate endpoints";
            check.error(name, text);
        }
        quotas.scanners.push(name.value.to_ascii_lowercase());
    }

    for (index, listener) in raw.listeners.iter().enumerate() {
        if pin(check, listener.pin.as_ref()) == Some(SourcePinning::None) {
            quotas.unpinned.push(index);
        }
    }
    for peer in &raw.peers {
        let name = peer.name.as_ref().map(|name| name.value.clone());
        quotas.pins.extend(name.zip(pin(check, peer.pin.as_ref())));
    }

    quotas
}

fn pin(check: &mut Validator, given: Option<&Sourced<String>>) -> Option<SourcePinning> {
    let choices = [
        ("source", SourcePinning::Source),
        ("none", SourcePinning::None),
    ];
    Some(check.choice(Some(given?), &choices, SourcePinning::Source))
}
