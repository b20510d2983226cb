//! Admin requests and responses between members, compared with those of earlier releases.

use super::{Question, Reply};
use crate::compat::files::{RELEASES, read};
use crate::compat::json::assert_round_trip;

#[test]
fn admin_requests_round_trip() {
    for release in RELEASES {
        let name = format!("{release}/members/admin-requests.jsonl");
        assert_round_trip::<Question>(&name, &read(&name));
    }
}

#[test]
fn admin_responses_round_trip() {
    for release in RELEASES {
        let name = format!("{release}/members/admin-responses.jsonl");
        assert_round_trip::<Reply>(&name, &read(&name));
    }
}
