//! Builds the messages of scripted UAs, and records those of the shards.
//!
//! Header lines may end in LF or CRLF. The pseudo-header `To-tag: TAG` sets the tag of To.

use std::fmt;
use std::sync::Arc;

use bytes::Bytes;
use callring_proto::sip::digest::{ChallengeOutcome, DigestClient, Login, SignedRequest};
use callring_proto::sip::{HeaderName, Message, ResponseBuilder};

pub const URL: &str = "http://192.0.2.5/route";
pub const CALLER: &str = "192.0.2.9:5070";
pub const CALLEE: &str = "192.0.2.20:5080";
pub const OTHER: &str = "192.0.2.30:5090";
pub const OFFER: &str =
    "v=0\r\no=- 1 1 IN IP4 192.0.2.9\r\ns=-\r\nt=0 0\r\nm=audio 4000 RTP/AVP 0\r\n";
pub const ANSWER: &str =
    "v=0\r\no=b 5 1 IN IP4 192.0.2.20\r\ns=-\r\nt=0 0\r\nm=audio 6 RTP/AVP 0\r\n";

/// A request as text. Nothing is validated, so it may be malformed.
#[derive(Clone, Debug)]
#[must_use]
pub struct Request {
    method: String,
    uri: String,
    sent_by: String,
    branch: String,
    from: String,
    from_tag: String,
    to: String,
    to_tag: String,
    call_id: String,
    cseq: u32,
    contact: String,
    extra: String,
    body: String,
}

/// A request from [`CALLER`] to `ivr`. `call` determines the Call-ID and From tag, and `extra`
/// holds additional header lines.
pub fn request(method: &str, call: &str, cseq: u32, branch: &str, extra: &str) -> Request {
    let tagged = extra.strip_prefix("To-tag: ");
    let (tag, extra) = tagged.map_or(("", extra), |rest| rest.split_once('\n').expect("a line"));

    Request {
        method: method.to_owned(),
        uri: "sip:ivr@192.0.2.1".to_owned(),
        sent_by: CALLER.to_owned(),
        branch: branch.to_owned(),
        from: "<sip:a@192.0.2.9>".to_owned(),
        from_tag: format!("f{call}"),
        to: "<sip:ivr@192.0.2.1>".to_owned(),
        to_tag: tag.to_owned(),
        call_id: call.to_owned(),
        cseq,
        contact: format!("<sip:a@{CALLER}>"),
        extra: crlf(extra),
        body: String::new(),
    }
}

impl Request {
    /// A request from the UA at `address` in the dialog of `received`, a request sent to that UA.
    /// The UA's tag is `b` if `received` has no To tag.
    pub fn from_callee(address: &str, received: &Message, method: &str, cseq: u32) -> Self {
        let untagged = |name| {
            let value = received.header(name).expect("a mandatory header");
            value.split_once(";tag=").map_or(value, |(rest, _)| rest)
        };

        let branch = format!("callee{cseq}{method}");
        request(method, received.call_id(), cseq, &branch, "")
            .uri("sip:192.0.2.1")
            .sent_by(address)
            .from(untagged(HeaderName::To))
            .tag(received.to_tag().unwrap_or("b"))
            .to(untagged(HeaderName::From))
            .to_tag(received.from_tag().unwrap_or_default())
            .contact(&format!("<sip:b@{address}>"))
    }

    pub fn uri(mut self, uri: &str) -> Self {
        self.uri = uri.to_owned();
        self
    }

    /// Sets the address in Via and Contact.
    pub fn sent_by(mut self, address: &str) -> Self {
        self.contact = self.contact.replace(&self.sent_by, address);
        self.sent_by = address.to_owned();
        self
    }

    /// Sets From, except for its tag.
    pub fn from(mut self, value: &str) -> Self {
        self.from = value.to_owned();
        self
    }

    /// Sets the tag of From.
    pub fn tag(mut self, tag: &str) -> Self {
        self.from_tag = tag.to_owned();
        self
    }

