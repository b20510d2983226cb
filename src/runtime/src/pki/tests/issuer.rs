//! Tests of the issuer's files without a node: join tokens, renewal, bundles and key rotation.

use super::super::rotation::Rotation;
use super::super::tokens::{self, Token};
use super::*;

fn token(dir: &Dir, uses: u32) -> Token {
    tokens::open(&dir.0).unwrap();
    let issuer = ("sip-1".to_owned(), "[fd00::1]:7060".to_owned());
    let made = Token::make(&dir.0, issuer, (Some(uses), DAY), SystemTime::now());
    made.unwrap().to_string().parse().unwrap()
}

/// Enrols node `name`, whose directory is `node_dir`, at a time `days` days from now.
fn join(dir: &Dir, token: &Token, node_dir: &Dir, name: &str, days: u32) -> Result<(), String> {
    let request = token
        .join_request(&node_dir.0, name)
        .map_err(|error| error.text)?;
    let (authority, then) = (Authority::read(&dir.0), SystemTime::now() + DAY * days);
    let bundle = authority
        .unwrap()
        .admit(&request, [10, 0, 0, 2].into(), false, then)?;
    bundle
        .write_files(&node_dir.0, name)
        .map_err(|error| error.text)
}

#[test]
fn token_enforces_its_use_count_and_expiry() {
    let (dir, new) = (Dir::with_cluster("token"), Dir::new("token-new"));
    let (one, other) = (token(&dir, 1), token(&dir, 9));
    let rejection = |token, name, days| join(&dir, token, &new, name, days).unwrap_err();
    assert!(rejection(&one, "sip-2", 2).contains("expired"));
    assert!(rejection(&one, "sip-1", 0).contains("already"));
    assert!(rejection(&one, "../ca", 0).contains("not a valid node name"));
    for _ in 0..2 {
        join(&dir, &one, &new, "sip-2", 0).unwrap();
    }
    assert_eq!(
        new.load("sip-2").unwrap().secrets,
        dir.load("sip-1").unwrap().secrets
    );
    assert!(!new.path(CA_KEY).exists() && !dir.path("sip-2.key").exists());
    assert!(rejection(&one, "sip-3", 0).contains("used up"));
    revoke(&dir.0, "sip-2", SystemTime::now()).unwrap();
    assert!(rejection(&other, "sip-2", 0).contains("this private key was revoked"));
    tokens::revoke(&dir.0, &other.id()).unwrap();
    assert!(rejection(&other, "sip-3", 0).contains("expired, revoked or unknown"));
}

#[test]
fn renewal_precedes_expiry_and_keeps_sans() {
    let dir = Dir::with_cluster("renewal");
    dir.issue("sip-2", &["sip.example.com", "10.0.0.2"])
        .unwrap();
    let (authority, now) = (Authority::read(&dir.0).unwrap(), SystemTime::now());
    assert_eq!(authority.certified_node_names(), ["sip-1", "sip-2"]);
    assert_eq!(authority.renew("sip-2", now + DAY * 400), Ok(false));
    assert_eq!(authority.renew("sip-2", now + DAY * 500), Ok(true));
    let later = now + DAY * 1_000;
    assert!(load(&dir.0, "sip-1", later).is_err() && load(&dir.0, "sip-2", later).is_ok());
    let [certificate, key] = ["sip-2.pem", "sip-2.key"].map(|file| dir.path(file));
    let hosts = ["sip-2", "sip.example.com", "10.0.0.2"];
    assert_eq!(
        check_sip_certificate(&certificate, &key, &hosts, later)
            .unwrap()
            .covered_hosts,
        hosts
    );
}

#[test]
fn member_installs_only_bundles_signed_by_its_ca() {
    let (dir, thief) = (
        Dir::with_cluster("parcel"),
        Dir::with_cluster("parcel-thief"),
    );
    let signed = |by: &Dir, boot| {
        let authority = Authority::read(&by.0).unwrap();
        let mut bundle = authority.bundle("sip-1").unwrap();
        authority.sign(&mut bundle, boot).unwrap();
        bundle
    };
    assert!(signed(&thief, 7).install(&dir.0, "sip-1", 7).is_err());
    assert!(signed(&dir, 6).install(&dir.0, "sip-1", 7).is_err());
    let altered = CredentialBundle {
        secrets: signed(&thief, 7).secrets,
        ..signed(&dir, 7)
    };
    assert!(altered.install(&dir.0, "sip-1", 7).is_err());
    signed(&dir, 7).install(&dir.0, "sip-1", 7).unwrap();
}

