//! Goal: with `media = "relay"` no phone hears of the other one's address, the engine has what both
//! have agreed on, and nothing is left there. Method: as in the file above; this test is the engine
//! too, which puts in its own address and a port for each side.

use std::collections::BTreeMap;

use callring_apps::B2bua;
use callring_apps::b2bua::relay::{Deed, Order, Relay, Which};
use callring_apps::sound::{Done, Worked};
use callring_proto::app::{Message, Method};
use callring_proto::base::flow::Transport;

use super::registered;
use callring_testkit::{CALLEE, CALLER, Desk, OTHER, SECOND, route};

const LOST: &str = r#"{"media_lost":{}}"#;

fn sdp(host: &str, rest: &str) -> String {
    format!(
        "v=0\r\no=- 1 1 IN IP4 h\r\ns=-\r\nc=IN IP4 {host}\r\nt=0 0\r\n\
         m=audio 4 RTP/AVP 0\r\n{rest}"
    )
}

fn host(description: &[u8]) -> String {
    let text = String::from_utf8_lossy(description);
    text.lines()
        .find_map(|line| line.strip_prefix("c=IN IP4 "))
        .unwrap_or_default()
        .to_owned()
}

struct Rig {
    desk: Desk,
    /// The one that lives; 0: none.
    engine: u8,
    /// By memo: where caller and callee are.
    sessions: BTreeMap<Vec<u8>, [String; 2]>,
    done: usize,
}

impl Rig {
    fn new() -> Self {
        Self::at(Desk::running(Relay(B2bua::new(route)).into()))
    }

    fn at(desk: Desk) -> Self {
        Self {
            desk,
            engine: 1,
            sessions: BTreeMap::new(),
            done: 0,
        }
    }

    fn answered() -> Self {
        let mut rig = Self::new();
        assert_eq!(
            rig.desk.caller("INVITE", 1, "", &sdp("a", "")),
            "",
            "the engine is first"
        );
        assert_eq!(rig.work(), "INVITE to callee");
        assert_eq!(rig.says(CALLEE, 200, &sdp("b", "")), "200 INVITE to caller");
        rig.desk.caller("ACK", 1, "", "");
        assert_eq!((rig.work().as_str(), rig.done), ("", 2));
        rig
    }

    /// Does what the engine is asked; says what was sent then.
    fn work(&mut self) -> String {
        let mut sent = Vec::new();
        while let Some(run) = self.desk.tasks.get(self.done) {
            self.done += 1;
            assert!(self.done < 100, "it never ends");
            let Order {
                number,
                mut memo,
                deed,
            } = postcard::from_bytes(&run.task.payload).unwrap();
            if memo.is_empty() && self.engine != 0 {
                memo = vec![self.engine, number as u8];
            }
            let done = match deed {
                Deed::Free { .. } => self
                    .sessions
                    .remove(&memo)
                    .map_or(Done::Lost, |_| Done::Nothing),
                _ if memo.first() != Some(&self.engine) => Done::Lost,
                Deed::Attend => Done::Nothing,
                Deed::Offer(said) | Deed::Answer(said) => match host(said.description.as_bytes()) {
                    bad if bad == "bad" => Done::Refused(bad),
                    own => {
                        let web = if said.to_browser { "-web" } else { "" };
                        let made = said.description.replace(
                            &format!("c=IN IP4 {own}"),
                            &format!("c=IN IP4 e{}{web}", self.engine),
                        );
                        let side = usize::from(said.by == Which::Callee);
                        self.sessions.entry(memo.clone()).or_default()[side] = own;
                        Done::Described(
                            made.replace("audio 4", &format!("audio {}{side}", memo[1])),
                        )
                    }
                },
            };
            sent.push(self.desk.outside(Ok(
                postcard::to_stdvec(&Worked { memo, done }).unwrap().into(),
            )));
        }
        sent.retain(|one| !one.is_empty());
        sent.join(", ")
    }

    /// `who` answers our last INVITE, and the engine works.
    fn says(&mut self, who: &str, status: u16, body: &str) -> String {
        let invite = self.desk.asked(who, &Method::Invite);
        self.desk.answers(who, &invite, status, body);
        self.work()
    }

    fn told(&self, who: &str) -> String {
        let all = self.desk.said_to(who);
        let last = all.iter().map(Message::body).rfind(|body| !body.is_empty());
        String::from_utf8_lossy(last.unwrap_or_default()).into_owned()
    }

