//! The options that decide when a call moves on to its next target, and a webhook's headers.

use callring_apps::routing::{DialPlan, FailoverPolicy, RoutingConfig};
use callring_proto::app::Method;
use callring_testkit::{ANSWER, B2buaFixture, CALLEE, CALLER, OFFER, OTHER, SECOND, request};

use super::peers::route_to;

/// Starts a call to two gateways.
fn dialling(change: impl FnOnce(&mut FailoverPolicy)) -> B2buaFixture {
    let mut route = route_to(
        [CALLEE, OTHER]
            .map(|address| format!("sip:1@{address}"))
            .into(),
    );
    change(&mut route.failover);
    let table = RoutingConfig {
        routes: vec![route],
        open: true,
        ..RoutingConfig::default()
    };
    let plan = DialPlan::new(table);
    let mut shard = B2buaFixture::with(plan);
    shard.dial("", OFFER);
    shard
}

#[test]
fn retry_on_lists_the_responses_that_lead_to_the_next_target() {
    for (status, retries) in [(403, true), (503, true), (480, false), (302, false)] {
        let mut shard = dialling(|policy| policy.retry_on = Some(vec![403..=403, 500..=599]));
        let sent = shard.reply(CALLEE, &Method::Invite, status, "");
        assert_eq!(
            sent.ends_with("INVITE to other"),
            retries,
            "{status}: {sent}"
        );
    }
    let mut silent = dialling(|policy| policy.retry_on = Some(Vec::new()));
    assert!(silent.advance(SECOND * 5).ends_with("INVITE to other"));
}

#[test]
fn caller_gets_a_6xx_although_a_later_target_fails_too() {
    let mut shard = dialling(|policy| policy.retry_on = Some(vec![500..=599, 600..=699]));
    shard.reply(CALLEE, &Method::Invite, 603, "");

    let sent = shard.reply(OTHER, &Method::Invite, 480, "");
    assert!(sent.ends_with("603 INVITE to caller"), "{sent}");
}

#[test]
fn target_that_has_rung_can_be_the_last() {
    for (provisional, retries) in [(100, true), (180, false), (183, false)] {
        let mut shard = dialling(|policy| policy.stops_after_ringing = true);
        shard.reply(CALLEE, &Method::Invite, provisional, "");
        let sent = shard.reply(CALLEE, &Method::Invite, 480, "");
        assert_eq!(sent.ends_with("INVITE to other"), retries, "{sent}");
        assert_eq!(sent.ends_with("480 INVITE to caller"), !retries, "{sent}");
    }
    let mut unanswered = dialling(|policy| policy.stops_after_ringing = true);
    unanswered.reply(CALLEE, &Method::Invite, 180, "");
    let sent = unanswered.advance(SECOND * 21);
    assert!(
        sent.contains("408 INVITE to caller") && !sent.contains("other"),
        "{sent}"
    );
}

#[test]
fn gateway_without_progress_is_left_unless_it_is_the_last() {
    let mut shard = dialling(|policy| policy.progress_timeout = Some(SECOND * 6));
    shard.reply(CALLEE, &Method::Invite, 100, "");
    assert!(!shard.advance(SECOND * 5).contains("other"));
    let sent = shard.advance(SECOND);
    assert!(
        sent.contains("CANCEL to callee") && sent.contains("INVITE to other"),
        "{sent}"
    );
    shard.reply(CALLEE, &Method::Cancel, 200, "");
    assert_eq!(
        shard.reply(CALLEE, &Method::Invite, 487, ""),
        "ACK to callee"
    );
    shard.reply(OTHER, &Method::Invite, 100, "");
    assert_eq!(shard.advance(SECOND * 10), "");
    assert!(
        shard
            .reply(OTHER, &Method::Invite, 200, ANSWER)
            .ends_with("200 INVITE to caller")
    );

    let mut ringing = dialling(|policy| policy.progress_timeout = Some(SECOND * 6));
    ringing.reply(CALLEE, &Method::Invite, 180, "");
    assert_eq!(ringing.advance(SECOND * 15), "");
}

#[test]
fn routing_webhook_adds_headers() {
    for (headers, identity, trunk) in [
        (
            r#"{"Identity": "a.b.c;alg=ES256", "x-trunk": "8"}"#,
            Some("a.b.c;alg=ES256"),
            "8",
        ),
        (r#"{"Identity": "a\r\nVia: x"}"#, None, "seven"),
        (r#"{"Identity": "a", "Call-ID": "x"}"#, None, "seven"),
    ] {
        let (shard, _) = super::webhook_call(Ok(format!(r#"{{"headers": {headers}}}"#).into()));
        let invite = shard.last_request(CALLEE, &Method::Invite);
        assert_eq!(invite.header_named("Identity"), identity);
        assert_eq!(invite.header_named("X-Trunk"), Some(trunk));
    }
}

#[test]
fn cancel_may_have_another_via_host_only_from_the_same_source() {
    let message = |method, cseq, host| {
        let request = request(method, "c", cseq, "1", "").sent_by(host);
        request.to_string().replace(";branch", ";rport;branch")
    };
    let mut shard = B2buaFixture::new();
    shard.receive(CALLER, message("INVITE", 1, "10.0.0.7:4000").into());
    shard.reply(CALLEE, &Method::Invite, 180, "");
    for (source, cseq) in [(OTHER, 1), (CALLER, 2)] {
        let sent = shard.receive(source, message("CANCEL", cseq, source).into());
        assert!(sent.starts_with("481 CANCEL"), "{sent}");
    }
    let sent = shard.receive(CALLER, message("CANCEL", 1, CALLER).into());
    assert_eq!(
        sent,
        "200 CANCEL to caller, 487 INVITE to caller, CANCEL to callee"
    );
    shard.reply(CALLEE, &Method::Cancel, 200, "");
    shard.reply(CALLEE, &Method::Invite, 487, "");
    shard.is_empty();
}
