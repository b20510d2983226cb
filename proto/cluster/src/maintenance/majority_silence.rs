//! Detects that a member is silent to a majority, which starts the takeover of its calls before
//! membership reports it Down (PROTOCOL.md rule 34).
//!
//! While a shard is silent, this member asks the others in rounds whether it is silent to them too.
//! The replies of different rounds are not added up, so the majority must find the shard silent at
//! about the same time.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use callring_base::ids::MemberId;
use callring_base::time::{Duration, Instant};

use super::MaintenanceHandler;
use crate::context::{ClusterTimer, MemberShard};
use crate::wire::{Frame, SilenceQuery, SilenceReply};

/// The other members are queried while a shard has been silent for this many times `silence`. A
/// shorter pause moves no idle call. A longer silence that no majority confirms is a link failure.
const QUERY_PERIOD: Range<u32> = 16..160;
/// The duration of one round of queries, in multiples of `silence`.
const ROUND: u32 = 2;

/// A shard that is silent to this one.
#[derive(Debug)]
pub(super) struct Suspicion {
    since: Instant,
    /// The members that have confirmed the silence in this round.
    confirmed_by: BTreeSet<MemberId>,
}

impl Suspicion {
    fn is_due(&self, silence: Duration, now: Instant) -> bool {
        now.since(self.since) >= silence * QUERY_PERIOD.start
    }
}

impl<HeldOutput> MaintenanceHandler<'_, HeldOutput> {
    /// Starts to time the silence of `shard`.
    pub(crate) fn suspect(&mut self, shard: MemberShard, now: Instant) {
        let suspicion = Suspicion {
            since: now,
            confirmed_by: BTreeSet::new(),
        };
        self.jobs.suspicions.insert(shard, suspicion);
        self.schedule_round(now);
    }

    fn schedule_round(&mut self, now: Instant) {
        let at = now + self.cx.policy.silence * ROUND;
        self.cx
            .timers
            .set_unless_pending(at, ClusterTimer::Suspicions);
    }

    /// Queries the other members about one shard of each member that has been silent long enough.
    pub(crate) fn send_silence_queries(&mut self, now: Instant) {
        let silence = self.cx.policy.silence;
        self.jobs.suspicions.retain(|shard, suspicion| {
            self.cx.is_cut_off(*shard) && now.since(suspicion.since) < silence * QUERY_PERIOD.end
        });

        let mut subjects = BTreeMap::new();
        for (shard, suspicion) in &mut self.jobs.suspicions {
            suspicion.confirmed_by.clear();
            if suspicion.is_due(silence, now) && !self.jobs.failures.is_confirmed(shard.member) {
                subjects.insert(shard.member, shard.shard);
            }
        }

        for (member, shard) in subjects {
            let receivers: Vec<MemberShard> = self
                .cx
                .streams
                .linked()
                .map(|(to, _)| to)
                .filter(|to| self.cx.detector.is_responsive(*to))
                .filter(|to| to.shard == 0 && to.member != member)
                .collect();
            for to in receivers {
                let query = SilenceQuery { member, shard };
                self.cx.send_shard(to, Frame::SilenceQuery(query));
            }
        }

        if !self.jobs.suspicions.is_empty() {
            self.schedule_round(now);
        }
    }

    /// Counts a reply that confirms the silence, and reports the member as failed once a majority
    /// has. Only a reply can complete the majority, so one of two members never decides alone.
    pub(crate) fn on_silence_reply(&mut self, from: MemberId, reply: SilenceReply, now: Instant) {
        let SilenceReply { member, shard, .. } = reply;
        let subject = MemberShard { member, shard };
        let Some(suspicion) = self.jobs.suspicions.get_mut(&subject) else {
            return;
        };

        let is_silent = !reply.is_responsive && self.cx.detector.is_silent(subject);
        if is_silent && suspicion.is_due(self.cx.policy.silence, now) {
            suspicion.confirmed_by.insert(from);
            let confirms = |other| suspicion.confirmed_by.contains(&other);
            if self.cx.majority.is_held(&self.cx.topology, confirms) {
                self.on_failure_hint(member, None, now);
            }
        }
    }
}
