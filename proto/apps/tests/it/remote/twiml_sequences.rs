//! Seeded random documents, REST parameters, updates and endpoints. Each verb has a limit and each
//! document leads only to later ones, so each call must end by itself. Each of its legs must send
//! its final callback once, and no update that was accepted may be lost.

use std::collections::BTreeSet;

use callring_apps::media_commands::{MediaEvent, StreamPhase};
use callring_testkit::CALLEE;
use callring_twiml::{RecordingUpdate, Update, new_call, new_participant};
use rand::rngs::Xoshiro256PlusPlus as Chance;
use rand::seq::IndexedRandom as _;
use rand::{RngExt as _, SeedableRng as _};

use super::twiml_call::{BASE, TwimlCall, form, twiml_settings};

const PAGES: usize = 6;
/// The seconds in which a call must end once nothing else happens.
const PATIENCE_S: u32 = 600;

/// `NEXT` stands for a later document, and `SIP` for a callee with a status callback.
const VERBS: [&str; 36] = [
    "<Gather input='speech' timeout='2' action='NEXT'><Say>a</Say><Say voice='v'>b</Say></Gather>",
    "<Gather input='dtmf speech' bargeIn='false' speechTimeout='x' action='NEXT'><Say>a</Say></Gather>",
    "<Record maxLength='3' action='NEXT' transcribeCallback='/text'/>",
    "<Say>a</Say>",
    "<Say loop='2' voice='v'>a</Say><Say/>",
    "<Play digits='1w2'>a.wav</Play>",
    "<Play>ftp://a</Play><Unknown/>",
    "<Pause length='2'/>",
    "<Gather timeout='2' numDigits='1' action='NEXT'><Say>a</Say><Say voice='v'>b</Say></Gather>",
    "<Gather timeout='0' action='NEXT' actionOnEmptyResult='true'/>",
    "<Record maxLength='3' action='NEXT' recordingStatusCallback='/stored'/>",
    "<Record maxLength='3' playBeep='false' action='NEXT'/>",
    "<Dial timeout='4' timeLimit='5'>SIP</Dial>",
    "<Dial timeout='4' timeLimit='5' action='NEXT' answerOnBridge='true'>SIP SIP</Dial>",
    "<Dial timeout='3' timeLimit='5' sequential='true' hangupOnStar='true'>SIP<Number/>SIP</Dial>",
    "<Dial timeout='4' timeLimit='5' record='record-from-answer-dual' action='NEXT'>SIP</Dial>",
    "<Dial timeout='4' timeLimit='5'><Sip url='NEXT' statusCallback='/status'>sip:CALLEE</Sip>SIP</Dial>",
    "<Dial timeout='4' timeLimit='5' answerOnBridge='true'><Sip url='NEXT' statusCallback='/status'>sip:CALLEE</Sip></Dial>",
    "<Dial action='NEXT'>n/a</Dial>",
    "<Dial callerId='a b'>SIP</Dial>",
    "<Dial timeLimit='6'><Conference statusCallback='/room' statusCallbackEvent='join leave'>r</Conference></Dial>",
    "<Dial timeLimit='6' hangupOnStar='true' action='NEXT'><Conference waitUrl='NEXT'>r</Conference></Dial>",
    "<Dial timeLimit='6' record='true'><Conference endConferenceOnExit='true' record='true'>s</Conference></Dial>",
    "<Connect action='NEXT'><Stream url='wss://a' statusCallback='/stream'/></Connect>",
    "<Connect><Stream url='wss://a'/></Connect>",
    "<Start><Stream url='wss://a' name='s'/></Start>",
    "<Stop><Stream name='s'/></Stop>",
    "<Refer action='NEXT'><Sip>sip:CALLEE</Sip></Refer>",
    "<Redirect>NEXT</Redirect>",
    "<Redirect>NEXT</Redirect>",
    "<Enqueue waitUrl='/leave' action='NEXT'>a</Enqueue>",
    "<Dial timeout='4' timeLimit='5' action='NEXT'><Queue>a</Queue></Dial>",
    "<Leave/>",
    "<Pay/>",
    "<Reject/>",
    "<Hangup/>",
];

