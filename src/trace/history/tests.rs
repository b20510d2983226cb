//! Tests the history through its handle, with files in a temporary directory.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;

use callring_proto::app::Reason;
use callring_proto::base::ids::CallId;
use callring_proto::io::CallEvent;
use callring_runtime::quality::{LegQuality, Tenths};

use super::*;
use crate::tools::cluster::TempDir;
use crate::trace::search::Cursor;
use crate::trace::{End, EntryKind, now_us};

const SECOND_US: u64 = 1_000_000;

fn config(dir: &TempDir) -> HistoryConfig {
    HistoryConfig {
        directory: Some(dir.path().join("history")),
        kept_for: Duration::from_hours(1),
        file_bytes: 1 << 32,
        memory_bytes: 1 << 20,
    }
}

/// Returns an entry of the call with this number, which is also its time in seconds.
fn entry(number: u64, what: EntryKind) -> Entry {
    Entry {
        at_us: number * SECOND_US,
        member: "n1".into(),
        boot: 1,
        serial: number,
        key: CallId {
            position: number.wrapping_mul(0x9e37_79b9_7f4a_7c15),
            nonce: 99,
        },
        what,
    }
}

fn end(number: u64, change: impl FnOnce(&mut End)) -> Entry {
    let mut end = End {
        call_id: format!("{number}@192.0.2.1"),
        parties: [
            format!("sip:030{}@example.com", 5_550_000 + number),
            "sip:desk@example.com".to_owned(),
        ],
        duration_ms: 500,
        reason: Some(Reason::Hangup),
        ..End::default()
    };
    change(&mut end);
    entry(number, EntryKind::End(Box::new(end)))
}

fn answered(number: u64) -> Entry {
    entry(number, EntryKind::Event(Box::new(CallEvent::Answered)))
}

/// Returns the numbers of the calls that match.
async fn found(history: &History, change: impl FnOnce(&mut CallSearch)) -> Vec<u64> {
    let mut search = CallSearch {
        limit: 100,
        ..CallSearch::default()
    };
    change(&mut search);
    let ends = history.search(search).await.unwrap();
    ends.iter().map(|end| end.serial).collect()
}

/// Stops a history, and waits until its thread has closed the files.
async fn stop(history: History) {
    history.flush().await.unwrap();
    let shared = Arc::downgrade(&history.shared);
    drop(history);
    while shared.strong_count() > 0 {
        tokio::task::yield_now().await;
    }
}

#[tokio::test]
async fn each_criterion_selects_its_calls_after_a_restart() {
    let dir = TempDir::new().unwrap();
    let history = History::start(config(&dir)).unwrap();
    let mut bad_leg = LegQuality::default();
    bad_leg.sent.mos = Some(Tenths(26));
    history.add(answered(1));
    history.add(end(1, |end| end.quality = vec![bad_leg]));
    history.add(end(2, |end| end.reason = Some(Reason::NoRoute)));
    history.add(end(3, |end| end.source_peer = Some("carrier".into())));
    history.add(end(4, |end| end.source_peer = Some("carrier2".into())));
    history.add(end(5, |end| end.method = Some("REGISTER".into())));
    history.add(end(9, |end| end.duration_ms = 7_500));
    history.add(answered(10));
    stop(history).await;

    let history = &History::start(config(&dir)).unwrap();
    assert_eq!(found(history, |_| ()).await, [9, 4, 3, 2, 1]);
    let during_third = |search: &mut CallSearch| {
        search.since_us = Some(3 * SECOND_US - 1);
        search.until_us = Some(3 * SECOND_US);
    };
    assert_eq!(found(history, during_third).await, [9, 3]);
    let number = |text: &'static str| |search: &mut CallSearch| search.number = Some(text.into());
    assert_eq!(found(history, number("+49 30 555 0002")).await, [2]);
    assert_eq!(found(history, number("+49 40 555 0002")).await, [0; 0]);
    assert_eq!(found(history, number("0005@exa")).await, [5]);
    let peer = |search: &mut CallSearch| search.peer = Some("carrier".into());
    assert_eq!(found(history, peer).await, [3]);
    let reason = |search: &mut CallSearch| search.reason = Some(Reason::NoRoute);
    assert_eq!(found(history, reason).await, [2]);
    assert_eq!(found(history, |all| all.failures_only = true).await, [2]);
    let bad = |search: &mut CallSearch| search.mos_below = Some(Tenths(35));
    assert_eq!(found(history, bad).await, [1]);
    let next_page = |search: &mut CallSearch| {
        search.before = Some(Cursor::of(&end(4, |_| ())));
        search.limit = 2;
    };
    assert_eq!(found(history, next_page).await, [3, 2]);

    let positions = vec![answered(1).key.position, answered(10).key.position];
    let entries = history.entries(positions).await.unwrap();
    assert_eq!(entries[1..], [answered(1), answered(10)]);
    let hour_us = 3_600 * SECOND_US;
    let activity = history.activity(0, now_us() + hour_us).await.unwrap();
    let expected = Bucket {
        at_us: 0,
        calls: 5,
        failures: 1,
        scored: 1,
        mos_tenths: 26,
    };
    assert_eq!(activity, [expected]);

    for file in fs::read_dir(dir.path().join("history")).unwrap() {
        let mode = file.unwrap().metadata().unwrap().permissions().mode();
        assert_eq!(mode & 0o777, 0o600);
    }
}

