//! The main test application, scripted by request headers and signals.

use std::time::Duration;

use callring_proto::app::{
    App, BoxError, Call, Dial, Event, Message, Method, PeerName, PeerRules, Reliability, Reply,
    RequestId,
};

use super::{bridge, tasks};

const ANSWER_TIMER: u16 = 1;
const HANG_UP_TIMER: u16 = 2;

/// Answers calls, at once unless a header requests otherwise.
///
/// - `X-Ring`: ring for this many milliseconds first. With 0, ring and answer in one step.
/// - `X-Reliable` (`wanted`, `needed`), `X-Media`, `X-Twice`: send the 180 reliably, with SDP, or
///   followed by a 183.
/// - `X-Refuse`: reject with this status after ringing.
/// - `X-Hang-Up`: hang up after this many milliseconds.
/// - `X-Slow`: never respond to this SUBSCRIBE or in-dialog request.
/// - `X-Dial`: bridge to a second leg; see `bridge`.
/// - `X-Panic`: panic.
///
/// A signal names a method to send and, optionally, an SDP attribute to offer; an invalid one
/// panics. A REFER is notified as ringing until the signal `done NUMBER LINE`. A presence
/// subscriber gets `open`, then the text of each signal `say TEXT`, until the signal `end`. An
/// originate request contains the URI to call. For tasks, see `tasks`.
pub(crate) struct ScriptedApp;

/// Builds an SDP offer or answer. The version is always 1, because the call rewrites it.
fn sdp(offer: &[u8], stream: &str) -> String {
    if offer == b"v=0\r\n" {
        return "v=0\r\n".to_owned();
    }
    let held = offer.windows(10).any(|part| part == b"a=sendonly");
    let direction = if held { "a=recvonly\r\n" } else { "" };
    format!(
        "v=0\r\no=ivr 7 1 IN IP4 192.0.2.1\r\ns=-\r\nc=IN IP4 192.0.2.1\r\nt=0 0\r\n\
         m=audio 9 RTP/AVP 0\r\n{direction}{stream}"
    )
}

fn number(invite: &Message, name: &str) -> Option<u16> {
    invite.header_named(name)?.trim().parse().ok()
}

fn with_sdp(reply: Reply, invite: &Message) -> Reply {
    let plain = invite.body().is_empty() && invite.header_named("X-Sdp").is_none();
    let offer: &[u8] = if plain { b"v=0\r\n" } else { invite.body() };
    reply.body("application/sdp", sdp(offer, ""))
}

/// The application state: a request count, and padding of `X-Keep` bytes.
pub(crate) type AppState = (u32, String);

pub(crate) fn answer(call: &mut Call<'_, AppState>) {
    let Some((id, invite)) = call.open_invite() else {
        return;
    };
    if let Some(after) = number(&invite, "X-Hang-Up") {
        call.set_timer(HANG_UP_TIMER, Duration::from_millis(after.into()));
    }

    let reply = match number(&invite, "X-Refuse") {
        Some(status) => Reply::new(status),
        None => with_sdp(Reply::new(200), &invite),
    };
    call.respond(id, reply);
}

fn ring(call: &mut Call<'_, AppState>, ring_ms: u16) {
    let Some((id, invite)) = call.open_invite() else {
        return;
    };

    let reliability = match invite.header_named("X-Reliable") {
        Some("wanted") => Reliability::Wanted,
        Some("needed") => Reliability::Needed,
        _ => Reliability::Plain,
    };
    let mut ringing = Reply::new(180).reliably(reliability);
    if invite.header_named("X-Media").is_some() {
        ringing = with_sdp(ringing, &invite);
    }
    call.respond(id, ringing);
    if invite.header_named("X-Twice").is_some() {
        call.respond(id, Reply::new(183).reliably(reliability));
    }

    match ring_ms {
        0 => answer(call),
        _ => call.set_timer(ANSWER_TIMER, Duration::from_millis(ring_ms.into())),
    }
}

