//! Decides which server of a PBX gets an endpoint's REGISTER, and when the next is due (NAMES.md
//! N25).
//!
//! The *active* server gets the calls, and the others are *spares*. The endpoint should be
//! registered at all of them. callring lacks the password, however, and an endpoint may respond to
//! only one challenge. Each REGISTER therefore reaches one server. callring shortens the *grant*,
//! which is the expiry in the endpoint's 200, so that the endpoint refreshes often enough for all
//! of them.
//!
//! Between two REGISTERs that the active server accepts, there is at most one *turn*, in which a
//! refresh goes to a spare instead. A spare gets a turn only if this shard knows that the active
//! server does not need that refresh. The loss of this state thus only delays a spare's turn.

use std::collections::BTreeMap;

use callring_app::PeerTable;
use callring_base::limits::{CONTACTS_MAX, T1_X64};
use callring_base::time::{Duration, Instant};
use callring_sip::digest::relay::server_id;

use crate::shard::common::Deadlines;
use crate::shard::registrar::{ServerVerdict, is_transient};

/// The longest grant before and after a spare's turn.
const SHORT_GRANT_S: u32 = 10;
/// The longest grant while a spare is active, and while a spare is down or failing.
const SPARE_ACTIVE_GRANT_S: u32 = 30;
const SPARE_DOWN_GRANT_S: u32 = 60;
/// The shortest grant for an endpoint that needs a push notification to refresh.
const PUSH_GRANT_MIN_S: u32 = 300;
/// How long a request waits for a spare.
const SPARE_TIMEOUT: Duration = Duration::from_secs(1);
/// The successive failures of a spare after which it counts as failing.
const FAILURES_MAX: u8 = 3;
/// The limits on the users whose turns one shard keeps, and on the endpoints of each. Further ones
/// register only at the active server.
const USERS_MAX: usize = 200_000;
const ENDPOINTS_MAX: usize = CONTACTS_MAX;

/// A REGISTER that adds or refreshes a binding.
#[derive(Clone)]
pub(super) struct Refresh {
    /// A keyed hash of the user at its PBX.
    pub(super) user: u64,
    /// A keyed hash of the Call-ID.
    pub(super) call_id: u64,
    /// A keyed hash of the flow, the Path and the Contacts that remain.
    pub(super) contents: u64,
    /// The ID of the endpoint among those of its user.
    pub(super) endpoint_id: String,
    /// The number in CSeq.
    pub(super) cseq: u32,
    /// The expiry of the first Contact.
    pub(super) requested_s: u32,
    pub(super) removes_contact: bool,
    /// Whether push notifications wake the endpoint.
    pub(super) is_woken_by_push: bool,
}

