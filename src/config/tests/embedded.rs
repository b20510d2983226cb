//! Tests of the configuration of a program that embeds its own application.

use std::collections::BTreeMap;
use std::time::Duration;

use callring_apps::Answer;
use callring_proto::app::Apps;
use callring_proto::base::quota::Quotas;
use callring_proto::base::task::Periodic;
use callring_runtime::tasks::Tasks;
use serde::Deserialize;
use serde::de::DeserializeOwned;

use crate::config::{Config, ConfigDiff, Embedded, EmbeddedApps, Env, Flags, ListedConfig};
use crate::config::{differing_settings, without_secrets};

#[derive(Default, Deserialize)]
#[serde(default)]
struct Settings {
    address: String,
    pin: u16,
    mode: Option<Mode>,
    rate: Vec<Rate>,
    accounts: BTreeMap<String, String>,
}

#[derive(Deserialize)]
#[serde(rename_all = "lowercase")]
enum Mode {
    Strict,
}

#[derive(Deserialize)]
#[expect(dead_code, reason = "only the errors are tested")]
struct Rate {
    cents: u32,
}

fn answer() -> Apps {
    Answer::default().into()
}

fn load_with<S: DeserializeOwned>(text: &str, built: EmbeddedApps) -> Result<ListedConfig, String> {
    let embedded = Embedded::from_table("prepaid", vec!["address"], move |_: S| Ok(built.clone()));
    let (env, flags) = (Env::default(), Flags::default());
    let loaded = Config::load_listed(Some(("c", text)), &env, &flags, Some(&embedded));

    let mut listed = loaded.map_err(|problems| problems.to_string())?;
    listed.config.build_embedded()?;
    Ok(listed)
}

fn without_tasks(apps: Apps) -> EmbeddedApps {
    EmbeddedApps { apps, tasks: None }
}

fn load(text: &str) -> Result<ListedConfig, String> {
    load_with::<Settings>(text, without_tasks(answer()))
}

#[test]
fn errors_are_located_at_any_depth_and_quote_no_value() {
    for (text, expected) in [
        (
            "[[prepaid.rate]]\ncents = 1\n[[prepaid.rate]]\ncents = 2\nprefix = '49'",
            "c:5: unknown setting `prefix` in [prepaid.rate.1]",
        ),
        (
            "[[prepaid.rate]]\ncents = 1\n[[prepaid.rate]]",
            "c:3: prepaid.rate.1: `cents` is missing",
        ),
        (
            "[prepaid]\npin = 123456",
            "c:2: prepaid.pin: invalid value; expected u16",
        ),
        (
            "[prepaid]\npin = 'a, expected b'",
            "c:2: prepaid.pin: expected u16, found string",
        ),
        (
            "[prepaid]\nmode = 'hunter2'",
            "c:2: prepaid.mode: invalid value; expected `strict`",
        ),
        (
            "\nprepaid.accounts.alice = 1",
            "c:2: prepaid.accounts.alice: expected a string, found integer",
        ),
        (
            "[prepiad]",
            "c:1: unknown setting `prepiad` at the top level; did you mean `prepaid`?",
        ),
    ] {
        assert_eq!(load(text).unwrap_err(), expected);
    }

    let syntax = load("[prepaid]\naddress = a.example.com").unwrap_err();
    assert!(syntax.starts_with("c:2: "), "{syntax}");
    let repeated = load("[[prepaid]]").unwrap_err();
    assert!(repeated.starts_with("c:1: prepaid"), "{repeated}");
}

#[test]
fn table_may_be_absent_if_nothing_in_it_is_required() {
    let built = || without_tasks(answer());
    load("").unwrap();
    load_with::<()>("", built()).unwrap();
    load_with::<Option<Rate>>("", built()).unwrap();
    load_with::<()>("[prepaid]\npin = 1", built()).unwrap_err();
}

#[test]
fn no_value_is_shown() {
    let text = "[prepaid]\npin = 4711\naccounts.bob = '4711'\n[[prepaid.rate]]\ncents = 4711";
    let ListedConfig { config, settings } = load(text).unwrap();
    let shown = format!("{config:?} {:?}", without_secrets(settings));
    assert!(
        shown.contains("cents") && !shown.contains("4711"),
        "{shown}"
    );
}

#[test]
fn members_compare_all_but_the_per_node_keys() {
    let differing = |first: &str, second: &str| {
        let [first, second] = [first, second].map(|keys| load(&format!("[prepaid]\n{keys}")));
        let (first, second) = (first.unwrap(), second.unwrap());
        let members = [("a", &*first.settings), ("b", &*second.settings)];
        let keys = Vec::from_iter(differing_settings(&members).into_keys());

        let has_same_hash = first.config.advertised_hash() == second.config.advertised_hash();
        assert_eq!(has_same_hash, keys.is_empty());
        keys
    };
    assert_eq!(differing("address = 'a'", "address = 'b'"), [""; 0]);
    assert_eq!(differing("pin = 1", "pin = 2"), ["prepaid.pin"]);
    assert_eq!(
        differing("rate = [{ cents = 1 }]", "rate = [{ cents = 2 }]"),
        ["prepaid.rate[0].cents"]
    );
}

#[test]
fn change_needs_a_restart_unless_the_applications_can_be_replaced() {
    let needs_restart = |running, reloaded| {
        let running = load_with::<Settings>("prepaid.pin = 1", running).unwrap();
        let reloaded = load_with::<Settings>("prepaid.pin = 2", reloaded).unwrap();
        let change = ConfigDiff::between(&running, reloaded).unwrap();
        assert_eq!(
            [&change.changed[..], &change.restart].concat(),
            ["[prepaid] pin"]
        );
        change.changed.is_empty()
    };

    let plain = without_tasks(answer());
    assert!(!needs_restart(plain.clone(), plain.clone()));

    let with_tasks = EmbeddedApps {
        apps: answer(),
        tasks: Some(Tasks::new()),
    };
    assert!(needs_restart(with_tasks.clone(), with_tasks));

    let sweep = Periodic::new("sweep", Duration::from_secs(9), |_| unreachable!());
    let periodic = without_tasks(answer().periodic(sweep));
    assert!(needs_restart(plain.clone(), periodic));

    let two_apps = without_tasks(answer().with(Answer::default()));
    assert!(needs_restart(two_apps, plain));
}

#[test]
fn setting_applies_unless_the_program_overrides_it_with_a_warning() {
    let text = "sip.flow_wait_s = 7\nlimits.calls = 5";
    let config = load(text).unwrap().config;
    let apps = config.apps().unwrap();
    assert_eq!(apps.flow_wait_time(), Duration::from_secs(7));
    assert_eq!(apps.configured_quotas().unwrap().calls, Some(5));
    assert_eq!(config.override_warnings(), [""; 0]);

    let own = answer().quotas(Quotas::default());
    let own = without_tasks(own.flow_wait(Duration::from_secs(9)));
    let config = load_with::<()>(text, own.clone()).unwrap().config;
    let warnings = config.warnings.join("\n");
    assert!(warnings.contains("sip.flow_wait_s: ignored"), "{warnings}");
    assert!(warnings.contains("[limits]"), "{warnings}");

    let config = load_with::<()>("", own).unwrap().config;
    assert_eq!(config.override_warnings(), [""; 0]);
}
