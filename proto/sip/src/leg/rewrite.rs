//! Replaces the Via or Contact header fields in a message that we have already built.
//!
//! A stored message can become outdated before its last retransmission: the peer re-sends its
//! request with another Via, our request moves to another transport, or another cluster member
//! takes the call over and has a different Contact. Only the bytes are stored, so these functions
//! edit them. They rely on the form that our builders write, with full header names and CRLF line
//! ends.

use bytes::Bytes;

use crate::header::HeaderName;
use crate::message::Message;
use crate::write::ResponseBuilder;
use callring_base::flow::Flow;

/// The Via lines of a response to `request`, which arrived on `flow`.
pub(super) fn response_vias(request: &Message, flow: &Flow) -> Option<Vec<u8>> {
    // Only the response builder adds `received` and `rport` to the top Via. Build a throwaway
    // response, whose status does not matter, and keep its Via lines.
    let throwaway = ResponseBuilder::new(request, 100)
        .source(flow.remote)
        .build()
        .ok()?;
    let via_lines = lines(&throwaway).filter(|line| is_via(line));
    Some(via_lines.collect::<Vec<_>>().concat())
}

/// Replaces the Via lines in one of our requests or responses.
pub(super) fn with_vias(message: &Bytes, vias: &[u8]) -> Option<Bytes> {
    let head_len = lines(message).map(<[u8]>::len).sum::<usize>();
    let mut other_lines = lines(message).filter(|line| !is_via(line));

    // The Via lines follow the start line.
    let mut rewritten = other_lines.next()?.to_vec();
    rewritten.extend_from_slice(vias);
    for line in other_lines {
        rewritten.extend_from_slice(line);
    }

    rewritten.extend_from_slice(message.get(head_len..)?);
    Some(rewritten.into())
}

/// Replaces the transport and sent-by in the Via of one of our requests with those of `flow`.
pub(super) fn with_sent_by(request: &Bytes, flow: &Flow) -> Option<Bytes> {
    let via = lines(request).find(|line| is_via(line))?;
    let (_, params) = std::str::from_utf8(via).ok()?.split_once(';')?;

    let transport = flow.transport().via_name();
    let sent_by = &flow.advertise;
    let new_via = format!("Via: SIP/2.0/{transport} {sent_by};{params}");
    with_vias(request, new_via.as_bytes())
}

/// The start line and header lines of a message, with their line endings.
fn lines(message: &[u8]) -> impl Iterator<Item = &[u8]> {
    message
        .split_inclusive(|byte| *byte == b'\n')
        .take_while(|line| *line != b"\r\n")
}

fn is_via(line: &[u8]) -> bool {
    line.get(..4)
        .is_some_and(|name| name.eq_ignore_ascii_case(b"via:"))
}

/// Replaces the Contact in one of our responses. Returns `None` if it has none.
pub(super) fn with_contact(response: &Bytes, contact: &str) -> Option<Bytes> {
    let message = Message::parse(response.clone()).ok()?;
    let old = message.header(HeaderName::Contact)?;
    let line = [b"\r\nContact: ", old.as_bytes(), b"\r\n"].concat();

    let at = response
        .windows(line.len())
        .position(|window| window == line.as_slice())?;
    let (before, rest) = response.split_at_checked(at)?;
    let after = rest.get(line.len()..)?;

    let new = [before, b"\r\nContact: ", contact.as_bytes(), b"\r\n", after];
    Some(new.concat().into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_vias_are_rewritten() {
        let before = "SIP/2.0 200 OK\r\nVia: SIP/2.0/UDP a;branch=z9hG4bK1\r\n\
                      Via: SIP/2.0/UDP b;branch=z9hG4bK2\r\nCall-ID: c\r\nCSeq: 1 INFO\r\n\
                      Content-Length: 11\r\n\r\nVia: none\r\n";
        let after = with_vias(&Bytes::from_static(before.as_bytes()), b"Via: x\r\n");
        let expected = "SIP/2.0 200 OK\r\nVia: x\r\nCall-ID: c\r\nCSeq: 1 INFO\r\n\
                        Content-Length: 11\r\n\r\nVia: none\r\n";
        assert_eq!(after.unwrap(), expected);
    }

    #[test]
    fn only_the_contact_is_rewritten() {
        let before = "SIP/2.0 200 OK\r\nVia: SIP/2.0/UDP a;branch=z9hG4bKx\r\n\
                      From: <sip:a@b>;tag=1\r\nTo: <sip:b@b>;tag=2\r\nCall-ID: c\r\n\
                      CSeq: 1 INVITE\r\nContact: <sip:192.0.2.1:5060;transport=udp>\r\n\
                      Content-Length: 5\r\n\r\nv=0\r\n";
        let contact = "<sip:192.0.2.2:5060;transport=udp>";
        let after = with_contact(&Bytes::from_static(before.as_bytes()), contact);
        let expected = before.replace("192.0.2.1", "192.0.2.2");
        assert_eq!(after.unwrap(), expected);
        let none = before.replace("Contact", "X-Contact");
        assert_eq!(with_contact(&none.into(), contact), None);
    }
}
