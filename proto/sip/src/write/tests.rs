//! Tests of the request and response builders.

use super::BuildError::{LineBreak, Missing, NotAToken, Owned, TooLarge};
use super::*;
use crate::message::Message;
use crate::method::Method;
use callring_base::flow::Transport;

fn request(via: &str) -> Message {
    let text = format!(
        "INVITE sip:b@example.com SIP/2.0\r\nv: {via}\r\n\
         Via: SIP/2.0/TCP 10.0.0.9;branch=z9hG4bK0\r\n\
         Record-Route: <sip:p2;lr>\r\nRecord-Route: <sip:p1;lr>\r\nf: \"A\" <sip:a@h>;tag=1\r\n\
         To: <sip:b@example.com>\r\nCall-ID: c@h\r\nCSeq: 7 INVITE\r\nTimestamp: 54\r\n\r\n"
    );
    Message::parse(text.into()).unwrap()
}

#[test]
fn top_via_gets_received_and_rport() {
    let check = |via: &str, source: &str, want: &str| {
        let request = request(&format!("SIP/2.0/UDP {via}"));
        let response = ResponseBuilder::new(&request, 180).source(source.parse().unwrap());
        let response = Message::parse(response.build().unwrap()).unwrap();
        let lines: Vec<_> = response.headers(HeaderName::Via).collect();
        let want = format!("SIP/2.0/UDP {want}");
        assert_eq!(lines, [&want, "SIP/2.0/TCP 10.0.0.9;branch=z9hG4bK0"]);
    };
    let (v4, v6) = ("1.2.3.4:9", "[2001:db8::1]:9");
    check("1.2.3.4 ; branch=z", v4, "1.2.3.4 ; branch=z");
    check("[2001:db8:0::1];branch=z", v6, "[2001:db8:0::1];branch=z");
    check("h;branch=z", v6, "h;branch=z;received=2001:db8::1");
    let want = "1.2.3.4;branch=z;received=1.2.3.5";
    check("1.2.3.4;branch=z", "1.2.3.5:9", want);
    let want = "h;rport=9;branch=z;received=1.2.3.4";
    check("h;rport;branch=z;received=6.6.6.6", v4, want);
    let want = "1.2.3.4;rport=9;branch=z;received=1.2.3.4";
    check("1.2.3.4;rport;branch=z", v4, want);
    let want = "h;branch=z;received=1.2.3.4 , SIP/2.0/UDP g;branch=y";
    check("h;branch=z , SIP/2.0/UDP g;branch=y", v4, want);
}

#[test]
fn response_target_follows_rfc_3581() {
    let check = |via: &str, want: &str| {
        let via = format!("SIP/2.0/{via}");
        let target = response_target(&Via::parse(&via).unwrap(), "1.2.3.4:9".parse().unwrap());
        assert_eq!(target.to_string(), want, "{via}");
    };
    check("UDP h;rport;branch=z", "1.2.3.4:9");
    check("UDP h;branch=z", "1.2.3.4:5060");
    check("UDP 5.6.7.8:5070;branch=z", "1.2.3.4:5070");
    check("TLS h;branch=z", "1.2.3.4:5061");
    check("UDP h;maddr=9.9.9.9;branch=z", "1.2.3.4:5060");
}

#[test]
fn response_copies_request_headers_and_100_copies_timestamp() {
    let request = request("SIP/2.0/UDP h;branch=z9hG4bK1");
    let bytes = ResponseBuilder::new(&request, 200)
        .to_tag("t9")
        .with_record_route()
        .contact("<sip:n1>")
        .body("application/sdp", &b"v=0\r\n"[..])
        .build()
        .unwrap();
    let text = std::str::from_utf8(&bytes).unwrap();
    assert_eq!(
        text,
        "SIP/2.0 200 OK\r\nVia: SIP/2.0/UDP h;branch=z9hG4bK1\r\n\
         Via: SIP/2.0/TCP 10.0.0.9;branch=z9hG4bK0\r\nFrom: \"A\" <sip:a@h>;tag=1\r\n\
         To: <sip:b@example.com>;tag=t9\r\nCall-ID: c@h\r\nCSeq: 7 INVITE\r\n\
         Record-Route: <sip:p2;lr>\r\nRecord-Route: <sip:p1;lr>\r\nContact: <sip:n1>\r\n\
         Content-Type: application/sdp\r\nContent-Length: 5\r\n\r\nv=0\r\n"
    );
    let trying = ResponseBuilder::new(&request, 100).build().unwrap();
    let trying = Message::parse(trying).unwrap();
    assert_eq!(trying.header(HeaderName::Timestamp), Some("54"));
    assert_eq!((trying.to_tag(), trying.reason()), (None, "Trying"));
}

