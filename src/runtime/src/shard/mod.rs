//! The event loop of a *shard*, one of the node's workers with calls of its own. It collects
//! inputs, passes them to the sans-IO shard, executes its outputs, and sleeps until the next input
//! or deadline.
//!
//! Every queue is bounded, and every output path has a policy for a full queue, so the loop does
//! not block on sending. It parses neither SIP messages nor the bodies of frames.
//!
//! One pass of the loop is a *turn*. It takes a batch from each source: the node's other tasks, the
//! links to other members, SIP connections and UDP sockets. The `inputs` and `outputs` modules have
//! the two halves of a turn. The thread may have other tasks, so `pacing` keeps a turn short.
//!
//! Other tasks reach a shard through its [`ShardInbox`], which has three queues: `fabric` for the
//! links to other members, `streams` for SIP connections, and `local` for the rest of the node.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::future::poll_fn;
use std::io;
use std::sync::Arc;
use std::task::{Context, Poll};

use callring_proto::app::Apps;
use callring_proto::base::flow::Flow;
use callring_proto::base::ids::{MemberId, NodeId};
use callring_proto::base::limits::SIP_MESSAGE_BYTES_MAX;
use callring_proto::base::time::{Duration, Instant};
use callring_proto::io::{ControlRequest, ControlResponse, Input, NewCallCounts, Output};
use callring_proto::shard::{Pace, Shard};
use callring_proto::sip::locator::Sealer;
use tokio::sync::{mpsc, oneshot};

use self::call_log::CallLog;
use self::dns_runner::DnsRunner;
use self::pacing::Pacer;
use self::recorder::{CaptureSink, ShardRecorder};
use self::task_lease::TaskLeases;
use self::task_runner::TaskRunner;
use self::trace_tap::TraceTap;
use crate::connections::{ConnectionWriter, Dialer, StreamInput};
use crate::listeners::{ShardSocket, Sockets};
use crate::peer_gossip::PeerReports;
use crate::quic::{FabricInput, LinkSender};
use crate::stats::NodeCounters;
use crate::store::{StoreInput, StoreLink};
use crate::udp::local_addresses::LocalAddresses;
use crate::udp::{Datagram, SipSocket};
use crate::util::memory_limit::MemoryMonitor;
use crate::util::{Clock, Timer, requeue};

pub(crate) mod call_log;
mod coalescing;
pub(crate) mod dns_runner;
mod inputs;
mod outputs;
mod overload;
mod pacing;
mod placement;
pub(crate) mod recorder;
pub(crate) mod task_lease;
pub(crate) mod task_runner;
pub(crate) mod thread;
pub(crate) mod trace_tap;

pub use self::recorder::{RecordedEvent, Recording};

/// The capacity for frames and link events. When it is full, link readers wait (back-pressure).
const FABRIC_QUEUE: usize = 4_096;
/// The capacity for forwarded inputs, views and control requests. When it is full, forwarded inputs
/// are dropped.
const LOCAL_QUEUE: usize = 4_096;
/// The capacity for input from SIP connections. When it is full, they are not read.
const STREAM_QUEUE: usize = 1_024;
/// The part of the local queue that is reserved for messages of existing calls.
const EXISTING_CALL_RESERVE: usize = LOCAL_QUEUE / 4;
/// Limits per turn of the loop, so that no kind of input starves the others.
const FRAMES_PER_TURN: usize = 512;
const LOCALS_PER_TURN: usize = 256;
const DATAGRAMS_PER_TURN: usize = 64;
const STREAMS_PER_TURN: usize = 64;
/// The limit per turn on datagrams that admission control drops unparsed.
const DROPPED_PER_TURN: usize = 1_024;
/// After this many turns without waiting, the loop yields so that tokio polls its sockets.
const TURNS_PER_YIELD: u32 = 2;
/// With this many open control requests, abandoned ones are purged.
const REQUESTS_MAX: usize = 4_096;