/// Where a REGISTER goes.
pub(super) enum Destination<'t> {
    /// The request is sent to this server.
    Server(&'t String),
    /// This spare has had the request, and has not responded in time.
    TimedOut(&'t String),
}

/// The latest outcome of an endpoint's REGISTERs at one server.
#[derive(Clone, Copy)]
enum LastOutcome {
    /// The server has granted an expiry of `seconds`.
    Accepted { at: Instant, seconds: u32 },
    /// The server has sent a rejection that a retry would not change.
    Refused { at: Instant },
    /// This many turns in succession have had neither of those outcomes.
    Failed { count: u8 },
}

impl LastOutcome {
    const fn completed_at(self) -> Option<Instant> {
        match self {
            Self::Accepted { at, .. } | Self::Refused { at } => Some(at),
            Self::Failed { .. } => None,
        }
    }
}

/// The latest request that has gone to a spare.
#[derive(Clone, Copy)]
struct SpareRequest {
    /// The spare's `server_id`.
    server: u32,
    /// See [`Refresh::call_id`].
    call_id: u64,
    cseq: u32,
    sent_at: Instant,
    /// Whether a verdict has ended the turn. A challenge leaves it open.
    has_outcome: bool,
}

/// The registration of one endpoint at the servers of its PBX.
struct Endpoint {
    /// The latest REGISTER that the active server has accepted.
    last_accepted: Refresh,
    /// When that registration expires at the active server.
    expires_at: Instant,
    /// How many of its accepted REGISTERs in succession have had a new Call-ID.
    new_call_ids: u8,
    /// The spare's turn since the active server last accepted a REGISTER, once it has begun.
    turn: Option<SpareRequest>,
    /// The latest outcome at each server, by `server_id`.
    outcomes: BTreeMap<u32, LastOutcome>,
}

impl Endpoint {
    fn outcome_at(&self, target: &str) -> Option<LastOutcome> {
        self.outcomes.get(&server_id(target)).copied()
    }

    /// Returns whether a request only repeats the one that the active server has accepted.
    ///
    /// A new Call-ID normally shows that the endpoint has restarted. The active server must get
    /// that request, so that it sends the MWI and BLF state again. Some endpoints never keep their
    /// Call-ID, however, so it is ignored once it has changed twice in succession.
    fn is_repeated_by(&self, refresh: &Refresh) -> bool {
        let is_same_registration = if self.last_accepted.call_id == refresh.call_id {
            refresh.cseq > self.last_accepted.cseq
        } else {
            self.new_call_ids >= 2
        };
        is_same_registration
            && self.last_accepted.contents == refresh.contents
            && !refresh.removes_contact
    }

    /// Returns whether this request may go to a spare, because the active server does not need it.
    fn may_go_to_spare(&self, refresh: &Refresh) -> bool {
        // An endpoint that a push has woken usually has a new connection, so its REGISTER need not
        // be an exact repetition.
        let is_retransmission = refresh.call_id == self.last_accepted.call_id
            && refresh.cseq == self.last_accepted.cseq;
        let has_woken = refresh.is_woken_by_push && !is_retransmission && !refresh.removes_contact;
        has_woken || self.is_repeated_by(refresh)
    }

    /// Returns the shortest expiry that the endpoint has requested or a server has granted.
    fn expiry_s(&self) -> u32 {
        self.outcomes
            .values()
            .filter_map(|outcome| match outcome {
                LastOutcome::Accepted { seconds, .. } => Some(*seconds),
                _ => None,
            })
            .fold(self.last_accepted.requested_s, u32::min)
    }

    /// Returns the spare that has waited longest, if it is due and `active` can wait.
    fn due_spare<'t>(
        &self,
        peers: &PeerTable,
        targets: &'t [String],
        active: &str,
        now: Instant,
    ) -> Option<&'t String> {
        // The active server can wait only during the first half of its registration.
        let LastOutcome::Accepted { at, seconds } = self.outcome_at(active)? else {
            return None;
        };
        if now.since(at) > duration(seconds) / 2 {
            return None;
        }

        // An endpoint may refresh after half of its grant, so a spare is due somewhat before that.
        // A preferred server that has been out of service is also due while the active one
        // substitutes for it (NAMES.md N27).
        let interval = duration(expiry_per_server(self.expiry_s(), targets)) * 3 / 8;
        let last_completed =
            |target: &String| self.outcome_at(target).and_then(LastOutcome::completed_at);
        let is_due = |target: &&String| {
            last_completed(target).is_none_or(|at| now.since(at) >= interval)
                || peers.is_substituted(target, active)
        };

        // A spare that keeps failing must not take the turns of the others.
        let rank = |target: &&String| (self.is_failing(target), last_completed(target));
        targets
            .iter()
            .filter(|target| *target != active)
            .filter(|target| !peers.is_target_down(target))
            .filter(is_due)
            .min_by_key(rank)
    }

    fn is_failing(&self, target: &str) -> bool {
        let outcome = self.outcome_at(target);
        matches!(outcome, Some(LastOutcome::Failed { count }) if count >= FAILURES_MAX)
    }

    /// Returns the longest grant that the state of the server `target` allows. It is short if that
    /// server has had no REGISTER for half an expiry, so that its turn comes soon.
    fn max_grant_s(&self, peers: &PeerTable, target: &str, now: Instant) -> u32 {
        if peers.is_target_down(target) || self.is_failing(target) {
            return SPARE_DOWN_GRANT_S;
        }

        match self.outcome_at(target).and_then(LastOutcome::completed_at) {
            Some(at) if now.since(at) <= duration(self.expiry_s()) / 2 => u32::MAX,
            _ => SHORT_GRANT_S,
        }
    }
}

fn duration(seconds: u32) -> Duration {
    Duration::from_secs(seconds.into())
}

/// Divides an expiry among the servers. One more share is left for a refresh that is late.
fn expiry_per_server(seconds: u32, targets: &[String]) -> u32 {
    seconds / u32::try_from(targets.len() + 1).unwrap_or(u32::MAX)
}

/// The endpoints that have registered through this shard, by user.
#[derive(Default)]
pub(super) struct Turns {
    users: BTreeMap<u64, Vec<Endpoint>>,
    /// When the last endpoint of each user expires.
    expiries: Deadlines<u64>,
}