/// Members one stage apart must interoperate, and repeating a step after a crash must be harmless.
#[test]
fn adjacent_rotation_stages_are_compatible() {
    let dir = Dir::with_cluster("rotation");
    let first = dir.load("sip-1").unwrap();
    let compatible = |one: &Identity, other: &Identity| {
        let trial = Dir::new("rotation-trial");
        fs::create_dir(&trial.0).unwrap();
        for file in ["sip-1.key", CLUSTER_KEY] {
            fs::copy(dir.path(file), trial.path(file)).unwrap();
        }
        fs::write(trial.path(CA_PEM), &one.pki.ca_pem).unwrap();
        fs::write(trial.path("sip-1.pem"), &other.pki.cert_pem).unwrap();
        let opens = |seal: &secrets::SealKey| seal.key.into_array() == other.keys.current.key;
        [
            trial.load("sip-1").is_ok(),
            one.secrets.seals.iter().any(opens),
        ]
    };
    Rotation::request(&dir.0, [true; 3]).unwrap();
    assert!(Rotation::request(&dir.0, [true; 3]).is_err());
    let (mut before, now) = (first.clone(), SystemTime::now());
    while let Some(rotation) = Rotation::read(&dir.0) {
        rotation.write(&dir.0).unwrap();
        rotation.clone().advance(&dir.0, now).unwrap();
        rotation.write(&dir.0).unwrap();
        rotation.advance(&dir.0, now).unwrap();
        Authority::read(&dir.0)
            .unwrap()
            .renew("sip-1", now)
            .unwrap();
        let after = dir.load("sip-1").unwrap();
        assert_eq!(
            [compatible(&before, &after), compatible(&after, &before)],
            [[true; 2]; 2]
        );
        before = after;
    }
    assert_eq!(compatible(&before, &first), [false; 2]);
    assert_ne!(before.secrets.stateless, first.secrets.stateless);
    assert_eq!(before.secrets.position, first.secrets.position);
}

#[test]
fn node_with_the_same_key_is_admitted_again_with_a_new_token() {
    let dir = Dir::with_cluster("again");
    let (node, impostor) = (Dir::new("again-node"), Dir::new("again-impostor"));
    join(&dir, &token(&dir, 1), &node, "sip-2", 0).unwrap();

    let second = token(&dir, 1);
    let rejection = |node, name| join(&dir, &second, node, name, 0).unwrap_err();
    assert!(rejection(&impostor, "sip-2").contains("already exists"));
    join(&dir, &second, &node, "sip-2", 0).unwrap();
    assert!(rejection(&impostor, "sip-3").contains("used up"));
}

#[test]
fn files_are_sent_only_if_granted_and_requested() {
    let (dir, node) = (Dir::with_cluster("grant"), Dir::new("grant-node"));
    let (plain, granting) = (token(&dir, 1), token(&dir, 1));
    granting.grant_files(&dir.0, vec!["/a".into()]).unwrap();
    let count = |token: &Token, wants_files| {
        let mut request = token.join_request(&node.0, "sip-2").unwrap();
        request.wants_files = wants_files;
        request.granted_files(&dir.0).len()
    };

    assert_eq!(count(&granting, true), 1);
    assert_eq!(count(&granting, false), 0);
    assert_eq!(count(&plain, true), 0);
}

#[test]
fn address_is_added_once_to_a_certificate_without_one() {
    let dir = Dir::with_cluster("address");
    let authority = Authority::read(&dir.0).unwrap();
    let add = |last| authority.add_address("sip-1", [10, 0, 0, last].into(), SystemTime::now());

    assert_eq!(add(1), Ok(true));
    assert_eq!(add(2), Ok(false));
    dir.load("sip-1").unwrap();
}
