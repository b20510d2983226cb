//! Each test corrupts one detail of a valid call, and names the rule that must catch it.

use std::time::Duration;

use bytes::Bytes;

use self::Direction::{Received, Sent};
use crate::{Check, Event, Fault, Listener, Observer, Path, Report, Settings, Tap};

const PHONE: &str = "127.0.0.1:40000";
const N1: &str = "127.0.0.1:5061";
const N2: &str = "127.0.0.1:5062";
const N3: &str = "127.0.0.1:5063";

/// The direction of a datagram, as seen from the phone.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Direction {
    Sent,
    Received,
}

/// One datagram of a synthetic capture.
#[derive(Clone)]
struct Line {
    direction: Direction,
    remote: &'static str,
    local: &'static str,
    text: String,
}

fn request(direction: Direction, remote: &'static str, method: &str, branch: &str) -> Line {
    let (number, method) = method.split_once(' ').unwrap();
    let ours = "<sip:phone@127.0.0.1:40000>;tag=p";
    let theirs = match (method, branch) {
        ("INVITE", "setup") => "<sip:answer@127.0.0.1:5061>",
        _ => "<sip:answer@127.0.0.1:5061>;tag=s",
    };
    let (from, to, sent_by) = match direction {
        Sent => (ours, theirs, PHONE),
        Received => (theirs, ours, remote),
    };
    let contact = match method {
        "INVITE" | "UPDATE" => format!("Contact: <sip:x@{sent_by}>\r\n"),
        _ => String::new(),
    };
    Line {
        direction,
        remote,
        local: PHONE,
        text: format!(
            "{method} sip:x@h SIP/2.0\r\nVia: SIP/2.0/UDP \
             {sent_by};branch=z9hG4bK{branch};rport\r\n\
             Max-Forwards: 70\r\nFrom: {from}\r\nTo: {to}\r\nCall-ID: c1\r\n\
             CSeq: {number} {method}\r\n{contact}Content-Length: 0\r\n\r\n"
        ),
    }
}

fn response(to: &Line, status: u16) -> Line {
    let direction = match to.direction {
        Sent => Received,
        Received => Sent,
    };
    let (peer, port) = match to.direction {
        Sent => PHONE.split_once(':').unwrap(),
        Received => to.remote.split_once(':').unwrap(),
    };
    let head = to.text.split_once("\r\n").unwrap().1;
    let mut text = format!("SIP/2.0 {status} X\r\n{head}");
    text = text.replace(";rport", &format!(";rport={port};received={peer}"));
    text = text.replace("Max-Forwards: 70\r\n", "");
    let tagless = "To: <sip:answer@127.0.0.1:5061>\r\n";
    if status > 100 {
        text = text.replace(tagless, &tagless.replace("\r\n", ";tag=s\r\n"));
    }
    if direction == Received {
        text = text.replace(&format!("x@{PHONE}"), &format!("x@{}", to.remote));
    }
    Line {
        direction,
        text,
        ..to.clone()
    }
}

fn good() -> Vec<Line> {
    let invite = request(Sent, N1, "1 INVITE", "setup");
    let info = request(Sent, N2, "2 INFO", "info");
    let theirs = request(Received, N2, "10 INVITE", "theirs");
    let bye = request(Sent, N2, "3 BYE", "bye");
    vec![
        invite.clone(),
        invite.clone(),
        response(&invite, 100),
        response(&invite, 180),
        response(&invite, 200),
        response(&invite, 200),
        request(Sent, N2, "1 ACK", "ack"),
        info.clone(),
        response(&info, 200),
        theirs.clone(),
        response(&theirs, 200),
        request(Received, N2, "10 ACK", "theirs-ack"),
        bye.clone(),
        response(&bye, 200),
    ]
}

/// A call that the cluster ends.
fn ended_by_bye() -> Vec<Line> {
    let mut lines = good();
    lines.truncate(12);
    let bye = request(Received, N1, "11 BYE", "bye1");
    lines.extend([bye.clone(), response(&bye, 200), bye]);
    lines
}

