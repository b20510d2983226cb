//! Checks that the example configuration covers every setting, and that `Config::show` lists the
//! effective values.

use bytes::Bytes;
use callring_proto::app::Choose as _;
use callring_proto::sip::Message;

use super::super::*;

/// The example with every disabled setting and table enabled.
pub(super) fn full() -> String {
    let line = |line| match str::strip_prefix(line, '#') {
        Some(rest) if !rest.starts_with('#') => rest,
        _ => line,
    };
    EXAMPLE
        .lines()
        .map(line)
        .fold(String::new(), |text, line| text + line + "\n")
}

/// The example works as printed, and as a single node: `answer` gets calls from any source.
#[test]
fn example_accepts_calls_from_an_unknown_source() {
    let is_cluster = |line: &str| line.starts_with("seeds = ") || line.starts_with("pki = ");
    let single: Vec<&str> = EXAMPLE.lines().filter(|line| !is_cluster(line)).collect();
    let invite = "INVITE sip:+4930123@10.0.0.1 SIP/2.0\r\n\
                  Via: SIP/2.0/UDP 198.51.100.7;branch=z9hG4bK1\r\n\
                  From: <sip:alice@198.51.100.7>;tag=1\r\n\
                  To: <sip:+4930123@10.0.0.1>\r\n\
                  Call-ID: 1\r\n\
                  CSeq: 1 INVITE\r\n\
                  Max-Forwards: 70\r\n\
                  Content-Length: 0\r\n\r\n";
    let invite = Message::parse(Bytes::from(invite)).unwrap();
    for text in [EXAMPLE, &single.join("\n")] {
        let app = super::load_file(text).unwrap().app;
        let choice = app
            .dial_plan()
            .choose(&invite, IpAddr::from([198, 51, 100, 7]).into());
        assert_eq!(choice.map(|choice| choice.app), Ok(None));
        assert_eq!(app.kind, AppKind::Answer);
        assert!(app.routing.peers.is_empty() && app.routing.routes.is_empty());
    }
}

/// Returns all errors of a file, one per line.
fn errors(text: &str) -> String {
    match Config::load(Some(("c", text)), &Env::default(), &Flags::default()) {
        Ok(_) => String::new(),
        Err(Problems(problems)) => {
            let lines: Vec<String> = problems.iter().map(ToString::to_string).collect();
            lines.join("\n")
        }
    }
}

/// Puts an unknown key into each table, because the error then lists the table's valid keys.
#[test]
fn every_known_key_is_in_the_example() {
    let unknown = "zzzzzzzzzzzzzzzzzzzzzzzzzzzzzz";
    let full = full();
    let tables = full.split("\n[").skip(1).map(|table| format!("[{table}"));
    let mut seen = 0;
    for table in tables {
        let (head, body) = table.split_once('\n').unwrap();
        let inline = body.lines().filter_map(|line| line.split_once(" = { "));
        // These are JSON values, which the reader of the file does not look into.
        let inline = inline.filter(|(key, _)| {
            let json_keys = ["stream_parameters", "conference", "queue", "tts_voices"];
            !key.contains('[') && !json_keys.contains(key)
        });
        let inline =
            inline.map(|(key, rest)| (format!("{head}\n{key} = {{ {unknown} = 1 }}"), rest));
        let own = (format!("{head}\n{unknown} = 1"), body);
        for (probe, written) in std::iter::once(own).chain(inline) {
            let output = errors(&probe);
            let (_, known) = output.split_once("valid settings: ").expect(&output);
            let known = known.lines().next().unwrap();
            for key in known.split(", ") {
                seen += 1;
                let is_table =
                    full.contains(&format!("[[{}.{key}]]", head.trim_matches(['[', ']'])));
                let explained = is_table
                    || written
                        .split(['\n', ',', '{'])
                        .any(|part| part.trim_start().starts_with(&format!("{key} = ")));
                let refused = || {
                    let text = probe.replace(unknown, key);
                    errors(&text).contains("not supported by this version")
                };
                // `app_data` has only one valid value, which existing configurations may spell out.
                let settled = key == "app_data";
                // A key of an inline table may be described in the comment above it.
                let mentioned = probe.contains('{') && EXAMPLE.contains(&format!("`{key}`"));
                assert!(
                    explained || mentioned || settled || refused(),
                    "{head}: {key} is not in the example"
                );
            }
        }
    }
    assert!(seen > 40, "{seen}");
}

#[test]
fn every_variable_is_in_the_example() {
    let words: Vec<&str> = EXAMPLE
        .split(|c: char| !(c.is_ascii_uppercase() || c == '_'))
        .collect();
    for name in env::variables() {
        assert!(words.contains(&name), "{name}");
    }
}

