//! Goal: who is silent, when, and what a standstill or deafness of our own makes of that. Method: a
//! clock by hand.

use super::*;

const MS: Duration = Duration::from_millis(1);

fn seat() -> Seat {
    Seat {
        member: MemberId::default(),
        shard: 0,
    }
}

fn heard_at_start() -> Liveness {
    let mut liveness = Liveness::new(MS * 50);
    liveness.heard(seat(), at(0));
    liveness
}

fn at(ms: u32) -> Instant {
    Instant::START + MS * ms
}

#[test]
fn nobody_is_silent_who_owes_nothing() {
    let mut liveness = Liveness::new(MS * 50);
    liveness.heard(seat(), at(0));
    assert_eq!(liveness.next_deadline(), None);
    assert_eq!(liveness.expire(false, at(10_000)), Expired::default());
}

#[test]
fn an_unanswered_ask_makes_silent_and_being_heard_ends_it() {
    let mut liveness = heard_at_start();
    assert_eq!(liveness.ask(seat(), at(100)), (at(100), true));
    assert_eq!(liveness.expire(false, at(149)), Expired::default());
    assert_eq!(liveness.expire(false, at(150)).silent, [seat()]);
    assert!(liveness.is_silent(seat()));
    assert!(liveness.heard(seat(), at(160)).was_silent);
    assert!(!liveness.is_silent(seat()));
    // The false alarm doubled what it takes.
    liveness.echoed(seat(), at(100), at(160));
    liveness.ask(seat(), at(1000));
    assert!(liveness.next_deadline() >= Some(at(1100)));
}

#[test]
fn any_frame_counts_as_life_but_only_an_echo_pays_the_debt() {
    let mut liveness = Liveness::new(MS * 50);
    liveness.ask(seat(), at(0));
    liveness.heard(seat(), at(40));
    assert_eq!(liveness.next_deadline(), Some(at(90)));
    liveness.echoed(seat(), at(0), at(41));
    assert_eq!(liveness.next_deadline(), None);
}

#[test]
fn a_seat_never_heard_is_given_time() {
    let mut liveness = Liveness::new(MS * 50);
    liveness.ask(seat(), at(0));
    assert_eq!(liveness.next_deadline(), Some(at(1_000)));
    assert!(!liveness.was_heard(seat()));
}

#[test]
fn a_stall_is_no_round_trip() {
    let mut liveness = Liveness::new(MS * 50);
    for ms in 0..20 {
        liveness.ask(seat(), at(ms * 10));
        liveness.echoed(seat(), at(ms * 10), at(ms * 10 + 1));
    }
    liveness.ask(seat(), at(1_000));
    liveness.echoed(seat(), at(1_000), at(3_000));
    assert!(liveness.rtt(seat()) < Some(MS * 2));
}

#[test]
fn our_own_stall_is_not_held_against_a_seat() {
    let mut liveness = heard_at_start();
    liveness.ask(seat(), at(0));
    assert_eq!(liveness.expire(false, at(2_000)).again, [seat()]);
    assert!(!liveness.is_silent(seat()));
    assert_eq!(liveness.expire(true, at(2_050)).again, [seat()]);
    assert_eq!(liveness.expire(false, at(2_100)).silent, [seat()]);
}

#[test]
fn what_was_acknowledged_before_a_gap_does_not_stand_after_it() {
    let mut liveness = Liveness::new(MS * 50);
    for ms in [0, 20, 40] {
        liveness.ask(seat(), at(ms));
        liveness.echoed(seat(), at(ms), at(ms + 1));
    }
    assert!(liveness.attests(seat(), at(0), at(50)));
    liveness.ask(seat(), at(90));
    liveness.echoed(seat(), at(90), at(91));
    assert!(liveness.is_fresh(seat(), at(92)));
    assert!(!liveness.attests(seat(), at(40), at(92)));
    assert!(liveness.attests(seat(), at(90), at(92)));
}

#[test]
fn an_echo_is_fresh_for_half_of_silence() {
    let mut liveness = Liveness::new(MS * 50);
    liveness.ask(seat(), at(0));
    liveness.echoed(seat(), at(0), at(1));
    assert!(liveness.is_fresh(seat(), at(24)));
    assert!(!liveness.is_fresh(seat(), at(25)));
}

fn others(count: u64) -> Vec<Seat> {
    let member = |node| MemberId {
        node: callring_base::ids::NodeId(node),
        ..MemberId::default()
    };
    let seats = (1..=count).map(|node| Seat {
        member: member(node),
        shard: 0,
    });
    seats.collect()
}

