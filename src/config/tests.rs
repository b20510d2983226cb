//! Table-driven tests of `Config::load`: each input gives the expected settings or error.

use callring_apps::AnswerOptions;
use callring_proto::cluster::policy::{AckPolicy, MergedPolicy, ReplicateFrom};
use callring_testkit::text::{assert_contains, assert_ends_with, assert_starts_with};

use super::*;

mod embedded;
mod example;
mod http_client;
mod media;
mod notation;
mod pages;
mod remote;
mod routing;
mod virtual_ip;

fn load(text: &str, env: &[(&str, &str)], flags: &Flags) -> Result<Config, Problems> {
    let env = Env::from_pairs(env.iter().copied());
    Config::load(Some(("c.toml", text)), &env, flags)
}

/// Loads a file alone, and returns the configuration or the first error.
pub(crate) fn load_file(text: &str) -> Result<Config, String> {
    load(text, &[], &Flags::default()).map_err(|problems| problems.0[0].to_string())
}

/// Returns a file's errors as they are printed.
fn errors(text: &str) -> Vec<String> {
    match load(text, &[], &Flags::default()) {
        Ok(_) => Vec::new(),
        Err(Problems(problems)) => problems.iter().map(ToString::to_string).collect(),
    }
}

/// Asserts that each text produces exactly the given error.
fn assert_errors(cases: &[(&str, &str)]) {
    for (text, expected) in cases {
        assert_eq!(errors(text), [*expected], "{text}");
    }
}

#[test]
fn node_and_unknown_key_errors_give_line_and_remedy() {
    assert_errors(&[
        (
            "[node]\nnaem = \"a\"",
            "c.toml:2: unknown setting `naem` in [node]; did you mean `name`?",
        ),
        (
            "[nodes]",
            "c.toml:1: unknown setting `nodes` at the top level; did you mean `node`?",
        ),
        (
            "\n[admin]\nzzzzzzzzz = 1",
            "c.toml:3: unknown setting `zzzzzzzzz` in [admin]; valid settings: loopback, \
             listen, tls, token_file",
        ),
        (
            "[node]\nname = 7",
            "c.toml:2: node.name: expected a string, found integer",
        ),
        (
            "node = 7",
            "c.toml:1: node: expected a table ([node]), found integer",
        ),
        (
            "[sip]\nlistener = \"udp://1.2.3.4:5060\"",
            "c.toml:2: sip.listener: expected an array of tables ([[sip.listener]]), found string",
        ),
        (
            "[node]\nname = \"a b\"",
            "c.toml:2: node.name: \"a b\" is not a valid node name; use 1 to 63 letters, digits \
             and hyphens, with no hyphen at either end",
        ),
        (
            "[node]\nname = \"A\"",
            "c.toml:2: node.name: \"A\": a node name must be lower case",
        ),
        (
            "[node]\nname = \"a\"\nname = \"b\"",
            "c.toml:3: duplicate key",
        ),
        (
            "[node]\nrole = \"edge\"",
            "c.toml:2: node.role: an edge node forwards calls to members, so it must be part of \
             a cluster; set cluster.pki",
        ),
        (
            "[node]\nrole = \"menber\"",
            "c.toml:2: node.role: invalid value \"menber\"; expected \"member\" or \"edge\"; did \
             you mean \"member\"?",
        ),
        (
            "[node]\nshards = 0",
            "c.toml:2: node.shards: 0 is out of range: 1 to 128",
        ),
        (
            "[node]\nshards = -1",
            "c.toml:2: node.shards: expected a non-negative integer, found negative integer",
        ),
    ]);
}

