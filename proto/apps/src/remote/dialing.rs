//! The `dial` command: tries targets in order, and forks to all bindings of a registered user,
//! until one answers. Each INVITE has its own line, so a WebRTC client and a desk phone can ring
//! together.
//!
//! A [`Fork`] is one INVITE, also when the target is a server and there is only one. It is created
//! without a leg, because the media engine must first write its offer. `setup` then sends the
//! INVITE. A target has failed once it has no fork left and no lookup of bindings is running.

use std::time::Duration;

use callring_app::{
    Binding, Call, Callee, Dial, EndCause, HangupOptions, Leg, LegId, Reply, Task, TaskId,
};
use serde::{Deserialize, Serialize};

use super::commands;
use crate::common::{Ms, clear_if_due, ms};
use crate::media::commands::{LineId, MediaProfile};
use crate::media::line_session::LineSession;
use crate::media::profile::is_websocket;
use crate::redial::Redial;
use crate::routing::Router;
use crate::routing::dialler::forking::{
    ForkDialler, ForkDriver, ForkPath, ForkTimer, Forking, ForkingEnd, UserBindings,
};
use crate::routing::dialler::ringing::{RING_MAX, is_network_failure, is_same_callee};
use crate::routing::dialler::{is_better, is_last_resort, resolve_local, take_target};

const RING_DEFAULT: Ms = 60_000;
/// How often a server is dialled again because the call's owner failed while it was ringing.
const TAKEOVER_RETRIES_MAX: u8 = 8;

/// An outgoing INVITE that has no final response yet. It has a line of its own.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Fork {
    pub(crate) line: LineId,
    pub(super) profile: MediaProfile,
    /// `None` while the INVITE waits for its SDP offer.
    pub(super) leg: Option<LegId>,
    /// The binding that it rings, if the target is a registered user.
    pub(crate) binding: Option<Binding>,
}

/// The deadlines while a registered user is dialled. The three lists are only stored, because the
/// layout has them.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct BindingLookup {
    /// The devices that were dialled.
    called: Vec<u64>,
    /// The devices that were sent a push notification.
    woken: Vec<u64>,
    /// The bindings that were unreachable.
    gone: Vec<u64>,
    /// When the bindings are looked up again.
    poll: Ms,
    /// When the ring timeout expires.
    until: Ms,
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
    /// The session that issues media lines. It is `()` in steps that cannot add a fork.
    lines: Lines,
}

impl<Lines> ForkDriver<LineId> for Driver<'_, '_, '_, Lines> {
    fn leg(&self, line: LineId) -> Option<&Leg> {
        let fork = self.dialing.forks.iter().find(|fork| fork.line == line)?;
        self.cx.call.context().legs.leg(fork.leg?)
    }

    fn cancel(&mut self, line: LineId, options: HangupOptions) {
        if let Some(leg) = self.dialing.take_fork(line).and_then(|fork| fork.leg) {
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
        let deadline = self.cx.now + ms(after);
        let lookup = &mut self.dialing.lookup;
        match timer {
            ForkTimer::Probe => self.dialing.probe_at = Some(deadline),
            ForkTimer::Poll => lookup.get_or_insert_default().poll = deadline,
            ForkTimer::Ring => lookup.get_or_insert_default().until = deadline,
        }
    }

    fn best_failure(&self) -> Option<u16> {
        self.dialing.has_failure.then_some(self.dialing.status)
    }

    fn record_failure(&mut self, failure: Reply) {
        if is_better(failure.status, self.best_failure()) {
            self.dialing.status = failure.status;
            self.dialing.has_failure = true;
        }
    }
}

impl ForkDialler<LineId> for Driver<'_, '_, '_, &mut LineSession> {
    fn dial(&mut self, binding: &Binding, _: ForkPath) -> Option<LineId> {
        let line = self.lines.new_line();
        self.dialing.add_fork(line, Some(binding));

        let lookup = self.dialing.lookup.get_or_insert_default();
        lookup.called.retain(|phone| *phone != binding.phone);
        lookup.called.push(binding.phone);

        Some(line)
    }
}

