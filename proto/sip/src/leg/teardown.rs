//! Leg teardown: hanging up with BYE, CANCEL or a rejection (RFC 3261 15).
//!
//! A BYE cannot always be sent when it is requested: an ACK may be outstanding in either direction,
//! and the worker thread that runs the call must supply an [`Egress`] with the transport path and
//! Via branch. [`Teardown`] records that a BYE is *wanted*, why, and with what content. The leg
//! decides when it may be sent.

use bytes::Bytes;

use super::client_transaction::RequestPurpose;
use super::error::CallError;
use super::uac::{Egress, RequestWriter, as_body};
use crate::effect::EndCause;
use crate::method::Method;

/// Extra content for our BYE or CANCEL. A CANCEL has no body (RFC 3261 9.1).
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct HangupOptions {
    /// Header fields, such as `Reason` (RFC 3326).
    pub headers: Vec<(String, String)>,
    /// Content-Type and body, such as a trunk's ISUP release (RFC 3398 7.2.2).
    pub body: Option<(String, Bytes)>,
}

impl HangupOptions {
    /// Adds the Reason "Call completed elsewhere", so that the UA shows no missed call (RFC 3326).
    #[must_use]
    pub fn elsewhere() -> Self {
        let reason = "SIP;cause=200;text=\"Call completed elsewhere\"";
        Self {
            headers: vec![("Reason".to_owned(), reason.to_owned())],
            body: None,
        }
    }
}

/// Whether, and why, a BYE is to be sent as soon as possible.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum ByeReason {
    /// No BYE has been requested.
    #[default]
    NotWanted,
    /// The leg was hung up.
    Requested,
    /// The ACK for our 2xx did not arrive.
    Unacked,
    /// The session was not refreshed in time.
    Expired,
    /// The peer has lost the dialog but gets a BYE anyway.
    DialogLost,
}

/// The state of our BYE. The options are not replicated, so a cluster member that takes the call
/// over hangs up without them.
#[derive(Clone, Debug, Default)]
pub(super) struct Teardown {
    bye: ByeReason,
    options: HangupOptions,
}

impl Teardown {
    /// Sets the extra content, unless an earlier hangup has set some.
    pub(super) fn set_options(&mut self, options: HangupOptions) {
        if self.options == HangupOptions::default() {
            self.options = options;
        }
    }

    /// The application's header fields for the BYE, CANCEL or rejection.
    pub(super) fn headers(&self) -> &[(String, String)] {
        &self.options.headers
    }

    pub(super) fn take_headers(&mut self) -> Vec<(String, String)> {
        std::mem::take(&mut self.options.headers)
    }

    /// Requests a BYE. Returns false if one was already requested.
    pub(super) fn request_bye(&mut self) -> bool {
        let is_new = !self.is_wanted();
        if is_new {
            self.bye = ByeReason::Requested;
        }
        is_new
    }

    /// Requests a BYE because no ACK arrived.
    pub(super) fn on_ack_missing(&mut self) {
        if self.request_bye() {
            self.bye = ByeReason::Unacked;
        }
    }

    /// Requests a BYE because the session expired.
    pub(super) fn on_session_expired(&mut self) {
        if self.request_bye() {
            self.bye = ByeReason::Expired;
        }
    }

    /// Records that the BYE follows the peer's loss of the dialog.
    pub(super) fn on_dialog_lost(&mut self) {
        self.bye = ByeReason::DialogLost;
    }

    /// The name of the message whose absence made the BYE necessary, if any.
    pub(super) fn missed(&self) -> Option<&'static str> {
        match self.bye {
            ByeReason::Unacked => Some("ACK"),
            ByeReason::Expired => Some("refresh"),
            ByeReason::NotWanted | ByeReason::Requested | ByeReason::DialogLost => None,
        }
    }

    /// The cause with which the BYE ends the leg.
    pub(super) fn end_cause(&self) -> EndCause {
        match self.bye {
            ByeReason::DialogLost => EndCause::Lost,
            _ => EndCause::OwnBye,
        }
    }

    /// Queues the BYE, and resets this state.
    pub(super) fn send_bye(
        &mut self,
        mut writer: RequestWriter<'_>,
        egress: Egress,
    ) -> Result<(), CallError> {
        let Self { options, .. } = std::mem::take(self);
        let body = as_body(&options.body);
        let sent = writer.write(
            Method::Bye,
            RequestPurpose::App,
            &options.headers,
            body,
            egress,
        );
        writer.out.mark_changed();
        sent.map(drop)
    }

    pub(super) fn is_wanted(&self) -> bool {
        self.bye != ByeReason::NotWanted
    }

    pub(super) fn restore(wanted: bool) -> Self {
        let mut teardown = Self::default();
        if wanted {
            teardown.request_bye();
        }
        teardown
    }
}
