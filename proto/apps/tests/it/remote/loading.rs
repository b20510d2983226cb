//! A prompt that is slow to load delays nothing else, and hold music surrounds an announcement.

use callring_apps::media_commands::{LOAD_PROMPT, MEDIA_STEP, MediaRequest, MediaStep, Speech};
use callring_proto::app::Method::Invite;
use callring_testkit::{ANSWER, CALLEE, OFFER};
use serde_json::{Value, json};

use super::fixture::{AppFixture, settings};
use super::legs::dial_for_caller;
use super::with_fallback;

fn command(app: &mut AppFixture, commands: Value) -> String {
    app.steps();
    app.shard.signal("1");
    app.on("signal", commands);
    app.steps()
}

fn finish_load(app: &mut AppFixture, result: Result<(), &str>) -> String {
    app.engines.loaded.extend(result.map(|()| "slow".into()));
    let run = app.take(LOAD_PROMPT).expect("a load");
    app.finish(&run, &(0_usize, result));
    app.steps()
}

fn held() -> AppFixture {
    let commands = json!([{"hold": {}}, dial_for_caller(&[CALLEE])]);
    AppFixture::up(with_fallback(true, &json!([])), commands)
}

#[test]
fn music_offers_and_a_bridge_do_not_wait() {
    let mut app = held();
    assert_eq!(
        command(&mut app, json!([{"play": "slow"}])),
        "Play(1, slow)"
    );
    app.pass(2);
    assert_eq!(app.steps(), "Play(1, hold)");
    assert_eq!(app.caller("INVITE", "", OFFER), "200 INVITE to caller");
    app.shard.caller("ACK", 2, "", "");
    app.pass(1);
    app.ua_responds(CALLEE, &Invite, 200, ANSWER);
    assert!(app.steps().ends_with("Join(1, 3)"));
}

#[test]
fn bridge_continues_until_the_prompt_is_loaded() {
    let mut app = held();
    app.pass(1);
    app.ua_responds(CALLEE, &Invite, 200, ANSWER);
    app.expect_event("answered");
    let steps = command(&mut app, json!([{"play": "slow"}]));
    assert_eq!(steps, "Part(1, 3) Play(1, slow) Join(1, 3)");
    assert_eq!(finish_load(&mut app, Ok(())), "Part(1, 3) Play(1, slow)");
    app.pass(2);
    app.expect_event("played why=end");
}

#[test]
fn music_resumes_where_the_announcement_began() {
    let mut app = held();
    command(&mut app, json!([{"play": "slow"}]));
    app.pass(1);
    assert_eq!(finish_load(&mut app, Ok(())), "Play(1, slow)");
    app.pass(2);
    app.expect_event("played");
    app.pass(1);
    assert_eq!(app.steps(), "Play(1, hold@1000) Play(1, hold)");
}

#[test]
fn failed_load_fails_the_prompt_and_leaves_the_music() {
    let mut app = held();
    command(&mut app, json!([{"play": "slow"}]));
    assert_eq!(finish_load(&mut app, Err("timed out")), "");
    assert_eq!(app.event()["prompt_failed"]["error"], "timed out");
}

#[test]
fn ringback_tone_replaces_the_music_of_a_queue_that_cannot_be_played() {
    let commands = json!([{"enqueue": {"name": "support", "music": "missing"}}]);
    let mut app = AppFixture::up(settings(true), commands);
    app.pass(1);
    let steps = app.steps();
    assert!(steps.ends_with("Play(1, tone:ringing)"), "{steps}");
}

#[test]
fn step_names_the_following_prompts_with_their_voice() {
    let mut app = AppFixture::up(settings(true), json!([{"answer": {}}]));
    app.shard.signal("1");
    app.event();
    app.is_slow = true;
    let list = json!({"play": ["a", "dtmf:1", "say:Hallo"], "language": "de"});
    app.on("signal", json!([list]));
    let run = app.take(MEDIA_STEP).unwrap();
    let (request, options) = MediaRequest::decode(&run.task.payload).unwrap();
    assert_eq!(request.step, MediaStep::Play(1, "a".into()));
    let upcoming = options.upcoming.unwrap();
    let spoken = Vec::from_iter(upcoming.iter().map(|prompt| Speech::parse(prompt)));
    assert_eq!(json!(spoken), json!([{"text": "Hallo", "language": "de"}]));
}

#[test]
fn bye_leaves_time_to_play_the_end_of_a_prompt() {
    for (first, second) in [
        (json!({"hangup": {}}), None),
        (json!({"ring": {}}), Some(())),
    ] {
        let mut app = AppFixture::up(settings(true), json!([{"play": "a"}, first]));
        let mut sent = app.pass_ms(2_000);
        if second.is_some() {
            sent += &app.on("played", json!([{"hangup": {}}]));
        }
        assert_eq!(sent + &app.pass_ms(90), "");
        assert_eq!(app.pass_ms(20), "BYE to caller");
    }
}
