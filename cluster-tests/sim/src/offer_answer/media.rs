//! A UA's offer/answer state (RFC 3264). Each SDP is identified by its audio port.

use bytes::Bytes;
use callring_proto::sip::dialog::origin::version;

use crate::invariants::Invariant;
use crate::ua::UaContext;

/// The local and remote SDP of one UA.
#[derive(Debug)]
pub(super) struct OfferAnswer {
    /// The UA's name in the `o=` line.
    name: String,
    /// The base port. Each new SDP uses the next port above it.
    base: u16,
    /// The number of SDPs created.
    created: u16,
    /// The port of the local SDP in effect.
    pub(super) local_port: u16,
    /// The port of the latest remote SDP, or 0 if there is none yet.
    pub(super) remote_port: u16,
    /// The version and port of the latest remote SDP.
    remote_sdp: Option<(u64, u16)>,
    /// The port of the local offer that awaits its answer.
    offered: Option<u16>,
}

impl OfferAnswer {
    pub(super) fn new(name: &str, base: u16) -> Self {
        Self {
            name: name.to_owned(),
            base,
            created: 0,
            local_port: 0,
            remote_port: 0,
            remote_sdp: None,
            offered: None,
        }
    }

    /// Whether a local offer awaits its answer.
    pub(super) fn has_pending_offer(&self) -> bool {
        self.offered.is_some()
    }

    /// Whether both sides have an SDP and no offer is pending.
    pub(super) fn is_agreed(&self) -> bool {
        self.has_both_sdps() && self.offered.is_none()
    }

    /// Whether both sides have an SDP, even if an offer is pending.
    pub(super) fn has_both_sdps(&self) -> bool {
        self.local_port != 0 && self.remote_port != 0
    }

    /// Creates an offer with a new SDP.
    pub(super) fn offer(&mut self) -> Bytes {
        let port = self.next_port();
        self.offered = Some(port);
        self.build_sdp(port)
    }

    /// Applies a remote offer and returns the answer, which has a new SDP if `change` is set.
    pub(super) fn answer(
        &mut self,
        offer: &[u8],
        change: bool,
        cx: &mut UaContext<'_>,
    ) -> Option<Bytes> {
        if let Err(violation) = self.apply_remote(offer) {
            cx.report(Invariant::SameMedia, violation);
            return None;
        }
        if change || self.local_port == 0 {
            self.local_port = self.next_port();
        }
        Some(self.build_sdp(self.local_port))
    }

    /// Returns the SDP for a response to an INVITE with this body: an answer, or an offer if the
    /// body is empty.
    pub(super) fn on_invite(
        &mut self,
        body: &[u8],
        change: bool,
        cx: &mut UaContext<'_>,
    ) -> Option<Bytes> {
        match body {
            [] => Some(self.offer()),
            offer => self.answer(offer, change, cx),
        }
    }

    /// Applies the body of a message, if it has one: as the answer to the pending offer, or else as
    /// an offer, to which it returns the answer.
    pub(super) fn on_body(&mut self, body: &[u8], cx: &mut UaContext<'_>) -> Option<Bytes> {
        if body.is_empty() {
            return None;
        }
        let Some(port) = self.offered.take() else {
            return self.answer(body, false, cx);
        };

        self.local_port = port;
        if let Err(violation) = self.apply_remote(body) {
            cx.report(Invariant::SameMedia, violation);
        }
        None
    }

    /// Discards the pending offer after a rejection.
    pub(super) fn on_rejected(&mut self) {
        self.offered = None;
    }

    fn apply_remote(&mut self, sdp: &[u8]) -> Result<(), String> {
        let text = String::from_utf8_lossy(sdp).into_owned();
        let port = text.split("m=audio ").nth(1).and_then(|rest| {
            let number = rest.split(' ').next()?;
            number.parse().ok()
        });
        let port = port.ok_or_else(|| format!("no description: {text:?}"))?;
        let version = version(sdp).ok_or("a description without an origin")?;

        // RFC 3264 8: a UA ignores an SDP whose version it already has.
        let known = self.remote_sdp.is_some_and(|(last, _)| last == version);
        if known && self.remote_sdp != Some((version, port)) {
            return Err(format!("another description of the same version: {text:?}"));
        }

        self.remote_sdp = Some((version, port));
        self.remote_port = port;
        Ok(())
    }

    fn next_port(&mut self) -> u16 {
        self.created += 1;
        self.base + self.created
    }

    fn build_sdp(&self, port: u16) -> Bytes {
        let name = &self.name;
        let version = port - self.base;
        let text = format!(
            "v=0\r\no={name} 1 {version} IN IP4 192.0.2.9\r\ns=-\r\nc=IN IP4 192.0.2.9\r\nt=0 0\r\n\
             m=audio {port} RTP/AVP 0\r\n"
        );
        text.into()
    }
}
