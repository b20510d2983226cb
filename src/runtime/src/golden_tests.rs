//! Helpers for the unit tests that compare private types with `tests/golden`, and the PKI tests
//! that need crate-private functions.

#[path = "../../../tests/it/compat/files.rs"]
pub(crate) mod files;
#[path = "../../../tests/it/compat/json.rs"]
pub(crate) mod json;

use std::fs;

use self::files::{PKI_RELEASES, TempCopy, read, valid_time};
use self::json::assert_round_trip;
use crate::pki::rotation::Rotation;
use crate::pki::tokens::{JoinRequest, Token};
use crate::pki::{self, Authority, CredentialBundle};

#[test]
fn join_messages_round_trip() {
    let name = "237f7e7f/members/join-requests.jsonl";
    assert_round_trip::<JoinRequest>(name, &read(name));
    let name = "237f7e7f/members/join-responses.jsonl";
    assert_round_trip::<CredentialBundle>(name, &read(name));
}

#[test]
fn released_token_admits_a_node() {
    for release in PKI_RELEASES {
        let copy = TempCopy::of(&format!("{release}/pki"));
        let (issuer, new) = (copy.0.join("issuer"), copy.0.join("new"));
        let token: Token = read(&format!("{release}/pki/token")).parse().unwrap();
        let request = token.join_request(&new, "sip-4").unwrap();
        let from = [192, 0, 2, 4].into();
        let authority = Authority::read(&issuer).unwrap();
        let response = authority
            .admit(&request, from, false, valid_time())
            .unwrap();
        response.write_files(&new, "sip-4").unwrap();
        let secrets = |dir, name| pki::load(dir, name, valid_time()).unwrap().secrets;
        assert_eq!(secrets(&new, "sip-4"), secrets(&issuer, "sip-1"));
    }
}

#[test]
fn released_rotation_completes() {
    for release in PKI_RELEASES {
        let dir = TempCopy::of(&format!("{release}/pki/rotating"));
        for _ in 0..3 {
            let rotation = Rotation::read(&dir.0).unwrap();
            rotation.advance(&dir.0, valid_time()).unwrap();
        }
        assert_eq!(Rotation::read(&dir.0), None);
        let file = |name| fs::read_to_string(dir.0.join(name)).unwrap();
        assert_eq!(
            file("ca.key"),
            read(&format!("{release}/pki/rotating/ca.key.next"))
        );
        assert_eq!(file("ca.pem").matches("BEGIN CERTIFICATE").count(), 1);
        assert!(file("cluster.key").contains("current = 2"));
    }
}
