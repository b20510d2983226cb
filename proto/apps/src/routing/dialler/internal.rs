//! The INVITE by which one call takes the place of a party in another call (SIP.md S7.2).
//!
//! An attended transfer or a pickup connects parties of two calls, which may have different owners.
//! The calls are not merged. One dials the other over an
//! [internal dialog](callring_app::internal_dialog), and the other puts that leg in the place of
//! the dialog that is replaced.
//!
//! A transfer to an application uses an internal dialog too. Its INVITE starts a new call (S7.3).

use std::time::Duration;

use callring_app::internal_dialog::{APPLICATION_FIELD, has_marker, is_internal};
use callring_app::{Call, Command, Dial, LegId, Message};
use serde::{Deserialize, Serialize};

use super::tls;
use crate::common::is_among;
use crate::routing::ApplicationRoute;

/// The other call has its own ring timeouts, and may try several targets.
const RING_TIMEOUT: Duration = Duration::from_mins(5);

/// The status with which a call declines to replace a dialog, so that the party is called again.
pub(crate) const NOT_REPLACEABLE: u16 = 481;

/// The header field that has the [`ReplacementRequest`], in JSON.
const REQUEST_FIELD: &str = "Callring-Replaces";

/// The header field with which a queue's caller names the ticket of a taker.
pub(crate) const QUEUE_FIELD: &str = "Callring-Queue";

/// Precedes the application's name in [`InternalTarget::uri`].
const APPLICATION_SCHEME: &str = "application:";

/// Returns whether a header field has a meaning only in the INVITE of an internal dialog.
pub(crate) fn is_internal_field(name: &str) -> bool {
    is_among(name, &[REQUEST_FIELD, APPLICATION_FIELD, QUEUE_FIELD])
}

/// The address and the dialog with which another call can be dialled over an internal dialog. That
/// call returns it in the response to a dialog lookup. It can also stand for a new call of an
/// application.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct InternalTarget {
    /// The Request-URI that leads to the other call, or the application.
    pub(crate) uri: String,
    /// The URI under which the UA of the dialog knows its other party, or that leads to the
    /// application.
    pub(crate) party: String,
    /// The local tag of the dialog.
    pub(crate) tag: String,
    /// Whether the dialog may be replaced only while it is early (RFC 3891 3).
    pub(crate) is_early_only: bool,
}

/// Which transfers the call that sends an internal INVITE executes itself.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum TransferPolicy {
    /// It executes the transfers of both parties.
    ExecuteAll,
    /// It executes a party's transfers only if the router requires that for the party.
    PerParty,
}

impl InternalTarget {
    /// Returns the target for the application to which the URI `dialled` is routed. Returns `None`
    /// if an INVITE to that URI would go to an existing call instead.
    pub(crate) fn application(route: ApplicationRoute, dialled: &str) -> Option<Self> {
        (!has_marker(dialled)).then(|| Self {
            uri: format!("{APPLICATION_SCHEME}{}", route.name.unwrap_or_default()),
            party: dialled.to_owned(),
            tag: String::new(),
            is_early_only: false,
        })
    }

    /// Returns whether the INVITE starts a new call.
    pub(crate) fn is_application(&self) -> bool {
        self.uri.starts_with(APPLICATION_SCHEME)
    }

    /// Returns the INVITE, without its body, for the UA at the end of `leg`.
    pub(crate) fn invite<S>(
        &self,
        call: &mut Call<'_, S>,
        leg: LegId,
        transfers: TransferPolicy,
    ) -> Dial {
        let application = self.uri.strip_prefix(APPLICATION_SCHEME);
        let uri = application.map_or(&self.uri, |_| &self.party);
        // The scheme makes the other call keep to TLS as well.
        let uri = match uri.strip_prefix("sip:") {
            Some(rest) if tls::is_required(call) => format!("sips:{rest}"),
            _ => uri.clone(),
        };

        let dialog = call.at(leg).dialog();
        let dial = Dial {
            to: format!("<{}>", self.party),
            ring_timeout: RING_TIMEOUT,
            ..Dial::new(&uri, &dialog.remote_uri)
        };
        match application {
            Some("") => return dial,
            Some(name) => return dial.header(APPLICATION_FIELD, name),
            None => {}
        }

        let request = ReplacementRequest {
            tag: self.tag.clone(),
            is_early_only: self.is_early_only,
            is_for_internal_leg: is_internal(&dialog.flow),
            is_unencrypted: !dialog.flow.transport().is_secure(),
            executes_transfers: transfers == TransferPolicy::ExecuteAll,
        };
        let request = serde_json::to_string(&request).expect("strings and flags are valid JSON");
        dial.header(REQUEST_FIELD, &request)
    }
}

/// What the INVITE of an internal dialog requests.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct ReplacementRequest {
    /// The local tag of the dialog to replace.
    tag: String,
    pub(crate) is_early_only: bool,
    /// Whether the party for which the sending call dials is itself at an internal leg.
    is_for_internal_leg: bool,
    /// Whether that party's leg lacks TLS.
    is_unencrypted: bool,
    /// Whether the sending call executes the transfers of both parties.
    pub(crate) executes_transfers: bool,
}

impl ReplacementRequest {
    pub(crate) fn of(invite: &Message) -> Option<Self> {
        serde_json::from_str(invite.header_named(REQUEST_FIELD)?).ok()
    }

    /// Returns the leg to replace, unless it has ended.
    pub(crate) fn leg<S>(&self, call: &Call<'_, S>) -> Option<LegId> {
        call.context().legs.find(|leg| {
            let is_present = leg.ended().is_none() && !leg.is_ending() && !leg.is_cancelled();
            is_present && leg.dialog().local_tag.eq_ignore_ascii_case(&self.tag)
        })
    }

    /// Returns whether a bridge to the leg `other` would continue a `sips:` call without TLS.
    pub(crate) fn lacks_tls<S>(&self, call: &Call<'_, S>, other: Option<LegId>) -> bool {
        let other = other.and_then(|leg| call.context().legs.leg(leg));
        let is_other_unencrypted =
            other.is_some_and(|leg| !leg.dialog().flow.transport().is_secure());
        tls::is_required(call) && (self.is_unencrypted || is_other_unencrypted)
    }

    /// Returns whether a bridge to the leg `other` could close a cycle of calls. That is possible
    /// if `other` and the sending call's remaining leg are both internal. Such a cycle would
    /// contain no endpoint, so nothing would ever hang it up.
    pub(crate) fn may_close_cycle<S>(&self, call: &Call<'_, S>, other: Option<LegId>) -> bool {
        self.is_for_internal_leg && other.is_some_and(|leg| is_internal_leg(call, leg))
    }
}

pub(crate) fn is_internal_leg<S>(call: &Call<'_, S>, leg: LegId) -> bool {
    let leg = call.context().legs.leg(leg);
    leg.is_some_and(|leg| is_internal(&leg.dialog().flow))
}

/// Logs the call at the other end of the current leg, if that leg is internal.
pub(crate) fn log_joined_call<S>(call: &mut Call<'_, S>) {
    let dialog = call.dialog();
    if is_internal(&dialog.flow)
        && let Some(other) = call.call_of_dialog(&dialog.call_id, &dialog.remote_tag)
    {
        tracing::info!(key = ?call.id(), ?other, "joined with another call");
        call.push_command(Command::Note(format!("joined it with the call {other}")));
    }
}
