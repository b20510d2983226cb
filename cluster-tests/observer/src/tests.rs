//! Shows that each check fires, and that each exemption applies, on scripted histories.

use std::time::Duration;

use crate::{Cdr, Check, Event, Exemption, Fault, Observer, Report, Settings, Tap, by_from_user};

/// The caller's leg.
const A: &str = "a";
/// The callee's leg.
const B: &str = "b";

/// A request. Its branch is unique.
#[derive(Clone)]
struct Request {
    leg: &'static str,
    from_endpoint: bool,
    method: &'static str,
    cseq: u32,
    branch: usize,
    is_initial: bool,
}

/// Writes a history. Messages pass through `node`, at the time `now`.
struct Script {
    observer: Observer,
    now: Duration,
    node: usize,
    branches: usize,
}

impl Script {
    fn new() -> Self {
        let settings = Settings {
            call_name: by_from_user,
            cdrs: true,
            relays_info: true,
            streams_until_hangup: true,
            ..Settings::default()
        };
        Self {
            observer: Observer::new(settings),
            now: Duration::ZERO,
            node: 0,
            branches: 0,
        }
    }

    /// A call that was answered at 0 s, and the caller's INVITE. The time is then 10 s.
    fn answered() -> (Self, Request) {
        let mut script = Self::new();
        let invite = script.invite(A);
        let dialled = script.invite(B);
        script.respond(&dialled, 200);
        script.request(B, false, "ACK", 1);
        script.respond(&invite, 200);
        script.wait(10);
        (script, invite)
    }

    fn wait(&mut self, seconds: u64) {
        self.now += Duration::from_secs(seconds);
    }

    fn record(&mut self, event: Event) {
        self.observer.record(self.now, event);
    }

    fn fault(&mut self, fault: Fault) {
        self.record(Event::FaultBegan { id: 0, fault });
    }

    fn split(&mut self) {
        self.fault(Fault::Split(vec![vec![0], vec![1, 2]]));
    }

    fn heal(&mut self) {
        self.record(Event::FaultEnded { id: 0 });
    }

    fn tap(&mut self, tap: Tap, request: &Request, status: Option<u16>) {
        let Request {
            leg,
            method,
            cseq,
            branch,
            ..
        } = request;
        let start = match status {
            Some(status) => format!("SIP/2.0 {status} X"),
            None => format!("{method} sip:bob@example.com SIP/2.0"),
        };
        let (from, to) = if request.from_endpoint {
            ("e", "c")
        } else {
            ("c", "e")
        };
        let has_tag = !request.is_initial || status.is_some();
        let to = if has_tag {
            format!(";tag={to}")
        } else {
            String::new()
        };
        let retry_after = if status == Some(503) {
            "Retry-After: 1\r\n"
        } else {
            ""
        };
        let text = format!(
            "{start}\r\nVia: SIP/2.0/UDP 192.0.2.1;branch=z9hG4bK{branch}\r\n\
             From: <sip:alice@example.com>;tag={from}\r\nTo: <sip:bob@example.com>{to}\r\n\
             Call-ID: {leg}\r\nCSeq: {cseq} {method}\r\nMax-Forwards: 70\r\n\
             Contact: <sip:bob@192.0.2.1>;expires=60\r\n{retry_after}Content-Length: 0\r\n\r\n"
        );
        let bytes = text.into();
        self.record(Event::Sip { tap, bytes });
    }

    fn deliver(&mut self, request: &Request, status: Option<u16>) {
        let taps = match request.from_endpoint == status.is_none() {
            true => [Tap::EndpointSent, Tap::NodeReceived(self.node)],
            false => [
                Tap::NodeSent(self.node),
                Tap::EndpointReceived(Some(self.node)),
            ],
        };
        for tap in taps {
            self.tap(tap, request, status);
        }
    }

    fn draft(
        &mut self,
        leg: &'static str,
        from_endpoint: bool,
        method: &'static str,
        cseq: u32,
    ) -> Request {
        self.branches += 1;
        let is_initial = cseq == 1 && matches!(method, "INVITE" | "REGISTER");
        Request {
            leg,
            from_endpoint,
            method,
            cseq,
            branch: self.branches,
            is_initial,
        }
    }