    /// Sets To, except for its tag.
    pub fn to(mut self, value: &str) -> Self {
        self.to = value.to_owned();
        self
    }

    /// Sets the tag of To, or removes it if `tag` is empty.
    pub fn to_tag(mut self, tag: &str) -> Self {
        self.to_tag = tag.to_owned();
        self
    }

    /// Sets Contact, or removes it if `value` is empty.
    pub fn contact(mut self, value: &str) -> Self {
        self.contact = value.to_owned();
        self
    }

    /// Adds header lines.
    pub fn headers(mut self, lines: &str) -> Self {
        self.extra += &crlf(lines);
        self
    }

    /// Sets a body whose Content-Type is among the additional headers.
    pub fn body(mut self, body: &str) -> Self {
        self.body = body.to_owned();
        self
    }

    /// Sets an SDP body, unless it is empty.
    pub fn sdp(mut self, body: &str) -> Self {
        if !body.is_empty() {
            self.extra += "Content-Type: application/sdp\r\n";
        }
        self.body(body)
    }

    /// The request line and all headers but Content-Length.
    pub(crate) fn head(&self) -> String {
        let optional = |before: &str, value: &str, after: &str| match value {
            "" => String::new(),
            _ => [before, value, after].concat(),
        };

        let Self {
            method, uri, cseq, ..
        } = self;
        let lines = [
            format!("{method} {uri} SIP/2.0"),
            format!(
                "Via: SIP/2.0/UDP {};branch=z9hG4bK{}",
                self.sent_by, self.branch
            ),
            format!("From: {};tag={}", self.from, self.from_tag),
            format!("To: {}{}", self.to, optional(";tag=", &self.to_tag, "")),
            format!("Call-ID: {}", self.call_id),
            format!("CSeq: {cseq} {method}"),
            "Max-Forwards: 70".to_owned(),
            optional("Contact: ", &self.contact, "\r\n") + &self.extra,
        ];
        lines.join("\r\n")
    }

    pub fn bytes(&self) -> Bytes {
        self.to_string().into()
    }

    pub fn parsed(&self) -> Message {
        Message::parse(self.bytes()).expect("a valid request")
    }
}

impl fmt::Display for Request {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let head = self.head();
        let body = &self.body;
        let length = body.len();
        write!(out, "{head}Content-Length: {length}\r\n\r\n{body}")
    }
}

/// A response with these additional header lines. The body is SDP unless they have a Content-Type.
pub fn response(request: &Message, status: u16, extra: &str, body: &str) -> Bytes {
    let mut builder = ResponseBuilder::new(request, status);
    let mut kind = "application/sdp";
    for line in extra.lines() {
        match line.split_once(": ").expect("a header line") {
            ("To-tag", tag) => builder = builder.to_tag(tag),
            ("Content-Type", value) => kind = value,
            (name, value) => builder = builder.header(name, value),
        }
    }

    if !body.is_empty() {
        builder = builder.body(kind, body.as_bytes());
    }
    builder.build().expect("a valid response")
}

/// Ends every line with CRLF.
pub fn crlf(text: impl fmt::Display) -> String {
    text.to_string().replace("\r\n", "\n").replace('\n', "\r\n")
}

/// The header line with which a [`request`] responds to a digest challenge. `credentials` is a user
/// name and its password.
pub fn authorization(challenge: &Message, method: &str, credentials: (&str, &str)) -> String {
    let (user, password) = credentials;
    let login = Login::new(user, password).expect("a valid user name");
    let mut client = DigestClient::new(Arc::new(login));
    let outcome = client.on_challenge(challenge);
    assert_eq!(outcome, ChallengeOutcome::Asked, "{challenge:?}");

    let signed = SignedRequest {
        method,
        uri: "sip:ivr@192.0.2.1",
        body: b"",
    };
    let (name, value) = client.authorization_fields(&signed, "mine").remove(0);
    format!("{name}: {value}\n")
}
