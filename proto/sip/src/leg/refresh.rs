//! A word to the peer inside a standing session: from an heir, where the call is now (SIP.md S1.2);
//! from the side that is to refresh, that the session lives (RFC 4028). An UPDATE without a session
//! description if the peer allows UPDATE, otherwise a re-INVITE with the last one, byte for byte.
//!
//! [`Upkeep`] knows when it is due, and touches nothing else. Whether there is anything to say is
//! the switchboard's to know. RFC 3261 14.1, RFC 3311 5.1.

use super::client::{ClientTx, Purpose, chance_of};
use super::life::{Life, Origin, Underway, sooner};
use super::uac::Egress;
use super::unacked::with_contact;
use super::{CallError, Leg};
use crate::dialog::session_timer::{MIN_SE, SessionTimer};
use crate::dialog::{Orientation, Stage, contact_value};
use crate::effect::OwnRequestId;
use crate::header::HeaderName;
use crate::message::Message;
use crate::method::Method;
use crate::transaction::timer::{Remaining, after};
use callring_base::flow::Flow;
use callring_base::time::{Duration, Instant};

/// A refresh that could not be sent just now looks again after this.
const LOOK_AGAIN: Duration = Duration::from_secs(1);

/// A peer that does not know the dialog before it has got our 2xx is asked again after this.
const UNKNOWN_YET: Duration = Duration::from_secs(4);

/// Attempts that end in "not now"; after that the peer keeps the address it has.
const TRIES_MAX: u8 = 6;

/// The same for a peer that is asking something itself: it may be asking the dead, at the address
/// that it has, and hears of nothing else for 64*T1.
const GLARES_MAX: u8 = 12;
/// What each of these waits longer than the one before: together they take longer than that.
const GLARE_STEP: Duration = Duration::from_millis(500);

/// Between two questions whether a silent peer is there.
const ASK_AGAIN: Duration = Duration::from_secs(60);

/// A refresh that is due at some time, or under way.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Refresh {
    at: Instant,
    tries: u8,
    /// The peer said that it allows UPDATE, and then did not.
    no_update: bool,
    /// It only asks whether the peer is there.
    asks: bool,
}

impl Refresh {
    /// The first word of where the call is.
    const fn word(at: Instant) -> Self {
        Self {
            at,
            tries: 0,
            no_update: false,
            asks: false,
        }
    }

    /// The first question whether the peer is there.
    const fn question(at: Instant) -> Self {
        Self {
            asks: true,
            ..Self::word(at)
        }
    }
}

/// When the peer is to hear from us, and how long the session lives without.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Upkeep {
    /// In no record: what an heir has to say, it knows.
    refresh: Option<Refresh>,
    timer: Option<SessionTimer>,
}

/// What the peer has said to a refresh.
struct Heard<'a> {
    status: u16,
    /// None if it has said nothing in time.
    response: Option<&'a Message>,
    orientation: Orientation,
    chance: u64,
    /// A 2xx of ours waits for its ACK.
    unacked: bool,
}

/// What a refresh says of its peer.
enum Verdict {
    /// It knows of the session.
    Known,
    /// It is asked again.
    Later,
    /// It will not have it, or is silent.
    Refused,
    /// It does not know the dialog.
    Lost,
}

impl Upkeep {
    /// The peer is to be told then where this call is.
    pub(super) fn tell_at(&mut self, at: Instant) {
        self.refresh = Some(Refresh::word(at));
    }

    /// The peer is to be asked then whether it is there (RFC 4028), unless it has to be told
    /// something before.
    fn ask_at(&mut self, at: Instant) {
        if !self.tells() {
            self.refresh = Some(Refresh::question(at));
        }
    }

    /// The same, when the session's time has come.
    fn ask_in_time(&mut self) {
        if let Some(at) = self.timer.and_then(|timer| timer.refresh_at()) {
            self.ask_at(at);
        }
    }

    /// Whether the peer is to be told where the call is.
    fn tells(&self) -> bool {
        self.refresh.is_some_and(|refresh| !refresh.asks)
    }

    fn is_due(&self, now: Instant) -> bool {
        self.refresh.is_some_and(|refresh| refresh.at <= now)
    }

    /// The peer has heard of us by something else, which has agreed on this timer.
    pub(super) fn agree(&mut self, timer: Option<SessionTimer>) {
        self.refresh = None;
        self.timer = timer;
    }

    /// The session begins now, with this timer.
    pub(super) fn begin(&mut self, timer: Option<SessionTimer>, now: Instant) {
        self.timer = timer;
        self.start(now);
    }

