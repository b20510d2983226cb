//! The `dial` command: tries targets in order, and forks to all bindings of a registered user,
//! until one answers. Each INVITE has its own media line, so a WebRTC client and a desk phone can
//! ring together.

use std::time::Duration;

use callring_app::{
    Binding, Call, Callee, Dial, EndCause, HangupOptions, Leg, LegId, Reply, Task, TaskId,
};
use serde::{Deserialize, Serialize};

use super::commands;
use crate::common::{Ms, is_due, ms};
use crate::dialler::forking::{ForkDialler, ForkDriver, ForkTimer, Forking, ForkingEnd};
use crate::dialler::{is_better, resolve_local, take_target};
use crate::media::commands::{LineId, MediaProfile};
use crate::media::line_session::LineSession;
use crate::media::profile::is_websocket;
use crate::redial::Redial;

const RING_DEFAULT: Ms = 60_000;
/// How often a server is redialled because the call's owner failed while it was ringing.
const REDIALS_MAX: u8 = 8;

/// One outgoing INVITE.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Fork {
    pub(super) line: LineId,
    pub(super) profile: MediaProfile,
    /// `None` while the INVITE waits for its SDP offer.
    pub(super) leg: Option<LegId>,
    pub(super) binding: Option<Binding>,
}

/// The deadlines while a registered user is dialled. Only earlier releases read the lists.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
struct BindingLookup {
    /// The devices that were dialled, and those that were sent a push notification.
    called: Vec<u64>,
    woken: Vec<u64>,
    /// The bindings that were unreachable.
    gone: Vec<u64>,
    poll: Ms,
    until: Ms,
}

/// The fields of [`Dialing`] that are stored after the original layout of the call's state.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct DialingExtension {
    /// Set while a registered user is dialled.
    forking: Option<Forking<LineId>>,
    probe: Option<Ms>,
    /// Whether `status` is the response of one of the user's phones.
    has_failure: bool,
}

/// What a [`Dialing`] needs of its call during one event.
pub(super) struct DialContext<'c, 'a> {
    pub(super) call: &'c mut Call<'a, ()>,
    pub(super) now: Ms,
    /// The first of the party's task IDs for push notifications.
    pub(super) push_task: TaskId,
}

/// Drives [`Forking`] for one party. Each fork is a media line, whose leg is started later.
struct Driver<'d, 'c, 'a, Lines> {
    dialing: &'d mut Dialing,
    cx: &'d mut DialContext<'c, 'a>,
    /// Issues the lines, if forks can be added.
    lines: Lines,
}

impl<Lines> ForkDriver<LineId> for Driver<'_, '_, '_, Lines> {
    fn leg(&self, fork: LineId) -> Option<&Leg> {
        let fork = self.dialing.forks.iter().find(|one| one.line == fork)?;
        self.cx.call.context().legs.leg(fork.leg?)
    }

    fn cancel(&mut self, fork: LineId, options: HangupOptions) {
        if let Some(leg) = self.dialing.take_fork(fork).and_then(|one| one.leg) {
            self.cx.call.at(leg).hang_up_with(options);
        }
    }

    fn look_up(&mut self, user: &str) {
        self.cx.call.look_up_bindings(user);
    }

    fn push(&mut self, number: TaskId, task: Task) {
        self.cx.call.run_task(self.cx.push_task + number, task);
    }

    fn set_timer(&mut self, timer: ForkTimer, after: Duration) {
        let (at, lookup) = (self.cx.now + ms(after), &mut self.dialing.lookup);
        match timer {
            ForkTimer::Probe => self.dialing.ext.probe = Some(at),
            ForkTimer::Poll => lookup.get_or_insert_default().poll = at,
            ForkTimer::Ring => lookup.get_or_insert_default().until = at,
        }
    }

    fn best_failure(&self) -> Option<u16> {
        self.dialing.ext.has_failure.then_some(self.dialing.status)
    }

    fn record_failure(&mut self, failure: Reply) {
        if is_better(failure.status, self.best_failure()) {
            (self.dialing.status, self.dialing.ext.has_failure) = (failure.status, true);
        }
    }
}

impl ForkDialler<LineId> for Driver<'_, '_, '_, &mut LineSession> {
    fn dial(&mut self, binding: &Binding, _: bool) -> Option<LineId> {
        let line = self.lines.new_line();
        self.dialing.add_fork(line, Some(binding));
        let lookup = self.dialing.lookup.get_or_insert_default();
        lookup.called.retain(|one| *one != binding.phone);
        lookup.called.push(binding.phone);
        Some(line)
    }
}