impl Turns {
    fn get(&self, refresh: &Refresh) -> Option<&Endpoint> {
        self.users
            .get(&refresh.user)?
            .iter()
            .find(|endpoint| endpoint.last_accepted.endpoint_id == refresh.endpoint_id)
    }

    fn get_mut(&mut self, refresh: &Refresh) -> Option<&mut Endpoint> {
        self.users
            .get_mut(&refresh.user)?
            .iter_mut()
            .find(|endpoint| endpoint.last_accepted.endpoint_id == refresh.endpoint_id)
    }

    /// Returns whether a request only repeats a registration that is still valid.
    pub(super) fn is_repetition(&self, refresh: &Refresh, now: Instant) -> bool {
        self.get(refresh)
            .is_some_and(|endpoint| endpoint.is_repeated_by(refresh) && now < endpoint.expires_at)
    }

    /// Returns whether a server has accepted the endpoint's previous REGISTER there.
    pub(super) fn is_accepted_at(&self, refresh: &Refresh, server: u32) -> bool {
        let outcome = self
            .get(refresh)
            .and_then(|endpoint| endpoint.outcomes.get(&server));
        matches!(outcome, Some(LastOutcome::Accepted { .. }))
    }

    /// Returns the spare whose turn waits for the endpoint's credentials.
    pub(super) fn open_turn(&self, refresh: &Refresh, now: Instant) -> Option<u32> {
        let endpoint = self
            .get(refresh)
            .filter(|endpoint| endpoint.is_repeated_by(refresh));
        let turn = endpoint?.turn?;
        (!turn.has_outcome && now.since(turn.sent_at) < T1_X64).then_some(turn.server)
    }

