//! Tells the queues' reporter of a call's tickets, and of the agents that have a leg in it
//! (QUEUES.md Q3 and Q5).

use callring_app::agent;
use callring_app::internal_dialog::is_internal;
use callring_base::ids::CallId;
use callring_base::time::Instant;
use callring_queues::{Activity, CallTickets};
use callring_sip::dialog::{Dialog, DialogRole, DialogState};
use callring_sip::{NameAddr, Uri};

use super::CallsHandler;
use crate::shard::call_state::ActiveCall;
use crate::shard::common::ChangedTickets;
use crate::shard::context::ShardContext;
use crate::shard::stored;

/// When a dialog is examined.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Occasion {
    /// Its call has run. An agent that is dialled is known from the target.
    Run,
    /// An agent is newly watched, and may have been dialled earlier. Only To and Contact are left
    /// of that.
    Search,
}

/// Returns the identity of the watched agent at the remote end of a dialog. `user` is the
/// authenticated user of its leg.
fn agent_in(
    cx: &ShardContext,
    dialog: &Dialog,
    user: Option<&str>,
    occasion: Occasion,
) -> Option<String> {
    if dialog.stage == DialogState::Ended || is_internal(&dialog.flow) {
        return None;
    }

    let is_incoming = dialog.orientation == DialogRole::Uas;
    let address = NameAddr::parse(&dialog.remote_uri).ok();
    let address = address.filter(|_| is_incoming || occasion == Occasion::Search);
    let address = address.as_ref().map(|address| address.uri.as_str());

    // Any caller can claim an agent's URI, and could thereby keep callers from that agent.
    let source = dialog.flow.remote.ip().to_canonical();
    let is_credible = |uri: &&str| {
        !is_incoming
            || !cx.apps.has_users()
            || cx.peers.is_peer(source)
            || Uri::parse(uri).is_ok_and(|uri| uri.host.ip() == Some(source))
    };
    let uris = address.into_iter().chain([&*dialog.remote_target]);
    let claimed = uris.filter(is_credible).filter_map(agent::identity);

    let mut identities = user
        .and_then(agent::user_identity)
        .into_iter()
        .chain(claimed);
    identities.find(|identity| cx.queues.core.reporter.watches(identity))
}

/// Updates the agents of a call's legs, and reports what they do.
fn report_agents(
    cx: &mut ShardContext,
    key: CallId,
    call: &mut ActiveCall,
    occasion: Occasion,
    now: Instant,
) {
    let agent_legs = &mut call.accounting.agent_legs;
    agent_legs.retain(|(root, _)| call.sip.has_live_leg_of(*root));

    let mut activities = Vec::new();
    for (id, leg) in call.sip.legs().filter(|(_, leg)| leg.ended().is_none()) {
        let root = call.sip.root(id).unwrap_or(id);
        let dialog = leg.dialog();
        let known = agent_legs.iter().position(|(other, _)| *other == root);
        let index = known.or_else(|| {
            let user = call.user.as_deref().filter(|(other, _)| *other == id);
            let identity = agent_in(cx, dialog, user.map(|(_, user)| &**user), occasion)?;
            agent_legs.push((root, identity));
            Some(agent_legs.len() - 1)
        });

        let activity = match (dialog.orientation, dialog.stage) {
            (DialogRole::Uac, DialogState::Early)
                if leg.is_cancelled() && dialog.remote_tag.is_empty() =>
            {
                Activity::Unresponsive
            }
            (DialogRole::Uac, DialogState::Early) => Activity::Ringing,
            _ => Activity::Talking,
        };
        activities.extend(index.map(|index| (index, activity)));
    }

    let identify = |(index, activity): (usize, _)| (&*agent_legs[index].1, activity);
    let agents = Vec::from_iter(activities.into_iter().map(identify));
    cx.queues.core.reporter.set_agents(key, &agents, now);
}

impl CallsHandler<'_> {
    /// Notes what a run has changed of a call's tickets and agents.
    pub(super) fn update_queue_facts(&mut self, key: CallId, now: Instant) {
        let cx = &mut *self.cx;
        let Some(call) = self.calls.get_mut(key) else {
            return;
        };

        if cx.queues.core.reporter.watches_agents() {
            report_agents(cx, key, call, Occasion::Run, now);
        }
        if call.lingering.is_none() {
            return;
        }

        let tickets = match call.sip.ended() {
            Some(_) => Vec::new(),
            None => call.app.tickets(call.state.as_ref()),
        };
        if cx.queues.core.reporter.is_published(key, &tickets) {
            cx.queues.uncommitted.remove(&key);
            return;
        }

        let known = cx.queues.uncommitted.get(&key);
        if known.is_none_or(|known| known.tickets != tickets)
            && let Some(version) = cx.cluster.owned(key).version()
        {
            let changed = ChangedTickets {
                tickets,
                version,
                started: call.started,
            };
            cx.queues.uncommitted.insert(key, changed);
            cx.cluster.owned_mut(key).replicate_now();
        }
    }

    /// Notes that the shard is about to drop a call, which has ended or has another owner.
    pub(super) fn drop_queue_facts(&mut self, key: CallId, now: Instant) {
        let queues = &mut self.cx.queues;
        let has_ended = || {
            self.calls
                .get(key)
                .is_some_and(|call| call.sip.ended().is_some())
        };
        if let Some(changed) = queues.uncommitted.remove(&key)
            && has_ended()
            && let Some(epoch) = self.cx.cluster.owned(key).epoch()
        {
            let age = now.since(changed.started);
            let last = CallTickets {
                epoch,
                age,
                tickets: changed.tickets,
            };
            queues.core.reporter.publish(key, last, now);
        }
        queues.core.reporter.on_call_gone(key, now);
    }

    /// Searches a call for agents that have not been watched so far.
    pub(crate) fn search_for_agents(&mut self, key: CallId, now: Instant) {
        if self.calls.is_hibernated(key) {
            let state = self.cx.cluster.owned(key).state(now);
            let snapshot = state.and_then(|(state, _)| stored::read_snapshot(&state).ok());
            let has_agent = snapshot.is_some_and(|snapshot| {
                let user = snapshot.user.as_ref().map(|(_, user)| &**user);
                let is_agent = |dialog| agent_in(self.cx, dialog, user, Occasion::Search).is_some();
                let accounting = snapshot.accounting.as_ref();
                accounting.is_some_and(|accounting| !accounting.agent_legs.is_empty())
                    || snapshot.sip.dialogs().any(is_agent)
            });
            if !has_agent || !self.resume(key, now) {
                return;
            }
            // It hibernates again when it has been idle.
            self.calls.schedule(key, |_| Some(now));
        }

        if let Some(call) = self.calls.get_mut(key) {
            report_agents(self.cx, key, call, Occasion::Search, now);
        }
    }
}
