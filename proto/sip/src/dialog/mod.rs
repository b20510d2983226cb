//! Dialog state as plain data (RFC 3261 12).
//!
//! Matches requests to a dialog and supplies the fields of our next request. Sending,
//! retransmission and replication happen elsewhere.
//!
//! [`Dialog`] is stored in a call's replicated record, whose format must not change. Its fields are
//! therefore fixed, and two of them carry extra facts. A route set that consists of one pseudo
//! route marks a peer behind a NAT; see [`Dialog::is_behind_nat`]. Suffixes of `peer_supported`
//! record the extensions that the peer required, and whether only a re-INVITE changes its remote
//! target.

pub mod body;
pub mod offer;
pub mod origin;
pub mod session_timer;
mod target;

use body::find_sdp;
use bytes::Bytes;
use callring_base::flow::Flow;
use callring_base::peer::is_sips;
pub use origin::{version, with_next_version};
use serde::{Deserialize, Serialize};
pub(crate) use target::{NAT_ROUTE, request_flow};
pub use target::{NextHop, dialog_target, next_hop, next_hop_of, next_hop_uri, udp_destination};

use super::capabilities::SUPPORTED;
use super::header::{HeaderName, NameAddr, with_tag, without_tag};
use super::message::Message;
use super::method::Method;
use super::nat::{Reachability, endpoint_via, is_callee_behind_nat};
use super::uri::Uri;
use super::write::RequestBuilder;

/// Our role in the INVITE that created the dialog.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum DialogRole {
    /// The peer sent the INVITE.
    Uas,
    /// We sent the INVITE.
    Uac,
}

/// The state of a dialog.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum DialogState {
    /// No 2xx yet (RFC 3261 12.1).
    Early,
    /// A 2xx has been queued, sent or received.
    Confirmed,
    /// Terminated (RFC 3261 12.3, 15).
    Ended,
}

/// The SDP of both sides. It is stored because a cluster member that takes the call over must
/// refresh the session with the same SDP.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Session {
    /// The last SDP that we sent.
    pub local: Bytes,
    /// The last SDP that the peer sent.
    pub remote: Bytes,
}

/// How a request's CSeq compares with the dialog's remote sequence number.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CSeqOrder {
    /// Higher than any seen before.
    Fresh,
    /// Out of order: RFC 3261 12.2.2 requires a 500.
    Stale,
}

/// Whether a request changed the dialog's remote target.
#[derive(Clone, Copy, PartialEq, Eq)]
enum RemoteTarget {
    Changed,
    Unchanged,
}

/// One dialog. Peers' tags and URIs are kept byte for byte (SIP.md S2, S4).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Dialog {
    /// The leg's Call-ID.
    pub call_id: String,
    /// Whether we are the UAC or the UAS.
    pub orientation: DialogRole,
    /// Early, confirmed or ended.
    pub stage: DialogState,
    /// Our tag: a [locator](crate::locator), from which any member can find the call.
    pub local_tag: String,
    /// The peer's tag; empty for an RFC 2543 peer.
    pub remote_tag: String,
    /// Our From or To value, without its tag.
    pub local_uri: String,
    /// The peer's From or To value, without its tag.
    pub remote_uri: String,
    /// The last CSeq number we used; 0 if none.
    pub local_seq: u32,
    /// The last CSeq number the peer used.
    pub remote_seq: Option<u32>,
    /// Route values in the order that our requests carry them (RFC 3261 12.1); see
    /// [`Dialog::is_behind_nat`].
    pub route_set: Vec<String>,
    /// The peer's Contact URI.
    pub remote_target: String,
    /// The INVITE's target was a sips URI (RFC 3261 12.1.1).
    pub secure: bool,
    /// The transport path (a connection, or a pair of UDP addresses) on which the peer's latest
    /// request arrived.
    pub flow: Flow,
    /// The Contact that we last sent.
    pub contact: String,
    /// The peer's Allow.
    pub peer_allow: Option<String>,
    /// The peer's Supported value, followed by `+tag` for each unknown extension that it required,
    /// and by `-target-by-update` if it applies target refreshes only from re-INVITEs.
    pub peer_supported: Option<String>,
    /// The local and remote SDP.
    pub session: Session,
}

