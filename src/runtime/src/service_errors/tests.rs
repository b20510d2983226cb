//! Tests of the record of service errors.
#![cfg(feature = "server")]

use tokio::time::advance;

use super::*;

const CALL: CallId = CallId {
    position: 7,
    nonce: 1_000,
};

fn prompt(name: &str) -> Service {
    Service::new(ServiceKind::Prompt, &name)
}

#[tokio::test(start_paused = true)]
async fn service_fails_until_a_later_attempt_succeeds() {
    let (errors, service, early) = (ServiceErrors::default(), prompt("a.wav"), Instant::now());
    advance(Duration::from_secs(1)).await;
    errors.report(&service, Some(CALL), &"not found");
    errors.report(&service, Some(CALL), &"not found");
    errors.succeeded(&service, early);
    errors.succeeded(&prompt("b.wav"), Instant::now());
    let text = "the prompt failed: a.wav: not found";
    let failing = errors.failing();
    assert_eq!((&*failing[0].text, failing[0].errors), (text, 2));
    errors.succeeded(&service, Instant::now());
    assert_eq!(errors.failing(), []);
    assert!(errors.totals().contains(&("prompt", 2)));
    let of_call = errors.of_calls(&[CALL.position]);
    assert_eq!((of_call.len(), of_call[0].1.count), (1, 2));
    assert_eq!(errors.of_calls(&[8]), []);
}

#[tokio::test(start_paused = true)]
async fn invalid_responses_outlast_successful_requests_and_then_expire() {
    let (errors, service) = (ServiceErrors::default(), prompt("a.wav"));
    errors.keep_response(&service, CALL, b"<html>\n<body>");
    errors.report_invalid_response(CALL, "not JSON");
    errors.succeeded(&service, Instant::now());
    let expected = "a.wav returned an invalid response: not JSON; the body begins: <html> <body>";
    assert!(errors.failing()[0].text.ends_with(expected));
    advance(FAILING_FOR).await;
    assert_eq!(errors.failing(), []);
}

#[test]
fn secrets_in_urls_and_control_characters_are_not_shown() {
    let errors = ServiceErrors::default();
    let service = prompt("https://me:secret@a.example/b@c?key=secret");
    errors.report(&service, None, &format!("\u{1b}\n{}", "x".repeat(9_000)));
    let expected = format!(
        r"the prompt failed: https://a.example/b@c: \u{{1b}}\n{}..",
        "x".repeat(ERROR_CHARS_MAX - 2)
    );
    assert_eq!(errors.failing()[0].text, expected);
}

#[test]
fn memory_is_bounded() {
    let errors = ServiceErrors::default();
    for number in 0..CALL_ERRORS_MAX + 10 {
        errors.report(&prompt(&number.to_string()), Some(CALL), &"not found");
    }
    assert_eq!(errors.failing().len(), FAILING_MAX);
    assert_eq!(errors.of_calls(&[CALL.position]).len(), CALL_ERRORS_MAX);
}

#[test]
fn log_has_a_few_different_errors_per_window() {
    let (mut state, now) = (State::default(), Instant::now());
    let outage = state.outage(&prompt("a.wav"), now);
    let admitted = ["a", "a", "b", "c", "d"].map(|error| outage.try_count_log_line(error, now));
    assert_eq!(admitted, [true, false, true, true, false]);
    assert!(outage.try_count_log_line("a", now + LOG_WINDOW));
}
