//! The output side of a shard's loop. It executes each output without blocking.
//!
//! Where a destination is full or gone, the output is dropped and counted, and the protocols'
//! retransmissions make up for it. Work that takes time, such as a task, a DNS query or a new
//! connection, starts elsewhere and returns its result as an input.

use bytes::Bytes;
use callring_proto::base::flow::{Connection, Flow};
use callring_proto::base::ids::MemberId;
use callring_proto::base::time::Instant;
use callring_proto::cluster::wire;
use callring_proto::io::{Input, Output, Step};
use callring_proto::shard::{Shard, TaskRight};

use super::trace_tap::{Direction, TraceTap};
use super::{EXISTING_CALL_RESERVE, LocalInput, MemberLink, ShardLoop, ShardMachine, coalescing};
use crate::connections::ConnectionWriter;
use crate::service_errors::{Service, ServiceKind};
use crate::store::{HeldOutputs, StoreLink};
use crate::trace_events::TraceEventKind;
use crate::udp::Datagram;
use crate::udp::local_addresses::LocalAddresses;

/// Traces a message if it matches the shard's trace rules.
pub(super) fn trace(
    machine: &mut impl ShardMachine,
    tap: Option<&TraceTap>,
    local_addresses: &LocalAddresses,
    direction: Direction,
    flow: &Flow,
    bytes: &Bytes,
) {
    if let Some(tap) = tap.filter(|tap| !tap.rules.is_empty())
        && let Some(key) = machine.shard().and_then(|shard| shard.traced(flow, bytes))
    {
        tap.send_message(key, direction, flow, bytes, local_addresses);
    }
}

impl<M: ShardMachine> ShardLoop<M> {
    fn execute(&mut self, output: Output) {
        match output {
            Output::Sip { flow, bytes } => {
                trace(
                    &mut self.machine,
                    self.tap.as_ref(),
                    &self.local_addresses,
                    Direction::Sent,
                    &flow,
                    &bytes,
                );
                self.recorder.record_sent(&flow, &bytes);
                match &flow.connection {
                    None => self.send_datagram(&flow, bytes),
                    Some(connection) => self.send_on_connection(&flow, connection, bytes),
                }
            }
            // A UA still holds a connection to a host that has failed. A TCP tickle leads to its
            // reset, so that the UA reconnects.
            Output::ResetConnection(flow) => self.dialer.tickle(&flow),
            // A call or a REGISTER was accepted on the connection, which protects it from eviction.
            Output::ConnectionProven(flow) => self.with_writer(&flow, ConnectionWriter::mark_known),
            Output::Close { flow, graceful } => {
                self.with_writer(&flow, |writer| writer.close(graceful));
            }
            Output::Frame { to, bytes } => self.send_frame(to, bytes),
            Output::Forward {
                shard,
                input,
                may_start_call,
            } => self.forward(shard, input, may_start_call),
            Output::Task(run) => {
                if let Some(inbox) = self.inboxes.get(usize::from(self.shard)) {
                    self.recorder.task_started(&run);
                    let lease = self.leases.add(&run);
                    self.tasks.begin(run, lease, inbox);
                }
            }
            Output::Resolve(query) => {
                if let Some(inbox) = self.inboxes.get(usize::from(self.shard)) {
                    self.dns.query(query, inbox);
                }
            }
            Output::Step(key, step) => {
                if let Step::InvalidResponse { error } = &*step {
                    self.tasks.errors().report_invalid_response(key, error);
                } else if let Step::Warning { text } = &*step {
                    self.tasks.errors().add_warning(key, text);
                } else if let Step::AppFault { app, error } = &*step {
                    let service = Service::new(ServiceKind::Application, app);
                    self.tasks.errors().report(&service, Some(key), error);
                } else if let Step::TaskAbandoned { function, error } = &*step {
                    let service = Service::new(ServiceKind::Task, function);
                    let error = format!("given up after its call had ended; {error}");
                    self.tasks.errors().report(&service, Some(key), &error);
                } else if let Some(tap) = &self.tap {
                    tap.send(key, TraceEventKind::Step(step));
                }
            }
            Output::CallEnded(end) => {
                if let Some(tap) = &self.tap {
                    tap.send(end.key, TraceEventKind::End(end.clone()));
                }
                if let Some(call_log) = &mut self.call_log {
                    call_log.push(end);
                }
            }
            Output::Peers(reports) => self.peer_reports.set_shard_reports(self.shard, reports),
            Output::Control {
                id: ask,
                response: answer,
            } => {
                if let Some(reply) = self.pending_requests.remove(&ask) {
                    // The requester may have timed out.
                    let _ = reply.send(answer);
                }
            }
        }
    }

    /// Passes an input to another shard of this node, or drops it if that shard's queue is full.
    fn forward(&self, shard: u16, input: Input, may_start_call: bool) {
        let inbox = self.inboxes.get(usize::from(shard));
        debug_assert!(
            inbox.is_some() && shard != self.shard,
            "a shard of this node"
        );

        // Messages that may start a call leave capacity for those of existing calls.
        let reserve = if may_start_call {
            EXISTING_CALL_RESERVE
        } else {
            0
        };
        if let Some(inbox) = inbox
            && inbox.local.capacity() > reserve
            && inbox.local.try_send(LocalInput::Input(input)).is_ok()
        {
            self.counters.forwarded.increment();
        } else {
            self.counters.forwards_dropped.increment();
        }
    }

