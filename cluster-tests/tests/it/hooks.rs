//! What applications ask of a URL, on real processes. Method: nodes run `b2bua` with a route by
//! URL, or `answer`; the test is what answers there, and the phones.

use std::io::{Read as _, Write as _};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::sync::mpsc::{Receiver, Sender, channel};
use std::time::Duration;

use cluster_tests::arena::wait_until;
use cluster_tests::hand::Hand;
use cluster_tests::troupe::{Part, Troupe};

const SOON: Duration = Duration::from_secs(5);
/// A death is noticed, the call is adopted.
const LONG: Duration = Duration::from_secs(30);

/// Who is asked: each question as it comes, to be answered or not.
pub(super) struct Oracle {
    pub(super) local: SocketAddr,
    questions: Receiver<(String, TcpStream)>,
}

/// What was asked, with its fields; none if the asker is gone.
fn question(stream: &mut TcpStream) -> Option<String> {
    let mut bytes = Vec::new();
    let mut buffer = [0; 4_096];
    loop {
        let length = stream.read(&mut buffer).ok().filter(|length| *length > 0)?;
        bytes.extend_from_slice(&buffer[..length]);
        let text = String::from_utf8_lossy(&bytes).into_owned();
        let Some((head, body)) = text.split_once("\r\n\r\n") else {
            continue;
        };
        let head = head.to_ascii_lowercase();
        let said = head.split("content-length: ").nth(1);
        let wanted = said.and_then(|rest| rest.lines().next()?.parse::<usize>().ok());
        if wanted.is_none_or(|wanted| body.len() >= wanted) {
            return Some(text);
        }
    }
}

impl Oracle {
    pub(super) fn new() -> Self {
        let socket = TcpListener::bind("127.0.0.1:0").expect("a port");
        let local = socket.local_addr().expect("bound");
        let (say, questions): (Sender<_>, _) = channel();
        std::thread::spawn(move || {
            for stream in socket.incoming() {
                let Ok(mut stream) = stream else { return };
                let asked = question(&mut stream);
                if asked.is_some_and(|text| say.send((text, stream)).is_err()) {
                    return; // the test is over
                }
            }
        });
        Self { local, questions }
    }

    /// Answers everybody the same from now on.
    pub(super) fn always(self, json: String) {
        let questions = self.questions.into_iter();
        std::thread::spawn(move || {
            questions.for_each(|(_, stream)| answer(stream, "200 OK", &json));
        });
    }

    pub(super) fn next(&self) -> (String, TcpStream) {
        self.questions.recv_timeout(LONG).expect("it is asked")
    }
}

pub(super) fn answer(mut stream: TcpStream, status: &str, json: &str) {
    let length = json.len();
    let text = format!("HTTP/1.1 {status}\r\nContent-Length: {length}\r\n\r\n{json}");
    let _ = stream.write_all(text.as_bytes()); // the asker may be dead
}

fn troupe(oracle: &Oracle, to: &str) -> Troupe {
    let url = oracle.local;
    let app = format!(
        "kind = \"b2bua\"\nopen = true\n[[route]]\nurl = \"http://{url}/route\"\n\
         url_timeout_ms = 20000\nto = [{to}]\n"
    );
    let part = Part {
        copies: 2,
        membership: "local",
        ..Part::default()
    };
    Troupe::start_with(&app, &[part; 3])
}

/// The caller takes the 200, and ends the call at `node`.
fn end(caller: &mut Hand, callee: &mut Hand, sip: SocketAddr) {
    caller.expect("200 INVITE", LONG);
    let tag = caller.tags().remove(0);
    caller.send(sip, &caller.text("ACK", "asked", 1, "a", &tag));
    callee.expect("ACK", SOON);
    caller.send(sip, &caller.text("BYE", "asked", 2, "b", &tag));
    caller.expect("200 BYE", SOON);
    callee.expect("BYE", SOON);
    callee.answer("BYE", 200, "");
}