fn report_of(lines: &[Line], n1_down_at_ms: Option<u64>) -> Report {
    let mut observer = observer(n1_down_at_ms);
    let end = record(&mut observer, Duration::ZERO, lines);
    observer.finish(end, &[])
}

fn observer(n1_down_at_ms: Option<u64>) -> Observer {
    let listener = |name: &str, address: &str, down: Option<u64>| Listener {
        node: name.into(),
        address: address.parse().unwrap(),
        advertised: address.into(),
        down: down.map(Duration::from_millis),
    };
    let listeners = vec![
        listener("n1", N1, n1_down_at_ms),
        listener("n2", N2, None),
        listener("n3", N3, None),
    ];
    let settings = Settings {
        application_hangs_up: true,
        has_callees: false,
        ..Settings::default()
    };
    Observer::with_listeners(settings, listeners)
}

/// Records one line per millisecond from `now`, and returns the time after the last.
fn record(observer: &mut Observer, mut now: Duration, lines: &[Line]) -> Duration {
    for line in lines {
        let tap = match line.direction {
            Sent => Tap::EndpointSent,
            Received => Tap::EndpointReceived(None),
        };
        record_line(observer, now, tap, line);
        now += Duration::from_millis(1);
    }
    now
}

fn record_line(observer: &mut Observer, now: Duration, tap: Tap, line: &Line) {
    let path = Path {
        endpoint: line.local.parse().unwrap(),
        node: line.remote.parse().unwrap(),
    };
    observer.record_datagram(now, tap, path, Bytes::from(line.text.clone()));
}

/// Corrupts the valid call and asserts that only `rule` is broken.
#[track_caller]
fn check(rule: Check, corrupt: impl FnOnce(&mut Vec<Line>)) {
    let mut lines = good();
    corrupt(&mut lines);
    check_lines(rule, &lines);
}

/// Like `check`, with `from` replaced by `to` in the given lines.
#[track_caller]
fn check_edit(rule: Check, lines: impl IntoIterator<Item = usize>, from: &str, to: &str) {
    check(rule, |all| {
        for at in lines {
            edit(&mut all[at], from, to);
        }
    });
}

#[track_caller]
fn check_lines(rule: Check, lines: &[Line]) {
    let report = report_of(lines, None);
    // A message that breaks a rule may break a guarantee as well.
    let mut found: Vec<Check> = report.counts().into_keys().collect();
    found.retain(|check| check.is_message_rule() || *check == rule);
    assert_eq!(found, [rule], "{report}");
}

fn edit(line: &mut Line, from: &str, to: &str) {
    assert!(line.text.contains(from), "{}", line.text);
    line.text = line.text.replace(from, to);
}

#[test]
fn good_calls_are_clean() {
    report_of(&good(), None).assert_clean();
    report_of(&ended_by_bye(), None).assert_clean();
    assert_eq!(report_of(&good(), None).calls, 1);
}

#[test]
fn keep_alives_are_ignored_and_garbage_is_found() {
    let blank = |text: &str| Line {
        text: text.into(),
        ..good()[2].clone()
    };
    let mut lines = good();
    lines.push(blank("\r\n\r\n"));
    report_of(&lines, None).assert_clean();
    check(Check::NotSip, |lines| lines.push(blank("SIP?")));
}

#[test]
fn an_unknown_source_is_found() {
    check(Check::UnknownSource, |lines| {
        lines[3].remote = "127.0.0.1:9";
    });
}

#[test]
fn a_response_without_a_to_tag_is_found() {
    check_edit(Check::ToTagMissing, [3], ";tag=s", "");
}

#[test]
fn changed_tags_are_found() {
    check_edit(Check::TagChanged, [3], ";tag=s", ";tag=t");
    check_edit(Check::TagChanged, 9..12, ";tag=s", ";tag=t");
    check_edit(Check::TagChanged, 9..12, ";tag=p", ";tag=q");
}

