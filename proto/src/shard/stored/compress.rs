//! LZ4 compression of call state, with a preset SIP and SDP dictionary. The state is stored on
//! every replica for the whole call, and half of it is common to all calls.

use callring_base::limits::FRAME_BYTES_MAX;
use lz4_flex::block::{
    compress_into_with_dict, decompress_into_with_dict, get_maximum_output_size,
};

/// The preset dictionary, with the most common text last. It is part of the layout: any change
/// needs a new state version.
const DICTIONARY: &[u8] = b"\
    a=ptime:20\r\na=maxptime:150\r\na=fmtp:111 minptime=10;useinbandfec=1\r\na=rtcp-mux\r\n\
    a=rtpmap:111 opus/48000/2\r\na=rtpmap:9 G722/8000\r\na=rtpmap:18 G729/8000\r\n\
    a=fmtp:18 annexb=no\r\na=fmtp:101 0-16\r\na=rtpmap:101 telephone-event/8000\r\n\
    a=rtpmap:8 PCMA/8000\r\na=rtpmap:0 PCMU/8000\r\na=sendrecv\r\n\
    v=0\r\no=- 1 1 IN IP4 \r\ns=-\r\nc=IN IP4 \r\nt=0 0\r\nm=audio  RTP/AVP 0 8 101\r\n\
    Session-Expires: 1800;refresher=uac\r\nRequire: timer\r\n\
    Content-Type: application/sdp\r\nContent-Length: \r\n\r\n\
    Allow: INVITE, ACK, BYE, CANCEL, OPTIONS, INFO, UPDATE, PRACK, REFER, SUBSCRIBE, NOTIFY, \
    MESSAGE\r\nSupported: timer, 100rel\r\n\
    SIP/2.0 200 OK\r\nVia: SIP/2.0/UDP ;rport=5060;received=\r\n\
    ;branch=z9hG4bK\r\nRecord-Route: <sip:;lr>\r\nContact: <sip:;transport=tcp>\r\n\
    From: <sip:>;tag=\r\nTo: <sip:>;tag=\r\nCall-ID: \r\nCSeq: 1 INVITE\r\n\
    :5060;transport=udp><sip:";

/// Returns `head`, the uncompressed length and the compressed bytes, without spare capacity.
pub(super) fn compress(head: u8, plain: &[u8]) -> Box<[u8]> {
    let length = u32::try_from(plain.len()).unwrap_or(u32::MAX);
    let mut out = vec![head];
    out.extend(length.to_le_bytes());

    let start = out.len();
    out.resize(start + get_maximum_output_size(plain.len()), 0);
    let compressed = &mut out[start..];
    let used = compress_into_with_dict(plain, compressed, DICTIONARY);
    out.truncate(start + used.expect("the buffer fits the worst case"));
    out.into_boxed_slice()
}

/// Decompresses a length-prefixed block. Returns `None` if it is invalid or would exceed the frame
/// size limit.
pub(super) fn decompress(compressed: &[u8]) -> Option<Vec<u8>> {
    let (length, compressed) = compressed.split_first_chunk()?;
    let length = usize::try_from(u32::from_le_bytes(*length)).ok()?;
    if length > FRAME_BYTES_MAX {
        return None;
    }

    let mut plain = vec![0; length];
    let used = decompress_into_with_dict(compressed, &mut plain, DICTIONARY);
    (used.ok()? == length).then_some(plain)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn round_trips_and_shrinks_common_sip_text() {
        let usual = b"Content-Type: application/sdp\r\nCSeq: 1 INVITE\r\nSupported: timer, 100rel";
        let noise: Vec<u8> = (0..70_000_u32)
            .map(|n| (n.wrapping_mul(n) >> 7) as u8)
            .collect();
        for (plain, max) in [(&b""[..], 7), (b"x", 8), (usual, 30), (&noise, 71_000)] {
            let compressed = compress(7, plain);
            assert!(
                compressed.len() <= max,
                "{} of {}",
                compressed.len(),
                plain.len()
            );
            assert_eq!(compressed.split_first().map(|(head, _)| *head), Some(7));
            assert_eq!(decompress(&compressed[1..]).as_deref(), Some(plain));
        }
    }

    #[test]
    fn invalid_input_is_rejected() {
        let compressed = compress(0, &[b'a'; 500]);
        let compressed = &compressed[1..];
        for cut in 0..compressed.len() {
            assert_eq!(decompress(&compressed[..cut]), None);
        }
        let mut endless = compressed.to_vec();
        endless[..4].copy_from_slice(&u32::MAX.to_le_bytes());
        assert_eq!(decompress(&endless), None);
        assert_eq!(decompress(&[compressed, &[0]].concat()), None);
    }
}
