//! Measures the cost of calls to a shard: memory, allocations, CPU time and the longest single step
//! while its tables grow and shrink. It drives one shard without sockets, or a cluster in
//! which the first receives all calls. Limits and tracing are those of a default node.

use std::collections::VecDeque;
use std::sync::Arc;

use bytes::Bytes;
use callring_apps::answer::Answer;
use callring_proto::app::Apps;
use callring_proto::base::flow::{Flow, Transport};
use callring_proto::base::ids::{Incarnation, MemberId, NodeId};
use callring_proto::base::quota::Quotas;
use callring_proto::base::time::{Duration, Instant};
use callring_proto::cluster::policy::Replication;
use callring_proto::cluster::view::{MemberInfo, MemberState, Metadata, View};
use callring_proto::io::{Input, Output};
use callring_proto::shard::{Listener, Scope, Shard, ShardConfig};
use callring_proto::sip::Message;
use rustix::time::{ClockId, clock_gettime};

use crate::node::sealer;

/// The calls set up per second of simulated time.
const RATE: u32 = 4_000;
/// The delay of a frame between the shards.
const LINK_DELAY: Duration = Duration::from_micros(50);

/// The program's resource usage so far.
#[derive(Clone, Copy, Debug, Default)]
pub struct Usage {
    /// The bytes currently allocated.
    pub held: usize,
    /// The bytes allocated in total.
    pub allocated: usize,
    /// The number of allocations.
    pub allocations: usize,
    /// The CPU time.
    pub cpu_time: Duration,
}

/// A function that samples the usage. It may fill in only some fields, since counting allocations
/// distorts the time.
pub type UsageSampler = fn() -> Usage;

/// Returns this thread's CPU time, which excludes other load.
#[must_use]
pub fn thread_cpu_time() -> Duration {
    let now = clock_gettime(ClockId::ThreadCPUTime);
    let seconds = u64::try_from(now.tv_sec).unwrap_or(0);
    Duration::new(seconds, u32::try_from(now.tv_nsec).unwrap_or(0))
}

/// A shard and its resource usage, excluding the UAs and the network.
struct Node {
    shard: Shard,
    deadline: Option<Instant>,
    me: MemberId,
    outputs: Vec<Output>,
    /// The bytes that it holds. Negative if it frees earlier allocations.
    held: i64,
    allocations: usize,
    cpu_time: Duration,
    /// The longest time spent on one input.
    longest: Duration,
    /// The maximum number of bytes allocated for one input.
    max_allocated: usize,
}

impl Node {
    /// Passes an input or a timeout to the shard and collects all outputs. The `weigh` benchmark
    /// gives this function's path to Callgrind, so it must not be renamed.
    #[inline(never)]
    fn turn(&mut self, now: Instant, input: Option<Input>) {
        if let Some(Input::Sip { flow, bytes }) = &input {
            assert!(self.shard.admits(now, flow, bytes));
        }
        match input {
            Some(input) => self.shard.handle(now, input),
            None => self.shard.handle_timeout(now),
        }

        while let Some(output) = self.shard.poll_output(now) {
            self.outputs.push(output);
        }
        self.deadline = self.shard.next_deadline();
    }

    fn count(&mut self, before: Usage, after: Usage) {
        let signed = |bytes| i64::try_from(bytes).unwrap_or(i64::MAX);
        let grown = signed(after.held).saturating_sub(signed(before.held));
        self.held = self.held.saturating_add(grown);
        self.allocations += after.allocations.saturating_sub(before.allocations);

        let allocated = after.allocated.saturating_sub(before.allocated);
        self.max_allocated = self.max_allocated.max(allocated);
        let took = after.cpu_time.saturating_sub(before.cpu_time);
        self.longest = self.longest.max(took);
        self.cpu_time += took;
    }
}

struct Bench {
    /// The first node receives the calls. The others, if there are any, hold the replicas.
    nodes: Vec<Node>,
    now: Instant,
    count: UsageSampler,
    /// The frames in flight, with their arrival time, source and destination.
    wire: VecDeque<(Instant, MemberId, usize, Bytes)>,
    frames: u32,
    responses: Vec<Message>,
}

