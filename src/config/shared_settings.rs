//! Hashes and compares the settings that all members should share.
//!
//! Each member advertises a hash of its list of shared settings. A hash does not show what differs,
//! and it changes between releases with their defaults. If two hashes differ, the lists themselves
//! are therefore compared, key by key.

use std::collections::BTreeMap;
use std::hash::Hasher as _;
use std::net::IpAddr;

use callring_proto::base::flow::host_of;
use callring_runtime::config_reader::Setting;
use callring_runtime::config_reader::keys::Sharing;
use serde_json::{Value, json};
use siphasher::sip::SipHasher24;

use super::keys;

/// For each value of a setting, as JSON, the names of the members that have it.
type MembersByValue<'a> = BTreeMap<String, Vec<&'a str>>;

/// One setting across all members.
#[derive(Default)]
struct Comparison<'a> {
    /// Whether any member's value is not a default.
    is_given: bool,
    values: MembersByValue<'a>,
}

/// The part of a setting that members compare.
struct SharedSetting {
    /// The value as JSON.
    value: String,
    is_default: bool,
}

/// Returns one member's shared settings by their paths, such as `route[0].to`.
fn shared(settings: &[Setting]) -> BTreeMap<String, SharedSetting> {
    let own_addresses = own_addresses(settings);
    let listener_at = |host: &Value| {
        let ip = host.as_str()?.trim_matches(['[', ']']).parse().ok()?;
        own_addresses.iter().position(|own| *own == Some(ip))
    };

    let mut shared = BTreeMap::new();
    for setting in settings {
        let value = match keys::sharing(setting) {
            Sharing::Local => continue,
            Sharing::Value => without_brackets(&setting.value),
            Sharing::Presence if setting.value.is_null() => continue,
            Sharing::Presence => json!("(set)"),
            Sharing::Address => match listener_at(&setting.value) {
                Some(index) => json!(format!("(address of sip.listener[{index}])")),
                None => setting.value.clone(),
            },
            Sharing::Derived(derive) => derive(&setting.value),
        };

        let Setting { table, key, .. } = setting;
        let path = match setting.item {
            Some(item) => format!("{table}[{item}].{key}"),
            None => format!("{table}.{key}"),
        };
        let compared = SharedSetting {
            value: value.to_string(),
            is_default: setting.from == "default",
        };
        shared.insert(path, compared);
    }
    shared
}

/// Replaces each list of one value by that value, because a file may have either form.
fn without_brackets(value: &Value) -> Value {
    match value {
        Value::Array(items) if items.len() == 1 => without_brackets(&items[0]),
        Value::Object(fields) => fields
            .iter()
            .map(|(key, value)| (key.clone(), without_brackets(value)))
            .collect(),
        value => value.clone(),
    }
}

/// Returns, for each listener, the IP address that it advertises as the node's own
/// (`scope = "node"`).
fn own_addresses(settings: &[Setting]) -> Vec<Option<IpAddr>> {
    let mut listeners: BTreeMap<Option<usize>, BTreeMap<&str, &str>> = BTreeMap::new();
    for setting in settings {
        if setting.table == "sip.listener"
            && let Some(text) = setting.value.as_str()
        {
            let keys = listeners.entry(setting.item).or_default();
            keys.insert(&setting.key, text);
        }
    }

    let own_address = |keys: &BTreeMap<&str, &str>| {
        // `listen` is TRANSPORT://IP:PORT, which a path may follow.
        let bound = keys.get("listen")?.split('/').nth(2)?;
        let advertised = keys.get("advertise").copied().unwrap_or(bound);
        let ip = host_of(advertised).parse().ok()?;
        (keys.get("scope") == Some(&"node")).then_some(ip)
    };
    listeners.values().map(own_address).collect()
}

/// Hashes one member's shared settings.
pub(super) fn hash(settings: &[Setting]) -> u64 {
    let mut hash = SipHasher24::new_with_keys(0, 0);
    for (path, setting) in shared(settings) {
        hash.write(format!("{path} = {}\n", setting.value).as_bytes());
    }
    hash.finish()
}

/// Returns the shared settings that differ between the named members. A setting that has its
/// default on all members is ignored, because each release has its own list of defaults.
#[must_use]
pub fn differing_settings<'a>(
    members: &[(&'a str, &[Setting])],
) -> BTreeMap<String, MembersByValue<'a>> {
    let mut comparisons: BTreeMap<String, Comparison<'a>> = BTreeMap::new();
    for (name, settings) in members {
        for (path, setting) in shared(settings) {
            let comparison = comparisons.entry(path).or_default();
            comparison.is_given |= !setting.is_default;
            comparison
                .values
                .entry(setting.value)
                .or_default()
                .push(name);
        }
    }

    let mut differing = BTreeMap::new();
    for (key, Comparison { is_given, values }) in comparisons {
        let is_equal = values.values().any(|names| names.len() == members.len());
        if is_given && !is_equal {
            differing.insert(key, values);
        }
    }
    differing
}