    fn request(
        &mut self,
        leg: &'static str,
        from_endpoint: bool,
        method: &'static str,
        cseq: u32,
    ) -> Request {
        let request = self.draft(leg, from_endpoint, method, cseq);
        self.deliver(&request, None);
        request
    }

    fn invite(&mut self, leg: &'static str) -> Request {
        self.request(leg, leg == A, "INVITE", 1)
    }

    fn respond(&mut self, request: &Request, status: u16) {
        self.deliver(request, Some(status));
    }

    /// The endpoint of `leg` sends a request and receives `status`.
    fn send(&mut self, leg: &'static str, method: &'static str, cseq: u32, status: u16) {
        let request = self.request(leg, true, method, cseq);
        self.respond(&request, status);
    }

    /// The endpoint of `leg` receives a request and accepts it.
    fn receive(&mut self, leg: &'static str, method: &'static str, cseq: u32) {
        let request = self.request(leg, false, method, cseq);
        self.respond(&request, 200);
    }

    fn hang_up(&mut self) {
        self.send(A, "BYE", 100, 200);
        self.receive(B, "BYE", 100);
    }

    fn cdr(&mut self, id: &str, revision: u64, millis: u64) {
        let line = format!(
            r#"{{"id":"{id}","call_id":"a","billable_ms":{millis},"revision":{revision}}}"#
        );
        self.record(Event::Cdr(
            Cdr::from_json(&line).expect("the CDR is complete"),
        ));
    }

    fn report(&self, is_listed: bool) -> Report {
        let listed = Vec::from_iter(is_listed.then(|| A.to_owned()));
        self.observer
            .finish(self.now + Duration::from_secs(70), &listed)
    }

    /// Asserts the violations and the exemptions that are found 70 s later.
    #[track_caller]
    fn expect(&self, is_listed: bool, checks: &[Check], exemptions: &[Exemption]) {
        let report = self.report(is_listed);
        assert_eq!(
            Vec::from_iter(report.counts().into_keys()),
            checks,
            "{report}"
        );
        assert_eq!(
            Vec::from_iter(report.exemptions.keys().copied()),
            exemptions,
            "{report}"
        );
    }
}

#[test]
fn each_exemption_quotes_the_guarantees() {
    let pages = concat!(
        include_str!("../../../docs/guarantees.md"),
        include_str!("../../../docs/contributing/partitions.md")
    );
    let words = pages.split_whitespace();
    let guarantees = words.collect::<Vec<_>>().join(" ");
    for exemption in Exemption::ALL {
        assert!(guarantees.contains(exemption.quotation()), "{exemption:?}");
    }
}

#[test]
fn a_correct_call_is_clean_and_decided_at_once() {
    let (mut script, _) = Script::answered();
    script.receive(B, "INFO", 2);
    script.send(A, "INFO", 2, 200);
    script.hang_up();
    assert_eq!(script.observer.finish(script.now, &[]).undecided, 1);
    script.cdr("x", 0, 10_900);
    script.cdr("x", 0, 10_900);
    let report = script.observer.finish(script.now, &[]);
    assert_eq!(
        (report.answered, report.requests, report.undecided),
        (1, 2, 0)
    );
    script.expect(false, &[], &[]);
}

#[test]
fn a_failed_request_is_found_on_either_leg() {
    for leg in [A, B] {
        let (mut script, _) = Script::answered();
        script.send(leg, "UPDATE", 2, 500);
        script.expect(true, &[Check::RequestFailed], &[]);
        assert!(
            script.report(true).violations[0]
                .history
                .contains("<- node 0: 500 to UPDATE 2")
        );
    }
    let (mut script, _) = Script::answered();
    script.request(A, true, "UPDATE", 2);
    script.wait(10);
    script.expect(true, &[Check::RequestFailed, Check::LegLeftBehind], &[]);
}

#[test]
fn glare_is_a_failure_only_if_it_persists() {
    let (mut script, _) = Script::answered();
    for cseq in 2..5 {
        script.expect(true, &[], &[]);
        script.send(A, "INVITE", cseq, 491);
        script.wait(25);
    }
    script.expect(true, &[Check::RequestFailed], &[]);
}