    /// All is at rest with the phones there; then the caller hangs up.
    fn ends_with(mut self, phones: [&str; 2]) {
        assert_eq!(self.desk.pass(SECOND * 10) + &self.work(), "");
        assert_eq!(self.sessions.values().collect::<Vec<_>>(), [&phones]);
        self.desk.caller("BYE", 99, "", "");
        self.is_empty();
    }

    fn is_empty(&mut self) {
        self.work();
        assert_eq!(self.sessions, BTreeMap::new());
        self.desk.is_empty();
        for message in [CALLER, CALLEE, OTHER]
            .iter()
            .flat_map(|who| self.desk.said_to(who))
        {
            let named = host(message.body());
            assert!(
                named.is_empty() || named.starts_with('e'),
                "{named} is told"
            );
        }
    }
}

#[test]
fn early_media_and_the_next_target_come_by_one_port() {
    let mut rig = Rig::new();
    rig.desk.caller("INVITE", 1, "", &sdp("a", ""));
    rig.work();
    assert_eq!(rig.says(CALLEE, 183, &sdp("b", "")), "183 INVITE to caller");
    let early = rig.told(CALLER);
    rig.says(CALLEE, 480, "");
    let invite = rig.desk.asked(OTHER, &Method::Invite);
    for (status, body) in [
        (183, sdp("c", "")),
        (180, String::new()),
        (200, sdp("c", "")),
    ] {
        assert!(
            !rig.desk
                .answers(OTHER, &invite, status, &body)
                .contains("caller")
        );
    }
    assert_eq!(rig.work().replace(" INVITE to caller", ""), "183, 180, 200");
    assert_eq!(rig.told(CALLER), early);
    rig.desk.caller("ACK", 1, "", "");
    rig.ends_with(["a", "c"]);
}

#[test]
fn late_offers_are_answered_in_the_ack() {
    let mut rig = Rig::new();
    for (cseq, caller, callee) in [(1, "a", "b"), (2, "c", "d")] {
        assert_eq!(
            rig.desk.caller("INVITE", cseq, "", "") + &rig.work(),
            "INVITE to callee"
        );
        assert_eq!(
            rig.says(CALLEE, 200, &sdp(callee, "")),
            "200 INVITE to caller"
        );
        assert_eq!(rig.desk.caller("ACK", cseq, "", &sdp(caller, "")), "");
        assert_eq!(rig.work(), "ACK to callee");
        assert_eq!(host(rig.desk.newest().body()), "e1");
    }
    rig.ends_with(["c", "d"]);
}

#[test]
fn either_side_holds() {
    let mut rig = Rig::answered();
    rig.desk.callee("INVITE", 1, &sdp("b", "a=sendonly\r\n"));
    assert_eq!(rig.work(), "INVITE to caller");
    assert_eq!(
        rig.says(CALLER, 200, &sdp("a", "a=recvonly\r\n")),
        "200 INVITE to callee"
    );
    rig.desk.callee("ACK", 1, "");
    assert!(rig.told(CALLER).contains("sendonly") && rig.told(CALLEE).contains("recvonly"));
    rig.desk
        .caller("UPDATE", 2, "", &sdp("c", "a=inactive\r\n"));
    assert!(rig.work().ends_with("to callee"));
    let asked = rig.desk.newest().clone();
    rig.desk
        .answers(CALLEE, &asked, 200, &sdp("b", "a=inactive\r\n"));
    assert_eq!(rig.work(), "200 UPDATE to caller");
    rig.ends_with(["c", "b"]);
}

#[test]
fn an_offer_that_comes_to_nothing_is_taken_back_at_the_engine() {
    for how in ["phone", "cancel", "offer", "answer"] {
        let mut rig = Rig::answered();
        rig.desk.caller(
            "INVITE",
            2,
            "",
            &sdp(if how == "offer" { "bad" } else { "c" }, ""),
        );
        if how == "cancel" {
            rig.desk.caller("CANCEL", 2, "", "");
        }
        rig.work();
        match how {
            "phone" => drop(rig.says(CALLEE, 488, &sdp("b", ""))),
            "answer" => drop(rig.says(CALLEE, 200, &sdp("bad", ""))),
            _ => {}
        }
        let last = rig.desk.said_to(CALLER).pop().unwrap();
        assert_eq!(
            last.status(),
            Some(if how == "cancel" { 487 } else { 488 }),
            "{how}"
        );
        rig.desk.pass(SECOND);
        assert_eq!(rig.work(), "", "{how}");
        assert_eq!(
            rig.sessions.values().collect::<Vec<_>>(),
            [&["a", "b"]],
            "{how}"
        );
        rig.desk.caller("BYE", 3, "", "");
        rig.is_empty();
    }
}

