//! REGISTERs that come faster than they are served wait here, and not in the socket: there they
//! would crowd out what belongs to calls. Phones that return all at once are served late, each
//! once, and none is refused (FLOWS.md F7.1).

use std::collections::VecDeque;

use bytes::Bytes;

use super::Handler;
use super::tagless::Came;
use callring_base::flow::Flow;
use callring_base::limits::T1_X64;
use callring_base::map::{KeyedState, Map, guarded};
use callring_base::time::{Duration, Instant};
use callring_sip::message::Message;

/// REGISTERs of one moment that are served as they come.
const AT_ONCE: usize = 32;
/// Those that one turn serves, less one for each that has come since the last: reading goes first.
const PER_TURN: usize = 64;
const PER_TURN_MIN: usize = 4;
/// Pause between two turns, and the same while other members are behind: a turn serves one then.
const TURN: Duration = Duration::from_micros(100);
const TURN_CONGESTED: Duration = Duration::from_millis(1);
/// Bytes that wait at one shard. Above: the newest is dropped, and comes again.
const BYTES_MAX: usize = 64 << 20;
/// The same for a source that would fill it alone.
const BYTES_FOR_ALL: usize = 2 << 20;
/// Phones just served whose next REGISTER is known again, at most.
const EXPECTED: u64 = 16_384;

struct Waiting {
    print: u64,
    since: Instant,
    flow: Flow,
    bytes: Bytes,
}

impl Waiting {
    fn size(&self) -> usize {
        self.bytes.len().saturating_add(size_of::<Self>())
    }
}

/// The REGISTERs that wait at one shard, oldest first.
pub(in crate::shard) struct Backlog {
    queue: VecDeque<Waiting>,
    /// Answers to our challenges go first: at the end of the queue their nonce would get stale.
    seconds: VecDeque<Waiting>,
    /// Hashes of Call-ID and CSeq of such answers, each at a place that a later one may take.
    expected: Map<u64, u64>,
    hasher: KeyedState,
    /// Tells retransmissions of what waits.
    prints: Map<u64, ()>,
    bytes: usize,
    /// How many have come in the last moment, or since the last turn while some wait.
    came: (Instant, usize),
    next: Option<Instant>,
}

impl Backlog {
    pub(in crate::shard) fn new(hasher: KeyedState) -> Self {
        Self {
            queue: VecDeque::new(),
            seconds: VecDeque::new(),
            expected: Map::with_hasher(hasher),
            hasher,
            prints: Map::with_hasher(hasher),
            bytes: 0,
            came: (Instant::START, 0),
            next: None,
        }
    }

    pub(in crate::shard) fn next_deadline(&self) -> Option<Instant> {
        self.next
    }

    /// Counts one that comes. Whether its turn is now.
    fn lets_pass(&mut self, now: Instant) -> bool {
        if self.next.is_none() && self.came.0 != now {
            self.came = (now, 0);
        }
        self.came.1 = self.came.1.saturating_add(1);
        self.next.is_none() && self.came.1 <= AT_ONCE
    }

    /// Names the request that comes so many after this one.
    fn name_of(&self, request: &Message, after: u32) -> u64 {
        let cseq = request.cseq_number().wrapping_add(after);
        guarded(&(request.call_id(), cseq), &self.hasher)
    }

    fn push(&mut self, came: &Came, now: Instant) {
        let print = guarded(&(came.flow.remote, &came.bytes), &self.hasher);
        if self.prints.insert(print, ()).is_none() {
            let waiting = Waiting {
                print,
                since: now,
                flow: came.flow.clone(),
                // What came by a connection may be a part of something larger.
                bytes: Bytes::copy_from_slice(&came.bytes),
            };
            self.bytes = self.bytes.saturating_add(waiting.size());
            let name = self.name_of(&came.request, 0);
            if self.expected.get(&(name % EXPECTED)) == Some(&name) {
                self.expected.remove(&(name % EXPECTED));
                self.seconds.push_back(waiting);
            } else {
                self.queue.push_back(waiting);
            }
            self.next.get_or_insert(now + TURN);
        }
    }

    fn pop(&mut self) -> Option<Waiting> {
        let waiting = self
            .seconds
            .pop_front()
            .or_else(|| self.queue.pop_front())?;
        self.prints.remove(&waiting.print);
        self.bytes = self.bytes.saturating_sub(waiting.size());
        if self.prints.is_empty() {
            (self.queue, self.next) = (VecDeque::new(), None);
        }
        Some(waiting)
    }
}

impl Handler<'_> {
    /// A REGISTER has come, and is served now or later. False: nobody can register here.
    pub(super) fn register_in_turn(&mut self, came: &Came, now: Instant) -> bool {
        let passes = self.backlog.lets_pass(now) && !self.ground.cluster.is_congested();
        if passes || self.ground.apps().registers().is_none() {
            return self.register(came, now);
        }
        if self.backlog.bytes >= BYTES_FOR_ALL && self.ground.sources.is_heavy(&came.flow) {
            self.ground.refuse("over_share", &came.flow);
        } else if self.backlog.bytes < BYTES_MAX {
            self.backlog.push(came, now);
        } else {
            self.ground.counts.rejected.count("overloaded");
        }
        true
    }

    /// Serves some of those that wait, if it is time.
    pub(in crate::shard) fn serve_backlog(&mut self, now: Instant) {
        if self.backlog.next.is_none_or(|next| now < next) {
            return;
        }
        let came = std::mem::take(&mut self.backlog.came.1);
        self.backlog.next = Some(now + TURN);
        for nth in 0..PER_TURN.saturating_sub(came).max(PER_TURN_MIN) {
            if nth > 0 && self.backlog.next.is_some() && self.ground.cluster.is_congested() {
                self.backlog.next = Some(now + TURN_CONGESTED);
                break;
            }
            let first = self.backlog.seconds.is_empty();
            let Some(waiting) = self.backlog.pop() else {
                break;
            };
            if now.since(waiting.since) >= T1_X64 {
                self.ground.counts.rejected.count("overloaded"); // its phone has given up
            } else if let Ok(request) = Message::parse(waiting.bytes.clone()) {
                if first {
                    let next = self.backlog.name_of(&request, 1);
                    self.backlog.expected.insert(next % EXPECTED, next);
                }
                let came = Came {
                    flow: waiting.flow,
                    bytes: waiting.bytes,
                    request,
                    hops: 0,
                };
                self.register(&came, now);
            }
        }
    }
}
