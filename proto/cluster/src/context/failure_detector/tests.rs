//! Tests of the failure detector.

use super::*;
use crate::test_fixtures::member_id;

const MS: Duration = Duration::from_millis(1);

fn target() -> MemberShard {
    MemberShard::first(MemberId::default())
}

fn contacted_at_start() -> FailureDetector {
    let mut detector = FailureDetector::new(MS * 50);
    detector.on_received(target(), at(0));
    detector
}

fn at(ms: u32) -> Instant {
    Instant::START + MS * ms
}

#[test]
fn member_is_not_silent_unless_a_reply_is_due() {
    let mut detector = FailureDetector::new(MS * 50);
    detector.on_received(target(), at(0));
    assert_eq!(detector.next_deadline(), None);
    assert_eq!(detector.expire(false, at(10_000)), Timeouts::default());
}

#[test]
fn unanswered_ping_causes_silence_until_a_frame_arrives() {
    let mut detector = contacted_at_start();
    let expected = ExpectedEcho {
        stamp: at(100),
        must_ping: true,
    };
    assert_eq!(detector.expect_reply(target(), at(100)), expected);
    assert_eq!(detector.expire(false, at(149)), Timeouts::default());
    assert_eq!(detector.expire(false, at(150)).silent, [target()]);
    assert!(detector.is_silent(target()));
    assert!(detector.on_received(target(), at(160)));
    assert!(!detector.is_silent(target()));
    // The false alarm doubled the timeout.
    detector.on_echo(target(), at(100), at(160));
    detector.expect_reply(target(), at(1000));
    assert!(detector.next_deadline() >= Some(at(1100)));
}

#[test]
fn any_frame_extends_the_timeout_but_only_an_echo_clears_it() {
    let mut detector = FailureDetector::new(MS * 50);
    detector.expect_reply(target(), at(0));
    detector.on_received(target(), at(40));
    assert_eq!(detector.next_deadline(), Some(at(90)));
    detector.on_echo(target(), at(0), at(41));
    assert_eq!(detector.next_deadline(), None);
}

#[test]
fn first_contact_has_a_longer_timeout() {
    let mut detector = FailureDetector::new(MS * 50);
    detector.expect_reply(target(), at(0));
    assert_eq!(detector.next_deadline(), Some(at(1_000)));
    assert!(!detector.has_responded(target()));
}

#[test]
fn stall_does_not_inflate_rtt() {
    let mut detector = FailureDetector::new(MS * 50);
    for ms in 0..20 {
        detector.expect_reply(target(), at(ms * 10));
        detector.on_echo(target(), at(ms * 10), at(ms * 10 + 1));
    }
    detector.expect_reply(target(), at(1_000));
    detector.on_echo(target(), at(1_000), at(3_000));
    assert!(detector.rtt(target()) < Some(MS * 2));
}

#[test]
fn local_stall_restarts_the_timeout() {
    let mut detector = contacted_at_start();
    detector.expect_reply(target(), at(0));
    assert_eq!(detector.expire(false, at(2_000)).ping_again, [target()]);
    assert!(!detector.is_silent(target()));
    assert_eq!(detector.expire(true, at(2_050)).ping_again, [target()]);
    assert_eq!(detector.expire(false, at(2_100)).silent, [target()]);
}

#[test]
fn outage_without_a_silence_does_not_stretch_silence() {
    let (mut detector, others) = with_members(1);
    let stamps = (1..70).map(|nth| at(nth * 10));
    for stamp in stamps.clone() {
        detector.expect_reply(others[0], stamp);
    }
    for stamp in stamps {
        detector.on_received(others[0], at(700));
        detector.on_echo(others[0], stamp, at(700));
    }
    assert_eq!(detector.least_silence(others[0]), MS * 50);
}

#[test]
fn pings_that_have_waited_for_a_heal_do_not_stretch_silence() {
    let (mut detector, others) = with_members(1);
    let stamps = (1..60).map(|nth| at(nth * 50));
    for stamp in stamps.clone() {
        detector.expect_reply(others[0], stamp);
        detector.expire(false, stamp);
    }
    assert!(detector.is_silent(others[0]));
    for stamp in stamps {
        detector.on_received(others[0], at(3_001));
        detector.on_echo(others[0], stamp, at(3_001));
    }
    assert_eq!(detector.least_silence(others[0]), MS * 50);
}

#[test]
fn gap_in_contact_invalidates_earlier_acks() {
    let mut detector = FailureDetector::new(MS * 50);
    for ms in [0, 20, 40] {
        detector.expect_reply(target(), at(ms));
        detector.on_echo(target(), at(ms), at(ms + 1));
    }
    assert!(detector.is_ack_valid(target(), at(0), at(50)));
    detector.expect_reply(target(), at(90));
    detector.on_echo(target(), at(90), at(91));
    assert!(detector.has_recent_echo(target(), at(92)));
    assert!(!detector.is_ack_valid(target(), at(40), at(92)));
    assert!(detector.is_ack_valid(target(), at(90), at(92)));
}

#[test]
fn an_echo_is_fresh_for_half_of_silence() {
    let mut detector = FailureDetector::new(MS * 50);
    detector.expect_reply(target(), at(0));
    detector.on_echo(target(), at(0), at(1));
    assert!(detector.has_recent_echo(target(), at(24)));
    assert!(!detector.has_recent_echo(target(), at(25)));
}