#[test]
fn a_request_that_reaches_no_node_excuses_its_consequences() {
    let (mut script, _) = Script::answered();
    script.fault(Fault::Kill);
    let request = script.draft(A, true, "UPDATE", 2);
    script.tap(Tap::EndpointSent, &request, None);
    script.wait(40);
    script.heal();
    script.expect(true, &[], &[Exemption::RequestReachedNoNode]);
}

#[test]
fn only_a_node_without_the_majority_may_respond_with_503() {
    let (mut script, _) = Script::answered();
    script.split();
    script.send(A, "UPDATE", 2, 503);
    script.expect(true, &[], &[Exemption::CutOffMemberResponds503]);
    let (mut script, _) = Script::answered();
    script.split();
    script.node = 1;
    script.send(A, "UPDATE", 2, 503);
    script.expect(true, &[Check::RequestFailed], &[]);
}

#[test]
fn a_dropped_call_is_found_unless_too_much_failed() {
    let cases = [
        (Fault::Kill, &[Check::CallDropped][..], &[][..]),
        (Fault::Excessive, &[], &[Exemption::TooManyFaults]),
        (Fault::Outage, &[], &[Exemption::AllNodesDown]),
    ];
    for (fault, checks, exemptions) in cases {
        let (mut script, _) = Script::answered();
        script.fault(fault);
        script.receive(A, "BYE", 1);
        script.receive(B, "BYE", 2);
        script.cdr("x", 0, 10_000);
        script.expect(false, checks, exemptions);
    }
}

#[test]
fn an_application_may_end_a_call() {
    let (mut script, _) = Script::answered();
    script.record(Event::HangupRequested { call_id: A.into() });
    script.expect(true, &[Check::LegLeftBehind], &[]);
    script.receive(A, "BYE", 1);
    script.receive(B, "BYE", 2);
    script.cdr("x", 0, 10_000);
    script.expect(false, &[], &[]);
}

#[test]
fn a_lower_cseq_is_excused_only_while_both_sides_serve() {
    let (mut script, _) = Script::answered();
    script.split();
    script.node = 1;
    script.receive(B, "UPDATE", 50);
    script.wait(1);
    script.node = 0;
    script.receive(B, "UPDATE", 2);
    script.heal();
    script.expect(true, &[], &[Exemption::BothSidesServed]);
    script.wait(11);
    script.receive(B, "UPDATE", 3);
    script.expect(true, &[Check::CSeqNotRising], &[Exemption::BothSidesServed]);
}

#[test]
fn a_481_is_not_excused_because_both_sides_serve() {
    let (mut script, _) = Script::answered();
    script.split();
    script.node = 1;
    script.receive(B, "UPDATE", 50);
    script.node = 0;
    script.send(B, "UPDATE", 2, 481);
    script.heal();
    script.expect(true, &[Check::DialogUnknown, Check::LegLeftBehind], &[]);
}

#[test]
fn a_node_that_served_nobody_may_not_lower_the_cseq_at_the_heal() {
    let (mut script, _) = Script::answered();
    script.split();
    script.node = 1;
    script.receive(B, "UPDATE", 50);
    script.heal();
    script.wait(1);
    script.node = 0;
    script.receive(B, "UPDATE", 2);
    script.expect(true, &[Check::CSeqNotRising], &[]);
}

#[test]
fn a_request_that_was_sent_before_the_takeover_may_arrive_late() {
    let (mut script, _) = Script::answered();
    let late = script.draft(B, false, "UPDATE", 2);
    script.tap(Tap::NodeSent(0), &late, None);
    script.wait(1);
    script.node = 1;
    script.receive(B, "UPDATE", 50);
    script.wait(1);
    script.tap(Tap::EndpointReceived(Some(0)), &late, None);
    script.expect(true, &[], &[Exemption::FencedRetransmission]);
}

