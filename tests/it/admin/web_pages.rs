//! A web page does not get the rights of the network in which its browser runs.

use std::net::{TcpStream, UdpSocket};
use std::time::Duration;

use tungstenite::Message;
use tungstenite::client::IntoClientRequest as _;

use super::revocation::{address, start};
use crate::harness::Dir;

const ORIGIN: &str = "https://app.example.com";

/// Calls through a WebSocket listener with these settings, from a peer's address. Returns the
/// status line of the final response.
fn call(listener: &str, origin: Option<&str>) -> String {
    let callee = UdpSocket::bind("127.0.0.1:0").unwrap();
    let callee_address = callee.local_addr().unwrap();
    let config = format!(
        "[[sip.listener]]\nlisten = 'ws://127.0.0.1:0'\n{listener}\n[app]\nkind = 'b2bua'\n\
         [[peer]]\nname = 'office'\nsources = ['127.0.0.1']\n\
         [[route]]\nmatch = {{ uri = '^sip:100@' }}\nto = ['sip:100@{callee_address}']\n"
    );
    let dir = Dir::new();
    let (_node, ready) = start(&dir, &config);
    let address = address(&ready, "ws://");

    let mut request = format!("ws://{address}/").into_client_request().unwrap();
    let headers = request.headers_mut();
    headers.insert("Sec-WebSocket-Protocol", "sip".parse().unwrap());
    if let Some(origin) = origin {
        headers.insert("Origin", origin.parse().unwrap());
    }
    let stream = TcpStream::connect(address).unwrap();
    let timeout = Some(Duration::from_secs(20));
    stream.set_read_timeout(timeout).unwrap();
    let (mut socket, _) = tungstenite::client(request, stream).unwrap();

    let invite = "INVITE sip:200@example.com SIP/2.0\r\n\
                  Via: SIP/2.0/WS a.invalid;branch=z9hG4bK1\r\n\
                  From: <sip:a@example.com>;tag=1\r\nTo: <sip:200@example.com>\r\nCall-ID: c\r\n\
                  CSeq: 1 INVITE\r\nContact: <sip:a@a.invalid;transport=ws>\r\n\
                  Max-Forwards: 70\r\nContent-Length: 0\r\n\r\n";
    socket.send(Message::Text(invite.into())).unwrap();
    loop {
        let response = socket.read().unwrap().into_text().unwrap();
        if response.starts_with("SIP/2.0 4") {
            return response.lines().next().unwrap().to_owned();
        }
    }
}

/// A caller that is admitted gets 404, because the number has no route.
#[test]
fn page_is_no_peer_unless_its_origin_is_listed() {
    assert_eq!(call("", Some(ORIGIN)), "SIP/2.0 403 Forbidden");
    assert_eq!(call("", None), "SIP/2.0 404 Not Found");
    let listed = format!("origins = ['{ORIGIN}']");
    assert_eq!(call(&listed, Some(ORIGIN)), "SIP/2.0 404 Not Found");
}
