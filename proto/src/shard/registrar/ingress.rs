//! Authenticates and authorises a REGISTER before it causes any cluster traffic (NAMES.md N11),
//! then routes it to the owner of the user's bindings.

use callring_base::ids::CallId;
use callring_base::time::Instant;
use callring_cluster::wire;
use callring_sip::registrar::screen;

use super::requests::{request_unverified_refresh, with_binding_limit};
use crate::io::ForwardedSip;
use crate::shard::auth::LookupStatus;
use crate::shard::common::key_of_user;
use crate::shard::context::ShardContext;
use crate::shard::transport::InboundRequest;

/// Handles a REGISTER. Returns false if the registrar is disabled.
pub(super) fn register(cx: &mut ShardContext, inbound: &InboundRequest, now: Instant) -> bool {
    if cx.apps.registration_limits().is_none() {
        return false;
    }
    let Some(users) = cx.auth.users.clone() else {
        return false;
    };

    let InboundRequest { request, flow, .. } = inbound;
    // `screen` validates the request, and returns the address-of-record that it is for.
    let aor = match screen(request, users.domains()) {
        Ok(aor) => aor,
        Err(refusal) => {
            cx.admission().charge_and_log_rejection(
                request,
                flow,
                refusal.status,
                "not_registered",
            );
            cx.stats.registers.count(status_label(refusal.status));
            let reason = Some(refusal.reason);
            cx.sender()
                .respond_with(request, flow, refusal.status, reason, &refusal.fields);
            return true;
        }
    };

    let user = aor.trim_start_matches("sip:");
    let key = key_of_user(&cx.ids.sealer, user);
    if let Some(shard) = cx.node.other_shard(key.position) {
        cx.forward_sip(shard, ForwardedSip::of(request, flow));
        return true;
    }

    match cx.authenticator().look_up_user(request, flow) {
        LookupStatus::Ready => authorize_register(cx, inbound, key, &aor, now),
        LookupStatus::Pending | LookupStatus::Blocked => {}
        LookupStatus::Failed => {
            // While the directory is down, existing bindings may still be refreshed.
            request_unverified_refresh(cx, key, request, flow, now);
        }
    }
    true
}

/// Routes the REGISTER to the record's owner if its sender may register this address-of-record.
fn authorize_register(
    cx: &mut ShardContext,
    inbound: &InboundRequest,
    key: CallId,
    aor: &str,
    now: Instant,
) {
    let request = &inbound.request;
    let flow = &inbound.flow;
    let (auth, user) = cx.authenticator().authenticate(request, flow);
    if user.is_none() {
        if cx.authenticator().challenge(request, flow, &auth) {
            cx.stats.registers.count("401");
        }
        return;
    }

    let account = cx.auth.account(&cx.ids.sealer, request, flow);
    let allowed = account.and_then(|account| account.may_use(aor));
    // RFC 3261 10.3 step 4: third-party registration needs explicit permission.
    if !allowed.unwrap_or(user.as_deref() == aor.strip_prefix("sip:")) {
        cx.stats.registers.count(status_label(403));
        return cx.reject(request, flow, 403, "not_registered");
    }

    let bytes = with_binding_limit(request, account.and_then(|account| account.contacts));
    let flow = flow.clone();
    let message = wire::RelayPayload::Sip { flow, bytes };
    cx.cluster.routing().route(key, None, message, now);
}

/// Returns the counter label of a REGISTER response.
pub(crate) fn status_label(status: u16) -> &'static str {
    match status {
        200 => "200",
        400 => "400",
        401 => "401",
        403 => "403",
        404 => "404",
        420 => "420",
        423 => "423",
        500 => "500",
        503 => "503",
        _ => "other",
    }
}