#[cfg(test)]
mod tests {
    use std::mem::discriminant;

    use super::*;
    use crate::config::tests::load_file;
    use crate::config::{Config, Env, Flags};

    fn differing(first: &str, second: &str) -> Vec<String> {
        let show = |text| Config::show(Some(("f", text)), &Env::default(), &Flags::default());
        let (mut first, second) = (show(first).unwrap(), show(second).unwrap());
        // An earlier release lacks some defaults.
        first.retain(|setting| setting.from != "default" || setting.key != "silence_ms");
        let members = [("a", &*first), ("b", &*second)];
        differing_settings(&members).into_keys().collect()
    }

    #[test]
    fn only_given_shared_settings_count() {
        let copies = |count| format!("[replication]\ncopies = {count}");
        assert_eq!(differing("", "[node]\nzone = 'z'"), [""; 0]);
        assert_eq!(differing("", &copies(3)), [""; 0]);
        assert_eq!(differing("", &copies(2)), ["replication.copies"]);
        let silence = "[replication]\nsilence_ms = 70";
        assert_eq!(differing("", silence), ["replication.silence_ms"]);
        let route = "[[route]]\nwhen = 'early'";
        assert_eq!(differing(route, ""), ["route[0].when"]);
    }

    /// Returns the keys in which two files differ, and requires their hashes to agree with that.
    fn differing_with_hash(first: &str, second: &str) -> Vec<String> {
        let hash = |text| load_file(text).unwrap().shared_hash();
        let keys = differing(first, second);
        assert_eq!(hash(first) == hash(second), keys.is_empty(), "{first}");
        keys
    }

    #[test]
    fn notation_and_order_do_not_count() {
        let first = "[[route]]\nto = ['sip:192.0.2.1']\nring_timeout_s = 60";
        let second = "[[route]]\nring_timeout_s = '1m'\nto = 'sip:192.0.2.1'";
        assert_eq!(differing_with_hash(first, second), [""; 0]);
    }

    #[test]
    fn local_server_counts_only_by_its_presence() {
        let app = "[app.menu]\nurl = 'http://127.0.0.1/'\n";
        let recording = |port| format!("{app}recordings = 'http://127.0.0.1:{port}/'");
        assert_eq!(differing_with_hash(&recording(1), &recording(2)), [""; 0]);
        assert_eq!(
            differing_with_hash(&recording(1), app),
            ["app.menu.recordings"]
        );
    }

    #[test]
    fn own_address_counts_as_its_listener() {
        let file = |ip, scope| {
            format!(
                "[[sip.listener]]\nlisten = 'udp://{ip}:5060'\nscope = '{scope}'\n\
                 [[peer]]\nname = 'pbx'\nsources = ['10.0.0.9']\nidentity = '{ip}'"
            )
        };
        for (first, second) in [("10.0.0.1", "10.0.0.2"), ("[fd00::1]", "[fd00::2]")] {
            let compare = |scope| differing_with_hash(&file(first, scope), &file(second, scope));
            assert_eq!(compare("node"), [""; 0]);
            assert_eq!(compare("cluster"), ["peer[0].identity"]);
        }
    }

    /// A member that compared other keys would differ from one of 0.1.2 with the same file.
    #[test]
    fn tables_share_the_same_keys_as_release_0_1_2() {
        for table in keys::TABLES {
            for key in table.declared_keys() {
                let expected = match (table.name, key.name) {
                    (
                        keys::REMOTE_APP,
                        "timeout_ms" | "patience_s" | "legless_s" | "fallback" | "hold" | "dial_to"
                        | "refer_from" | "cut_prompts" | "account_sid",
                    ) => Sharing::Value,
                    (
                        keys::REMOTE_APP,
                        "recordings" | "storage" | "twiml_url" | "stream" | "conference" | "queue",
                    ) => Sharing::Presence,
                    (keys::REMOTE_APP | keys::LISTENER, _) | ("peer", "password_file") => {
                        Sharing::Local
                    }
                    ("peer", "identity") => Sharing::Address,
                    ("peer" | "route", _) => Sharing::Value,
                    _ => continue,
                };
                let is_same = discriminant(&key.sharing) == discriminant(&expected);
                assert!(is_same, "{}.{}", table.name, key.name);
            }
        }
    }

    #[test]
    fn waiting_for_the_store_is_local() {
        let waits = "[replication]\nack = 'disk'\ndisk = 'store'";
        assert_eq!(differing_with_hash(waits, ""), [""; 0]);
    }

    #[test]
    fn hash_notices_a_different_secret_in_a_shared_setting() {
        let hash = |code| {
            let text = format!("[[task]]\nname = 'a'\nevery_s = 9\nurl = 'http://a/?code={code}'");
            load_file(&text).unwrap().shared_hash()
        };
        assert_ne!(hash(1), hash(2));
    }
}
