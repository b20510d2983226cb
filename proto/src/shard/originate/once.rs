//! Idempotent origination: requests with the same id create one call, however often and wherever
//! they are made (PROTOCOL.md rule 30). A request travels as a signal to the call key that its id
//! determines.
//!
//! If no member has that key, the member that routes the request becomes its owner, with a record
//! that holds only the request. The call is created from that record. A later request finds the
//! call or the record of its end, and its different `ticket` shows that it is a repetition.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;

use bytes::Bytes;
use callring_base::error::OriginateError;
use callring_base::extension::with_prefix;
use callring_base::ids::{CallId, KINDS};
use callring_base::limits::{HELD_OUTPUTS_PER_CALL_MAX, ORIGINATE_BYTES_MAX};
use callring_base::time::Instant;
use callring_cluster::wire::RelayPayload;
use callring_sip::call::SipCall;
use callring_sip::locator::Sealer;
use serde::{Deserialize, Serialize};

use super::create::{check_capacity, check_replica, on_panic};
use crate::io::ControlRequest;
use crate::shard::call_state::ActiveCall;
use crate::shard::calls::CallTable;
use crate::shard::common::{GatedCluster, GatedOutput, Requester, Trigger};
use crate::shard::context::ShardContext;
use crate::shard::stored;
use crate::shard::transport::UNSPECIFIED;

/// The response text if the call already existed.
const ALREADY_EXISTS: &str = "ordered before";

/// An originate request, as sent between members and stored in a record.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct OriginateRequest {
    pub(crate) app: String,
    /// A random number per request. It distinguishes the request that created the call from later
    /// ones with the same id.
    pub(crate) ticket: u64,
    /// The request for the application.
    pub(crate) payload: Bytes,
}

impl OriginateRequest {
    pub(crate) fn read(body: &[u8]) -> Option<Self> {
        postcard::from_bytes(body.strip_prefix(RelayPayload::ORIGINATE)?).ok()
    }

    /// Creates the call for a newly owned record that holds only this request.
    pub(crate) fn create_call(
        &self,
        cx: &ShardContext,
        key: CallId,
        now: Instant,
    ) -> Option<Box<ActiveCall>> {
        let flow = cx
            .transport
            .flow_to(UNSPECIFIED)
            .or_else(|| cx.transport.placeholder_flow());
        let (Some(app), Some(flow)) = (cx.apps.named(&self.app), flow) else {
            tracing::warn!(
                ?key,
                app = self.app,
                "cannot originate a call: this node lacks the application or a SIP listener"
            );
            return None;
        };

        let mut call = ActiveCall::new(SipCall::legless(&flow), Arc::clone(app), &cx.apps, now);
        if let Some(lingering) = &mut call.lingering {
            lingering.ticket = Some(self.ticket);
        }
        Some(Box::new(call))
    }

    /// Responds to a request whose call exists or has ended. The response waits until the call's
    /// record is replicated.
    pub(crate) fn respond(
        &self,
        cluster: &mut GatedCluster,
        key: CallId,
        requester: Requester,
        now: Instant,
    ) -> Result<(), OriginateError> {
        let state = cluster.owned(key).state(now);
        let ticket = state
            .and_then(|(state, _)| stored::read_snapshot(&state).ok()?.lingering?.ticket)
            .ok_or(OriginateError::NotReplicated)?;
        if cluster.owned(key).held() >= HELD_OUTPUTS_PER_CALL_MAX {
            return Err(OriginateError::NotReplicated);
        }

        let is_repeat = ticket != self.ticket;
        let refusal = is_repeat.then(|| ALREADY_EXISTS.to_owned());
        GatedOutput::SignalReply(requester, refusal).pass_or_hold(
            cluster,
            key,
            Trigger::Input,
            now,
        );
        Ok(())
    }
}

/// Builds the control request that originates the one call that `app` has for `id`. Send it to the
/// shard of its key.
#[must_use]
pub fn originate_once(sealer: &Sealer, app: &str, id: &str, order: Bytes) -> ControlRequest {
    let hash = sealer.fingerprint(&[b"order", app.as_bytes(), id.as_bytes()]);
    let mut key = CallId::from_bytes(hash.to_be_bytes());
    key.nonce = key.nonce.max(KINDS);
    let app = app.to_owned();
    ControlRequest::OriginateOnce { key, app, order }
}

/// Converts a member's response into whether the call is new.
pub(crate) fn outcome(rejection: Option<String>) -> Result<bool, OriginateError> {
    let Some(text) = rejection else {
        return Ok(true);
    };
    if text == ALREADY_EXISTS {
        return Ok(false);
    }

    let expected_errors = [
        OriginateError::NotAcceptingCalls,
        OriginateError::Overloaded,
        OriginateError::Alone,
    ];
    let error = expected_errors
        .into_iter()
        .find(|error| error.to_string() == text);
    Err(error.unwrap_or(OriginateError::NotReplicated))
}

/// Validates an originate request, and encodes it as a signal to its call key.
pub(crate) fn encode_request(
    cx: &mut ShardContext,
    app: String,
    payload: Bytes,
) -> Result<Bytes, OriginateError> {
    let Some(handler) = cx.apps.named(&app).filter(|app| app.lingers()).cloned() else {
        let reason =
            format!("application {app} does not exist or does not accept originate requests");
        return Err(OriginateError::Rejected(reason));
    };
    if payload.len() > ORIGINATE_BYTES_MAX {
        let reason = format!("the request is larger than {ORIGINATE_BYTES_MAX} bytes");
        return Err(OriginateError::Rejected(reason));
    }

    let checked = catch_unwind(AssertUnwindSafe(|| handler.check_originate(&payload)))
        .map_err(|_| on_panic(cx))?;
    checked.map_err(|error| OriginateError::Rejected(error.to_string()))?;

    let mut trunks = handler.awaited_trunks(&payload, &cx.peers);
    let is_full = |trunk: &String| cx.queues.core.reporter.is_backlog_full(trunk);
    if !trunks.is_empty() && trunks.iter().all(is_full) {
        return Err(OriginateError::Backlog(trunks.swap_remove(0)));
    }

    let ticket = cx.ids.random();
    let request = OriginateRequest {
        app,
        ticket,
        payload,
    };
    Ok(with_prefix(RelayPayload::ORIGINATE, &request).into())
}

/// Checks that this member may claim the key of an originate request whose call does not exist yet.
pub(crate) fn check_can_claim(
    cx: &ShardContext,
    calls: &CallTable,
    key: CallId,
    body: &[u8],
) -> Result<(), OriginateError> {
    let app = OriginateRequest::read(body).and_then(|order| cx.apps.named(&order.app));
    if !app.is_some_and(|app| app.lingers()) {
        return Err(OriginateError::NotAcceptingCalls);
    }

    check_capacity(cx)?;
    check_replica(cx, key)?;
    if cx.is_legless_limit_reached(calls.legless()) {
        Err(OriginateError::Overloaded)
    } else if cx.cluster.connectivity().holds_majority(key) {
        Ok(())
    } else {
        Err(OriginateError::NotReplicated) // the others may have the call
    }
}
