//! Source pinning: checks an unauthenticated in-dialog request from a new address, since tags can
//! be sniffed.
//!
//! The UA may really have moved, so the request waits while the old address is probed with OPTIONS.
//! Any response rejects the request, and a timeout admits it. Probes are not replicated: a
//! successor probes again.

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;

use crate::shard::transport::{Sender, build_probe};
use callring_base::flow::Flow;
use callring_base::ids::CallId;
use callring_base::limits::T1;
use callring_base::time::Instant;
use callring_sip::dialog::Dialog;
use callring_sip::effect::LegId;
use callring_sip::message::Message;

/// The number of OPTIONS sent to the old address, T1 apart.
const ATTEMPTS: u8 = 4;
/// A probe and its result are kept for this many T1 from the start of the probe.
const RETAIN_TICKS: u8 = 10;
/// The maximum number of legs probed at a time. Beyond it, the request is dropped and its UA
/// retransmits.
const OPEN_MAX: usize = 1_024;
/// The maximum number of bytes of requests buffered per leg. Further requests are dropped.
const BYTES_MAX: usize = 8_192;

type LegKey = (CallId, LegId);

/// The result of probing a leg's old address.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum OldAddress {
    /// There is no result yet. This is also returned if a probe could not be started.
    Probing,
    /// The address has responded or has sent a message for the call, so the UA is still there.
    Responsive,
    /// The address has not responded to the probe, or the caller has found that none is needed.
    Silent,
}

/// The OPTIONS probe of one leg's old address, and the requests that wait for it.
#[derive(Debug)]
struct PinProbe {
    status: OldAddress,
    /// The flow to the old address.
    flow: Flow,
    /// The Call-ID of the OPTIONS request.
    call_id: String,
    /// That request, for retransmission.
    bytes: Bytes,
    /// The intervals of T1 since the probe started.
    ticks: u8,
    /// The requests from the new address, which are redelivered when the probe has a result.
    waiting: Vec<(Flow, Bytes)>,
}

impl PinProbe {
    /// Keeps a request until the probe has a result, unless it is a duplicate or does not fit.
    fn buffer(&mut self, request: &Message, flow: &Flow) {
        if self.status != OldAddress::Probing {
            return;
        }

        let arrival = (flow.clone(), request.bytes().clone());
        let buffered_bytes: usize = self.waiting.iter().map(|(_, bytes)| bytes.len()).sum();
        let fits = buffered_bytes + request.bytes().len() <= BYTES_MAX;
        if fits && !self.waiting.contains(&arrival) {
            self.waiting.push(arrival);
        }
    }
}

/// The probes of one shard, at most one for each leg.
#[derive(Debug, Default)]
pub(crate) struct PinProbes {
    open: BTreeMap<LegKey, PinProbe>,
    /// The next tick of each probe. All ticks are T1 apart, so appending keeps the order.
    due: VecDeque<(Instant, LegKey)>,
}

impl PinProbes {
    pub(crate) fn next_deadline(&self) -> Option<Instant> {
        self.due.front().map(|(at, _)| *at)
    }

    /// Notes traffic for a call from a probed address. Returns whether the message is the response
    /// to a probe.
    pub(crate) fn on_message(&mut self, key: CallId, message: &Message, flow: &Flow) -> bool {
        if self.open.is_empty() {
            return false;
        }

        let of_call = self
            .open
            .range_mut((key, LegId::FIRST)..)
            .take_while(|((call, _), _)| *call == key);
        let mut is_response = false;
        for (_, probe) in of_call {
            let same_call_id = probe.call_id == message.call_id();
            if same_call_id || probe.flow.remote == flow.remote {
                probe.status = OldAddress::Responsive;
            }
            is_response |= same_call_id;
        }
        is_response
    }

    /// Returns the status of a leg's old address, and starts a probe if needed. The request is
    /// buffered while the probe runs.
    pub(crate) fn probe_old_address(
        &mut self,
        sender: &mut Sender<'_>,
        leg_key: LegKey,
        dialog: &Dialog,
        request: &Message,
        flow: &Flow,
        now: Instant,
    ) -> OldAddress {
        if let Some(probe) = self.open.get_mut(&leg_key) {
            probe.buffer(request, flow);
            // If the UA has moved since, the result does not apply to its current address.
            return if probe.flow == dialog.flow {
                probe.status
            } else {
                OldAddress::Probing
            };
        }

        let (key, _) = leg_key;
        let out_flow = dialog.flow.clone();
        let target = if dialog.route_set.is_empty() || dialog.is_behind_nat() {
            dialog.remote_target.clone()
        } else {
            format!("sip:{}", out_flow.remote)
        };

        if self.open.len() < OPEN_MAX
            && let Some((call_id, bytes)) = build_probe(sender.ids, key, &target, &out_flow)
        {
            sender.send_sip(Some(key), out_flow.clone(), bytes.clone());
            let mut probe = PinProbe {
                status: OldAddress::Probing,
                flow: out_flow,
                call_id,
                bytes,
                ticks: 0,
                waiting: Vec::new(),
            };
            probe.buffer(request, flow);
            self.open.insert(leg_key, probe);
            self.due.push_back((now + T1, leg_key));
        }
        OldAddress::Probing
    }

    /// Retransmits the probes that are due. Returns the buffered requests of probes that have
    /// finished.
    pub(crate) fn on_timeout(
        &mut self,
        sender: &mut Sender<'_>,
        now: Instant,
    ) -> Vec<(Flow, Bytes)> {
        let mut decided = Vec::new();
        while let Some((_, leg_key @ (key, _))) = self.due.pop_front_if(|(at, _)| *at <= now) {
            let Some(mut probe) = self.open.remove(&leg_key) else {
                continue;
            };

            probe.ticks += 1;
            if probe.status == OldAddress::Probing && probe.ticks >= ATTEMPTS {
                probe.status = OldAddress::Silent;
            }

            if probe.status == OldAddress::Probing {
                sender.send_sip(Some(key), probe.flow.clone(), probe.bytes.clone());
            } else {
                decided.append(&mut probe.waiting);
            }
            if probe.ticks < RETAIN_TICKS {
                self.open.insert(leg_key, probe);
                self.due.push_back((now + T1, leg_key));
            }
        }
        decided
    }
}