/// The sans-IO state machine that the loop drives: a [`Shard`], or a stub in tests.
pub(crate) trait ShardMachine: Send {
    /// Processes one input.
    fn handle(&mut self, now: Instant, input: Input);
    /// Processes expired timers.
    fn handle_timeout(&mut self, now: Instant);
    /// Returns the next output to execute.
    fn poll_output(&mut self, now: Instant) -> Option<Output>;
    /// When `handle_timeout` must next be called.
    fn next_deadline(&self) -> Option<Instant>;
    /// The number of running calls.
    fn load(&self) -> u32 {
        0
    }
    /// Whether target refreshes are still pending for calls taken over from a draining member.
    fn is_refreshing_targets(&self) -> bool {
        false
    }
    /// Sets whether new requests are served on arrival.
    fn set_pace(&mut self, _pace: Pace) {}
    /// Whether new requests wait to be served.
    fn has_queued_requests(&self) -> bool {
        false
    }
    /// Whether admission control accepts this message. Otherwise it is dropped.
    fn admits(&mut self, _now: Instant, _flow: &Flow, _bytes: &[u8]) -> bool {
        true
    }
    /// Whether any source is being limited to its quota.
    fn is_throttling_sources(&self) -> bool {
        false
    }
    /// Enables `Output::CallEnded` for each call that ends.
    fn report_call_ends(&mut self) {}
    /// Returns the real shard, for access to applications and records. Stubs return `None`.
    fn shard(&mut self) -> Option<&mut Shard> {
        None
    }
}

impl ShardMachine for Shard {
    fn handle(&mut self, now: Instant, input: Input) {
        self.handle(now, input);
    }
    fn handle_timeout(&mut self, now: Instant) {
        self.handle_timeout(now);
    }
    fn poll_output(&mut self, now: Instant) -> Option<Output> {
        self.poll_output(now)
    }
    fn next_deadline(&self) -> Option<Instant> {
        self.next_deadline()
    }
    fn load(&self) -> u32 {
        self.load()
    }
    fn is_refreshing_targets(&self) -> bool {
        self.has_refreshes_for_drain()
    }
    fn set_pace(&mut self, pace: Pace) {
        self.set_pace(pace);
    }
    fn has_queued_requests(&self) -> bool {
        self.has_queued_requests()
    }
    fn admits(&mut self, now: Instant, flow: &Flow, bytes: &[u8]) -> bool {
        self.admits(now, flow, bytes)
    }
    fn is_throttling_sources(&self) -> bool {
        self.is_shedding()
    }
    fn report_call_ends(&mut self) {
        self.report_call_ends();
    }
    fn shard(&mut self) -> Option<&mut Shard> {
        Some(self)
    }
}

/// Input to a shard from within its node.
#[derive(Debug)]
pub(crate) enum LocalInput {
    /// Passed to the shard unchanged.
    Input(Input),
    /// A control request and the channel for its response.
    Control(ControlRequest, oneshot::Sender<ControlResponse>),
    /// Replaces the applications.
    ReloadApps(Box<Apps>),
    /// Replaces the keys that encrypt a call's key into tags and URIs.
    Rekey(Arc<Sealer>),
    /// Replaces the trace rules and the sink for trace events.
    Trace(TraceTap),
    /// Replies, to show that the earlier inputs have been applied.
    Barrier(oneshot::Sender<()>),
    /// Starts a capture.
    Record(CaptureSink),
    /// A message about the store.
    Store(StoreInput),
    /// Stops the loop.
    Stop,
}

/// The sending ends of one shard's input queues.
#[derive(Clone, Debug)]
pub(crate) struct ShardInbox {
    pub(crate) fabric: mpsc::Sender<FabricInput>,
    /// For SIP connections.
    pub(crate) streams: mpsc::Sender<StreamInput>,
    /// For all other senders.
    pub(crate) local: mpsc::Sender<LocalInput>,
}

/// The receiving ends of one shard's input queues.
pub(crate) struct ShardQueues {
    fabric: mpsc::Receiver<FabricInput>,
    streams: mpsc::Receiver<StreamInput>,
    local: mpsc::Receiver<LocalInput>,
}

#[cfg(test)]
use callring_proto::base::task::TaskOutcome;

#[cfg(test)]
impl ShardQueues {
    /// Receives the next fabric input, in tests that stand in for a shard.
    pub(crate) async fn next_fabric(&mut self) -> FabricInput {
        self.fabric.recv().await.expect("the fabric holds the port")
    }

    /// Receives the number, epoch and outcome of the next completed task.
    pub(crate) async fn next_task(&mut self) -> ((u32, u32), TaskOutcome) {
        match self.local.recv().await {
            Some(LocalInput::Input(Input::TaskDone {
                number,
                epoch,
                outcome,
                ..
            })) => ((number, epoch), outcome),
            other => panic!("{other:?}"),
        }
    }
}

/// Creates a shard's input queues.
pub(crate) fn new_inbox() -> (ShardInbox, ShardQueues) {
    let (fabric, fabric_receiver) = mpsc::channel(FABRIC_QUEUE);
    let (streams, stream_receiver) = mpsc::channel(STREAM_QUEUE);
    let (local, local_receiver) = mpsc::channel(LOCAL_QUEUE);

    let inbox = ShardInbox {
        fabric,
        streams,
        local,
    };
    let queues = ShardQueues {
        fabric: fabric_receiver,
        streams: stream_receiver,
        local: local_receiver,
    };
    (inbox, queues)
}

