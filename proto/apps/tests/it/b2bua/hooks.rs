//! The B2BUA's hooks, and the limit on a call's duration.

use std::time::Duration;

use callring_apps::B2bua;
use callring_apps::b2bua::{BridgedCall, CallSide, Hooks};
use callring_apps::routing::Plan;
use callring_proto::app::{App, Apps, CdrSink, Event, Message, Method, Reply, Source, Task};
use callring_testkit::{ANSWER, B2buaFixture, CALLEE, OFFER, SECOND};

fn to_callee() -> Plan {
    Plan::to(&format!("sip:ivr@{CALLEE}"))
}

/// Acts on the INVITE's Subject and on signals, and reports the hooks that ran in its last task.
struct Journal<const VERSION: u16>;

type Call<'a> = BridgedCall<'a, Vec<String>>;

fn execute(call: &mut Call<'_>, command: &str) {
    let (verb, number) = command.split_once(' ').unwrap_or((command, "0"));
    let number: u16 = number.parse().unwrap();
    match verb {
        "connect" => call.connect(to_callee()),
        "reject" => call.reject(Reply::new(number)),
        "limit" => call.limit_duration(SECOND * number.into()),
        "unlimited" => call.limit_duration(Duration::MAX),
        "timer" => call.set_timer(number, SECOND * 100),
        "cancel" => call.cancel_timer(number),
        "task" => call.run_task(number, Task::new("lookup", "").timeout(SECOND * 600)),
        "hangup" => call.hang_up(),
        _ => panic!("unknown command {verb}"),
    }
}

impl<const VERSION: u16> Hooks for Journal<VERSION> {
    type State = Vec<String>;
    const STATE_VERSION: u16 = VERSION;

    fn name(&self) -> &'static str {
        "journal"
    }

    fn upgrade(version: u16, state: &[u8]) -> Option<Vec<String>> {
        let (mut entries, rest): (Vec<String>, _) = postcard::take_from_bytes(state).ok()?;
        entries.push(format!("from {version} with {} more bytes", rest.len()));
        Some(entries)
    }

    fn on_invite(&self, call: &mut Call<'_>, invite: &Message) {
        for command in invite.header_named("Subject").unwrap().split(", ") {
            execute(call, command);
        }
    }

    fn on_answer(&self, call: &mut Call<'_>) {
        let entry = format!("answered by {}", call.target().unwrap());
        call.state.push(entry);
    }

    fn on_request(&self, call: &mut Call<'_>, side: CallSide, request: &Message) -> Option<Reply> {
        let entry = format!("{} from {side:?}", request.method().as_str());
        call.state.push(entry);
        if let Some(command) = request.header_named("Subject") {
            execute(call, command);
        }
        (*request.method() == Method::Refer).then(|| Reply::new(403))
    }

    fn on_event(&self, call: &mut Call<'_>, event: Event) {
        match event {
            Event::Signal(body) => execute(call, str::from_utf8(&body).unwrap()),
            Event::Timer(id) => call.state.push(format!("timer {id}")),
            Event::Task { id, outcome } => {
                call.state.push(format!("task {id}"));
                execute(call, str::from_utf8(&outcome.unwrap()).unwrap());
            }
            _ => {}
        }
    }

    fn on_end(&self, call: &mut Call<'_>) {
        let seconds = call.duration().map(|duration| duration.as_secs());
        call.state.push(format!("ended after {seconds:?}"));
        call.run_task(1, Task::new("journal", call.state.join(", ")));
    }
}

fn invited(commands: &str) -> (B2buaFixture, String) {
    let apps = Apps::from(B2bua::with_hooks(Journal::<1>)).cdrs([CdrSink::File]);
    let mut shard = B2buaFixture::running(apps);
    let sent = shard.caller("INVITE", 1, &format!("Subject: {commands}\r\n"), OFFER);
    (shard, sent)
}

fn answer(shard: &mut B2buaFixture) {
    let sent = shard.reply(CALLEE, &Method::Invite, 200, ANSWER);
    assert_eq!(sent, "ACK to callee, 200 INVITE to caller");
    shard.caller("ACK", 1, "", "");
}

fn answered(commands: &str) -> B2buaFixture {
    let (mut shard, _) = invited(commands);
    answer(&mut shard);
    shard
}

/// Returns the report of the last hook, which must have run once.
fn journal(shard: &B2buaFixture) -> String {
    let runs = shard.tasks.iter();
    let mut reports: Vec<_> = runs.filter(|run| run.task.name == "journal").collect();
    reports.dedup(); // A run without an outcome is retried.
    assert_eq!(reports.len(), 1);
    let report = String::from_utf8(reports[0].task.payload.to_vec()).unwrap();
    report.replace(&format!("by sip:ivr@{CALLEE}"), "by the callee")
}

#[test]
fn panic_in_a_hook_ends_the_call_and_still_calls_the_last_hook() {
    let mut shard = answered("connect");
    shard.advance(SECOND * 7);
    let sent = shard.caller("INFO", 2, "Subject: panic\r\n", "");
    assert_eq!(sent, "500 INFO to caller, BYE to caller, BYE to callee");
    shard.advance(SECOND * 40);
    let expected = "answered by the callee, INFO from Caller, ended after Some(7)";
    assert_eq!(journal(&shard), expected);

    let (mut shard, sent) = invited("connect, panic");
    assert_eq!(sent, "500 INVITE to caller");
    shard.advance(SECOND * 40);
    assert_eq!(journal(&shard), "ended after None");
}

