//! Tests that masking removes all personal data and keeps everything that affects a call. The
//! inputs have a marker wherever personal data can occur.

use callring_apps::media_commands::{self, MediaResponse, StepResult};
use callring_apps::remote::task_payloads::{self, DeliveryOutcome, DeliveryResult};
use callring_proto::app::Message;
use callring_proto::base::flow::Flow;
use callring_proto::base::ids::{Incarnation, MemberId, NodeId};
use callring_proto::cluster::view::Metadata;
use serde_json::{Value, json};

use super::*;
use crate::config::{Config, Env, Flags};

/// Markers that must not survive masking, in any letter case.
const MARKS: [&str; 3] = ["8675309", "jenny", "hunter"];

const CONFIG: &str = r#"
[app]
kind = "b2bua"
hangup_url = "http://127.0.0.1/hunter"
[app.menu]
url = ["https://hunter.example.com/?key=hunter"]
secret_file = "/home/jenny/secret"
fallback = [{ dial = { to = "sip:8675309@192.0.2.1" } }]
[registrar]
domains = ["example.com"]
url = "http://127.0.0.1:9000/hunter"
[trace]
numbers = ["8675309"]
[[peer]]
name = "carrier"
pin = "none"
sources = ["192.0.2.0/24"]
user = "jenny"
login = "8675309"
password_file = "/home/jenny/password"
register = "sip:8675309@carrier.example"
[[route]]
match = { uri = '^sip:\+49[1-4](\d+)@', header = "X-Team: ^sales-" }
to = ["sip:$1@192.0.2.10", "sip:8675309@192.0.2.11"]
from = '"Jenny ${from.name}" <sip:8675309@carrier.example>'
to_header = "Jenny <sip:$1@carrier.example>"
headers = { add = ["X-Desk: hunter $1 ${source}"] }
[[route]]
app = "menu"
match = { uri = '^sip:menu@', header = "X-Key: ^hunter-42$" }
[[route]]
to = ["registered:jenny"]
"#;

const INVITE: &str = "INVITE sip:+4938675309@example.com;user=phone SIP/2.0
Via: SIP/2.0/UDP 192.0.2.7:5060;branch=z9hG4bK8675309;rport, SIP/2.0/TCP a.example;branch=jenny
f: \"Jenny, J\u{fc}rgen=\" <sip:jenny:hunter@example.com>;tag=8675309
To: Jenny <tel:+1-8675309;phone-context=8675309>
Call-ID: 8675309@jenny
CSeq: 7 INVITE
Contact: <sip:%6aenny@192.0.2.7;transport=tcp;ob;line=jenny>;+sip.instance=\"<urn:uuid:8675309>\"
Authorization: Digest username=\"jenny\",realm=\"example.com\",nonce=\"hunter\",
 uri=\"sip:+4938675309@example.com\",response=\"8675309\",algorithm=MD5,qop=auth,nc=00000001