impl Dialog {
    /// Creates the early dialog for a received INVITE (RFC 3261 12.1.1).
    #[must_use]
    pub fn incoming(invite: &Message, local_tag: &str, flow: &Flow) -> Self {
        let value = |name| invite.header(name).unwrap_or_default();
        let flow = flow.clone();
        let secure = is_sips(invite.request_uri());
        let mut dialog = Self {
            call_id: invite.call_id().to_owned(),
            orientation: DialogRole::Uas,
            stage: DialogState::Early,
            local_tag: local_tag.to_owned(),
            remote_tag: invite.from_tag().unwrap_or_default().to_owned(),
            local_uri: without_tag(value(HeaderName::To)).into_owned(),
            remote_uri: without_tag(value(HeaderName::From)).into_owned(),
            local_seq: 0,
            remote_seq: Some(invite.cseq_number()),
            // RFC 3261 12.1.1: as received, in order.
            route_set: invite.owned_values(HeaderName::RecordRoute),
            remote_target: contact_uri(invite).unwrap_or_default(),
            secure,
            contact: contact_value(&flow, secure),
            flow,
            peer_allow: invite.joined(HeaderName::Allow),
            peer_supported: peer_capabilities(invite),
            session: Session {
                local: Bytes::new(),
                remote: sdp_of(invite),
            },
        };

        dialog.detect_nat(invite, RemoteTarget::Changed);
        dialog
    }

    /// Whether requests to the peer go to its source address instead of its Contact.
    #[must_use]
    pub fn is_behind_nat(&self) -> bool {
        target::is_nat_route(&self.route_set)
    }

    /// Sends all further requests on the dialog's existing flow, as for a peer behind a NAT. The
    /// address in the peer's Contact and the route set are no longer used for routing.
    pub fn keep_flow(&mut self) {
        self.route_set = vec![NAT_ROUTE.to_owned()];
    }

    /// Detects a NAT from a request that passed no proxy. Once a remote target has been found to be
    /// behind a NAT, that result is kept even if the peer has since corrected its Via. It is
    /// revoked only if the remote target changes, or if a request shows that the peer listens on
    /// another port than it sends from (SIP.md S6).
    fn detect_nat(&mut self, request: &Message, remote_target: RemoteTarget) {
        // A connection or a route set is used whether or not there is a NAT.
        let has_proxy = !self.route_set.is_empty() && !self.is_behind_nat();
        if self.flow.is_stream() || has_proxy {
            return;
        }

        let (Some(via), Ok(contact)) = (endpoint_via(request), Uri::parse(&self.remote_target))
        else {
            return;
        };

        let reachability = Reachability::of(&contact, Some(&via), self.flow.remote);
        // Behind a NAT, requests must use the dialog's flow instead of the Contact, which
        // `keep_flow` arranges. The same holds for a GRUU, which does not name the peer's
        // location.
        if reachability == Reachability::Nat || target::is_gruu(&contact) {
            return self.keep_flow();
        }

        // The route set is empty or the pseudo route here, so clearing it revokes an earlier NAT.
        let has_listening_port = matches!(reachability, Reachability::ListeningPort(_));
        if has_listening_port || remote_target == RemoteTarget::Changed {
            self.route_set.clear();
        }
    }

    /// Detects a NAT from the remote target that a response has set. `registered` is the Contact of
    /// the callee's binding, if the INVITE was sent on that binding's UDP flow.
    fn detect_nat_of_callee(&mut self, registered: Option<&str>) {
        let registered = registered.and_then(|uri| Uri::parse(uri).ok());
        if self.route_set.is_empty()
            && let Ok(contact) = Uri::parse(&self.remote_target)
            && (target::is_gruu(&contact)
                || is_callee_behind_nat(&contact, registered.as_ref(), self.flow.remote))
        {
            self.keep_flow();
        }
    }