/// `count` others that have just answered.
fn in_company(count: u64) -> (Liveness, Vec<Seat>) {
    let (mut liveness, others) = (Liveness::new(MS * 50), others(count));
    for seat in &others {
        liveness.ask(*seat, at(0));
        liveness.heard(*seat, at(1));
        liveness.echoed(*seat, at(0), at(1));
    }
    (liveness, others)
}

/// Rule 26: after a standstill only an echo of a later stamp proves anything, and whoever has not
/// given one is silent when the first one has, and links have had their time.
#[test]
fn after_a_standstill_nobody_is_silent_before_he_has_had_time() {
    let (mut liveness, others) = in_company(3);
    liveness.ask(others[0], at(10));
    let doubt = Doubt::standstill(Duration::from_secs(8), at(8_000));
    liveness.doubt_all(doubt, at(8_000));
    liveness.lost_link();
    assert_eq!(liveness.expire(true, at(8_000)), Expired::default());
    // What waited in a buffer.
    liveness.heard(others[0], at(8_001));
    liveness.echoed(others[0], at(10), at(8_001));
    assert!(liveness.is_doubted(others[0]));
    liveness.heard(others[1], at(8_400));
    liveness.echoed(others[1], at(8_000), at(8_400));
    assert!(!liveness.is_doubted(others[1]) && liveness.has_no_say(at(8_400)));
    assert_eq!(liveness.expire(false, at(10_399)), Expired::default());
    liveness.heard(others[1], at(10_399));
    let silent = liveness.expire(false, at(10_400)).silent;
    assert_eq!(silent, [others[0], others[2]]);
    assert!(!liveness.has_no_say(at(10_400)));
}

/// Rule 26: two that fall silent together say something about us, one of two nothing.
#[test]
fn who_hears_nobody_is_deaf_until_it_is_alone() {
    let (mut liveness, others) = in_company(2);
    for seat in &others {
        liveness.ask(*seat, at(100));
    }
    let expired = liveness.expire(false, at(150));
    assert!(expired.deaf && expired.silent.is_empty());
    liveness.doubt_all(Doubt::deafness(at(150)), at(150));
    assert!(liveness.is_deaf());
    assert_eq!(liveness.expire(false, at(10_149)), Expired::default());
    assert_eq!(liveness.expire(false, at(10_150)).silent, others);
    assert!(!liveness.is_deaf() && !liveness.is_in_doubt());

    let (mut liveness, others) = in_company(1);
    liveness.ask(others[0], at(100));
    assert_eq!(liveness.expire(false, at(150)).silent, others);
}

/// One that falls silent while others are heard is silent, and nothing waits.
#[test]
fn a_member_that_dies_is_silent_as_soon_as_ever() {
    let (mut liveness, others) = in_company(3);
    liveness.ask(others[0], at(100));
    liveness.heard(others[1], at(120));
    assert_eq!(liveness.expire(false, at(150)).silent, [others[0]]);
    assert!(!liveness.is_in_doubt());
}

/// The last of several that die together need not wait: their machines say that nobody listens.
#[test]
fn whose_port_is_closed_is_silent_whatever_befell_us() {
    let (mut liveness, others) = in_company(2);
    for seat in &others {
        liveness.ask(*seat, at(100));
    }
    assert!(liveness.expire(false, at(150)).deaf);
    liveness.doubt_all(Doubt::deafness(at(150)), at(150));
    assert_eq!(liveness.refused(others[0].member, at(200)), [others[0]]);
    assert!(liveness.is_silent(others[0]) && liveness.is_doubted(others[1]));
    assert_eq!(liveness.refused(others[1].member, at(201)), [others[1]]);
    assert!(!liveness.is_in_doubt());
    assert_eq!(liveness.expire(false, at(400)), Expired::default());
    assert!(liveness.heard(others[0], at(500)).was_silent);
}

/// Rule 26: a short standstill leaves nothing known of those that were heard before it; who was
/// silent by then is so still, and a dead member is not found anew at each stall.
#[test]
fn a_short_standstill_makes_nobody_speak_who_was_silent() {
    let (mut liveness, others) = in_company(3);
    liveness.ask(others[0], at(100));
    liveness.heard(others[1], at(120));
    assert_eq!(liveness.expire(false, at(150)).silent, [others[0]]);
    let doubt = Doubt::standstill(MS * 300, at(500));
    liveness.doubt_all(doubt, at(500));
    assert!(liveness.is_silent(others[0]) && !liveness.is_doubted(others[0]));
    assert!(liveness.is_doubted(others[1]) && liveness.is_doubted(others[2]));
    assert!(liveness.has_no_say(at(500)));
}
