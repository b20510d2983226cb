//! Documents work as frameworks emit them, and each fault has its line.

use callring_twiml::{Request, Target};
use serde_json::{Value, json};

use super::fuzz_target::{self, respond, run};

const VERBS: [&str; 15] = [
    r#"<Say voice="a" language="de" loop="2">One. <break/>Two &amp; three</Say>"#,
    r#"<Play digits="1wW#">a.mp3</Play><Pause length="0"/>"#,
    r#"<Gather numDigits="2" finishOnKey="" timeout="0"><Say>a</Say><Pause length="70"/></Gather>"#,
    r#"<Record timeout="90" recordingStatusCallback="/r" recordingStatusCallbackEvent="in-progress"/>"#,
    r#"<Dial record="true" hangupOnStar="true" action="/a"><Number url="/u" sendDigits="1">+1</Number><Client>b</Client></Dial>"#,
    r#"<Dial sequential="true" callerId="client:a"><Sip>sip:a@b?X-A=1</Sip><Number>2</Number></Dial>"#,
    r#"<Dial><Conference coach="CA1" waitUrl="/w" maxParticipants="2" statusCallback="/s">a</Conference></Dial>"#,
    r#"<Start><Stream url="wss://a" name="s" track="both_tracks"/></Start><Stop><Stream name="s"/></Stop>"#,
    r#"<Connect action="/c"><Stream url="wss://a"><Parameter name="a" value="b"/></Stream></Connect>"#,
    "<Refer><Sip>sip:a@b?X-A=1</Sip></Refer>",
    r#"<Redirect method="GET">../b?c=d</Redirect>"#,
    r#"<Enqueue waitUrl="/w" action="/a" maxQueueSize="2">a b</Enqueue><Leave/>"#,
    r#"<Enqueue waitUrl="a.mp3">a</Enqueue>"#,
    r#"<Dial action="/a"><Queue url="/u">a b</Queue></Dial>"#,
    "<Reject/><Hangup/>",
];

fn first_response(document: &[u8]) -> Value {
    fuzz_target::first_response(document).unwrap()
}

#[test]
fn encodings_and_markup_do_not_change_a_document() {
    let plain = "<Response><Say>é &lt; b</Say></Response>";
    let expected = first_response(plain.as_bytes())["do"].clone();
    assert_eq!(expected[0]["play"], json!(["say:é < b"]));
    let utf16 = format!("\u{feff}{plain}")
        .encode_utf16()
        .flat_map(u16::to_le_bytes)
        .collect();
    for document in [
        format!("\u{feff}\r\n<?xml version='1.0'?>{plain}\n").into_bytes(),
        b"<Response xmlns='a'><!-- <Hangup/> -->\r\n<Say>\n\t&#233;<![CDATA[ < ]]>b\n</Say></Response>".to_vec(),
        b"<?xml version='1.0' encoding='ISO-8859-1'?><Response><Say>\xe9 &lt; b</Say></Response>".to_vec(),
        utf16,
    ] {
        let response = first_response(&document);
        assert_eq!((&response["do"], &response["twiml"]["warnings"]), (&expected, &json!([])));
    }
}

#[test]
fn each_fault_is_reported_with_its_line() {
    let many = "<Say>a long enough text</Say>".repeat(1_000);
    for (verbs, expected) in [
        ("<Say>", "line 2: "),
        ("<Say>&a;</Say>", "line 2: unknown entity &a;"),
        ("<Redirect a='&b'/>", "write & as &amp;"),
        (
            "<Say>Tom & 4 mice</Say>",
            "in column 10 at `& ? mice</Sa`; write & as &amp;",
        ),
        ("<Pay/>", "line 2: <Pay> is not supported"),
        ("<Gather input='speech'/>", "speech needs `stt_url`"),
        (
            "<Enqueue workflowSid='WW1'/>",
            "line 2: <Enqueue> with `workflowSid` needs TaskRouter",
        ),
        (
            "<Enqueue><Task>{}</Task></Enqueue>",
            "<Task> needs TaskRouter",
        ),
        (
            "<Dial><Queue reservationSid='WR1'/></Dial>",
            "`reservationSid` needs TaskRouter",
        ),
        (
            "<Dial><Queue>a</Queue><Number>1</Number></Dial>",
            "<Number>: its verb has too many nouns",
        ),
        (
            "<Say loop='x'>a</Say>",
            "line 2: `loop` of <Say> must be 0 to 1000, and is ignored",
        ),
        ("<Record transcribe='yes'/>", "`transcribe` of <Record>"),
        (
            "<Play>ftp://a/b</Play>",
            "line 2: <Play>: \"ftp://a/b\" is not an http or https URL",
        ),
        ("<Dial><Sip>sip:a@b?Via=1</Sip></Dial>", "line 2: <Sip>: "),
        (
            "<Dial><Conference>..</Conference></Dial>",
            "line 2: <Conference>: ",
        ),
        (&many, "the verbs exceed 24 KiB"),
        (&"<Say>".repeat(20), "more than 16 nested elements"),
    ] {
        let response = first_response(format!("<Response>\n{verbs}</Response>").as_bytes());
        let warnings = &response["twiml"]["warnings"];
        assert!(
            warnings[0]
                .as_str()
                .is_some_and(|warning| warning.contains(expected)),
            "{expected}: {warnings}"
        );
    }
}

#[test]
fn signature_covers_the_url_and_the_sorted_parameters() {
    let params = [("b", "2"), ("a", "é +"), ("b", "1")]
        .map(|(name, value)| (name.to_owned(), value.to_owned()));
    let target = Target {
        url: "https://u:p%40@a/b?c=d#e".to_owned(),
        is_get: false,
    };
    let mut request = Request {
        target,
        params: params.into(),
        ..Request::default()
    };
    assert_eq!(request.signed_text(), "https://a/b?c=daé +b1b2");
    assert_eq!(request.url().1.unwrap(), "u:p@");
    request.target.is_get = true;
    assert_eq!(
        request.signed_text(),
        "https://a/b?c=d&b=2&a=%C3%A9+%2B&b=1"
    );
}

#[test]
fn damaged_documents_and_any_events_yield_valid_commands() {
    let mut state = 1_u64;
    let mut below = |limit: usize| {
        state = state
            .wrapping_mul(6_364_136_223_846_793_005)
            .wrapping_add(1_442_695_040_888_963_407);
        (state >> 33) as usize % limit
    };
    for round in 0..2_000 {
        let verbs = String::from_iter([(); 3].map(|()| VERBS[below(VERBS.len())]));
        let mut input = format!("<Response>{verbs}</Response>").into_bytes();
        for _ in 0..round % 3 {
            let at = below(input.len());
            input[at] = 1 + below(127) as u8;
        }
        input.push(0);
        input.extend([(); 12].map(|()| below(256) as u8));
        run(&input);
    }
}

#[test]
fn callee_that_hangs_up_at_its_answer_has_been_bridged() {
    let mut state =
        first_response(b"<Response><Dial action='a'>1</Dial></Response>")["state"].take();
    for kind in ["answered", "left"] {
        let event = json!({"event": kind, "leg": "dialled1", "legs": {"caller": "up"}});
        state = respond(event, &state, b"").unwrap()["state"].take();
    }
    assert!(
        state
            .to_string()
            .contains(r#"["DialCallStatus","completed"]"#),
        "{state}"
    );
}
