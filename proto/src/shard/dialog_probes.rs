//! Probes whether the endpoints of an outdated stored call still have its dialogs (PROTOCOL.md rule
//! 31).
//!
//! A call that is loaded from persistent storage is *outdated* if other members have kept serving
//! since it was stored, so that it may have ended. It is restored if the probe *confirms* it.
//!
//! The call does not run meanwhile, so a call that has ended produces no event, task or CDR. The
//! probe is an OPTIONS request in each confirmed dialog. A call without such a dialog is not
//! confirmed.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use callring_base::flow::Flow;
use callring_base::ids::CallId;
use callring_base::limits::{REFRESH_PACE, T1_X64};
use callring_base::time::Instant;
use callring_cluster::recovery::ProbeEvent;
use callring_cluster::wire::{self, Record};
use callring_sip::dialog::{Dialog, DialogState};
use callring_sip::message::Message;
use callring_sip::method::Method;
use callring_sip::orphan_2xx::request_in;
use callring_sip::transaction::client_non_invite::ClientNonInvite;

use super::common::earliest;
use super::context::ShardContext;
use super::stored;

/// The OPTIONS transaction in one dialog.
struct Request {
    branch: Box<str>,
    flow: Flow,
    transaction: ClientNonInvite,
}

/// The probe of one call.
struct Probe {
    requests: Vec<Request>,
    /// The number of dialogs that no response has reported as unknown. It includes those to which
    /// no OPTIONS could be sent, because their endpoints may still send a request.
    undecided: usize,
    give_up_at: Instant,
}

/// Whether a probe has shown that the call still exists.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Verdict {
    Confirmed,
    Unconfirmed,
}

/// The probes of one shard. They start at a fixed pace.
#[derive(Default)]
pub(crate) struct DialogProbes {
    /// The calls whose probe has not started, with their confirmed dialogs.
    queue: VecDeque<(CallId, Vec<Dialog>)>,
    next_start: Option<Instant>,
    running: BTreeMap<CallId, Probe>,
    /// When each running probe next retransmits or gives up.
    deadlines: BTreeSet<(Instant, CallId)>,
}

fn confirmed_dialogs(record: &Record, now: Instant) -> Vec<Dialog> {
    let Ok(state) = stored::read_snapshot(&record.state) else {
        return Vec::new();
    };

    let call = state.sip.restore(now);
    let dialogs = call.legs().map(|(_, leg)| leg.dialog());
    dialogs
        .filter(|dialog| dialog.stage == DialogState::Confirmed)
        .cloned()
        .collect()
}

impl DialogProbes {
    pub(crate) fn next_deadline(&self) -> Option<Instant> {
        let retransmit = self.deadlines.first().map(|(at, _)| *at);
        earliest([retransmit, self.next_start])
    }

    pub(crate) fn on_event(&mut self, cx: &mut ShardContext, event: ProbeEvent, now: Instant) {
        match event {
            ProbeEvent::Start(record) => {
                let dialogs = confirmed_dialogs(&record, now);
                if dialogs.is_empty() {
                    // Without a dialog to probe, the call is not confirmed.
                    return cx.cluster.store().end_probe(record.key, false, now);
                }
                self.queue.push_back((record.key, dialogs));
                self.next_start.get_or_insert(now);
            }
            ProbeEvent::Message(key, message) => self.on_message(cx, key, message, now),
        }
    }

    fn on_message(
        &mut self,
        cx: &mut ShardContext,
        key: CallId,
        message: wire::RelayPayload,
        now: Instant,
    ) {
        let wire::RelayPayload::Sip { bytes, .. } = &message else {
            return;
        };
        let Ok(parsed) = Message::parse(bytes.clone()) else {
            return;
        };

        // A request from an endpoint proves that the call exists. It is routed again, so that the
        // restored call receives it.
        let Some(status) = parsed.status() else {
            self.queue.retain(|(queued, _)| *queued != key);
            self.finish(cx, key, Verdict::Confirmed, now);
            return cx.cluster.routing().route(key, None, message, now);
        };
        if status < 200 {
            return;
        }
        let Some(probe) = self.running.get_mut(&key) else {
            return;
        };

        let Some(index) = probe
            .requests
            .iter()
            .map(|request| &*request.branch)
            .position(|branch| Some(branch) == parsed.branch())
        else {
            return;
        };

        probe.requests.swap_remove(index);
        probe.undecided = probe.undecided.saturating_sub(1);
        // RFC 5057 5.1 lists the responses that end a dialog. A proxy sends 503 if it cannot reach
        // the endpoint. Any other response, such as 500 for an old CSeq, comes from the dialog.
        let is_denied = matches!(status, 404 | 408 | 410 | 416 | 481..=485 | 502 | 503 | 604);
        if !is_denied {
            self.finish(cx, key, Verdict::Confirmed, now);
        } else if probe.undecided == 0 {
            self.finish(cx, key, Verdict::Unconfirmed, now);
        }
    }

    fn finish(&mut self, cx: &mut ShardContext, key: CallId, verdict: Verdict, now: Instant) {
        self.running.remove(&key);
        cx.cluster
            .store()
            .end_probe(key, verdict == Verdict::Confirmed, now);
    }

    pub(crate) fn on_timeout(&mut self, cx: &mut ShardContext, now: Instant) {
        if self.next_start.is_some_and(|at| at <= now) {
            if let Some((key, dialogs)) = self.queue.pop_front() {
                let send = |dialog| send_options(cx, key, dialog, now);
                let probe = Probe {
                    requests: dialogs.iter().filter_map(send).collect(),
                    undecided: dialogs.len(),
                    give_up_at: now + T1_X64,
                };
                self.running.insert(key, probe);
                self.deadlines.insert((now, key));
            }
            self.next_start = (!self.queue.is_empty()).then(|| now + REFRESH_PACE);
        }

        while let Some(&(at, key)) = self.deadlines.first().filter(|(at, _)| *at <= now) {
            self.deadlines.remove(&(at, key));
            let Some(probe) = self.running.get_mut(&key) else {
                continue;
            };

            if now >= probe.give_up_at {
                self.finish(cx, key, Verdict::Unconfirmed, now);
                continue;
            }

            let mut next = probe.give_up_at;
            for request in &mut probe.requests {
                let Request {
                    flow, transaction, ..
                } = request;
                cx.sender().retransmit(Some(key), flow, transaction, now);
                next = transaction.next_deadline().map_or(next, |at| at.min(next));
            }
            self.deadlines.insert((next, key));
        }
    }
}

fn send_options(
    cx: &mut ShardContext,
    key: CallId,
    dialog: &Dialog,
    now: Instant,
) -> Option<Request> {
    let flows = cx.flows(key);
    let out_flow = flows
        .reconnect_to(dialog)
        .flow()
        .or_else(|| flows.dialog_flow(dialog))?;

    let branch = cx.ids.seal_branch(key, &dialog.call_id);
    let (flow, bytes) = request_in(dialog, Method::Options, &out_flow, &branch)?;
    let transaction = cx.sender().start_request(Some(key), &flow, bytes, now);
    Some(Request {
        branch,
        flow,
        transaction,
    })
}
