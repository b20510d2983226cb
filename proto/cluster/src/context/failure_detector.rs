//! The failure detector, which decides whether a member's shard is silent (PROTOCOL.md,
//! Definitions).
//!
//! Pings and batches carry a timestamp, which the receiver *echoes* in its reply. A shard is
//! *silent* if a reply is due and no frame has arrived from it for the timeout `silence`. That
//! timeout follows the round-trip time, and grows after false alarms. The shard's own thread
//! replies to pings, so a hung shard is silent even if its connection is up.
//!
//! Silence is local evidence, not membership: other members may still reach the shard, and any
//! frame from it ends the silence, unless the link works in that direction only. The detector sends
//! nothing; it only reports when to ping.
//!
//! Echoes also show whether an ack is still valid (rule 6). An echoed timestamp proves that the
//! shard received from this member after that time. While such echoes follow each other closely,
//! the shard cannot have found this member silent.
//!
//! After a stall of this process, or while it receives nothing although two or more members owe it
//! a reply (*isolation*), its timeouts prove nothing. In the [`GracePeriod`] that follows, each
//! shard is *unconfirmed* until it echoes a new timestamp.
//!
//! The table in `context/mod.rs` defines the predicates that combine silence with other evidence.

use super::shard_map::ShardMap;
use super::stall::{GracePeriod, StallCheck};
use super::topology::MemberShard;
use callring_base::ids::MemberId;
use callring_base::time::{Duration, Instant};

/// The multiple of the smoothed round-trip time after which a shard is silent, if that is more
/// than `floor`.
const SILENCE_ROUND_TRIPS: u32 = 8;
/// The highest power of two by which repeated false alarms multiply `silence`.
const BACKOFF_MAX: u32 = 4;
/// False alarms raise `silence` to at most this multiple of `floor`, or to twice the base timeout
/// if that is more. A shard that sends frames but no echo for as long is taken to have a one-way
/// link.
const SILENCE_MAX_FACTOR: u32 = 24;
/// A round trip of more than this multiple of `floor` is taken for an outage of the link.
const OUTAGE_FACTOR: u32 = 8;
/// A false alarm is forgotten after this long without another.
const BACKOFF_DECAY: Duration = Duration::from_secs(10);
/// The multiple of `floor` allowed to a shard that has never responded. Links come up one by one
/// when a node starts, and a node that found all members silent would serve calls without replicas.
const FIRST_CONTACT_FACTOR: u32 = 20;
/// Probes within this interval share one ping.
const PING_SPACING: Duration = Duration::from_millis(1);
/// How many times in a row a timeout is restarted because this member handled it late.
const LATE_RESTARTS_MAX: u8 = 3;

/// The failure detector's state for one member shard.
#[derive(Clone, Debug)]
struct ContactState {
    /// When the latest frame arrived.
    received_at: Option<Instant>,
    /// Since when a reply has been due, or `None` if every timestamp has been echoed.
    due_since: Option<Instant>,
    /// When the latest ping was sent.
    pinged_at: Option<Instant>,
    /// The latest timestamp echoed.
    echo: Option<Instant>,
    /// From this timestamp to `echo`, no gap was long enough for the shard to find this member
    /// silent.
    unbroken_since: Instant,
    /// The shard has been found silent, and has given no sign of life since.
    silent: bool,
    /// The shard has not proved that it is alive since the grace period began (rule 26).
    unconfirmed: bool,
    /// A grace period has ended without that proof, and no frame has arrived since. Further stalls
    /// can keep the shard from becoming silent, but it must not count towards a majority.
    missed_grace: bool,
    /// A connection to its address was refused.
    port_closed: bool,
    /// The smoothed round-trip time.
    rtt: Option<Duration>,
    /// When an echo last counted towards `rtt`.
    sampled_at: Instant,
    /// How often the shard has recently responded again after it was found silent.
    false_alarms: u32,
    /// When `false_alarms` last changed.
    alarm_at: Instant,
    /// When the last silence or outage of the link ended.
    returned_at: Instant,
    /// The shard has kept sending frames but no echo, so only an echo is a sign of life.
    is_one_way: bool,
    /// How many times in a row the timeout was restarted because this member handled it late.
    late_restarts: u8,
}