#[test]
fn a_cseq_that_does_not_rise_is_found() {
    let mut lines = ended_by_bye();
    for line in &mut lines[12..] {
        edit(line, "11 BYE", "10 BYE");
    }
    check_lines(Check::CSeqReused, &lines);
    let counts = report_of(&lines, None).counts();
    assert!(counts.contains_key(&Check::CSeqNotRising));
}

#[test]
fn a_changed_retransmission_is_found() {
    let mut lines = ended_by_bye();
    edit(&mut lines[14], "Max-Forwards: 70", "Max-Forwards: 69");
    check_lines(Check::RetransmissionDiffers, &lines);
}

#[test]
fn a_cancel_may_change_only_after_a_late_provisional_response() {
    let invite = request(Received, N1, "1 INVITE", "setup");
    let cancel = request(Received, N1, "1 CANCEL", "setup");
    let mut changed = cancel.clone();
    edit(&mut changed, "Max-Forwards: 70", "Max-Forwards: 69");
    let is_found = |lines: &[&Line]| {
        let lines = Vec::from_iter(lines.iter().copied().cloned());
        let counts = report_of(&lines, None).counts();
        counts.contains_key(&Check::RetransmissionDiffers)
    };

    let ringing = response(&invite, 180);
    assert!(is_found(&[&invite, &ringing, &cancel, &changed]));
    assert!(!is_found(&[&invite, &cancel, &ringing, &changed]));
}

#[test]
fn an_ack_with_another_cseq_is_found_in_both_directions() {
    check_edit(Check::AckCSeqWrong, [6], "1 ACK", "2 ACK");
    check_edit(Check::AckCSeqWrong, [11], "10 ACK", "9 ACK");
}

#[test]
fn two_finals_are_found() {
    check(Check::SecondFinalResponse, |lines| {
        lines[5] = response(&lines[0], 500);
    });
    check(Check::FinalResponseDiffers, |lines| {
        lines.insert(9, response(&lines[7], 403));
    });
    check_edit(Check::FinalResponseDiffers, [5], "200 X", "200 Y");
}

#[test]
fn a_completed_request_may_be_rejected_only_when_a_paused_node_resumes() {
    let lines = good();
    let resumed_at = Duration::from_secs(40);
    for (fault, rejected_at_s, expected) in [
        (Fault::Pause, 41, false),
        (Fault::Pause, 45, true),
        (Fault::Kill, 41, true),
    ] {
        let mut observer = observer(None);
        observer.record(Duration::ZERO, Event::FaultBegan { id: 1, fault });
        record(&mut observer, Duration::ZERO, &lines);
        observer.record(resumed_at, Event::FaultEnded { id: 1 });
        let rejected_at = Duration::from_secs(rejected_at_s);
        let end = record(&mut observer, rejected_at, &[response(&lines[7], 481)]);

        let counts = observer.finish(end, &[]).counts();
        let is_found = counts.contains_key(&Check::FinalResponseDiffers);
        assert_eq!(is_found, expected, "{rejected_at_s}");
    }
}

#[test]
fn a_final_retransmitted_by_another_node_may_name_that_node() {
    let mut lines = good();
    lines[1].remote = N2;
    lines[5] = response(&lines[1], 200);
    report_of(&lines, None).assert_clean();
    edit(&mut lines[5], "200 X", "200 Y");
    check_lines(Check::FinalResponseDiffers, &lines);
}

#[test]
fn a_final_may_change_its_contact_only_if_its_node_fails_during_the_transaction() {
    let mut lines = good();
    edit(&mut lines[5], &format!("x@{N1}"), &format!("x@{N2}"));
    for (down_at_ms, expected) in [(None, true), (Some(0), true), (Some(4), false)] {
        let violations = report_of(&lines, down_at_ms).violations;
        let is_found = violations
            .iter()
            .any(|found| found.check == Check::FinalResponseDiffers);
        assert_eq!(is_found, expected, "{down_at_ms:?}");
    }
}

