//! Searches for a witness that still reaches a shard, and sends frames through it (PROTOCOL.md rule
//! 35).
//!
//! Only an *echo*, the shard's own reply to a forwarded ping, proves a path, so no witness is
//! waited for. The search starts as soon as a reply is late, and normally ends before the shard
//! becomes silent.
//!
//! A *witness* is a third member that forwards frames. The search first pings the shard through the
//! two most likely witnesses, then through all, and then retries with a growing interval. The
//! witness that returns the first echo is used, and is checked periodically. [`Phase`] lists the
//! steps, and this module also has the witness's side, which keeps no state.
//!
//! `sabotage.breaks(..)` is fault injection by tests, and is always false in a release.

use callring_base::ids::{CallId, MemberId};
use callring_base::sort::DynSort as _;
use callring_base::time::{Duration, Instant};

use super::indirect_paths::{Path, Phase};
use super::{ClusterContext, MemberShard};
use crate::sabotage::Break;
use crate::view::Role;
use crate::wire::{self, Forwarded, Frame, Ping, Pong, Relay};
use crate::work_queue::Work;

/// How many witnesses a search asks first.
const FIRST_WITNESSES: usize = 2;
/// If a path has worked before, the last step of a new search waits this many times `silence`.
/// Giving up too early would cause a takeover, and leave two owners until the direct link is back.
const PROVEN_PATH_WAIT: u32 = 3;
/// The highest power of two by which `silence` is multiplied between the retries of a search.
const BACKOFF_MAX: u32 = 4;
/// How many times in a row a search is restarted because this member stalled.
const RESTARTS_MAX: u8 = 3;

/// The next step of the search for a path, or of its check.
#[derive(Debug)]
struct Step {
    phase: Phase,
    /// The witnesses to ping now.
    witnesses: Vec<MemberShard>,
    /// How long the phase lasts.
    wait: Duration,
}

/// How unlikely a member is to be a good witness. The lowest penalty is tried first. Earlier fields
/// take precedence, and `false` sorts before `true`.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Penalty {
    /// Its own direct link is in doubt.
    is_in_doubt: bool,
    /// It is not the witness of any path yet.
    is_unused: bool,
    /// It is not an edge node, which relays SIP and owns no calls.
    is_not_edge: bool,
    /// It is in the site of one end of the failed link, and so may be affected too.
    shares_site: bool,
    /// The members that follow this one in ID order come first, which spreads the load.
    precedes_me: bool,
}

/// Handles indirect paths, with access to the context only.
#[derive(Debug)]
pub(crate) struct WitnessHandler<'a, HeldOutput> {
    pub(super) cx: &'a mut ClusterContext<HeldOutput>,
}