fn document(rng: &mut Chance, page: usize) -> String {
    let verbs = (0..rng.random_range(1..5)).map(|_| {
        let next = format!("{BASE}/{}", rng.random_range(page + 1..=PAGES));
        VERBS.choose(rng).unwrap().replace("NEXT", &next)
    });
    let sip = "<Sip statusCallback='/status'>sip:CALLEE</Sip>";
    String::from_iter(verbs)
        .replace("SIP", sip)
        .replace("CALLEE", CALLEE)
        .replace("='/", &format!("='{BASE}/"))
}

fn start(rng: &mut Chance) -> TwimlCall {
    let (to, status, first) = (
        format!("sip:{CALLEE}"),
        format!("{BASE}/status"),
        format!("{BASE}/voice"),
    );
    let mut pairs = vec![
        ("To", &*to),
        ("From", "1"),
        ("StatusCallback", &status),
        ("Url", &first),
        ("Timeout", "9"),
    ];
    let optional = [
        ("Record", "true"),
        ("SendDigits", "1w"),
        ("RecordingChannels", "dual"),
        ("TimeLimit", "20"),
    ];
    pairs.extend(optional.into_iter().filter(|_| rng.random()));

    let mut call = match rng.random_range(0..5) {
        0 => {
            pairs.push(("TimeLimit", "30"));
            TwimlCall::outbound(&new_participant(&twiml_settings(), "r", &form(&pairs), 0).unwrap())
        }
        1 | 2 => TwimlCall::outbound(&new_call(&twiml_settings(), &form(&pairs), 0).unwrap()),
        _ => TwimlCall::incoming(""),
    };
    call.pages.insert("/voice".into(), document(rng, 0));
    call.pages
        .insert("/leave".into(), "<Say>a</Say><Leave/>".into());
    for page in 1..PAGES {
        call.pages.insert(format!("/{page}"), document(rng, page));
    }
    call.app.event();
    call
}

fn set_streams(call: &mut TwimlCall, phase: &StreamPhase) {
    for id in Vec::from_iter(call.app.host.streams.keys().copied()) {
        call.app.set_phase(id.try_into().unwrap(), phase.clone());
    }
}

/// Redirects a leg, and checks that its document is requested although nothing else happens.
fn redirect(call: &mut TwimlCall, leg: &str, rng: &mut Chance) {
    let path = format!("/moved{}", call.pages.len());
    call.pages.insert(path.clone(), document(rng, 2));
    let is_answered = call.app.snapshot()["legs"][leg] == "up";
    let has_left = |call: &TwimlCall, from: usize| {
        let mut events = call.app.events.iter().skip(from);
        events.any(|event| {
            let update = &event["body"]["twilio"];
            event["event"] == "left" && event["leg"] != leg
                || update["leg"] == leg && update["form"][0][1] == "completed"
                || event["name"]
                    .as_str()
                    .is_some_and(|name| name.contains(' '))
                || event["event"] == "answered"
        })
    };

    // An event of another leg, a time limit or an earlier update may have ended this leg before.
    let from = call.app.events.len().saturating_sub(1);
    let is_alone = call.app.snapshot()["queued"] == 0;
    if call.update(leg, &[("Url", &format!("{BASE}{path}"))]) && is_answered && is_alone {
        call.is_slow = false;
        call.pass(2);
        assert!(
            call.paths().contains(&&*path) || has_left(call, from),
            "the update is lost"
        );
    }
}

fn update(call: &mut TwimlCall, rng: &mut Chance) {
    let leg = *["caller", "caller", "dialled1", "dialled2"]
        .choose(rng)
        .unwrap();
    let url = &format!("{BASE}/{}", rng.random_range(1..PAGES));
    let twiml = &format!("<Response>{}</Response>", document(rng, 3));
    let status = *["paused", "in-progress", "stopped"].choose(rng).unwrap();
    let recording = |pairs: &[(&str, &str)]| Update {
        leg: leg.to_owned(),
        recording: Some(RecordingUpdate {
            sid: format!("RE{}", "1".repeat(32)),
            form: form(pairs),
        }),
        ..Update::default()
    };

    let kind = rng.random_range(0..12);
    if kind < 3 {
        return redirect(call, leg, rng);
    }
    match kind {
        3 => call.update(leg, &[("Twiml", twiml)]),
        4 => call.update(
            leg,
            &[("Status", ["completed", "canceled"].choose(rng).unwrap())],
        ),
        5 => call.update(leg, &[("Hold", "true"), ("HoldUrl", url)]),
        6 => call.update(leg, &[("Hold", "false"), ("Muted", "true")]),
        7 => call.update(leg, &[("AnnounceUrl", url)]),
        8 => call.update(leg, &[("TimeLimit", "15"), ("FallbackUrl", url)]),
        9 if call.app.snapshot()["legs"][leg] == "up" => call.signal(&recording(&[])),
        _ => call.signal(&recording(&[("Status", status), ("PauseBehavior", "skip")])),
    };
}