#[test]
fn a_second_bye_is_found_only_after_a_response() {
    let second = request(Received, N2, "12 BYE", "bye2");
    let mut lines = ended_by_bye();
    lines.push(second.clone());
    check_lines(Check::SecondBye, &lines);
    // The first BYE received no response, so the successor may send another.
    lines.remove(13);
    report_of(&lines, None).assert_clean();
    // Our own BYE received a response.
    check(Check::SecondBye, |lines| lines.push(second));
}

#[test]
fn a_request_in_a_terminated_dialog_is_found() {
    let info = request(Received, N2, "12 INFO", "late");
    check(Check::RequestAfterEnd, |lines| lines.push(info));
}

#[test]
fn only_a_request_from_another_node_may_arrive_just_after_the_response_to_a_bye() {
    let is_found = |tap: fn(usize) -> Tap, node, delay_ms| {
        let mut observer = observer(None);
        let mut now = Duration::ZERO;
        let late = request(Received, node, "12 UPDATE", "late");
        for (line, pause_ms) in good()
            .iter()
            .map(|line| (line, 1))
            .chain([(&late, delay_ms)])
        {
            now += Duration::from_millis(pause_ms);
            let tap = match line.direction {
                Sent => Tap::EndpointSent,
                Received => tap(usize::from(line.remote == N2)),
            };
            record_line(&mut observer, now, tap, line);
        }
        let counts = observer.finish(now, &[]).counts();
        counts.contains_key(&Check::RequestAfterEnd)
    };
    let arrival = |_| Tap::EndpointReceived(None);

    assert!(!is_found(arrival, N1, 30));
    assert!(is_found(arrival, N1, 501));
    // N2 has sent the response.
    assert!(is_found(arrival, N2, 30));
    assert!(is_found(Tap::NodeSent, N1, 30));
}

#[test]
fn a_contact_of_another_node_or_none_is_found() {
    let [n1, n2] = [N1, N2].map(|node| format!("x@{node}"));
    check_edit(Check::ContactWrong, 4..6, &n1, &n2);
    check_edit(
        Check::ContactWrong,
        4..6,
        &format!("Contact: <sip:{n1}>\r\n"),
        "",
    );
    check_edit(Check::ContactWrong, [9], &n2, &n1);
}

#[test]
fn a_response_whose_ingress_died_may_name_any_live_node() {
    let mut lines = good();
    // The INVITE goes to a node that dies and is retransmitted to another. The response names the
    // owner's own listener.
    lines[1].remote = N2;
    for line in [2, 3, 4, 5] {
        lines[line].remote = N2;
    }
    for line in &mut lines[2..6] {
        edit(line, &format!("x@{N1}"), &format!("x@{N3}"));
    }
    check_lines(Check::ContactWrong, &lines);
    report_of(&lines, Some(2)).assert_clean();
    for line in &mut lines[2..6] {
        edit(line, &format!("x@{N3}"), &format!("x@{N1}"));
    }
    let found = report_of(&lines, Some(2)).violations;
    assert!(found.iter().any(|found| found.check == Check::ContactWrong));
}

#[test]
fn a_sent_by_of_another_node_is_found() {
    let [n1, n2] = [N1, N2].map(|node| format!("UDP {node}"));
    check_edit(Check::SentByWrong, [9], &n2, &n1);
}

#[test]
fn a_bye_may_have_the_sent_by_of_a_previous_owner() {
    let by = |sent_by: &str| {
        let mut lines = ended_by_bye();
        let [from, to] = [N1, sent_by].map(|node| format!("UDP {node}"));
        edit(&mut lines[12], &from, &to);
        lines.truncate(13);
        lines.push(response(&lines[12], 200));
        report_of(&lines, None)
    };
    by(N2).assert_clean();
    let found = by("127.0.0.1:5999").violations;
    assert!(found.iter().any(|found| found.check == Check::SentByWrong));
}

