//! Tests that the files which a configuration names work as users save them, and that
//! `config check` and a starting node agree on them.

use std::fs::{self, File};
use std::net::TcpStream;
use std::sync::Arc;

use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, DnType, IsCa, KeyPair};
use rustls::pki_types::CertificateDer;

use crate::harness::site::Site;
use crate::harness::{Process, TIMEOUT, stderr, stdout};

const UDP: &str = "[[sip.listener]]\nlisten = 'udp://127.0.0.1:0'\n";
const USERS: &str = "[registrar]\ndomains = 'example.com'\nusers = 'users'\n";
const LOGIN: &str = "[[peer]]\nname = 'p'\nsources = '192.0.2.1'\nlogin = 'u'\n";
const MEMBER: &str = "node.name = 'a'\n[cluster]\npki = 'pki'\nlisten = '127.0.0.1:0'\n";
const HA1: &str = "939e7578ed9e3c518a452acee763bce9";
const TOKEN: &str = "0123456789abcdef0123";

/// Encodes text as Windows PowerShell's `>` does.
fn utf16(text: &str) -> Vec<u8> {
    let text = format!("\u{feff}{}", text.replace('\n', "\r\n"));
    text.encode_utf16().flat_map(u16::to_le_bytes).collect()
}

/// Writes `fullchain.pem`, in reverse order and badly joined, and `privkey.pem`. Returns the root.
fn write_certificates(site: &Site) -> CertificateDer<'static> {
    let ca = |name: &str| {
        let mut params = CertificateParams::default();
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params.distinguished_name.push(DnType::CommonName, name);
        params
    };
    let new_key = || KeyPair::generate().unwrap();
    let root = CertifiedIssuer::self_signed(ca("root"), new_key()).unwrap();
    let middle = CertifiedIssuer::signed_by(ca("middle"), new_key(), &root).unwrap();
    let (leaf, key) = (CertificateParams::new(["localhost".into()]), new_key());
    let leaf = leaf.unwrap().signed_by(&key, &middle).unwrap();
    let chain = format!("{}\u{feff}{}", middle.pem().trim(), leaf.pem());
    site.write("fullchain.pem", chain);
    site.write("privkey.pem", utf16(&key.serialize_pem()));
    site.write("root.pem", utf16(&root.pem()));
    root.der().clone()
}

#[test]
fn node_works_with_files_saved_on_windows() {
    let site = Site::new();
    let mut roots = rustls::RootCertStore::empty();
    roots.add(write_certificates(&site)).unwrap();
    site.write("users", format!("\u{feff}alice:example.com:{HA1}\r\n"));
    site.write("tokens", utf16(&format!("ann {TOKEN}\n")));
    let files = "{ cert = 'fullchain.pem', key = 'privkey.pem' }";
    let config = format!(
        "admin = {{ token_file = 'tokens', tls = {files} }}\n[sip]\ncertificates = [{files}]\n\
         [[sip.listener]]\nlisten = 'TLS://127.0.0.1:0'\nclients = 'root.pem'\n{USERS}"
    );
    site.write("c.toml", utf16(&config));
    let checked = site.run("config check c.toml");
    assert_eq!(
        (&*stdout(&checked), &*stderr(&checked)),
        ("c.toml: ok\n", "")
    );
    let node = Process::start(&mut site.node());
    let line = node.line();
    let field = |name: &str| {
        line.split(' ')
            .find_map(|word| word.strip_prefix(name))
            .unwrap()
    };

    #[expect(deprecated, reason = "it is the provider of the product")]
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    let tls = rustls::ClientConfig::builder_with_provider(provider);
    let tls = tls.with_safe_default_protocol_versions().unwrap();
    let tls = Arc::new(tls.with_root_certificates(roots).with_no_client_auth());
    let mut client = rustls::ClientConnection::new(tls, "localhost".try_into().unwrap()).unwrap();
    let mut stream = TcpStream::connect(field("sip=tls://")).unwrap();
    stream.set_read_timeout(Some(TIMEOUT)).unwrap();
    client.complete_io(&mut stream).expect("a valid chain");

    let admin = field("admin=").replace("127.0.0.1", "localhost");
    let reload = site.run(&format!(
        "reload --admin {admin} --ca root.pem --token-file tokens"
    ));
    assert!(reload.status.success(), "{}", stderr(&reload));
}