/// The state of a party that is being dialled.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct Dialing {
    pub(super) target: String,
    untried: Vec<String>,
    pub(super) from: Option<String>,
    headers: Vec<(String, String)>,
    profile: Option<MediaProfile>,
    ring_ms: Ms,
    pub(super) forks: Vec<Fork>,
    lookup: Option<BindingLookup>,
    /// The status code with which the current target has failed.
    pub(super) status: u16,
    redials: u8,
    #[serde(skip)]
    pub(super) ext: DialingExtension,
}

/// What is kept of a `dial` command whose party is redialled if its server is lost.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct PartyRedial {
    pub(super) schedule: Redial,
    /// When the next attempt is due.
    pub(super) wait: Option<Ms>,
    pub(super) from_name: Option<String>,
    from: Option<String>,
    headers: Vec<(String, String)>,
    profile: Option<MediaProfile>,
}

impl PartyRedial {
    pub(super) fn of(dial: &commands::Dial) -> Option<Self> {
        (dial.on_lost == Some(commands::OnLost::Redial)).then(|| Self {
            schedule: Redial::new(dial.to.0.clone()),
            wait: None,
            from_name: dial.from_name.clone(),
            from: dial.from.clone(),
            headers: dial.headers.0.clone(),
            profile: dial.media,
        })
    }
}

impl Dialing {
    /// Creates the state of a redial, which adds its targets one at a time.
    pub(super) fn for_redial(redial: &PartyRedial) -> Self {
        Self {
            from: redial.from.clone(),
            headers: redial.headers.clone(),
            profile: redial.profile,
            status: 503,
            ..Self::default()
        }
    }

    pub(super) fn add_target(&mut self, target: String) {
        self.untried.push(target);
    }

    pub(super) fn drop_targets(&mut self) {
        self.untried.clear();
    }

    pub(super) fn new(dial: commands::Dial) -> Self {
        Self {
            status: if dial.to.0.is_empty() { 404 } else { 0 },
            untried: dial.to.0,
            from: dial.from,
            headers: dial.headers.0,
            profile: dial.media,
            ring_ms: dial.ring_s.map_or(RING_DEFAULT, |seconds| seconds.0),
            ..Self::default()
        }
    }

    /// Returns whether the current target has failed, or none has been tried yet.
    pub(super) fn needs_target(&self) -> bool {
        self.forks.is_empty() && self.lookup.is_none()
    }

    /// Makes the next target the current one. Returns false if none is left.
    pub(super) fn next_target(&mut self, call: &Call<'_, ()>) -> bool {
        let Some(target) = take_target(call, &mut self.untried) else {
            return false;
        };
        self.target = resolve_local(call, target);
        (self.status, self.redials) = (480, 0);
        true
    }

    /// Sets the extension of a decoded state. An earlier release writes none, and has dialled all
    /// bindings at once.
    pub(super) fn restore(&mut self, extension: Option<DialingExtension>) {
        self.ext = extension.unwrap_or_default();
        let callee = Callee::of(&self.target).filter(|_| self.lookup.is_some());
        if let Some(callee) = callee.filter(|_| self.ext.forking.is_none()) {
            let forks = self.forks.iter();
            let forks = forks.filter_map(|one| Some((one.line, one.binding.as_ref()?)));
            self.ext.forking = Some(Forking::resume(callee.user, forks));
        }
    }

    /// Adds a fork for the current target, or looks up its bindings if it is a registered user.
    pub(super) fn start(&mut self, cx: &mut DialContext<'_, '_>, engine: &mut LineSession) {
        let Some(user) = Callee::of(&self.target).map(|one| one.user.to_owned()) else {
            return self.add_fork(engine.new_line(), None);
        };
        let ring = Duration::from_millis(self.ring_ms);
        let (dialing, lines) = (&mut *self, ());
        self.ext.forking = Some(Forking::start(
            &mut Driver { dialing, cx, lines },
            &user,
            ring,
        ));
    }