#[tokio::test]
async fn oldest_calls_are_deleted_by_size_and_by_age() {
    let dir = TempDir::new().unwrap();
    let small = HistoryConfig {
        file_bytes: 1 << 19,
        ..config(&dir)
    };
    let history = History::start(small.clone()).unwrap();
    history.add(end(2_000, |end| end.method = Some("INVITE".into())));
    (1..2_000).for_each(|number| history.add(end(number, |_| ())));

    assert_eq!(found(&history, |all| all.limit = 1).await, [1_999, 2_000]);
    let oldest = |search: &mut CallSearch| search.until_us = Some(500 * SECOND_US);
    assert_eq!(found(&history, oldest).await, [0; 0]);
    assert!(history.stats().bytes <= small.file_bytes);

    history.configure(HistoryConfig {
        kept_for: Duration::ZERO,
        ..small
    });
    assert_eq!(found(&history, |_| ()).await, [0; 0]);
}

#[tokio::test]
async fn damaged_file_is_set_aside() {
    // SQLite notices damage to the first page when it opens the file, and other damage later.
    for intact_bytes in [0, 4_096] {
        let dir = TempDir::new().unwrap();
        let history = History::start(config(&dir)).unwrap();
        history.add(end(1, |_| ()));
        stop(history).await;
        let file = dir.path().join("history/calls.sqlite");
        let mut bytes = fs::read(&file).unwrap();
        bytes[intact_bytes..].fill(0xff);
        fs::write(&file, bytes).unwrap();

        let history = History::start(config(&dir)).unwrap();
        history.add(end(2, |_| ()));
        assert_eq!(found(&history, |_| ()).await, [2]);
        assert!(file.with_extension("damaged").exists());
        assert_eq!(history.stats().problem, None);
    }
}

#[tokio::test]
async fn file_of_another_node_is_left_alone() {
    let dir = TempDir::new().unwrap();
    let first = History::start(config(&dir)).unwrap();
    first.flush().await.unwrap();
    let second = History::start(config(&dir)).unwrap();

    second.add(end(1, |_| ()));
    assert_eq!(found(&second, |_| ()).await, [1]);
    assert_eq!(found(&first, |_| ()).await, [0; 0]);
    assert!(second.stats().problem.unwrap().contains("locked"));
}

#[tokio::test]
async fn entries_are_dropped_and_counted_while_the_disk_hangs() {
    let dir = TempDir::new().unwrap();
    let history = History::start(config(&dir)).unwrap();
    let (_resume, hang) = mpsc::channel::<()>();
    history.send(Request::Run(Box::new(move |_| {
        let _ = hang.recv();
    })));

    (0..QUEUE_MAX + 3).for_each(|_| history.add(answered(1)));
    let stats = history.stats();
    assert_eq!(stats.dropped, 3);
    assert!(stats.problem.unwrap().contains("too slow"));
    locked(&history.shared.queue).clear();
}
