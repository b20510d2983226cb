//! `Enqueue`, `Leave` and `Queue`, and calls of the REST API that wait for their trunk.

use callring_apps::remote::agent_of;
use callring_proto::base::ids::CallId;
use callring_proto::io::ControlRequest;
use callring_proto::queues::{Login, QueueName, Request};
use callring_testkit::{ANSWER, CALLEE};
use callring_twiml::{Update, call_sid, queue_sid};

use super::twiml_call::{BASE, form};
use super::twiml_cluster::TwimlCluster;

const PAUSE: &str = "<Pause length='600'/>";
const ENQUEUE: &str = "<Enqueue waitUrl='/wait' action='/left'>sales desk</Enqueue>";
const DEQUEUE: &str = "<Dial action='/dialled'><Queue>sales desk</Queue></Dial>";
const ANNOUNCE: &str = "<Dial action='/dialled'><Queue url='/soon'>sales desk</Queue></Dial>";

fn cluster() -> TwimlCluster {
    let mut cluster = TwimlCluster::new();
    cluster.serve("/wait", "<Say>wait</Say>");
    cluster.serve("/soon", "<Say>soon</Say>");
    for path in ["/left", "/dialled", "/moved"] {
        cluster.serve(path, PAUSE);
    }
    cluster
}

/// Starts a call, and returns its `CallSid` once it waits.
fn enter(cluster: &mut TwimlCluster, node: usize, name: &str) -> String {
    let sid = cluster.call(node, name, ENQUEUE);
    cluster.gets("/wait", &[("CallSid", &sid)]);
    sid
}

#[track_caller]
fn await_bridge(cluster: &mut TwimlCluster, one: &str, other: &str) {
    cluster.until("they are bridged", |cluster| {
        cluster.are_bridged(one, other) && cluster.prompt(one).is_none()
    });
}

/// Waits for the `action` of a caller's `Enqueue`, and checks that it is the only one.
#[track_caller]
fn expect_result(cluster: &mut TwimlCluster, sid: &str, result: &str) {
    let params = cluster.gets("/left", &[("CallSid", sid)]);
    assert_eq!(params["QueueResult"], result);
    assert_eq!(params["QueueSid"], queue_sid("", "sales desk"));
    cluster.pass(3);
    assert_eq!(cluster.sent("/left", &[("CallSid", sid)]).len(), 1);
}

#[test]
fn callers_get_their_positions_and_are_served_in_order() {
    let mut cluster = cluster();
    let first = enter(&mut cluster, 0, "first");
    cluster.pass(4);
    let second = enter(&mut cluster, 1, "second");
    let params = cluster.gets("/wait", &[("CallSid", &second)]);
    for (name, value) in [
        ("QueueSid", &*queue_sid("", "sales desk")),
        ("QueuePosition", "2"),
        ("CurrentQueueSize", "2"),
        ("MaxQueueSize", "1000"),
        ("QueueTime", "0"),
        ("AvgQueueTime", "2"),
    ] {
        assert_eq!(params[name], value, "{name}");
    }

    let agent = cluster.call(2, "agent", DEQUEUE);
    await_bridge(&mut cluster, "first", "agent");
    cluster.gets("/wait", &[("CallSid", &second), ("QueuePosition", "1")]);
    let requests = cluster.sent("/wait", &[("CallSid", &first)]).len();
    cluster.pass(5);
    assert_eq!(
        cluster.sent("/wait", &[("CallSid", &first)]).len(),
        requests
    );
    assert_eq!(cluster.state(cluster.key("agent")).calls().len(), 1);

    cluster.hang_up("first");
    expect_result(&mut cluster, &first, "bridged");
    cluster.gets("/left", &[("QueueTime", "4"), ("CallStatus", "completed")]);
    let params = cluster.gets("/dialled", &[("CallSid", &agent)]);
    for (name, value) in [
        ("DialCallStatus", "completed"),
        ("DequeueResult", "bridged"),
        ("QueueSid", &queue_sid("", "sales desk")),
        ("DequeuedCallSid", &first),
        ("DequeuedCallQueueTime", "4"),
    ] {
        assert_eq!(params[name], value, "{name}");
    }
    assert!(params["DequeuedCallDuration"].parse::<u32>().unwrap() >= 5);

    let stored = Vec::from_iter(cluster.stored.iter().map(|leg| &leg["sid"]));
    assert_eq!(stored, [&first]);
    assert_eq!(cluster.warnings, [""; 0]);
}