impl<HeldOutput> WitnessHandler<'_, HeldOutput> {
    // ---- searching ----

    /// Starts and continues the searches that are due. Returns the silent shards for which none has
    /// found a path. `stalled` means that this member has just stalled.
    pub(crate) fn on_timeout(&mut self, stalled: bool, now: Instant) -> Vec<MemberShard> {
        let detector = &self.cx.detector;
        let paths = &mut self.cx.paths.all;
        if detector.is_isolated() {
            return Vec::new();
        }

        let paths_before = paths.len();
        for (shard, _) in detector.search_starts().filter(|(_, at)| *at <= now) {
            // A takeover that may have begun is not interrupted by a search.
            let phase = if detector.is_silent(shard) {
                Phase::Failed(0)
            } else {
                Phase::New
            };
            paths.entry(shard).or_insert_with(|| Path::new(phase, now));
        }

        let due: Vec<MemberShard> = paths
            .iter()
            .filter(|(_, path)| path.due.is_some_and(|due| due <= now))
            .map(|(shard, _)| *shard)
            .collect();
        // From the start of a search, every link is pinged, so that an isolated member finds all
        // replies overdue together (rule 38).
        if paths.len() > paths_before {
            self.cx.ping_linked(now);
        }

        let mut cut_off = Vec::new();
        for shard in due {
            let has_failed = self.step(shard, stalled, now);
            if has_failed && self.cx.detector.is_silent(shard) {
                cut_off.push(shard);
            }
        }
        cut_off
    }

    /// Takes the next step for the path to `shard`. Returns whether its search has failed.
    fn step(&mut self, shard: MemberShard, stalled: bool, now: Instant) -> bool {
        let Some(mut path) = self.cx.paths.all.remove(&shard) else {
            return false;
        };

        let was_searching = path.is_searching();
        if stalled && path.phase == Phase::PingedAll && path.restarts < RESTARTS_MAX {
            // The echo may be waiting in a buffer.
            path.phase = Phase::New;
            path.restarts += 1;
        }

        let Step {
            phase,
            witnesses,
            wait,
        } = self.plan(shard, &path, now);
        // A forwarded ping belongs to no session.
        for witness in witnesses {
            let stamp = now.as_nanos();
            self.send_through(witness, shard, &Frame::Ping(Ping { session: 0, stamp }));
        }

        let has_failed = matches!(phase, Phase::Failed(_));
        if has_failed {
            if path.echo.take().is_some() {
                self.log(shard, "member no longer responds through another member");
                path.since = now;
            }
            path.witness = None;
            path.is_requested_by_shard = false;
        } else if path.is_requested_by_shard {
            // Only a direct echo ends the path, and a shard without records sends no heartbeats.
            self.cx.links().ping(shard, now);
        }

        path.phase = phase;
        path.pinged = now;
        path.due = (!self.cx.is_gone_or_forgotten(shard)).then_some(now + wait);
        self.cx.paths.all.insert(shard, path);
        has_failed && was_searching
    }

    /// Returns the next step for `path`.
    fn plan(&mut self, shard: MemberShard, path: &Path, now: Instant) -> Step {
        let silence = self.cx.policy.silence;
        if path.phase == Phase::Confirmed
            && let Some(witness) = path.witness
        {
            return Step {
                phase: Phase::Checking,
                witnesses: vec![witness],
                wait: silence + self.round_trip(shard, &[witness]),
            };
        }

        let mut witnesses = self.candidates(shard, path.witness);
        match path.phase {
            // A search begins, because the path is new, has no witness or has missed its check.
            Phase::New | Phase::Confirmed | Phase::Checking if !witnesses.is_empty() => {
                witnesses.truncate(FIRST_WITNESSES);
                Step {
                    phase: Phase::PingedFew,
                    witnesses,
                    wait: silence / 4,
                }
            }
            Phase::PingedFew if !witnesses.is_empty() => {
                let mut wait = self.round_trip(shard, &witnesses);
                wait += match path.echo {
                    Some(_) => silence * PROVEN_PATH_WAIT,
                    None => silence / 4,
                };

                // The most likely witnesses are pinged again, outside the budget. They may have
                // changed since the first step, if one has stalled.
                let mut others = witnesses.split_off(witnesses.len().min(FIRST_WITNESSES));
                others.retain(|_| self.cx.paths.budget.take(now));
                witnesses.append(&mut others);
                Step {
                    phase: Phase::PingedAll,
                    witnesses,
                    wait,
                }
            }
            Phase::Failed(retries) => {
                // Ask the most likely witness, and one of the others in turn.
                if witnesses.len() > 2 {
                    let rotating_index = 1 + retries as usize % (witnesses.len() - 1);
                    witnesses = vec![witnesses[0], witnesses[rotating_index]];
                }

                // The retries back off only once the shard is silent.
                let is_silent = self.cx.detector.is_silent(shard);
                let doublings = if is_silent {
                    retries.min(BACKOFF_MAX)
                } else {
                    0
                };
                let factor = 1 << doublings;
                let wait = self.interval().max(silence * factor);
                Step {
                    phase: Phase::Failed(retries.saturating_add(1)),
                    witnesses,
                    wait,
                }
            }
            // All witnesses have been asked in vain, or there is none.
            _ => Step {
                phase: Phase::Failed(0),
                witnesses: Vec::new(),
                wait: self.interval(),
            },
        }
    }

    /// Returns one linked shard of each member that could reach `subject`, the most likely first:
    /// those that respond, and among them current witnesses, edges and members of a third site.
    fn candidates(&self, subject: MemberShard, current: Option<MemberShard>) -> Vec<MemberShard> {
        let cx = &*self.cx;
        let view = cx.view();
        if cx.breaks(Break::NoWitnesses) || cx.is_gone_or_forgotten(subject) {
            return Vec::new();
        }

        let mut in_use: Vec<MemberId> = cx
            .paths
            .all
            .values()
            .filter_map(|path| path.witness)
            .chain(current)
            .map(|witness| witness.member)
            .collect();
        in_use.dyn_sort();

        let site = |member| view.member(member).map(|info| &*info.meta.site);
        let end_sites = [site(cx.me()), site(subject.member)];

        let mut ranked = Vec::new();
        for info in view.live().filter(|info| info.id != subject.member) {
            let member = info.id;
            let shard_count = cx.topology.shards.get(&member);
            let Some(shard) = shard_count.and_then(|count| subject.shard.checked_rem(*count))
            else {
                continue;
            };
            let witness = MemberShard { member, shard };

            // The current witness may only have stalled.
            let responds = !cx.detector.is_silent(witness) || Some(witness) == current;
            if responds && cx.streams.session(witness).is_some() {
                let penalty = Penalty {
                    is_in_doubt: cx.paths.all.contains_key(&witness),
                    is_unused: in_use.binary_search(&member).is_err(),
                    is_not_edge: info.meta.role != Role::Edge,
                    shares_site: end_sites.contains(&Some(&*info.meta.site)),
                    precedes_me: member < cx.me(),
                };
                ranked.push((penalty, witness));
            }
        }

        ranked.dyn_sort();
        ranked.into_iter().map(|(_, witness)| witness).collect()
    }

    /// Returns the longest round trip to `subject` through one of `witnesses`. The distance from a
    /// witness to the subject is unknown, and is bounded by the detour through this member.
    fn round_trip(&self, subject: MemberShard, witnesses: &[MemberShard]) -> Duration {
        let rtt = |shard: &MemberShard| self.cx.detector.rtt(*shard).unwrap_or_default();
        witnesses.iter().map(rtt).max().unwrap_or_default() * 2 + rtt(&subject)
    }

    /// Returns the interval between the checks of a path. Like heartbeats, they have a capped rate.
    fn interval(&self) -> Duration {
        self.cx.ping_interval(self.cx.paths.all.len())
    }

    /// Checks the path to `shard` as early as `silence` allows, because a call waits for its echo.
    pub(super) fn expedite(&mut self, shard: MemberShard, now: Instant) {
        let path = self.cx.paths.all.get_mut(&shard);
        if let Some(path) = path.filter(|path| path.phase == Phase::Confirmed) {
            let earliest = now.max(path.pinged + self.cx.policy.silence);
            path.due = path.due.min(Some(earliest));
        }
    }

    /// Logs a change of the path to a member, once per node.
    fn log(&self, shard: MemberShard, message: &str) {
        let is_first = self.cx.effects.address(shard).from_shard == 0 && shard.shard == 0;
        if is_first && let Some(info) = self.cx.view().member(shard.member) {
            tracing::info!(member = %info.name, "{message}");
        }
    }

    // ---- forwarding ----

    /// Sends `frame` to `to` through `witness`.
    pub(super) fn send_through(&mut self, witness: MemberShard, to: MemberShard, frame: &Frame) {
        let address = self.cx.effects.address(to);
        let is_silent = self.cx.detector.is_silent(to);
        let forwarded = Forwarded::new(self.cx.me(), to.member, address, is_silent, frame);
        self.send_on_link(witness, &forwarded);
    }

    fn send_on_link(&mut self, to: MemberShard, forwarded: &Forwarded) {
        if !self.cx.detector.is_isolated() {
            self.cx.effects.send(to, forwarded.to_frame());
        }
    }

    /// Handles a [`Forwarded`] from `sender`, as its witness or as its destination. Returns the
    /// origin and the frame if the dispatcher must handle it. A `Pong` is returned only if it has
    /// confirmed the path.
    pub(crate) fn on_forwarded(
        &mut self,
        sender: MemberShard,
        relay: &Relay,
        now: Instant,
    ) -> Option<(MemberShard, Frame)> {
        let Some(forwarded) = Forwarded::from_relay(relay) else {
            self.discard(sender);
            return None;
        };

        let Forwarded { from, to, .. } = forwarded;
        let is_for_former_self = to.node == self.cx.me().node && to != self.cx.me();
        if is_for_former_self || from == self.cx.me() || self.cx.view().is_gone(from) {
            // Frames from or to an earlier incarnation are ignored (rule 1).
            return None;
        }
        if to != self.cx.me() {
            self.forward(sender, &forwarded, now);
            return None;
        }

        let Some((address, frame)) = forwarded.open() else {
            self.discard(sender);
            return None;
        };
        let origin = MemberShard {
            member: from,
            shard: address.from_shard,
        };
        if forwarded.is_silent {
            self.on_path_requested(origin, sender, now);
        }

        match frame {
            Frame::Ping(Ping { session, stamp }) => {
                self.send_through(
                    sender,
                    origin,
                    &Frame::Pong(Pong {
                        session,
                        echo: stamp,
                    }),
                );
                None
            }
            Frame::Pong(ref pong) => {
                let echo = Instant::from_nanos(pong.echo);
                let was_awaited = self.on_echo(origin, sender, echo, now);
                was_awaited.then_some((origin, frame))
            }
            frame => Some((origin, frame)),
        }
    }

    /// Passes a frame on to its destination, as its witness.
    fn forward(&mut self, sender: MemberShard, forwarded: &Forwarded, now: Instant) {
        let Ok(header) = wire::peek(&forwarded.bytes) else {
            return self.discard(sender);
        };
        // A frame passes only one witness.
        if forwarded.from != sender.member {
            return self.discard(sender);
        }

        let to = MemberShard {
            member: forwarded.to,
            shard: header.address.to_shard,
        };
        if self.cx.streams.session(to).is_some() {
            self.send_on_link(to, forwarded);
            self.cx.ping_suspect(to, now);
        }
    }

    /// Counts and logs an invalid forwarded frame.
    fn discard(&mut self, sender: MemberShard) {
        self.cx.stats.dropped += 1;
        tracing::warn!(from = ?sender.member, "dropping an invalid forwarded frame");
    }

    /// Uses `witness` for frames to `origin`, which finds this member silent. Replies are due at
    /// once, so this does not wait for an echo.
    fn on_path_requested(&mut self, origin: MemberShard, witness: MemberShard, now: Instant) {
        let path = self
            .cx
            .paths
            .all
            .entry(origin)
            .or_insert_with(|| Path::new(Phase::Confirmed, now));
        path.is_requested_by_shard = true;

        if path.witness.is_none() {
            path.witness = Some(witness);
            if !path.is_searching() {
                path.phase = Phase::Confirmed;
                path.due = Some(now);
            }
        }
    }

    /// Notes an echo, and returns whether it was awaited. The witness that returns the first one is
    /// used.
    fn on_echo(
        &mut self,
        origin: MemberShard,
        witness: MemberShard,
        echo: Instant,
        now: Instant,
    ) -> bool {
        let interval = self.interval();
        let Some(path) = self.cx.paths.all.get_mut(&origin) else {
            return false;
        };
        if !(path.since..=now).contains(&echo) || path.phase == Phase::Confirmed {
            return false;
        }

        let is_new = path.echo.is_none();
        path.witness = Some(witness);
        path.echo = path.echo.max(Some(echo));
        path.phase = Phase::Confirmed;
        path.restarts = 0;
        path.due = Some(now + interval);

        if is_new && self.cx.detector.is_silent(origin) {
            self.log_path(origin);
            // The path may restore the majority, for which outputs of timers wait.
            self.cx.work.add(Work::StartRepairScan);
        }
        true
    }

    /// Logs that a silent shard responds through a witness, if it does.
    pub(crate) fn log_path(&self, shard: MemberShard) {
        if self.cx.paths.is_proven(shard) {
            self.log(shard, "member responds only through another member");
        }
    }

    /// Repeats an unconfirmed release (the permission to drop a replica) through the witness of
    /// `to`. That shard has just tried to take the call over from the replica, and would keep
    /// trying until the direct link is back.
    pub(crate) fn repeat_release(&mut self, to: MemberShard, key: CallId) {
        if let Some((ballot, version)) = self.cx.streams.releases.mark(to, key)
            && let Some(witness) = self.cx.paths.witness(to, &self.cx.detector)
        {
            let release = wire::Release {
                key,
                ballot,
                version,
            };
            self.send_through(witness, to, &Frame::Release(release));
        }
    }
}
