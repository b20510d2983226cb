//! The input side of a shard's loop: datagrams, SIP connections, messages from within the node, and
//! frames from other nodes.
//!
//! In each turn, each `process_*` method passes one source's batch to the shard. On the way, SIP
//! messages go through admission control, tracing and the capture. Each method returns whether
//! more input is waiting. New requests that the shard has queued come last.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use bytes::Bytes;
use callring_proto::base::flow::Flow;
use callring_proto::base::ids::MemberId;
use callring_proto::base::time::Instant;
use callring_proto::cluster::wire;
use callring_proto::io::{Input, has_stalled};

use super::coalescing::count_messages;
use super::outputs::trace;
use super::overload::OverloadLevel;
use super::pacing::{TimeSlice, Unread};
use super::trace_tap::Direction;
use super::{
    DATAGRAMS_PER_TURN, DROPPED_PER_TURN, FabricInput, LOCALS_PER_TURN, LocalInput, MemberLink,
    REQUESTS_MAX, ShardLoop, ShardMachine, SipSocket, StreamInput,
};
use crate::quic::IDLE_TIMEOUT;
use crate::udp::Received;

/// How far the time of a turn may lag behind the clock when a datagram is read.
const TURN_LAG_MAX: Duration = Duration::from_millis(100);

/// Whether `session`, the number of a link, identifies the present link to `member` and not one
/// that has ended.
fn is_current_link(links: &BTreeMap<MemberId, MemberLink>, member: MemberId, session: u64) -> bool {
    links
        .get(&member)
        .is_some_and(|link| link.session == session)
}

impl<M: ShardMachine> ShardLoop<M> {
    /// Sets the shard's pace for the next input. Returns false if `slice` has no time for one.
    fn pace_next_input(&mut self, slice: TimeSlice) -> bool {
        let now = self.clock.now();
        self.machine.set_pace(self.pacer.pace(now));
        !slice.is_over(now)
    }

    /// Passes inputs to `process` for one time slice, and returns the others.
    fn process_batch<T>(&mut self, batch: Vec<T>, process: impl Fn(&mut Self, T)) -> Vec<T> {
        if batch.is_empty() {
            return batch;
        }

        let slice = TimeSlice::starting(self.clock.now());
        let mut batch = VecDeque::from(batch);
        while let Some(input) = batch.pop_front() {
            process(self, input);
            if !self.pace_next_input(slice) {
                break;
            }
        }
        batch.into()
    }

    /// Processes the timers if the shard's `deadline` is due. Its lateness reveals a stall of the
    /// process. Returns true if the stall was so long that the queued datagrams were discarded.
    pub(super) fn process_timers(&mut self, deadline: Option<Instant>, now: Instant) -> bool {
        let last_checked_at = std::mem::replace(&mut self.timers_checked_at, now);
        let Some(due) = deadline.filter(|due| *due <= now) else {
            return false;
        };
        self.machine.handle_timeout(now);

        // An input, such as a reload, can set a deadline in the past. That is no stall.
        let due = due.max(last_checked_at);
        let stall = now.since(due);
        let is_input_stale = has_stalled(due, now);
        let have_links_timed_out = stall >= IDLE_TIMEOUT && !self.links.is_empty();
        if !is_input_stale && !have_links_timed_out {
            return false;
        }

        // Senders retransmit the datagrams that still matter.
        let discarded = self.sockets.iter_mut().map(SipSocket::discard).sum();
        if is_input_stale {
            self.close_connections_after_stall(stall, discarded);
        }
        if have_links_timed_out {
            self.close_links_after_stall(stall, discarded);
        }
        true
    }

    /// Closes all connections, because their contents are stale. Nothing is retransmitted over a
    /// connection, so the UA must see it close. `discarded` is the number of dropped datagrams.
    fn close_connections_after_stall(&mut self, stall: Duration, discarded: usize) {
        for (_, writer) in self.writers.drain() {
            writer.abort();
        }

        tracing::warn!(
            late = ?stall,
            forgotten = discarded,
            "the process stalled; dropping queued SIP datagrams (senders retransmit them) and \
             closing SIP connections"
        );
    }

    /// Closes the links, which have timed out, and thereby discards their queued frames. The other
    /// members have served copies of the queued requests, and may no longer have those
    /// transactions, so they would reject the stale ones.
    fn close_links_after_stall(&mut self, stall: Duration, discarded: usize) {
        // The frames of a link that is not in `links` are ignored.
        for link in std::mem::take(&mut self.links).into_values() {
            link.sender.close_after_stall();
        }

        tracing::info!(
            ?stall,
            discarded,
            "the links timed out during a stall; dropping queued SIP datagrams and reconnecting"
        );
    }