#[test]
fn music_is_the_default_an_audio_file_or_silence() {
    let mut cluster = cluster();
    let file = format!("{BASE}/music.mp3");
    for (name, attribute, music) in [
        ("default", "", Some("hold")),
        ("file", "waitUrl='/music.mp3'", Some(&*file)),
        ("silence", "waitUrl=''", None),
    ] {
        cluster.call(0, name, &format!("<Enqueue {attribute}>a</Enqueue>"));
        cluster.pass(5);
        assert_eq!(cluster.prompt(name), music);
        assert_eq!(cluster.state(cluster.key(name)).legs_in_queue("a").len(), 1);
    }
    assert!(cluster.sent("/music.mp3", &[]).is_empty());
}

#[test]
fn wait_document_ends_the_wait_with_its_result() {
    for (verbs, result) in [
        ("<Say>a</Say><Leave/><Hangup/>", "leave"),
        ("<Dial>1</Dial><Redirect>/leave</Redirect>", "leave"),
        ("<Hangup/>", "hangup"),
        ("<Say>", "error"),
        ("<Redirect>ftp://a</Redirect>", "error"),
    ] {
        let mut cluster = cluster();
        cluster.serve("/wait", verbs);
        cluster.serve("/leave", "<Leave/>");
        let sid = enter(&mut cluster, 0, "caller");
        expect_result(&mut cluster, &sid, result);
        assert!(cluster.trunk_invites().is_empty());

        cluster.serve("/wait", PAUSE);
        let next = enter(&mut cluster, 1, "next");
        cluster.gets("/wait", &[("CallSid", &next), ("CurrentQueueSize", "1")]);
    }
}

#[test]
fn caller_leaves_by_a_digit_and_continues_its_own_document() {
    let mut cluster = cluster();
    cluster.serve("/q/wait", "<Gather numDigits='1' action='key'/>");
    cluster.serve("/q/key", "<Leave/>");
    cluster.serve("/voice/after", PAUSE);
    let verbs = "<Leave/><Enqueue waitUrl='/q/wait'>a</Enqueue><Redirect>after</Redirect>";
    cluster.call(0, "caller", verbs);
    cluster.gets("/q/wait", &[]);
    cluster.pass(1);

    cluster.send("caller", "INFO", "Content-Type: application/dtmf\r\n", "1");
    cluster.gets("/q/key", &[("Digits", "1"), ("QueuePosition", "1")]);
    assert!(!cluster.gets("/voice/after", &[]).contains_key("QueueSid"));
    assert!(cluster.warnings[0].contains("<Leave>: it is valid only"));
}

#[test]
fn empty_wait_document_is_repeated_once_a_second() {
    let mut cluster = cluster();
    cluster.serve("/wait", "");
    let sid = enter(&mut cluster, 0, "caller");
    cluster.pass(30);
    assert!((35..=43).contains(&cluster.sent("/wait", &[]).len()));

    cluster.hang_up("caller");
    expect_result(&mut cluster, &sid, "hangup");
    assert!(
        cluster
            .sent("/wait", &[("CallStatus", "completed")])
            .is_empty()
    );
}