fn member(index: usize) -> MemberInfo {
    let name = format!("n{}", index + 1);
    MemberInfo {
        id: MemberId {
            node: NodeId::of(&name),
            incarnation: Incarnation { number: 1, boot: 1 },
        },
        name: name.into(),
        state: MemberState::Alive,
        cluster_addr: ([127, 0, 0, 1], 7060).into(),
        meta: Metadata::default(),
        known: true,
    }
}

fn node(me: MemberId, view: &Arc<View>) -> Node {
    let mut quotas = Quotas::default();
    quotas.calls_per_source = Some(u32::MAX); // All calls come from one address.
    let mut shard = Shard::new(ShardConfig {
        shard: 0,
        shards: 1,
        listeners: vec![Listener {
            transport: Transport::Udp,
            advertise: "192.0.2.1:5060".into(),
            scope: Scope::Node,
            shared: None,
        }],
        replication: Replication {
            copies: 2,
            ..Replication::default()
        },
        sealer: sealer(),
        apps: Apps::from(Answer::default()).quotas(quotas),
        view: Arc::clone(view),
        seed: [9; 32],
        joined_by: None,
        move_rate: 200,
    });

    shard.report_call_ends();
    shard.handle(Instant::START, Input::Trace(Arc::default()));
    Node {
        deadline: shard.next_deadline(),
        shard,
        me,
        // Preallocated, so that its growth is not measured.
        outputs: Vec::with_capacity(1 << 16),
        held: 0,
        allocations: 0,
        cpu_time: Duration::ZERO,
        longest: Duration::ZERO,
        max_allocated: 0,
    }
}

impl Bench {
    /// Creates linked shards and warms them up with one call.
    fn new(nodes: usize, count: UsageSampler) -> Self {
        let members: Vec<MemberInfo> = (0..nodes).map(member).collect();
        let ids: Vec<MemberId> = members.iter().map(|member| member.id).collect();
        let view = |me| Arc::new(View::new(1, me, members.clone()));
        let mut bench = Self {
            nodes: ids.iter().map(|me| node(*me, &view(*me))).collect(),
            now: Instant::START,
            count,
            wire: VecDeque::with_capacity(1 << 16),
            frames: 0,
            responses: Vec::new(),
        };

        for (at, me) in ids.iter().enumerate() {
            bench.turn(at, || Some(Input::View(view(*me))));
            for other in ids.iter().filter(|other| *other != me) {
                let link = Input::LinkUp {
                    member: *other,
                    session: 1,
                    shards: 1,
                };
                bench.turn(at, || Some(link));
            }
        }

        bench.advance(Duration::from_secs(5));
        let tag = bench.set_up(u32::MAX);
        bench.hang_up(u32::MAX, &tag);
        bench.advance(Duration::from_secs(100));

        for node in &mut bench.nodes {
            node.held = 0;
            node.allocations = 0;
            node.cpu_time = Duration::ZERO;
            node.longest = Duration::ZERO;
            node.max_allocated = 0;
        }

        bench
    }

    /// Runs one step of a node. Its usage includes the input buffer, and the outputs until they are
    /// sent.
    fn turn(&mut self, at: usize, input: impl FnOnce() -> Option<Input>) {
        let node = &mut self.nodes[at];
        let before = (self.count)();
        node.turn(self.now, input());
        node.count(before, (self.count)());

        let from = node.me;
        let sent = std::mem::take(&mut node.outputs);
        for output in &sent {
            match output {
                Output::Sip { bytes, .. } => {
                    let message = Message::parse(Bytes::copy_from_slice(bytes));
                    self.responses.extend(message);
                }
                Output::Frame { to, bytes } => {
                    assert_ne!(*to, from, "a frame to its own sender");
                    let to = self.nodes.iter().position(|node| node.me == *to);
                    let bytes = Bytes::copy_from_slice(bytes);
                    #[expect(clippy::arithmetic_side_effects, reason = "Instant saturates")]
                    let arrives = self.now + LINK_DELAY;
                    self.wire.extend(to.map(|to| (arrives, from, to, bytes)));
                }
                _ => {}
            }
        }

        let node = &mut self.nodes[at];
        node.outputs = sent;
        let before = (self.count)();
        node.outputs.clear();
        node.count(before, (self.count)());
    }