#[test]
fn users_and_passwords_are_read_as_they_were_typed() {
    use callring::config::{Config, Env, Flags};

    let site = Site::new();
    let paths = format!("{USERS}{LOGIN}password_file = 'password'");
    let [users, password] = ["users", "password"].map(|name| site.dir().join(name));
    let text = paths.replace("'users'", &format!("{users:?}"));
    let text = text.replace("'password'", &format!("{password:?}"));
    let config = Config::load(Some(("c", &text)), &Env::default(), &Flags::default()).unwrap();
    let expected = callring_proto::app::Login::new("u", "pä ss").unwrap();
    for encode in [utf16, |text: &str| format!("\u{feff}{text}").into_bytes()] {
        site.write("users", encode(&format!("alice:example.com:{HA1}\n")));
        site.write("password", encode("pä ss \n\n"));
        let users = config.app.users.as_ref().unwrap().read().unwrap();
        assert!(users.get("alice", "example.com").is_some());
        assert_eq!(config.app.logins[0].read().unwrap(), expected);
    }
}

/// Returns valid configurations with which no node starts, each with a part of the error.
fn unusable_configurations() -> Vec<(String, &'static str)> {
    let tls = "[[sip.listener]]\nlisten = 'tls://127.0.0.1:0'\n";
    let pair = |key| format!("[sip]\ncertificates = {{ cert = 'fullchain.pem', key = '{key}' }}\n");
    let app = "[app.menu]\nurl = 'http://127.0.0.1:9/'\n";
    let wildcard = "[[sip.listener]]\nlisten = 'udp://0.0.0.0:25060?advertise=a.test'\n";
    vec![
        (USERS.into(), "users: is missing"),
        (
            USERS.replace("'users'", "'latin1'"),
            "latin1: line 2 is not valid UTF-8",
        ),
        (
            format!("{LOGIN}password_file = 'absent'"),
            "absent: is missing",
        ),
        (
            "admin.token_file = 'short'".into(),
            "short: line 1: a token needs",
        ),
        (
            "[api]\nlisten = '127.0.0.1:0'\ntoken_file = 'short'".into(),
            "short: line 1",
        ),
        (
            format!("{app}ca = 'short'"),
            "short: is not a PEM certificate",
        ),
        (format!("{app}secret_file = 'absent'"), "absent: is missing"),
        (pair("other.key"), "the private key does not match"),
        (pair("root.pem"), "root.pem: is not a PEM private key"),
        (
            "sip.certificates = 'fullchain.pem'".into(),
            "{ cert = \"FILE\"",
        ),
        (
            format!("{}{tls}clients = 'short'", pair("privkey.pem")),
            "short: is not a PEM",
        ),
        (MEMBER.replace("'a'", "'b'"), "b.pem: is missing"),
        (
            format!("{MEMBER}[replication]\ndisk = 'short/store'"),
            "short",
        ),
        (
            MEMBER.replace("127.0.0.1:0", "203.0.113.99"),
            "203.0.113.99",
        ),
        (
            format!("{wildcard}{}", UDP.replace(":0", ":25060")),
            "127.0.0.1:25060",
        ),
    ]
}

