//! The input side of a shard's loop: datagrams, SIP connections, messages from within the node, and
//! frames from other nodes.
//!
//! In each turn, each `process_*` method passes one source's batch to the shard. On the way, SIP
//! messages go through admission control, tracing and the capture. A full batch suggests that more
//! input is waiting, and a shard that stays behind in this way is overloaded.

use std::collections::HashMap;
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
use super::trace_tap::Direction;
use super::{
    DATAGRAMS_PER_REGISTER_BURST_TURN, DATAGRAMS_PER_TURN, DROPPED_PER_TURN, FabricInput,
    LocalInput, MemberLink, REQUESTS_MAX, STREAMS_PER_TURN, ShardLoop, ShardMachine, SipSocket,
    StreamInput,
};
use crate::quic::IDLE_TIMEOUT;
use crate::udp::Received;
use crate::util::memory_limit::MemoryMonitor;

/// How far the time of a turn may lag behind the clock when a datagram is read.
const TURN_LAG_MAX: Duration = Duration::from_millis(100);

/// Whether `session`, the number of a link, identifies the present link to `member` and not one
/// that has ended.
fn is_current_link(links: &HashMap<MemberId, MemberLink>, member: MemberId, session: u64) -> bool {
    links
        .get(&member)
        .is_some_and(|link| link.session == session)
}

impl<M: ShardMachine> ShardLoop<M> {
    /// Processes the timers that are due. Their lateness reveals a stall of the process. Returns
    /// true if the stall was so long that the queued datagrams have been discarded.
    pub(super) fn process_timers(&mut self, now: Instant) -> bool {
        let last_checked_at = std::mem::replace(&mut self.timers_checked_at, now);
        let Some(due) = self.machine.next_deadline().filter(|due| *due <= now) else {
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
        for (_, link) in self.links.drain() {
            link.sender.close_after_stall();
        }

        tracing::info!(
            ?stall,
            discarded,
            "the links timed out during a stall; dropping queued SIP datagrams and reconnecting"
        );
    }

    /// Processes the inputs from the node's other shards and tasks.
    pub(super) fn process_local_inputs(&mut self, now: Instant) {
        for local in self.local_inputs.drain(..) {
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
                LocalInput::ReloadApps(apps, done) => {
                    self.memory = MemoryMonitor::new(
                        apps.configured_quotas().and_then(|quotas| quotas.memory_mb),
                    );
                    if let Some(shard) = self.machine.shard() {
                        shard.set_apps(*apps, now);
                    }
                    let _ = done.send(()); // the requester may have gone
                }
                LocalInput::Rekey(sealer, done) => {
                    if let Some(shard) = self.machine.shard() {
                        shard.rekey(sealer);
                    }
                    let _ = done.send(()); // the requester may have gone
                }
                LocalInput::Trace(rules, tap) => {
                    self.machine.report_call_ends();
                    self.machine.handle(now, Input::Trace(rules));
                    self.tap = Some(tap);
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
    }

    /// Processes the fabric's inputs. Returns true if so many frames passed on SIP messages
    /// (`is_submit`) that more are probably waiting.
    pub(super) fn process_fabric_inputs(&mut self, now: Instant) -> bool {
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

        forwarded_sip_messages >= DATAGRAMS_PER_TURN / 2
    }

    /// Processes input from connections, ignoring those that this shard has closed. Returns true if
    /// further input may be waiting.
    pub(super) fn process_connection_inputs(&mut self, now: Instant) -> bool {
        let is_batch_full = self.stream_inputs.len() == STREAMS_PER_TURN;
        count_messages(self.stream_inputs.len());
        for stream in self.stream_inputs.drain(..) {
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
                        continue;
                    }
                    // This lets the connection read its next message.
                    drop(permit);
                    if !self.machine.admits(now, &flow, &bytes) {
                        continue;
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
        is_batch_full
    }

    /// Reads and processes datagrams, and then updates the overload level. `has_other_unread_input`
    /// is true if the links or the connections have input left.
    pub(super) fn process_datagrams(&mut self, has_other_unread_input: bool, mut now: Instant) {
        let mut behind = has_other_unread_input;
        let max = if self.machine.has_queued_registers() {
            DATAGRAMS_PER_REGISTER_BURST_TURN
        } else {
            DATAGRAMS_PER_TURN
        };

        for socket_index in 0..self.sockets.len() {
            let mut taken = 0;
            let mut dropped = 0;
            while taken < max && dropped < DROPPED_PER_TURN {
                let Some((flow, length)) = self.receive_datagram(socket_index) else {
                    break;
                };

                // If the process has stalled within this turn, the datagram may have arrived long
                // after `now`. The shard must learn of the stall first, as it does between turns.
                let read_at = self.clock.now();
                if read_at.since(now) > TURN_LAG_MAX {
                    now = read_at;
                    let is_stale = self.process_timers(now);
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
            behind |= taken == max || dropped == DROPPED_PER_TURN;
        }

        self.update_overload(behind, now);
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

    /// Notifies the shard when an overload begins or ends. `behind` is true if this turn has
    /// probably left input unread.
    fn update_overload(&mut self, behind: bool, now: Instant) {
        let is_throttling = self.machine.is_throttling_sources();
        let before = self.overload.level;
        let Some(level) = self.overload.update(behind, is_throttling, now) else {
            return;
        };

        if let Some(shard) = self.machine.shard() {
            // While the shard is behind, it rejects the new calls of its busiest sources with 503.
            shard.set_behind(level >= OverloadLevel::RejectCalls);
        }

        let had_to_throttle = before == OverloadLevel::ThrottleSources;
        let must_throttle = level == OverloadLevel::ThrottleSources;
        if must_throttle != had_to_throttle {
            self.machine.handle(now, Input::Overloaded(must_throttle));
        }
    }
}