    /// Executes the shard's outputs, and passes its changes to the store. It repeats both if that
    /// releases outputs which were waiting for the store.
    pub(super) fn execute_outputs(&mut self, now: Instant) {
        loop {
            while let Some(output) = self.machine.poll_output(now) {
                self.execute(output);
            }

            let shard_index = self.shard;
            let Some((link, shard)) = self.store() else {
                break;
            };
            if link.send_changes(shard_index, shard, now) == HeldOutputs::Unchanged {
                break;
            }
        }

        for socket in &mut self.sockets {
            socket.flush(&self.counters);
        }

        // A running task continues only while its lease is renewed here. After a stall of the
        // process, another member may have the task's call. The shard detects the stall only when
        // it is polled for outputs, so the renewal must come after that.
        self.leases.renew(self.clock, now, |run| {
            let shard = self.machine.shard();
            shard.map_or(TaskRight::Granted, |shard| shard.task_right(run, now))
        });
    }

    /// Returns the link to the store and its shard, if the node has a store.
    pub(super) fn store(&mut self) -> Option<(&mut StoreLink, &mut Shard)> {
        self.store.as_mut().zip(self.machine.shard())
    }

    /// Queues a message on a connection. An outbound connection (`is_ours`) is opened if it does
    /// not exist. The shard is notified, with [`Input::Congestion`], when the queue becomes
    /// congested.
    fn send_on_connection(&mut self, flow: &Flow, connection: &Connection, bytes: Bytes) {
        let number = connection.number;
        let mut writer = self.writers.get(&number);
        if writer.is_none() && connection.is_ours() {
            let opened = self.dialer.dial(flow.clone());
            writer = Some(self.writers.entry(number).or_insert(opened));
        }

        let Some(writer) = writer else {
            self.counters.stream_writes_lost.increment();
            return;
        };
        if !writer.send(bytes) {
            self.counters.stream_writes_lost.increment();
            return;
        }

        if writer.is_congested() && self.congested.insert(number) {
            let now = self.clock.now();
            self.machine.handle(
                now,
                Input::Congestion {
                    number,
                    is_congested: true,
                },
            );
        }
    }

    /// Notifies the shard of connections whose congestion has cleared.
    pub(super) fn check_congested(&mut self, now: Instant) {
        self.congested.retain(|&number| {
            let is_congested = self
                .writers
                .get(&number)
                .is_some_and(ConnectionWriter::is_congested);
            if !is_congested {
                self.machine.handle(
                    now,
                    Input::Congestion {
                        number,
                        is_congested,
                    },
                );
            }
            is_congested
        });
    }

    fn with_writer(&self, flow: &Flow, action: impl FnOnce(&ConnectionWriter)) {
        let number = flow.connection.as_ref().map(|connection| connection.number);
        // The connection may have closed.
        if let Some(writer) = number.and_then(|number| self.writers.get(&number)) {
            action(writer);
        }
    }

    /// Sends a datagram from the socket of the flow's listener, or from another socket if only that
    /// socket has the destination's address family.
    fn send_datagram(&mut self, flow: &Flow, bytes: Bytes) {
        let listener = self.local_addresses.listener(flow.listener);
        let preferred = self
            .sockets
            .iter()
            .position(|socket| socket.belongs_to(listener));
        debug_assert!(
            preferred.is_some() || self.sockets.is_empty(),
            "a datagram leaves by a listener over UDP"
        );

        // If a listener advertises a host name, the shard does not know its address family.
        let has_family = |index: &usize| self.sockets[*index].has_family_of(flow.remote);
        let mut candidates = preferred.into_iter().chain(0..self.sockets.len());
        let chosen = candidates.find(has_family);
        let Some(index) = chosen.or(preferred) else {
            return;
        };

        // The flow's local address applies only to the socket of its own listener.
        let local = self.local_addresses.address(flow.listener);
        let datagram = Datagram {
            remote: flow.remote,
            bytes,
            local: if chosen == preferred { local } else { None },
        };
        self.held_datagrams.push((index, datagram));
        if !coalescing::holds_datagrams() {
            self.send_held_datagrams();
        }
    }

    pub(super) fn send_held_datagrams(&mut self) {
        for (index, datagram) in self.held_datagrams.drain(..) {
            self.sockets[index].send(datagram, &self.counters);
        }
    }

    /// Queues a frame, which is a message for another member, on the link to that member. A frame
    /// for which `is_replication` is true goes on the link's replication stream, and any other on
    /// its stream of one-way messages.
    fn send_frame(&mut self, to: MemberId, bytes: Bytes) {
        let Some(MemberLink { sender, .. }) = self.links.get(&to) else {
            self.counters.frames_unrouted.increment();
            return;
        };

        match wire::peek(&bytes) {
            Ok(header) if header.is_replication() => sender.send_replication(bytes),
            Ok(_) => sender.send_short(bytes),
            Err(error) => {
                tracing::error!(%error, "dropping a malformed outgoing message to a member");
            }
        }
    }
}