#[test]
fn check_fails_exactly_when_the_node_does_not_start() {
    let site = Site::new();
    write_certificates(&site);
    site.write("other.key", KeyPair::generate().unwrap().serialize_pem());
    site.write("latin1", b"# users\n# B\xfcro\n");
    site.write("short", "secret");
    assert!(
        site.run("pki init --dir pki --cluster lab")
            .status
            .success()
    );
    assert!(site.run("pki issue --dir pki --name a").status.success());
    for (config, expected) in unusable_configurations() {
        let checked = site.check(&config);
        assert!(
            checked.0 == Some(1) && checked.1.contains(expected),
            "{config}: {checked:?}"
        );
        assert!(
            site.run("config check --syntax-only c.toml")
                .status
                .success(),
            "{config}"
        );
        let error = stderr(&site.node().output().unwrap());
        assert!(error.contains(expected), "{config}: {error}");
    }
    let config = format!("{MEMBER}[replication]\ndisk = 'store'\n{UDP}");
    assert_eq!(site.check(&config), (Some(0), String::new()));
    assert!(!site.dir().join("store").exists());
    let node = site.start(&config);
    node.ready();
    assert_eq!(site.check(&config), (Some(0), String::new()));
}

/// The systemd unit runs the check before the first start, at which the node joins.
#[test]
fn check_needs_no_cluster_certificate_before_the_node_has_joined() {
    let site = Site::new();
    let (status, warning) = site.check("node.name = 'a'\ncluster.pki = 'pki'");
    assert_eq!(status, Some(0), "{warning}");
    assert!(warning.contains("has no a.pem yet"), "{warning}");
    let mut check = site.command("config check c.toml");
    assert!(
        check
            .env("CALLRING_TOKEN", "join-x")
            .output()
            .unwrap()
            .status
            .success()
    );
}

#[test]
fn probable_mistakes_are_warnings_of_both_check_and_node() {
    let site = Site::new();
    write_certificates(&site);
    site.chmod("privkey.pem", 0o644);
    site.write("password", "secret \n");
    let config = format!(
        "[sip]\ncertificates = {{ cert = 'fullchain.pem', key = 'privkey.pem' }}\n\
         {UDP}{USERS}{LOGIN}password_file = 'password'"
    );
    for (users, expected) in [
        (String::new(), "users: contains no users"),
        (
            format!("a@example.com:example.com:{HA1}"),
            "users: line 1: the user name contains @",
        ),
    ] {
        site.write("users", users);
        let (code, warnings) = site.check(&config);
        assert_eq!(code, Some(0), "{warnings}");
        let log = site.dir().join("log");
        let node = Process::start(site.node().stderr(File::create(&log).unwrap()));
        node.ready();
        for expected in [
            expected,
            "chmod 600 privkey.pem",
            "spaces around the password",
        ] {
            assert!(warnings.contains(expected), "{expected}: {warnings}");
            crate::harness::wait_for(|| {
                let log = fs::read_to_string(&log).unwrap();
                if log.contains(expected) {
                    Ok(())
                } else {
                    Err(log)
                }
            });
        }
    }
}

#[test]
fn oversized_files_are_rejected_with_their_limit() {
    let site = Site::new();
    site.write("huge.pem", "");
    let sparse = File::options()
        .write(true)
        .open(site.dir().join("huge.pem"));
    sparse.unwrap().set_len(1 << 36).unwrap();
    let error = stderr(&site.run("config check huge.pem"));
    assert!(error.contains("limit of 16 MiB"), "{error}");
    for (config, limit) in [
        (&*USERS.replace("'users'", "'huge.pem'"), 256),
        ("sip.certificates = 'huge'", 4),
        ("admin.token_file = 'huge.pem'", 4),
    ] {
        let (_, error) = site.check(config);
        assert!(
            error.contains(&format!(
                "huge.pem: is larger than the limit of {limit} MiB"
            )),
            "{error}"
        );
    }
}

#[test]
fn check_warns_if_nobody_may_call() {
    let site = Site::new();
    let (status, warning) = site.check("[app]\nopen = false");
    assert_eq!(status, Some(0), "{warning}");
    assert!(warning.contains("every caller gets 403"), "{warning}");
    let peer = "[app]\nopen = false\n[[peer]]\nname = 'a'\nsources = ['192.0.2.1']";
    assert!(!site.check(peer).1.contains("403"));
}
