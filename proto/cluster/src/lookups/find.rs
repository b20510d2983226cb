//! Finding a call's owner and bringing messages to it, from whatever member they arrived at.
//!
//! Nothing here makes anybody an owner; at most it tells the heir (rule 9) or, if we are the heir,
//! begins a claim. Who is asked when nobody here knows is `ask`'s business.

use super::Handler;
use super::lookup::{Lookup, Relayed, Step};
use super::names::creates;
use crate::effect::Effect;
use crate::entry::{Brought, Entry, Queue, Role};
use crate::ground::Wake;
use crate::wire::{Frame, NotOwner, Relay, TakeOver};
use crate::work::Work;
use callring_base::ids::{Ballot, CallId, MemberId};
use callring_base::time::{Duration, Instant};

/// A relay that has passed this many members is dropped: somebody's records are in motion.
const HOPS_MAX: u8 = 3;
/// How long a relayed message is kept so that it can be brought again.
const RELAY_KEEP: Duration = Duration::from_millis(250);
/// How long an idle look-up stays as a route.
const ROUTE_KEEP: Duration = Duration::from_secs(64);
/// How long a look-up may last; after that its messages are dropped, not refused.
const GIVE_UP: Duration = Duration::from_secs(8);
/// Look-ups kept as routes at most; above, one goes as soon as it is idle.
const LOOKUPS_MAX: usize = 65_536;