#[test]
fn listener_errors_give_line_and_remedy() {
    assert_errors(&[
        (
            "[[sip.listener]]\nadvertise = \"x\"",
            "c.toml:1: sip.listener: `listen` is missing, e.g. listen = \"udp://10.0.0.1:5060\"",
        ),
        (
            "[[sip.listener]]\nlisten = \"10.0.0.1:5060\"",
            "c.toml:2: sip.listener.listen: \"10.0.0.1:5060\" has no transport; expected \
             udp://IP:PORT or udp://IP:PORT?advertise=HOST:PORT",
        ),
        (
            "[[sip.listener]]\nlisten = \"udp://host:5060\"",
            "c.toml:2: sip.listener.listen: \"host:5060\" is not a valid IP:PORT; expected \
             udp://IP:PORT or udp://IP:PORT?advertise=HOST:PORT",
        ),
        (
            "[[sip.listener]]\nlisten = \"sctp://10.0.0.1:5060\"",
            "c.toml:2: sip.listener.listen: \"sctp://10.0.0.1:5060\" has an unknown transport \
             (supported: udp, tcp, tls, ws, wss); expected udp://IP:PORT or \
             udp://IP:PORT?advertise=HOST:PORT",
        ),
        (
            "[[sip.listener]]\nlisten = \"tls://10.0.0.1:5061\"",
            "c.toml:2: sip.listener.listen: a TLS listener needs a server certificate; set \
             certificates = [{ cert = \"FILE\", key = \"FILE\" }] in [sip]",
        ),
        (
            "[[sip.listener]]\nlisten = \"ws://10.0.0.1:80\"\norigins = [\"example.com\"]",
            "c.toml:3: sip.listener.origins: \"example.com\" is not a valid origin; expected \
             https://HOST or https://HOST:PORT",
        ),
        (
            "[[sip.listener]]\nlisten = \"tcp://10.0.0.1:5060\"\nproxies = [\"here\"]",
            "c.toml:3: sip.listener.proxies: \"here\" is not a valid IP address",
        ),
        (
            "[[sip.listener]]\nlisten = \"udp://10.0.0.1:5060?via=x\"",
            "c.toml:2: sip.listener.listen: unknown option \"?via=x\"; the only option is \
             ?advertise=HOST:PORT",
        ),
        (
            "[[sip.listener]]\nlisten = \"udp://0.0.0.0:5060\"",
            "c.toml:2: sip.listener.listen: 0.0.0.0 is a wildcard address, so the listener needs \
             an address to advertise in Contact and Via, e.g. \
             udp://0.0.0.0:5060?advertise=sip.example.com:5060",
        ),
        (
            "[[sip.listener]]\nlisten = \"udp://10.0.0.1:5060\"\nadvertise = \"a b:5060\"",
            "c.toml:3: sip.listener.advertise: \"a b:5060\" is not a valid HOST or HOST:PORT",
        ),
        (
            "[[sip.listener]]\nlisten = \"udp://10.0.0.1:5060\"\nadvertise = \"0.0.0.0:5060\"",
            "c.toml:3: sip.listener.advertise: \"0.0.0.0:5060\" is a wildcard address; advertise \
             one that endpoints can reach",
        ),
        (
            "[[sip.listener]]\nlisten = \"udp://10.0.0.1:5060\"\n[[sip.listener]]\nlisten = \
             \"udp://10.0.0.1:5060\"",
            "c.toml:4: sip.listener.listen: udp://10.0.0.1:5060 is configured twice",
        ),
    ]);
}

#[test]
fn cluster_errors_give_line_and_remedy() {
    assert_errors(&[
        (
            "[cluster]\nseeds = [\"10.0.0.2:7060\"]",
            "c.toml:2: cluster.seeds: a cluster needs certificates; set pki = \"DIR\" or pass \
             --pki DIR (`callring pki init` creates them)",
        ),
        (
            "[node]\nname = \"a\"\n[cluster]\npki = \"p\"\nseeds = [\"10.0.0.2:0\"]",
            "c.toml:5: cluster.seeds: \"10.0.0.2:0\" is not a valid seed; expected the cluster \
             address of another node as HOST or HOST:PORT",
        ),
        (
            "[node]\nname = \"a\"\n[cluster]\npki = \"p\"\nlisten = \"0.0.0.0:7060\"",
            "c.toml:5: cluster.listen: 0.0.0.0 is a wildcard address, so the node needs an \
             address to advertise to other nodes; set cluster.advertise or --cluster-advertise",
        ),
        (
            "[admin]\nlisten = \"10.0.0.1:8060\"",
            "c.toml:2: admin.listen: 10.0.0.1:8060 can be reached from outside this machine, so \
             [admin] needs tls = { cert = \"FILE\", key = \"FILE\" } and token_file = \"FILE\"",
        ),
        (
            "[replication]\ncopies = 0",
            "c.toml:2: replication.copies: 0 is out of range: 1 to 7",
        ),
        (
            "[replication]\nack = \"two\"",
            "c.toml:2: replication.ack: invalid value \"two\"; expected \"none\", \"one\", \
             \"site\", \"all\" or \"disk\"",
        ),
        (
            "[replication]\nwhen = \"always\"",
            "c.toml:2: replication.when: invalid value \"always\"; expected \"confirmed\" or \
             \"early\"",
        ),
        (
            "[replication]\nalone = \"refuse\"",
            "c.toml:2: replication.alone: \"refuse\" would reject every call on a standalone \
             node; use \"serve\" or configure a cluster",
        ),
        (
            "[app]\nring_ms = 60001",
            "c.toml:2: app.ring_ms: 60001 is out of range: 0 to 60000",
        ),
        (
            "[limits]\nmax_calls = 3",
            "c.toml:2: limits.max_calls: not supported by this version of callring",
        ),
    ]);
}