#[test]
fn caller_that_does_not_enter_gets_no_queue_sid() {
    let mut cluster = cluster();
    enter(&mut cluster, 0, "first");
    let long = "a".repeat(65);
    for (name, rest, result) in [
        ("full", "maxQueueSize='1'>sales desk", "queue-full"),
        ("unnamed", ">", "error"),
        ("long", &format!(">{long}"), "error"),
        ("url", "waitUrl='ftp://a'>a", "error"),
    ] {
        let verbs = format!("<Enqueue action='/left' {rest}</Enqueue>");
        let sid = cluster.call(1, name, &verbs);
        let params = cluster.gets("/left", &[("CallSid", &sid), ("QueueResult", result)]);
        assert!(!params.contains_key("QueueSid") && !params.contains_key("QueueTime"));
    }
    assert_eq!(cluster.warnings.len(), 3);
}

#[test]
fn agent_waits_for_a_caller_until_its_timeout() {
    let mut cluster = cluster();
    let impatient = cluster.call(
        0,
        "impatient",
        &DEQUEUE.replace("<Dial", "<Dial timeout='2'"),
    );
    let params = cluster.gets("/dialled", &[("CallSid", &impatient)]);
    assert_eq!(params["DialCallStatus"], "no-answer");
    assert_eq!(params["DequeueResult"], "queue-empty");
    assert!(!params.contains_key("DequeuedCallSid"));

    let options = "<Dial timeLimit='5' record='record-from-answer'";
    let agent = cluster.call(1, "agent", &DEQUEUE.replace("<Dial", options));
    cluster.pass(10);
    let caller = cluster.call(2, "caller", ENQUEUE);
    await_bridge(&mut cluster, "caller", "agent");

    expect_result(&mut cluster, &caller, "bridged");
    cluster.gets("/left", &[("CallStatus", "in-progress")]);
    let params = cluster.gets("/dialled", &[("CallSid", &agent)]);
    assert!(params.contains_key("RecordingUrl"));
}

#[test]
fn agent_that_is_logged_in_is_rung_without_a_dial() {
    let mut cluster = cluster();
    let caller = enter(&mut cluster, 0, "caller");
    let queue = QueueName {
        app: "menu".to_owned(),
        name: "sales desk".to_owned(),
    };
    let agent = agent_of(&format!("sip:b@{CALLEE}")).unwrap();
    let login = Request::SetLogin(queue, agent, Login::Available);
    cluster.world.ask(1, ControlRequest::Queues(login));

    cluster.until("it rings", |cluster| cluster.trunk_invites().len() == 1);
    cluster.trunk_responds(&cluster.trunk_invites()[0], 200, ANSWER);
    cluster.until("they are bridged", |cluster| {
        cluster.reaches_trunk("caller")
    });
    cluster.hang_up("caller");
    expect_result(&mut cluster, &caller, "bridged");
}

#[test]
fn url_of_the_noun_runs_on_the_caller_before_the_bridge() {
    for soon in ["<Hangup/><Say>soon</Say>", "<Say>"] {
        let mut cluster = cluster();
        cluster.serve("/soon", soon);
        let caller = enter(&mut cluster, 0, "caller");
        let agent = cluster.call(1, "agent", ANNOUNCE);
        let params = cluster.gets(
            "/soon",
            &[("CallSid", &caller), ("DequeingCallSid", &agent)],
        );
        assert!(params.contains_key("QueueSid") && params.contains_key("QueueTime"));
        assert!(!cluster.are_bridged("caller", "agent"));

        if soon.contains("soon") {
            cluster.until("it plays", |cluster| {
                cluster.prompt("caller") == Some("say:soon")
            });
        }
        await_bridge(&mut cluster, "caller", "agent");
        cluster.hang_up("agent");
        expect_result(&mut cluster, &caller, "bridged");
        assert_eq!(cluster.warnings.len(), 1);
    }
}

#[test]
fn hang_up_during_the_url_of_the_noun_ends_both_verbs() {
    for name in ["caller", "agent"] {
        let mut cluster = cluster();
        cluster.serve("/soon", PAUSE);
        let caller = enter(&mut cluster, 0, "caller");
        cluster.call(1, "agent", ANNOUNCE);
        cluster.gets("/soon", &[]);
        cluster.hang_up(name);
        expect_result(&mut cluster, &caller, "bridging-in-process");
        cluster.gets("/dialled", &[("DequeuedCallSid", &caller)]);
    }
}

