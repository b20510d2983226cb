//! The schedule for redialling a lost server, which the B2BUA and webhook applications share
//! (SIP.md S11).
//!
//! A *redial* replaces the lost dialog of an answered call. It makes *attempts*, one INVITE each,
//! to the targets in rotation, and skips those that are down or at a limit. It ends with an answer,
//! or when its attempts or its time are used up. Header fields identify the call that the new
//! server is to resume.

use std::time::Duration;

use callring_app::{Call, Command, Dial, HangupOptions, RedialStage};
use callring_base::sort::DynSort as _;
use serde::{Deserialize, Serialize};

use crate::common::{Ms, is_among, ms, peer_table};

/// The maximum number of redials. A call that crashes its server must not crash servers for ever.
const REDIALS_MAX: u8 = 5;
/// The maximum number of INVITEs of one redial, and its time limit.
const ATTEMPTS_MAX: u8 = 16;
const TIME_LIMIT: Ms = 30_000;
/// How long one target may ring.
const RING_LIMIT: Ms = 10_000;
/// The pause while no target is available, and after every target has been tried.
const NO_TARGET_DELAY: Ms = 250;
const ROUND_PAUSE: Ms = 2_000;
/// How long a redial waits for the end of the calls that the lost server has placed, and how often
/// it checks. Until those calls have ended, their endpoints would be busy when the next server
/// calls them.
const RELEASE_LIMIT: Ms = 3_000;
const RELEASE_CHECK: Ms = 100;

/// The header field that names the call, in the first INVITE and in those of its redials.
pub(crate) const CALL_HEADER: &str = "X-Callring-Call";
/// The header fields by which a server resumes a call: its ID, the number of the redial, and the
/// age of the call in seconds.
pub(crate) const HEADERS: [&str; 3] = [CALL_HEADER, "X-Callring-Resumed", "X-Callring-Elapsed"];

/// The replicated redial state of one outgoing leg.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Redial {
    /// All targets, with the most recently tried one last.
    pub(crate) targets: Vec<String>,
    /// The number of redials that have started.
    pub(crate) number: u8,
    /// `None` while no redial is running.
    progress: Option<Progress>,
}

/// The progress of the redial that is running. Its times are ages of the call.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Progress {
    /// When the redial fails.
    #[serde(rename = "until")]
    deadline: Ms,
    /// The earliest time of the next attempt.
    not_before: Ms,
    /// The number of INVITEs so far.
    attempts: u8,
}

impl Progress {
    /// Returns whether both time and attempts are left.
    fn has_budget(&self, now: Ms) -> bool {
        now < self.deadline && self.attempts < ATTEMPTS_MAX
    }

    /// Uses up the remaining time, so that the next step gives up.
    fn expire(&mut self) {
        self.deadline = 0;
    }

    /// Returns whether the first attempt may still wait for the lost server's calls to end.
    fn may_wait_for_lost_servers_calls(&self, now: Ms) -> bool {
        // The wait ends `RELEASE_LIMIT` after the start of the redial. The start is not stored, but
        // `try_start` has set `deadline` to the start plus `TIME_LIMIT`. Both sides of the
        // comparison therefore include `TIME_LIMIT`.
        self.attempts == 0 && now + TIME_LIMIT < self.deadline + RELEASE_LIMIT
    }
}

/// The next step of a redial that has no INVITE outstanding.
pub(crate) enum RedialStep {
    /// Send an INVITE to this target.
    Dial(String),
    /// Take the next step when the call has this age.
    WaitUntil(Ms),
    /// The redial has failed.
    GiveUp,
}

/// The result of the search for a target that can be dialled now.
enum Availability<'r> {
    /// The target with this index is the first that can.
    Target(usize),
    /// The targets that are up belong to peers at a limit. This is the first of those peers.
    PeerAtLimit(&'r str),
    /// No target is up.
    AllDown,
}

impl<'r> Availability<'r> {
    /// Searches `targets` in order. `peer_at_limit` returns a target's peer if that is at a limit.
    fn of(
        targets: &[String],
        is_down: impl Fn(&str) -> bool,
        peer_at_limit: impl Fn(&str) -> Option<&'r str>,
    ) -> Self {
        let mut first_peer = None;
        for (index, target) in targets.iter().enumerate() {
            if is_down(target) {
                continue;
            }
            match peer_at_limit(target) {
                Some(peer) => first_peer = first_peer.or(Some(peer)),
                None => return Self::Target(index),
            }
        }

        first_peer.map_or(Self::AllDown, Self::PeerAtLimit)
    }
}

impl Redial {
    pub(crate) fn new(targets: Vec<String>) -> Self {
        Self {
            targets,
            ..Self::default()
        }
    }

    pub(crate) const fn is_running(&self) -> bool {
        self.progress.is_some()
    }

    /// See [`callring_app::App::redial_targets`].
    pub(crate) fn remaining_targets(&self) -> &[String] {
        match self.number < REDIALS_MAX {
            true => &self.targets,
            false => &[],
        }
    }