    /// The 2xx that agreed on a session timer was let out, or its refresh accepted.
    pub(super) fn start(&mut self, now: Instant) {
        self.timer = self.timer.map(|timer| timer.started(now));
        self.ask_in_time();
    }

    fn on_outcome(&mut self, heard: &Heard<'_>, now: Instant) -> Verdict {
        let Some(mut refresh) = self.refresh.take() else {
            return Verdict::Later;
        };
        let status = heard.status;
        // Whatever it says, it is there, and that is all that a timer of ours asks.
        let there = !matches!(status, 408 | 481);
        if let Some(timer) = self.timer.filter(|timer| timer.ours && there) {
            self.timer = Some(timer.started(now));
        }
        let wait = match status {
            200..=299 => {
                self.on_accepted(heard.response, now);
                return Verdict::Known;
            }
            422 if self.raise_interval(heard.response) => Duration::ZERO,
            491 => {
                let more = GLARE_STEP.saturating_mul(refresh.tries.saturating_sub(1).into());
                glare(heard.orientation, heard.chance).saturating_add(more)
            }
            500 | 503 => retry_after(heard.response),
            405 | 501 if !refresh.no_update => {
                refresh.no_update = true;
                Duration::ZERO
            }
            // It has not got our 2xx yet, and so does not know the dialog.
            481 if heard.unacked => UNKNOWN_YET,
            // RFC 3261 12.2.1.2.
            481 => return Verdict::Lost,
            // RFC 4028 10: the session ends if nothing is heard until then; a phone whose network
            // is away for a minute is no reason.
            408 if self.timer.is_some_and(|timer| timer.ours) => {
                self.ask_at(after(now, ASK_AGAIN));
                return Verdict::Refused;
            }
            // Told, or refused for good. One that had no answer ends nothing: the peer may be
            // behind something that lets only its own requests through.
            _ => {
                self.ask_in_time();
                return Verdict::Refused;
            }
        };
        if refresh.tries >= if status == 491 { GLARES_MAX } else { TRIES_MAX } {
            self.ask_in_time();
            return Verdict::Refused;
        }
        refresh.at = after(now, wait);
        self.refresh = Some(refresh);
        Verdict::Later
    }

    fn on_accepted(&mut self, response: Option<&Message>, now: Instant) {
        if let Some(timer) = self.timer {
            let accepted = response.and_then(|response| SessionTimer::accepted(response, now));
            self.timer = accepted.or(Some(timer).filter(|timer| timer.ours));
            self.start(now);
        }
    }

    /// RFC 4028 7.4: the peer wants a longer interval.
    fn raise_interval(&mut self, response: Option<&Message>) -> bool {
        let least = response.and_then(|response| response.header(HeaderName::MinSe));
        let least = least.and_then(|value| value.split(';').next()?.trim().parse().ok());
        match (&mut self.timer, least) {
            (Some(timer), Some(least)) if least > timer.interval => {
                timer.interval = least;
                true
            }
            _ => false,
        }
    }

    /// When nobody has refreshed for too long (RFC 4028 10).
    pub(super) fn gives_up(&self) -> Option<Instant> {
        self.timer.and_then(|timer| timer.gives_up())
    }

    /// `parting`: the session is being ended already.
    pub(super) fn next_deadline(&self, parting: bool) -> Option<Instant> {
        let refresh = self.refresh.map(|refresh| refresh.at);
        let session = self.gives_up().filter(|_| !parting);
        sooner(refresh, session)
    }

    /// Whether an image brings the same back: the question whether the peer is there, at its time.
    pub(super) fn is_as_planned(&self) -> bool {
        let planned = self.timer.and_then(|timer| timer.refresh_at());
        self.refresh == planned.map(Refresh::question)
    }

    pub(super) fn image(&self, now: Instant) -> Option<SessionTimer<Remaining>> {
        self.timer.map(|timer| timer.snapshot(now))
    }

    pub(super) fn restore(timer: Option<SessionTimer<Remaining>>, written: Instant) -> Self {
        let mut upkeep = Self {
            refresh: None,
            timer: timer.map(|timer| SessionTimer::restore(timer, written)),
        };
        upkeep.ask_in_time();
        upkeep
    }
}

