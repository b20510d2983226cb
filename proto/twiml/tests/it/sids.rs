//! The SIDs of legs and of their recordings.

use std::collections::BTreeSet;

use callring_twiml::{
    EARLY_LEGS_MAX, RecordingName, Track, call_sid, is_sid, late_leg_number, recorded_leg_numbers,
    recording_sid,
};

const KEY: &str = "dbe170fce748c57e3e0bee1bbd0c524c";

#[test]
fn early_legs_keep_the_sids_of_earlier_releases() {
    assert_eq!(call_sid(KEY, 0), "CAdbe170fce748c57e3e0bee1bbd0c524c");
    assert_eq!(call_sid(KEY, 63), "CAdbe170fce748c57e3e0bee1bbd0c5273");
}

#[test]
fn each_leg_has_its_own_sid_from_which_it_can_be_found() {
    let mut sids = BTreeSet::new();
    for leg in 0..=u16::MAX {
        let sid = call_sid(KEY, leg);
        assert!(is_sid(&sid, "CA"));
        assert_eq!(late_leg_number(&sid), (leg > EARLY_LEGS_MAX).then_some(leg));

        let recording = recording_sid(&sid, 1);
        assert!(is_sid(&recording, "RE"));
        assert!(recorded_leg_numbers(&recording).any(|number| number == leg));
        assert!(sids.insert(sid));
    }
}

#[test]
fn recording_of_any_leg_has_a_valid_name() {
    for leg in [0, 999, 1_000, u16::MAX] {
        let name = RecordingName {
            sid: recording_sid(&call_sid(KEY, leg), 1),
            leg,
            source: "StartCallRecordingAPI".to_owned(),
            track: Track::Outbound,
        };
        assert!(name.to_string().len() <= 64, "{name}");
        assert_eq!(RecordingName::parse(&name.to_string()), Some(name));
    }
}
