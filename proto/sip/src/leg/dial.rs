//! `Dial`, the parameters of an outgoing call (RFC 3261 8.1.1; RFC 4028 7.1).

use bytes::Bytes;
use callring_base::flow::Flow;
use callring_base::time::Duration;

use crate::dialog::NAT_ROUTE;
use crate::dialog::session_timer::{MIN_SE, REGISTERED_SE};
use crate::registrar::Binding;

/// The default ring timeout, equal to a proxy's Timer C (RFC 3261 16.6).
const RING_TIMEOUT: Duration = Duration::from_secs(180);
/// The initial Max-Forwards of a request (RFC 3261 8.1.1.6).
pub(super) const DEFAULT_MAX_FORWARDS: u8 = 70;

/// The parameters of the initial INVITE of an outgoing leg.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Dial {
    /// Request-URI.
    pub target: String,
    /// From, as a name-addr. The leg generates the tag.
    pub from: String,
    /// To: a name-addr.
    pub to: String,
    /// Route values, in order (RFC 3261 8.1.2).
    pub routes: Vec<String>,
    /// Further header fields.
    pub headers: Vec<(String, String)>,
    /// Content-Type and body.
    pub body: Option<(String, Bytes)>,
    /// Max-Forwards. For a forwarded call, one less than the received value.
    pub max_forwards: u8,
    /// The INVITE is cancelled if unanswered for this long.
    pub ring_timeout: Duration,
    /// True if the application has an alternative destination. A target that sends no response at
    /// all is then given up after 4 seconds.
    pub has_alternative: bool,
    /// True if the INVITE is also sent to a server that has requested a pause with Retry-After.
    pub is_emergency: bool,
    /// The session interval to request, in seconds (RFC 4028 7.1). `None` requests no timer.
    pub session_expires: Option<u32>,
    /// The flow (connection or UDP address pair) on which the UA registered. If set, it is used
    /// instead of the Contact address.
    #[doc(hidden)]
    pub flow: Option<Box<Flow>>,
}

impl Dial {
    /// An INVITE from `from` to `target` with default settings and no body.
    #[must_use]
    pub fn new(target: &str, from: &str) -> Self {
        Self {
            target: target.to_owned(),
            from: from.to_owned(),
            to: format!("<{target}>"),
            routes: Vec::new(),
            headers: Vec::new(),
            body: None,
            max_forwards: DEFAULT_MAX_FORWARDS,
            ring_timeout: RING_TIMEOUT,
            has_alternative: false,
            is_emergency: false,
            session_expires: None,
            flow: None,
        }
    }

    /// An INVITE to a registered binding.
    #[must_use]
    pub fn to_phone(binding: &Binding, from: &str) -> Self {
        // Without a Path, the INVITE must use the flow of the REGISTER. `NAT_ROUTE` is never sent:
        // it is a marker that makes the dialog ignore the address in the Contact.
        let direct = binding.routes.is_empty();
        Self {
            routes: if direct {
                vec![NAT_ROUTE.to_owned()]
            } else {
                binding.routes.clone()
            },
            flow: direct.then(|| Box::new(binding.flow.clone())),
            ..Self::new(&binding.uri, from)
        }
    }

    /// Sets the SDP offer.
    #[must_use]
    pub fn offer(mut self, sdp: impl Into<Bytes>) -> Self {
        self.body = Some(("application/sdp".to_owned(), sdp.into()));
        self
    }

    /// Adds a header field.
    #[must_use]
    pub fn header(mut self, name: &str, value: &str) -> Self {
        self.headers.push((name.to_owned(), value.to_owned()));
        self
    }

    /// The INVITE's additional header fields, including those of the session timer.
    pub(super) fn fields(&self) -> Vec<(String, String)> {
        let mut fields = self.headers.clone();
        let Some(seconds) = self.session_expires else {
            return fields;
        };

        // A connection can fail unnoticed, so the interval is shorter for a UA that has registered
        // over one. We are the refresher, because we can reach that UA again through its next
        // registration (FLOWS.md F3.4).
        let is_connected = self.flow.as_ref().is_some_and(|flow| flow.is_stream());
        let session_expires = if is_connected {
            format!("{};refresher=uac", seconds.clamp(MIN_SE, REGISTERED_SE))
        } else {
            seconds.max(MIN_SE).to_string()
        };

        fields.push(("Session-Expires".to_owned(), session_expires));
        fields.push(("Min-SE".to_owned(), MIN_SE.to_string()));
        fields
    }
}