fn on_request(call: &mut Call<'_, AppState>, id: RequestId, message: &Message) {
    if let Some(bytes) = number(message, "X-Keep") {
        call.state.1 = "x".repeat(bytes.into());
    }
    if *message.method() == Method::Refer {
        call.respond(id, Reply::new(202));
        return call.notify(message.cseq_number(), "SIP/2.0 180 Ringing", false);
    }
    if message.header_named("X-Slow").is_some() {
        return;
    }

    let may_offer = matches!(
        message.method(),
        Method::Invite | Method::Update | Method::Prack
    );
    let mut reply = Reply::new(200);
    if may_offer && !message.body().is_empty() {
        reply = with_sdp(reply, message);
    }
    call.respond(id, reply);
}

fn subscribe(call: &mut Call<'_, AppState>, id: RequestId, message: &Message) {
    if message.header_named("X-Slow").is_some() {
        return;
    }
    let status = number(message, "X-Refuse").unwrap_or(200);
    call.respond(id, Reply::new(status));
    call.publish("text/plain", "open");
}

fn on_signal(call: &mut Call<'_, AppState>, text: &str) {
    if let Some(state) = text.strip_prefix("say ") {
        return call.publish("text/plain", state.to_owned());
    }
    if text == "end" {
        return call.hang_up();
    }
    if let Some(line) = text.strip_prefix("done ") {
        let (refer, line) = line.split_once(' ').expect("a number");
        return call.notify(refer.parse().expect("a number"), line, true);
    }

    let mut words = text.split_whitespace();
    let method = words.next().unwrap_or_default();
    let method = Method::from_bytes(method.as_bytes()).expect("a method");
    let body = words.next().map(|stream| {
        let stream = format!("{stream}\r\n");
        ("application/sdp".to_owned(), sdp(b"", &stream).into())
    });
    call.request(method, Vec::new(), body);
}

impl App for ScriptedApp {
    type State = AppState;

    fn name(&self) -> &'static str {
        "ring"
    }

    fn event_packages(&self) -> &'static [&'static str] {
        &["presence"]
    }

    fn begin(&self, order: &[u8]) -> Result<(Dial, AppState), BoxError> {
        assert_ne!(order, b"panic", "as asked");
        let order = std::str::from_utf8(order).map_err(|_| "no text")?;
        if !order.starts_with("sip:") {
            return Err(format!("what is {order}?").into());
        }

        let dial = Dial::new(order, "<sip:ivr@192.0.2.100>").offer(sdp(b"", ""));
        Ok((dial, (7, "ordered".to_owned())))
    }

    /// 192.0.2.30 accepts datagrams of up to 1,300 bytes, and 192.0.2.24 accepts a single
    /// connection.
    fn peers(&self) -> Vec<PeerRules> {
        let small = PeerRules {
            name: "small".to_owned(),
            addresses: vec!["192.0.2.30:5080".parse().expect("an address")],
            udp_max: Some(1_300),
            ..PeerRules::default()
        };
        let single = PeerRules {
            name: "single".to_owned(),
            names: vec![PeerName {
                uri: "sip:192.0.2.24;transport=tcp".to_owned(),
                called: false,
            }],
            single: true,
            ..PeerRules::default()
        };
        vec![small, single]
    }

    fn on_event(&self, call: &mut Call<'_, AppState>, event: Event) {
        if let Event::Request { message, .. } = &event {
            assert!(message.header_named("X-Panic").is_none(), "as asked");
        }
        if bridge::handle(call, &event) || tasks::handle(call, &event) {
            return;
        }

        match event {
            Event::Request {
                id,
                message,
                initial: true,
            } if *message.method() == Method::Subscribe => subscribe(call, id, &message),
            Event::Request {
                message,
                initial: true,
                ..
            } => match number(&message, "X-Ring") {
                Some(span) => ring(call, span),
                None => answer(call),
            },
            Event::Request { id, message, .. } => {
                call.state.0 += 1;
                on_request(call, id, &message);
            }
            Event::Timer(ANSWER_TIMER) => answer(call),
            Event::Timer(HANG_UP_TIMER) => call.hang_up(),
            Event::Signal(body) => on_signal(call, &String::from_utf8_lossy(&body)),
            _ => {}
        }
    }
}