    fn receive(&mut self, text: &str) {
        let flow = Flow {
            connection: None,
            ingress: NodeId::of("n1"),
            listener: 0,
            remote: ([192, 0, 2, 9], 5070).into(),
            advertise: "192.0.2.1:5060".into(),
        };
        self.turn(0, || {
            let bytes = Bytes::copy_from_slice(text.as_bytes());
            Some(Input::Sip { flow, bytes })
        });
    }

    /// Advances the simulated time by `span`.
    fn advance(&mut self, span: Duration) {
        #[expect(clippy::arithmetic_side_effects, reason = "Instant saturates")]
        let until = self.now + span;
        loop {
            let shards = self.nodes.iter().enumerate();
            let due = shards.filter_map(|(at, node)| Some((node.deadline?, at)));
            let due = due.min().filter(|(when, _)| *when <= until);
            let frame = self.wire.front().map(|(when, ..)| *when);
            let frame = frame.filter(|when| *when <= until);
            if let Some(when) = frame.filter(|when| due.is_none_or(|(due, _)| *when <= due)) {
                self.now = self.now.max(when);
                self.deliver_frame();
            } else if let Some((when, at)) = due {
                self.now = self.now.max(when);
                self.turn(at, || None);
            } else {
                break;
            }
        }
        self.now = until;
    }

    /// Delivers the next frame in flight.
    fn deliver_frame(&mut self) {
        let Some((_, from, to, bytes)) = self.wire.pop_front() else {
            return;
        };

        self.frames += 1;
        self.turn(to, || {
            Some(Input::Frame {
                from,
                session: 1,
                bytes: Bytes::copy_from_slice(&bytes),
            })
        });
    }

    /// Waits for the final response, which may be held for replication.
    fn final_response(&mut self) -> Message {
        for _ in 0..1_000 {
            let mut responses = self.responses.drain(..);
            let response =
                responses.find(|response| response.status().is_some_and(|status| status >= 200));
            drop(responses);

            if let Some(response) = response {
                assert_eq!(response.status(), Some(200), "{response:?}");
                return response;
            }
            self.advance(LINK_DELAY);
        }
        panic!("there is no answer");
    }

    /// Establishes a call and returns the shard's tag.
    fn set_up(&mut self, number: u32) -> String {
        let sdp = "v=0\r\no=- 1 1 IN IP4 192.0.2.9\r\ns=-\r\nc=IN IP4 192.0.2.9\r\nt=0 0\r\n\
                   m=audio 4000 RTP/AVP 0 8 101\r\na=rtpmap:0 PCMU/8000\r\na=rtpmap:8 PCMA/8000\r\n\
                   a=rtpmap:101 telephone-event/8000\r\na=fmtp:101 0-15\r\na=ptime:20\r\n";
        self.receive(&request("INVITE", number, 1, "", sdp));
        let response = self.final_response();
        let tag = response.to_tag().expect("an answer has a tag").to_owned();
        self.receive(&request("ACK", number, 1, &tag, ""));
        tag
    }

    fn hang_up(&mut self, number: u32, tag: &str) {
        self.receive(&request("BYE", number, 2, tag, ""));
        self.final_response();
    }
}

fn request(method: &str, number: u32, cseq: u32, tag: &str, body: &str) -> String {
    let tag = match tag {
        "" => String::new(),
        tag => format!(";tag={tag}"),
    };
    let kind = match body {
        "" => "",
        _ => "Content-Type: application/sdp\r\n",
    };

    format!(
        "{method} sip:ivr@192.0.2.1 SIP/2.0\r\n\
         Via: SIP/2.0/UDP 192.0.2.9:5070;branch=z9hG4bK-{number}-{cseq}-{method};rport\r\n\
         From: \"A\" <sip:a{number}@192.0.2.9>;tag=a{number}\r\nTo: <sip:ivr@192.0.2.1>{tag}\r\n\
         Call-ID: {number}-7294@192.0.2.9\r\nCSeq: {cseq} {method}\r\nMax-Forwards: 70\r\n\
         Contact: <sip:a{number}@192.0.2.9:5070>\r\nAllow: INVITE, ACK, BYE, CANCEL, UPDATE\r\n\
         User-Agent: weigh\r\n{kind}Content-Length: {}\r\n\r\n{body}",
        body.len()
    )
}