/// The echo that a caller of [`FailureDetector::expect_reply`] waits for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ExpectedEcho {
    pub(crate) stamp: Instant,
    /// No ping with that timestamp has been sent yet.
    pub(crate) must_ping: bool,
}

impl ContactState {
    /// Updates the smoothed round-trip time from the echo of `stamp`.
    fn sample_round_trip(&mut self, stamp: Instant, floor: Duration, now: Instant) {
        // After an outage, the link delivers all its pings together, and each would count. A link
        // that has become slow delivers them one by one.
        let is_in_burst =
            stamp < self.returned_at && now.since(self.sampled_at.max(self.returned_at)) < floor;

        // Cap the sample. A stall at either end must not stretch `silence`, nor keep an ack fresh
        // for longer than the other end takes to find this member silent.
        let sample = now.since(stamp);
        self.rtt = Some(match self.rtt {
            None => sample.min(floor),
            Some(rtt) if is_in_burst => rtt,
            Some(rtt) => (rtt * 7 + sample.min(rtt * 2)) / 8,
        });
        if !is_in_burst {
            self.sampled_at = now;
        }
    }
}

/// A shard whose timeout has expired.
#[derive(Debug)]
struct ExpiredTimeout {
    shard: MemberShard,
    deadline: Instant,
    /// The length of the timeout.
    silence: Duration,
}

/// The result of running the timeouts.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Timeouts {
    /// Shards that have become silent.
    pub(crate) silent: Vec<MemberShard>,
    /// Shards whose timeout expired while this member was stalled. They must be pinged again.
    pub(crate) ping_again: Vec<MemberShard>,
    /// Nothing is received from any member, so this member is the one that is cut off.
    pub(crate) isolated: bool,
}

/// Tracks contact with each member shard.
#[derive(Debug)]
pub(crate) struct FailureDetector {
    /// The configured minimum of `silence`, the time after which a shard that owes a reply is
    /// silent.
    floor: Duration,
    contacts: ShardMap<ContactState>,
    /// The shards from which a reply is due, in order. Only they can have a deadline.
    awaited: Vec<MemberShard>,
    grace: Option<GracePeriod>,
    /// When the last grace period ended. No timeout is due earlier.
    grace_ended_at: Instant,
    /// The last grace period ended without any echo, so this is the only member left.
    alone: bool,
    /// After a short stall, this member abstains from arbitration until this time (rule 27).
    abstain_until: Instant,
    /// When this shard last ran.
    ran_at: Instant,
}

impl FailureDetector {
    /// Creates a detector whose minimum `silence` is `floor`.
    #[must_use]
    pub(crate) fn new(floor: Duration) -> Self {
        Self {
            floor,
            contacts: ShardMap::default(),
            awaited: Vec::new(),
            grace: None,
            grace_ended_at: Instant::from_nanos(0),
            alone: false,
            abstain_until: Instant::START,
            ran_at: Instant::START,
        }
    }

    /// Returns the state for `shard`, which is created on first use.
    fn contact(&mut self, shard: MemberShard) -> &mut ContactState {
        let in_grace = self.grace.is_some();
        self.contacts.get_or_insert_with(shard, || ContactState {
            received_at: None,
            due_since: None,
            pinged_at: None,
            echo: None,
            unbroken_since: Instant::START,
            silent: false,
            unconfirmed: in_grace,
            missed_grace: false,
            port_closed: false,
            rtt: None,
            sampled_at: Instant::START,
            false_alarms: 0,
            alarm_at: Instant::START,
            returned_at: Instant::START,
            is_one_way: false,
            late_restarts: 0,
        })
    }

    /// Returns `max(floor, 8 x smoothed RTT)`, on which both ends of a link roughly agree.
    fn base_timeout(&self, contact: &ContactState) -> Duration {
        self.floor
            .max(contact.rtt.unwrap_or_default() * SILENCE_ROUND_TRIPS)
    }

