//! PKI directories written by earlier releases, read at a time when their certificates were valid.

use std::fs;
use std::path::Path;

use callring_runtime::pki::{self, rotation::Rotation, tokens};
use data_encoding::HEXLOWER;
use serde_json::json;

use super::files::{PKI_RELEASES, TempCopy, read, valid_time};
use super::json::{assert_contains, assert_round_trip, lines};

/// Loads a node's identity and compares it with the files.
fn assert_loads(dir: &Path, name: &str) {
    let identity = pki::load(dir, name, valid_time()).unwrap();
    let file = |name: &str| fs::read(dir.join(name)).unwrap();
    assert_eq!(identity.warnings, [""; 0]);
    assert_eq!(identity.pki.ca_pem, file("ca.pem"));
    assert_eq!(identity.pki.cert_pem, file(&format!("{name}.pem")));
    assert_eq!(identity.pki.key_pem, file(&format!("{name}.key")));
    // postcard, so that the comparison does not depend on field names.
    let loaded = HEXLOWER.encode(&postcard::to_vec(&identity.secrets).unwrap());
    let text = String::from_utf8(file("cluster.key")).unwrap();
    let is_secret = |word: &&str| word.len() >= 32 && HEXLOWER.decode(word.as_bytes()).is_ok();
    let secrets: Vec<&str> = text.split('"').filter(is_secret).collect();
    assert!(secrets.len() >= 4, "{text}");
    for secret in secrets {
        assert!(loaded.contains(secret), "{secret} was not loaded");
    }
}

#[test]
fn released_directories_load_whole() {
    for (dir, name) in [
        ("caf3a55/pki", "sip-1"),
        ("3bb3eee/pki/issuer", "sip-1"),
        ("3bb3eee/pki/joined", "sip-2"),
        ("3bb3eee/pki/rotating", "sip-1"),
        ("237f7e7f/pki/issuer", "sip-1"),
        ("237f7e7f/pki/joined", "sip-2"),
        ("237f7e7f/pki/rotating", "sip-1"),
    ] {
        assert_loads(&TempCopy::of(dir).0, name);
    }
}

#[test]
fn released_authorities_issue_certificates() {
    for dir in ["caf3a55/pki", "3bb3eee/pki/issuer", "237f7e7f/pki/issuer"] {
        let dir = TempCopy::of(dir);
        pki::issue(&dir.0, "sip-9", &[], valid_time()).unwrap();
        assert_loads(&dir.0, "sip-9");
    }
}

#[test]
fn revoked_certificate_stays_revoked() {
    for release in PKI_RELEASES {
        let copy = TempCopy::of(&format!("{release}/pki"));
        for member in ["issuer", "joined"] {
            let dir = copy.0.join(member);
            for file in ["sip-3.pem", "sip-3.key"] {
                fs::copy(copy.0.join("revoked").join(file), dir.join(file)).unwrap();
            }
            let error = pki::load(&dir, "sip-3", valid_time()).unwrap_err();
            assert_eq!(error.path, dir.join("revoked"), "{error}");
        }
    }
}

#[test]
fn join_tokens_load_whole() {
    for release in PKI_RELEASES {
        let dir = TempCopy::of(&format!("{release}/pki/issuer"));
        let issuer = ("sip-1".to_owned(), "127.48.0.1:7060".to_owned());
        assert_eq!(tokens::open(&dir.0).unwrap(), Some(issuer));
        let listed = tokens::list(&dir.0, valid_time());
        assert_eq!(listed.len(), 2);
        for token in listed {
            let name = format!("{release}/pki/issuer/tokens/{}.json", token.id);
            assert_contains(&name, &lines(&read(&name))[0], &json!(token));
        }
    }
}

#[test]
fn rotation_file_loads_whole() {
    for release in PKI_RELEASES {
        let dir = TempCopy::of(&format!("{release}/pki/rotating"));
        let name = &format!("{release}/pki/rotating/rotation");
        assert_contains(name, &lines(&read(name))[0], &json!(Rotation::read(&dir.0)));
    }
    let name = "3bb3eee/pki/rotation-stages.jsonl";
    assert_round_trip::<Rotation>(name, &read(name));
}
