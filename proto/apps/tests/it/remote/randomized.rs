//! Seeded random commands and events. The engine never gets an invalid step, each leg's end is
//! delivered once, and the call ends with `over`.

use std::collections::BTreeSet;

use callring_apps::media_commands::{DELIVER_RECORDING, MediaEvent, RecordingDelivery};
use callring_proto::app::{Message, Method};
use callring_testkit::{ANSWER, CALLEE, CALLER};
use rand::rngs::Xoshiro256PlusPlus as Chance;
use rand::seq::IndexedRandom as _;
use rand::{RngExt as _, SeedableRng as _};
use serde_json::{Value, json};

use super::fixture::AppFixture;
use super::with_fallback;

fn command(rng: &mut Chance) -> Value {
    let [one, other] = [(); 2].map(|()| ["caller", "a", "b"].choose(rng));
    let to = format!("sip:{CALLEE}");
    let all = json!([
        {"answer": {}}, {"reject": {}}, {"play": ["x", "y"], "leg": one}, {"play": "missing"},
        {"collect": {"max": 2, "secret": true}, "leg": one}, {"record": {"max_s": 2}},
        {"dial": {"to": [&to, &to], "as": one, "join": other}}, {"dial": {"to": to, "as": one}},
        {"join": [one, other]}, {"join": [other, one]}, {"hold": {"leg": one}}, {"stop": {}},
        {"hangup": {"leg": one}}, {"request": {}}, {"timer": {"t": 1}},
        {"dtmf": "1w2", "leg": one}, {"record": {"silence_s": 1}},
        {"join": [one, other], "keep": one},
        {"stream": {}, "leg": one}, {"conversation": {}, "leg": one},
        {"stream": {"listen": "both"}},
    ]);
    all.as_array().unwrap().choose(rng).unwrap().clone()
}

fn random_step(app: &mut AppFixture, rng: &mut Chance) {
    match rng.random_range(0..20) {
        0..8 if app.event().is_null() => app.shard.signal("1"),
        0..8 => app.app_responds(&json!({"do": [command(rng), command(rng)]}).to_string()),
        8..13 => {
            let ua = [CALLER, CALLEE, CALLEE].choose(rng).unwrap();
            let mut sent = app.shard.sent_to(ua);
            sent.retain(|message: &Message| {
                message.is_request() && *message.method() != Method::Ack
            });
            let newest = sent[sent.len().saturating_sub(2)..].choose(rng);
            let status = *[183, 200, 200, 200, 486].choose(rng).unwrap();
            newest.map_or_else(String::new, |it| app.shard.respond(ua, it, status, ANSWER))
        }
        13 => app.press("1"),
        14 => {
            app.is_slow ^= true;
            app.run_engine()
        }
        15 => {
            app.engines.live += 1;
            app.media_event(&MediaEvent::Lost {})
        }
        _ => app.pass(1),
    };
}

/// Returns the first step that violates the preconditions of `MediaStep`.
fn first_invalid_step(steps: &str) -> Option<&str> {
    let (mut joined, mut playing) = (BTreeSet::new(), BTreeSet::new());
    steps.split(' ').find(|step| {
        match step.split(['(', ',', ')']).collect::<Vec<_>>()[..] {
            ["Join", a, b, _] => {
                return [a, b]
                    .iter()
                    .any(|it| playing.contains(it) || !joined.insert(*it));
            }
            ["Part", a, b, _] => return !joined.remove(a) || !joined.remove(b),
            ["Play" | "Drop", line, ..] if joined.contains(line) => return true,
            ["SendDigit", line, ..] => return joined.contains(line) || playing.contains(line),
            ["Play", line, ..] => drop(playing.insert(line)),
            ["Stop", line, _] => drop(playing.remove(line)),
            ["Move" | "Free"] => (joined, playing) = Default::default(),
            _ => {}
        }
        false
    })
}

#[test]
#[ignore = "slow: ./test.sh runs it with optimisation"]
fn random_commands_keep_the_invariants() {
    let mut joins = 0;
    for seed in 0..100 {
        let rng = &mut Chance::seed_from_u64(seed);
        let settings = with_fallback(seed % 4 > 0, &json!([{"play": "sorry"}]));
        let dial = |name| json!({"dial": {"to": format!("sip:{CALLEE}"), "as": name}});
        let first = json!([{"answer": {}}, {"timer": {"stay": 500}}, dial("a"), dial("b")]);
        let mut app = AppFixture::up(settings, first);
        app.spooled = (seed % 2 == 0).then(Vec::new);
        (0..150).for_each(|_| random_step(&mut app, rng));
        app.is_slow = false;
        app.shard.signal(r#"{"hangup":{}}"#);
        let cdr = (0..200).find_map(|_| {
            let event = app.event();
            drop(if event.is_null() {
                app.pass(1)
            } else {
                app.app_responds("{}")
            });
            event.get("cdr").cloned()
        });
        let cdr = cdr.unwrap_or_else(|| panic!("seed {seed} has no end"));
        let is_end = |event: &&Value| event["event"] == "left" || event["event"] == "failed";
        let ends = app
            .events
            .iter()
            .filter(is_end)
            .map(|event| event["n"].as_u64());
        let ends = ends.collect::<BTreeSet<_>>().len();
        assert_eq!(cdr["legs"].as_array().unwrap().len(), ends, "seed {seed}");
        let steps = app.steps().replace(", ", ",");
        assert_eq!(first_invalid_step(&steps), None, "seed {seed}: {steps}");
        joins += steps.matches("Join").count();
        let mut is_complete = true;
        while let Some(run) = app.take(DELIVER_RECORDING) {
            is_complete = RecordingDelivery::decode(&run.task.payload)
                .unwrap()
                .is_last;
            app.finish(&run, &0);
        }
        assert!(is_complete, "seed {seed}");
        assert_eq!(app.spooled.take().unwrap_or_default(), [], "seed {seed}");
        app.shard.is_empty();
    }
    assert!(joins > 20, "{joins}");
}
