//! A mock carrier that responds with 200 to the cluster's OPTIONS and REGISTER requests.

use std::net::{IpAddr, SocketAddr, UdpSocket};

use bytes::Bytes;
use callring_proto::sip::{HeaderName, Message, ResponseBuilder};

/// Starts the mock on a free UDP port of `host`. It runs until the process exits.
pub(super) fn start(host: IpAddr) -> SocketAddr {
    let socket = UdpSocket::bind((host, 0)).unwrap();
    let address = socket.local_addr().unwrap();
    std::thread::spawn(move || {
        let mut buffer = [0; 4_096];
        while let Ok((length, source)) = socket.recv_from(&mut buffer) {
            let request = Message::parse(Bytes::copy_from_slice(&buffer[..length])).unwrap();
            let response = ResponseBuilder::new(&request, 200);
            let response = response.source(source).to_tag("carrier");
            // A registrar lists the bindings that remain.
            let contacts = request.values(HeaderName::Contact);
            let contacts = contacts.filter(|contact| !contact.ends_with("expires=0"));
            let response = contacts.fold(response, ResponseBuilder::contact);
            socket.send_to(&response.build().unwrap(), source).unwrap();
        }
    });
    address
}
