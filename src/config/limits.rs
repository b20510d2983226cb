//! Validates the quotas of `[limits]`, and the `pin` key of listeners and peers.
//!
//! `pin` selects the [`SourcePinning`]. It is unrelated to the PIN of a conference room.

use std::time::Duration;

use callring_proto::base::quota::{Quotas, SourcePinning};
use callring_runtime::config_reader::{Sourced, Validator};

use super::keys::{limits, listener, peer};
use super::keywords;
use super::raw::RawConfig;

pub(super) fn quotas(check: &mut Validator, raw: &RawConfig) -> Quotas {
    let mut quotas = Quotas::default();
    quotas.calls = limits::CALLS.value_if_given(check, raw);
    quotas.calls_per_source = limits::CALLS_PER_SOURCE.value_if_given(check, raw);
    quotas.legless_calls = limits::LEGLESS_CALLS.value(check, raw);
    quotas.sdp_bytes = limits::SDP_BYTES.value(check, raw);
    quotas.memory_mb = limits::MEMORY_MB.value_if_given(check, raw);
    quotas.ban = limits::BAN_S
        .value_if_given(check, raw)
        .map(Duration::from_secs);
    quotas.unverified_per_s = limits::UNVERIFIED_PER_S.value(check, raw);

    for name in limits::SCANNERS.given(raw) {
        if name.value.len() < 3 {
            let text = "use at least 3 characters; a shorter string would also match \
                        legitimate endpoints";
            check.error(name, text);
        }
        quotas.scanners.push(name.value.to_ascii_lowercase());
    }

    for (index, raw_listener) in raw.listeners.iter().enumerate() {
        if listener::PIN.value(check, raw_listener) == SourcePinning::None {
            quotas.unpinned.push(index);
        }
    }
    for raw_peer in &raw.peers {
        let name = peer::NAME.value_if_given(raw_peer);
        quotas
            .pins
            .extend(name.zip(pin(check, peer::PIN.given(raw_peer))));
    }

    quotas
}

fn pin(check: &mut Validator, given: Option<&Sourced<String>>) -> Option<SourcePinning> {
    Some(check.choice(Some(given?), &keywords::PIN, SourcePinning::Source))
}
