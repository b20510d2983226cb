//! The outputs that a call holds until its INVITE reservation is granted (SIP.md S3.1).
//!
//! Retransmissions of one INVITE may reach several members, and each starts a call at once. The
//! reservation decides which of those calls exists. Until then, nothing with our To tag may be
//! sent. If the reservation is denied, the requests that were received are forwarded to the call
//! that won.

use bytes::Bytes;
use callring_base::flow::Flow;
use callring_sip::message::Message;

use crate::shard::common::{GatedOutput, Trigger};

/// The maximum number of requests buffered while a call's reservation is pending.
const BUFFERED_MAX: usize = 4;

/// The state of a call whose INVITE reservation has not been granted yet.
#[derive(Default)]
pub(crate) struct PendingSetup {
    /// The INVITE and its flow, to forward if another call wins. `None` if the reservation had been
    /// granted and is being checked again, so that the caller may already know this call's To tag.
    pub(crate) invite: Option<(Flow, Bytes)>,
    /// The outputs held back, each with what caused it.
    pub(crate) held: Vec<(GatedOutput, Trigger)>,
    /// Requests that arrived meanwhile.
    pub(crate) buffered: Vec<(Flow, Bytes)>,
    /// Whether the INVITE was authenticated.
    pub(crate) authenticated: bool,
    /// The 100 Trying that has become due meanwhile, and its flow.
    pub(crate) trying: Option<(Flow, Bytes)>,
}

impl PendingSetup {
    pub(crate) fn buffer(&mut self, flow: &Flow, request: &Message) {
        if self.buffered.len() < BUFFERED_MAX {
            self.buffered.push((flow.clone(), request.bytes().clone()));
        }
    }

    pub(crate) fn hold(&mut self, outputs: Vec<GatedOutput>, trigger: Trigger) {
        let outputs = outputs.into_iter().map(|output| (output, trigger));
        self.held.extend(outputs);
    }
}