#[test]
fn call_setup_settings_are_validated() {
    let cases = [
        (
            "[sip]\nmerged = \"no\"",
            "c.toml:2: sip.merged: invalid value \"no\"; expected \"reject\" or \"accept\"",
        ),
        (
            "[limits]\ncalls_per_position = 0",
            "c.toml:2: limits.calls_per_position: 0 is out of range: 1 to 65536",
        ),
    ];
    assert_errors(&cases);
    let text = "[replication]\nwhen = \"early\"\n[sip]\nmerged = \"accept\"";
    let config = load(text, &[], &Flags::default()).unwrap();
    assert_eq!(config.replication.when, ReplicateFrom::Early);
    assert_eq!(config.replication.merged, MergedPolicy::Accept);
}

/// The errors come in file order, and display as one line.
#[test]
fn all_errors_are_reported_together() {
    let text = "[node]\nnaem = 1\n[admin]\nlisten = \"nowhere\"";
    let Err(problems) = load(text, &[], &Flags::default()) else {
        panic!("refused");
    };
    assert_eq!(problems.0.len(), 2);
    assert_eq!(
        problems.to_string(),
        format!("{}; and {}", problems.0[0], problems.0[1])
    );
    assert!(errors("= 3")[0].starts_with("c.toml:1: "));
}

/// An empty configuration gives a standalone node on loopback, with a warning.
#[test]
fn defaults() {
    let config = Config::load(None, &Env::default(), &Flags::default()).unwrap();
    assert_eq!(config.name, "standalone");
    assert_eq!(config.sip[0].listen.to_string(), "127.0.0.1:5060");
    assert_eq!(config.admin.listen.to_string(), "127.0.0.1:8060");
    assert_eq!(config.replication.copies, 3);
    assert_eq!(config.replication.ack, AckPolicy::One);
    assert_eq!(config.replication.silence, Duration::from_millis(50));
    assert_eq!(config.app.kind, AppKind::Answer);
    assert_eq!(config.app.answer, AnswerOptions::default());
    assert!(config.cluster.is_none());
    assert_eq!(config.warnings.len(), 1);
    let node = config.node(None).unwrap();
    assert!(node.cluster.is_none() && node.shards >= 1);
}

/// The example loads, both as printed and with all keys enabled, and its disabled keys show their
/// defaults.
#[test]
fn example_is_accepted_with_every_key() {
    let env = Env::default();
    let written = Config::load(Some(("example", EXAMPLE)), &env, &Flags::default()).unwrap();
    assert_eq!(written.warnings, [""; 0]);
    let full = example::full();
    let full = Config::load(Some(("example", &full)), &env, &Flags::default()).unwrap();
    assert_eq!(full.cluster.as_ref().unwrap().listen.port(), 7060);
    assert_eq!(full.shards, Some(4));
    let default = Config::load(None, &env, &Flags::default()).unwrap();
    assert_eq!(full.replication.copies, default.replication.copies);
    assert_eq!(full.replication.silence, default.replication.silence);
    assert_eq!(full.replication.when, default.replication.when);
    assert_eq!(full.replication.merged, default.replication.merged);
    let per_position = default.replication.calls_per_position;
    assert_eq!(full.replication.calls_per_position, per_position);
    assert_eq!(full.stop_timeout, default.stop_timeout);
    assert_eq!(full.weight, default.weight);
    assert_eq!(full.admin.listen, default.admin.listen);
}

