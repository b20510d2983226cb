//! Tests of the user agent on a real socket.

use std::net::UdpSocket;

use bytes::Bytes;

use super::*;
use crate::proto::sip::{Message, ResponseBuilder};

#[test]
fn two_phones_on_loopback_see_what_was_sent() {
    let phone = Phone::bind("127.0.0.1:0".parse().unwrap()).unwrap();
    let deaf = UdpSocket::bind("127.0.0.1:0").unwrap();
    let (call, invite) = phone.invite(deaf.local_addr().unwrap(), AckRule::Same);
    let mut buffer = [0; 2000];
    let (length, source) = deaf.recv_from(&mut buffer).unwrap();
    assert_eq!(source, phone.local());
    let request = Message::parse(Bytes::copy_from_slice(&buffer[..length])).unwrap();
    let busy = ResponseBuilder::new(&request, 486)
        .to_tag("server1")
        .build();
    deaf.send_to(&busy.unwrap(), source).unwrap();
    let answer = phone.wait_final(invite, GIVE_UP).unwrap();
    assert_eq!(answer.status, 486);
    assert_eq!(phone.wait_end(call, GIVE_UP), Some(End::Refused(486)));
    let capture = phone.capture();
    let ways: Vec<Direction> = capture
        .of_call(call)
        .map(|packet| packet.direction)
        .collect();
    use Direction::{Received, Sent};
    assert!(
        ways.ends_with(&[Received, Sent]) && ways[0] == Sent,
        "{ways:?}"
    );
}