    /// Creates the state for an outgoing INVITE. It becomes a dialog when a response
    /// carries a To tag. `uris` are From and To without tags, then the target. `routes` are the
    /// INVITE's Route values, and `ids` are the Call-ID and our tag (RFC 3261 8.1.1, 12.1.2).
    #[must_use]
    pub fn outgoing(uris: [&str; 3], routes: &[String], ids: [&str; 2], flow: &Flow) -> Self {
        let [local_uri, remote_uri, target] = uris;
        let [call_id, local_tag] = ids;
        let secure = is_sips(target);

        Self {
            call_id: call_id.to_owned(),
            orientation: DialogRole::Uac,
            stage: DialogState::Early,
            local_tag: local_tag.to_owned(),
            remote_tag: String::new(),
            local_uri: local_uri.to_owned(),
            remote_uri: remote_uri.to_owned(),
            local_seq: 0,
            remote_seq: None,
            route_set: routes.to_vec(),
            remote_target: target.to_owned(),
            secure,
            contact: contact_value(flow, secure),
            flow: flow.clone(),
            peer_allow: None,
            peer_supported: None,
            session: Session::default(),
        }
    }

    /// Sets the dialog state from a response to our INVITE, or recomputes it from the 2xx (RFC 3261
    /// 12.1.2, 13.2.2.4).
    pub fn establish(&mut self, response: &Message) {
        let tag = response.to_tag().unwrap_or_default();
        tag.clone_into(&mut self.remote_tag);

        let uses_flow = self.is_behind_nat() && !self.flow.is_stream();
        let registered = uses_flow.then(|| self.remote_target.clone());

        self.route_set = response.owned_values(HeaderName::RecordRoute);
        self.route_set.reverse();
        if let Some(target) = contact_uri(response) {
            self.remote_target = target;
        }
        self.detect_nat_of_callee(registered.as_deref());

        self.peer_allow = response
            .joined(HeaderName::Allow)
            .or_else(|| self.peer_allow.take());
        self.peer_supported = peer_capabilities(response).or_else(|| self.peer_supported.take());
    }

    /// Whether the dialog exists, early or confirmed. False for an outgoing INVITE until a response
    /// carries a To tag.
    #[must_use]
    pub fn is_established(&self) -> bool {
        self.orientation == DialogRole::Uas
            || self.stage != DialogState::Early
            || !self.remote_tag.is_empty()
    }

    /// Whether a received request has this dialog's Call-ID and tags (RFC 3261 12.2.2).
    #[must_use]
    pub fn matches(&self, request: &Message) -> bool {
        let Some(to_tag) = request.to_tag() else {
            return false;
        };
        let from_tag = request.from_tag().unwrap_or_default();

        request.call_id() == self.call_id
            && to_tag.eq_ignore_ascii_case(&self.local_tag)
            && from_tag.eq_ignore_ascii_case(&self.remote_tag)
    }

    /// Checks that the request's CSeq has increased. Gaps are allowed (RFC 3261 12.2.2).
    #[must_use]
    #[doc(hidden)]
    pub fn order(&self, request: &Message) -> CSeqOrder {
        match self.remote_seq {
            Some(seen) if request.cseq_number() <= seen => CSeqOrder::Stale,
            _ => CSeqOrder::Fresh,
        }
    }

    /// Updates the remote CSeq, flow, remote target and SDP from an in-order request.
    pub fn on_request(&mut self, request: &Message, flow: &Flow) {
        self.remote_seq = Some(request.cseq_number());
        self.flow = flow.clone();

        let mut remote_target = RemoteTarget::Unchanged;
        if is_target_refresh(request.method()) {
            if let Some(target) = contact_uri(request) {
                if self.remote_target != target {
                    remote_target = RemoteTarget::Changed;
                }
                self.remote_target = target; // RFC 3261 12.2.2
            }
            if let Some(allow) = request.joined(HeaderName::Allow) {
                self.peer_allow = Some(allow);
            }
        }

        self.detect_nat(request, remote_target);

        // An offer takes effect only when accepted (RFC 3264 4), and a PRACK is always accepted.
        if *request.method() == Method::Prack {
            self.take_remote_session(request);
        }
    }

