//! The B2BUA of a node that has media engines: it relays a call once a party needs that.
//!
//! A call starts with direct media. When `relay_need` finds a reason, [`Relay`] continues the call
//! from whatever stage it has reached. If no engine can take the call, it falls back to direct
//! media, and returns to the relay when an engine is available again.
//!
//! On every path, a peer that requires SRTP is never sent SDP that permits plain RTP. Without the
//! relay, such a peer is reached only by a party that uses SRTP itself.

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;
use callring_app::inactivity::MediaEndpoint;
use callring_app::{
    App, Binding, Call, Command, Event, Leg, LegId, PeerRules, Reason, Reply, TaskId, TaskOutcome,
};
use callring_base::ids::CallId;
use callring_sip::dialog::sdp_of;
use serde::{Deserialize, Serialize};

use super::media_relay::{self, ENGINE_TASK, EngineFailure, RESYNC_TIMER, Relay};
use super::outcome::Dispatch;
use super::relay_need::{self, Need};
use super::relay_queue::{self, Fallback, Relayed};
use super::state::{State, set_failure_reason};
use super::{B2bua, attempt, peer_profiles};
use crate::media::commands::MediaProfile;
use crate::media::profile::{Requirement, permits_plain_rtp, profile_of};
use crate::media::sdp::is_ipv6;
use crate::routing::Router;
use crate::routing::dialler::internal::is_internal_leg;

/// How often a call that has fallen back to direct media tries the engines again.
const RETRY_INTERVAL: Duration = Duration::from_secs(2);

/// The path of a call's media. Records store the index of the variant, so append new ones.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum MediaPath {
    /// Direct, until a party needs the relay.
    #[default]
    OnDemand,
    /// Direct, because the route has `media = "direct"`.
    Direct,
    /// The call has turned to the relay, but no engine has returned SDP yet.
    Starting,
    Relayed,
    /// Direct, because no engine could take the call.
    FallenBack,
    /// Like `Starting`, after `FallenBack`.
    Retrying,
}

impl MediaPath {
    const fn uses_relay(self) -> bool {
        matches!(self, Self::Starting | Self::Relayed | Self::Retrying)
    }
}

/// The per-call state of [`AutoRelay`].
#[derive(Debug, Default)]
pub struct AutoRelayed {
    pub(crate) b2bua: State,
    pub(crate) media: MediaState,
}

#[derive(Debug, Default)]
pub(crate) struct MediaState {
    pub(crate) path: MediaPath,
    /// Present once the call has used the relay. Between events, its `b2bua` is empty.
    pub(crate) relayed: Option<Box<Relayed>>,
}

/// A [`B2bua`] that relays the media of the calls that need it. It takes the place of the `B2bua`,
/// under the same name.
#[derive(Clone, Debug)]
pub struct AutoRelay {
    relay: Relay,
    direct_routes: BTreeSet<String>,
}

impl AutoRelay {
    /// Wraps a B2BUA. The calls of `direct_routes` are never relayed. Each is given as
    /// [`Router::route_name`] returns it.
    #[must_use]
    pub const fn new(b2bua: B2bua, direct_routes: BTreeSet<String>) -> Self {
        Self {
            relay: Relay(b2bua),
            direct_routes,
        }
    }

    fn b2bua(&self) -> &B2bua {
        &self.relay.0
    }

    /// Returns whether the event is the first INVITE of a call on one of the direct routes.
    fn starts_direct_call(&self, call: &Call<'_, AutoRelayed>, event: &Event) -> bool {
        let Event::Request {
            message,
            initial: true,
            ..
        } = event
        else {
            return false;
        };
        if self.direct_routes.is_empty() || is_internal_leg(call, call.leg()) {
            return false;
        }

        let route = self.b2bua().router.route_name(message, call.source());
        route.is_some_and(|route| self.direct_routes.contains(&route))
    }
}

/// One call during one event.
struct Handler<'a> {
    relay: &'a Relay,
    router: &'a dyn Router,
    call: Call<'a, Relayed>,
    path: MediaPath,
}