/// The resources that a shard's loop needs.
pub(crate) struct ShardParts {
    /// The shard's index.
    pub(crate) shard: u16,
    pub(crate) node: NodeId,
    pub(crate) clock: Clock,
    /// This shard's UDP sockets, in listener order.
    pub(crate) sockets: Sockets,
    pub(crate) local_addresses: Arc<LocalAddresses>,
    pub(crate) queues: ShardQueues,
    /// The input queues of all shards, by index.
    pub(crate) inboxes: Arc<[ShardInbox]>,
    pub(crate) counters: Arc<NodeCounters>,
    pub(crate) tasks: TaskRunner,
    pub(crate) dns: DnsRunner,
    /// Opens outbound SIP connections.
    pub(crate) dialer: Dialer,
    pub(crate) peer_reports: Arc<PeerReports>,
    pub(crate) memory: MemoryMonitor,
    /// `None` if the node keeps no traces.
    pub(crate) tap: Option<TraceTap>,
}

/// The current link to a member.
struct MemberLink {
    session: u64,
    sender: LinkSender,
}

/// The event loop of one shard, with its sockets, queues and links.
pub(crate) struct ShardLoop<M> {
    /// The sans-IO shard.
    machine: M,
    node: NodeId,
    /// The shard's index.
    shard: u16,
    clock: Clock,
    sockets: Vec<SipSocket>,
    /// The datagrams that wait for the thread's next burst, each with the index of its socket.
    held_datagrams: Vec<(usize, Datagram)>,
    /// Maps the listener number of a flow to the local address of a wildcard socket.
    local_addresses: Arc<LocalAddresses>,
    queues: ShardQueues,
    /// The input queues of all shards of the node, by index.
    inboxes: Arc<[ShardInbox]>,
    counters: Arc<NodeCounters>,
    tasks: TaskRunner,
    /// The leases that let running tasks continue only while this shard may act for their calls.
    leases: TaskLeases,
    dns: DnsRunner,
    dialer: Dialer,
    /// `None` if call logging is disabled.
    call_log: Option<CallLog>,
    /// The sink for trace events, or `None` if the node keeps no traces.
    tap: Option<TraceTap>,
    recorder: ShardRecorder,
    peer_reports: Arc<PeerReports>,
    memory: MemoryMonitor,
    /// `None` if the node has no store.
    store: Option<StoreLink>,
    links: BTreeMap<MemberId, MemberLink>,
    /// Writers of the SIP connections, by connection number.
    writers: HashMap<u64, ConnectionWriter>,
    /// The numbers of the connections that were reported to the shard as congested.
    congested: BTreeSet<u64>,
    /// The channels for the responses to control requests, by request ID.
    pending_requests: HashMap<u64, oneshot::Sender<ControlResponse>>,
    /// The ID of the latest control request.
    last_request_id: u64,
    /// The inputs that `wait` has taken from the three queues, and that no turn has processed yet.
    fabric_inputs: Vec<FabricInput>,
    stream_inputs: Vec<StreamInput>,
    local_inputs: Vec<LocalInput>,
    /// The buffer that datagrams are received into.
    scratch: Vec<u8>,
    /// The shard's number of calls at the last counter update.
    load: u32,
    /// The shard's counts of offered and failed calls at the last counter update.
    calls_offered: u64,
    calls_failed: u64,
    /// Whether the shard was sending target refreshes at the last counter update.
    refreshing_targets: bool,
    /// Whether the shard was last reported as cut off from most members.
    is_cut_off: bool,
    /// When the loop last checked the shard's timers.
    timers_checked_at: Instant,
    /// Whether [`LocalInput::Stop`] has arrived, which makes the current turn the last.
    stopping: bool,
    /// Decides from the unread input whether the shard must drop input.
    overload: overload::OverloadDetector,
    pacer: Pacer,
}

fn is_any_ready(sockets: &[SipSocket], cx: &mut Context<'_>) -> bool {
    sockets
        .iter()
        .any(|socket| socket.poll_ready(cx).is_ready())
}