impl<H> Handler<'_, H> {
    /// Brings all this after a short random pause: two claimants must not meet again at once.
    pub(crate) fn bring_later(
        &mut self,
        key: CallId,
        queue: Vec<Brought>,
        ballot: Ballot,
        now: Instant,
    ) {
        if queue.is_empty() && !self.lookups.open.contains_key(&key) {
            return;
        }
        use rand::RngExt as _;
        let pause = Duration::from_micros(self.ground.rng.random_range(2_000..12_000));
        let me = self.ground.me();
        let lookup = self
            .lookups
            .open
            .get_or_insert_with(key, || Lookup::new(None, now));
        if ballot.owner != me && ballot.epoch > 0 {
            lookup.learn(ballot, None);
        }
        lookup.again();
        lookup.step = Step::Paused(now + pause);
        for brought in queue {
            if !lookup.queue.push(brought) {
                self.ground.stats.dropped += 1;
            }
        }
        self.ground.wake_at(now + pause, Wake::Key(key));
    }

    pub(crate) fn bring_one(
        &mut self,
        key: CallId,
        (hint, paced): (Option<MemberId>, bool),
        brought: Brought,
        now: Instant,
    ) {
        let is_pending = self.calls.pending.parks(key);
        let queued = match self.calls.role_mut(key) {
            Some(Role::None) | None if is_pending => self.calls.pending.park(key, brought),
            Some(Role::Owned(owned)) if owned.is_running() => {
                return self.deliver(key, brought);
            }
            Some(Role::Owned(owned)) => owned.keep(brought),
            Some(Role::Claiming(claiming)) => claiming.keep(brought),
            role @ (Some(Role::Copy(_) | Role::None) | None) => {
                let copy = matches!(role, Some(Role::Copy(_)));
                if !copy && self.lookups.nobody.has(key, now) && brought.message.order().is_none() {
                    return self.ground.then(Work::Nobody(key, brought));
                }
                let lookup = self
                    .lookups
                    .open
                    .get_or_insert_with(key, || Lookup::new(hint, now));
                if lookup.queue.is_empty() {
                    lookup.since = now;
                    lookup.excluded.clear();
                    if !matches!(lookup.step, Step::Relayed(..) | Step::Paused(_)) {
                        lookup.again();
                    }
                }
                lookup.used = now;
                // Of a name many calls ask at a time, whose shards are others than this.
                let is_sent = key.is_name() && matches!(lookup.step, Step::Relayed(..));
                let pushed = if is_sent {
                    lookup.queue.push_sent(brought.clone())
                } else {
                    lookup.queue.push(brought.clone())
                };
                if let Step::Relayed(relayed) = lookup.step {
                    if pushed {
                        self.relay_one(key, relayed.to, &brought, now);
                    }
                } else {
                    self.advance_lookup(key, now);
                }
                pushed
            }
        };
        if !queued {
            self.ground.stats.dropped += 1;
        }
        if let Some(lookup) = self.lookups.open.get_mut(&key).filter(|_| paced) {
            lookup.paced = true;
        }
    }

    /// Nothing waits any more: the look-up stays as a route, if that is of any use. Most names are
    /// found by the ring, or by their copy.
    fn rest(&mut self, key: CallId, now: Instant) {
        let Some(lookup) = self.lookups.open.get(&key) else {
            return;
        };
        let until = lookup.used + ROUTE_KEEP;
        let plain = key.is_name() && (lookup.known.is_none() || self.calls.record(key).is_some());
        if plain || now >= until || self.lookups.open.len() > LOOKUPS_MAX {
            self.lookups.open.remove(&key);
        } else {
            self.ground.wake_at(until, Wake::Key(key));
        }
    }

    // ---- deciding -------------------------------------------------------------------------

    /// Looks again at what waits for the owner of `key`.
    pub(crate) fn advance_lookup(&mut self, key: CallId, now: Instant) {
        if !self.lookups.open.contains_key(&key) {
            return;
        }
        let known = match self.calls.role(key) {
            Some(Role::Owned(_) | Role::Claiming(_)) => {
                let lookup = self.lookups.open.remove(&key);
                let queue = lookup.map(|mut lookup| lookup.queue.take());
                return self.ground.bring_all(key, queue.unwrap_or_default());
            }
            Some(Role::Copy(copy)) => {
                Some((copy.record.ballot, self.calls.members_of(key, self.ground)))
            }
            Some(Role::None) | None => None,
        };
        let Some(lookup) = self.lookups.open.get_mut(&key) else {
            return;
        };
        if let Some((ballot, members)) = known {
            lookup.learn(ballot, Some(&members));
        }
        if lookup.queue.is_empty() {
            return self.rest(key, now);
        }
        if now.since(lookup.since) >= GIVE_UP {
            self.ground.stats.dropped += lookup.queue.take().len() as u64;
            lookup.again();
            return self.rest(key, now);
        }
        match lookup.step {
            Step::Paused(until) if now < until => {}
            Step::Relayed(relayed) => self.advance_relayed(key, relayed, now),
            Step::Paused(_) | Step::Idle | Step::Asking | Step::Everyone => {
                self.decide(key, now);
            }
        }
    }

    fn advance_relayed(&mut self, key: CallId, relayed: Relayed, now: Instant) {
        let Relayed { to, stamp, session } = relayed;
        if self.ground.is_absent(to, key) {
            // Rule 9, and SIP.md S3.6: what was not answered is brought to the next owner.
            let Some(lookup) = self.lookups.open.get_mut(&key) else {
                return;
            };
            lookup.again();
            if lookup
                .known
                .as_ref()
                .is_some_and(|known| known.ballot.owner != to)
            {
                lookup.excluded.push(to);
            }
            self.decide(key, now);
        } else if self.ground.session(to, key) != session {
            // What was under way may have been lost with the link.
            if let Some(lookup) = self.lookups.open.get_mut(&key) {
                lookup.again();
            }
            self.decide(key, now);
        } else if self
            .ground
            .liveness()
            .echoed_since(self.ground.seat(to, key), stamp)
        {
            if now.since(stamp) >= RELAY_KEEP {
                let Some(lookup) = self.lookups.open.get_mut(&key) else {
                    return;
                };
                lookup.queue.take();
                lookup.step = Step::Idle;
                self.rest(key, now);
            } else {
                self.ground.wake_at(stamp + RELAY_KEEP, Wake::Key(key));
            }
        } else {
            self.ground.watch(to, key);
            self.ground.wake_at(now + RELAY_KEEP, Wake::Key(key));
        }
    }

    fn decide(&mut self, key: CallId, now: Instant) {
        let Some(lookup) = self.lookups.open.get(&key) else {
            return;
        };
        let Some(known) = lookup.known.clone() else {
            if self.goes_by_place(key) {
                self.ask_the_first(key, now);
            } else {
                self.ask_around(key, now);
            }
            return;
        };
        // A holder trusts its own evidence only (rule 11).
        let holder = matches!(self.calls.role(key), Some(Role::Copy(_)));
        let owner = known.ballot.owner;
        if holder && owner == self.ground.me() {
            match self.handed_to(key) {
                Some(heir) if !lookup.excluded.contains(&heir) => {
                    self.relay_all(key, heir, None, now);
                }
                _ => self.reclaim(key, now),
            }
            return;
        }
        let excluded = lookup.excluded.clone();
        let reported = !holder && lookup.reported == Some(known.ballot);
        let present = !reported && !self.ground.is_absent(owner, key);
        if owner != self.ground.me() && !excluded.contains(&owner) && present {
            self.relay_all(key, owner, None, now);
            return;
        }
        if known.members.is_empty() {
            // Only the owner's name is known, and it is silent: somebody must hold a copy.
            self.ask_around(key, now);
            return;
        }
        // Rule 9: the first listed member that is not silent, in the record's order.
        let heir = known
            .members
            .iter()
            .copied()
            .find(|member| !excluded.contains(member) && !self.ground.is_absent(*member, key));
        match heir {
            Some(heir) if heir == self.ground.me() => self.inherit(key, now),
            Some(heir) => self.relay_all(key, heir, Some(known.ballot), now),
            None => self.ask_around(key, now),
        }
    }

    /// It was ours, and this member claims it on our invitation: it owns the call, or is about to.
    fn handed_to(&self, key: CallId) -> Option<MemberId> {
        let entry = self.calls.get(key)?;
        let heir = entry
            .handed_to
            .as_deref()
            .copied()
            .filter(|heir| entry.promised.owner == *heir)?;
        (!self.ground.is_absent(heir, key)).then_some(heir)
    }

    /// It was ours, and somebody fenced us off of whom nothing more is known (rule 15).
    fn reclaim(&mut self, key: CallId, now: Instant) {
        let since = self.calls.get(key).map_or(now, |entry| entry.since);
        let until = since + self.ground.orphan_after();
        if now >= until {
            self.inherit(key, now);
        } else if let Some(lookup) = self.lookups.open.get_mut(&key) {
            lookup.again();
            lookup.step = Step::Paused(until);
            self.ground.wake_at(until, Wake::Key(key));
        }
    }

    /// What waits here goes by way of `via`, which hears the owner that is silent to us.
    pub(crate) fn relay_via(&mut self, key: CallId, via: MemberId, now: Instant) {
        let waiting = self
            .lookups
            .open
            .get(&key)
            .is_some_and(|lookup| !lookup.is_idle());
        if waiting {
            self.relay_all(key, via, None, now);
        }
    }

    /// We are the heir. Only a copy can claim.
    fn inherit(&mut self, key: CallId, now: Instant) {
        let has_copy = matches!(self.calls.role(key), Some(Role::Copy(_)));
        let Some(lookup) = self.lookups.open.get_mut(&key) else {
            return;
        };
        if !has_copy {
            lookup.excluded.push(self.ground.me());
            self.ask_around(key, now);
            return;
        }
        let mut queue = Queue::default();
        for brought in lookup.queue.take() {
            queue.push(brought);
        }
        self.lookups.open.remove(&key);
        self.ground.then(Work::Claim {
            key,
            queue,
            invited_by: None,
        });
    }

    pub(super) fn relay_all(
        &mut self,
        key: CallId,
        to: MemberId,
        heir: Option<Ballot>,
        now: Instant,
    ) {
        if let Some(ballot) = heir {
            self.ground
                .send(to, key, Frame::TakeOver(TakeOver { key, ballot }));
        }
        let stamp = self.ground.ask_life(to, key, now);
        let session = self.ground.session(to, key);
        let Some(lookup) = self.lookups.open.get_mut(&key) else {
            return;
        };
        lookup.step = Step::Relayed(Relayed { to, stamp, session });
        let relays: Vec<Relay> = lookup
            .queue
            .iter()
            .map(|brought| relay(key, brought))
            .collect();
        for relay in relays {
            self.ground.stats.relayed += 1;
            self.ground.send(to, key, Frame::Relay(relay));
        }
        self.ground.wake_at(now + RELAY_KEEP, Wake::Key(key));
    }

    fn relay_one(&mut self, key: CallId, to: MemberId, brought: &Brought, now: Instant) {
        if self.ground.is_absent(to, key) {
            self.advance_lookup(key, now);
            return;
        }
        let stamp = self.ground.ask_life(to, key, now);
        let session = self.ground.session(to, key);
        let Some(lookup) = self.lookups.open.get_mut(&key) else {
            return;
        };
        lookup.step = Step::Relayed(Relayed { to, stamp, session });
        self.ground.stats.relayed += 1;
        self.ground.send(to, key, Frame::Relay(relay(key, brought)));
        self.ground.wake_at(now + RELAY_KEEP, Wake::Key(key));
    }

    // ---- the other end --------------------------------------------------------------------

    pub(crate) fn on_relay(&mut self, from: MemberId, relay: Relay, now: Instant) {
        let key = relay.key;
        let hops = relay.hops.saturating_add(1);
        let role = self.calls.role(key);
        let copy = matches!(role, Some(Role::Copy(_)));
        let creates = creates(key, &relay.message);
        let knows = matches!(role, Some(Role::Owned(_) | Role::Claiming(_)))
            || self.calls.pending.parks(key)
            || ((copy || key.is_name() || creates) && hops <= HOPS_MAX);
        let strays = !copy && creates;
        if knows || strays {
            let brought = Brought {
                message: relay.message,
                hops,
                since: now,
                binding: true,
            };
            if knows {
                self.bring_one(key, (None, false), brought, now);
            } else {
                self.claim_for(key, vec![brought]); // members take each other for the first
            }
        } else {
            let ballot = self.calls.get(key).map(Entry::ballot);
            self.ground
                .send(from, key, Frame::NotOwner(NotOwner { key, ballot }));
        }
    }

    /// Hands something on to the shard: used where a call is found to be owned here and running.
    fn deliver(&mut self, key: CallId, brought: Brought) {
        self.ground.effect(Effect::Deliver {
            key,
            message: brought.message,
        });
    }
}

fn relay(key: CallId, brought: &Brought) -> Relay {
    Relay {
        key,
        hops: brought.hops,
        message: brought.message.clone(),
    }
}
