//! Sans-IO WebSocket transport for SIP (RFC 6455, RFC 7118): the upgrade handshake and framing.
//!
//! tungstenite expects a socket, so it is given a pair of buffers ([`BufferIo`]). The caller pushes
//! received bytes in and polls for events. Outgoing SIP messages bypass that state:
//! [`encode_frame`] frames them, so the reading and the writing side of a connection share nothing.

use std::io;

use bytes::Bytes;
use callring_proto::base::limits::SIP_MESSAGE_BYTES_MAX;
use tungstenite::handshake::server::{ErrorResponse, Request, Response};
use tungstenite::http::{HeaderValue, StatusCode, header};
use tungstenite::protocol::frame::Frame;
use tungstenite::protocol::frame::coding::{Data, OpCode};
use tungstenite::protocol::{Message, WebSocket, WebSocketConfig};
use tungstenite::{Error, accept_hdr_with_config};

use crate::util::BufferIo;

/// The maximum size of an upgrade request's head.
pub(super) const HEAD_BYTES_MAX: usize = 8 << 10;
/// The read buffer that an idle WebSocket holds.
const BUFFER_BYTES: usize = 2 << 10;
/// The header size of a client's ping or pong: two bytes and the mask (RFC 6455 5.2).
const CONTROL_HEAD_BYTES: usize = 6;
/// A ping without a body (RFC 6455 5.5.2).
pub(super) const PING: &[u8] = &[0x89, 0];
/// A close frame with code 1012, service restart (RFC 6455 5.5.1, 7.4).
pub(super) const CLOSE_RESTART: &[u8] = &[0x88, 2, 0x03, 0xf4];

/// Restrictions on upgrade requests.
#[derive(Clone, Debug, Default)]
pub(super) struct UpgradePolicy {
    /// The required path, or `None` for any.
    pub(super) path: Option<String>,
    /// The permitted origins, or empty for all. Requests without an Origin header are always
    /// permitted.
    pub(super) origins: Vec<String>,
}

/// The server side of an open WebSocket.
#[derive(Debug)]
pub(super) struct SipWebSocket {
    socket: WebSocket<BufferIo>,
    /// Whether a web page has opened it, although the listener lists no origins.
    pub(super) is_from_unlisted_page: bool,
}

/// A complete message or control frame from the client.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum WebSocketEvent {
    Sip(Bytes),
    /// A ping or pong, with its size on the wire. Pings get an automatic response.
    Control(usize),
    /// The client closed the WebSocket.
    Closed,
}

impl SipWebSocket {
    /// Handles the upgrade request in `head`. Returns the HTTP response to send, and the WebSocket
    /// or the reason for rejecting it.
    pub(super) fn open(head: &[u8], policy: &UpgradePolicy) -> (Vec<u8>, Result<Self, String>) {
        let config = WebSocketConfig::default()
            .read_buffer_size(BUFFER_BYTES)
            .write_buffer_size(0)
            .max_message_size(Some(SIP_MESSAGE_BYTES_MAX))
            .max_frame_size(Some(SIP_MESSAGE_BYTES_MAX));
        let io = BufferIo {
            incoming: head.into(),
            outgoing: Vec::new(),
        };

        let mut has_origin = false;
        let callback = |request: &Request, mut response: Response| {
            has_origin = request.headers().contains_key(header::ORIGIN);
            if let Err((status, reason)) = check_upgrade(request, policy) {
                let mut rejection = ErrorResponse::new(Some(reason.to_owned()));
                *rejection.status_mut() = status;
                return Err(rejection);
            }

            let sip = HeaderValue::from_static("sip");
            let headers = response.headers_mut();
            headers.insert(header::SEC_WEBSOCKET_PROTOCOL, sip);
            Ok(response)
        };

        let accepted = accept_hdr_with_config(io, callback, Some(config));
        let accepted = accepted.map_err(|error| match &error {
            tungstenite::HandshakeError::Failure(Error::Http(rejection)) => {
                let reason = rejection.body().clone().unwrap_or_default();
                let reason = String::from_utf8_lossy(&reason).into_owned();
                (rejection.status(), reason)
            }
            other => (StatusCode::BAD_REQUEST, other.to_string()),
        });

        match accepted {
            Ok(mut socket) => {
                let response = std::mem::take(&mut socket.get_mut().outgoing);
                let opened = Self {
                    socket,
                    is_from_unlisted_page: has_origin && policy.origins.is_empty(),
                };
                (response, Ok(opened))
            }
            Err((status, reason)) => {
                let response = format!(
                    "HTTP/1.1 {status}\r\nSec-WebSocket-Version: 13\r\nConnection: close\r\n\
                     Content-Length: 0\r\n\r\n"
                );
                (response.into_bytes(), Err(reason))
            }
        }
    }

