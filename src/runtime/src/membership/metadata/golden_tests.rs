//! Gossip keys and values, compared with those of the last release.

use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject as _;
use serde_json::{Value, from_value, json};

use super::{
    Keys, NONCE_EPOCH_KEY, PEER_KEY_PREFIX, SIGNATURE_KEY, Signer, decode_metadata,
    encode_metadata, peer_gossip, proof,
};
use crate::golden_tests::files;
use crate::golden_tests::json::{assert_contains, lines};
use crate::pki::is_signed;

/// Every value is compared, because `read` replaces one that it cannot parse with the default.
#[test]
fn metadata_round_trips() {
    let name = "members/gossip.jsonl";
    for mut golden in lines(&files::read_interface(name)) {
        let metadata = decode_metadata(|key| golden.get(key)?.as_str()).expect(name);
        let mut written = json!(Keys::from_iter(encode_metadata(&metadata)));
        // This value is JSON itself, and may gain fields.
        for keys in [&mut golden, &mut written] {
            if let Some(value) = keys.get_mut("night") {
                *value = serde_json::from_str(value.as_str().unwrap()).unwrap();
            }
        }
        assert_contains(name, &golden, &written);
    }
}

fn signed() -> Value {
    lines(&files::read_interface("members/gossip-signed.jsonl")).remove(0)
}

#[test]
fn peer_and_era_keys_are_unchanged() {
    assert_eq!(
        [NONCE_EPOCH_KEY, PEER_KEY_PREFIX, SIGNATURE_KEY],
        ["era", "peer.", "proof"]
    );
    let keys: Keys = from_value(signed()["keys"].take()).unwrap();
    for (_, value) in keys
        .iter()
        .filter(|(key, _)| key.starts_with(PEER_KEY_PREFIX))
    {
        assert_eq!(peer_gossip::write(&peer_gossip::read(value)), *value);
    }
}

/// A member ignores metadata whose signature it cannot verify.
#[test]
fn signature_covers_the_released_bytes() {
    let mut golden = signed();
    let signer = Signer::new(files::read("3bb3eee/pki/issuer/sip-1.key").as_bytes()).unwrap();
    let incarnation = from_value(golden["incarnation"].take()).unwrap();
    let keys = from_value(golden["keys"].take()).unwrap();
    let serial = golden["serial"].as_u64().unwrap();
    let value = proof(&signer, incarnation, serial, &keys);
    let signature = value.strip_prefix(&format!("{serial} ")).unwrap();
    let pem = files::read("3bb3eee/pki/issuer/sip-1.pem");
    let certificate = CertificateDer::from_pem_slice(pem.as_bytes()).unwrap();
    let bytes: Vec<u8> = from_value(golden["signed_bytes"].take()).unwrap();
    assert!(is_signed(&certificate, &bytes, signature));
}
