//! Goal: whatever an application says, whenever: the engine is never asked for what it can't do,
//! every leg's end is told once, and the call ends with `over`. Method: seeds.

use std::collections::BTreeSet;

use callring_apps::sound::{DELIVER, News};
use callring_proto::app::{Message, Method};
use rand::rngs::Xoshiro256PlusPlus as Chance;
use rand::seq::IndexedRandom as _;
use rand::{RngExt as _, SeedableRng as _};
use serde_json::{Value, json};

use super::bench::Bench;
use super::falling_back;
use callring_testkit::{ANSWER, CALLEE, CALLER};

fn command(chance: &mut Chance) -> Value {
    let [one, other] = [(); 2].map(|()| ["caller", "a", "b"].choose(chance));
    let to = format!("sip:{CALLEE}");
    let all = json!([
        {"answer": {}}, {"reject": {}}, {"play": ["x", "y"], "leg": one}, {"play": "missing"},
        {"collect": {"max": 2, "secret": true}, "leg": one}, {"record": {"max_s": 2}},
        {"dial": {"to": [&to, &to], "as": one, "join": other}}, {"dial": {"to": to, "as": one}},
        {"join": [one, other]}, {"join": [other, one]}, {"hold": {"leg": one}}, {"stop": {}},
        {"hangup": {"leg": one}}, {"request": {}}, {"timer": {"t": 1}},
    ]);
    all.as_array().unwrap().choose(chance).unwrap().clone()
}

fn happen(bench: &mut Bench, chance: &mut Chance) {
    match chance.random_range(0..20) {
        0..8 if bench.event().is_null() => bench.desk.signal("1"),
        0..8 => bench.answer(&json!({"do": [command(chance), command(chance)]}).to_string()),
        8..13 => {
            let who = [CALLER, CALLEE, CALLEE].choose(chance).unwrap();
            let mut sent = bench.desk.said_to(who);
            sent.retain(|one: &Message| one.is_request() && *one.method() != Method::Ack);
            let newest = sent[sent.len().saturating_sub(2)..].choose(chance);
            let status = *[183, 200, 200, 200, 486].choose(chance).unwrap();
            newest.map_or_else(String::new, |it| {
                bench.desk.answers(who, it, status, ANSWER)
            })
        }
        13 => bench.press("1"),
        14 => {
            bench.is_slow ^= true;
            bench.work()
        }
        15 => {
            bench.engine += 1;
            bench.news(&News::Lost {})
        }
        _ => bench.pass(1),
    };
}

/// The first step that `sound::Step` does not allow.
fn forbidden(steps: &str) -> Option<&str> {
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
            ["Play", line, ..] => drop(playing.insert(line)),
            ["Stop", line, _] => drop(playing.remove(line)),
            ["Move" | "Free"] => (joined, playing) = Default::default(),
            _ => {}
        }
        false
    })
}

#[test]
fn any_commands_at_any_time() {
    let mut joins = 0;
    for seed in 0..100 {
        let chance = &mut Chance::seed_from_u64(seed);
        let settings = falling_back(seed % 4 > 0, &json!([{"play": "sorry"}]));
        let dial = |name| json!({"dial": {"to": format!("sip:{CALLEE}"), "as": name}});
        let first = json!([{"answer": {}}, {"timer": {"stay": 500}}, dial("a"), dial("b")]);
        let mut bench = Bench::up(settings, first);
        (0..150).for_each(|_| happen(&mut bench, chance));
        bench.is_slow = false;
        bench.desk.signal(r#"{"hangup":{}}"#);
        let cdr = (0..200).find_map(|_| {
            let event = bench.event();
            drop(if event.is_null() {
                bench.pass(1)
            } else {
                bench.answer("{}")
            });
            event.get("cdr").cloned()
        });
        let cdr = cdr.unwrap_or_else(|| panic!("seed {seed} has no end"));
        let is_end = |one: &&Value| one["event"] == "left" || one["event"] == "failed";
        let ends = bench
            .asked
            .iter()
            .filter(is_end)
            .map(|one| one["n"].as_u64());
        let ends = ends.collect::<BTreeSet<_>>().len();
        assert_eq!(cdr["legs"].as_array().unwrap().len(), ends, "seed {seed}");
        let steps = bench.steps().replace(", ", ",");
        assert_eq!(forbidden(&steps), None, "seed {seed}: {steps}");
        joins += steps.matches("Join").count();
        while let Some(run) = bench.take(DELIVER) {
            bench.finish(&run, &0);
        }
        bench.desk.is_empty();
    }
    assert!(joins > 20, "{joins}");
}