#[test]
fn call_is_routed_after_a_task_and_cut_at_its_limit() {
    let (mut shard, sent) = invited("task 1, limit 10");
    assert!(!sent.contains("to callee"), "{sent}");
    assert_eq!(
        shard.complete_task(Ok("connect".into())),
        "INVITE to callee"
    );
    shard.reply(CALLEE, &Method::Invite, 180, "");
    shard.advance(SECOND * 15);
    answer(&mut shard);

    assert_eq!(shard.advance(Duration::from_millis(9_990)), "");
    let sent = shard.advance(Duration::from_millis(20));
    assert_eq!(sent, "BYE to caller, BYE to callee");
    let expected = "task 1, answered by the callee, ended after Some(10)";
    assert_eq!(journal(&shard), expected);
    assert_eq!(shard.outcome(), "200 duration_limit callring");
}

/// A record has whole milliseconds, and an idle call is restored from it.
#[test]
fn restored_call_lasts_as_long_as_its_limit() {
    let (mut shard, _) = invited("connect, limit 200");
    shard.advance(Duration::from_micros(700));
    answer(&mut shard);

    assert!(shard.advance(SECOND * 201).starts_with("BYE to caller"));
    assert!(journal(&shard).ends_with("Some(200)"));
}

#[test]
fn plan_limits_the_duration_without_hooks() {
    let router = |_: &Message, _: Source<'_>| {
        Ok(Plan {
            max_duration: Some(SECOND * 10),
            ..to_callee()
        })
    };
    let mut shard = B2buaFixture::with(router).established();
    assert_eq!(shard.advance(Duration::from_millis(9_990)), "");
    let sent = shard.advance(Duration::from_millis(20));
    assert_eq!(sent, "BYE to caller, BYE to callee");
}

#[test]
fn later_limit_counts_from_the_answer() {
    let mut shard = answered("connect, limit 10");
    shard.advance(SECOND * 8);
    shard.signal("unlimited");
    assert_eq!(shard.advance(SECOND * 12), "");
    shard.signal("limit 30");
    assert_eq!(shard.advance(SECOND * 9), "");
    assert!(shard.advance(SECOND).starts_with("BYE to caller"));
    assert!(journal(&shard).ends_with("Some(30)"));
}

#[test]
fn timers_of_the_hooks_never_collide_with_those_of_the_b2bua() {
    for id in (0..=20).chain([0x8000, u16::MAX]) {
        let mut shard = answered(&format!(
            "timer 77, timer {id}, cancel 77, connect, limit 200"
        ));
        // A forwarded request starts a timer of the B2BUA.
        assert_eq!(shard.caller("INFO", 2, "", ""), "INFO to callee");
        shard.reply(CALLEE, &Method::Info, 200, "");
        shard.signal(&format!("cancel {}", id.wrapping_add(1)));

        assert_eq!(shard.advance(SECOND * 199), "");
        assert!(shard.advance(SECOND).starts_with("BYE to caller"));
        let expected =
            format!("answered by the callee, INFO from Caller, timer {id}, ended after Some(200)");
        assert_eq!(journal(&shard), expected);
    }
}

#[test]
fn hook_can_reject_a_request_of_either_side() {
    let mut shard = answered("connect");
    let refer_to = "Refer-To: <sip:900@192.0.2.20>\r\n";
    assert_eq!(
        shard.caller("REFER", 2, refer_to, ""),
        "403 REFER to caller"
    );
    assert_eq!(shard.callee("INFO", 1, ""), "INFO to caller");
    shard.signal("hangup");
    let expected = "REFER from Caller, INFO from Callee, ended after Some(0)";
    assert!(journal(&shard).ends_with(expected));
}

#[test]
fn duration_ends_when_the_callee_leaves_a_caller_that_sends_no_ack() {
    let (mut shard, _) = invited("connect");
    shard.reply(CALLEE, &Method::Invite, 200, ANSWER);
    shard.advance(SECOND * 2);
    shard.callee("BYE", 1, "");
    shard.advance(SECOND * 40);
    assert!(journal(&shard).ends_with("ended after Some(2)"));
}

#[test]
fn last_hook_runs_once_for_an_unanswered_call() {
    let (rejected, sent) = invited("reject 402, connect");
    assert_eq!(sent, "402 INVITE to caller");

    let (mut cancelled, _) = invited("task 1");
    cancelled.caller("CANCEL", 1, "", "");

    let (mut busy, _) = invited("connect");
    busy.reply(CALLEE, &Method::Invite, 486, "");

    for mut shard in [rejected, cancelled, busy] {
        shard.advance(SECOND);
        assert_eq!(journal(&shard), "ended after None");
    }
}

#[test]
fn call_that_the_hooks_do_not_route_is_rejected() {
    let (mut shard, sent) = invited("reject 200");
    assert_eq!(sent, "500 INVITE to caller");
    assert_eq!(shard.outcome(), "500 application_failed callring");

    let (mut shard, _) = invited("limit 1");
    assert!(!shard.advance(SECOND * 179).contains("500"));
    assert!(shard.advance(SECOND * 2).contains("500 INVITE to caller"));
    assert_eq!(shard.outcome(), "500 application_failed callring");
}

#[test]
fn upgrade_receives_only_the_state_of_the_hooks() {
    type Upgraded = callring_apps::b2bua::HookedB2bua<Journal<2>>;

    let old = postcard::to_vec(&<Upgraded as App>::State::default()).unwrap();
    assert_eq!(Upgraded::STATE_VERSION, 2);
    assert_eq!(
        *Upgraded::upgrade(1, &old).unwrap(),
        ["from 1 with 0 more bytes"]
    );
}
