//! Replaces a server's private media address in SDP for a recipient outside its local networks.
//!
//! This is done when a message is sent, so it covers every offer and answer, also after a takeover
//! or after the recipient has changed networks, and a leg stores nothing for it.

use std::net::IpAddr;

use bytes::Bytes;

use callring_app::Apps;
use callring_sip::dialog::has_sdp;
use callring_sip::message::Message;

/// Returns the message as `recipient` must get it, or `None` if it needs no change.
pub(super) fn rewrite(apps: &Apps, recipient: IpAddr, bytes: &Bytes) -> Option<Bytes> {
    let peers = apps
        .pbx_rules()
        .values()
        .filter(|rules| rules.is_external(recipient));
    // Most recipients are external to no server, and their messages need not be parsed.
    peers.clone().next()?;

    let message = Message::parse(bytes.clone()).ok().filter(has_sdp)?;
    let external = |private| {
        peers
            .clone()
            .find_map(|rules| rules.external_media.get(&private).copied())
    };

    let mut body = Vec::with_capacity(message.body().len());
    for line in lines(message.body()) {
        let replaced = replace_address(line, external);
        body.extend_from_slice(replaced.as_ref().map_or(line, String::as_bytes));
    }
    if body == message.body() {
        return None;
    }

    // callring has written the message, so Content-Length has this spelling.
    let mut out = Vec::with_capacity(bytes.len());
    for line in lines(bytes.strip_suffix(message.body())?) {
        if line.starts_with(b"Content-Length:") {
            out.extend(format!("Content-Length: {}\r\n", body.len()).bytes());
        } else {
            out.extend_from_slice(line);
        }
    }
    out.extend(body);
    Some(out.into())
}

fn lines(text: &[u8]) -> impl Iterator<Item = &[u8]> {
    text.split_inclusive(|byte| *byte == b'\n')
}

/// The origin line is kept, because it identifies the session (RFC 3264 8).
fn replace_address(line: &[u8], external: impl Fn(IpAddr) -> Option<IpAddr>) -> Option<String> {
    let line = str::from_utf8(line).ok();
    let line = line.filter(|line| line.starts_with("c=") || line.starts_with("a=rtcp:"))?;
    let (start, address) = line.trim_end().rsplit_once(' ')?;
    Some(format!("{start} {}\r\n", external(address.parse().ok()?)?))
}