#[test]
fn a_question_whose_asker_died_is_asked_again_and_its_answer_counts_once() {
    let oracle = Oracle::new();
    let mut troupe = troupe(&oracle, "");
    let (mut caller, mut callee) = (Hand::new(), Hand::new());
    let invite = caller.text("INVITE", "asked", 1, "i", "");
    caller.send(troupe.sip(0), &invite);
    let (first, unanswered) = oracle.next();
    assert!(first.starts_with("POST /route HTTP/1.1\r\n"), "{first}");
    assert!(first.contains(r#""uri":"sip:answer@127.0.0.1""#), "{first}");
    let owner = troupe.owner();
    troupe.kill(owner);
    let next = (owner + 1) % 3;
    caller.send(troupe.sip(next), &invite);
    let (second, stream) = oracle.next();
    let body = |text: &str| text.split_once("\r\n\r\n").expect("a body").1.to_owned();
    assert_eq!(body(&first), body(&second));
    let route = format!(r#"{{"to":["sip:bob@{}"]}}"#, callee.local());
    answer(stream, "200 OK", &route);
    answer(unanswered, "200 OK", &route);
    callee.expect("INVITE", SOON);
    callee.answer("INVITE", 200, "");
    end(&mut caller, &mut callee, troupe.sip(next));
    assert_eq!(callee.count("INVITE"), 1, "one call: {:?}", callee.lines());
    let more = oracle.questions.try_recv();
    assert!(more.is_err(), "asked once by each owner: {more:?}");
    troupe.finish();
}

#[test]
fn where_nobody_knows_better_the_route_counts_and_a_refusal_is_the_callers() {
    let oracle = Oracle::new();
    let (mut caller, mut callee) = (Hand::new(), Hand::new());
    let troupe = troupe(&oracle, &format!("\"sip:bob@{}\"", callee.local()));
    let invite = caller.text("INVITE", "refused", 1, "r", "");
    caller.send(troupe.sip(0), &invite);
    let json = r#"{"refuse":480,"reason":"Gone Fishing"}"#;
    answer(oracle.next().1, "200 OK", json);
    caller.expect("480 INVITE", SOON);
    let (_, refused) = caller.received.last().expect("it came");
    assert_eq!(refused.reason(), "Gone Fishing");
    caller.received.clear();
    caller.send(troupe.sip(1), &caller.text("INVITE", "asked", 1, "i", ""));
    answer(oracle.next().1, "500 Oops", "");
    callee.expect("INVITE", SOON);
    callee.answer("INVITE", 200, "");
    end(&mut caller, &mut callee, troupe.sip(2));
    let over = wait_until(LONG, || {
        let calls = troupe.calls();
        use callring::proto::io::CallState::Ending;
        calls.iter().all(|call| call.state == Ending).then_some(())
    });
    assert!(over.is_some(), "{:?}", troupe.calls());
    troupe.finish();
}

// Method: `answer`; its owner dies before it is told how long the call lasts.
#[test]
fn how_long_a_call_lasts_is_asked_by_the_heir_too_and_said_by_a_signal() {
    let oracle = Oracle::new();
    let url = oracle.local;
    let app = format!("kind = \"answer\"\nhangup_url = \"http://{url}/lasts\"\n");
    let part = Part {
        copies: 2,
        membership: "local",
        scope: "cluster",
        ..Part::default()
    };
    let mut troupe = Troupe::start_with(&app, &[part; 3]);
    let mut caller = Hand::new();
    let invite = caller.text("INVITE", "lasts", 1, "i", "");
    caller.send(troupe.sip(0), &invite);
    caller.expect("200 INVITE", SOON);
    let tag = caller.tags().remove(0);
    caller.send(troupe.sip(0), &caller.text("ACK", "lasts", 1, "a", &tag));
    let (first, _unanswered) = oracle.next();
    assert!(first.contains(r#""call_id":"lasts""#), "{first}");
    let owner = troupe.owner();
    troupe.kill(owner);
    answer(oracle.next().1, "200 OK", r#"{"hangup_after_s":3600}"#);
    let key = troupe.calls().remove(0).key;
    let other = (owner + 1) % 3;
    troupe.signal(other, &key, r#"{"hangup_after_s":0}"#);
    caller.expect("BYE", SOON);
    caller.answer("BYE", 200, "");
    troupe.finish();
}

/// Goal: a `[[task]]` goes on when its member is killed in the middle of a run, and when the next
/// one leaves. Method: runs are answered until one is that of the member which `duties` names.
#[test]
fn a_periodic_task_outlives_its_members() {
    let oracle = Oracle::new();
    let app = format!(
        "kind = \"answer\"\n[[task]]\nname = \"bill\"\nevery_s = 1\nurl = \"http://{}/bill\"\n",
        oracle.local
    );
    let part = Part {
        copies: 3,
        membership: "local",
        ..Part::default()
    };
    let mut troupe = Troupe::start_with(&app, &[part; 3]);
    let next = || {
        let (text, stream) = oracle.next();
        assert!(text.contains(r#"{"name":"bill","#), "{text}");
        let field = |name: &str| {
            let (_, rest) = text.split_once(&format!("\"{name}\":"))?;
            rest.split([',', '}']).next()?.parse::<u64>().ok()
        };
        let run = ["series", "epoch", "number"].map(|name| field(name).expect(name));
        (run, stream)
    };
    for killed in [true, false] {
        let found = wait_until(LONG, || {
            let (run, stream) = next();
            if let [duty] = &troupe.duties()[..]
                && [duty.epoch, duty.number].map(|one| one.map_or(0, u64::from)) == run[1..]
                && (&*duty.name, &*duty.state) == ("task:bill", "done")
            {
                let owner = duty.owner.as_ref()?.strip_prefix('n')?;
                return Some((owner.parse::<usize>().ok()? - 1, run, stream));
            }
            answer(stream, "200 OK", "");
            None
        });
        let (owner, [series, epoch, number], _unanswered) = found.expect("one member runs it");
        if killed {
            troupe.kill(owner);
        } else {
            troupe.leave(owner);
        }
        let (again, stream) = next();
        assert_eq!((again[0], again[2]), (series, number));
        assert!(again[1] > epoch, "{again:?}");
        answer(stream, "200 OK", "");
    }
    troupe.finish();
}
