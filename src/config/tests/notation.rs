//! Tests the alternative notations of values, and the hints for syntax errors.

use super::*;

fn shown(text: &str) -> Vec<(String, serde_json::Value)> {
    let all = Config::show(Some(("c", text)), &Env::default(), &Flags::default());
    let all = all.unwrap_or_else(|problems| panic!("{text}: {problems}"));
    all.into_iter()
        .map(|setting| (setting.key, setting.value))
        .collect()
}

#[test]
fn short_notations_give_the_same_settings() {
    let listener = "[sip]\ncertificates = 'c'\n[[sip.listener]]\nlisten = ";
    let cluster = "[node]\nname = 'a'\n[cluster]\npki = 'p'\n";
    let registrar = "[registrar]\ndomains = ['a.test']\nusers = 'u'\n";
    for (table, short, long) in [
        (listener, "'UDP://10.0.0.1'", "'udp://10.0.0.1:5060'"),
        (listener, "'Tls://[::1]'", "'tls://[::1]:5061'"),
        (listener, "'wss://10.0.0.1/sip'", "'wss://10.0.0.1:443/sip'"),
        (cluster, "seeds = 'a.test'", "seeds = ['a.test:7060']"),
        (cluster, "listen = '10.0.0.1'", "listen = '10.0.0.1:7060'"),
        (
            cluster,
            "listen = '0.0.0.0:7'\nadvertise = '10.0.0.1'",
            "listen = '0.0.0.0:7'\nadvertise = '10.0.0.1:7'",
        ),
        (
            "[admin]\n",
            "listen = '127.0.0.2'",
            "listen = '127.0.0.2:8060'",
        ),
        ("[app]\n", "ring_ms = '1.5s'", "ring_ms = 1500"),
        (
            "[[route]]\n",
            "ring_timeout_s = '2m'",
            "ring_timeout_s = 120",
        ),
        (registrar, "expires_s.max = '1h'", "expires_s.max = 3600"),
    ] {
        let [short, long] = [short, long].map(|value| format!("{table}{value}"));
        assert_eq!(shown(&short), shown(&long));
        let [short, long] = [short, long].map(|text| format!("{:?}", load_file(&text).unwrap()));
        assert_eq!(short, long);
    }
}

#[test]
fn single_value_counts_as_a_list() {
    let routes = |sources: &str, to: &str, weights: &str| {
        let text = format!(
            "[[peer]]\nname = 'x'\nsources = {sources}\n[[route]]\nto = {to}\nweights = {weights}"
        );
        format!("{:?}", load_file(&text).unwrap().app.routing)
    };
    assert_eq!(
        routes("'192.0.2.0-192.0.2.3'", "'sip:a@192.0.2.1'", "1"),
        routes("['192.0.2.0/30']", "['sip:a@192.0.2.1']", "[1]")
    );
}

#[test]
fn invalid_value_gives_one_error_with_its_cause() {
    for (text, expected) in [
        (
            "[node]\nstop_timeout_s = '1.5s'",
            "\"1.5s\"; expected a whole number of seconds",
        ),
        (
            "[node]\nstop_timeout_s = '2h'",
            "7200 is out of range: 1 to 3600",
        ),
        ("[node]\nweight = '5s'", "expected a non-negative integer"),
        (
            "[[peer]]\nname = 'x'\nsources = 7",
            "expected an array of strings",
        ),
        (
            "[[peer]]\nname = 'x'\nsources = '192.0.2.9-1'",
            "is not a valid network",
        ),
        (
            "[[peer]]\nname = 'x'\nsources = '192.0.2.x'",
            "is not a valid network",
        ),
        (
            "[sip]\ndscp = 184",
            "c.toml:2: sip.dscp: 184 is out of range",
        ),
        (
            "[sip]\ncertificates = [{ cert = 'c' }]",
            "a certificate needs both files",
        ),
        ("[sip]\ncertificates = [7]", "expected a string or a table"),
    ] {
        let errors = errors(text);
        assert_eq!(errors.len(), 1, "{errors:?}");
        assert_contains(&errors[0], expected);
    }
}

#[test]
fn syntax_errors_suggest_a_fix() {
    for (line, expected) in [
        (r#"match.uri = "^sip:(\d+)@""#, "use single quotes"),
        ("ring_timeout_s = 30s # short", "or \"30s\" with quotes"),
        ("ring_timeout_s = 1.5h", "or \"1.5h\" with quotes"),
        ("trusted = yes", "write true,"),
        ("trusted = False", "write false,"),
        ("name = “a”", "typographic quotes"),
        ("name\u{a0}= 'a'", "no-break space"),
        ("; a comment", "a comment begins with #"),
        ("name = 'a' // a comment", "a comment begins with #"),
        ("name: 'a'", "key = value"),
        ("name => 'a'", "key = value"),
        ("sources = [10.0.0.1]", "between quotes"),
        ("listen = udp://10.0.0.1:5060", "between quotes"),
        ("```toml", "code fence"),
        ("[route]", "double brackets"),
    ] {
        let error = load_file(&format!("[route]\n{line}\n")).unwrap_err();
        assert_starts_with(&error, "c.toml:2: ");
        assert_contains(&error, expected);
    }
}

#[test]
fn certificate_files_may_be_named_and_reloaded() {
    let load = |list: &str| {
        let text = format!("[sip]\ncertificates = {list}");
        Config::load_listed(Some(("c", &text)), &Env::default(), &Flags::default(), None).unwrap()
    };
    let files = |config: &Config| -> Vec<String> {
        let all = config.certificate_files().into_iter();
        all.map(|files| format!("{} {}", files.cert.display(), files.key.display()))
            .collect()
    };
    let mixed = load("['a', { cert = 'b', key = 'c' }]").config;
    assert_eq!(files(&mixed), ["a.pem a.key", "b c"]);
    let running = load("{ cert = 'a', key = 'b' }");
    let reloaded = load("[{ cert = 'a', key = 'b' }, { cert = 'c', key = 'd' }]");
    let change = ConfigDiff::between(&running, reloaded).unwrap();
    assert_eq!(change.changed, ["[sip] certificates"]);
    assert_eq!(files(&change.config), ["a b", "c d"]);
}

/// A reader that counts lines from the start of the file for each key needs about 10^12 steps here.
#[test]
fn large_file_is_loaded_with_correct_lines() {
    let route = |number: u32| format!("[[route]]\nring_timeout_s = {}\n", 1 + number % 60);
    let text = "\n".repeat(8_000_000) + &(0..10_000).map(route).collect::<String>();
    let all = Config::show(Some(("c", &text)), &Env::default(), &Flags::default()).unwrap();
    let last = all
        .iter()
        .rfind(|setting| setting.table == "route")
        .unwrap();
    assert_eq!((last.item, &*last.from), (Some(9_999), "c:8020000"));
}
