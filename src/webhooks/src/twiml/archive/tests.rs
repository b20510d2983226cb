//! An archive in a directory.

use std::fs;
use std::path::PathBuf;

use callring_proto::base::ids::MemberId;
use callring_proto::cluster::view::{MemberInfo, Metadata};
use callring_runtime::http::Client;
use callring_runtime::service_errors::ServiceKind;
use callring_runtime::tasks::Tasks;
use callring_twiml::{Track, date, recording_sid};
use serde_json::json;

use super::super::storage::config::StorageConfig;
use super::*;
use crate::audio::mixdown::Mixdown;
use crate::audio::pcm::wav;

const CALL: &str = "CA00000000000000000000000000000001";

struct SharedDirectory(PathBuf);

impl SharedDirectory {
    fn new(name: &str) -> Self {
        let path = std::env::temp_dir().join(format!("callring-{name}-{}", std::process::id()));
        fs::create_dir_all(&path).unwrap();
        Self(path)
    }

    fn archive(&self, account_sid: &str) -> Arc<Archive> {
        let config = StorageConfig::Directory(self.0.clone());
        let storage = Storage::new(&config, Client::new(false), ServiceErrors::default()).unwrap();
        let service = Service::new(ServiceKind::Recording, &"shop");
        Archive::new(storage, account_sid, Tasks::new().errors().clone(), service)
    }
}

impl Drop for SharedDirectory {
    fn drop(&mut self) {
        drop(fs::remove_dir_all(&self.0));
    }
}

fn call(account_sid: &str, number: u64, from: &str) -> Value {
    let own = json!({
        "sid": format!("CA{number:032x}"), "parent_call_sid": null, "from": from, "to": "+4930",
        "direction": "inbound", "status": "no-answer", "duration": "0",
        "date_created": date(number / 3 * 40_000_000), "end_time": date(number * 40_000_000),
        "answered_by": null, "caller_name": "Zoë_B. / A", "forwarded_from": null,
    });
    complete_resource(account_sid, own)
}

async fn put_part(archive: &Arc<Archive>, sid: &str, number: Option<u32>, samples: &[i16]) {
    let upload = Upload {
        sid,
        owner: CALL,
        source: "RecordVerb",
        track: Track::Both,
        number,
        audio: &Mixdown::of_samples(samples),
    };
    archive.put_recording(upload).await.unwrap();
}

async fn list(archive: &Archive, kind: Kind, after: Position, count: usize) -> Listing {
    let query = Query {
        kind,
        after,
        oldest: 0,
        count,
        filter: &Filter::default(),
    };
    archive.list(&query).await.unwrap()
}

async fn all(archive: &Archive, kind: Kind) -> Vec<Value> {
    let listing = list(archive, kind, Position::before(u64::MAX), 5_000).await;
    archive.resources_of(listing.entries).await.unwrap()
}

#[tokio::test(start_paused = true)]
async fn accounts_in_one_storage_stay_apart() {
    let directory = SharedDirectory::new("accounts");
    let (shop, clinic) = (directory.archive("AC1"), directory.archive("AC2"));
    let sid = &recording_sid(CALL, 7);
    put_part(&shop, sid, None, &[1]).await;
    shop.write_and_index(&call("AC1", 1, "+1")).await.unwrap();

    for (archive, is_own) in [(clinic, false), (shop, true)] {
        archive.migrate().await.unwrap();
        let has_access = [
            archive.resource(CALL).await.unwrap().is_some(),
            all(&archive, Kind::Call).await.len() == 1,
            all(&archive, Kind::Recording).await.len() == 1,
            archive.recordings_of(CALL).await.unwrap().len() == 1,
            archive.await_recording(sid).await.unwrap().is_some(),
            archive.audio(sid, Format::Wav).await.unwrap().is_some(),
            archive.delete_recording(sid).await.unwrap(),
        ];
        assert_eq!(has_access, [is_own; 7]);
        assert!(all(&archive, Kind::Recording).await.is_empty());
    }
}

#[tokio::test]
async fn recording_has_the_start_of_its_first_part() {
    let directory = SharedDirectory::new("start");
    let (archive, sid) = (directory.archive("AC1"), &recording_sid(CALL, 7));
    put_part(&archive, sid, Some(1), &[1]).await;

    // That part is given an earlier start, as if a long pause had followed it.
    let parts = directory.0.join("parts").join(sid);
    let mut files = parts.read_dir().unwrap().map(|file| file.unwrap().path());
    let start = files.find(|file| file.extension().unwrap() == "start");
    fs::rename(start.unwrap(), parts.join("5000.start")).unwrap();

    put_part(&archive, sid, None, &[2]).await;
    let stored = archive.resource(sid).await.unwrap().unwrap();
    assert_eq!(stored["start_time"], "Thu, 01 Jan 1970 00:00:05 +0000");
}

#[tokio::test]
async fn parts_become_one_file_that_is_listed_as_it_is_stored() {
    let directory = SharedDirectory::new("parts");
    let (archive, sid) = (directory.archive("AC1"), &recording_sid(CALL, 7));
    put_part(&archive, sid, Some(9), &[1, 2]).await;
    put_part(&archive, sid, Some(10), &[]).await;
    for _ in 0..2 {
        put_part(&archive, sid, None, &[3]).await;
    }

    assert_eq!(archive.wav(sid).await.unwrap().unwrap(), wav(&[1, 2, 3]));
    let stored = archive.resource(sid).await.unwrap().unwrap();
    assert_eq!(all(&archive, Kind::Recording).await, [stored]);
    assert_eq!(directory.0.join("parts").read_dir().unwrap().count(), 0);
}