    /// Updates the dialog from the 2xx to our target refresh request (RFC 3261 12.2.1.2, RFC 3311
    /// 5.2).
    pub fn on_accepted(&mut self, response: &Message) {
        if let Some(target) = contact_uri(response).filter(|uri| *uri != self.remote_target) {
            self.remote_target = target;
            self.detect_nat_of_callee(None);
        }

        if let Some(allow) = response.joined(HeaderName::Allow) {
            self.peer_allow = Some(allow);
        }

        self.take_remote_session(response);
    }

    /// Whether the peer required all these comma-separated option tags at call setup, although this
    /// stack does not support them. The application has accepted the call, so it handles those
    /// extensions.
    #[must_use]
    pub(crate) fn has_required(&self, tags: &str) -> bool {
        let capabilities = self.peer_supported.as_deref().unwrap_or_default();
        let was_required = |tag: &str| {
            capabilities
                .split(", ")
                .any(|entry| entry.strip_prefix('+') == Some(tag))
        };
        tags.split(", ").all(was_required)
    }

    /// Handles a 405 or 501 to our request: removes its method from the peer's Allow list (RFC 3261
    /// 21.4.6).
    pub fn on_unknown(&mut self, method: &Method, response: &Message) {
        let listed = response.joined(HeaderName::Allow);
        let Some(allow) = listed.as_deref().or(self.peer_allow.as_deref()) else {
            return;
        };

        let others: Vec<&str> = allow
            .split(',')
            .map(str::trim)
            .filter(|name| *name != method.as_str())
            .collect();
        self.peer_allow = Some(others.join(", "));
    }

    /// Whether the peer's last Allow header lists this method. Without one, all methods but UPDATE
    /// are assumed to be supported (RFC 3311 4).
    pub(crate) fn allows(&self, method: &Method) -> bool {
        match self.peer_allow.as_deref() {
            Some(allow) => allow.split(',').any(|name| name.trim() == method.as_str()),
            None => *method != Method::Update,
        }
    }

    /// Whether the peer takes our new Contact from an UPDATE, as RFC 3311 5.2 requires. Otherwise
    /// only a re-INVITE changes its remote target.
    #[must_use]
    pub(crate) fn is_moved_by_update(&self) -> bool {
        let supported = self.peer_supported.as_deref();
        !supported.is_some_and(|tags| tags.ends_with(NEEDS_REINVITE))
    }

    /// The From value for our requests.
    #[must_use]
    pub fn local_value(&self) -> String {
        with_tag(&self.local_uri, &self.local_tag)
    }

    /// The To value for our requests. An RFC 2543 peer has no tag.
    #[must_use]
    pub fn remote_value(&self) -> String {
        if self.remote_tag.is_empty() {
            self.remote_uri.clone()
        } else {
            with_tag(&self.remote_uri, &self.remote_tag)
        }
    }

    /// Starts a request in this dialog, to be sent to `hop` on `flow` (RFC 3261 12.2.1.1).
    pub(crate) fn request<'a>(
        &'a self,
        method: Method,
        hop: NextHop,
        flow: &'a Flow,
        branch: &'a str,
    ) -> RequestBuilder<'a> {
        RequestBuilder::new(method, hop.uri)
            .via(flow.transport(), flow.advertise.as_ref(), branch)
            .from(self.local_value())
            .to(self.remote_value())
            .call_id(self.call_id.as_str())
            .routes(hop.routes)
    }

    /// Whether the Contact that we last sent matches this transport and advertised address.
    #[must_use]
    pub fn names(&self, transport: &str, advertise: &str) -> bool {
        // This compares the Contact piece by piece, to avoid allocating.
        let rest = contact_parts(transport, advertise, self.secure)
            .into_iter()
            .try_fold(self.contact.as_str(), str::strip_prefix);
        rest == Some("")
    }

    /// Stores the message's SDP, if any, as the remote SDP.
    pub(crate) fn take_remote_session(&mut self, message: &Message) {
        let sdp = sdp_of(message);
        if !sdp.is_empty() {
            self.session.remote = sdp;
        }
    }

    /// Allocates our next CSeq number, above `floor`. The floor skips the numbers that a member
    /// which ran the call earlier may have used without replicating them (PROTOCOL.md rule 23).
    pub(crate) fn next_seq(&mut self, floor: u32) -> u32 {
        self.local_seq = self.local_seq.max(floor).saturating_add(1);
        self.local_seq
    }

    /// Sets our Contact for messages sent on `flow` (SIP.md S1.1).
    pub(crate) fn set_contact(&mut self, flow: &Flow) {
        self.contact = contact_value(flow, self.secure);
    }
}

