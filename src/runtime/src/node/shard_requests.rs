//! Sends control requests to this node's shards and collects their responses, and applies new keys,
//! users, applications and trace rules to them.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use callring_proto::app::{Apps, Users};
use callring_proto::cluster::policy::ReplicateFrom;
use callring_proto::io::{ControlRequest, ControlResponse, Input, SEARCH_TIMEOUT};
use callring_proto::sip::locator::Sealer;
use tokio::sync::oneshot;

use super::NodeRuntime;
use crate::config::StartError;
use crate::membership::control::Command;
use crate::pki::Identity;
use crate::shard::LocalInput;
use crate::shard::trace_tap::TraceTap;
use crate::trace_events::Tracing;

/// The timeout for simple queries.
const QUERY_TIMEOUT: Duration = Duration::from_millis(1_500);

/// The timeout for requests that change state. It exceeds a shard's own wait for other members.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(6);

impl NodeRuntime {
    /// See [`crate::node::Node::query_shards`].
    pub(crate) async fn query_shards(&self, request: ControlRequest) -> Vec<ControlResponse> {
        let shards = u16::try_from(self.inboxes.len()).unwrap_or(u16::MAX);
        // The one shard that handles the request, or `None` for all of them.
        let shard = match &request {
            ControlRequest::Call(key)
            | ControlRequest::Signal { key, .. }
            | ControlRequest::OriginateOnce { key, .. } => Some(usize::from(key.shard(shards))),
            ControlRequest::Originate { .. } => {
                let counter = self.next_shard.fetch_add(1, Ordering::Relaxed);
                counter.checked_rem(self.inboxes.len())
            }
            ControlRequest::Ban { .. } | ControlRequest::Queues(_) => Some(0),
            ControlRequest::Summary
            | ControlRequest::Calls(_)
            | ControlRequest::Users(_)
            | ControlRequest::Coverage(_)
            | ControlRequest::Outage(_)
            | ControlRequest::AppStates { .. }
            | ControlRequest::Ping
            | ControlRequest::HasWaitingCaller
            | ControlRequest::Sources(_) => None,
        };

        let time_limit = match &request {
            ControlRequest::Signal { .. }
            | ControlRequest::Originate { .. }
            | ControlRequest::Queues(_)
            | ControlRequest::OriginateOnce { .. } => COMMAND_TIMEOUT,
            ControlRequest::Call(_)
            | ControlRequest::Summary
            | ControlRequest::Sources(_)
            | ControlRequest::Coverage(_)
            | ControlRequest::Outage(_)
            | ControlRequest::AppStates { .. }
            | ControlRequest::Ping
            | ControlRequest::HasWaitingCaller
            | ControlRequest::Ban { .. } => QUERY_TIMEOUT,
            ControlRequest::Calls(_) | ControlRequest::Users(_) => SEARCH_TIMEOUT,
        };

        let inboxes = match shard {
            Some(shard) => self.inboxes.get(shard..=shard).unwrap_or_default(),
            None => &self.inboxes,
        };

        let mut waiting = Vec::with_capacity(inboxes.len());
        for inbox in inboxes {
            let (reply, response) = oneshot::channel();
            if inbox
                .local
                .try_send(LocalInput::Control(request.clone(), reply))
                .is_ok()
            {
                waiting.push(response);
            }
        }

        responses_within(time_limit, waiting).await
    }

    #[cfg(feature = "server")]
    pub(crate) fn shard_count(&self) -> usize {
        self.inboxes.len()
    }

    /// Sends an input to one shard after the other, and waits until each has applied it. A SIP
    /// message can overtake an input that is only queued. Skips stopped shards.
    pub(crate) async fn broadcast(&self, input: impl Fn() -> LocalInput) {
        for inbox in self.inboxes.iter() {
            let (done, applied) = oneshot::channel();
            let _ = inbox.local.send(input()).await;
            let _ = inbox.local.send(LocalInput::Barrier(done)).await;
            let _ = applied.await;
        }
    }

    pub(crate) async fn reload_users(&self, users: Users) {
        let users = Arc::new(users);
        self.broadcast(|| LocalInput::Input(Input::Users(users.clone())))
            .await;
    }

    pub(crate) async fn reload_replicate_from(&self, when: ReplicateFrom) {
        self.broadcast(|| LocalInput::Input(Input::ReplicateFrom(when)))
            .await;
    }

    pub(crate) async fn reload_identity(&self, identity: Identity) -> Result<(), StartError> {
        let sealer = Arc::new(Sealer::new(identity.keys)?);
        let pki_error = |reason: &str| StartError::Pki(reason.to_owned());
        let fabric = self
            .fabric
            .as_ref()
            .ok_or_else(|| pki_error("this node is not in a cluster"))?;
        // `position_secret` keys the hash that assigns calls to members, so it must not change. The
        // secret itself is not accessible, so compare the hashes of an empty input.
        if sealer.position(b"") != self.sealer.borrow().position(b"") {
            return Err(pki_error(
                "position_secret has changed, so existing calls could not be located",
            ));
        }

        fabric.reload(&identity.pki)?;
        self.sealer.send_replace(sealer.clone());
        self.broadcast(|| LocalInput::Rekey(sealer.clone())).await;
        Ok(())
    }

    pub(crate) async fn trace(&self, tracing: Tracing) {
        let tap = self.trace_tap(tracing);
        self.broadcast(|| LocalInput::Trace(tap.clone())).await;
    }

    pub(super) fn trace_tap(&self, tracing: Tracing) -> TraceTap {
        TraceTap {
            to: tracing.events,
            rules: Arc::new(tracing.rules),
            bound: self.bound_addresses(),
            counters: self.counters.clone(),
        }
    }

    pub(crate) async fn reload_apps(&self, apps: Apps, config_hash: u64) {
        if apps.has_users() {
            let _ = self.commands.send(Command::StartNonceEpoch).await;
        }

        let cdr_sinks = apps.cdr_sinks().to_vec();
        let versions = apps.versions();
        self.apps.send_replace(apps.clone());
        let apps = Box::new(apps.with_node_defaults());
        self.broadcast(|| LocalInput::ReloadApps(apps.clone()))
            .await;

        let update = Command::UpdateMetadata(Box::new(move |meta| {
            meta.config_hash = config_hash;
            meta.cdr_sinks = Some(cdr_sinks);
            meta.apps = Some(versions);
        }));
        let _ = self.commands.send(update).await;
    }
}

/// Returns the responses that arrive within `time_limit`, in the order of `waiting`.
async fn responses_within<T>(time_limit: Duration, waiting: Vec<oneshot::Receiver<T>>) -> Vec<T> {
    let deadline = tokio::time::Instant::now() + time_limit;

    let mut responses = Vec::with_capacity(waiting.len());
    for response in waiting {
        // After the deadline, `timeout_at` still returns a response that has already arrived. A
        // shard that hangs therefore does not hide the responses of the shards after it.
        if let Ok(Ok(response)) = tokio::time::timeout_at(deadline, response).await {
            responses.push(response);
        }
    }
    responses
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn hung_shard_does_not_hide_the_responses_of_later_shards() {
        let (_hung, first) = oneshot::channel();
        let (reply, second) = oneshot::channel();
        reply.send("second").unwrap();

        let responses = responses_within(QUERY_TIMEOUT, vec![first, second]).await;
        assert_eq!(responses, ["second"]);
    }
}