/// The state of a party that is being dialled. `stored::remote` defines how it is stored.
#[derive(Clone, Debug, Default)]
pub(crate) struct Dialing {
    /// See [`is_last_resort`]. It is not stored.
    pub(crate) is_last_resort: bool,
    /// The current target. It is empty until the first is tried.
    pub(crate) target: String,
    /// The remaining targets, in order.
    pub(crate) untried: Vec<String>,
    pub(crate) from: Option<String>,
    pub(crate) headers: Vec<(String, String)>,
    /// The media profile that the command requires. By default it follows each fork's transport.
    pub(crate) profile: Option<MediaProfile>,
    pub(crate) ring_ms: Ms,
    pub(crate) forks: Vec<Fork>,
    /// Set while a registered user is dialled.
    pub(crate) forking: Option<Forking<LineId>>,
    /// The deadlines of `forking`.
    pub(crate) lookup: Option<BindingLookup>,
    /// When the [`ForkTimer::Probe`] of `forking` fires.
    pub(crate) probe_at: Option<Ms>,
    /// The status code with which the current target has failed.
    pub(crate) status: u16,
    /// Whether `status` is the response of one of the user's UAs.
    pub(crate) has_failure: bool,
    /// How many INVITEs to the current target have ended without a final response.
    pub(crate) takeover_retries: u8,
    /// Whether the current target has sent a provisional response other than 100.
    pub(crate) has_rung: bool,
    pub(crate) is_emergency: bool,
}