#[tokio::test]
async fn pages_have_each_resource_once_and_newest_first() {
    let directory = SharedDirectory::new("pages");
    let archive = directory.archive("AC1");
    let long = format!("sip:{}@example.com", "a".repeat(200));
    let from = |number| if number % 4 == 0 { &*long } else { "+1" };
    let mut expected = Vec::from_iter((1..20).map(|number| call("AC1", number, from(number))));
    for (index, resource) in expected.iter().enumerate() {
        archive.storage.allow_nesting(index % 2 == 0);
        archive.write_and_index(resource).await.unwrap();
    }
    expected.sort_by_key(Position::of);

    let (mut listed, mut after) = (Vec::new(), Some(Position::before(u64::MAX)));
    while let Some(position) = after {
        let page = list(&archive, Kind::Call, position, 2).await;
        listed.extend(archive.resources_of(page.entries).await.unwrap());
        after = page.until;
        archive
            .write_and_index(&call("AC1", 99, "+2"))
            .await
            .unwrap();
    }
    assert_eq!(listed, expected);
}

#[tokio::test]
async fn filter_selects_the_same_by_key_as_by_resource() {
    let directory = SharedDirectory::new("filter");
    let archive = directory.archive("AC1");
    let long = format!("sip:{}@example.com", "a".repeat(200));
    let from = |number| ["+1", "+2", &*long][number as usize % 3];
    let mut calls = Vec::from_iter((1..30).map(|number| call("AC1", number, from(number))));
    for resource in &calls {
        archive.write_and_index(resource).await.unwrap();
    }
    calls.sort_by_key(Position::of);

    let mut filters = vec![Filter::default(); 5];
    filters[0].require_text("from", &["+2", &long]);
    filters[1].require_text("parent_call_sid", &[""]);
    filters[2].require_time("start_time", 0..=40_000);
    filters[3].require_time("date_created", 40_000..=80_000);
    filters[4].require_time("end_time", 400_000..=u64::MAX);
    filters[4].require_text("from", &["+1"]);

    for (filter, count) in filters.iter().zip([8, 0, 5, 6, 6]) {
        let query = Query {
            kind: Kind::Call,
            after: Position::before(u64::MAX),
            oldest: 0,
            count: 8,
            filter,
        };
        let entries = archive.list(&query).await.unwrap().entries;
        let listed = archive.resources_of(entries).await.unwrap();
        let expected = calls.iter().filter(|call| filter.allows(call)).take(8);
        assert_eq!(listed.len(), count, "{filter:?}");
        assert!(listed.iter().eq(expected), "{filter:?}");
    }
}

#[tokio::test]
async fn index_is_nested_only_while_no_member_runs_0_1_2() {
    let directory = SharedDirectory::new("nesting");
    let archive = directory.archive("AC1");
    let view_with = |version: &str, state| {
        let member = MemberInfo {
            id: MemberId::DARK,
            name: "other".into(),
            state,
            cluster_addr: ([10, 0, 0, 1], 7060).into(),
            meta: Metadata {
                version: version.into(),
                ..Metadata::default()
            },
            known: true,
        };
        View::new(1, MemberId::DARK, vec![member])
    };
    let is_flat = |call: &Value| directory.0.join(archive.index_key(call)).exists();

    let old = call("AC1", 1, "+1");
    for state in [MemberState::Alive, MemberState::Down] {
        archive.on_view(&view_with("0.1.2+237f7e7f", state));
        archive.write_and_index(&old).await.unwrap();
        assert_eq!(all(&archive, Kind::Call).await.len(), 1);
        assert!(is_flat(&old));
    }

    let new = call("AC1", 2, "+1");
    archive.on_view(&view_with("0.2.0", MemberState::Alive));
    archive.write_and_index(&new).await.unwrap();
    assert!(!is_flat(&new));
    while is_flat(&old) {
        assert_eq!(all(&archive, Kind::Call).await.len(), 2);
    }

    archive.delete(&old).await.unwrap();
    assert_eq!(all(&archive, Kind::Call).await, [new]);
}

#[tokio::test]
async fn resources_without_an_index_are_added_among_those_of_other_accounts() {
    let directory = SharedDirectory::new("migration");
    let calls = directory.0.join("calls");
    fs::create_dir(&calls).unwrap();
    let store = |account_sid, number| {
        let resource = call(account_sid, number, "+1").to_string();
        fs::write(calls.join(format!("CA{number:032x}.json")), resource).unwrap();
    };
    (0..997).for_each(|number| store("AC2", number));
    (997..1_004).for_each(|number| store("AC1", number));
    fs::write(calls.join("CA0-damaged.json"), "{").unwrap();

    let archive = directory.archive("AC1");
    archive.migrate().await.unwrap();
    assert_eq!(all(&archive, Kind::Call).await.len(), 7);

    // A member continues after the first 1,000 keys, where another has stopped.
    let last_mark = directory.0.join("index/AC1/progress/whole");
    assert_eq!(last_mark.metadata().unwrap().len(), 0);
    fs::remove_file(last_mark).unwrap();
    store("AC1", 6);
    store("AC1", 2_000);
    archive.migrate().await.unwrap();
    assert_eq!(all(&archive, Kind::Call).await.len(), 8);
}

#[tokio::test]
async fn ended_call_is_confirmed_only_once_it_is_stored() {
    let directory = SharedDirectory::new("ended");
    let archive = directory.archive("AC1");
    let obstacle = directory.0.join("calls");
    fs::write(&obstacle, "").unwrap();
    for number in 0..3 {
        assert!(archive.put_ended(call("AC1", number, "+1")).await.is_err());
    }

    fs::remove_file(obstacle).unwrap();
    for number in 0..3 {
        archive.put_ended(call("AC1", number, "+1")).await.unwrap();
    }
    assert_eq!(all(&archive, Kind::Call).await.len(), 3);
}