    /// Returns the shortest time after which `shard` can find this member silent.
    pub(crate) fn least_silence(&self, shard: MemberShard) -> Duration {
        let contact = self.contacts.get(shard);
        contact.map_or(self.floor, |contact| self.base_timeout(contact))
    }

    /// Returns how long the shard may owe a reply before it is silent.
    fn silence(&self, contact: &ContactState) -> Duration {
        if contact.received_at.is_none() {
            return self.floor * FIRST_CONTACT_FACTOR;
        }

        let base = self.base_timeout(contact);
        let backed_off = base * (1 << contact.false_alarms.min(BACKOFF_MAX));
        backed_off.min(self.silence_max(contact))
    }

    /// Returns the limit up to which false alarms raise the timeout of a shard.
    fn silence_max(&self, contact: &ContactState) -> Duration {
        (self.floor * SILENCE_MAX_FACTOR).max(self.base_timeout(contact) * 2)
    }

    /// Notes a frame, and returns whether the link seems to work only from `shard` to this member.
    /// Such a shard can neither acknowledge a record nor serve a request, and must become silent.
    pub(crate) fn check_one_way(
        &mut self,
        shard: MemberShard,
        is_echo: bool,
        now: Instant,
    ) -> bool {
        let Some(contact) = self.contacts.get(shard) else {
            return false;
        };

        // The link is one-way once an echo is long overdue although other frames keep the shard
        // from becoming silent. It stays so until the next echo or grace period.
        let is_overdue = |due: Instant| {
            let since = due.max(contact.returned_at).max(self.grace_ended_at);
            !contact.silent && now.since(since) >= self.silence_max(contact)
        };
        let is_one_way = !is_echo
            && self.grace.is_none()
            && (contact.is_one_way || contact.due_since.is_some_and(is_overdue));

        if is_one_way != contact.is_one_way {
            self.contact(shard).is_one_way = is_one_way;
        }
        is_one_way
    }

    /// Notes that a reply is due from `shard`.
    pub(crate) fn expect_reply(&mut self, shard: MemberShard, now: Instant) -> ExpectedEcho {
        let contact = self.contact(shard);
        if let Some(pinged_at) = contact.pinged_at
            && now.since(pinged_at) < PING_SPACING
            && contact.due_since.is_some()
        {
            return ExpectedEcho {
                stamp: pinged_at,
                must_ping: false,
            };
        }

        self.on_stamp_sent(shard, now);
        ExpectedEcho {
            stamp: now,
            must_ping: true,
        }
    }

    /// Notes a received frame, which is a sign of life. Returns whether its sender was silent.
    pub(crate) fn on_received(&mut self, shard: MemberShard, now: Instant) -> bool {
        self.alone = false;
        if let Some(grace) = &mut self.grace {
            grace.on_frame();
        }

        let contact = self.contact(shard);
        contact.received_at = Some(now);
        contact.port_closed = false;
        contact.missed_grace = false;

        // A silent shard that responds was a false alarm, which doubles its timeout. Each
        // `BACKOFF_DECAY` without another undoes one doubling.
        let was_silent = std::mem::take(&mut contact.silent);
        if was_silent {
            contact.false_alarms = (contact.false_alarms + 1).min(BACKOFF_MAX);
            contact.alarm_at = now;
            contact.returned_at = now;
        } else if contact.false_alarms > 0 && now.since(contact.alarm_at) > BACKOFF_DECAY {
            contact.false_alarms -= 1;
            contact.alarm_at = now;
        }
        was_silent
    }

