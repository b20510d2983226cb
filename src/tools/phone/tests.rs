//! Tests of the user agent on a real socket.

use std::net::UdpSocket;

use bytes::Bytes;
use callring_proto::sip::{Message, ResponseBuilder};

use super::*;

#[test]
fn rejected_invite_is_acked_and_captured() {
    let phone = Phone::bind("127.0.0.1:0".parse().unwrap()).unwrap();
    let server = UdpSocket::bind("127.0.0.1:0").unwrap();
    let (call, invite) = phone.invite(server.local_addr().unwrap(), AckRule::Same);
    let mut buffer = [0; 2000];
    let (length, source) = server.recv_from(&mut buffer).unwrap();
    assert_eq!(source, phone.local());
    let request = Message::parse(Bytes::copy_from_slice(&buffer[..length])).unwrap();
    let busy = ResponseBuilder::new(&request, 486)
        .to_tag("server1")
        .build();
    server.send_to(&busy.unwrap(), source).unwrap();
    let answer = phone.wait_final(invite, TRANSACTION_TIMEOUT).unwrap();
    assert_eq!(answer.status, 486);
    assert_eq!(
        phone.wait_end(call, TRANSACTION_TIMEOUT),
        Some(End::Refused(486))
    );
    let capture = phone.capture();
    let directions: Vec<Direction> = capture
        .of_call(call)
        .map(|packet| packet.direction)
        .collect();
    use Direction::{Received, Sent};
    assert!(
        directions.ends_with(&[Received, Sent]) && directions[0] == Sent,
        "{directions:?}"
    );
}
