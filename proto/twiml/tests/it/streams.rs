//! Each `<Start><Stream>` runs beside the leg's other streams and verbs.

use serde_json::{Value, json};

use super::call::Call;

const CONNECT: &str = "<Connect><Stream url='wss://bot'/></Connect>";
const PAUSE: &str = "<Pause length='9'/>";

fn start(name: &str) -> String {
    format!("<Start><Stream url='wss://a' name='{name}' statusCallback='/s'/></Start>")
}

/// Returns the name and the event of each stream's callback.
fn reports(call: &Call) -> Vec<String> {
    let all = call.callbacks.iter();
    all.map(|params| format!("{} {}", params["StreamName"], params["StreamEvent"]))
        .collect()
}

fn sid(call: &Call, index: usize) -> Value {
    call.arguments("stream")[index]["name"].clone()
}

#[test]
fn listeners_run_beside_connect_conference_and_dial() {
    for (verb, command) in [
        (CONNECT, "stream"),
        ("<Dial><Conference>r</Conference></Dial>", "conference"),
        ("<Dial>1</Dial>", "dial"),
    ] {
        let call = Call::incoming(&(start("a") + &start("b") + verb));

        assert_eq!(reports(&call), ["a stream-started", "b stream-started"]);
        assert_eq!(sid(&call, 1), call.callbacks[1]["StreamSid"]);
        assert_ne!(sid(&call, 0), sid(&call, 1));
        assert!(call.arguments(command).last().unwrap()["listen"].is_null());
        assert_eq!((call.arguments("stop"), call.warnings), (vec![], vec![]));
    }
}

#[test]
fn end_of_a_listener_is_reported_and_does_not_end_connect() {
    let mut call = Call::incoming(&(start("a") + &start("b") + CONNECT));

    call.send(json!({"event": "streamed", "name": sid(&call, 1), "error": "unreachable"}));
    assert_eq!(reports(&call)[2..], ["b stream-error"]);
    assert!(call.arguments("hangup").is_empty());

    call.send(json!({"event": "streamed"}));
    assert_eq!(
        (reports(&call).len(), call.arguments("hangup").len()),
        (3, 1)
    );
}

#[test]
fn stop_and_a_repeated_name_end_only_their_stream() {
    let stop = |attributes| format!("<Stop><Stream {attributes}/></Stop>");
    for (verb, stopped) in [
        (stop("name='b'"), &[1][..]),
        (stop("name='c'"), &[]),
        (stop(""), &[0, 1]),
        (start("a"), &[0]),
    ] {
        let call = Call::incoming(&(start("a") + &start("b") + &verb + PAUSE));

        let command = |index: &usize| json!({"what": "stream", "name": sid(&call, *index)});
        let expected = Vec::from_iter(stopped.iter().map(command));
        assert_eq!(call.arguments("stop"), expected, "{verb}");
        assert_eq!(call.warnings.len(), usize::from(stopped.is_empty()));
    }
}

#[test]
fn fifth_stream_gets_an_error_and_the_next_verb_runs() {
    let starts = String::from_iter(["a", "b", "c", "d", "e"].map(start));
    let call = Call::incoming(&(starts + "<Say>Hello</Say>"));

    assert_eq!(reports(&call)[3..], ["d stream-started", "e stream-error"]);
    assert_eq!(call.arguments("stream").len(), 4);
    assert_eq!((call.arguments("play").len(), call.warnings.len()), (1, 1));
}

#[test]
fn unnamed_stream_of_the_previous_release_is_stopped_and_reported() {
    for verb in ["<Stop><Stream name='old'/></Stop>", CONNECT] {
        let mut call = Call::incoming(&format!("{PAUSE}{}{verb}{PAUSE}", start("new")));
        call.state["legs"]["caller"]["stream"] =
            json!({"sid": "MZ0", "name": "old", "callback": {"url": "https://app.example/s"}});

        call.send(json!({"event": "timer", "name": "caller"}));

        assert_eq!(call.arguments("stop"), [json!({"what": "stream"})]);
        assert_eq!(reports(&call), ["new stream-started", "old stream-stopped"]);
        let streams = 1 + usize::from(verb == CONNECT);
        assert_eq!(call.arguments("stream").len(), streams);
    }
}

#[test]
fn connect_leaves_the_caller_ringing_if_its_bot_is_unreachable() {
    let mut call = Call::incoming(&format!("{CONNECT}<Reject reason='busy'/>"));
    assert!(call.arguments("answer").is_empty());

    let legs = json!({"caller": "ringing"});
    call.send(json!({"event": "streamed", "error": "unreachable", "legs": legs}));
    assert_eq!(call.arguments("reject"), [json!({"status": 486})]);
}
