//! `tools floor ADDRESS`: a minimal stateless UAS, the baseline for `benches/report`. It copies
//! five header fields into each response, and has no transactions and no validation.

use std::io;
use std::net::UdpSocket;

const SDP: &str = "v=0\r\no=floor 1 1 IN IP4 127.0.0.1\r\ns=-\r\nc=IN IP4 127.0.0.1\r\nt=0 0\r\n\
                   m=audio 9 RTP/AVP 0\r\na=rtpmap:0 PCMU/8000\r\na=inactive\r\n";

fn response(request: &str, line: &str, contact: &str, body: &str) -> String {
    let mut text = String::with_capacity(1024);
    text.push_str(line);

    let copied = ["Via:", "From:", "To:", "Call-ID:", "CSeq:"];
    for field in request
        .split("\r\n")
        .skip(1)
        .take_while(|field| !field.is_empty())
    {
        if copied.iter().any(|name| field.starts_with(name)) {
            text.push_str(field);
            if field.starts_with("To:") && !field.contains(";tag=") {
                text.push_str(";tag=floor");
            }
            text.push_str("\r\n");
        }
    }

    text.push_str(contact);
    if !body.is_empty() {
        text.push_str("Content-Type: application/sdp\r\n");
    }
    text.push_str(&format!("Content-Length: {}\r\n\r\n{body}", body.len()));
    text
}

pub(crate) fn main() -> io::Result<()> {
    let address = std::env::args().nth(2).expect("usage: floor ADDRESS");
    let socket = UdpSocket::bind(&address)?;
    // Best effort: bursts overflow the default buffer.
    let _ = rustix::net::sockopt::set_socket_recv_buffer_size(&socket, 4 << 20);

    let contact = format!("Contact: <sip:{address}>\r\n");
    let mut buffer = [0; 4096];
    loop {
        let (length, source) = socket.recv_from(&mut buffer)?;
        let Ok(request) = std::str::from_utf8(&buffer[..length]) else {
            continue;
        };

        let ok = "SIP/2.0 200 OK\r\n";
        if request.starts_with("INVITE ") {
            let ringing = response(request, "SIP/2.0 180 Ringing\r\n", &contact, "");
            socket.send_to(ringing.as_bytes(), source)?;
            socket.send_to(response(request, ok, &contact, SDP).as_bytes(), source)?;
        } else if request.starts_with("BYE ") {
            socket.send_to(response(request, ok, &contact, "").as_bytes(), source)?;
        }
    }
}
