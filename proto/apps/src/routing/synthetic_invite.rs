//! Builds the INVITE of a transfer or a forwarding, which has none of its own to route.

use bytes::Bytes;
use callring_app::Message;

use crate::common::Fields;
use crate::media::sdp::SDP;

/// Builds the INVITE that a UA with the address `from` would send to `uri`. Returns `None` if the
/// result is not a valid message.
pub(crate) fn invite_for(uri: &str, from: &str, fields: &Fields, sdp: &[u8]) -> Option<Message> {
    let mut text = format!(
        "INVITE {uri} SIP/2.0\r\nVia: SIP/2.0/UDP callring.invalid;branch=z9hG4bK0\r\n\
         Max-Forwards: 70\r\nFrom: {from};tag=0\r\nTo: <{uri}>\r\nCall-ID: 0\r\nCSeq: 1 INVITE\r\n"
    );

    let content_type = (!sdp.is_empty()).then(|| ("Content-Type".to_owned(), SDP.to_owned()));
    for (name, value) in fields.iter().chain(&content_type) {
        if value.contains(['\r', '\n']) {
            return None;
        }
        text += &format!("{name}: {value}\r\n");
    }

    text += &format!("Content-Length: {}\r\n\r\n", sdp.len());
    Message::parse(Bytes::from([text.as_bytes(), sdp].concat())).ok()
}
