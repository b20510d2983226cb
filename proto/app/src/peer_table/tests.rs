//! Tests of the limits and the address health of peers.

use callring_base::peer::merge_reports;

use super::call_rate::{SECOND, fair_share};
use super::*;

const START: Instant = Instant::START;

fn new_table(max_calls: Option<u32>, max_cps: Option<u32>) -> PeerTable {
    PeerTable::new(vec![PeerRules {
        name: "trunk".to_owned(),
        max_calls,
        max_cps,
        ..PeerRules::default()
    }])
}

#[test]
fn newly_overloaded_server_is_reported_at_once() {
    let (mut table, now) = (PeerTable::new(Vec::new()), Instant::START);
    for port in [5060, 5080] {
        table.set_overloaded(SocketAddr::from(([192, 0, 2, 1], port)), SECOND, now);
        assert!(table.take_due_report(now).is_some());
    }
}

#[test]
fn rate_share_is_max_min_fair() {
    for (limit, rates, expected) in [
        (10, &[][..], (10, 1)),
        (10, &[2], (8, 1)),
        (10, &[9], (10, 2)),
        (10, &[20, 20], (10, 3)),
        (10, &[1, 50], (9, 2)),
        (1, &[1, 1], (1, 3)),
        (u32::MAX, &[u32::MAX], (u32::MAX, 2)),
    ] {
        let share = fair_share(limit, rates);
        assert_eq!((share.calls, share.seconds), expected, "{limit} {rates:?}");
    }
}

/// Delivers each shard's latest report to all other shards.
fn exchange(shards: &mut [PeerTable], reports: &mut [PeerReportMap], now: Instant) {
    for (table, latest) in shards.iter_mut().zip(reports.iter_mut()) {
        if let Some(report) = table.take_due_report(now) {
            *latest = report;
        }
    }
    for (at, table) in shards.iter_mut().enumerate() {
        let others = reports.iter().enumerate().filter(|(other, _)| *other != at);
        table.on_reports(&merge_reports(others.map(|(_, report)| report)));
    }
}

/// Three shards receive calls at the given rates and exchange reports every 500 ms. The test
/// counts the calls admitted in the last eight of ten seconds.
#[test]
fn max_cps_is_shared_between_shards() {
    for (limit, offered, expected) in [
        (30, [60, 60, 60], 30),
        (30, [100, 0, 0], 30),
        (30, [5, 100, 0], 30),
        (30, [5, 5, 5], 15),
        (1, [20, 20, 20], 1),
        (2, [10, 0, 10], 2),
    ] {
        let mut shards = vec![new_table(None, Some(limit)); 3];
        let mut reports = vec![PeerReportMap::default(); 3];
        let mut admitted = 0_u32;
        for ms in 0..10_000_u32 {
            let now = START + Duration::from_millis(ms.into());
            if ms % 500 == 0 {
                exchange(&mut shards, &mut reports, now);
            }
            for (table, rate) in shards.iter_mut().zip(offered) {
                if rate == 0 || ms % (1_000 / rate) != 0 {
                    continue;
                }
                let allowed = table.check_limits("trunk", 0, now).is_ok();
                table.wanted("trunk", allowed, now);
                admitted += u32::from(allowed && ms >= 2_000);
            }
        }
        let (least, max) = (expected * 8 * 9 / 10, expected * 8 + expected / 5 + 1);
        let is_expected = (least..=max).contains(&admitted);
        assert!(is_expected, "{limit} {offered:?}: {admitted}");
    }
}

#[test]
fn remote_calls_count_until_next_report() {
    let mut shards = vec![new_table(Some(3), None); 2];
    let mut reports = vec![PeerReportMap::default(); 2];
    let full = Err(PeerLimitExceeded::Calls);
    shards[0].begin("trunk", START);
    shards[0].begin("trunk", START);
    exchange(&mut shards, &mut reports, START);
    assert_eq!(shards[1].check_limits("trunk", 0, START), Ok(()));
    // Both legs count if a call is routed back to its own trunk.
    assert_eq!(shards[1].check_limits("trunk", 1, START), full);
    assert_eq!(shards[1].check_limits("another", 1, START), Ok(()));
    shards[1].begin("trunk", START);
    assert_eq!(shards[1].check_limits("trunk", 0, START), full);
    shards[0].end("trunk", START);
    let later = START + REPORT_INTERVAL;
    exchange(&mut shards, &mut reports, later);
    assert_eq!(shards[1].check_limits("trunk", 0, later), Ok(()));
    // The calls of a member that has gone stop counting.
    shards[1].begin("trunk", later);
    assert_eq!(shards[1].check_limits("trunk", 0, later), full);
    shards[1].on_reports(&PeerReportMap::default());
    assert_eq!(shards[1].check_limits("trunk", 0, later), Ok(()));
}

#[test]
fn changes_are_reported_at_limited_rate() {
    let mut table = new_table(None, Some(9));
    assert_eq!(table.next_deadline(), None);
    table.wanted("trunk", true, START);
    table.begin("trunk", START);
    let report = table.take_due_report(START).unwrap();
    assert_eq!(report.peers["trunk"].calls, 1);
    assert_eq!(report.peers["trunk"].rates, [1]);
    table.end("trunk", START);
    assert_eq!(table.take_due_report(START), None, "too soon");
    let next = table.next_deadline().unwrap();
    assert_eq!(next, START + REPORT_INTERVAL);
    assert_eq!(table.take_due_report(next).unwrap().peers["trunk"].calls, 0);
    // The rate decays to zero, and then the reports stop.
    let mut last = table.last_report.clone();
    let mut polls = 0;
    while let Some(at) = table.next_deadline() {
        polls += 1;
        assert!(polls < 10, "the reports never stop");
        last = table.take_due_report(at).unwrap_or(last);
    }
    assert_eq!(last.peers["trunk"].rates, [0; 0]);
}

/// An address is up if any pinger reports it up.
#[test]
fn pinging_shard_decides_address_health() {
    let [one, two]: [SocketAddr; 2] =
        ["192.0.2.1:5060", "192.0.2.2:5060"].map(|a| a.parse().unwrap());
    let report = |down: Option<&[SocketAddr]>| {
        let report = PeerReport {
            down: down.map(<[_]>::to_vec),
            ..PeerReport::default()
        };
        PeerReportMap {
            peers: [("trunk".to_owned(), report)].into(),
            ..PeerReportMap::default()
        }
    };
    let mut table = new_table(None, None);
    let mut receive = |parts: &[PeerReportMap]| {
        table.on_reports(&merge_reports(parts));
        [one, two].map(|address| table.is_down(address))
    };
    assert_eq!(
        receive(&[report(None), report(Some(&[one]))]),
        [true, false]
    );
    assert_eq!(receive(&[report(None)]), [true, false], "health is kept");
    let both = [report(Some(&[one, two])), report(Some(&[two]))];
    assert_eq!(receive(&both), [false, true]);
    table.set_asks(0, true, START);
    table.on_reports(&merge_reports(&[report(Some(&[one]))]));
    assert!(table.is_down(two) && !table.is_down(one), "own pings");
    table.set_down(0, two, false, START);
    assert!(!table.is_down(two));
    table.set_asks(0, false, START);
    assert!(table.is_down(one), "remote reports apply again");
}