#[test]
fn a_response_on_the_wrong_path_is_found() {
    let elsewhere = |lines: &mut Vec<Line>| lines[8].remote = N1;
    check(Check::ResponsePathWrong, elsewhere);
    check(Check::ResponsePathWrong, |lines| {
        lines[8].local = "127.0.0.1:40001";
    });
    // Another node may respond on behalf of a dead one.
    let mut lines = good();
    lines[5].remote = N2;
    edit(&mut lines[5], &format!("x@{N1}"), &format!("x@{N2}"));
    check_lines(Check::ResponsePathWrong, &lines);
    report_of(&lines, Some(5)).assert_clean();
}

#[test]
fn a_response_with_changed_header_fields_is_found() {
    for (from, to) in [
        ("branch=z9hG4bKinfo", "branch=z9hG4bKinfo;x=1"),
        ("<sip:phone@", "\"P\" <sip:phone@"),
        ("<sip:answer@", "\"A\" <sip:answer@"),
        ("UDP 127.0.0.1:40000", "UDP 127.0.0.1:40001"),
    ] {
        let benign = to.ends_with(";x=1");
        let mut lines = good();
        edit(&mut lines[8], from, to);
        if benign {
            report_of(&lines, None).assert_clean();
        } else {
            check_lines(Check::FieldNotCopied, &lines);
        }
    }
    check_edit(Check::FieldNotCopied, [8], "2 INFO", "4 INFO");
}

#[test]
fn a_via_without_rport_or_received_is_found() {
    check_edit(Check::RportMissing, [8], ";rport=40000", ";rport");
    check_edit(Check::RportMissing, [8], ";received=127.0.0.1", "");
}

#[test]
fn stray_responses_and_requests_are_found() {
    check_edit(Check::Stray, [8], "z9hG4bKinfo", "z9hG4bKother");
    check(Check::Stray, |lines| {
        let mut stray = request(Received, N2, "1 BYE", "stray");
        edit(&mut stray, "Call-ID: c1", "Call-ID: c2");
        lines.push(stray);
    });
}

#[test]
fn a_481_in_an_established_call_is_found() {
    check_edit(Check::DialogUnknown, [8], "200 X", "481 X");
    // A 481 is correct after the call has ended, or if a BYE overtook the request.
    let mut lines = good();
    let late = request(Sent, N2, "4 INFO", "late");
    lines.extend([late.clone(), response(&late, 481)]);
    report_of(&lines, None).assert_clean();
    let mut overtaken = good();
    edit(&mut overtaken[8], "200 X", "481 X");
    overtaken[8..=12].rotate_left(1);
    report_of(&overtaken, None).assert_clean();
    let mut lines = vec![request(Sent, N2, "2 BYE", "adopted")];
    lines.push(response(&lines[0], 481));
    check_lines(Check::DialogUnknown, &lines);
}

/// Adds an SDP body with `media` media lines to a message.
fn add_sdp(line: &mut Line, media: usize) {
    let body = format!("v=0\r\n{}", "m=audio 9 RTP/AVP 0\r\n".repeat(media));
    let length = format!("Content-Length: {}\r\n\r\n{body}", body.len());
    edit(line, "Content-Length: 0\r\n\r\n", &length);
}

#[test]
fn an_offer_without_its_answer_is_found() {
    let with = |offer: [usize; 2], answer: [usize; 2], acked: usize| {
        let mut lines = good();
        for (at, media) in [(0, offer[0]), (1, offer[0]), (4, answer[0]), (5, answer[0])] {
            add_sdp(&mut lines[at], media);
        }
        for (at, media) in [(9, offer[1]), (10, answer[1]), (11, acked)] {
            if media > 0 {
                add_sdp(&mut lines[at], media);
            }
        }
        lines
    };
    report_of(&with([1, 1], [1, 1], 0), None).assert_clean();
    report_of(&with([2, 0], [2, 1], 1), None).assert_clean();
    check_lines(Check::AnswerMissing, &with([2, 1], [1, 1], 0));
    // The cluster's INVITE has no offer, the 200 has one, and the ACK lacks the answer.
    check_lines(Check::AnswerMissing, &with([1, 0], [1, 1], 0));
    check(Check::AnswerMissing, |lines| {
        add_sdp(&mut lines[0], 1);
        add_sdp(&mut lines[1], 1);
    });
}