    /// Starts a redial after the loss of the current leg, which went to `lost`. Returns false if
    /// the call has had too many.
    pub(crate) fn try_start<S>(&mut self, call: &mut Call<'_, S>, lost: &str) -> bool {
        if self.number >= REDIALS_MAX {
            call.push_command(Command::Redial(self.number + 1, RedialStage::Failed));
            return false;
        }

        let now = ms(call.age());
        self.number += 1;
        self.progress = Some(Progress {
            deadline: now + TIME_LIMIT,
            not_before: now,
            attempts: 0,
        });

        // Move the lost server to the end, so that the others are tried first.
        self.targets.dyn_sort_by_key(|target| target == lost);
        call.push_command(Command::Redial(self.number, RedialStage::Started));
        true
    }

    /// Selects the first target that is up and within the limits of its peer.
    pub(crate) fn step<'r, S>(
        &mut self,
        call: &mut Call<'_, S>,
        peer_of: impl Fn(&str) -> Option<&'r str>,
    ) -> RedialStep {
        let now = ms(call.age());
        let has_budget = |progress: &&mut Progress| progress.has_budget(now);
        let Some(progress) = self.progress.as_mut().filter(has_budget) else {
            self.finish(call, RedialStage::Failed);
            return RedialStep::GiveUp;
        };
        if now < progress.not_before {
            return RedialStep::WaitUntil(progress.not_before);
        }

        let peers = peer_table(call);
        // Before the first attempt, the lost server is the last of the targets.
        if progress.may_wait_for_lost_servers_calls(now)
            && self
                .targets
                .last()
                .is_some_and(|lost| peers.has_placed_calls(lost))
        {
            return RedialStep::WaitUntil(now + RELEASE_CHECK);
        }

        let is_down = |target: &str| call.is_target_down(target);
        let peer_at_limit = |target: &str| {
            // `room` checks whether one more call fits the peer's limits. The 0 is the number of
            // further calls that are pending but not counted yet.
            peer_of(target).filter(|peer| peers.check_limits(peer, 0, call.context().now).is_err())
        };
        let index = match Availability::of(&self.targets, is_down, peer_at_limit) {
            Availability::Target(index) => index,
            Availability::PeerAtLimit(peer) => {
                // The peer's new calls are rejected briefly, so that this redial gets the next free
                // capacity.
                call.push_command(Command::AwaitPeer(peer.to_owned()));
                return RedialStep::WaitUntil(now + NO_TARGET_DELAY);
            }
            Availability::AllDown => return RedialStep::WaitUntil(now + NO_TARGET_DELAY),
        };

        progress.attempts += 1;
        if usize::from(progress.attempts).is_multiple_of(self.targets.len()) {
            progress.not_before = now + ROUND_PAUSE;
        }

        // Rotate the target to the end, so that the next attempt goes to another.
        let target = self.targets.remove(index);
        self.targets.push(target.clone());
        RedialStep::Dial(target)
    }

    /// Drops the latest target, which has asked for credentials that callring lacks. The redial
    /// ends unless another target is up.
    pub(crate) fn on_challenge<S>(&mut self, call: &mut Call<'_, S>, status: u16) {
        let target = self.targets.pop().unwrap_or_default();
        let text = format!(
            "{target} responded to the redial with {status}, and callring has no credentials for \
             it; set `login` of its peer, or let it accept callring's address"
        );
        tracing::warn!(key = ?call.id(), "{text}");
        call.push_command(Command::Warning(text));

        // The last of the remaining targets is skipped. It is the lost server, or the target of the
        // previous attempt, which has just failed.
        let has_other = self
            .targets
            .iter()
            .rev()
            .skip(1)
            .any(|target| !call.is_target_down(target));

        if let Some(progress) = &mut self.progress
            && !has_other
        {
            progress.expire();
        }
    }

    /// Ends the running redial, if there is one, and reports its outcome.
    pub(crate) fn finish<S>(&mut self, call: &mut Call<'_, S>, stage: RedialStage) {
        if self.progress.take().is_some() {
            call.push_command(Command::Redial(self.number, stage));
        }
    }

    /// Adds the header fields by which a server resumes the call, and the time limit of a redial.
    pub(crate) fn prepare_invite<S>(&self, call: &Call<'_, S>, dial: &mut Dial) {
        // A caller must not be able to resume another's session.
        dial.headers.retain(|(name, _)| !is_among(name, &HEADERS));
        let [key, resumed, elapsed] = HEADERS.map(str::to_owned);
        dial.headers.push((key, call.id().to_string()));

        if let Some(progress) = self.progress {
            dial.headers.push((resumed, self.number.to_string()));
            dial.headers
                .push((elapsed, call.age().as_secs().to_string()));
            let remaining = progress.deadline.saturating_sub(ms(call.age()));
            dial.ring_timeout = Duration::from_millis(remaining.clamp(1, RING_LIMIT));
            // Makes the core give up early on a target that sends no response at all.
            dial.has_alternative = true;
        }
    }
}

/// Q.850 cause 41 is "temporary failure" (RFC 3326).
const LOSS_REASON: &str = "Q.850;cause=41;text=\"Callee lost\"";

/// The options of the caller's BYE.
pub(crate) fn server_lost() -> HangupOptions {
    HangupOptions {
        headers: vec![("Reason".to_owned(), LOSS_REASON.to_owned())],
        body: None,
    }
}

/// Returns whether a BYE was sent with [`server_lost`].
pub(crate) fn reports_loss(bye: &callring_app::Message) -> bool {
    bye.header_named("Reason") == Some(LOSS_REASON)
}