#[test]
fn a_request_may_be_overtaken_only_by_the_next_one_during_a_fault() {
    for (is_lossy, earlier, is_excused) in [(true, 3, true), (true, 2, false), (false, 3, false)] {
        let (mut script, _) = Script::answered();
        if is_lossy {
            script.fault(Fault::HeavyLoss);
        }
        script.receive(B, "UPDATE", 4);
        script.now += Duration::from_millis(200);
        script.receive(B, "UPDATE", earlier);
        match is_excused {
            true => script.expect(true, &[], &[Exemption::RequestOvertaken]),
            false => script.expect(true, &[Check::CSeqNotRising], &[]),
        }
    }
}

#[test]
fn a_missing_ack_is_found() {
    let (mut script, _) = Script::answered();
    script.receive(A, "INVITE", 2);
    script.expect(true, &[Check::AckMissing], &[]);
    script.request(A, false, "ACK", 2);
    script.expect(true, &[], &[]);
}

#[test]
fn an_ack_may_be_missing_only_if_its_node_has_not_reconnected() {
    for (heals_after, is_excused) in [(31, true), (20, false)] {
        let (mut script, _) = Script::answered();
        let invite = script.request(A, false, "INVITE", 2);
        script.split();
        script.tap(Tap::EndpointSent, &invite, Some(200));
        script.wait(heals_after);
        script.heal();
        script.respond(&invite, 200);
        match is_excused {
            true => script.expect(true, &[], &[Exemption::NodeReachedNoOwner]),
            false => script.expect(true, &[Check::AckMissing], &[]),
        }
    }
}

#[test]
fn a_cut_off_node_must_send_the_ack_unless_it_may_have_no_copy() {
    for (others, heals_after, is_excused) in [(3, 31, true), (3, 20, false), (2, 31, false)] {
        let (mut script, _) = Script::answered();
        let invite = script.request(A, false, "INVITE", 2);
        script.fault(Fault::Split(vec![vec![0], (1..=others).collect()]));
        script.respond(&invite, 200);
        script.wait(heals_after);
        script.heal();
        match is_excused {
            true => script.expect(true, &[], &[Exemption::NodeReachedNoOwner]),
            false => script.expect(true, &[Check::AckMissing], &[]),
        }
    }
}

#[test]
fn a_lost_or_repeated_info_is_found() {
    let (mut script, _) = Script::answered();
    script.send(A, "INFO", 2, 200);
    script.expect(true, &[Check::InfoMiscounted], &[]);
    script.receive(B, "INFO", 2);
    script.receive(B, "INFO", 3);
    script.expect(true, &[Check::InfoMiscounted], &[]);
    script.fault(Fault::Pause);
    script.expect(true, &[], &[Exemption::InfoRepeated]);
}

#[test]
fn one_kill_may_fail_an_invite_only_after_a_provisional_response() {
    for has_provisional in [false, true] {
        let mut script = Script::new();
        let invite = script.invite(A);
        if has_provisional {
            script.respond(&invite, 100);
        }
        script.fault(Fault::Kill);
        script.respond(&invite, 500);
        match has_provisional {
            true => script.expect(false, &[], &[Exemption::OwnerFailedBeforeAnswer]),
            false => script.expect(false, &[Check::SetupFailed], &[]),
        }
    }
}

#[test]
fn invite_may_time_out_after_a_kill_only_if_its_response_is_lost() {
    for is_sent in [false, true] {
        let mut script = Script::new();
        let invite = script.invite(A);
        script.fault(Fault::Kill);
        script.now = Duration::from_millis(31_500);
        script.deliver(&invite, None);
        if is_sent {
            script.tap(Tap::NodeSent(script.node), &invite, Some(180));
        }
        script.now = Duration::from_secs(33);
        script.respond(&invite, 486);
        match is_sent {
            true => script.expect(false, &[], &[Exemption::RequestReachedNoNode]),
            false => script.expect(false, &[Check::SetupFailed], &[]),
        }
    }
}