#[test]
fn update_is_reported_to_the_action_and_frees_the_agent() {
    let moved = &*format!("{BASE}/moved");
    for (is_bridged, (name, value), result) in [
        (false, ("Url", moved), "redirected"),
        (true, ("Url", moved), "redirected-from-bridged"),
        (false, ("Status", "completed"), "hangup"),
        (true, ("Status", "completed"), "bridged"),
    ] {
        let mut cluster = cluster();
        cluster.serve("/left", "<Hangup/>");
        let caller = enter(&mut cluster, 0, "caller");
        if is_bridged {
            cluster.call(1, "agent", DEQUEUE);
            await_bridge(&mut cluster, "caller", "agent");
        }

        cluster.update(cluster.key("caller"), "caller", name, value);
        expect_result(&mut cluster, &caller, result);
        assert_eq!(cluster.sent("/dialled", &[]).len(), usize::from(is_bridged));
        let is_moved = name == "Url";
        assert_eq!(cluster.sent("/moved", &[]).len(), usize::from(is_moved));
        let ends = cluster.sent("/status", &[("CallSid", &caller)]);
        assert_eq!(ends.is_empty(), is_moved);

        let next = enter(&mut cluster, 2, "next");
        cluster.gets("/wait", &[("CallSid", &next), ("CurrentQueueSize", "1")]);
    }
}

#[test]
fn update_at_any_moment_of_a_connection_leaves_no_agent_connected() {
    for ticks in 0..8 {
        let mut cluster = cluster();
        let caller = enter(&mut cluster, 0, "caller");
        cluster.call(1, "agent", &DEQUEUE.replace("<Dial", "<Dial timeout='2'"));
        (0..ticks).for_each(|_| cluster.tick());

        cluster.update(
            cluster.key("caller"),
            "caller",
            "Url",
            &format!("{BASE}/moved"),
        );
        cluster.gets("/moved", &[]);
        cluster.gets("/dialled", &[]);
        assert_eq!(cluster.sent("/left", &[]).len(), 1);
        assert!(cluster.sent("/status", &[("CallSid", &caller)]).is_empty());
    }
}

#[test]
fn member_is_taken_out_by_only_one_update() {
    let mut cluster = cluster();
    enter(&mut cluster, 0, "caller");
    let key = cluster.key("caller");
    let updates = [(); 2].map(|()| Update {
        leg: "caller".to_owned(),
        form: form(&[("Url", &format!("{BASE}/moved"))]),
        interrupts: vec!["caller".to_owned()],
        is_for_queue_member: true,
        ..Update::default()
    });

    let mut accepted = cluster.signal(key, &updates);
    accepted.sort_unstable();
    assert_eq!(accepted, [false, true]);
    cluster.gets("/moved", &[]);
    assert_eq!(cluster.signal(key, &updates), [false, false]);
}

/// Returns a cluster in which the call `agent` has sent its callee to the queue, and its `CallSid`.
fn with_parked_callee() -> (TwimlCluster, String) {
    let mut cluster = cluster();
    let verbs = format!("<Dial action='/dialled'><Sip>sip:{CALLEE}</Sip></Dial>");
    cluster.call(0, "agent", &verbs);
    cluster.until("it rings", |cluster| cluster.trunk_invites().len() == 1);
    cluster.trunk_responds(&cluster.trunk_invites()[0], 200, ANSWER);
    cluster.pass(1);

    let key = cluster.key("agent");
    cluster.serve("/park", ENQUEUE);
    cluster.update(key, "dialled1", "Url", &format!("{BASE}/park"));
    let parked = call_sid(&key.to_string(), 1);
    cluster.gets("/wait", &[("CallSid", &parked)]);
    (cluster, parked)
}

