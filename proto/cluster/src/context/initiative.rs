//! Decides whether this member may act for a call on its own initiative: run its timers, take it
//! over while it is idle, or move it (PROTOCOL.md rule 36).
//!
//! That needs the majority. A period in which at most half of the members respond is a *minority*.
//! In a cluster of two, a member cannot tell a failed peer from its own lost network, so *contact*
//! decides: a message from an endpoint since the minority began. To obtain one, the shard probes a
//! few endpoints with OPTIONS.
//!
//! Contact that begins late suggests that this member's network was down, and that the others have
//! taken its calls over. It therefore counts only after a *probation*, in which their links return
//! and they can fence this member by showing it that its calls have new owners.
//!
//! [`Initiative::check_contact`] and the queries that use it take `&mut self`, because they request
//! a probe if there has been no contact. [`Initiative::poll_probe`] passes that on to the shard.
//!
//! The table in `context/mod.rs` defines the predicates that combine this state with the majority.

use callring_base::time::{Duration, Instant};

use super::majority::Headcount;
use super::stall::RECONNECT_TIME;

/// The interval between probes of endpoints grows from this value to `PROBE_INTERVAL_MAX`.
const PROBE_INTERVAL_MIN: Duration = Duration::from_millis(500);
const PROBE_INTERVAL_MAX: Duration = Duration::from_secs(5);
/// A member that has been alone for this long probes even if no action waits for contact.
const FIRST_PROBE_AFTER: Duration = Duration::from_secs(3);
/// A member warns once if its probes have had no response for this long.
const WARN_AFTER: Duration = Duration::from_secs(10);
/// Contact that begins later than this after the first probe shows that the network was down.
const PROBE_TIMEOUT: Duration = Duration::from_millis(1_500);
/// The same limit for a member that has met no other since its start. The others need longer to
/// fence it, because it must find them first, so only a response to the first probe counts as
/// prompt.
const PROBE_TIMEOUT_AFTER_START: Duration = PROBE_INTERVAL_MIN;
/// Late contact counts only after this long, in which the links to the other members return.
const PROBATION: Duration = Duration::from_secs(3);
/// The probation among more than two members, where the others may have declared this member down
/// and contact it less often.
const PROBATION_AMONG_MANY: Duration = Duration::from_secs(12);
/// A member that has started alone finds its seeds within this time after its network has returned.
const JOIN_TIME: Duration = Duration::from_secs(5);
/// A virtual IP leaves a failed node within this time. One that arrives later may only show that
/// this node's own network is back.
const ADDRESS_FAILOVER: Duration = Duration::from_secs(5);
/// A virtual IP that no other node has taken is back this soon after its node is ready again.
const ADDRESS_RETURN: Duration = Duration::from_secs(8);
/// After a longer time without the majority, others may have taken over this member's idle calls.
const ADOPTION_AFTER: Duration = Duration::from_millis(800);
/// A message that arrives this soon after the loss of the majority may have entered the cluster
/// before it, at another member.
const FORWARDING_TIME: Duration = Duration::from_millis(1_250);
/// A member that reaches fewer than half of the members waits this long for its links before it
/// takes a call over.
const LINK_WAIT: Duration = Duration::from_secs(2);
/// The same wait for a member that was in a minority within [`FLAP_MEMORY`] before.
const LINK_WAIT_WHILE_FLAPPING: Duration = Duration::from_secs(10);
const FLAP_MEMORY: Duration = Duration::from_secs(30);

/// A period in which at most half of the members respond.
#[derive(Debug)]
struct Minority {
    since: Instant,
    /// The number of members that responded at the last update.
    responding: usize,
    /// When that number last changed.
    changed_at: Instant,
    /// The number of members that count towards the majority.
    total: usize,
    /// The probes so far, or `None` before the first.
    probes: Option<ProbeSchedule>,
    /// An action has been refused since the last probe.
    wants_probe: bool,
    /// The warning about unanswered probes has been logged.
    has_warned: bool,
    /// From when contact with endpoints counts.
    contact_from: Option<Instant>,
    /// `contact_from` has been reached.
    has_contact: bool,
    /// Set when this member resumes serving SIP during this minority, after it had stopped (rule
    /// 39).
    after_step_aside: Option<AfterStepAside>,
}

