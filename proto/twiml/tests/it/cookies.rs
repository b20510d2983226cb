//! A call sends its cookies as a browser would.

use callring_twiml::{Interpreter, Reply};
use serde_json::{Value, json};

use super::fuzz_target::{incoming, respond, settings};

/// Returns the Cookie header for the document at `next`, after these Set-Cookie headers.
fn cookies_after(headers: &[&str], next: &str) -> String {
    let (settings, now) = (settings(), 1_800_000_000_000);
    let mut event = json!({"event": "timer", "name": "caller", "legs": {"caller": "ringing"}});
    event["state"] = respond(incoming(), &json!({}), b"").unwrap()["state"].take();

    let mut interpreter = Interpreter::new(&settings, &|_| 0, &event, now);
    let reply = Reply {
        status: 200,
        cookies: headers.iter().map(|header| (*header).to_owned()).collect(),
        body: format!("<Response><Redirect>{next}</Redirect></Response>").into(),
        ..Reply::default()
    };
    interpreter.on_reply(Ok(reply), now);
    event["state"] = interpreter.finish().unwrap().parse::<Value>().unwrap()["state"].take();

    let request = Interpreter::new(&settings, &|_| 0, &event, now).request();
    request.unwrap().0.cookie
}

#[test]
fn secure_cookie_needs_https() {
    let headers = ["a=1; Secure", "b=2"];
    assert_eq!(cookies_after(&headers, "https://app.example/"), "a=1; b=2");
    assert_eq!(cookies_after(&headers, "http://app.example/"), "b=2");
}

#[test]
fn date_in_the_past_removes_a_cookie_in_each_usual_format() {
    for date in [
        "Thu, 01 Jan 1970 00:00:00 GMT",
        "Thu, 01-Jan-1970 00:00:01 GMT",
        "Thursday, 01-Jan-70 00:00:01 GMT",
        "Thu Jan  1 00:00:01 1970",
        "Thu, 01 Jan 1970 00:00:00 UTC",
        "Thu, 01 Jan 1970 00:00:00 -0000",
        "Mon, 01 Jan 0001 00:00:00 GMT",
    ] {
        let removal = format!("a=; Path=/; expires={date}");
        assert_eq!(
            cookies_after(&["a=1", "b=2", &removal], "/x"),
            "b=2",
            "{date}"
        );
    }
}
