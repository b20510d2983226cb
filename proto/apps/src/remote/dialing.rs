//! The `dial` command: tries targets in order, and forks to all bindings of a registered user,
//! until one answers. Each INVITE has its own media line, so a WebRTC client and a desk phone can
//! ring together.

use std::time::Duration;

use callring_app::{Binding, Call, Callee, Dial, EndCause, HangupOptions, LegId};
use serde::{Deserialize, Serialize};

use super::commands;
use super::task_payloads::PUSH_TASK;
use crate::common::{Ms, best_target, resolve_local};
use crate::media::commands::{LineId, MediaProfile};
use crate::media::line_session::LineSession;
use crate::media::profile::is_websocket;
use crate::redial::Redial;

const RING_DEFAULT: Ms = 60_000;
/// The interval at which a user's bindings are polled. The member that held a query may have
/// failed.
const POLL_INTERVAL: Ms = 2_000;
/// The maximum number of bindings of one user that are dialled.
const BINDINGS_MAX: usize = 8;
/// How often a target is redialled because an owner or a connection failed while it was ringing.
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

/// The lookup of a registered user's bindings while the user is dialled.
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
    /// The status code of the last failure.
    pub(super) status: u16,
    redials: u8,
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

    pub(super) fn new(dial: commands::Dial) -> Self {
        Self {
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
        if self.untried.is_empty() {
            return false;
        }
        let target = self.untried.remove(best_target(call, &self.untried));
        self.target = resolve_local(call, target);
        (self.status, self.redials) = (480, 0);
        true
    }

    /// Adds a fork for the current target, or looks up its bindings if it is a registered user.
    pub(super) fn start(&mut self, call: &mut Call<'_, ()>, engine: &mut LineSession, now: Ms) {
        let Some(callee) = Callee::of(&self.target) else {
            return self.add_fork(engine.new_line(), None);
        };
        call.look_up_bindings(callee.user);
        self.lookup = Some(BindingLookup {
            poll: now + POLL_INTERVAL,
            until: now + self.ring_ms,
            ..BindingLookup::default()
        });
    }

    /// Adds the options of the `dial` command to an INVITE.
    pub(super) fn complete(&self, dial: Dial) -> Dial {
        Dial {
            headers: self.headers.clone(),
            ring_timeout: Duration::from_millis(self.ring_ms),
            others: !self.untried.is_empty(),
            ..dial
        }
    }

    pub(super) fn deadline(&self) -> Option<Ms> {
        self.lookup.as_ref().map(|one| one.poll.min(one.until))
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

    /// Dials the reachable bindings. Unreachable ones get a push notification and are waited for.
    pub(super) fn on_bindings(
        &mut self,
        call: &mut Call<'_, ()>,
        engine: &mut LineSession,
        (user, is_user): (&str, bool),
        bindings: &[Binding],
    ) {
        let target = self.target.clone();
        let Some(callee) = Callee::of(&target).filter(|one| one.user == user) else {
            return;
        };
        let Some(mut lookup) = self.lookup.take() else {
            return;
        };
        let mut waits = bindings.is_empty() && !lookup.woken.is_empty();
        for (task, binding) in (PUSH_TASK..).zip(bindings).take(BINDINGS_MAX) {
            if !callee.means(binding) || lookup.called.contains(&binding.phone) {
                continue;
            }
            let is_reachable = binding.is_there && !lookup.gone.contains(&binding.id);
            waits |= !is_reachable;
            if is_reachable && lookup.called.len() < BINDINGS_MAX {
                lookup.called.push(binding.phone);
                self.add_fork(engine.new_line(), Some(binding));
            } else if let Some(push) = &binding.wake
                && !lookup.woken.contains(&binding.phone)
                && lookup.woken.len() < BINDINGS_MAX
            {
                lookup.woken.push(binding.phone);
                call.run_task(task, push.clone());
            }
        }
        if bindings.is_empty() && !is_user {
            self.status = 404;
        }
        self.lookup = (waits || !self.forks.is_empty()).then_some(lookup);
    }

    pub(super) fn on_timer(&mut self, call: &mut Call<'_, ()>, now: Ms) {
        match (&mut self.lookup, Callee::of(&self.target)) {
            (Some(lookup), _) if lookup.until <= now => {
                self.status = if self.forks.is_empty() { 480 } else { 408 };
                self.cancel(call, &HangupOptions::default());
            }
            (Some(lookup), Some(callee)) if lookup.poll <= now => {
                lookup.poll = now + POLL_INTERVAL;
                call.look_up_bindings(callee.user);
            }
            _ => {}
        }
    }

    pub(super) fn cancel(&mut self, call: &mut Call<'_, ()>, options: &HangupOptions) {
        self.lookup = None;
        for leg in self.forks.drain(..).filter_map(|fork| fork.leg) {
            call.at(leg).hang_up_with(options.clone());
        }
    }

    pub(super) fn on_fork_failed(&mut self, line: LineId, status: u16) {
        if let Some(at) = self.forks.iter().position(|fork| fork.line == line) {
            self.forks.remove(at);
            self.status = status;
            self.lookup.take_if(|_| self.forks.is_empty());
        }
    }

    /// Handles a fork that ended without a final response.
    pub(super) fn on_fork_ended(
        &mut self,
        fork: Fork,
        cause: EndCause,
        engine: &mut LineSession,
        now: Ms,
    ) {
        let is_lost = cause == EndCause::Lost;
        self.redials = self.redials.saturating_add(1);
        match (&mut self.lookup, fork.binding) {
            _ if self.redials > REDIALS_MAX => {}
            // Redial the device over its current or next flow.
            (Some(lookup), Some(binding)) => {
                lookup.called.retain(|one| *one != binding.phone);
                lookup.gone.extend((!is_lost).then_some(binding.id));
                lookup.poll = now;
                return self.forks.retain(|one| one.line != fork.line);
            }
            _ if is_lost => self.add_fork(engine.new_line(), None),
            _ => {}
        }
        self.on_fork_failed(fork.line, 503); // RFC 3261 8.1.3.1
    }
}