    /// Runs a step of the forking, if a registered user is being dialled.
    fn step<'c, 'a, L>(
        &mut self,
        cx: &mut DialContext<'c, 'a>,
        lines: L,
        step: impl FnOnce(&mut Forking<LineId>, &mut Driver<'_, 'c, 'a, L>) -> Option<ForkingEnd>,
    ) {
        let Some(mut forking) = self.ext.forking.take() else {
            return;
        };
        let dialing = &mut *self;
        match step(&mut forking, &mut Driver { dialing, cx, lines }) {
            Some(_) => (self.lookup, self.ext) = Default::default(),
            None => self.ext.forking = Some(forking),
        }
    }

    /// Returns a fork's INVITE, with the options of the `dial` command and without addresses.
    pub(super) fn invite(&self, fork: &Fork, server: &str) -> Dial {
        let is_direct = self.ext.forking.iter().any(|one| one.is_direct(fork.line));
        let dial = match &fork.binding {
            Some(binding) if is_direct => Dial::new(&binding.uri, ""),
            Some(binding) => Dial::to_phone(binding, ""),
            None => Dial::new(server, ""),
        };
        // Waking takes longer than the failover timeout.
        let sleeps = fork.binding.iter().any(|one| one.wake.is_some());
        Dial {
            headers: self.headers.clone(),
            ring_timeout: Duration::from_millis(self.ring_ms),
            others: !self.untried.is_empty() && !sleeps,
            ..dial
        }
    }

    pub(super) fn deadline(&self) -> Option<Ms> {
        let lookup = self.lookup.as_ref()?;
        Some(
            lookup
                .poll
                .min(lookup.until)
                .min(self.ext.probe.unwrap_or(Ms::MAX)),
        )
    }

    fn add_fork(&mut self, line: LineId, binding: Option<&Binding>) {
        let is_browser = binding.is_some_and(|one| is_websocket(Some(&one.flow), &one.uri));
        let default_profile = [MediaProfile::Rtp, MediaProfile::Webrtc][usize::from(is_browser)];
        self.forks.push(Fork {
            line,
            profile: self.profile.unwrap_or(default_profile),
            leg: None,
            binding: binding.cloned(),
        });
    }

    pub(super) fn take_fork(&mut self, line: LineId) -> Option<Fork> {
        let at = self.forks.iter().position(|fork| fork.line == line)?;
        Some(self.forks.remove(at))
    }

    pub(super) fn on_bindings(
        &mut self,
        cx: &mut DialContext<'_, '_>,
        engine: &mut LineSession,
        user: (&str, bool),
        bindings: &[Binding],
    ) {
        let target = self.target.clone();
        self.step(cx, engine, |one, driver| {
            one.on_bindings(driver, &target, user, bindings)
        });
    }

    pub(super) fn on_timer(&mut self, cx: &mut DialContext<'_, '_>) {
        let timer = match &self.lookup {
            Some(lookup) if lookup.until <= cx.now => ForkTimer::Ring,
            Some(lookup) if lookup.poll <= cx.now => ForkTimer::Poll,
            _ if is_due(&mut self.ext.probe, cx.now) => ForkTimer::Probe,
            _ => return,
        };
        self.step(cx, (), |forking, driver| forking.on_timer(driver, timer));
    }

    pub(super) fn on_push_failed(&mut self, number: TaskId) {
        if let Some(forking) = &mut self.ext.forking {
            forking.on_push_failed(number);
        }
    }

    pub(super) fn cancel(&mut self, call: &mut Call<'_, ()>, options: &HangupOptions) {
        (self.lookup, self.ext) = Default::default();
        for leg in self.forks.drain(..).filter_map(|fork| fork.leg) {
            call.at(leg).hang_up_with(options.clone());
        }
    }

    /// Handles a fork that was rejected or, without a `status`, has timed out.
    pub(super) fn on_fork_failed(
        &mut self,
        cx: &mut DialContext<'_, '_>,
        line: LineId,
        status: Option<u16>,
    ) {
        if self.take_fork(line).is_some() && self.ext.forking.is_none() {
            self.status = status.unwrap_or(408);
        }
        self.step(cx, (), |one, driver| {
            one.on_failed(driver, line, status.map(Reply::new))
        });
    }

    /// Handles a fork that ended without a final response.
    pub(super) fn on_fork_ended(
        &mut self,
        cx: &mut DialContext<'_, '_>,
        (line, cause): (LineId, EndCause),
        engine: &mut LineSession,
    ) {
        self.take_fork(line);
        if self.ext.forking.is_some() {
            return self.step(cx, (), |forking, driver| {
                forking.on_ended(driver, line, cause);
                None
            });
        }
        (self.status, self.redials) = (503, self.redials.saturating_add(1)); // RFC 3261 8.1.3.1
        if cause == EndCause::Lost && self.redials <= REDIALS_MAX {
            self.add_fork(engine.new_line(), None);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lookup_of_an_earlier_release_becomes_a_forking() {
        let mut dialing = Dialing {
            target: "registered:b@example.com".to_owned(),
            ..Dialing::default()
        };
        dialing.restore(None);
        assert_eq!(dialing.ext.forking, None);
        dialing.lookup = Some(BindingLookup::default());
        dialing.restore(None);
        assert_eq!(
            dialing.ext.forking,
            Some(Forking::resume("b@example.com", []))
        );
    }
}