    /// Adds received bytes. Call [`SipWebSocket::poll`] until it returns `None` before adding more.
    pub(super) fn push(&mut self, bytes: &[u8]) {
        self.socket.get_mut().incoming.extend_from_slice(bytes);
    }

    /// Returns the next complete event.
    pub(super) fn poll(&mut self) -> Result<Option<WebSocketEvent>, String> {
        loop {
            match self.socket.read() {
                Ok(Message::Text(text)) => return Ok(Some(WebSocketEvent::Sip(text.into()))),
                Ok(Message::Binary(bytes)) => return Ok(Some(WebSocketEvent::Sip(bytes))),
                Ok(Message::Close(_)) | Err(Error::ConnectionClosed) => {
                    return Ok(Some(WebSocketEvent::Closed));
                }
                Ok(Message::Ping(body) | Message::Pong(body)) => {
                    return Ok(Some(WebSocketEvent::Control(
                        CONTROL_HEAD_BYTES + body.len(),
                    )));
                }
                Ok(Message::Frame(_)) => {} // never returned by `read`
                Err(Error::Io(error)) if error.kind() == io::ErrorKind::WouldBlock => {
                    return Ok(None);
                }
                Err(error) => return Err(error.to_string()),
            }
        }
    }

    /// Takes the pending automatic responses to pings and to a close.
    pub(super) fn take_responses(&mut self) -> Option<Bytes> {
        // Writing to a buffer cannot fail, and a closed WebSocket has nothing left to send.
        let _ = self.socket.flush();
        let outgoing = std::mem::take(&mut self.socket.get_mut().outgoing);
        (!outgoing.is_empty()).then(|| outgoing.into())
    }
}

/// Checks an upgrade request. The error is the HTTP status and the reason.
fn check_upgrade(
    request: &Request,
    policy: &UpgradePolicy,
) -> Result<(), (StatusCode, &'static str)> {
    let path = policy.path.as_deref();
    if path.is_some_and(|path| path != request.uri().path()) {
        return Err((StatusCode::NOT_FOUND, "wrong WebSocket path"));
    }

    let headers = request.headers();
    let is_permitted = |origin: &HeaderValue| {
        policy
            .origins
            .iter()
            .any(|permitted| permitted.as_bytes().eq_ignore_ascii_case(origin.as_bytes()))
    };
    if !policy.origins.is_empty()
        && headers
            .get(header::ORIGIN)
            .is_some_and(|origin| !is_permitted(origin))
    {
        return Err((
            StatusCode::FORBIDDEN,
            "the Origin header is not in `origins`",
        ));
    }

    let offers_sip = headers
        .get_all(header::SEC_WEBSOCKET_PROTOCOL)
        .iter()
        .filter_map(|value| value.to_str().ok())
        .flat_map(|list| list.split(','))
        .any(|protocol| protocol.trim().eq_ignore_ascii_case("sip"));
    if !offers_sip {
        let reason = "the client does not offer the WebSocket subprotocol `sip`";
        return Err((StatusCode::BAD_REQUEST, reason));
    }
    Ok(())
}

/// Appends a SIP message as a WebSocket frame: text if it is valid UTF-8, otherwise binary (RFC
/// 7118 5).
pub(super) fn encode_frame(message: &Bytes, out: &mut Vec<u8>) {
    let is_text = std::str::from_utf8(message).is_ok();
    let kind = if is_text { Data::Text } else { Data::Binary };
    let frame = Frame::message(message.clone(), OpCode::Data(kind), true);
    // Writing to a `Vec` cannot fail.
    let _ = frame.format(out);
}
