//! Tests of creating and loading a PKI directory, and of rejecting a damaged one.

use std::fs;
use std::time::{Duration, SystemTime};

use super::*;
use callring_testkit::text::{assert_contains, assert_ends_with, assert_starts_with};

mod issuer;

const DAY: Duration = Duration::from_secs(86_400);

/// A temporary directory that is removed on drop.
struct Dir(PathBuf);

impl Dir {
    fn new(test: &str) -> Self {
        let name = format!("callring-pki-{}-{test}", std::process::id());
        let path = std::env::temp_dir().join(name);
        let _ = fs::remove_dir_all(&path);
        Self(path)
    }

    fn with_cluster(test: &str) -> Self {
        let dir = Self::new(test);
        init(&dir.0, "lab", SystemTime::now()).unwrap();
        dir.issue("sip-1", &[]).unwrap();
        dir
    }

    fn issue(&self, name: &str, sans: &[&str]) -> Result<(), PkiError> {
        let sans: Vec<String> = sans.iter().map(ToString::to_string).collect();
        issue(&self.0, name, &sans, SystemTime::now())
    }

    fn load(&self, name: &str) -> Result<Identity, PkiError> {
        load(&self.0, name, SystemTime::now())
    }

    fn path(&self, file: &str) -> PathBuf {
        self.0.join(file)
    }

    fn chmod(&self, file: &str, mode: u32) {
        fs::set_permissions(self.path(file), fs::Permissions::from_mode(mode)).unwrap();
    }
}

impl Drop for Dir {
    fn drop(&mut self) {
        let _ = fs::remove_dir_all(&self.0);
    }
}

/// A group may read a file that root owns. Any wider access exposes the secret.
#[test]
fn secret_permissions_are_checked() {
    let (root, node) = (0, 999);
    for (owner, me, mode, open) in [
        (node, node, 0o600, false),
        (node, node, 0o640, true),
        (root, root, 0o640, true),
        (root, node, 0o440, false),
        (root, node, 0o460, true),
        (root, node, 0o444, true),
    ] {
        assert_eq!(is_exposed(owner, me, mode), open, "{owner} {mode:o}");
    }
}

#[test]
fn files_are_private_and_never_overwritten() {
    let dir = Dir::with_cluster("modes");
    assert_eq!(
        dir.0.metadata().unwrap().permissions().mode() & 0o777,
        0o700
    );
    let mut files: Vec<String> = Vec::new();
    for entry in fs::read_dir(&dir.0).unwrap() {
        let entry = entry.unwrap();
        let mode = entry.metadata().unwrap().permissions().mode() & 0o777;
        assert_eq!(mode, 0o600, "{:?}", entry.file_name());
        files.push(entry.file_name().into_string().unwrap());
    }
    files.sort();
    assert_eq!(
        files,
        ["ca.key", "ca.pem", "cluster.key", "sip-1.key", "sip-1.pem"]
    );

    let before = fs::read(dir.path(CA_KEY)).unwrap();
    let error = init(&dir.0, "lab", SystemTime::now()).unwrap_err();
    assert_eq!(error.text, "already exists and is never overwritten");
    assert_eq!(
        dir.issue("sip-1", &[]).unwrap_err().text,
        "already exists and is never overwritten"
    );
    assert_eq!(fs::read(dir.path(CA_KEY)).unwrap(), before);
}