impl Leg {
    /// The peer is to be told, at `at` or soon after, where this call is now.
    pub fn plan_refresh(&mut self, at: Instant) {
        let Life::Up(up) = &mut self.life else {
            return;
        };
        match &mut self.origin {
            Origin::Called | Origin::Dialled(_) => up.upkeep.tell_at(at),
            // A NOTIFY names our target as well.
            Origin::Subscribed(notifier) => {
                notifier.repeat();
                up.pace.at = Some(at);
            }
        }
    }

    /// The peer has been given an address that is dead, and this call is at `way` now.
    pub fn on_moved(&mut self, way: &Flow) {
        if self.dialog.stage == Stage::Early {
            self.dialog.set_contact(way);
            // SIP.md S1.1: the ACK of an INVITE that is waited for leaves by here.
            self.clients.go_by(way, ClientTx::is_open_invite);
            let contact = &self.dialog.contact;
            self.provisionals
                .rewrite(|bytes| with_contact(bytes, contact));
        } else if let Life::Up(up) = &mut self.life {
            up.unacked.on_moved(&contact_value(way, self.dialog.secure));
        }
    }

    /// Whether a refresh is due and nothing stands in its way.
    #[must_use]
    pub fn owes_refresh(&self, now: Instant) -> bool {
        let due = |up: &Underway| up.upkeep.is_due(now) && self.is_quiet(up);
        self.up().is_some_and(due)
    }

    /// RFC 3261 14.1, RFC 3311 5.1: no offer while another is open, no re-INVITE before the ACK.
    fn is_quiet(&self, up: &Underway) -> bool {
        let theirs = self.servers.owes_answer();
        let ours = |client: &ClientTx| client.is_open() || client.owes_ack();
        let ours = self.clients.iter().any(ours);
        let no_update = up.upkeep.refresh.is_some_and(|refresh| refresh.no_update);
        let may_update = self.allows(&Method::Update) && !no_update;
        // An ACK that goes to a dead address goes there until the peer is told another.
        let told = !self.is_unacked() || (up.unacked.is_astray() && may_update);
        self.dialog.stage == Stage::Confirmed && told && !theirs && !ours
    }

    /// Whether the peer is to be told where the call is.
    #[must_use]
    pub fn has_refresh(&self) -> bool {
        let up = self.up();
        up.is_some_and(|up| up.upkeep.tells() || up.pace.at.is_some())
    }

    /// Whether a refresh is under way.
    #[must_use]
    pub fn is_refreshing(&self) -> bool {
        self.clients.has_open_refresh()
    }

    /// A refresh that is due but can't go looks again later.
    pub(super) fn put_off_refresh(&mut self, now: Instant) {
        let due = |up: &Underway| up.upkeep.is_due(now) && !self.is_quiet(up);
        if self.up().is_some_and(due) {
            self.delay_refresh(after(now, LOOK_AGAIN));
        }
    }

    /// A refresh that is due waits for something outside.
    pub fn delay_refresh(&mut self, at: Instant) {
        if let Life::Up(up) = &mut self.life
            && let Some(refresh) = &mut up.upkeep.refresh
        {
            refresh.at = at;
        }
    }

    /// Sends the refresh that is due.
    ///
    /// # Errors
    /// [`CallError`] if it can't be written; it is then given up.
    pub fn send_refresh(&mut self, egress: Egress, now: Instant) -> Result<(), CallError> {
        let Life::Up(up) = &mut self.life else {
            return Ok(());
        };
        let Some(refresh) = up.upkeep.refresh.take() else {
            return Ok(());
        };
        let fields: Vec<(String, String)> = up.upkeep.timer.iter().flat_map(timer_fields).collect();
        let agreed = &self.dialog.session.local;
        let local = self.negotiation.unsettled().unwrap_or(agreed).clone();
        let does = self.dialog.is_moved_by_update() || local.is_empty();
        let update = does && self.allows(&Method::Update) && !refresh.no_update;
        let mut requests = self.requests();
        let sent = if update {
            requests.write(Method::Update, &fields, None, egress, Purpose::Refresh)
        } else if local.is_empty() {
            self.is_not_known();
            return Ok(()); // without a description to repeat there is nothing harmless to say
        } else {
            let body = Some(("application/sdp", local.as_ref()));
            requests.write(Method::Invite, &fields, body, egress, Purpose::Refresh)
        };
        if let Err(error) = sent {
            self.is_not_known();
            return Err(error);
        }
        if let Life::Up(up) = &mut self.life {
            // While it is under way its own response says what comes of it.
            up.upkeep.refresh = Some(Refresh {
                at: after(now, Duration::from_secs(64)),
                tries: refresh.tries.saturating_add(1),
                ..refresh
            });
        }
        Ok(())
    }

