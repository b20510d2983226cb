//! Requests that begin nothing here: counted, and a line for whoever wonders why his phone is
//! turned away. Strangers can cause any number of them; where logs go there is a bound.

use super::Ground;
use callring_base::flow::Flow;
use callring_sip::message::Message;

/// What the counters call `why`, for people, and what to do where that is not the caller's to mend.
fn words(why: &'static str, status: u16) -> &'static str {
    match (why, status) {
        ("not_served", 403) => {
            "it comes from no [[peer]], and where routes lead to b2bua only peers may call: add \
             its address to one, or set `open`"
        }
        ("not_served", _) => "no application takes it",
        ("screened", 415 | 488) => "its body is of a kind that is not understood",
        ("screened", 420) => "it requires an extension that is not supported",
        ("screened", 416) => "its address is no sip:, sips: or tel: URI",
        ("screened", 405 | 501) => "its method is not served",
        ("screened", 481) => "it belongs to a call that nobody here knows",
        ("screened", _) => "it can't be served as it is written",
        ("merged", _) => "the same request came by another way",
        ("calls_per_position", _) => "too many calls have this Call-ID",
        ("alone", _) => "no other member lives, and `alone` is \"refuse\"",
        ("gate", _) => "too many answers wait for copies: this node is overloaded",
        ("setups_per_source", _) => "too many calls from there are being set up",
        ("setups", _) => "too many calls are being set up",
        ("not_registered", 403) => "a user may register only himself",
        ("not_registered", 404) => {
            "its To is nobody of ours: [registrar] `domains` has the domains that phones belong to"
        }
        ("not_registered", _) => "it requires an extension that is not supported",
        ("not_proven", _) => "it is for a call of a peer, and comes from somebody else",
        ("pinned", _) => "it is for a call whose phone is still at another address: see `pin`",
        ("over_share", _) => "this node is overloaded, and that source sends most",
        ("calls", _) => "this node has as many calls as [limits] `calls` allows",
        ("calls_per_source", _) => "that source has as many calls as `calls_per_source` allows",
        ("memory", _) => "too little of [limits] `memory_mb` is left for that source",
        ("sdp_bytes", _) => "its session description is larger than [limits] `sdp_bytes`",
        ("nobody_serves", _) => {
            "no member takes this call: all drain, are edges, or lack its route's label"
        }
        _ => why,
    }
}

impl Ground {
    /// Counts what is not taken, and says so: strangers can cause any number of these lines.
    pub(in crate::shard) fn refuse(&mut self, why: &'static str, flow: &Flow) {
        self.counts.rejected.count(why);
        self.sources.blame(flow);
        let source = flow.remote;
        tracing::info!(target: "callring::refused", %source, why, "SIP message refused");
    }

    /// Counts a request that is not served, and says so.
    pub(in crate::shard) fn turn_down(
        &mut self,
        request: &Message,
        flow: &Flow,
        status: u16,
        why: &'static str,
    ) {
        self.counts.rejected.count(why);
        if status != 503 || matches!(why, "over_share" | "calls_per_source" | "setups_per_source") {
            self.sources.blame(flow);
        } else if matches!(why, "gate" | "calls" | "setups" | "alone") {
            self.counts.failed += 1; // the member's own fault, whoever asks
        }
        tracing::info!(
            target: "callring::refused",
            method = %request.method(),
            source = %flow.remote,
            status,
            why = words(why, status),
            "request refused"
        );
    }
}