/// Appended to the Supported value of a peer that applies target refreshes only from re-INVITEs.
const NEEDS_REINVITE: &str = ", -target-by-update";

/// Returns the sender's Supported value, extended with its required extensions and known product
/// quirks.
fn peer_capabilities(message: &Message) -> Option<String> {
    let supported = message.joined(HeaderName::Supported);

    // belle-sip (linphone and its derivatives) allows UPDATE and responds 200, but keeps using the
    // old remote target.
    let product = [HeaderName::UserAgent, HeaderName::Server]
        .iter()
        .find_map(|name| message.header(*name));
    let is_belle_sip = product.is_some_and(|product| {
        let product = product.to_ascii_lowercase();
        product.contains("linphone") || product.contains("belle-sip")
    });

    let mut suffix: String = message
        .require()
        .filter(|tag| !SUPPORTED.contains(tag))
        .map(|tag| format!(", +{tag}"))
        .collect();
    if is_belle_sip {
        suffix.push_str(NEEDS_REINVITE);
    }

    if suffix.is_empty() {
        return supported;
    }
    Some(format!("{}{suffix}", supported.unwrap_or_default()))
}

/// Whether a method refreshes the session: it may carry an offer and restarts the session timer
/// (RFC 3261 14, RFC 3311 5.1, RFC 4028 4).
#[must_use]
pub fn is_session_refresh(method: &Method) -> bool {
    matches!(method, Method::Invite | Method::Update)
}

/// Whether a method is a target refresh and therefore carries a Contact (RFC 3261 12.2, RFC 3311
/// 5.1, RFC 3515 2.2, RFC 6665 8.1).
#[must_use]
pub fn is_target_refresh(method: &Method) -> bool {
    matches!(method, Method::Subscribe | Method::Notify | Method::Refer)
        || is_session_refresh(method)
}

/// Whether a message contains SDP.
#[must_use]
pub fn has_sdp(message: &Message) -> bool {
    message
        .content_type()
        .is_some_and(|content_type| find_sdp(content_type, message.body()).is_some())
}

/// Returns a message's SDP, or empty bytes if it has none.
#[must_use]
pub fn sdp_of(message: &Message) -> Bytes {
    let content_type = message.content_type().unwrap_or_default();
    let body = message.body();
    let sdp = find_sdp(content_type, body).and_then(|range| body.get(range));

    // Copy it: a slice would keep the whole datagram alive for the duration of the call.
    sdp.map(Bytes::copy_from_slice).unwrap_or_default()
}

fn contact_uri(message: &Message) -> Option<String> {
    message
        .contact()
        .map(|contact: NameAddr<'_>| contact.uri.as_str().to_owned())
}

/// Returns the Contact for a message sent on `flow` (SIP.md S1.1). `secure` is true in a dialog
/// created with a sips URI.
#[must_use]
pub fn contact_value(flow: &Flow, secure: bool) -> String {
    contact_parts(flow.transport().uri_name(), &flow.advertise, secure).concat()
}

fn contact_parts<'a>(transport: &'a str, advertise: &'a str, secure: bool) -> [&'a str; 7] {
    let (scheme, transport) = match (transport, secure) {
        // The sips scheme implies TLS (RFC 3261 12.1.1, 26.2.2).
        ("tls", true) => ("sips", "tcp"),
        ("wss", true) => ("sips", "ws"),
        // URIs use `ws` for secure WebSockets too (RFC 7118 5.2.4).
        ("wss", false) => ("sip", "ws"),
        (other, _) => ("sip", other),
    };
    ["<", scheme, ":", advertise, ";transport=", transport, ">"]
}