fn bye() -> RequestBuilder<'static> {
    RequestBuilder::new(Method::Bye, "sip:a@h")
        .via(Transport::Udp, "n1:5060", "z9hG4bKx")
        .from("<sip:b@h>;tag=2")
        .to("<sip:a@h>;tag=1")
        .call_id("c@h")
        .cseq(8)
}

#[test]
fn request_round_trips_through_the_parser() {
    let bytes = bye()
        .routes(["<sip:p1;lr>", "<sip:p2;lr>"])
        .header("X-A", "b")
        .build()
        .unwrap();
    let bye = Message::parse(bytes.clone()).unwrap();
    assert_eq!((bye.method(), bye.request_uri()), (&Method::Bye, "sip:a@h"));
    assert_eq!(
        (bye.from_tag(), bye.to_tag(), bye.call_id()),
        (Some("2"), Some("1"), "c@h")
    );
    assert_eq!((bye.max_forwards(), bye.cseq_number()), (Some(70), 8));
    assert_eq!(bye.top_via().unwrap().rport, Some(None));
    assert_eq!(bye.values(HeaderName::Route).count(), 2);
    assert_eq!(bye.header_named("x-a"), Some("b"));
    assert_eq!(bye.bytes(), &bytes);
    let record = postcard::to_vec(&bye).unwrap();
    assert_eq!(postcard::from_bytes::<Message>(&record).unwrap(), bye);
}

#[test]
fn line_breaks_and_invalid_fields_are_rejected() {
    let error = |request: RequestBuilder<'_>| request.build().unwrap_err();
    for bad in ["a\r\nRoute: <sip:evil>", "a\nb", "a\rb", "a\0b"] {
        assert_eq!(error(bye().header("X", bad)), LineBreak("a header"));
        assert_eq!(error(bye().route(bad)), LineBreak("Route"));
        assert_eq!(error(bye().from(bad)), LineBreak("From"));
        let invite = request("SIP/2.0/UDP h");
        let ok = || ResponseBuilder::new(&invite, 200);
        assert!(ok().reason(bad).build().is_err());
        assert!(ok().to_tag(bad).build().is_err());
        assert!(ok().body(bad, &b""[..]).build().is_err());
    }
    assert_eq!(error(bye().header("X Y", "a")), NotAToken("a header name"));
    assert_eq!(error(bye().header("l", "5")), Owned("Content-Length"));
    assert_eq!(
        error(RequestBuilder::new(Method::Bye, "sip:h")),
        Missing("Via")
    );
    let large = bye().body("a/b", vec![0; limits::SIP_MESSAGE_BYTES_MAX]);
    assert_eq!(error(large), TooLarge);
}

#[test]
fn ack_and_cancel_copy_the_invite() {
    let invite = request("SIP/2.0/UDP h;branch=z9hG4bK1,SIP/2.0/UDP g;branch=z9hG4bK2");
    let busy = ResponseBuilder::new(&invite, 486).to_tag("b").build();
    let busy = Message::parse(busy.unwrap()).unwrap();
    let ack = Message::parse(ack_of(&invite, &busy).build().unwrap()).unwrap();
    assert_eq!(
        (ack.method(), ack.cseq_number(), ack.to_tag()),
        (&Method::Ack, 7, Some("b"))
    );
    let vias: Vec<_> = ack.headers(HeaderName::Via).collect();
    assert_eq!(vias, ["SIP/2.0/UDP h;branch=z9hG4bK1"]);
    let cancel = Message::parse(cancel_of(&invite).build().unwrap()).unwrap();
    assert_eq!((cancel.method(), cancel.to_tag()), (&Method::Cancel, None));
    assert_eq!(cancel.branch(), Some("z9hG4bK1"));
}
