//! Handles calls whose state this node cannot read (PROTOCOL.md rule 40): their application is
//! missing here, their state has a newer version, or decoding or upgrading it fails.
//!
//! This node declines such a call. If it has become the owner anyway, the cluster layer looks for a
//! member that can read the call. If there is none, the call is hung up without its application.

use bytes::Bytes;
use callring_app::UnreadableApp;
use callring_base::app_version::AppVersion;
use callring_base::ids::{Ballot, CallId};
use callring_base::time::{Duration, Instant};
use callring_cluster::wire::{Ending, HandoverRequest, Record};

use super::{CallsHandler, Takeover};
use crate::shard::call_state::ActiveCall;
use crate::shard::originate::OriginateRequest;
use crate::shard::stored::{self, StateError};

impl CallsHandler<'_> {
    /// Accepts another member's request to take a call over, if this node can read its replica.
    pub(crate) fn on_handover_offered(&mut self, request: &HandoverRequest, now: Instant) {
        let key = request.key;
        let Some((replica, _)) = self.cx.cluster.records().get(key) else {
            return;
        };

        let apps = &self.cx.apps;
        let is_readable = match OriginateRequest::read(&replica.bare_state()) {
            Some(originate) => apps.named(&originate.app).is_some(),
            None => stored::decode_call(&replica.state, Duration::ZERO, apps, now).is_ok(),
        };

        if is_readable {
            self.cx.cluster.routing().accept_handover(request, now);
        } else {
            tracing::debug!(?key, "declined the handover of an unreadable call");
            self.cx.cluster.routing().decline(key, request.ballot);
        }
    }

    /// Declines a call whose replica this node fails to decode, although its owner must assume from
    /// the advertised versions that it can.
    pub(crate) fn check_replica(&mut self, key: CallId, now: Instant) {
        let Some((replica, false)) = self.cx.cluster.records().get(key) else {
            return;
        };
        if OriginateRequest::read(&replica.bare_state()).is_some() {
            return; // the call has no state yet
        }

        let apps = &self.cx.apps;
        let is_unexpected = match stored::decode_call(&replica.state, Duration::ZERO, apps, now) {
            Ok(_) => false,
            Err(StateError::App(unreadable)) => {
                let own = apps.named(&unreadable.app.name);
                own.is_some_and(|own| own.state_version() >= unreadable.app.version)
            }
            Err(_) => true,
        };
        if is_unexpected {
            let ballot = replica.ballot;
            self.cx.cluster.routing().decline(key, ballot);
        }
    }

    /// Leaves a call that this member owns at `ballot` to a member that can read `app`, the
    /// application that wrote its state, if that is known.
    pub(crate) fn seek_reader(
        &mut self,
        key: CallId,
        ballot: Ballot,
        app: Option<&AppVersion>,
        now: Instant,
    ) {
        tracing::debug!(?key, ?app, "looking for a member that can read the call");
        self.cx.cluster.owned_mut(key).seek_reader(ballot, app, now);
    }

    /// Returns the call of a record that failed to decode with `error`, if it needs no application
    /// because it has ended. Otherwise looks for a member that can read it.
    pub(super) fn on_unreadable(
        &mut self,
        record: &Record,
        error: StateError,
        now: Instant,
    ) -> Option<ActiveCall> {
        let app = match error {
            StateError::App(unreadable)
                if record.has_ended() && unreadable.call.tasks.is_empty() =>
            {
                return Some(unreadable.call);
            }
            StateError::App(unreadable) => Some(unreadable.app),
            _ if record.has_ended() => return None,
            _ => None,
        };

        self.seek_reader(record.key, record.ballot, app.as_ref(), now);
        None
    }

    /// Ends a call for which no reader was found.
    pub(crate) fn end_unreadable(&mut self, record: &Record, takeover: Takeover, now: Instant) {
        let key = record.key;
        if self.cx.cluster.owned(key).epoch() != Some(record.ballot.epoch) {
            return; // another member has taken the call after all
        }

        let age = Duration::from_millis(u64::from(record.age_ms));
        match stored::decode_call(&record.state, age, &self.cx.apps, now) {
            // A reload has added the application meanwhile.
            Ok(call) => self.continue_call(record, call, takeover, now),
            Err(StateError::App(unreadable)) => {
                let problem = unreadable.to_string();
                let mut call = unreadable.call;
                call.timers.clear();

                // An ended call loses nothing if its tasks have their payloads in the record.
                let has_cancelled = call.tasks.cancel_those_of_state();
                if has_cancelled || !record.has_ended() {
                    self.report_unreadable(record, problem, now);
                }
                self.continue_call(record, call, takeover, now);
            }
            // No leg is known, so the endpoints only learn of the end from a 481.
            Err(error) => {
                let problem = match OriginateRequest::read(&record.bare_state()) {
                    Some(request) => format!("application {} cannot start it", request.app),
                    None => error.to_string(),
                };
                self.report_unreadable(record, problem, now);

                self.cx.stats.count_ended(UnreadableApp::OUTCOME);
                let mut owned = self.cx.cluster.owned_mut(key);
                owned.replicate(Bytes::new(), Ending::ByTime, now);
            }
        }
    }

    fn report_unreadable(&mut self, record: &Record, problem: String, now: Instant) {
        let key = record.key;
        if record.has_ended() {
            let text = "no member can read an ended call, so tasks that need its state are dropped";
            return tracing::warn!(%key, problem, "{text}");
        }

        let text = format!("no member can read the call, so it is hung up: {problem}");
        tracing::warn!(target: "callring::calls", %key, "{text}");
        self.cx.trace_warning(key, text);
        self.cx.stats.count_unreadable(problem, now);
    }
}