    /// Notes an echoed timestamp.
    pub(crate) fn on_echo(&mut self, shard: MemberShard, stamp: Instant, now: Instant) {
        let floor = self.floor;
        let in_grace = self.grace.is_some();
        let proves_liveness = match &mut self.grace {
            Some(grace) => stamp <= now && grace.on_echo(stamp, now),
            None => true,
        };

        let base = self
            .contacts
            .get(shard)
            .map_or(floor, |contact| self.base_timeout(contact));
        let contact = self.contact(shard);
        // Ignore an echo that is not the latest, or whose timestamp cannot have been sent yet.
        if contact.echo.is_some_and(|echo| echo >= stamp) || stamp > now {
            return;
        }

        // The shard received a frame of this member no earlier than `before`, and another no later
        // than `now`. It can have found this member silent in between only if that span reaches its
        // own `silence`, which is close to the local one.
        let is_unbroken = contact
            .echo
            .is_some_and(|before| now.since(before) < base / 4 * 3);
        if !is_unbroken {
            contact.unbroken_since = stamp;
        }

        contact.echo = Some(stamp);
        contact.late_restarts = 0;
        if proves_liveness {
            contact.unconfirmed = false;
        }

        // The oldest probe is answered. If a later ping is in flight, its reply is due next.
        if contact.due_since.is_some_and(|since| since <= stamp) {
            contact.due_since = contact.pinged_at.filter(|pinged_at| *pinged_at > stamp);
        }

        contact.sample_round_trip(stamp, floor, now);
        // The pings that were sent during an outage arrive in a burst; see `sample_round_trip`.
        let is_outage = now.since(stamp) > floor * OUTAGE_FACTOR;
        if !in_grace && is_outage && stamp >= contact.returned_at {
            contact.returned_at = now;
        }

        if contact.due_since.is_none() {
            self.awaited.retain(|other| *other != shard);
        }
    }

    /// Notes that a frame was sent with the timestamp `now`, which the reply will echo.
    pub(crate) fn on_stamp_sent(&mut self, shard: MemberShard, now: Instant) {
        let contact = self.contact(shard);
        contact.pinged_at = Some(now);
        contact.due_since.get_or_insert(now);
        if let Err(at) = self.awaited.binary_search(&shard) {
            self.awaited.insert(at, shard);
        }
    }

    /// Returns whether `shard` is silent.
    #[must_use]
    pub(crate) fn is_silent(&self, shard: MemberShard) -> bool {
        let contact = self.contacts.get(shard);
        contact.is_some_and(|contact| contact.silent)
    }

    /// Returns whether `shard` has yet to echo a timestamp.
    pub(crate) fn owes_reply(&self, shard: MemberShard) -> bool {
        let contact = self.contacts.get(shard);
        contact.is_some_and(|contact| contact.due_since.is_some())
    }

    /// Returns since when `shard` has owed a reply.
    pub(crate) fn due_since(&self, shard: MemberShard) -> Option<Instant> {
        self.contacts.get(shard)?.due_since
    }

    /// Returns whether `shard` has owed a reply for `span`.
    pub(crate) fn is_overdue(&self, shard: MemberShard, span: Duration, now: Instant) -> bool {
        self.due_since(shard)
            .is_some_and(|since| now.since(since) >= span)
    }

    /// Returns whether `shard` has yet to prove, in this grace period, that it is alive
    /// (rule 26).
    #[must_use]
    pub(crate) fn is_unconfirmed(&self, shard: MemberShard) -> bool {
        let contact = self.contacts.get(shard);
        contact.is_some_and(|contact| contact.unconfirmed)
    }

    /// Returns whether nothing has arrived for `floor`, although some shards are not silent yet.
    pub(crate) fn is_falling_silent(&self, now: Instant) -> bool {
        let is_quiet = |contact: &ContactState| {
            contact
                .received_at
                .is_none_or(|at| now.since(at) >= self.floor)
        };

        // On an idle link, a ping that has just left is no sign of a fault.
        let min_wait = if self.suspects_no_shard() {
            self.floor / 4
        } else {
            Duration::ZERO
        };
        let is_awaited = |contact: &ContactState| {
            !contact.silent
                && contact
                    .due_since
                    .is_some_and(|at| now.since(at) >= min_wait)
        };

        self.contacts.values().all(is_quiet) && self.contacts.values().any(is_awaited)
    }

    /// Returns whether no shard is silent or unconfirmed.
    pub(super) fn suspects_no_shard(&self) -> bool {
        self.grace.is_none() && self.silent().next().is_none()
    }

    /// Returns whether a grace period is in progress (rule 26).
    #[must_use]
    pub(crate) fn is_in_grace_period(&self) -> bool {
        self.grace.is_some()
    }

