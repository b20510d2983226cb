//! Compares the settings that all members should share, also between releases.
//!
//! Members first compare a hash of those settings. Another release may compute that hash
//! differently, and a hash does not show what differs. This module therefore compares the listed
//! settings key by key.

use std::collections::BTreeMap;

use callring_runtime::config_reader::Setting;

/// For each value of a setting, as JSON, the names of the members that have it.
type MembersByValue<'a> = BTreeMap<String, Vec<&'a str>>;

/// One setting across all members.
#[derive(Default)]
struct Comparison<'a> {
    /// Whether any member's value is not a default.
    is_given: bool,
    values: MembersByValue<'a>,
}

/// Returns whether all members should have the same value. Paths, addresses of their own and the
/// URLs of local servers may differ.
fn is_shared(setting: &Setting) -> bool {
    let key = &*setting.key;
    match &*setting.table {
        "app" | "route" | "task" => true,
        "replication" => matches!(key, "copies" | "ack" | "when" | "silence_ms" | "alone"),
        "cluster" => key == "membership",
        "sip" => matches!(key, "merged" | "session_expires_s"),
        "limits" => key == "calls_per_position",
        "peer" => !matches!(key, "identity" | "password_file"),
        "registrar" => matches!(key, "domains" | "expires_s" | "contacts" | "over"),
        "media" => matches!(key, "ng" | "dscp"),
        table => {
            let keys = [
                "timeout_ms",
                "patience_s",
                "legless_s",
                "fallback",
                "hold",
                "dial_to",
                "refer_from",
                "cut_prompts",
            ];
            table.starts_with("app.") && keys.contains(&key)
        }
    }
}

/// Returns the shared settings that differ between the named members. A setting that has its
/// default on all members is ignored, because each release has its own list of defaults.
#[must_use]
pub fn differing_settings<'a>(
    members: &[(&'a str, &[Setting])],
) -> BTreeMap<String, MembersByValue<'a>> {
    let mut comparisons: BTreeMap<String, Comparison<'a>> = BTreeMap::new();
    for (name, settings) in members {
        for setting in settings.iter().filter(|setting| is_shared(setting)) {
            let item = setting
                .item
                .map(|item| format!("[{item}]"))
                .unwrap_or_default();
            let key = format!("{}{item}.{}", setting.table, setting.key);

            let comparison = comparisons.entry(key).or_default();
            comparison.is_given |= setting.from != "default";
            comparison
                .values
                .entry(setting.value.to_string())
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
    use super::*;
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
}