/// What is kept of a `dial` command whose party is redialled if its server is lost.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct PartyRedial {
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
        let ring_ms = if dial.is_emergency {
            ms(RING_MAX)
        } else {
            dial.ring_s.map_or(RING_DEFAULT, |seconds| seconds.0)
        };

        Self {
            // The list is empty if no route has matched any of the dialled numbers.
            status: if dial.to.0.is_empty() { 404 } else { 0 },
            untried: dial.to.0,
            from: dial.from,
            headers: dial.headers.0,
            profile: dial.media,
            ring_ms,
            is_emergency: dial.is_emergency,
            ..Self::default()
        }
    }

    /// Returns whether the current target has failed, or none has been tried yet.
    pub(super) fn needs_target(&self) -> bool {
        self.forks.is_empty() && self.lookup.is_none()
    }

    /// Makes the next target the current one, and returns it as it was dialled.
    pub(super) fn next_target(
        &mut self,
        call: &Call<'_, ()>,
        router: &dyn Router,
    ) -> Option<String> {
        let has_rung = std::mem::take(&mut self.has_rung);
        if has_rung && !self.is_emergency && !is_network_failure(self.status) {
            self.untried
                .retain(|target| !is_same_callee(router, &self.target, target));
        }
        let target = take_target(call, &mut self.untried)?;

        let failure = (self.status != 0).then_some(self.status);
        self.is_last_resort = is_last_resort(call, &target, failure);
        self.target = resolve_local(call, target.clone());
        self.status = 480;
        self.takeover_retries = 0;
        Some(target)
    }

    /// Adds a fork for the current target, or looks up its bindings if it is a registered user.
    pub(super) fn start(&mut self, cx: &mut DialContext<'_, '_>, engine: &mut LineSession) {
        let Some(user) = Callee::of(&self.target).map(|callee| callee.user.to_owned()) else {
            return self.add_fork(engine.new_line(), None);
        };

        let ring_timeout = Duration::from_millis(self.ring_ms);
        let mut driver = Driver {
            dialing: self,
            cx,
            lines: (),
        };
        let forking = Forking::start(&mut driver, &user, ring_timeout);
        self.forking = Some(forking);
    }

    /// Runs a step of the forking, if a registered user is being dialled.
    fn step<'c, 'a, L>(
        &mut self,
        cx: &mut DialContext<'c, 'a>,
        lines: L,
        step: impl FnOnce(&mut Forking<LineId>, &mut Driver<'_, 'c, 'a, L>) -> Option<ForkingEnd>,
    ) {
        let Some(mut forking) = self.forking.take() else {
            return;
        };

        let mut driver = Driver {
            dialing: self,
            cx,
            lines,
        };
        match step(&mut forking, &mut driver) {
            Some(_) => self.end_forking(),
            None => self.forking = Some(forking),
        }
    }

    fn end_forking(&mut self) {
        self.forking = None;
        self.lookup = None;
        self.probe_at = None;
        self.has_failure = false;
    }

    /// Returns a fork's INVITE, with the options of the `dial` command and without addresses.
    pub(super) fn invite(&self, fork: &Fork, server: &str) -> Dial {
        let is_direct = self
            .forking
            .iter()
            .any(|forking| forking.is_direct(fork.line));
        let dial = match &fork.binding {
            Some(binding) if is_direct => Dial::new(&binding.uri, ""),
            Some(binding) => Dial::to_phone(binding, ""),
            None => Dial::new(server, ""),
        };

        // `others` makes the core give up on a silent target early, in favour of the next one.
        // Waking a UA by push notification (`wake`) takes longer than that timeout.
        let needs_push = fork.binding.iter().any(|binding| binding.wake.is_some());

        Dial {
            headers: self.headers.clone(),
            ring_timeout: Duration::from_millis(self.ring_ms),
            has_alternative: (!self.untried.is_empty() || self.is_last_resort) && !needs_push,
            ..dial
        }
    }

    pub(super) fn deadline(&self) -> Option<Ms> {
        let lookup = self.lookup.as_ref()?;
        let probe_at = self.probe_at.unwrap_or(Ms::MAX);
        Some(lookup.poll.min(lookup.until).min(probe_at))
    }

    fn add_fork(&mut self, line: LineId, binding: Option<&Binding>) {
        let is_browser =
            binding.is_some_and(|binding| is_websocket(Some(&binding.flow), &binding.uri));
        let default_profile = if is_browser {
            MediaProfile::Webrtc
        } else {
            MediaProfile::Rtp
        };

        self.forks.push(Fork {
            line,
            profile: self.profile.unwrap_or(default_profile),
            leg: None,
            binding: binding.cloned(),
        });
    }

    pub(super) fn take_fork(&mut self, line: LineId) -> Option<Fork> {
        let index = self.forks.iter().position(|fork| fork.line == line)?;
        Some(self.forks.remove(index))
    }

    pub(super) fn on_bindings(
        &mut self,
        cx: &mut DialContext<'_, '_>,
        engine: &mut LineSession,
        lookup: UserBindings<'_>,
    ) {
        let target = self.target.clone();
        self.step(cx, engine, |forking, driver| {
            forking.on_bindings(driver, &target, lookup)
        });
    }

    pub(super) fn on_timer(&mut self, cx: &mut DialContext<'_, '_>) {
        let timer = match &self.lookup {
            Some(lookup) if lookup.until <= cx.now => ForkTimer::Ring,
            Some(lookup) if lookup.poll <= cx.now => ForkTimer::Poll,
            _ if clear_if_due(&mut self.probe_at, cx.now) => ForkTimer::Probe,
            _ => return,
        };

        self.step(cx, (), |forking, driver| forking.on_timer(driver, timer));
    }

    pub(super) fn on_push_failed(&mut self, number: TaskId) {
        if let Some(forking) = &mut self.forking {
            forking.on_push_failed(number);
        }
    }

    pub(super) fn cancel(&mut self, call: &mut Call<'_, ()>, options: &HangupOptions) {
        self.end_forking();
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
        if self.take_fork(line).is_some() && self.forking.is_none() {
            self.status = status.unwrap_or(408);
        }

        self.step(cx, (), |forking, driver| {
            forking.on_failed(driver, line, status.map(Reply::new))
        });
    }

    /// Handles a fork that ended without a final response.
    pub(super) fn on_fork_ended(
        &mut self,
        cx: &mut DialContext<'_, '_>,
        line: LineId,
        cause: EndCause,
        engine: &mut LineSession,
    ) {
        self.take_fork(line);
        if self.forking.is_some() {
            return self.step(cx, (), |forking, driver| {
                forking.on_ended(driver, line, cause);
                None
            });
        }

        // RFC 3261 8.1.3.1: a transport error counts as a 503.
        self.status = 503;
        self.takeover_retries = self.takeover_retries.saturating_add(1);
        // `Lost` means that the member which sent the INVITE has failed, so dial the server again.
        if cause == EndCause::Lost && self.takeover_retries <= TAKEOVER_RETRIES_MAX {
            self.add_fork(engine.new_line(), None);
        }
    }
}