    /// Returns whether `shard` is not silent, and has responded since any grace period began.
    #[must_use]
    pub(crate) fn is_responsive(&self, shard: MemberShard) -> bool {
        let contact = self.contacts.get(shard);
        contact
            .is_none_or(|contact| !contact.silent && !contact.unconfirmed && !contact.missed_grace)
    }

    /// Returns whether this member receives nothing, and therefore sends nothing.
    #[must_use]
    pub(crate) fn is_isolated(&self) -> bool {
        self.grace.as_ref().is_some_and(GracePeriod::is_isolated)
    }

    /// Returns whether this member has recently stalled or been isolated. It may then have missed
    /// that another member serves an INVITE, and must not grant that INVITE to a second one (rule
    /// 27).
    #[must_use]
    pub(crate) fn must_abstain(&self, now: Instant) -> bool {
        self.grace.is_some() || now < self.abstain_until
    }

    /// Returns whether time has passed since this shard last ran, so that it may have stalled.
    pub(crate) fn has_time_passed(&self, now: Instant) -> bool {
        now > self.ran_at
    }

    /// Detects a stall from how late the shard's earliest `deadline` is being handled.
    pub(crate) fn detect_stall(&mut self, deadline: Option<Instant>, now: Instant) -> StallCheck {
        let span = now.since(deadline.unwrap_or(now).max(self.ran_at));
        self.ran_at = now;
        if span > self.floor / 2 {
            self.abstain_until = now + self.floor; // Others may have gone on without this member.
        }
        StallCheck::new(span, self.floor, now)
    }

    /// Starts a grace period, and marks the other members as unconfirmed.
    pub(super) fn start_grace_period(&mut self, grace: GracePeriod, now: Instant) {
        let clears_silence = grace.clears_silence();
        for contact in self.contacts.values_mut() {
            if clears_silence || !contact.silent {
                contact.silent = false;
                contact.unconfirmed = true;
                contact.late_restarts = 0;
                contact.due_since = Some(now);
                contact.pinged_at = Some(now);
            }
        }

        self.awaited = self.contacts.keys().collect();

        // Keep the earlier span, because links that were lost need just as long to reconnect.
        let before = self.grace.take();
        self.grace = Some(before.map_or(grace, |before| grace.after(&before)));
    }

    /// Disables the detection of isolation until the next frame arrives.
    pub(crate) fn assume_alone(&mut self) {
        self.alone = true;
    }

    /// Handles a refused connection to `member`. Returns the shards that became silent.
    ///
    /// An ICMP error is not authenticated. A shard must therefore also have sent nothing for the
    /// usual timeout, because an owner relies on its replicas not finding it silent any sooner
    /// (rule 6).
    pub(crate) fn on_port_closed(&mut self, member: MemberId, now: Instant) -> Vec<MemberShard> {
        let mut silent = Vec::new();
        for (shard, contact) in self.contacts.iter_mut() {
            if shard.member != member {
                continue;
            }

            let base = self
                .floor
                .max(contact.rtt.unwrap_or_default() * SILENCE_ROUND_TRIPS);
            let is_overdue = |due: Instant| match contact.received_at {
                // The start of the grace period has reset `due`, so only the last frame counts.
                Some(at) if contact.unconfirmed => now.since(at) >= base,
                Some(at) => now.since(at.max(due)) >= base,
                None => true,
            };
            if contact.due_since.is_some_and(is_overdue) && !contact.silent {
                contact.silent = true;
                contact.unconfirmed = false;
                silent.push(shard);
            }
            contact.port_closed = true;
        }

        // A refusal shows that this member's own network works.
        if !silent.is_empty()
            && let Some(grace) = &mut self.grace
        {
            grace.on_response(now);
        }
        if !self.contacts.values().any(|contact| contact.unconfirmed) {
            self.grace = None;
        }
        silent
    }

    /// Notes that a link was lost.
    pub(crate) fn lost_link(&mut self) {
        if let Some(grace) = &mut self.grace {
            grace.lose_link();
        }
    }