impl<M: ShardMachine> ShardLoop<M> {
    pub(crate) fn new(
        parts: ShardParts,
        mut machine: M,
        call_log: Option<CallLog>,
    ) -> io::Result<Self> {
        if call_log.is_some() {
            machine.report_call_ends();
        }

        let local_addresses = &parts.local_addresses;
        let sockets = parts
            .sockets
            .into_iter()
            .map(
                |ShardSocket {
                     listener,
                     socket,
                     advertise,
                 }| SipSocket::new(socket, listener, advertise, local_addresses),
            )
            .collect::<io::Result<_>>()?;

        Ok(Self {
            machine,
            node: parts.node,
            shard: parts.shard,
            clock: parts.clock,
            sockets,
            held_datagrams: Vec::new(),
            local_addresses: parts.local_addresses,
            queues: parts.queues,
            inboxes: parts.inboxes,
            counters: parts.counters,
            tasks: parts.tasks,
            leases: TaskLeases::default(),
            dns: parts.dns,
            dialer: parts.dialer,
            call_log,
            tap: None,
            recorder: ShardRecorder::default(),
            peer_reports: parts.peer_reports,
            memory: parts.memory,
            store: None,
            links: BTreeMap::new(),
            writers: HashMap::new(),
            congested: BTreeSet::new(),
            pending_requests: HashMap::new(),
            last_request_id: 0,
            fabric_inputs: Vec::with_capacity(FRAMES_PER_TURN),
            stream_inputs: Vec::new(),
            // The first turn applies this before it reads any SIP message.
            local_inputs: Vec::from_iter(parts.tap.map(LocalInput::Trace)),
            scratch: vec![0; SIP_MESSAGE_BYTES_MAX],
            load: 0,
            calls_offered: 0,
            calls_failed: 0,
            refreshing_targets: false,
            is_cut_off: false,
            timers_checked_at: parts.clock.now(),
            stopping: false,
            overload: overload::OverloadDetector::default(),
            pacer: Pacer::new(parts.clock.now()),
        })
    }

    /// Runs on the current thread until [`LocalInput::Stop`] arrives or `must_move` returns true.
    async fn run(&mut self, must_move: impl Fn() -> bool + Send) -> io::Result<()> {
        let sockets = std::mem::take(&mut self.sockets).into_iter();
        self.sockets = sockets
            .map(SipSocket::move_here)
            .collect::<io::Result<_>>()?;
        // The sockets seem empty until this runtime has polled them, which would hide an overload.
        tokio::task::yield_now().await;
        // Before a move, `wait` has already taken the inputs for a turn.
        self.turn(self.machine.next_deadline());

        let mut timer = Timer::new(tokio::time::Instant::now());
        let mut turns_without_wait = 0;
        while !self.stopping {
            // The links may run on this thread, and their frames come before further SIP input.
            if self.pacer.is_resting() || self.machine.has_queued_requests() {
                tokio::task::yield_now().await;
                turns_without_wait = 0;
            }

            let deadline = self.machine.next_deadline();
            let has_waited = self.wait(deadline, &mut timer).await;
            turns_without_wait = if has_waited {
                0
            } else {
                turns_without_wait + 1
            };
            if turns_without_wait >= TURNS_PER_YIELD {
                // tokio polls sockets and timers only while this task yields.
                tokio::task::yield_now().await;
                turns_without_wait = 0;
            }
            if must_move() {
                self.send_held_datagrams();
                return Ok(());
            }
            self.turn(deadline);
        }

        self.send_held_datagrams();
        let shard_index = self.shard;
        let now = self.clock.now();
        if let Some((link, shard)) = self.store() {
            link.close(shard_index, shard, now).await;
        } else if let Some(shard) = self.machine.shard() {
            shard.log_unfinished_tasks();
        }
        if let Some(shard) = self.machine.shard() {
            shard.log_undelivered_cdrs(self.clock.now());
        }
        Ok(())
    }

    /// Waits for an input or a deadline. Returns false if one was already available.
    async fn wait(&mut self, shard_due: Option<Instant>, timer: &mut Timer) -> bool {
        let store_due = self
            .store()
            .and_then(|(link, shard)| link.next_deadline(shard));
        let deadlines = [shard_due, store_due, self.leases.next_deadline()];
        let deadline = deadlines
            .into_iter()
            .flatten()
            .min()
            .unwrap_or_else(|| self.clock.now() + Duration::from_hours(1));
        timer.set(self.clock.wake_at(deadline));

        let mut has_waited = false;
        poll_fn(|cx| {
            if !self.held_datagrams.is_empty() && coalescing::poll_burst(cx).is_ready() {
                self.send_held_datagrams();
            }

            let is_due = timer.poll(cx).is_ready() || self.machine.has_queued_requests();
            if self.take_inputs(cx) || is_due {
                return Poll::Ready(());
            }
            has_waited = true;
            Poll::Pending
        })
        .await;

        if coalescing::yield_to_links().await {
            // The shards that have datagrams go first, because they forward most of them.
            let has_datagrams = poll_fn(|cx| Poll::Ready(is_any_ready(&self.sockets, cx))).await;
            if !has_datagrams {
                requeue().await;
            }
            poll_fn(|cx| Poll::Ready(self.take_inputs(cx))).await;
        }
        has_waited
    }