/// The certificate passes TLS verification for the node's name and each extra name.
#[test]
fn chain_verifies_and_secrets_round_trip() {
    use rustls::pki_types::{CertificateDer, ServerName, UnixTime, pem::PemObject as _};
    let dir = Dir::with_cluster("chain");
    dir.issue("sip-2", &["sip.example.com", "10.0.0.2", "[::1]"])
        .unwrap();
    let identity = dir.load("sip-2").unwrap();
    assert_eq!(identity.warnings, [""; 0]);
    assert_eq!(identity.pki.cluster_id, identity.secrets.id_hex());
    let ca = CertificateDer::from_pem_slice(&identity.pki.ca_pem).unwrap();
    let leaf = CertificateDer::from_pem_slice(&identity.pki.cert_pem).unwrap();
    let anchor = [webpki::anchor_from_trusted_cert(&ca).unwrap()];
    let leaf = webpki::EndEntityCert::try_from(&leaf).unwrap();
    for usage in [
        webpki::KeyUsage::server_auth(),
        webpki::KeyUsage::client_auth(),
    ] {
        leaf.verify_for_usage(
            &[webpki::ring::ECDSA_P256_SHA256],
            &anchor,
            &[],
            UnixTime::now(),
            usage,
            None,
            None,
        )
        .unwrap();
    }
    for name in ["sip-2", "sip.example.com", "10.0.0.2", "::1"] {
        let name = ServerName::try_from(name).unwrap();
        leaf.verify_is_valid_for_subject_name(&name).unwrap();
    }
    assert_eq!(leaf.valid_dns_names().next(), Some("sip-2"));

    let text = identity.secrets.to_toml();
    assert!(ClusterSecrets::from_toml(&text).unwrap() == identity.secrets);
    assert_eq!(fs::read_to_string(dir.path(CLUSTER_KEY)).unwrap(), text);
    assert!(dir.load("sip-1").unwrap().secrets == identity.secrets);
    let keys = &identity.keys;
    assert_eq!((keys.current.id, &keys.previous), (1, &None));
    assert_eq!(keys.position_secret, identity.secrets.position.into_array());
    let debug_output = format!("{:?}", identity.secrets);
    assert_eq!(debug_output, "ClusterSecrets { cluster: \"lab\", .. }");
}

type Damage = fn(&Dir);
/// Each case has the damage, the file that the error names and the start of its text.
const DAMAGES: [(Damage, &str, &str); 11] = [
    (
        |dir| fs::remove_file(dir.path("sip-1.pem")).unwrap(),
        "sip-1.pem",
        "is missing; create it with `callring pki issue",
    ),
    (
        |dir| fs::remove_file(dir.path(CLUSTER_KEY)).unwrap(),
        CLUSTER_KEY,
        "is missing; copy it from",
    ),
    (
        |dir| dir.chmod("sip-1.key", 0o640),
        "sip-1.key",
        "is a secret that other users can read (mode 0640); run chmod 600",
    ),
    (
        |dir| dir.chmod(CLUSTER_KEY, 0o604),
        CLUSTER_KEY,
        "is a secret that other users can read (mode 0604)",
    ),
    (
        |dir| fs::write(dir.path("sip-1.pem"), "x").unwrap(),
        "sip-1.pem",
        "is not a PEM certificate",
    ),
    (
        |dir| fs::write(dir.path("sip-1.key"), "x").unwrap(),
        "sip-1.key",
        "is not a PEM private key",
    ),
    (
        |dir| {
            dir.issue("sip-2", &[]).unwrap();
            fs::rename(dir.path("sip-2.pem"), dir.path("sip-1.pem")).unwrap();
        },
        "sip-1.pem",
        "is the certificate of node \"sip-2\" (its first DNS name), not of \"sip-1\"",
    ),
    (
        |dir| {
            dir.issue("sip-2", &[]).unwrap();
            fs::rename(dir.path("sip-2.key"), dir.path("sip-1.key")).unwrap();
        },
        "sip-1.key",
        "does not match",
    ),
    (
        |dir| {
            let other = Dir::with_cluster("other-ca");
            fs::copy(other.path(CA_PEM), dir.path(CA_PEM)).unwrap();
        },
        "sip-1.pem",
        "is not signed by",
    ),
    (
        |dir| fs::write(dir.path(CLUSTER_KEY), "cluster = \"lab\"\nid = \"zz\"").unwrap(),
        CLUSTER_KEY,
        "`id` must be 32 hexadecimal digits",
    ),
    (
        |dir| {
            let text = fs::read_to_string(dir.path(CLUSTER_KEY)).unwrap();
            fs::write(
                dir.path(CLUSTER_KEY),
                text.replace("current = 1", "current = 9"),
            )
            .unwrap();
        },
        CLUSTER_KEY,
        "needs one [[seal]] with the current id 9, and at most one other",
    ),
];

#[test]
fn error_names_the_damaged_file() {
    for (case, (damage, file, text)) in DAMAGES.into_iter().enumerate() {
        let dir = Dir::with_cluster(&case.to_string());
        damage(&dir);
        let error = dir.load("sip-1").unwrap_err();
        assert_eq!(error.path.file_name().unwrap(), file, "{case}: {error}");
        assert!(error.text.starts_with(text), "{case}: {error}");
    }
}