impl Minority {
    /// Returns whether no other member responds.
    fn is_alone(&self) -> bool {
        self.responding <= 1
    }

    /// Returns whether fewer than half of the members respond, so the others may be a majority.
    fn is_outnumbered(&self) -> bool {
        self.responding * 2 < self.total
    }
}

/// The probes of endpoints during one minority.
#[derive(Clone, Copy, Debug)]
struct ProbeSchedule {
    /// When the first was sent.
    first: Instant,
    /// When the next may be sent.
    next: Instant,
}

/// What a member that has stepped aside (stopped serving SIP) knows about its network.
#[derive(Clone, Copy, Debug)]
enum AfterStepAside {
    /// Endpoints had reached it, so the next contact counts at once.
    HadContact,
    /// No endpoint had reached it, possibly just because it lacked the shared address.
    LackedContact { returned_at: Instant },
}

/// What this member knows about its own connectivity.
#[derive(Debug, Default)]
pub(crate) struct Initiative {
    minority: Option<Minority>,
    /// The majority is back, but owners on the other side have until then to fence this member.
    resumes_at: Option<Instant>,
    /// When the previous minority ended.
    regained_at: Option<Instant>,
    /// The same for a minority that has lasted for [`ADOPTION_AFTER`].
    long_minority_ended_at: Option<Instant>,
    /// When this member last regained the majority after a long time without members and endpoints.
    /// While the links come back one by one, a new minority can begin.
    reconnected_at: Option<Instant>,
    /// Another member has responded since the start.
    pub(super) has_met_others: bool,
    /// When the first message of an endpoint arrived.
    first_contact_at: Option<Instant>,
    /// The shard polls for probes. Without them, the lack of contact proves nothing.
    can_probe: bool,
    /// This member has stepped aside (stopped serving SIP), so contact does not count.
    is_aside: bool,
}

impl Initiative {
    /// Notes how many of the `total` members respond, which may begin or end a minority.
    pub(super) fn update(&mut self, headcount: Headcount, total: usize, now: Instant) {
        let Headcount {
            responding,
            is_majority,
        } = headcount;
        self.resumes_at.take_if(|at| *at <= now);
        self.has_met_others |= responding > 1;

        let was_majority = self.minority.is_none();
        if is_majority != was_majority {
            tracing::debug!(
                responding,
                total,
                is_most = is_majority,
                "the majority has changed"
            );
        }

        if is_majority {
            return self.end_minority(responding, total, now);
        }

        let minority = self.minority.get_or_insert(Minority {
            since: now,
            responding,
            total,
            changed_at: now,
            probes: None,
            wants_probe: false,
            has_warned: false,
            contact_from: None,
            has_contact: false,
            after_step_aside: None,
        });
        minority.total = total;
        if minority.responding != responding {
            minority.responding = responding;
            minority.changed_at = now;
        }
        minority.has_contact = minority.contact_from.is_some_and(|at| at <= now);
    }

    /// Ends the current minority, if there is one. If the others may have taken over this member's
    /// calls meanwhile, it waits for them to fence it before it acts again.
    fn end_minority(&mut self, responding: usize, total: usize, now: Instant) {
        let Some(past) = self.minority.take() else {
            return;
        };
        self.regained_at = Some(now);
        let is_long = now.since(past.since) >= ADOPTION_AFTER;
        if is_long {
            self.long_minority_ended_at = Some(now);
        }

        // The majority can also return because a lost member no longer counts, which is no heal.
        let is_healed = responding > past.responding;
        // In a cluster of two, a member that had contact has gone on serving its calls.
        let has_acted = past.has_contact && total == 2;
        if is_healed && is_long && !has_acted {
            self.resumes_at = Some(now + RECONNECT_TIME);
            let was_disconnected = !past.has_contact && past.is_alone();
            self.reconnected_at = was_disconnected.then_some(now);
        }
    }

    /// Notes that this member *steps aside*: it is cut off, and stops serving SIP so that the
    /// endpoints move to the others (rule 39).
    ///
    /// Stops counting contact, and probes while a virtual IP that the nodes share may still be on
    /// this node.
    pub(super) fn step_aside(&mut self) {
        self.is_aside = true;
        self.check_contact();
    }