#[test]
fn parked_callee_is_taken_by_another_call() {
    let (mut cluster, parked) = with_parked_callee();
    cluster.call(1, "other", DEQUEUE);
    cluster.pass(2);
    cluster.hang_up("other");
    expect_result(&mut cluster, &parked, "bridged");
    cluster.gets("/dialled", &[("DequeuedCallSid", &parked)]);
}

#[test]
fn parked_callee_is_taken_back_by_its_own_call() {
    let moved = &*format!("{BASE}/moved");
    for (verbs, leg, (name, value), result) in [
        (DEQUEUE, "caller", ("Status", "completed"), "bridged"),
        (ANNOUNCE, "dialled1", ("Status", "completed"), "bridged"),
        (
            DEQUEUE,
            "dialled1",
            ("Url", moved),
            "redirected-from-bridged",
        ),
    ] {
        let (mut cluster, parked) = with_parked_callee();
        let key = cluster.key("agent");
        assert!(!cluster.reaches_trunk("agent"));
        cluster.serve("/back", verbs);
        cluster.update(key, "caller", "Url", &format!("{BASE}/back"));
        cluster.until("they are bridged", |cluster| cluster.reaches_trunk("agent"));
        assert_eq!(cluster.sent("/soon", &[]).is_empty(), verbs == DEQUEUE);

        cluster.update(key, leg, name, value);
        expect_result(&mut cluster, &parked, result);
        cluster.gets(
            "/dialled",
            &[("DequeuedCallSid", &parked), ("DequeueResult", "bridged")],
        );
        assert!(!cluster.reaches_trunk("agent"));
        assert_eq!(
            cluster.sent("/status", &[]).len(),
            usize::from(leg == "caller")
        );
        assert_eq!(cluster.warnings, [""; 0]);
    }
}

#[test]
fn update_at_any_moment_of_a_local_connection_separates_the_legs() {
    let moved = &*format!("{BASE}/moved");
    let moments = |leg| (0..4).map(move |ticks| (leg, ticks));
    for (leg, ticks) in moments("caller").chain(moments("dialled1")) {
        let (mut cluster, _) = with_parked_callee();
        let key = cluster.key("agent");
        cluster.serve("/back", &DEQUEUE.replace("<Dial", "<Dial timeout='1'"));
        cluster.update(key, "caller", "Url", &format!("{BASE}/back"));
        (0..ticks).for_each(|_| cluster.tick());

        cluster.update(key, leg, "Url", moved);
        cluster.gets("/moved", &[]);
        cluster.pass(2);
        assert!(!cluster.reaches_trunk("agent"), "{leg} at {ticks}");
        if leg == "dialled1" {
            cluster.gets("/dialled", &[("QueueSid", &queue_sid("", "sales desk"))]);
        }
    }
}

#[test]
fn caller_returns_to_the_front_when_the_phone_of_its_agent_is_lost() {
    for (verbs, soon) in [(DEQUEUE, ""), (ANNOUNCE, PAUSE)] {
        let mut cluster = cluster();
        cluster.serve("/soon", soon);
        let first = enter(&mut cluster, 0, "first");
        enter(&mut cluster, 1, "second");
        cluster.call(2, "agent", verbs);
        cluster.pass(2);
        let requests = cluster.sent("/wait", &[("CallSid", &first)]).len();

        cluster.lose_phone("agent");
        cluster.until("it waits again", |cluster| {
            cluster.sent("/wait", &[("CallSid", &first)]).len() > requests
        });
        assert!(cluster.sent("/left", &[]).is_empty());

        cluster.call(0, "colleague", DEQUEUE);
        await_bridge(&mut cluster, "first", "colleague");
        cluster.hang_up("colleague");
        expect_result(&mut cluster, &first, "bridged");
    }
}