impl Handler<'_> {
    fn run(&mut self, event: Event) {
        match event {
            Event::Task {
                id: ENGINE_TASK,
                outcome,
            } => self.on_engine_response(&outcome),
            Event::Timer(RESYNC_TIMER) if self.path == MediaPath::FallenBack => self.retry(),
            event if self.path.uses_relay() => self.relay.accept(&mut self.call, event),
            event => self.on_direct_event(event),
        }

        if self.path == MediaPath::OnDemand {
            return;
        }
        if self.call.legs().all(|(_, leg)| leg.ended().is_some()) {
            media_relay::free_at_once(&mut self.call);
        } else if self.path.uses_relay() {
            self.relay.resume(&mut self.call);
        } else {
            media_relay::free_next_retired(&mut self.call);
        }
    }

    fn on_direct_event(&mut self, mut event: Event) {
        if self.relay.refuse_plain_rtp(&mut self.call, &event) == Dispatch::Consumed {
            return;
        }

        if self.path == MediaPath::OnDemand {
            let need = match &event {
                Event::Bindings { phones, .. } => self.need_of_bindings(phones),
                event => relay_need::of_event(self.router, &self.call, event),
            };
            if let Some(need) = need {
                self.start_relaying(need);
                return self.relay.accept(&mut self.call, event);
            }
        } else if let Event::Bindings { phones, .. } = &mut event {
            phones.retain(|binding| !self.skips_binding(binding));
        } else if peer_profiles::is_plain_exchange(&self.call, &event)
            && relay_need::is_required(self.router, &self.call, Requirement::Srtp)
        {
            let text = "SDP that permits unencrypted RTP cannot be passed directly to a peer with \
                        media_profile = \"srtp\"";
            return media_relay::refuse_sdp(self.router, &mut self.call, &event, text);
        }

        let b2bua = &self.relay.0;
        self.run_direct(|call| b2bua.on_event(call, event));
    }

    /// Runs `act` on the B2BUA with direct media, unless it dials a server for which that does not
    /// suffice.
    fn run_direct(&mut self, act: impl FnOnce(&mut Call<'_, State>)) {
        let context = self.call.context();
        let mut commands = Vec::new();
        let state = &mut self.call.state.b2bua;
        act(&mut Call::new(context, state, &mut commands));

        while let Some(offer) = relay_queue::dialled_offer(&self.call.state.b2bua, &commands) {
            if self.path == MediaPath::OnDemand {
                let Some(need) = self.need_of_attempt(&offer) else {
                    break;
                };
                self.start_relaying(need);
                return relay_queue::intercept(self.router, &mut self.call, commands);
            }

            let target = self.call.state.b2bua.current_target.clone();
            let requirement = peer_profiles::of_callee(self.router, &self.call, &target, None);
            if !self.skips(&target, requirement, &offer) {
                break;
            }

            let state = &mut self.call.state.b2bua;
            relay_queue::withdraw_attempt(state, &mut commands);
            let mut call = Call::new(context, state, &mut commands);
            let status = if self.path == MediaPath::Direct {
                488
            } else {
                503
            };
            set_failure_reason(&mut call, status, Reason::MediaFailed);
            call.state.record_failure(Reply::new(status));
            attempt::dial_next_unless_cancelled(self.router, &mut call);
        }

        for (leg, command) in commands {
            self.call.at(leg).push_command(command);
        }
        self.drop_unusable_redial_targets();
    }

    /// Returns why the attempt that has just started with `offer` needs the relay. A redial cannot
    /// wait for an engine, so the servers to which it may go count too.
    fn need_of_attempt(&self, offer: &[u8]) -> Option<Need> {
        let state = &self.call.state.b2bua;
        let redial = state.redial.as_deref();
        if redial.is_some_and(|redial| redial.hold.is_some()) {
            return Some(Need::HoldPrompt);
        }

        let mut targets = redial
            .into_iter()
            .flat_map(|redial| &redial.schedule.targets)
            .chain([&state.current_target]);

        relay_need::of_caller(self.router, &self.call).or_else(|| {
            targets.find_map(|target| relay_need::of_server(self.router, &self.call, target, offer))
        })
    }

    /// Returns why a call to these bindings needs the relay.
    fn need_of_bindings(&self, bindings: &[Binding]) -> Option<Need> {
        if bindings.is_empty() {
            return None;
        }

        let offer = self.offer_for_bindings()?;
        let of_binding = |binding| relay_need::of_binding(self.router, &self.call, binding, &offer);
        relay_need::of_caller(self.router, &self.call)
            .or_else(|| bindings.iter().find_map(of_binding))
    }

    /// Returns the offer that a user's bindings get, or `None` if no user is being dialled.
    fn offer_for_bindings(&self) -> Option<Bytes> {
        let state = &self.call.state.b2bua;
        state.forking.as_ref()?;
        let invite = relay_queue::invite_being_dialled(&self.call)?;
        Some(sdp_of(&invite))
    }

    fn skips_binding(&mut self, binding: &Binding) -> bool {
        let target = &self.call.state.b2bua.current_target;
        let flow = Some(&binding.flow);
        let requirement = peer_profiles::of_callee(self.router, &self.call, target, flow);
        requirement == Requirement::Srtp
            && self
                .offer_for_bindings()
                .is_some_and(|offer| self.skips(&binding.uri, requirement, &offer))
    }

    /// Returns whether `target` must not be sent `offer` unchanged, and warns if so.
    fn skips(&mut self, target: &str, requirement: Requirement, offer: &[u8]) -> bool {
        if requirement != Requirement::Srtp || !permits_plain_rtp(offer) {
            return false;
        }

        let cause = if self.path == MediaPath::Direct {
            "the route has media = \"direct\""
        } else {
            "no media engine can convert the caller's RTP"
        };
        self.warn(format!(
            "target skipped: {target} has media_profile = \"srtp\", and {cause}"
        ));
        true
    }

    /// Keeps a redial with direct media from offering plain RTP to a server that requires SRTP.
    fn drop_unusable_redial_targets(&mut self) {
        if self.router.media_profiles().is_none() {
            return;
        }

        let caller = self.call.context().legs.leg(self.call.state.b2bua.caller);
        let offer = caller.map_or(&[][..], |leg| &leg.dialog().session.remote);
        if let Some(mut redial) = self.call.state.b2bua.redial.take() {
            if permits_plain_rtp(offer) {
                redial.schedule.targets.retain(|target| {
                    peer_profiles::of_callee(self.router, &self.call, target, None)
                        != Requirement::Srtp
                });
            }
            self.call.state.b2bua.redial = Some(redial);
        }
    }

    fn start_relaying(&mut self, need: Need) {
        self.path = MediaPath::Starting;
        let note = format!("relays the media, because {need}");
        self.call.push_command(Command::Note(note));
    }

    fn on_engine_response(&mut self, outcome: &TaskOutcome) {
        let sdp_sync = self.call.state.b2bua.sdp_sync.clone();
        let failure = media_relay::record_engine_response(&mut self.call, outcome);

        if self.path != MediaPath::Relayed {
            // No party has the engine's SDP, so its failure is no reason to repeat an offer.
            self.call.state.b2bua.sdp_sync = sdp_sync;
        }
        if !self.path.uses_relay() {
            return;
        }

        match failure {
            Some(failure) if self.may_fall_back(failure) => self.fall_back(failure),
            Some(failure) => media_relay::fail(self.router, &mut self.call, failure),
            None if self.call.state.has_rewritten_sdp() => self.path = MediaPath::Relayed,
            None => {}
        }
    }

    /// Returns whether the parties can continue without an engine. If not, the call fails or waits
    /// as it does on a route with `media = "relay"`.
    fn may_fall_back(&self, failure: EngineFailure) -> bool {
        if relay_need::is_required(self.router, &self.call, Requirement::Srtp) {
            return false;
        }
        if self.path != MediaPath::Relayed {
            return true;
        }

        let state = &self.call.state.b2bua;
        let Some(caller) = self.call.context().legs.leg(state.caller) else {
            return false;
        };
        let profile = profile_of(caller.dialog());
        let family = |leg: &Leg| is_ipv6(&leg.dialog().session.remote);

        // An established call keeps its engine if only one offer was rejected. Its SRTP streams
        // cannot change their path, because the other party lacks their rollover counter.
        let is_established = relay_queue::invite_being_dialled(&self.call).is_none();
        if is_established && (failure == EngineFailure::Rejected || profile != MediaProfile::Rtp) {
            return false;
        }

        let is_compatible = |callee: &Leg| {
            profile != MediaProfile::Webrtc
                && profile_of(callee.dialog()) == profile
                && family(callee)
                    .zip(family(caller))
                    .is_none_or(|(theirs, ours)| theirs == ours)
        };
        relay_need::parties(&self.call, state)
            .into_iter()
            .all(|(id, leg)| id == state.caller || is_compatible(leg))
    }

    /// Continues the call with direct media, and sends everything that has waited for the engine.
    fn fall_back(&mut self, failure: EngineFailure) {
        if self.path != MediaPath::Retrying {
            self.warn(format!(
                "{failure}, so the call continues with direct media and may have no audio"
            ));
        }
        self.path = MediaPath::FallenBack;
        if failure == EngineFailure::Unavailable {
            self.call.set_timer(RESYNC_TIMER, RETRY_INTERVAL);
        } else {
            self.call.cancel_timer(RESYNC_TIMER);
        }

        let deferred = relay_queue::release(&mut self.call);
        self.drop_unusable_redial_targets();

        let router = self.router;
        self.run_direct(|call| {
            if let Some(deferred) = deferred {
                media_relay::redeliver(router, call, deferred);
            }
            super::take_due_steps(router, call);
        });
    }

    /// Turns to the relay again, once the call is established. WebRTC clients stay as they are,
    /// because only their own ICE can have connected them.
    fn retry(&mut self) {
        let state = &self.call.state.b2bua;
        let is_browser = |(_, leg): (LegId, &Leg)| profile_of(leg.dialog()) == MediaProfile::Webrtc;
        if relay_need::parties(&self.call, state)
            .into_iter()
            .any(is_browser)
        {
            return;
        }

        if state.answered && state.callee.is_some() && state.replacement.is_none() {
            self.path = MediaPath::Retrying;
            self.call.state.paused = false;
        } else {
            self.call.set_timer(RESYNC_TIMER, RETRY_INTERVAL);
        }
    }

    fn warn(&mut self, text: String) {
        tracing::warn!(key = ?self.call.id(), "{text}");
        self.call.push_command(Command::Warning(text));
    }
}