/// Flags override the environment, which overrides the file. Lists are replaced, not merged.
#[test]
fn flags_over_environment_over_file() {
    let text = "[node]\nname = \"file\"\nzone = \"file\"\n[[sip.listener]]\nlisten = \
     \"udp://10.0.0.1:1\"\n\
                [cluster]\npki = \"p\"\nseeds = [\"file:1\", \"file:2\"]";
    let env = [
        ("CALLRING_NAME", "env"),
        ("CALLRING_ZONE", "env"),
        ("CALLRING_ROLE", ""),
        ("CALLRING_SEED", "env:1, env:2"),
        ("CALLRING_SHARDS", "7"),
        ("CALLRING_MEMBERSHIP", "wan"),
    ];
    let flags = Flags {
        name: Some("flag".into()),
        sip: vec!["udp://[::1]:0?advertise=[2001:db8::1]:5060".into()],
        shards: Some(2),
        ..Flags::default()
    };
    let config = load(text, &env, &flags).unwrap();
    assert_eq!((&*config.name, &*config.zone), ("flag", "env"));
    let cluster = config.cluster.as_ref().unwrap();
    assert_eq!(cluster.seeds, ["env:1", "env:2"]);
    assert_eq!(cluster.membership, MembershipPreset::Wan);
    assert_eq!(cluster.listen.to_string(), "[::1]:7060");
    assert_eq!(config.sip.len(), 1);
    assert_eq!(
        config.sip[0].advertise.as_deref(),
        Some("[2001:db8::1]:5060")
    );
    assert_eq!(config.shards, Some(2));
}

#[test]
fn errors_name_the_flag_or_variable() {
    let flags = Flags {
        sip: vec!["5060".into()],
        ..Flags::default()
    };
    let env = [
        ("CALLRING_ADMIN_LISTEN", "0.0.0.0:8060"),
        ("CALLRING_SHARDS", "many"),
    ];
    let error = load("", &env, &flags).unwrap_err();
    let mut texts: Vec<String> = error.0.iter().map(ToString::to_string).collect();
    let shards = "CALLRING_SHARDS: expected a non-negative integer";
    assert_eq!(texts.remove(0), shards);
    assert_starts_with(&texts[0], "--sip: \"5060\" has no transport");
    assert_starts_with(
        &texts[1],
        "CALLRING_ADMIN_LISTEN: 0.0.0.0:8060 can be reached",
    );
}

#[test]
fn key_without_effect_is_a_warning() {
    for (table, key, value) in [
        ("api", "tls", "{ cert = 'c', key = 'k' }"),
        ("cluster", "membership", "'wan'"),
        ("trace", "hep_id", "7"),
        ("registrar", "domains", "['example.com']"),
        ("registrar", "expires_s.max", "900"),
        ("registrar", "contacts", "2"),
        ("registrar", "over", "'refuse'"),
    ] {
        let config = load_file(&format!("[{table}]\n{key} = {value}")).unwrap();
        let expected = format!("c.toml:2: {table}.{key}: has no effect");
        assert_contains(&config.warnings.join("\n"), &expected);
    }
}

/// A misspelt variable causes a warning, but those that Kubernetes sets do not.
#[test]
fn unknown_variables_are_warned_of() {
    let env = [
        ("CALLRING_NAEM", "x"),
        ("CALLRING_SERVICE_HOST", "10.0.0.1"),
    ];
    let config = load(
        "[[sip.listener]]\nlisten = \"udp://127.0.0.1:0\"",
        &env,
        &Flags::default(),
    );
    assert_eq!(
        config.unwrap().warnings,
        ["CALLRING_NAEM is set, but is not a callring variable; did you mean CALLRING_NAME?"]
    );
}

#[test]
fn shared_hash_ignores_per_node_settings() {
    let hash = |text: &str| load(text, &[], &Flags::default()).unwrap().shared_hash();
    let base = hash("");
    assert_eq!(base, hash("[node]\nname = \"x\"\nzone = \"z\""));
    assert_ne!(base, hash("[[route]]\nwhen = \"early\""));
    assert_ne!(base, hash("[replication]\ncopies = 2"));
    assert_ne!(base, hash("[app]\nring_ms = 1"));
    let with_identity = |ip: &str| {
        hash(&format!(
            "[[sip.listener]]\nlisten = 'udp://{ip}:5060'\n\
             [[peer]]\nname = 'pbx'\nsources = ['10.0.0.9']\nidentity = '{ip}'"
        ))
    };
    assert_eq!(with_identity("10.0.0.1"), with_identity("10.0.0.2"));
}