/// The measured figures, each with its label.
pub type Figures = Vec<(f64, &'static str)>;

fn each(sum: impl TryInto<i64>, calls: u32) -> f64 {
    let sum = sum.try_into().unwrap_or(i64::MAX);
    #[expect(clippy::cast_precision_loss, reason = "far below 2^52")]
    let sum = sum as f64;
    sum / f64::from(calls)
}

/// Measures `calls` calls through setup, hibernation, teardown and expiry.
///
/// # Panics
/// If a call fails to be established or to end.
#[must_use]
pub fn weigh(calls: u32, count: UsageSampler) -> Figures {
    let mut bench = Bench::new(1, count);
    let micros = |span: Duration| span.as_secs_f64() * 1e6 / f64::from(calls);
    let millis = |span: Duration| span.as_secs_f64() * 1e3;
    let step = Duration::from_secs(1) / RATE;
    let mut tags = Vec::new();
    for number in 0..calls {
        tags.push(bench.set_up(number));
        bench.advance(step);
    }

    let node = &mut bench.nodes[0];
    let mut found = vec![
        (micros(node.cpu_time), "us to set a call up"),
        (
            each(node.allocations, calls),
            "allocations to set a call up",
        ),
        (millis(node.longest), "ms the longest turn meanwhile"),
        (
            each(node.max_allocated, 1_000),
            "kB the most that a turn allocated meanwhile",
        ),
    ];

    node.longest = Duration::ZERO;
    bench.advance(Duration::from_secs(40));
    found.push((each(bench.nodes[0].held, calls), "bytes a held call"));
    bench.nodes[0].cpu_time = Duration::ZERO;

    for (number, tag) in (0..).zip(&tags) {
        bench.hang_up(number, tag);
        bench.advance(step);
    }

    let node = &bench.nodes[0];
    found.push((micros(node.cpu_time), "us to end a call"));
    found.push((each(node.held, calls), "bytes an ended call"));
    bench.advance(Duration::from_secs(100));

    let node = &bench.nodes[0];
    found.push((millis(node.longest), "ms the longest turn since"));
    found.push((each(node.held, calls), "bytes when it is forgotten"));
    found
}

/// Measures the memory of replicated calls, on the owner and on the replica.
///
/// # Panics
/// If a call fails to be established.
#[must_use]
pub fn weigh_replicas(calls: u32, count: UsageSampler) -> Figures {
    let mut bench = Bench::new(2, count);
    for number in 0..calls {
        bench.set_up(number);
    }

    bench.advance(Duration::from_secs(40));
    let [owner, replica] = &bench.nodes[..] else {
        unreachable!("there are two");
    };
    vec![
        (each(owner.held, calls), "bytes a held call that has a copy"),
        (each(replica.held, calls), "bytes a copy"),
    ]
}

/// Sets up and ends calls until they expire, as the workload for counting instructions. The calls
/// are replicated if `nodes` is 2.
///
/// # Panics
/// If a call fails to be established or to end.
pub fn play(nodes: usize, calls: u32) {
    let mut bench = Bench::new(nodes, Usage::default);
    for number in 0..calls {
        let tag = bench.set_up(number);
        bench.hang_up(number, &tag);
    }
    bench.advance(Duration::from_secs(100));
}

/// Runs a cluster for two seconds with `rate` calls per second, and returns the number of frames
/// since its start. All members hold replicas, so the heartbeats are the same for a rate of 0.
///
/// # Panics
/// If a call fails to be established or to end.
#[must_use]
pub fn play_at_rate(nodes: usize, rate: u32) -> u32 {
    const HELD: u32 = 500;
    let mut bench = Bench::new(nodes, Usage::default);
    for number in 0..HELD {
        bench.set_up(number);
    }
    let start = bench.now;
    let second = Duration::from_secs(1);
    for number in 0..2 * rate {
        bench.advance((second * number / rate).saturating_sub(bench.now.since(start)));
        let tag = bench.set_up(HELD + number);
        bench.hang_up(HELD + number, &tag);
    }
    bench.advance((second * 2).saturating_sub(bench.now.since(start)));
    bench.frames
}