#[test]
fn both_phones_follow_to_another_engine_as_soon_as_there_is_one() {
    let mut rig = Rig::answered();
    assert_eq!(rig.desk.signal(LOST) + &rig.work(), "", "a false alarm");
    rig.engine = 0;
    assert_eq!(rig.desk.signal(LOST) + &rig.work(), "");
    rig.engine = 2;
    assert_eq!(rig.desk.pass(SECOND) + &rig.work(), "INVITE to caller");
    assert_eq!(rig.says(CALLER, 491, ""), "");
    assert!((rig.desk.pass(SECOND * 4) + &rig.work()).starts_with("INVITE to caller"));
    assert_eq!(rig.says(CALLER, 200, &sdp("c", "")), "INVITE to callee");
    assert_eq!(
        rig.sessions.len(),
        2,
        "one that drains still serves the callee"
    );
    assert_eq!(rig.says(CALLEE, 200, &sdp("d", "")), "");
    assert_eq!(
        [CALLER, CALLEE].map(|who| host(rig.told(who).as_bytes())),
        ["e2"; 2]
    );
    rig.ends_with(["c", "d"]);
}

#[test]
fn an_engine_dies_while_it_rings() {
    let mut rig = Rig::new();
    rig.desk.caller("INVITE", 1, "", &sdp("a", ""));
    rig.work();
    rig.engine = 2;
    assert_eq!(rig.says(CALLEE, 200, &sdp("b", "")), "200 INVITE to caller");
    assert_eq!(
        rig.desk.caller("ACK", 1, "", "") + &rig.work(),
        "INVITE to callee"
    );
    assert_eq!(host(rig.desk.newest().body()), "e2");
    rig.says(CALLEE, 200, &sdp("b", ""));
    rig.ends_with(["a", "b"]);
}

#[test]
fn nobody_is_called_in_vain() {
    for (engine, to, offer, status) in [
        (0, "ivr", sdp("a", ""), 503),
        (0, "ivr", String::new(), 503),
        (1, "ivr", sdp("bad", ""), 488),
        (0, "nobody", sdp("a", ""), 404),
    ] {
        let mut rig = Rig {
            engine,
            ..Rig::new()
        };
        let said = rig.desk.caller_of(to, "INVITE", 1, "", &offer) + &rig.work();
        assert_eq!(said, format!("{status} INVITE to caller"));
        rig.is_empty();
    }
    let mut rig = Rig::new();
    rig.desk.caller("INVITE", 1, "", &sdp("a", ""));
    rig.desk.caller("CANCEL", 1, "", "");
    assert_eq!(rig.work(), "");
    rig.is_empty();
}

#[test]
fn a_browser_and_a_desk_phone_ring_each_with_its_own_offer() {
    let mut desk = registered::desk_of("", |b2bua| Relay(b2bua).into());
    let plain = registered::connect(&mut desk, (1, 5060), Transport::Tcp, OTHER);
    registered::register_with(&mut desk, &plain, 0, |text| text);
    let web = registered::connect(&mut desk, (2, 5060), Transport::Ws, CALLEE);
    registered::register_with(&mut desk, &web, 10, |text| {
        text.replace(">;+sip", ";transport=ws>;+sip")
            .replace("uuid:1", "uuid:2")
            .replace("ID: phone", "ID: web")
    });
    let mut rig = Rig::at(desk);
    rig.desk.caller("INVITE", 1, "", &sdp("a", ""));
    rig.work();
    assert_eq!(
        [OTHER, CALLEE].map(|who| host(rig.told(who).as_bytes())),
        ["e1", "e1-web"]
    );
    rig.says(OTHER, 180, "");
    let browsers = sdp("b", "a=ice-ufrag:x\r\n").replace("RTP/AVP", "UDP/TLS/RTP/SAVPF");
    assert_eq!(rig.says(CALLEE, 200, &browsers), "200 INVITE to caller");
    rig.says(OTHER, 487, "");
    rig.desk.caller("ACK", 1, "", "");
    rig.work();
    rig.ends_with(["a", "b"]);
}