#[test]
fn host_port_accepts_only_valid_syntax() {
    use callring_runtime::config_reader::address::host_port;
    let cases = [
        ("a", Some(("a", None))),
        ("a.b-c.example:5060", Some(("a.b-c.example", Some(5060)))),
        ("10.0.0.1:1", Some(("10.0.0.1", Some(1)))),
        ("[::1]:65535", Some(("[::1]", Some(65535)))),
        ("[::1]", Some(("[::1]", None))),
        ("::1", None),
        ("a:0", None),
        ("a:65536", None),
        ("a:+1", None),
        ("a:", None),
        ("-a:1", None),
        ("a_b:1", None),
        ("10.0.0.256:1", None),
        ("a\r\nVia: x:1", None),
        ("", None),
        ("[10.0.0.1]:1", None),
    ];
    for (text, expected) in cases {
        assert_eq!(host_port(text), expected, "{text:?}");
    }
}

#[test]
fn scope_and_membership_reach_the_node() {
    use callring_runtime::node::{MembershipPreset, Scope};
    let text = "[node]\nname = \"a\"\n[[sip.listener]]\nlisten = \"udp://10.0.0.1:1\"\n\
                scope = \"cluster\"\n[[sip.listener]]\nlisten = \"udp://10.0.0.2:1\"\n\
                [cluster]\npki = \"p\"\nmembership = \"wan\"";
    let config = load(text, &[], &Flags::default()).unwrap();
    let scopes: Vec<Scope> = config.sip.iter().map(|listener| listener.scope).collect();
    assert_eq!(scopes, [Scope::Cluster, Scope::Node]);
    let cluster = config.cluster.as_ref().unwrap();
    assert_eq!(cluster.membership, MembershipPreset::Wan);
    let flags = Flags {
        membership: Some("local".into()),
        ..Flags::default()
    };
    let other = load(text, &[], &flags).unwrap();
    let cluster = other.cluster.as_ref().unwrap();
    assert_eq!(cluster.membership, MembershipPreset::Local);
    assert_ne!(config.shared_hash(), other.shared_hash());
}

#[test]
fn removed_settings_are_unknown() {
    let media = "[[media]]\nng = '10.0.0.5:2223'\nng_tcp = '10.0.0.5:2224'";
    assert_starts_with(
        &errors("[cluster]\nwire_max = 4")[0],
        "c.toml:2: unknown setting `wire_max` in [cluster]; valid settings: ",
    );
    assert_starts_with(
        &errors(&format!("{media}\nsounds_port = 0"))[0],
        "c.toml:4: unknown setting `sounds_port` in [media]; valid settings: ",
    );
}

/// Beyond loopback, the admin interface uses the member's own certificate unless another is
/// configured.
#[test]
fn admin_beyond_loopback() {
    let load = |admin: &str| {
        let text = format!(
            "[node]\nname = \"a\"\n[[sip.listener]]\nlisten = \"udp://10.0.0.1:1\"\n[cluster]\n\
             pki = \"p\"\n[admin]\n{admin}"
        );
        load(&text, &[], &Flags::default())
    };
    let open = "listen = \"10.0.0.1:8060\"\ntoken_file = \"t\"\n";
    let files = |cert: &str, key: &str| {
        let (cert, key) = (cert.into(), key.into());
        Some(TlsFiles { cert, key })
    };
    let admin = load(open).unwrap().admin;
    assert_eq!(admin.tls, files("p/a.pem", "p/a.key"));
    assert_eq!(admin.token_file, Some("t".into()));
    let named = format!("{open}tls = {{ cert = \"c\", key = \"k\" }}");
    assert_eq!(load(&named).unwrap().admin.tls, files("c", "k"));
    assert_eq!(load("token_file = \"t\"").unwrap().admin.tls, None);
    let incomplete = load("tls = { cert = \"c\" }").unwrap_err().to_string();
    assert_contains(&incomplete, "admin.tls.cert: tls needs both files");
    let error = load("listen = \"10.0.0.1:8060\"").unwrap_err().to_string();
    assert_ends_with(&error, "[admin] needs token_file = \"FILE\"");
}