fn random_step(call: &mut TwimlCall, rng: &mut Chance, is_incoming: bool) {
    let is_up = is_incoming && call.app.snapshot()["legs"]["caller"] == "up";
    match rng.random_range(0..30) {
        0 => drop(call.app.speak(["yes", ""].choose(rng).unwrap())),
        1 => drop(call.app.fail_speech("it is down")),
        _ => {}
    }
    match rng.random_range(0..100) {
        0..45 => drop(call.step()),
        45..55 => call.settle(),
        55..65 => drop(call.app.pass_ms(rng.random_range(1..1_500))),
        65..75 => call.callee_responds(*[200, 200, 200, 486].choose(rng).unwrap()),
        75..82 => update(call, rng),
        82..87 if is_up => drop(call.app.press(["1", "*", "#"].choose(rng).unwrap())),
        87..91 => call.is_slow = rng.random_ratio(1, 3),
        91..94 => set_streams(
            call,
            [StreamPhase::Connected, StreamPhase::Closed]
                .choose(rng)
                .unwrap(),
        ),
        94 => call.is_storage_down ^= true,
        95 => {
            call.app.engines.live += 1;
            call.app
                .signal(&serde_json::to_string(&MediaEvent::Lost {}).unwrap());
        }
        96 if is_up && rng.random() => drop(call.app.bye()),
        _ => {}
    }
}

fn run(seed: u64) -> TwimlCall {
    let rng = &mut Chance::seed_from_u64(seed);
    let mut call = start(rng);
    let is_incoming = call.app.events[0]["event"] == "incoming";
    for _ in 0..200 {
        if !call.has_ended() {
            random_step(&mut call, rng, is_incoming);
        }
    }

    (call.is_slow, call.is_storage_down) = (false, false);
    for _ in 0..PATIENCE_S {
        call.pass(1);
        if call.has_ended() {
            // A resource that the storage has rejected is retried within this time.
            call.pass(16);
            return call;
        }
        set_streams(&mut call, &StreamPhase::Closed);
    }
    panic!("the call has stalled: {}", call.app.snapshot());
}

/// Names itself if its run fails.
struct Seed(u64);

impl Drop for Seed {
    #[expect(clippy::print_stderr, reason = "it is the output of a test that fails")]
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!("the seed is {}", self.0);
        }
    }
}

fn check(seeds: std::ops::Range<u64>) {
    let (count, mut requests) = (seeds.end - seeds.start, 0);
    for seed in seeds.map(Seed) {
        let mut call = run(seed.0);
        let cdr = &call.app.events.last().unwrap()["cdr"];
        let legs =
            cdr["legs"].as_array().unwrap().len() + cdr["legs_omitted"].as_u64().unwrap() as usize;
        let ended = call.reported("/status", "CallSid");
        assert_eq!(
            (ended.len(), BTreeSet::from_iter(&ended).len()),
            (legs, legs),
            "{cdr}"
        );

        let numbers = call.reported("/room", "SequenceNumber");
        let expected = Vec::from_iter((1..=numbers.len()).map(|number| number.to_string()));
        assert_eq!(numbers, expected);
        requests += call.requests.len() as u64;
        call.app.shard.is_empty();
    }
    assert!(requests > 2 * count, "{requests}");
}

#[test]
#[ignore = "slow: ./test.sh runs it with optimisation"]
fn random_twiml_calls_make_progress_and_end() {
    check(0..500);
}