/// Returns a detector and `count` members that have just responded.
fn with_members(count: u64) -> (FailureDetector, Vec<MemberShard>) {
    let mut detector = FailureDetector::new(MS * 50);
    let others: Vec<_> = (1..=count).map(member_id).map(MemberShard::first).collect();
    for shard in &others {
        detector.expect_reply(*shard, at(0));
        detector.on_received(*shard, at(1));
        detector.on_echo(*shard, at(0), at(1));
    }
    (detector, others)
}

/// Rule 26: after a stall only the echo of a later timestamp counts. Members without one become
/// silent once the first echo has arrived and links have had time to reconnect.
#[test]
fn no_member_is_silent_during_the_grace_period() {
    let (mut detector, others) = with_members(3);
    detector.expect_reply(others[0], at(10));
    let grace = GracePeriod::after_stall(Duration::from_secs(8), at(8_000));
    detector.start_grace_period(grace, at(8_000));
    detector.lost_link();
    assert_eq!(detector.expire(true, at(8_000)), Timeouts::default());
    // These frames were buffered during the stall.
    detector.on_received(others[0], at(8_001));
    detector.on_echo(others[0], at(10), at(8_001));
    assert!(detector.is_unconfirmed(others[0]));
    detector.on_received(others[1], at(8_400));
    detector.on_echo(others[1], at(8_000), at(8_400));
    assert!(!detector.is_unconfirmed(others[1]) && detector.must_abstain(at(8_400)));
    assert_eq!(detector.expire(false, at(10_399)), Timeouts::default());
    detector.on_received(others[1], at(10_399));
    let silent = detector.expire(false, at(10_400)).silent;
    assert_eq!(silent, [others[0], others[2]]);
    assert!(!detector.must_abstain(at(10_400)));
}

/// Rule 26: two members that become silent together indicate a local fault; a single other
/// member does not.
#[test]
fn isolation_lasts_until_its_timeout() {
    let (mut detector, others) = with_members(2);
    for shard in &others {
        detector.expect_reply(*shard, at(100));
    }
    let expired = detector.expire(false, at(150));
    assert!(expired.isolated && expired.silent.is_empty());
    detector.start_grace_period(GracePeriod::for_isolation(at(150)), at(150));
    assert!(detector.is_isolated());
    assert_eq!(detector.expire(false, at(10_149)), Timeouts::default());
    assert_eq!(detector.expire(false, at(10_150)).silent, others);
    assert!(!detector.is_isolated() && !detector.is_in_grace_period());

    let (mut detector, others) = with_members(1);
    detector.expect_reply(others[0], at(100));
    assert_eq!(detector.expire(false, at(150)).silent, others);
}

#[test]
fn last_frame_before_a_partition_does_not_hide_the_isolation() {
    let (mut detector, others) = with_members(3);
    detector.expect_reply(others[0], at(100));
    detector.expect_reply(others[1], at(100));
    detector.on_received(others[2], at(101));

    let expired = detector.expire(false, at(150));
    assert!(expired.isolated && expired.silent.is_empty());
}

#[test]
fn ping_on_an_idle_link_is_no_sign_of_a_lost_network() {
    let (mut detector, others) = with_members(2);
    detector.expect_reply(others[0], at(100));
    assert!(!detector.is_falling_silent(at(101)));
    assert!(detector.is_falling_silent(at(113)));
    detector.set_silent(others[1]);
    assert!(detector.is_falling_silent(at(101)));
}

#[test]
fn single_failure_needs_no_grace_period() {
    let (mut detector, others) = with_members(3);
    detector.expect_reply(others[0], at(100));
    detector.on_received(others[1], at(120));
    assert_eq!(detector.expire(false, at(150)).silent, [others[0]]);
    assert!(!detector.is_in_grace_period());
}

/// The survivor of a multiple failure need not wait if its connections are refused.
#[test]
fn closed_port_means_silent_even_when_isolated() {
    let (mut detector, others) = with_members(2);
    for shard in &others {
        detector.expect_reply(*shard, at(100));
    }
    assert!(detector.expire(false, at(150)).isolated);
    detector.start_grace_period(GracePeriod::for_isolation(at(150)), at(150));
    assert_eq!(
        detector.on_port_closed(others[0].member, at(200)),
        [others[0]]
    );
    assert!(detector.is_silent(others[0]) && detector.is_unconfirmed(others[1]));
    assert_eq!(
        detector.on_port_closed(others[1].member, at(201)),
        [others[1]]
    );
    assert!(!detector.is_in_grace_period());
    assert_eq!(detector.expire(false, at(400)), Timeouts::default());
    assert!(detector.on_received(others[0], at(500)));
}

/// Rule 26: a short stall makes responsive members unconfirmed, but a dead member need not be
/// detected again.
#[test]
fn silent_member_stays_silent_after_a_short_stall() {
    let (mut detector, others) = with_members(3);
    detector.expect_reply(others[0], at(100));
    detector.on_received(others[1], at(120));
    assert_eq!(detector.expire(false, at(150)).silent, [others[0]]);
    let grace = GracePeriod::after_stall(MS * 300, at(500));
    detector.start_grace_period(grace, at(500));
    assert!(detector.is_silent(others[0]) && !detector.is_unconfirmed(others[0]));
    assert!(detector.is_unconfirmed(others[1]) && detector.is_unconfirmed(others[2]));
    assert!(detector.must_abstain(at(500)));
}