    /// Selects the server, and begins a spare's turn if one is due. `challenger` is the server to
    /// whose challenge the request responds. Returns `None` if no server is active.
    pub(super) fn select<'t>(
        &mut self,
        peers: &PeerTable,
        refresh: &Refresh,
        targets: &'t [String],
        challenger: Option<&'t String>,
        now: Instant,
    ) -> Option<Destination<'t>> {
        let active = &targets[peers.active_target(targets)?];
        let endpoint = self
            .get_mut(refresh)
            .filter(|endpoint| challenger != Some(active) && endpoint.may_go_to_spare(refresh));
        let Some(endpoint) = endpoint else {
            return Some(Destination::Server(challenger.unwrap_or(active)));
        };

        // A retransmission goes to the spare that has had the request, until that has timed out.
        if let Some(turn) = endpoint.turn
            && (turn.call_id, turn.cseq) == (refresh.call_id, refresh.cseq)
            && let Some(spare) = targets.iter().find(|to| server_id(to) == turn.server)
        {
            let has_timed_out = now.since(turn.sent_at) >= SPARE_TIMEOUT && spare != active;
            return Some(if has_timed_out {
                Destination::TimedOut(spare)
            } else {
                Destination::Server(spare)
            });
        }

        // No second turn begins before the active server has accepted another REGISTER. A retry
        // with credentials continues the current turn.
        let due = match endpoint.turn {
            None => endpoint.due_spare(peers, targets, active, now),
            Some(_) => None,
        };
        let Some(spare) = challenger.or(due) else {
            return Some(Destination::Server(active));
        };

        // The turn counts as failed until it has an outcome, because the endpoint may abandon it.
        let server = server_id(spare);
        if endpoint.turn.is_none() {
            let count = match endpoint.outcome_at(spare) {
                Some(LastOutcome::Failed { count }) => count.saturating_add(1),
                _ => 1,
            };
            endpoint
                .outcomes
                .insert(server, LastOutcome::Failed { count });
        }

        endpoint.turn = Some(SpareRequest {
            server,
            call_id: refresh.call_id,
            cseq: refresh.cseq,
            sent_at: now,
            has_outcome: false,
        });
        Some(Destination::Server(spare))
    }

    /// Records that the active server has accepted a REGISTER for `seconds`. A spare may then have
    /// another turn.
    pub(super) fn on_accepted_by_active(&mut self, refresh: &Refresh, seconds: u32, now: Instant) {
        // Each call removes up to two expired users, so no timer is needed.
        for _ in 0..2 {
            if let Some(expired) = self.expiries.pop(now) {
                self.users.remove(&expired);
            }
        }

        let expires_at = now + duration(seconds);
        if let Some(endpoint) = self.get_mut(refresh) {
            endpoint.new_call_ids = if endpoint.last_accepted.call_id == refresh.call_id {
                0
            } else {
                endpoint.new_call_ids.saturating_add(1)
            };
            endpoint.last_accepted = refresh.clone();
            endpoint.expires_at = expires_at;
            endpoint.turn = None;
        } else if self.users.len() < USERS_MAX {
            let endpoints = self.users.entry(refresh.user).or_default();
            endpoints.retain(|endpoint| endpoint.expires_at > now);
            endpoints.truncate(ENDPOINTS_MAX - 1);
            endpoints.push(Endpoint {
                last_accepted: refresh.clone(),
                expires_at,
                new_call_ids: 0,
                turn: None,
                outcomes: BTreeMap::new(),
            });
        }

        let last = self
            .users
            .get(&refresh.user)
            .into_iter()
            .flatten()
            .map(|endpoint| endpoint.expires_at)
            .max();
        self.expiries.set(refresh.user, last);
    }

    /// Notes a server's final response.
    pub(super) fn note_verdict(
        &mut self,
        refresh: &Refresh,
        target: &str,
        verdict: &ServerVerdict,
        now: Instant,
    ) {
        let server = server_id(target);
        for endpoint in self.users.get_mut(&refresh.user).into_iter().flatten() {
            let is_sender = endpoint.last_accepted.endpoint_id == refresh.endpoint_id;
            if let Some(turn) = &mut endpoint.turn {
                turn.has_outcome |= is_sender;
            }

            match verdict {
                &ServerVerdict::Accepted { seconds, .. } if is_sender => {
                    let outcome = LastOutcome::Accepted { at: now, seconds };
                    endpoint.outcomes.insert(server, outcome);
                }
                // The server no longer lists this other endpoint of the user.
                ServerVerdict::Accepted {
                    listed: Some(listed),
                    ..
                } if !listed.contains(&endpoint.last_accepted.endpoint_id) => {
                    endpoint.outcomes.remove(&server);
                }
                ServerVerdict::Refused(status) if is_sender && !is_transient(*status) => {
                    endpoint
                        .outcomes
                        .insert(server, LastOutcome::Refused { at: now });
                }
                _ => {}
            }
        }
    }

    /// Forgets the endpoints of a user that have unregistered.
    pub(super) fn forget(&mut self, user: u64, is_removed: impl Fn(&str) -> bool) {
        if let Some(endpoints) = self.users.get_mut(&user) {
            endpoints.retain(|endpoint| !is_removed(&endpoint.last_accepted.endpoint_id));
        }
    }

    /// Returns the expiry for an endpoint that the active server has accepted for `seconds`.
    pub(super) fn grant_after_active(
        &mut self,
        peers: &PeerTable,
        refresh: &Refresh,
        targets: &[String],
        seconds: u32,
        now: Instant,
    ) -> u32 {
        let Some(endpoint) = self.get_mut(refresh) else {
            return seconds;
        };

        let is_first_active = peers.active_target(targets) == Some(0);
        let mut max_grant_s = if is_first_active {
            u32::MAX
        } else {
            SPARE_ACTIVE_GRANT_S
        };
        for target in targets {
            max_grant_s = max_grant_s.min(endpoint.max_grant_s(peers, target, now));
            // A lost server may return without its registrations, and then needs a turn at once.
            if peers.is_target_lost(target) {
                endpoint.outcomes.remove(&server_id(target));
            }
        }

        let share_s = expiry_per_server(endpoint.expiry_s(), targets);
        clamp_grant(refresh, share_s, max_grant_s).min(seconds)
    }

    /// Returns the expiry after a spare's turn. The active server soon has a REGISTER again, in
    /// case it has lost the registration.
    pub(super) fn grant_after_spare(&self, refresh: &Refresh, targets: &[String]) -> u32 {
        let endpoint = self.get(refresh);
        let expiry_s = endpoint.map_or(refresh.requested_s, Endpoint::expiry_s);
        let share_s = expiry_per_server(expiry_s, targets);
        clamp_grant(refresh, share_s, SHORT_GRANT_S).min(expiry_s.div_ceil(2))
    }
}

/// Applies `max_grant_s` to a grant, and then the minimum for this kind of endpoint.
fn clamp_grant(refresh: &Refresh, seconds: u32, max_grant_s: u32) -> u32 {
    if refresh.is_woken_by_push {
        seconds.min(max_grant_s).max(PUSH_GRANT_MIN_S)
    } else {
        seconds.min(max_grant_s).max(1)
    }
}