    /// Counts contact again. Earlier contact shows only that the network works, because the
    /// endpoints may have moved to other members since.
    pub(super) fn end_step_aside(&mut self, now: Instant) {
        self.is_aside = false;
        if let Some(minority) = &mut self.minority {
            minority.after_step_aside = Some(if minority.has_contact {
                AfterStepAside::HadContact
            } else {
                AfterStepAside::LackedContact { returned_at: now }
            });
            minority.has_contact = false;
            minority.contact_from = None;
            minority.probes = None;
            minority.wants_probe = true;
        }
    }

    /// Returns whether at most half of the members responded at the last update. Unlike
    /// `ClusterContext::is_in_minority`, this is true for one of two members, unless the other's
    /// host has refused a connection, so that its process has probably stopped.
    pub(crate) fn lacks_strict_majority(&self) -> bool {
        self.minority.is_some()
    }

    /// Returns when the current minority began.
    pub(crate) fn minority_since(&self) -> Option<Instant> {
        self.minority.as_ref().map(|minority| minority.since)
    }

    /// Returns whether this member is in a minority whose size has not changed for
    /// `RECONNECT_TIME`. During a heal the size changes, as the links return one by one.
    pub(super) fn is_minority_stable(&self, now: Instant) -> bool {
        self.minority
            .as_ref()
            .is_some_and(|minority| now.since(minority.changed_at) >= RECONNECT_TIME)
    }

    /// Returns whether the previous minority ended shortly before the current one began, or before
    /// `now` if there is none.
    pub(super) fn is_flapping(&self, now: Instant) -> bool {
        let since = self
            .minority
            .as_ref()
            .map_or(now, |minority| minority.since);
        self.regained_at
            .is_some_and(|at| since.since(at) < FLAP_MEMORY)
    }

    /// Returns whether fewer than half of the members respond, and their links may still return
    /// soon.
    pub(super) fn is_briefly_outnumbered(&self, now: Instant) -> bool {
        let link_wait = if self.is_flapping(now) {
            LINK_WAIT_WHILE_FLAPPING
        } else {
            LINK_WAIT
        };
        self.minority.as_ref().is_some_and(|minority| {
            minority.is_outnumbered() && now.since(minority.since) < link_wait
        })
    }

    /// Returns whether this member has been in a minority that ended after `since`.
    pub(crate) fn has_regained_since(&self, since: Instant) -> bool {
        self.regained_at.is_some_and(|at| at > since)
    }

    /// Like `has_regained_since`, for a long minority.
    pub(crate) fn has_had_long_minority_since(&self, since: Instant) -> bool {
        self.long_minority_ended_at.is_some_and(|at| at > since)
    }

    /// Returns whether this member must still wait after a long minority, so that the others can
    /// fence it first. That includes a long minority that still seems to last, because its end is
    /// noticed only at the next update.
    pub(super) fn must_wait_after_heal(&self, now: Instant) -> bool {
        let is_long = |minority: &Minority| now.since(minority.since) >= ADOPTION_AFTER;
        self.resumes_at.is_some_and(|at| now < at) || self.minority.as_ref().is_some_and(is_long)
    }

    /// Returns whether endpoints have responded since the majority was lost. If not, asks for a
    /// probe.
    pub(crate) fn check_contact(&mut self) -> bool {
        let Some(minority) = &mut self.minority else {
            return false;
        };

        minority.wants_probe = minority.contact_from.is_none();
        minority.has_contact && !self.is_aside
    }

    /// Returns whether neither another node nor an endpoint responds. Asks for a probe if so.
    /// `is_falling_silent` means that the last members are about to become silent.
    pub(crate) fn seems_disconnected(&mut self, is_falling_silent: bool) -> bool {
        let is_alone = self.minority.as_ref().is_some_and(Minority::is_alone);
        let lacks_members = is_alone || is_falling_silent || self.is_aside;
        lacks_members && self.can_probe && !self.check_contact()
    }

    /// Returns whether this member may have lost its whole network around the `arrival` of a
    /// message: fewer than half of the members respond, the message arrived before that began or
    /// just after, and there has been no contact. Asks for a probe if so.
    pub(crate) fn may_be_disconnected_since(&mut self, arrival: Instant) -> bool {
        let may_predate_minority = self.minority.as_ref().is_some_and(|minority| {
            minority.is_outnumbered() && arrival < minority.since + FORWARDING_TIME
        });
        may_predate_minority && self.can_probe && !self.check_contact()
    }

