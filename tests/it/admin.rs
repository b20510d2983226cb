//! Tests the admin interface on a non-loopback address: its startup requirements, authentication of
//! the command line, and that no secret leaks.

mod revocation;
mod web_pages;

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt as _;
use std::time::SystemTime;

use callring::admin::{Client, Credentials, Tokens};
use callring::config::{Config, Env, Flags};
use callring_runtime::pki;
use serde_json::Value;

use crate::harness::{Dir, Process, Signal, callring, command_line, kill, run, stderr, stdout};

const TOKEN: &str = "canary-of-ann-5e1f0c";
const READER: &str = "canary-of-prometheus-77ab";

/// Writes certificates, tokens and a configuration that exposes the admin interface. Returns the
/// configuration's path.
fn write_node_files(dir: &Dir) -> String {
    let pki = dir.path("pki");
    for line in ["init --cluster lab", "issue --name sip-1 --san 127.0.0.1"] {
        let mut command = command_line(&format!("pki {line}"));
        let output = command.args(["--dir", &pki]).output().unwrap();
        assert!(output.status.success());
    }
    let tokens = dir.path("tokens");
    fs::write(&tokens, format!("ann {TOKEN}\nprometheus {READER} read\n")).unwrap();
    fs::set_permissions(&tokens, Permissions::from_mode(0o600)).unwrap();
    let config = dir.path("node.toml");
    let text = format!(
        "[node]\nname = \"sip-1\"\nstop_timeout_s = 1\nshards = 1\n\
         [[sip.listener]]\nlisten = \"udp://127.0.0.1:0\"\n\
         [cluster]\nlisten = \"127.0.0.1:0\"\npki = \"{pki}\"\n\
         [admin]\nlisten = \"0.0.0.0:0\"\ntoken_file = \"{tokens}\"\n"
    );
    fs::write(&config, text).unwrap();
    config
}

/// The error names the file.
#[test]
fn secret_readable_by_others_prevents_startup() {
    let dir = Dir::new();
    let config = write_node_files(&dir);
    for file in ["tokens", "pki/sip-1.key", "pki/cluster.key"] {
        let path = dir.path(file);
        fs::set_permissions(&path, Permissions::from_mode(0o640)).unwrap();
        let refused = run(&["node", "--config", &config]);
        let error = stderr(&refused);
        assert_eq!(refused.status.code(), Some(1), "{error}");
        assert!(
            error.contains(&path) && error.contains("chmod 600"),
            "{error}"
        );
        fs::set_permissions(&path, Permissions::from_mode(0o600)).unwrap();
    }
}

/// Returns every word of the cluster's secret files that is long enough to be a secret.
fn secrets(dir: &Dir) -> Vec<String> {
    let mut secrets = vec![TOKEN.to_owned(), READER.to_owned()];
    for file in ["pki/ca.key", "pki/sip-1.key", "pki/cluster.key"] {
        let text = fs::read_to_string(dir.path(file)).unwrap();
        let public = |line: &&str| line.starts_with(['#', '-']) || line.starts_with("id = ");
        let lines = text.lines().filter(|line| !public(line));
        let words = lines.flat_map(|line| line.split(['"', ' ']));
        secrets.extend(words.filter(|word| word.len() >= 20).map(str::to_owned));
    }
    assert!(
        secrets.len() >= 2 + 2 * 2 + 3,
        "keys, and the cluster's three secrets"
    );
    secrets
}

/// Returns the responses to a read-only client and the `Debug` output of every type that holds a
/// secret.
fn debug_output(dir: &Dir, config: &str, url: &str) -> String {
    let credentials = Credentials {
        ca_pem: Some(fs::read(dir.path("pki/ca.pem")).unwrap()),
        token: Some(READER.to_owned()),
    };
    let client = Client::with(url, &credentials).unwrap();
    let mut output = client.get::<Value>("/v1/status").unwrap().to_string();
    let metrics = client.text("/metrics").unwrap();
    assert!(metrics.contains("callring_calls_owned 0"), "{metrics}");
    output += &metrics;
    let text = fs::read_to_string(config).unwrap();
    let env = Env::from_pairs([("CALLRING_ADMIN_TOKEN", TOKEN)]);
    let loaded = Config::load(Some(("c", &text)), &env, &Flags::default()).unwrap();
    let access = loaded.admin.access("sip-1").unwrap();
    let pki = dir.path("pki");
    let identity = pki::load(&pki, "sip-1", SystemTime::now()).unwrap();
    let keys = &identity.keys;
    let tokens = Tokens::parse(&fs::read_to_string(dir.path("tokens")).unwrap()).unwrap();
    output += &format!("{loaded:?} {env:?} {access:?} {identity:?} {keys:?} {tokens:?}");
    output + &format!("{client:?} {credentials:?}")
}

/// Queries a node at the most verbose log level, with sufficient and insufficient credentials. Then
/// searches its log, its responses and the `Debug` output for each secret.
#[test]
fn secrets_do_not_leak() {
    let dir = Dir::new();
    let config = write_node_files(&dir);
    let log = dir.path("log");
    let mut command = command_line("node --log-level trace,callring=trace --config");
    command.arg(&config);
    let mut node = Process::start(command.stderr(fs::File::create(&log).unwrap()));
    let ready = node.line();
    let port = ready.rsplit(':').next().unwrap();
    assert!(
        ready.ends_with(&format!("admin=https://0.0.0.0:{port}")),
        "{ready}"
    );
    let (url, ca) = (format!("https://127.0.0.1:{port}"), dir.path("pki/ca.pem"));
    let tokens = dir.path("tokens");
    let known = ["--admin", &url, "--ca", &ca, "--token-file", &tokens];
    let mut output = ready.clone();
    for command in [
        &["status"][..],
        &["members", "--json"],
        &["calls"],
        &["ring"],
        &["undrain"],
    ] {
        let result = run(&[command, &known[..]].concat());
        assert!(result.status.success(), "{command:?} {}", stderr(&result));
        output += &(stdout(&result) + &stderr(&result));
    }
    // Use the environment variables, with the read-only token.
    let mut undrain = callring(&["undrain"]);
    undrain
        .env("CALLRING_ADMIN", &url)
        .env("CALLRING_ADMIN_CA", &ca);
    let refused = undrain
        .env("CALLRING_ADMIN_TOKEN", READER)
        .output()
        .unwrap();
    assert_eq!(stderr(&refused), "callring: this token is read-only\n");
    let unauthenticated = run(&["status", "--admin", &url, "--ca", &ca]);
    assert_eq!(unauthenticated.status.code(), Some(1));
    output += &stderr(&unauthenticated);

    output += &debug_output(&dir, &config, &url);
    kill(Signal::TERM, node.child.id());
    node.child.wait().unwrap();
    output += &fs::read_to_string(&log).unwrap();
    assert!(
        output.contains("by=\"ann\" path=/v1/undrain status=200"),
        "{output}"
    );
    for secret in secrets(&dir) {
        assert!(!output.contains(&secret), "{secret} has leaked");
    }
}