#[test]
fn one_kill_may_fail_an_invite_if_no_retransmission_arrives() {
    for arrives in [false, true] {
        let mut script = Script::new();
        let invite = script.invite(A);
        script.fault(Fault::Kill);
        script.now = Duration::from_millis(31_500);
        match arrives {
            true => script.deliver(&invite, None),
            false => script.tap(Tap::EndpointSent, &invite, None),
        }
        script.now = Duration::from_millis(31_750);
        script.respond(&invite, 500);
        match arrives {
            true => script.expect(false, &[Check::SetupFailed], &[]),
            false => script.expect(false, &[], &[Exemption::OwnerFailedBeforeAnswer]),
        }
    }
}

#[test]
fn an_answered_call_that_rings_again_is_found() {
    let (mut script, invite) = Script::answered();
    script.respond(&invite, 408);
    script.expect(true, &[Check::SecondFinalResponse], &[]);
    let (mut script, _) = Script::answered();
    script.invite("second");
    script.expect(true, &[Check::CalleeRingsAgain], &[]);
    let (mut script, _) = Script::answered();
    script.record(Event::EndpointFailed { call_id: B.into() });
    script.invite("redialled");
    script.expect(true, &[], &[]);
}

#[test]
fn a_leg_must_end_within_40_s_of_the_heal() {
    for (delay, checks) in [(39, &[][..]), (41, &[Check::LegLeftBehind])] {
        let (mut script, _) = Script::answered();
        script.split();
        script.send(A, "BYE", 2, 200);
        script.cdr("x", 0, 10_000);
        script.wait(100);
        script.heal();
        script.wait(delay);
        script.receive(B, "BYE", 2);
        script.expect(false, checks, &[]);
    }
}

#[test]
fn the_list_of_calls_must_agree_with_the_endpoints() {
    let (mut script, _) = Script::answered();
    script.expect(false, &[Check::ListDisagrees], &[]);
    script.hang_up();
    script.cdr("x", 0, 10_000);
    script.expect(true, &[Check::ListDisagrees], &[]);
}

#[test]
fn missing_conflicting_and_wrong_cdrs_are_found() {
    let cases = [
        (&[][..], Check::CdrMissing),
        (&[("x", 0, 8_900)], Check::BilledTimeWrong),
        (&[("x", 0, 11_100)], Check::BilledTimeWrong),
        (&[("x", 0, 10_000), ("y", 0, 10_000)], Check::CdrsConflict),
        (&[("x", 0, 10_000), ("x", 0, 10_500)], Check::CdrsConflict),
        (&[("x", 0, 20_000), ("x", 1, 10_000)], Check::CdrsConflict),
    ];
    for (cdrs, check) in cases {
        let (mut script, _) = Script::answered();
        script.hang_up();
        for (id, revision, millis) in cdrs {
            script.cdr(id, *revision, *millis);
        }
        script.expect(false, &[check], &[]);
    }
    let (mut script, _) = Script::answered();
    script.cdr("x", 0, 0);
    script.expect(true, &[Check::BilledTimeWrong], &[]);
}

#[test]
fn a_call_that_both_sides_served_may_have_a_corrected_cdr() {
    let (mut script, _) = Script::answered();
    script.split();
    script.send(A, "BYE", 2, 200);
    script.wait(10);
    script.node = 1;
    script.send(B, "BYE", 2, 200);
    script.cdr("x", 0, 20_000);
    script.heal();
    script.expect(false, &[Check::BilledTimeWrong], &[]);
    script.cdr("x", 1, 10_000);
    script.expect(false, &[], &[]);
}

#[test]
fn a_call_has_one_bot_connection_until_it_ends() {
    let connect = |connection| Event::BotConnected {
        call_id: A.into(),
        connection,
    };
    let wrong = &[Check::BotConnectionsWrong];
    let (mut script, _) = Script::answered();
    script.record(connect(1));
    script.expect(true, &[], &[]);
    script.record(Event::BotDisconnected { connection: 1 });
    script.expect(true, wrong, &[]);
    script.record(connect(2));
    script.record(connect(3));
    script.expect(true, wrong, &[]);
    script.record(Event::BotDisconnected { connection: 2 });
    script.hang_up();
    script.cdr("x", 0, 10_000);
    script.expect(false, wrong, &[]);
    script.record(Event::BotDisconnected { connection: 3 });
    script.expect(false, &[], &[]);
}