#[test]
fn an_unsupported_method_or_extension_is_found() {
    let allow = |lines: &mut Vec<Line>, allowed: &str| {
        let field = format!("Max-Forwards: 70\r\nAllow: {allowed}\r\n");
        for line in &mut lines[..2] {
            edit(line, "Max-Forwards: 70\r\n", &field);
        }
        let update = request(Received, N2, "11 UPDATE", "update");
        lines.splice(12..12, [update.clone(), response(&update, 200)]);
    };
    check(Check::NotAllowed, |lines| allow(lines, "INVITE, ACK, BYE"));
    let mut lines = good();
    allow(&mut lines, "INVITE, ACK, BYE, UPDATE");
    report_of(&lines, None).assert_clean();
    check_edit(
        Check::NotAllowed,
        [3],
        "Content-Length",
        "Require: 100rel\r\nContent-Length",
    );
}

#[test]
fn a_rejection_without_its_required_field_is_found() {
    check_edit(Check::FieldMissing, [8], "200 X", "405 X");
    let mut lines = good();
    edit(&mut lines[8], "200 X", "405 X");
    let allowed = "Allow: BYE\r\nContent-Length";
    edit(&mut lines[8], "Content-Length", allowed);
    report_of(&lines, None).assert_clean();
}

#[test]
fn rseq_numbers_are_consecutive_and_keep_their_status() {
    let ringing = |responses: &[(u16, u32)]| {
        let mut lines = good();
        let reliable = responses.iter().map(|(status, rseq)| {
            let mut line = response(&good()[0], *status);
            let fields = format!("RSeq: {rseq}\r\nContent-Length");
            edit(&mut line, "Content-Length", &fields);
            line
        });
        lines.splice(3..4, reliable);
        lines
    };

    report_of(&ringing(&[(180, 7), (183, 8), (183, 8)]), None).assert_clean();
    check_lines(Check::RSeqWrong, &ringing(&[(183, 8), (180, 7)]));
    check_lines(Check::RSeqWrong, &ringing(&[(180, 7), (183, 9)]));
    check_lines(Check::RSeqWrong, &ringing(&[(180, 7), (183, 7)]));
}

#[test]
fn the_sdp_version_rises_by_one_if_the_sdp_changes() {
    // The 200 to the phone's INVITE has version 1 and port 4. The cluster's re-INVITE follows.
    let reinvite = |version: u32, port: u32| {
        let mut lines = good();
        for (at, version, port) in [(4, 1, 4), (5, 1, 4), (9, version, port)] {
            let sdp = format!("v=0\r\no=- 1 {version} IN IP4 h\r\nm=audio {port} RTP/AVP 0\r\n");
            let end = format!("Content-Length: {}\r\n\r\n{sdp}", sdp.len());
            edit(&mut lines[at], "Content-Length: 0\r\n\r\n", &end);
        }
        lines
    };

    report_of(&reinvite(1, 4), None).assert_clean();
    report_of(&reinvite(2, 6), None).assert_clean();
    check_lines(Check::SdpVersionWrong, &reinvite(3, 6));
    check_lines(Check::SdpVersionWrong, &reinvite(1, 6));
}

#[test]
fn a_lower_cseq_is_found_only_in_the_order_of_sending() {
    let is_found = |tap: Tap| {
        let mut observer = Observer::new(Settings {
            is_strict: true,
            ..Settings::default()
        });
        for (method, branch) in [("12 INFO", "first"), ("11 INFO", "second")] {
            let bytes = request(Received, N1, method, branch).text.into();
            observer.record(Duration::ZERO, Event::Sip { tap, bytes });
        }
        let counts = observer.finish(Duration::ZERO, &[]).counts();
        counts.contains_key(&Check::CSeqReused)
    };

    assert!(is_found(Tap::NodeSent(0)));
    assert!(!is_found(Tap::EndpointReceived(None)));
}