#[test]
fn every_example_key_is_shown_with_its_line() {
    let full = full();
    let shown = Config::show(Some(("c", &full)), &Env::default(), &Flags::default()).unwrap();
    let written = toml_reader::written("c", &full).unwrap();
    assert!(written.len() > 30, "{}", written.len());
    for written_key in &written {
        let setting = shown.iter().find(|setting| {
            (&setting.table, setting.item, &setting.key)
                == (&written_key.table, written_key.item, &written_key.key)
        });
        let from = setting.map(|setting| setting.from.as_str());
        assert_eq!(
            from,
            Some(format!("c:{}", written_key.line).as_str()),
            "{} {}",
            written_key.table,
            written_key.key
        );
    }
}

/// The origin names the layer or `default`. A `--sip` flag replaces the file's listeners.
#[test]
fn settings_show_their_origin() {
    let text = "[node]\nname = \"file\"\nzone = \"file\"\n\
                [[sip.listener]]\nlisten = \"udp://127.0.0.1:1\"\nscope = \"cluster\"";
    let env = Env::from_pairs([("CALLRING_ZONE", "env")]);
    let flags = Flags {
        sip: vec!["udp://127.0.0.1:2?advertise=a:3".into()],
        ..Flags::default()
    };
    let shown = Config::show(Some(("c", text)), &env, &flags).unwrap();
    let line = |setting: &Setting| {
        let (key, value, from) = (&setting.key, &setting.value, &setting.from);
        format!("{key} {value} {from}")
    };
    let lines: Vec<String> = shown.iter().map(line).collect();
    for expected in [
        "name \"file\" c:2",
        "zone \"env\" CALLRING_ZONE",
        "weight 100 default",
        "listen \"udp://127.0.0.1:2\" --sip",
        "advertise \"a:3\" --sip",
        "scope \"node\" default",
        "hangup_after_s null default",
    ] {
        assert!(
            lines.contains(&expected.to_owned()),
            "{expected}: {lines:#?}"
        );
    }
    assert!(
        !lines.iter().any(|line| line.contains("127.0.0.1:1")),
        "{lines:#?}"
    );
}

/// Anything that looks like a secret is redacted, wherever it occurs.
#[test]
fn secrets_stay_secret() {
    let text = "[[route]]\nto = [\"sip:a@127.0.0.1\"]\nurl = \"http://me:pass@127.0.0.1:9/r\"";
    let shown = Config::show(Some(("c", text)), &Env::default(), &Flags::default());
    // Even if the URL is rejected, the password must not appear.
    let text = shown.map_or_else(|_| String::new(), |shown| format!("{shown:?}"));
    assert!(!text.contains("pass"), "{text}");
    let hidden = show::redact("password", serde_json::json!("x"));
    assert_eq!(hidden, "(secret)");
    let inner = show::redact("auth", serde_json::json!([{"api_token": "x", "user": "y"}]));
    assert_eq!(
        inner,
        serde_json::json!([{"api_token": "(secret)", "user": "y"}])
    );
    let url = show::redact("url", serde_json::json!("http://a:b@c:1/d"));
    assert_eq!(url, "http://(secret)@c:1/d");
    for (key, value, shown) in [
        ("stream", "wss://c/ws?token=a@b", "wss://c/ws?(secret)"),
        ("url", "http://c?code=a@b", "http://c?(secret)"),
        ("redis", "redis://u:a/?@b@c/0", "redis://(secret)@c/0"),
        ("add", "X-Api-Key: a", "X-Api-Key: (secret)"),
        ("add", "X-Account: a", "X-Account: a"),
        ("add", "Cookie: s=a", "Cookie: (secret)"),
        ("add", "X-Mapping: a", "X-Mapping: a"),
        ("add", "X: <http://c/x?a>", "X: <http://c/x?(secret)>"),
        ("url", "http://c/b#a", "http://c/b#(secret)"),
        ("to", "sip:a@c:5060;lr", "sip:a@c:5060;lr"),
        ("to", "sip:(?:a|b)@c", "sip:(?:a|b)@c"),
        ("to", "sip:u:a@c;token=a", "sip:u:(secret)@c;token=(secret)"),
    ] {
        assert_eq!(show::redact(key, serde_json::json!(value)), shown);
    }
}

#[test]
fn trunk_docs_examples_load_unchanged() {
    let page = include_str!("../../../docs/trunks.md");
    let blocks: Vec<&str> = page.split("```toml\n").skip(1).collect();
    assert!(blocks.len() >= 5);
    for block in blocks {
        let (text, _) = block.split_once("```").expect("the code block is closed");
        let loaded = Config::load(Some(("page", text)), &Env::default(), &Flags::default());
        let config = loaded.unwrap_or_else(|problems| panic!("{text}\n{problems:?}"));
        let listens = |warning: &String| warning.starts_with("no SIP listener");
        assert!(config.warnings.iter().all(listens), "{text}");
        assert!(!config.app.routing.peers.is_empty());
    }
}