    /// Whether the peer takes a request of this method, by what it said last. Where it said nothing
    /// it may know all of RFC 3261 and what is as old, which UPDATE is not (RFC 3311 4).
    #[must_use]
    pub fn allows(&self, method: &Method) -> bool {
        match self.dialog.peer_allow.as_deref() {
            Some(allow) => allow.split(',').any(|one| one.trim() == method.as_str()),
            None => *method != Method::Update,
        }
    }

    /// What became of a refresh.
    pub(super) fn refreshed(
        &mut self,
        id: OwnRequestId,
        status: u16,
        response: Option<&Message>,
        now: Instant,
    ) {
        let branch = self.clients.find(id).map(|client| &client.key.branch);
        let heard = Heard {
            status,
            response,
            orientation: self.dialog.orientation,
            chance: branch.map_or(0, |branch| chance_of(branch)),
            unacked: self.is_unacked(),
        };
        let Life::Up(up) = &mut self.life else {
            return;
        };
        if status == 491 && up.upkeep.refresh.is_some() {
            // It may wait for an ACK, and ask for it at an address that is dead.
            self.clients.repeat_ack(&mut self.out);
        }
        match up.upkeep.on_outcome(&heard, now) {
            Verdict::Known => up.unacked.is_known(),
            Verdict::Later => {}
            Verdict::Refused => self.is_not_known(),
            Verdict::Lost => self.lose(),
        }
    }

    /// A refresh has come to nothing.
    fn is_not_known(&mut self) {
        if let Life::Up(up) = &mut self.life
            && up.unacked.is_not_known()
        {
            up.parting.miss_ack();
            self.out.change();
        }
    }

    /// RFC 4028 10: nobody has refreshed, so the session is ended.
    pub(super) fn on_session_timeout(&mut self, now: Instant) {
        if let Life::Up(up) = &mut self.life
            && !up.parting.is_wanted()
            && up.upkeep.gives_up().is_some_and(|at| at <= now)
        {
            if let Some(timer) = up.upkeep.timer.as_mut().filter(|timer| timer.ours)
                && Self::takes_reprieve(self.stranded.as_deref_mut())
            {
                return timer.run_out();
            }
            up.parting.miss_refresh();
            self.out.change();
        }
    }

    /// Whether a refresh of the session was due while the call had no owner.
    #[must_use]
    pub fn is_session_overdue(&self, now: Instant) -> bool {
        let timer = self.up().and_then(|up| up.upkeep.timer);
        let at = timer.and_then(|timer| timer.refresh_at());
        at.is_some_and(|at| at <= now)
    }
}

/// What a refresh says of the session timer (RFC 4028 7.4).
fn timer_fields(timer: &SessionTimer) -> Vec<(String, String)> {
    vec![
        ("Session-Expires".to_owned(), timer.in_request()),
        ("Min-SE".to_owned(), MIN_SE.to_string()),
    ]
}

/// RFC 3261 14.1: who made the Call-ID waits 2.1 to 4 s, the other 0 to 2 s, in steps of 10 ms.
fn glare(orientation: Orientation, chance: u64) -> Duration {
    let steps = match orientation {
        Orientation::Uac => (chance % 191).saturating_add(210),
        Orientation::Uas => chance % 201,
    };
    Duration::from_millis(steps.saturating_mul(10))
}

/// RFC 3261 20.33, between one and thirty seconds.
fn retry_after(response: Option<&Message>) -> Duration {
    let value = response.and_then(|response| response.header(HeaderName::RetryAfter));
    let digits = |value: &str| {
        let end = value.find(|c: char| !c.is_ascii_digit());
        value.get(..end.unwrap_or(value.len()))?.parse().ok()
    };
    let seconds: u64 = value.and_then(digits).unwrap_or(2);
    Duration::from_secs(seconds.clamp(1, 30))
}

#[cfg(test)]
mod tests {
    use super::*;

    // Goal: after a 491 the sides do not meet again (RFC 3261 14.1). Method: every chance of both
    // sides.
    #[test]
    fn glare_is_2_1_to_4_s_for_the_owner_and_up_to_2_s_for_the_other() {
        for chance in 0..1_000 {
            let (owner, other) = (
                glare(Orientation::Uac, chance).as_millis(),
                glare(Orientation::Uas, chance).as_millis(),
            );
            assert!((2_100..=4_000).contains(&owner) && owner % 10 == 0);
            assert!(other <= 2_000 && other % 10 == 0);
        }
    }
}