    /// Fills the batches for the next turn. Returns whether any source has new input.
    fn take_inputs(&mut self, cx: &mut Context<'_>) -> bool {
        // A limit of 0 is ready at once, as is right for a batch that the last turn has left.
        let limit = |is_empty: bool, max: usize| if is_empty { max } else { 0 };
        let frames_max = FRAMES_PER_TURN - self.fabric_inputs.len();
        let streams_max = limit(self.stream_inputs.is_empty(), STREAMS_PER_TURN);
        let locals_max = limit(self.local_inputs.is_empty(), LOCALS_PER_TURN);

        // Every queue is polled even if an earlier one is ready, so that each fills its batch.
        let queues = &mut self.queues;
        let mut ready = queues
            .fabric
            .poll_recv_many(cx, &mut self.fabric_inputs, frames_max)
            .is_ready();
        ready |= queues
            .streams
            .poll_recv_many(cx, &mut self.stream_inputs, streams_max)
            .is_ready();
        ready |= queues
            .local
            .poll_recv_many(cx, &mut self.local_inputs, locals_max)
            .is_ready();
        if let Some(link) = &mut self.store {
            ready |= link.poll_written(cx).is_ready();
        }
        ready || is_any_ready(&self.sockets, cx)
    }

    /// Processes available inputs up to the per-turn limits, then executes the outputs. `deadline`
    /// is the shard's, which is not cheap to find.
    fn turn(&mut self, deadline: Option<Instant>) {
        self.counters.turns.increment();
        let now = self.clock.now();
        self.pacer.begin_turn(now);
        self.machine.set_pace(self.pacer.pace(now));
        self.check_congested(now);
        self.process_timers(deadline, now);

        if let Some(headroom) = self.memory.sample_headroom(now) {
            self.machine.handle(now, Input::FreeMemory(headroom));
        }

        let unread_locals = self.process_local_inputs(now);
        if let Some((link, shard)) = self.store() {
            link.update(shard, now);
        }
        let unread = unread_locals
            .max(self.process_fabric_inputs(now))
            .max(self.process_connection_inputs(now))
            .max(self.process_datagrams(now));
        self.update_overload(unread);
        self.process_queued_requests(unread);

        // `Node::ready` reads the readiness once it has this turn's response to its query.
        self.update_readiness();
        self.execute_outputs(self.clock.now());
        self.update_counters();
        self.pacer.end_turn(unread, self.clock.now());
        coalescing::after_turn();
    }

    /// Publishes whether the shard is cut off from most members. The node is then not ready, so
    /// that endpoints move to other nodes (PROTOCOL.md rule 39).
    fn update_readiness(&mut self) {
        let is_cut_off = self.machine.shard().is_some_and(|shard| shard.is_cut_off());
        if is_cut_off != self.is_cut_off {
            self.is_cut_off = is_cut_off;
            self.dialer.readiness().on_shard_cut_off_change(is_cut_off);
        }
    }

    /// Updates the node's counters from the shard's.
    fn update_counters(&mut self) {
        let counts = self.machine.shard().map(|shard| shard.new_call_counts());
        if let Some(NewCallCounts { offered, failed }) = counts
            && (offered != self.calls_offered || failed != self.calls_failed)
        {
            self.counters
                .calls_offered
                .add(offered - self.calls_offered);
            self.counters.calls_failed.add(failed - self.calls_failed);
            self.calls_offered = offered;
            self.calls_failed = failed;
        }

        let load = self.machine.load();
        let begun = load.saturating_sub(self.load);
        let departed = self.load.saturating_sub(load);
        self.load = load;

        let refreshing = self.machine.is_refreshing_targets();
        if refreshing != self.refreshing_targets {
            self.refreshing_targets = refreshing;
            // The node is sending target refreshes while `tellings_begun` is ahead of
            // `tellings_done`.
            let counter = if refreshing {
                &self.counters.tellings_begun
            } else {
                &self.counters.tellings_done
            };
            counter.increment();
        }

        self.counters.calls_begun.add(u64::from(begun));
        self.counters.calls_left.add(u64::from(departed));
    }
}