Proxy-Authorization: Basic hunter=
P-Asserted-Identity: <sip:8675309;npdi;rn=8675309@192.0.2.7>, sip:8675309
Refer-To: <sip:192.0.2.9?Replaces=8675309%40jenny%3Bto-tag%3D8675309&Subject=jenny>
User-Agent: Phone T46 1.2 86:75:30:9a:bc:de 00158675309a Jenny (Jenny's iPhone)
Retry-After: 18 (jenny)
Timestamp: 8675309
Content-Disposition: session;filename=jenny
Diversion: <sip:a@192.0.2.7?Reason=SIP%3Btext%3Djenny>;reason=jenny
X-Key: hunter-42
Reason: Q.850;cause=16;text=\"jenny\"
Subject: for jenny
X-Team: sales-jenny
Session-Expires: 1800;refresher=uac
Content-Type: multipart/mixed;boundary=b1

--b1
Content-Type: application/sdp

v=0
o=jenny 1 2 IN IP4 192.0.2.7
s=jenny
c=IN IP4 192.0.2.7
m=audio 4000 RTP/SAVP 0
a=crypto:1 AES_CM_128_HMAC_SHA1_80 inline:hunter
a=ice-pwd:hunter
a=sendonly
--b1
Content-Type: application/pidf+xml;name=jenny

<place>jenny</place>
m=jenny
--b1
Content-Type: application/dtmf-relay

Signal=8675309#
--b1--
";

fn received(text: &[u8]) -> CaptureEventKind {
    CaptureEventKind::Sip {
        sent: false,
        position: Some(1),
        flow: Flow {
            connection: None,
            ingress: NodeId::of("n1"),
            listener: 0,
            remote: ([192, 0, 2, 7], 5060).into(),
            advertise: "192.0.2.1:5060".into(),
        },
        text: Text::of(text),
    }
}

fn task(function: &str, outcome: &[u8]) -> CaptureEventKind {
    CaptureEventKind::Task {
        call: "0".repeat(32),
        number: 0,
        function: function.into(),
        outcome: Ok(Text::of(outcome)),
    }
}

fn batch(member: &str, now_us: u64, all: Vec<CaptureEventKind>) -> Batch {
    let line = |what| CaptureEvent {
        at_us: now_us,
        member: member.into(),
        what,
    };
    Batch {
        member: member.into(),
        now_us,
        lines: all.into_iter().map(line).collect(),
        ..Batch::default()
    }
}

/// Captures and masks the events. Returns the masked configuration and the events' texts.
fn masked(all: Vec<CaptureEventKind>) -> (String, Vec<Text>) {
    let settings = Config::show(Some(("file", CONFIG)), &Env::default(), &Flags::default());
    let member = Member {
        id: MemberId {
            node: NodeId::of("n1"),
            incarnation: Incarnation::default(),
        },
        up_us: 0,
        meta: Metadata::default(),
        settings: settings.unwrap(),
        config: String::new(),
    };
    let mut collector = Collector::new(1, 1 << 20, Vec::new());
    let all = [vec![CaptureEventKind::Member(member.into())], all].concat();
    collector.take(vec![batch("n1", 5, all)], (5, 5));
    let file = collector.finish([7; 16]).write();
    for mark in MARKS {
        assert!(!file.to_lowercase().contains(mark), "{mark}: {file}");
    }
    let lines = Capture::read(&file).unwrap().lines;
    let CaptureEventKind::Member(member) = &lines[0].what else {
        panic!("{file}");
    };
    let texts = lines[1..].iter().map(|line| Text(line.what.text().into()));
    (member.config.clone(), texts.collect())
}

#[test]
fn source_check_of_a_peer_is_kept() {
    let (config, _) = masked(Vec::new());
    assert!(config.contains("pin = \"none\""), "{config}");
}

#[test]
fn masked_message_keeps_its_shape_and_route_matches() {
    let invite = INVITE.replace('\n', "\r\n");
    let (config, texts) = masked(vec![received(invite.as_bytes())]);
    let text = &texts[0].0;
    assert_eq!(text.len(), invite.len());
    for kept in [
        "INVITE sip:+49",
        "@example.com;user=phone SIP/2.0",
        "192.0.2.7:5060;branch=z9hG4bK",
        ";rport, SIP/2.0/TCP a.example;branch=",
        "CSeq: 7 INVITE",
        ";transport=tcp;ob;line=",
        "realm=\"example.com\"",
        "response=\"0000000\",algorithm=MD5,qop=auth,nc=00000001",
        "Q.850;cause=16;",
        "X-Team: sales-",
        "User-Agent: Phone T46 1.2 xxxxxxxxxxxxxxxxx x",
        "1800;refresher=uac",
        "m=audio 4000 RTP/SAVP 0\r\na=crypto:1 AES_CM_128_HMAC_SHA1_80 inline:xxxxxx",
        "a=sendonly",
        "Signal=0000000#\r\n--b1--",
    ] {
        assert!(text.contains(kept), "{kept}: {text}");
    }
    let message = Message::parse(texts[0].bytes()).unwrap();
    let (id, tag) = (message.call_id(), message.from_tag().unwrap());
    let replaces = format!("Replaces={}%3Bto-tag%3D{tag}&", id.replace('@', "%40"));
    assert!(text.contains(&replaces), "{text}");
    let user = message.from().unwrap().uri.user.unwrap();
    assert!(text.contains(&format!("username=\"{user}\"")), "{text}");
    assert!(config.contains(&format!("registered:{user}")), "{config}");
    let route = regex_lite::Regex::new(r"^sip:\+49[1-4](\d+)@").unwrap();
    let stripped = &route.captures(message.request_uri()).unwrap()[1];
    assert!(config.contains(&format!("sip:{stripped}@192.0.2.11")));
    assert_ne!(stripped, tag, "a known tag must not reveal a number");
    let key = message.header_named("X-Key").unwrap();
    assert!(config.contains(&format!("X-Key: ^{key}$")), "{config}");
    let contact = message.contact().unwrap().uri.user.unwrap();
    assert_eq!(
        contact,
        format!("%{:02X}{}", user.as_bytes()[0], &user[1..])
    );
    assert!(config.contains(" $1 ${source}"), "{config}");
    Config::load(Some(("file", &config)), &Env::default(), &Flags::default()).unwrap();
}

#[test]
fn malformed_input_is_masked_and_keeps_its_length() {
    let invite = INVITE.replace('\n', "\r\n").into_bytes();
    let mut mask = mask::Mask::new([7; 16], mask::Patterns::default());
    mask.stop_learning();
    let mut length = |bytes: &[u8]| {
        let mut text = Text::of(bytes);
        sip::mask_message(&mut mask, &mut text);
        text.bytes().len()
    };
    for at in 0..invite.len() {
        assert_eq!(length(&invite[..at]), at);
        for byte in *b"\"%:@\xff" {
            let mut damaged = invite.clone();
            damaged[at] = byte;
            assert_eq!(length(&damaged), invite.len());
        }
    }
    let garbage = [
        &b"jenny 8675309\r\nVia: SIP/2.0/UDP a.example (jenny)"[..],
        b"\r\n\r\nSIP/2.0 404 No 8675309\r\n\r\nhunter",
    ];
    masked(garbage.map(received).into());
}

#[test]
fn distinct_users_stay_distinct() {
    let mut mask = mask::Mask::new([7; 16], mask::Patterns::default());
    mask.stop_learning();
    let mut all: Vec<Vec<u8>> = (100..1_000)
        .map(|user: u32| user.to_string().into())
        .collect();
    all.iter_mut().for_each(|user| mask.mask_user(user));
    all.sort();
    all.dedup();
    assert_eq!(all.len(), 900);
}

#[test]
fn masked_responses_keep_their_commands() {
    let response = json!({
        "state": {"jenny": 8_675_309},
        "do": [
            {"dial": {"to": ["sip:8675309@192.0.2.1"], "from": "8675309", "as": "agent-8675309"}},
            {"play": ["jenny.wav"], "leg": "caller"},
            {"timer": {"jenny": 30}, "jenny": 1},
            {"record": {"name": "jenny"}},
            {"reject": {"status": 486, "headers": {"Name": "jenny"}}},
            {"tell": {"body": {"jenny": 1}}, "pin": 8_675_309},
            {"stream": {"url": "wss://jenny/", "listen": "both", "parameters": {"a": "hunter"}}},
            {"say": "jenny"}, {"dtmf": "8675309#"}, {"record": {"silence_s": 5}},
            {"dial": {"to": "sip:a@b", "from_name": "jenny", "on_lost": "redial"}},
            {"join": ["caller", "jenny"], "keep": "jenny"},
            {"conference": {"name": "jenny", "music": "jenny.wav", "coach": {"leg": "jenny"}}},
            {"conference": {"name": "jenny", "max": 5, "bot": {"url": "wss://jenny/"}}},
            {"pause_recording": {"name": "jenny"}},
            {"shared": {"name": "jenny", "value": ["hunter"], "if_version": "1f", "ttl_s": 60}},
        ],
    });
    let media = MediaResponse {
        memo: b"hunter".to_vec(),
        result: StepResult::Described("v=0\r\na=ice-pwd:hunter\r\n".into()),
    };
    let media = postcard::to_vec(&media).unwrap();
    let delivery = DeliveryResult {
        tries: 1,
        clock_ms: 1,
        outcome: DeliveryOutcome::Answered(response.to_string()),
    };
    let delivery = postcard::to_vec(&delivery).unwrap();
    let all = [
        (task_payloads::DELIVER_EVENT, &delivery[..]),
        (media_commands::MEDIA_STEP, &media),
        (media_commands::MEDIA_STEP, b"hunter"),
        ("http-post", br#"{"to": ["sip:jenny@192.0.2.1"]}"#),
        ("an embedder's", b"hunter"),
    ];
    let all = all.map(|(function, outcome)| task(function, outcome));
    let (_, texts) = masked(all.into());
    let delivery: DeliveryResult = postcard::from_bytes(&texts[0].bytes()).unwrap();
    let DeliveryOutcome::Answered(text) = delivery.outcome else {
        panic!("{delivery:?}");
    };
    let commands = &serde_json::from_str::<Value>(&text).unwrap()["do"];
    assert_eq!(commands[1]["leg"], "caller");
    assert!(commands[2]["timer"].to_string().ends_with(":30}"));
    assert_eq!(commands[4]["reject"]["status"], 486);
    let later = json!(commands.as_array().unwrap()[6..]).to_string();
    callring_apps::remote::check_commands(&later).unwrap();
    let media: MediaResponse = postcard::from_bytes(&texts[1].bytes()).unwrap();
    let described = "v=0\r\na=ice-pwd:xxxxxx\r\n";
    assert_eq!(media.result, StepResult::Described(described.into()));
}

/// A replay cannot parse a command in which a key has been masked.
#[test]
fn every_key_of_a_documented_command_survives_masking() {
    fn collect_keys(schema: &Value, keys: &mut serde_json::Map<String, Value>) {
        let children = match schema {
            Value::Object(fields) => Vec::from_iter(fields.values()),
            Value::Array(items) => Vec::from_iter(items),
            _ => return,
        };
        if let Some(properties) = schema["properties"].as_object() {
            keys.extend(properties.keys().map(|key| (key.clone(), Value::Null)));
        }
        for child in children {
            collect_keys(child, keys);
        }
    }

    let schema = include_str!("../../docs/api/exchange.schema.json");
    let schema: Value = serde_json::from_str(schema).unwrap();
    let mut keys = serde_json::Map::new();
    collect_keys(&schema["$defs"]["command"], &mut keys);
    assert!(keys.contains_key("conference") && keys.contains_key("coach"));

    let keys = Value::Object(keys);
    let (_, texts) = masked(vec![task("http-post", keys.to_string().as_bytes())]);
    assert_eq!(serde_json::from_str::<Value>(&texts[0].0).unwrap(), keys);
}

#[test]
fn clocks_are_aligned_and_silent_members_marked() {
    let mut collector = Collector::new(1, 1 << 20, Vec::new());
    let hour = 3_600_000_000;
    let both = |now_us: u64| {
        let events = || vec![CaptureEventKind::Lost(1)];
        vec![
            batch("n1", now_us, events()),
            batch("n2", now_us + hour, events()),
        ]
    };
    collector.take(both(1_000), (1_000, 1_000));
    collector.take(vec![batch("n1", 2_000, Vec::new())], (2_000, 2_000));
    collector.take(both(3_000), (3_000, 3_000));
    let capture = collector.finish([7; 16]);
    let of_n2 = capture.lines.iter().filter(|line| line.member == "n2");
    let actual = of_n2.map(|line| format!("{} {:?}", line.at_us, line.what));
    let expected = ["0 Lost(1)", "0 Silent", "2000 Back", "2000 Lost(1)"];
    assert_eq!(actual.collect::<Vec<_>>(), expected);
    assert!(Capture::read("{}").unwrap_err().contains("not a file"));
}

#[test]
fn transcripts_are_masked_and_the_progress_of_speech_is_kept() {
    let report =
        |text| serde_json::from_value(json!({"speech": {"Done": {"text": text}}})).unwrap();
    let response = MediaResponse {
        memo: Vec::new(),
        result: StepResult::Nothing,
    };
    let all = [
        (
            media_commands::MEDIA_STEP,
            &response.encode(report("my name"))[..],
        ),
        (callring_apps::speech::TRANSCRIBE, br#"{"text":"my name"}"#),
    ];

    let (_, texts) = masked(
        all.map(|(function, outcome)| task(function, outcome))
            .into(),
    );
    assert_eq!(texts[0].bytes()[..], response.encode(report("xx xxxx")));
    assert_eq!(&texts[1].bytes()[..], br#"{"text":"xx xxxx"}"#);
}