    /// Processes the inputs from the node's other shards and tasks.
    pub(super) fn process_local_inputs(&mut self, now: Instant) -> Unread {
        let is_batch_full = self.local_inputs.len() == LOCALS_PER_TURN;
        let batch = std::mem::take(&mut self.local_inputs);
        self.local_inputs =
            self.process_batch(batch, |this, local| this.process_local_input(local, now));
        Unread::when(is_batch_full || !self.local_inputs.is_empty())
    }

    fn process_local_input(&mut self, local: LocalInput, now: Instant) {
        match local {
            LocalInput::Input(input) => {
                // Only these local inputs are captured. One that another shard has forwarded
                // was captured there.
                if matches!(
                    input,
                    Input::TaskDone { .. } | Input::Resolved { .. } | Input::View(_)
                ) {
                    self.recorder.record_input(&input);
                }
                self.pacer
                    .count_messages(usize::from(matches!(input, Input::ForwardedSip(_))));
                self.machine.handle(now, input);
            }
            LocalInput::Control(request, reply) => {
                if self.pending_requests.len() >= REQUESTS_MAX {
                    self.pending_requests.retain(|_, reply| !reply.is_closed());
                }

                self.last_request_id += 1;
                let id = self.last_request_id;
                self.pending_requests.insert(id, reply);
                let input = Input::Control { id, request };
                self.recorder.record_input(&input);
                self.machine.handle(now, input);
            }
            LocalInput::ReloadApps(apps) => {
                self.memory.reload(&apps);
                if let Some(shard) = self.machine.shard() {
                    shard.set_apps(*apps, now);
                }
            }
            LocalInput::Rekey(sealer) => {
                if let Some(shard) = self.machine.shard() {
                    shard.rekey(sealer);
                }
            }
            LocalInput::Trace(tap) => {
                self.machine.report_call_ends();
                self.machine.handle(now, Input::Trace(tap.rules.clone()));
                self.tap = Some(tap);
            }
            LocalInput::Barrier(done) => {
                let _ = done.send(()); // the requester may have gone
            }
            LocalInput::Record(sink) => self.recorder.begin(sink),
            LocalInput::Store(input) => {
                if let Some(shard) = self.machine.shard() {
                    input.apply(shard, &mut self.store, now);
                }
            }
            LocalInput::Stop => self.stopping = true,
        }
    }

    /// Processes the fabric's inputs, without a limit in time: a member whose frames are left
    /// unread would seem silent. Only the SIP messages that they pass on count as unread input.
    pub(super) fn process_fabric_inputs(&mut self, now: Instant) -> Unread {
        let mut forwarded_sip_messages = 0;
        for fabric in self.fabric_inputs.drain(..) {
            let input = match fabric {
                FabricInput::Frame {
                    from,
                    session,
                    bytes,
                } => {
                    // A reader that was being shut down may have delivered one more frame.
                    if !is_current_link(&self.links, from, session) {
                        continue;
                    }
                    // In a submit frame, another node passes on a SIP message: a request that may
                    // start a call, or a message that follows up on one.
                    forwarded_sip_messages +=
                        usize::from(wire::peek(&bytes).is_ok_and(|header| header.is_submit()));
                    Input::Frame {
                        from,
                        session,
                        bytes,
                    }
                }
                FabricInput::Up {
                    member,
                    session,
                    shards,
                    sender,
                } => {
                    self.links.insert(member, MemberLink { session, sender });
                    Input::LinkUp {
                        member,
                        session,
                        shards,
                    }
                }
                FabricInput::PortClosed(member) => Input::PortClosed(member),
                FabricInput::Down { member, session } => {
                    if is_current_link(&self.links, member, session) {
                        self.links.remove(&member);
                    }
                    Input::LinkDown { member, session }
                }
            };

            self.recorder.record_input(&input);
            self.machine.handle(now, input);
        }

        self.pacer.count_messages(forwarded_sip_messages);
        Unread::when(forwarded_sip_messages >= DATAGRAMS_PER_TURN / 2)
    }

    /// Processes input from connections, ignoring those that this shard has closed.
    pub(super) fn process_connection_inputs(&mut self, now: Instant) -> Unread {
        let batch = std::mem::take(&mut self.stream_inputs);
        let batch_size = batch.len();
        self.stream_inputs = self.process_batch(batch, |this, stream| {
            this.process_connection_input(stream, now);
        });

        let processed = batch_size - self.stream_inputs.len();
        count_messages(processed);
        self.pacer.count_messages(processed);
        Unread::when(processed > 0 && (processed < batch_size || !self.queues.streams.is_empty()))
    }