impl App for AutoRelay {
    type State = AutoRelayed;

    const STATE_VERSION: u16 = B2bua::STATE_VERSION;

    const FORWARDS_INVITES: bool = B2bua::FORWARDS_INVITES;

    const FORWARDS_EVENTS: bool = B2bua::FORWARDS_EVENTS;

    fn name(&self) -> &'static str {
        self.b2bua().name()
    }

    fn peers(&self) -> Vec<PeerRules> {
        self.b2bua().peers()
    }

    fn leg_of_media(&self, state: &AutoRelayed, endpoint: MediaEndpoint) -> Option<LegId> {
        state.b2bua.leg_of_media(endpoint)
    }

    fn redial_targets<'s>(&self, state: &'s AutoRelayed, leg: LegId) -> Option<&'s [String]> {
        self.b2bua().redial_targets(&state.b2bua, leg)
    }

    fn on_reconciled(&self, state: &mut AutoRelayed) {
        if let Some(relayed) = &mut state.media.relayed {
            self.relay.on_reconciled(relayed);
        }
    }

    fn payload(&self, _: CallId, state: &AutoRelayed, _: TaskId) -> Bytes {
        let Some(relayed) = &state.media.relayed else {
            return Bytes::new();
        };

        relayed.engine_payload(Fallback::DirectMedia)
    }

    fn on_event(&self, call: &mut Call<'_, AutoRelayed>, event: Event) {
        if self.starts_direct_call(call, &event) {
            call.state.media.path = MediaPath::Direct;
        }

        let path = call.state.media.path;
        let stored = call.state.media.relayed.take();
        let mut relayed = stored.map(|relayed| *relayed).unwrap_or_default();
        std::mem::swap(&mut relayed.b2bua, &mut call.state.b2bua);

        let mut handler = Handler {
            relay: &self.relay,
            router: &*self.b2bua().router,
            call: call.with_state(&mut relayed),
            path,
        };
        handler.run(event);
        let path = handler.path;

        std::mem::swap(&mut relayed.b2bua, &mut call.state.b2bua);
        let has_used_relay = !matches!(path, MediaPath::OnDemand | MediaPath::Direct);
        call.state.media = MediaState {
            path,
            relayed: has_used_relay.then(|| Box::new(relayed)),
        };
    }
}
