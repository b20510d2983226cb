//! Forwards a response to the member that sent its request, if that request belongs to no
//! replicated record, whose owner would get the response instead. A response to a virtual IP
//! arrives at the member that has the address, which need not be the sender (SIP.md S6).
//!
//! The response travels in a `Submit` frame, which otherwise carries requests between members. The
//! sender has put its [`owner_hint`] in its Via.

use bytes::Bytes;
use callring_base::flow::Flow;
use callring_cluster::wire::Submit;
use callring_sip::locator::owner_hint;
use callring_sip::message::Message;

use crate::shard::context::ShardContext;

/// Precedes a response in a `Submit` frame, which distinguishes it from a request.
const RESPONSE_MARK: &[u8] = b"\0";

/// Sends `response` to the shard at `position` of each other live member with this owner hint.
/// Returns whether there was one.
pub(super) fn forward(
    cx: &mut ShardContext,
    hint: u16,
    position: u64,
    flow: &Flow,
    response: &Message,
) -> bool {
    let view = &cx.node.view;
    let mut is_forwarded = false;
    for member in view.live().map(|info| info.id) {
        if member != view.me && owner_hint(member.node) == hint {
            let submit = Submit {
                hops: 0,
                flow: flow.clone(),
                bytes: [RESPONSE_MARK, response.bytes()].concat().into(),
            };
            cx.cluster
                .setup_mut()
                .forward_submitted(position, member, submit);
            is_forwarded = true;
        }
    }
    is_forwarded
}

/// Returns the response in the bytes of a `Submit` frame, or `None` if they are a request.
pub(super) fn parse(bytes: &Bytes) -> Option<Message> {
    let response = bytes.slice_ref(bytes.strip_prefix(RESPONSE_MARK)?);
    Message::parse(response).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn marked_response_is_not_a_sip_message() {
        let response = "SIP/2.0 200 OK\r\nVia: SIP/2.0/UDP a;branch=z9hG4bKa\r\n\
                        From: <sip:a>;tag=a\r\nTo: <sip:b>\r\nCall-ID: c\r\n\
                        CSeq: 1 OPTIONS\r\nContent-Length: 0\r\n\r\n";
        let marked = Bytes::from([RESPONSE_MARK, response.as_bytes()].concat());
        assert_eq!(
            parse(&marked).and_then(|response| response.status()),
            Some(200)
        );
        assert!(Message::parse(marked).is_err());
    }
}
