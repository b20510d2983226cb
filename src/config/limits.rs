//! Validates the quotas of `[limits]`, and the `pin` key of listeners and peers.

use std::time::Duration;

use callring_proto::base::quota::{Quotas, SourcePinning};

use super::raw::{QUOTA_KEYS, RawConfig};
use crate::config_reader::{Sourced, Validator};

/// Returns a key's default, if it has one.
pub(super) fn default_of(key: &str) -> Option<u64> {
    match key {
        "calls_per_source" => Some(Quotas::CALLS_PER_SOURCE.into()),
        "legless_calls" => Some(Quotas::default().legless_calls.into()),
        "sdp_bytes" => Some(Quotas::default().sdp_bytes as u64),
        "memory_mb" => Some(crate::util::memory_limit::default_budget() >> 20),
        "ban_s" => Some(Quotas::BAN.as_secs()),
        "unverified_per_s" => Some(Quotas::default().unverified_per_s.into()),
        _ => None,
    }
}

pub(super) fn quotas(check: &mut Validator, draft: &RawConfig) -> Quotas {
    let [
        calls,
        per_source,
        legless,
        sdp_bytes,
        memory_mb,
        ban_s,
        unverified,
    ] = std::array::from_fn(|at| -> Option<u32> {
        let (given, (_, min, max)) = (draft.quotas[at].as_ref()?, QUOTA_KEYS[at]);
        Some(check.number(Some(given), min, max, min))
    });
    let mut quotas = Quotas::default();
    (quotas.calls, quotas.calls_per_source, quotas.memory_mb) = (calls, per_source, memory_mb);
    quotas.sdp_bytes = sdp_bytes.map_or(quotas.sdp_bytes, |bytes| bytes as usize);
    quotas.legless_calls = legless.unwrap_or(quotas.legless_calls);
    quotas.unverified_per_s = unverified.unwrap_or(quotas.unverified_per_s);
    quotas.ban = ban_s.map(|seconds| Duration::from_secs(seconds.into()));
    for name in &draft.scanners {
        if name.value.len() < 3 {
            let text = "use at least 3 characters; a shorter string would also match \
                        legitimate endpoints";
            check.error(name, text);
        }
        quotas.scanners.push(name.value.to_ascii_lowercase());
    }
    for (index, listener) in draft.listeners.iter().enumerate() {
        if pin(check, listener.pin.as_ref()) == Some(SourcePinning::None) {
            quotas.unpinned.push(index);
        }
    }
    for peer in &draft.peers {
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
