//! Tests of the `[[http]]` tables and the proxy variables.

use super::load_file;
use crate::config::{Config, Env, Flags};

#[test]
fn invalid_tables_are_reported() {
    for (text, expected) in [
        ("ca = 'f'", "`url` is missing"),
        ("url = 'a.example'", "must begin with http://"),
        ("url = 'https://a/?key=1'", "without a query"),
        ("url = 'http://a/'\nca = 'f'", "only to an https:// URL"),
        (
            "url = 'https://a/b'\n[[http]]\nurl = 'https://A:443/b/'",
            "another [[http]]",
        ),
    ] {
        let error = load_file(&format!("[[http]]\n{text}")).expect_err(text);
        assert!(error.contains(expected), "{error}");
    }
}

#[test]
fn variables_have_the_precedence_of_curl() {
    let load = |pairs: &[(&str, &str)]| {
        let env = Env::from_pairs(pairs.iter().copied());
        let config = Config::load(None, &env, &Flags::default()).unwrap();
        assert!(!format!("{config:?}").contains("hunter2"));
        (config.http.load().unwrap(), config.warnings.join("\n"))
    };
    let bad = "socks5://u:hunter2@p";
    let (settings, warnings) = load(&[("HTTP_PROXY", "p:1"), ("HTTPS_PROXY", bad)]);
    assert!(settings.http_proxy.is_none());
    assert!(warnings.contains("HTTPS_PROXY is not usable"), "{warnings}");
    let (settings, warnings) = load(&[("https_proxy", "p:1"), ("HTTPS_PROXY", bad)]);
    assert!(settings.https_proxy.is_some());
    assert!(!warnings.to_lowercase().contains("proxy"), "{warnings}");
}

#[test]
fn docs_example_loads_unchanged() {
    let page = include_str!("../../../docs/api.md");
    let (_, section) = page.split_once("\n## Outgoing requests\n").unwrap();
    let (_, block) = section.split_once("```toml\n").unwrap();
    let config = load_file(block.split_once("```").unwrap().0).unwrap();
    assert_eq!(config.http.files().count(), 2);
}
