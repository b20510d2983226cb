//! When a phone is told that its call is elsewhere now (SIP.md S1.2): after a takeover, and when
//! the address it was given dies with its node or is about to; paced, so that a thousand calls are
//! not a thousand datagrams at once.
//!
//! May touch its own lists, and plan a refresh in one leg. What is said then is the leg's to know.

use std::collections::BTreeSet;

use super::calls::Calls;
use super::ground::Ground;
use super::ground::lives::Lives;
use super::live::LiveCall;
use callring_base::ids::CallId;
use callring_base::limits::REFRESH_PACE;
use callring_base::map::STRETCHES;
use callring_base::time::{Duration, Instant};
use callring_cluster::view::{MemberInfo, View};
use callring_sip::dialog::Stage;
use callring_sip::leg::Leg;

/// From the takeover to the first word: what the phone has asked for goes first.
const FIRST: Duration = Duration::from_millis(200);

/// The same where an INVITE is not settled: one of the owner before is repeated meanwhile, and its
/// answer spares the peer two offers at a time; of one of the phone's, the 2xx is.
const UNSETTLED: Duration = Duration::from_secs(2);

/// Calls looked at in one go when an address has died, and the pause until the next ones.
const LOOKS: usize = 512;
const LOOK_PAUSE: Duration = Duration::from_millis(1);

/// Why a phone may have to be told something.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Why {
    /// The address that it was given does not live on, or may not.
    Moved,
    /// An offer of the owner before is open.
    Unsettled,
    /// It was gone, or all members were: it may have hung up meanwhile (FLOWS.md F4.5).
    Returned,
}

/// Calls whose phones know an address that does not live on, or may not.
#[derive(Debug)]
pub(super) struct Moves {
    /// Calls whose phones may have lost the address they were given.
    uprooted: Vec<CallId>,
    /// The first stretch of the ring in which there may be more.
    stretch: u8,
    /// When to look at the next of them.
    look_at: Instant,
    /// Calls whose phones a member that drains waits for.
    untold: BTreeSet<CallId>,
    /// When the next refresh of a phone's target may go.
    next_refresh: Instant,
}

impl Moves {
    pub(super) const NONE: Self = Self {
        uprooted: Vec::new(),
        stretch: STRETCHES,
        look_at: Instant::START,
        untold: BTreeSet::new(),
        next_refresh: Instant::START,
    };

    /// Whether a member that drains waits for phones to be told.
    pub(super) fn is_telling(&self) -> bool {
        !self.untold.is_empty()
    }

    pub(super) fn next_deadline(&self) -> Option<Instant> {
        let all = self.uprooted.is_empty() && self.stretch == STRETCHES;
        (!all).then_some(self.look_at)
    }

    /// Members have gone, or are about to. The calls that they owned are adopted; but calls also
    /// move from an owner that lives, and keep its address.
    pub(super) fn on_view(&mut self, ground: &Ground, before: &View, now: Instant) {
        let view = ground.view();
        let lost = before.live().any(|info| {
            let after = view.node(info.id.node);
            after.map_or(Lives::Over, Lives::at) < Lives::at(info)
        });
        let leaves = |info: &MemberInfo| Lives::at(info) == Lives::Leaving;
        if !view.live().any(leaves) {
            self.untold.clear(); // nobody waits
        }
        if lost {
            self.look_anew(now);
        }
    }

    /// All calls whose phones speak to another member are to be looked at.
    pub(super) fn look_anew(&mut self, now: Instant) {
        self.uprooted.clear();
        self.stretch = 0;
        self.look_at = now;
    }

    /// Some of the calls to be looked at, if it is time.
    pub(super) fn take_due(&mut self, calls: &Calls, now: Instant) -> Vec<CallId> {
        if self.next_deadline().is_none_or(|at| at > now) {
            return Vec::new();
        }
        self.look_at = now + LOOK_PAUSE;
        while self.uprooted.len() < LOOKS && self.stretch < STRETCHES {
            self.uprooted.extend(calls.away_in(self.stretch, STRETCHES));
            self.stretch += 1;
        }
        let left = self.uprooted.len().saturating_sub(LOOKS);
        self.uprooted.split_off(left)
    }

    /// The call has moved, or its phone has: that is told if it has to be.
    pub(super) fn plan(
        &mut self,
        ground: &Ground,
        key: CallId,
        leg: &mut Leg,
        why: Why,
        now: Instant,
    ) {
        let dialog = leg.dialog();
        let lives = ground.lives(key, dialog);
        // A phone that has not said what it can do may end the call at a request that it did not
        // expect: none while whoever it knows passes on what comes.
        let risky = lives == Lives::Leaving && dialog.peer_allow.is_none();
        let moved = lives < Lives::On && !risky && ground.mortal_way(key, dialog).is_some();
        let due = why != Why::Moved || moved || leg.is_session_overdue(now);
        if dialog.stage != Stage::Confirmed || !due {
            return;
        }
        let unsettled = why == Why::Unsettled || leg.is_unacked();
        let first = now + if unsettled { UNSETTLED } else { FIRST };
        let at = first.max(self.next_refresh);
        self.next_refresh = at + REFRESH_PACE;
        if lives == Lives::Leaving {
            self.untold.insert(key);
        }
        leg.plan_refresh(at);
    }

    /// Something has happened to a call: perhaps its phones have been told.
    pub(super) fn note(&mut self, ground: &Ground, key: CallId, call: &LiveCall) {
        if !self.untold.contains(&key) {
            return;
        }
        let waits = |leg: &Leg| {
            let planned = leg.has_refresh() && ground.lives(key, leg.dialog()) == Lives::Leaving;
            leg.is_refreshing() || planned
        };
        let over = call.sip.ended().is_some();
        if over || !call.sip.legs().any(|(_, leg)| waits(leg)) {
            self.untold.remove(&key);
        }
    }

    /// The call does not run here any more.
    pub(super) fn forget(&mut self, key: CallId) {
        self.untold.remove(&key);
    }
}