    /// Returns whether two or more members that have ever responded have a shard that matches.
    fn has_several(&self, matches: impl Fn(&ContactState) -> bool) -> bool {
        let mut members = self
            .contacts
            .iter()
            .filter(|(_, contact)| contact.received_at.is_some() && matches(contact))
            .map(|(shard, _)| shard.member);
        let first = members.next();
        members.any(|member| Some(member) != first)
    }

    /// Returns when the grace period ends, if one is in progress.
    fn grace_deadline(&self) -> Option<Instant> {
        let grace = self.grace.as_ref()?;
        let had_several_members = self.has_several(|_| true);
        Some(grace.until(had_several_members, self.floor))
    }

    /// Returns whether two or more members owe a reply and nothing is received, which points to a
    /// local fault.
    fn seems_isolated(&self, now: Instant) -> bool {
        let owes = |contact: &ContactState| {
            !contact.port_closed && (contact.due_since.is_some() || contact.silent)
        };
        // A frame that was in flight when the timeout began may be the last one before the fault.
        let is_recent = |contact: &ContactState| {
            contact
                .received_at
                .is_some_and(|at| now.since(at) < self.base_timeout(contact) / 4 * 3)
        };
        !self.alone && self.has_several(owes) && !self.contacts.values().any(is_recent)
    }

    /// Returns whether a frame has ever arrived from `shard`.
    #[must_use]
    pub(crate) fn has_responded(&self, shard: MemberShard) -> bool {
        let contact = self.contacts.get(shard);
        contact.is_some_and(|contact| contact.received_at.is_some())
    }

    /// Returns whether `shard` has echoed a timestamp at or after `since`.
    #[must_use]
    pub(crate) fn echoed_since(&self, shard: MemberShard, since: Instant) -> bool {
        self.contacts
            .get(shard)
            .and_then(|contact| contact.echo)
            .is_some_and(|echo| echo >= since)
    }

    /// Returns whether the latest echo is younger than half of `silence` (rule 6). Local back-off
    /// does not count, because the other shard uses its own timeout.
    #[must_use]
    pub(crate) fn has_recent_echo(&self, shard: MemberShard, now: Instant) -> bool {
        self.contacts.get(shard).is_some_and(|contact| {
            contact
                .echo
                .is_some_and(|echo| now.since(echo) < self.base_timeout(contact) / 2)
        })
    }

    /// Returns whether an ack that echoed `stamp` is still valid (rule 6): the shard cannot have
    /// found this member silent since, and so has promised the call to no claimant.
    #[must_use]
    pub(crate) fn is_ack_valid(&self, shard: MemberShard, stamp: Instant, now: Instant) -> bool {
        let contact = self.contacts.get(shard);
        self.has_recent_echo(shard, now)
            && contact.is_some_and(|contact| stamp >= contact.unbroken_since)
    }

    /// Returns when `shard` was last pinged.
    #[must_use]
    pub(crate) fn pinged_at(&self, shard: MemberShard) -> Option<Instant> {
        self.contacts.get(shard)?.pinged_at
    }

    /// Returns when the latest frame from `shard` arrived.
    pub(super) fn received_at(&self, shard: MemberShard) -> Option<Instant> {
        self.contacts.get(shard)?.received_at
    }

    /// Returns the smoothed round-trip time to `shard`.
    #[must_use]
    pub(crate) fn rtt(&self, shard: MemberShard) -> Option<Duration> {
        self.contacts.get(shard)?.rtt
    }

