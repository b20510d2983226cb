//! Reliable delivery of releases, which let a member drop its replica (PROTOCOL.md rules 17, 18 and
//! 20).
//!
//! A lost release leaves a replica that is never updated. Once the other members that its record
//! lists are gone, the call would be taken over from that replica, even if it has ended. A release
//! is therefore resent in every session until a later timestamp is echoed, which proves delivery
//! because streams are ordered.
//!
//! A release can be *delayed*. It is then sent at the first echo after its time.

use std::collections::{BTreeMap, VecDeque};

use super::replication_stream::ReplicationStream;
use super::topology::MemberShard;
use crate::view::View;
use crate::wire::{Frame, Release};
use callring_base::ids::{Ballot, CallId, MemberId, Version};
use callring_base::time::{Duration, Instant};

/// The version in the release mark of an ended call whose record has been removed. It is above
/// every version of its ballot, and shows that the call has ended.
pub(crate) const ENDED: Version = Version::MAX;

/// The maximum number of unconfirmed releases in flight to one member shard. A hundred thousand may
/// be pending for a member that returns, more than a link accepts at once.
const IN_FLIGHT_MAX: usize = 1_024;

/// How long a replica is kept after it has moved, so that its replacement has time to store the
/// record. A change waits 50 ms for others before it is written to a store.
pub(super) const STORE_DELAY: Duration = Duration::from_millis(500);

/// The ballot (epoch and owner) and the version up to which a replica is released.
pub(crate) type ReleaseMark = (Ballot, Version);

/// A release that has been sent and is not confirmed.
#[derive(Clone, Copy, Debug)]
struct SentRelease {
    mark: ReleaseMark,
    /// The echo of any later timestamp confirms it.
    sent_at: Instant,
}

/// The releases that one member shard has not confirmed.
#[derive(Debug, Default)]
struct ReleaseQueue {
    /// Not yet due.
    delayed: BTreeMap<CallId, ReleaseMark>,
    /// When the delayed releases are due, earliest first.
    due_times: VecDeque<(Instant, CallId)>,
    /// Not yet sent in this session.
    unsent: BTreeMap<CallId, ReleaseMark>,
    /// Sent in this session.
    sent: BTreeMap<CallId, SentRelease>,
    /// The session to which `sent` refers.
    session: u64,
}

impl ReleaseQueue {
    fn is_empty(&self) -> bool {
        self.delayed.is_empty() && self.unsent.is_empty() && self.sent.is_empty()
    }

    /// Returns the mark of the release of `key`, whatever its state.
    fn mark(&self, key: CallId) -> Option<ReleaseMark> {
        let waiting = self.delayed.get(&key).or_else(|| self.unsent.get(&key));
        let sent = || self.sent.get(&key).map(|sent| sent.mark);
        waiting.copied().or_else(sent)
    }

    /// Marks the delayed releases that are due as unsent.
    fn end_delays(&mut self, now: Instant) {
        while let Some((_, key)) = self.due_times.pop_front_if(|(due, _)| *due <= now) {
            self.unsent.extend(self.delayed.remove_entry(&key));
        }
    }

    /// Marks all releases as unsent.
    fn requeue(&mut self) {
        for (key, sent) in std::mem::take(&mut self.sent) {
            self.unsent.entry(key).or_insert(sent.mark);
        }
    }

    /// Returns the next release to send in `session`, if the window has space.
    fn next(&mut self, session: u64, now: Instant) -> Option<(CallId, ReleaseMark)> {
        if self.session != session {
            self.requeue();
            self.session = session;
        }

        if self.sent.len() >= IN_FLIGHT_MAX {
            return None;
        }

        let (key, mark) = self.unsent.pop_first()?;
        self.sent.insert(key, SentRelease { mark, sent_at: now });
        Some((key, mark))
    }
}

/// The unconfirmed releases, by member shard.
#[derive(Debug, Default)]
pub(crate) struct PendingReleases(BTreeMap<MemberShard, ReleaseQueue>);

impl PendingReleases {
    pub(super) fn insert(&mut self, to: MemberShard, key: CallId, mark: ReleaseMark) {
        let queue = self.0.entry(to).or_default();
        queue.delayed.remove(&key);
        queue.sent.remove(&key);
        queue.unsent.insert(key, mark);
    }

    /// Adds a release that is not sent before `due`. It includes any earlier release of `key`.
    pub(super) fn delay(&mut self, to: MemberShard, key: CallId, mark: ReleaseMark, due: Instant) {
        let queue = self.0.entry(to).or_default();
        queue.unsent.remove(&key);
        queue.sent.remove(&key);
        queue.delayed.insert(key, mark);
        queue.due_times.push_back((due, key));
    }

    /// Sends the releases not yet sent in the stream's session, as far as the window allows.
    pub(super) fn send(&mut self, to: MemberShard, stream: &mut ReplicationStream, now: Instant) {
        let Some(queue) = self.0.get_mut(&to) else {
            return;
        };
        let Some(session) = stream.session() else {
            return;
        };

        queue.end_delays(now);
        while let Some((key, (ballot, version))) = queue.next(session, now) {
            stream.push_control(Frame::Release(Release {
                key,
                ballot,
                version,
            }));
        }
    }

    /// Returns the member shards that have unconfirmed releases.
    pub(super) fn shards(&self) -> impl Iterator<Item = MemberShard> + '_ {
        self.0.keys().copied()
    }

    /// Returns how many shards of members that are not gone have unconfirmed releases.
    pub(crate) fn due(&self, view: &View) -> usize {
        self.shards().filter(|to| !view.is_gone(to.member)).count()
    }

    /// Drops the releases of a member that is gone, or moves them to its `later` incarnation.
    pub(super) fn forget(&mut self, member: MemberId, later: Option<MemberId>) {
        let gone: Vec<_> = self.shards().filter(|to| to.member == member).collect();
        for shard in gone {
            let mut queue = self.0.remove(&shard).unwrap_or_default();
            let Some(member) = later else { continue };

            queue.requeue();
            let inherited = self.0.entry(MemberShard { member, ..shard }).or_default();
            for (key, mark) in queue.unsent.into_iter().chain(queue.delayed) {
                if inherited.mark(key).is_none() {
                    inherited.unsent.insert(key, mark);
                }
            }
        }
    }

    /// Returns the mark of a release of `key` that `to` has not confirmed.
    pub(super) fn mark(&self, to: MemberShard, key: CallId) -> Option<ReleaseMark> {
        self.0.get(&to)?.mark(key)
    }

    /// Returns whether a release of `key` to `to` is still being delayed.
    pub(crate) fn is_delayed(&self, to: MemberShard, key: CallId) -> bool {
        let queue = self.0.get(&to);
        queue.is_some_and(|queue| queue.delayed.contains_key(&key))
    }

    /// The members that have not confirmed a release of `key`.
    pub(crate) fn awaiting(&self, key: CallId) -> impl Iterator<Item = MemberId> + '_ {
        self.0
            .iter()
            .filter(move |(_, queue)| queue.mark(key).is_some())
            .map(|(shard, _)| shard.member)
    }

    /// Confirms all releases sent in this session before `echo`.
    pub(super) fn on_echo(&mut self, shard: MemberShard, session: u64, echo: Instant) {
        let Some(queue) = self.0.get_mut(&shard) else {
            return;
        };

        if queue.session == session {
            queue.sent.retain(|_, sent| sent.sent_at >= echo);
        }
        if queue.is_empty() {
            self.0.remove(&shard);
        }
    }
}