/// Loading warns in a certificate's last month, and fails outside its validity period.
#[test]
fn validity_period_is_checked() {
    let dir = Dir::with_cluster("dates");
    let at = |days: i64| {
        let shift = DAY * u32::try_from(days.unsigned_abs()).unwrap();
        // Stay half a day from the boundaries, so that timing cannot change the result.
        let noon = SystemTime::now() + DAY / 2;
        let now = if days < 0 { noon - shift } else { noon + shift };
        load(&dir.0, "sip-1", now)
    };
    assert_eq!(at(690).unwrap().warnings, [""; 0]);
    let warnings = at(710).unwrap().warnings;
    assert_ends_with(
        &warnings[0],
        "sip-1.pem: expires in 19 days; issue a new one",
    );
    let error = at(731).unwrap_err();
    assert_starts_with(&error.text, "expired 36 hours ago");
    let early = at(-1).unwrap_err().text;
    assert!(early.contains(" hours; check the clock"), "{early}");
}

/// Rejects names that are invalid, form a path or collide with another file.
#[test]
fn names_are_checked() {
    let dir = Dir::with_cluster("names");
    for name in ["", "a.b", "../x", "Sip-1", "-a", "ca", "cluster"] {
        let error = dir.issue(name, &[]).unwrap_err();
        assert_contains(&error.text, "is not a valid node name");
    }
    let error = dir.issue("x", &["a b"]).unwrap_err();
    assert_contains(&error.text, "neither a host name");
    let open = Dir::new("open");
    fs::create_dir(&open.0).unwrap();
    fs::set_permissions(&open.0, fs::Permissions::from_mode(0o755)).unwrap();
    let error = init(&open.0, "lab", SystemTime::now()).unwrap_err();
    assert_starts_with(&error.text, "is accessible to other users; run chmod 700");
    assert!(init(&dir.path("sub"), "a b", SystemTime::now()).is_err());
}

/// Two seal keys are allowed during a rotation. Three keys, or duplicate IDs, are rejected.
#[test]
fn seal_keys_rotate() {
    let secrets = ClusterSecrets::generate("lab").unwrap();
    let key = "ab".repeat(32);
    let with = |extra: &[u8]| {
        let more = extra
            .iter()
            .map(|id| format!("[[seal]]\nid = {id}\nkey = \"{key}\"\n"));
        let text = secrets.to_toml() + &more.collect::<String>();
        ClusterSecrets::from_toml(&text).map(|secrets| {
            let keys = secrets.seal_keys().unwrap();
            (keys.current.id, keys.previous.map(|key| key.id))
        })
    };
    assert_eq!(with(&[]), Ok((1, None)));
    assert_eq!(with(&[2]), Ok((1, Some(2))));
    for bad in [&[1][..], &[2, 3], &[16]] {
        assert!(with(bad).is_err(), "{bad:?}");
    }
}

/// A revocation covers all earlier certificates and no later one, even within the same second.
#[test]
fn revoked_node_can_get_a_new_certificate() {
    let (dir, now) = (Dir::with_cluster("revoke"), SystemTime::now());
    let mut earlier = Vec::new();
    for _ in 0..3 {
        earlier.push(dir.load("sip-1").unwrap());
        revoke(&dir.0, "sip-1", now).unwrap();
        issue(&dir.0, "sip-1", &[], now).unwrap();
        for identity in &earlier {
            let error = identity.clone().keeping_in(&dir.0).unwrap_err();
            assert_contains(&error.text, "is revoked");
        }
    }
}

#[test]
fn only_the_ca_can_revoke() {
    let (dir, other) = (Dir::with_cluster("forged"), Dir::with_cluster("forger"));
    let thief = Signer::new(&dir.load("sip-1").unwrap().pki.key_pem).unwrap();
    let signature = thief
        .sign(revoked::statement("sip-1", u64::MAX).as_bytes())
        .unwrap();
    let lines = [
        format!("sip-1 {} {signature}", u64::MAX),
        revoke(&other.0, "sip-1", SystemTime::now()).unwrap(),
        revoke(&dir.0, "sip-2", SystemTime::now())
            .unwrap()
            .replace("sip-2", "sip-1"),
        "sip-1 9999999999 aé".to_owned(),
    ];
    fs::write(dir.path(REVOKED), lines.join("\n")).unwrap();
    assert_eq!(dir.load("sip-1").unwrap().warnings.len(), lines.len());
}
