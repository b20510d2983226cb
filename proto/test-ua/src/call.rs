//! A call of the test user agent: its dialog (RFC 3261 12), its state and the requests received in
//! it.

use std::net::SocketAddr;
use std::time::Duration;

use callring_sip::dialog::{has_sdp, sdp_of};
use callring_sip::digest::{DigestClient, Login, SignedRequest};
use callring_sip::sdp::Media;
use callring_sip::{Message, Method};

/// Identifies a call within one agent.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct CallNo(pub usize);

/// Where the ACK to a 2xx goes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AckRule {
    /// To the INVITE's destination, for each 2xx received.
    Same,
    /// To this address, for each 2xx received.
    To(SocketAddr),
    /// To the source of the 2xx, for each 2xx received.
    Source,
    /// Nowhere until [`Agent::ack`](super::Agent::ack) is called.
    Wait,
}

/// The state of a call.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CallState {
    /// No response with a To tag has been received.
    Calling,
    /// A provisional response with a To tag has been received, or an incoming call is pending.
    Ringing,
    /// The dialog is confirmed.
    Answered,
    /// The call has ended.
    Ended(End),
}

/// Why a call ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum End {
    /// Our BYE was answered with a 2xx.
    Local,
    /// The other side sent BYE.
    Remote,
    /// The INVITE was rejected with this status.
    Refused(u16),
    /// The INVITE had no final response in 64*T1.
    Unreachable,
    /// An in-dialog request got this status (481 or 408), or timed out (408).
    Lost(u16),
}

/// A request received in the dialog. Retransmissions are only counted.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Incoming {
    /// When it arrived.
    pub at: Duration,
    /// Its method.
    pub method: Method,
    /// Its CSeq number.
    pub cseq: u32,
    /// Its source address.
    pub source: SocketAddr,
    /// The status of our response, or 0 for an ACK and for a pending INVITE.
    pub answered: u16,
    /// The number of retransmissions received.
    pub repeats: u32,
}

/// A call and its dialog. A user's REGISTERs are also kept as a call, which is never answered.
#[derive(Clone, Debug)]
pub struct Call {
    /// The local user name: the one that registered or was called.
    pub user: String,
    /// The Call-ID.
    pub call_id: String,
    /// The local URI and tag: the From of outgoing requests.
    pub local: String,
    /// Our tag.
    pub local_tag: String,
    /// The remote URI, with its tag once known: the To of outgoing requests.
    pub remote: String,
    /// The remote tag, once known.
    pub remote_tag: Option<String>,
    /// The remote target: the URI of the newest Contact.
    pub target: String,
    /// The route set, in the order it is sent.
    pub routes: Vec<String>,
    /// The latest local CSeq number.
    pub cseq: u32,
    /// The latest remote CSeq number, or `None` before the first request.
    pub remote_cseq: Option<u32>,
    /// The version of the local SDP.
    pub sdp_version: u32,
    /// The latest remote SDP.
    pub description: bytes::Bytes,
    /// Where ACKs go.
    pub ack: AckRule,
    /// The call's state.
    pub state: CallState,
    /// The time and source of the first 2xx.
    pub answered: Option<(Duration, SocketAddr)>,
    /// The requests received in the dialog.
    pub incoming: Vec<Incoming>,
    /// The digest authentication state, if the agent has credentials.
    pub(super) digest: Option<DigestClient>,
    /// The capabilities of a call that negotiates its audio. Other calls send a fixed SDP.
    pub(super) media: Option<Media>,
}

impl Call {
    /// Keeps the message's SDP, if it has one, as the latest remote SDP.
    pub(super) fn record_sdp(&mut self, message: &Message) {
        if has_sdp(message) {
            self.description = sdp_of(message);
        }
    }

    /// The received requests with this method.
    pub fn incoming_with<'a>(
        &'a self,
        method: &'a Method,
    ) -> impl Iterator<Item = &'a Incoming> + 'a {
        self.incoming
            .iter()
            .filter(move |incoming| incoming.method == *method)
    }

    /// Whether the ACK for the INVITE with this CSeq number has been received.
    #[must_use]
    pub fn has_ack(&self, cseq: u32) -> bool {
        self.incoming_with(&Method::Ack).any(|ack| ack.cseq == cseq)
    }

    /// The credentials headers for the next request.
    pub(super) fn credentials(
        &mut self,
        method: &Method,
        branch: &str,
        body: &[u8],
    ) -> Vec<(String, String)> {
        let Some(digest) = &mut self.digest else {
            return Vec::new();
        };

        let request = SignedRequest {
            method: method.as_str(),
            uri: &self.target,
            body,
        };
        digest.authorization_fields(&request, branch)
    }

    /// Whether the INVITE was answered with a 2xx.
    #[must_use]
    pub const fn was_answered(&self) -> bool {
        self.answered.is_some()
    }
}

/// The parameters of a call to any SIP server. All URIs must be valid.
#[derive(Clone, Debug)]
pub struct Invitation {
    /// The Request-URI, which is also the To URI.
    pub uri: String,
    /// The From URI.
    pub from: String,
    /// The URI of an outbound proxy, with `lr`.
    pub proxy: Option<String>,
    /// The credentials for 401 and 407.
    pub login: Option<Login>,
    /// The RTP address and the codecs.
    pub media: Media,
}

/// A dialog that another user agent at the same address established, to be continued here.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AdoptedDialog {
    /// The Call-ID.
    pub call_id: String,
    /// From, with its tag.
    pub local: String,
    /// To, with its tag.
    pub remote: String,
    /// The other side's Contact URI.
    pub target: String,
    /// The newest CSeq number used.
    pub cseq: u32,
}