    /// Returns whether the first endpoint has reached this member so recently that it may have been
    /// disconnected until then.
    pub(crate) fn may_be_joining(&self, now: Instant) -> bool {
        self.first_contact_at
            .is_some_and(|at| now.since(at) < JOIN_TIME)
    }

    /// Notes a message from an endpoint of a call. Returns whether contact has just begun to count.
    pub(crate) fn on_contact(&mut self, now: Instant) -> bool {
        self.first_contact_at.get_or_insert(now);

        // Only the first contact in a minority changes anything.
        let probation = match &self.minority {
            Some(minority) if minority.contact_from.is_none() => self.probation(minority, now),
            _ => return false,
        };
        let Some(minority) = &mut self.minority else {
            return false;
        };

        minority.has_contact = probation.is_none();
        minority.contact_from = Some(probation.map_or(now, |wait| now + wait));
        minority.wants_probe = false;
        tracing::debug!(counts_now = minority.has_contact, "an endpoint is in reach");
        minority.has_contact
    }

    /// Returns how long contact that begins `now` must wait before it counts. It counts at once
    /// only if nothing suggests that this member's own network was down (rules 36 and 39).
    fn probation(&self, minority: &Minority, now: Instant) -> Option<Duration> {
        match minority.after_step_aside {
            Some(AfterStepAside::HadContact) => return None,
            Some(AfterStepAside::LackedContact { returned_at })
                if now.since(returned_at) < ADDRESS_RETURN =>
            {
                return Some(PROBATION);
            }
            None if self.is_prompt_contact(minority, now) => return None,
            Some(AfterStepAside::LackedContact { .. }) | None => {}
        }

        if minority.total <= 2 || self.is_aside {
            Some(PROBATION)
        } else {
            Some(PROBATION_AMONG_MANY)
        }
    }

    /// Returns whether contact that begins `now` follows the first probe closely, and this member
    /// has not just been disconnected.
    fn is_prompt_contact(&self, minority: &Minority, now: Instant) -> bool {
        let first_probe = minority.probes.map_or(now, |probes| probes.first);
        let timeout = if self.has_met_others {
            PROBE_TIMEOUT
        } else {
            PROBE_TIMEOUT_AFTER_START
        };
        let has_just_reconnected = self
            .reconnected_at
            .is_some_and(|at| now.since(at) < RECONNECT_TIME);

        now.since(first_probe) <= timeout && !has_just_reconnected
    }

    /// Notes that a virtual IP has moved to this node. Earlier probes could not use it, so their
    /// lack of a response proves nothing and the schedule starts again.
    pub(crate) fn on_address_arrived(&mut self, now: Instant) {
        if let Some(minority) = &mut self.minority
            && now.since(minority.since) < ADDRESS_FAILOVER
        {
            minority.probes = None;
        }
    }

    /// Returns whether endpoints should be probed now.
    pub(crate) fn poll_probe(&mut self, now: Instant) -> bool {
        self.can_probe = true;
        let Some(minority) = &mut self.minority else {
            return false;
        };

        // A member that stays alone probes in any case, so that it can tell if contact is late.
        let needs_first_probe = minority.is_alone()
            && now.since(minority.since) >= FIRST_PROBE_AFTER
            && minority.probes.is_none()
            && minority.contact_from.is_none();
        if !minority.wants_probe && !needs_first_probe {
            return false;
        }

        let ProbeSchedule { first, next } = minority.probes.unwrap_or(ProbeSchedule {
            first: now,
            next: now,
        });
        if now.since(first) >= WARN_AFTER && !minority.has_warned {
            minority.has_warned = true;

            tracing::warn!(
                "calls wait, because most members are lost and no endpoint responds to OPTIONS; \
                 check this node's network, or run `callring members forget NAME` for each member \
                 that is switched off"
            );
        }
        if now < next {
            return false;
        }

        let interval = (now.since(first) / 4).clamp(PROBE_INTERVAL_MIN, PROBE_INTERVAL_MAX);
        minority.probes = Some(ProbeSchedule {
            first,
            next: now + interval,
        });
        minority.wants_probe = false;
        true
    }
}