#[test]
fn a_phone_can_be_called_until_its_binding_expires() {
    for (delay, checks) in [(59, &[Check::RegistrationLost][..]), (61, &[])] {
        let mut script = Script::new();
        script.send("registration", "REGISTER", 1, 200);
        script.wait(delay);
        script.send(A, "INVITE", 1, 480);
        script.expect(false, checks, &[]);
    }
}

#[test]
fn the_status_must_follow_the_faults() {
    let mut script = Script::new();
    script.fault(Fault::HeavyLoss);
    for (delay, ok, violations) in [(19, true, 0), (2, true, 1), (1, false, 1)] {
        script.wait(delay);
        script.record(Event::Status { ok });
        assert_eq!(script.report(false).violations.len(), violations);
    }
    script.heal();
    for (delay, violations) in [(39, 1), (2, 2)] {
        script.wait(delay);
        script.record(Event::Status { ok: false });
        assert_eq!(script.report(false).violations.len(), violations);
    }
    script.expect(false, &[Check::StatusWrong], &[]);
}

#[test]
fn a_request_outside_a_dialog_is_no_call() {
    let mut script = Script::new();
    script.receive(B, "OPTIONS", 1);
    assert_eq!(script.report(false).calls, 0);
}

#[test]
fn an_independent_leg_may_end_alone() {
    let (mut script, _) = Script::answered();
    script.send(B, "BYE", 2, 200);
    script.expect(true, &[Check::LegLeftBehind], &[]);
    script.record(Event::IndependentLegs { call_id: A.into() });
    script.invite("second");
    script.expect(true, &[], &[]);
}

#[test]
fn a_481_is_found_unless_the_call_was_being_ended() {
    let (mut script, _) = Script::answered();
    script.send(B, "UPDATE", 2, 481);
    script.expect(true, &[Check::DialogUnknown, Check::LegLeftBehind], &[]);
    let (mut script, _) = Script::answered();
    let request = script.request(B, true, "UPDATE", 2);
    script.hang_up();
    script.respond(&request, 481);
    script.cdr("x", 0, 10_000);
    script.expect(false, &[], &[]);
}

#[test]
fn a_redial_is_excused_only_after_a_lost_probe() {
    for is_lost in [true, false] {
        let (mut script, _) = Script::answered();
        script.fault(Fault::Other);
        let probe = script.request(B, false, "OPTIONS", 2);
        match is_lost {
            true => script.tap(Tap::EndpointSent, &probe, Some(200)),
            false => script.respond(&probe, 200),
        }
        script.wait(3);
        script.invite("redialled");
        let report = script.report(true);
        let is_violation = report.counts().contains_key(&Check::CalleeRingsAgain);
        let is_excused = report.exemptions.contains_key(&Exemption::ProbeLost);
        assert_eq!((is_violation, is_excused), (!is_lost, is_lost), "{report}");
    }
}

#[test]
fn a_dropped_call_is_excused_only_if_the_bot_was_displaced() {
    for is_displaced in [true, false] {
        let (mut script, _) = Script::answered();
        script.fault(Fault::Pause);
        if is_displaced {
            let call_id = A.to_owned();
            script.record(Event::BotDisplaced { call_id });
        }
        script.receive(A, "BYE", 2);
        let report = script.report(false);
        let is_violation = report.counts().contains_key(&Check::CallDropped);
        assert_eq!(is_violation, !is_displaced, "{report}");
    }
}

#[test]
fn only_a_fault_excuses_a_second_bye() {
    for is_disturbed in [false, true] {
        let (mut script, _) = Script::answered();
        if is_disturbed {
            script.fault(Fault::Kill);
        }
        script.send(A, "BYE", 2, 200);
        script.receive(B, "BYE", 2);
        script.receive(B, "BYE", 3);

        let report = script.report(false);
        let is_found = report.counts().contains_key(&Check::SecondBye);
        let is_excused = report.exemptions.contains_key(&Exemption::LegEndedAgain);
        assert_eq!((is_found, is_excused), (!is_disturbed, is_disturbed));
    }
}