    /// Returns the shards that are silent.
    pub(crate) fn silent(&self) -> impl Iterator<Item = MemberShard> + '_ {
        self.contacts
            .iter()
            .filter(|(_, contact)| contact.silent)
            .map(|(shard, _)| shard)
    }

    /// Returns when the shard becomes silent, if its timeout is running.
    fn silence_deadline(&self, contact: &ContactState) -> Option<Instant> {
        if contact.silent || contact.unconfirmed {
            return None;
        }

        let due_since = contact.due_since?;
        let due = due_since.max(contact.received_at.unwrap_or(due_since)) + self.silence(contact);
        Some(due.max(self.grace_ended_at))
    }

    /// Returns each shard from which a reply is due, and when to search for a path to it through a
    /// third member (rule 35). That leaves three quarters of the base timeout until it becomes
    /// silent.
    pub(super) fn search_starts(&self) -> impl Iterator<Item = (MemberShard, Instant)> + '_ {
        self.awaited.iter().filter_map(|shard| {
            let contact = self.contacts.get(*shard)?;
            let since = contact
                .due_since?
                .max(contact.received_at.unwrap_or(Instant::START));
            let lead = self.base_timeout(contact) / 4 * 3;
            // A grace period may end at any moment.
            let timeout = if contact.unconfirmed {
                self.base_timeout(contact)
            } else {
                self.silence(contact)
            };
            Some((*shard, since + timeout.saturating_sub(lead)))
        })
    }

    /// Returns when a shard may next become silent, or the grace period ends.
    #[must_use]
    pub(crate) fn next_deadline(&self) -> Option<Instant> {
        self.awaited
            .iter()
            .filter_map(|shard| self.silence_deadline(self.contacts.get(*shard)?))
            .chain(self.grace_deadline())
            .min()
    }

    /// Returns when to wake: shortly before the next deadline, or at it. Missing the earlier time
    /// reveals a local stall.
    pub(super) fn next_wakeup(&self) -> Option<Instant> {
        let deadline = self.next_deadline()?;
        let early = deadline - self.floor / 4;
        Some(if early > self.ran_at { early } else { deadline })
    }

    /// Returns whether no reply is outstanding.
    pub(super) fn awaits_nothing(&self) -> bool {
        self.awaited.is_empty()
    }

    /// Runs the timeouts that are due. `stalled` means that this member has just stalled.
    pub(crate) fn expire(&mut self, stalled: bool, now: Instant) -> Timeouts {
        self.end_grace_period(now);

        let mut timeouts = Timeouts::default();
        let expired = self.expired_timeouts(now);

        // If nothing arrives from any member, the fault is probably local. Finding them all silent
        // would let this member claim calls alone, from old state (rule 26).
        if !expired.is_empty() && !stalled && self.seems_isolated(now) {
            timeouts.isolated = true;
            return timeouts;
        }

        for timeout in expired {
            let shard = timeout.shard;
            let contact = self.contact(shard);
            // A timeout that this member handles late may be its own fault, so it starts again.
            let is_handled_late = stalled || now.since(timeout.deadline) > timeout.silence / 4;
            if is_handled_late && contact.late_restarts < LATE_RESTARTS_MAX {
                contact.late_restarts += 1;
                contact.due_since = Some(now);
                contact.pinged_at = Some(now);
                timeouts.ping_again.push(shard);
            } else {
                contact.silent = true;
                timeouts.silent.push(shard);
            }
        }
        timeouts
    }

    /// Returns the timeouts whose deadline has passed, in the order of their shards.
    fn expired_timeouts(&self, now: Instant) -> Vec<ExpiredTimeout> {
        let mut expired = Vec::new();
        for &shard in &self.awaited {
            if let Some(contact) = self.contacts.get(shard)
                && let Some(deadline) = self.silence_deadline(contact)
                && deadline <= now
            {
                expired.push(ExpiredTimeout {
                    shard,
                    deadline,
                    silence: self.silence(contact),
                });
            }
        }
        expired
    }

    /// Ends the grace period if its deadline has passed.
    fn end_grace_period(&mut self, now: Instant) {
        let Some(until) = self.grace_deadline().filter(|until| *until <= now) else {
            return;
        };

        self.alone = self.grace.as_ref().is_some_and(GracePeriod::is_unanswered);
        self.grace = None;
        self.grace_ended_at = until;
        for contact in self.contacts.values_mut() {
            contact.missed_grace |= std::mem::take(&mut contact.unconfirmed);
        }
    }

    /// Marks the shard as silent, as if its timeout had expired.
    #[cfg(test)]
    pub(crate) fn set_silent(&mut self, shard: MemberShard) {
        self.contact(shard).silent = true;
    }

    /// Drops the state of a member that is gone.
    pub(crate) fn forget(&mut self, member: MemberId) {
        self.contacts.retain(|shard| shard.member != member);
        self.awaited.retain(|shard| shard.member != member);
    }
}

#[cfg(test)]
mod tests;