/// The first caller's node, the second's or the agent's dies at this tick of a connection.
fn connect_with_kill(node: usize, ticks: u32) {
    let mut cluster = cluster();
    let first = enter(&mut cluster, 0, "first");
    let second = enter(&mut cluster, 1, "second");
    cluster.call(2, "agent", "<Say>a</Say><Redirect>/take</Redirect>");
    cluster.serve("/take", ANNOUNCE);
    cluster.gets("/take", &[]);
    (0..ticks).for_each(|_| cluster.tick());
    cluster.world.remove(node);

    await_bridge(&mut cluster, "first", "agent");
    cluster.gets("/wait", &[("CallSid", &second), ("QueuePosition", "1")]);
    cluster.hang_up("agent");
    expect_result(&mut cluster, &first, "bridged");
    assert_eq!(cluster.sent("/soon", &[]).len(), 1);
    assert_eq!(cluster.sent("/left", &[]).len(), 1);
}

#[test]
fn first_caller_is_connected_whichever_node_dies_at_any_step() {
    for ticks in [0, 1, 2, 3, 4, 6, 9, 60] {
        (0..3).for_each(|node| connect_with_kill(node, ticks));
    }
}

fn originate(cluster: &mut TwimlCluster, node: usize) -> CallId {
    let pairs = [
        ("To", "+4930123"),
        ("From", "+4940456"),
        ("Url", &format!("{BASE}/moved")),
        ("Timeout", "10"),
        ("StatusCallback", &format!("{BASE}/status")),
        ("StatusCallbackEvent", "initiated ringing completed"),
    ];
    cluster.originate(node, &pairs)
}

fn reported_statuses(cluster: &TwimlCluster, key: CallId) -> Vec<&str> {
    let callbacks = cluster.sent("/status", &[("CallSid", &call_sid(&key.to_string(), 0))]);
    let statuses = callbacks.into_iter().map(|params| &*params["CallStatus"]);
    statuses.collect()
}

/// Returns a cluster whose trunk has no free channel, and the call that occupies it.
fn with_full_trunk() -> (TwimlCluster, CallId) {
    let mut cluster = cluster();
    let key = originate(&mut cluster, 0);
    cluster.until("it rings", |cluster| cluster.trunk_invites().len() == 1);
    cluster.trunk_responds(&cluster.trunk_invites()[0], 200, ANSWER);
    cluster.gets("/moved", &[]);
    (cluster, key)
}

#[test]
fn call_is_queued_until_its_trunk_has_room_and_then_rings_for_its_timeout() {
    let (mut cluster, talking) = with_full_trunk();
    let cancelled = originate(&mut cluster, 2);
    let waiting = originate(&mut cluster, 1);
    cluster.pass(1);
    cluster.world.remove(1);
    cluster.pass(20);
    assert_eq!(cluster.state(waiting).calls()[0]["status"], "queued");
    assert_eq!(reported_statuses(&cluster, waiting), [""; 0]);

    cluster.update(cancelled, "caller", "Status", "canceled");
    cluster.gets("/status", &[("CallStatus", "canceled")]);
    assert_eq!(reported_statuses(&cluster, cancelled), ["canceled"]);

    cluster.update(talking, "caller", "Status", "completed");
    cluster.until("it rings", |cluster| cluster.trunk_invites().len() == 2);
    cluster.pass(9);
    assert_eq!(
        reported_statuses(&cluster, waiting),
        ["initiated", "ringing"]
    );
    cluster.pass(2);
    assert_eq!(reported_statuses(&cluster, waiting)[2..], ["no-answer"]);
    assert_eq!(cluster.trunk_invites().len(), 2);
}

#[test]
fn call_that_expires_in_the_backlog_has_failed_without_being_initiated() {
    let (mut cluster, _) = with_full_trunk();
    cluster.wait_s = Some(5);
    let key = originate(&mut cluster, 1);
    cluster.gets("/status", &[("CallStatus", "failed")]);
    assert_eq!(reported_statuses(&cluster, key), ["failed"]);
    assert_eq!(cluster.trunk_invites().len(), 1);
}