    fn process_connection_input(&mut self, stream: StreamInput, now: Instant) {
        let input = match stream {
            StreamInput::Opened { flow, writer } => {
                if let Some(connection) = &flow.connection {
                    self.writers.insert(connection.number, writer);
                }
                Input::ConnectionOpened(flow)
            }
            StreamInput::Message {
                flow,
                bytes,
                permit,
            } => {
                let number = flow.connection.as_ref().map(|connection| connection.number);
                if !number.is_some_and(|number| self.writers.contains_key(&number)) {
                    return;
                }
                // This lets the connection read its next message.
                drop(permit);
                if !self.machine.admits(now, &flow, &bytes) {
                    return;
                }

                trace(
                    &mut self.machine,
                    self.tap.as_ref(),
                    &self.local_addresses,
                    Direction::Received,
                    &flow,
                    &bytes,
                );
                Input::Sip { flow, bytes }
            }
            StreamInput::Ended { flow, reason } => {
                if let Some(connection) = &flow.connection {
                    self.writers.remove(&connection.number);
                }
                Input::ConnectionClosed {
                    flow,
                    cause: reason,
                }
            }
            StreamInput::VirtualIpAcquired(listener) => Input::VirtualIpAcquired(listener),
        };

        self.recorder.record_input(&input);
        self.machine.handle(now, input);
    }

    /// Reads and processes datagrams.
    pub(super) fn process_datagrams(&mut self, mut now: Instant) -> Unread {
        let mut unread = Unread::None;
        for socket_index in 0..self.sockets.len() {
            let slice = TimeSlice::starting(self.clock.now());
            let mut taken = 0;
            let mut dropped = 0;
            loop {
                let has_time = self.pace_next_input(slice);
                if !has_time || taken == DATAGRAMS_PER_TURN || dropped == DROPPED_PER_TURN {
                    unread = Unread::Some;
                    break;
                }
                let Some((flow, length)) = self.receive_datagram(socket_index) else {
                    break;
                };

                // If the process has stalled within this turn, the datagram may have arrived long
                // after `now`. The shard must learn of the stall first, as it does between turns.
                let read_at = self.clock.now();
                if read_at.since(now) > TURN_LAG_MAX {
                    now = read_at;
                    let is_stale = self.process_timers(self.machine.next_deadline(), now);
                    if is_stale {
                        break;
                    }
                }

                let bytes = self.scratch.get(..length).unwrap_or_default();
                if !self.machine.admits(now, &flow, bytes) {
                    dropped += 1;
                    continue;
                }

                taken += 1;
                let bytes = Bytes::copy_from_slice(bytes);
                trace(
                    &mut self.machine,
                    self.tap.as_ref(),
                    &self.local_addresses,
                    Direction::Received,
                    &flow,
                    &bytes,
                );
                let input = Input::Sip { flow, bytes };
                self.recorder.record_input(&input);
                self.machine.handle(now, input);
            }

            count_messages(taken);
            self.pacer.count_messages(taken + dropped);
        }
        unread
    }

    /// Reads a datagram from one of the sockets into `scratch`. Returns its flow and its length.
    fn receive_datagram(&mut self, socket_index: usize) -> Option<(Flow, usize)> {
        let socket = self.sockets.get_mut(socket_index)?;
        let Received {
            remote,
            length,
            listener,
        } = socket.receive(&mut self.scratch, &self.counters)?;

        let flow = Flow {
            connection: None,
            ingress: self.node,
            listener,
            remote,
            advertise: socket.advertise.clone(),
        };
        Some((flow, length))
    }

    /// Notifies the shard when an overload begins or ends.
    pub(super) fn update_overload(&mut self, unread: Unread) {
        let now = self.clock.now();
        let is_throttling = self.machine.is_throttling_sources();
        let before = self.overload.level;
        let Some(level) = self.overload.update(unread, is_throttling, now) else {
            return;
        };

        if let Some(shard) = self.machine.shard() {
            shard.set_behind(level >= OverloadLevel::DropNewRequests);
        }

        let had_to_throttle = before == OverloadLevel::ThrottleSources;
        let must_throttle = level == OverloadLevel::ThrottleSources;
        if must_throttle != had_to_throttle {
            self.machine.handle(now, Input::Overloaded(must_throttle));
        }
    }

    /// Sheds the new requests that have been queued for too long, and serves those for which the
    /// shard has time.
    pub(super) fn process_queued_requests(&mut self, unread: Unread) {
        let Some(shard) = self.machine.shard() else {
            return;
        };
        if !shard.has_queued_requests() {
            return self.pacer.on_empty_backlog();
        }

        let mut now = self.clock.now();
        let may_shed = self.pacer.on_backlog(now);
        let quota = self.pacer.quota(unread, now);
        let slice = TimeSlice::starting(now);
        while may_shed && !slice.is_over(now) && shard.shed_overdue_request(now) {
            now = self.clock.now();
        }

        let start = now;
        let slice = TimeSlice::starting(start);
        let mut served = 0;
        while served < quota && !slice.is_over(now) && shard.serve_queued_request(now) {
            served += 1;
            now = self.clock.now();
        }
        if served > 0 {
            self.pacer.on_served(start, now);
        }
    }
}
