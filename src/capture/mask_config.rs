//! Turns a member's settings into a configuration for replay. Settings that affect calls are kept,
//! users are masked as they are in messages, and all paths and URLs are replaced.
//!
//! A replay reads none of the member's files and contacts no server, because the recorded responses
//! stand in for them. In the lists below, spaces separate the names.

use callring_proto::base::sort::DynSort as _;
use callring_runtime::config_reader::Setting;
use regex_lite::Regex;
use serde_json::{Value, json};

use super::mask::{Mask, Patterns, is_among, prefix_len};
use super::mask_json::{self, edit_bytes};

/// The placeholder for the users file. A replay generates its own.
pub const USERS_FILE: &str = "{users}";
/// The placeholder for the file with the password that authenticates callring to a peer.
pub const PASSWORD_FILE: &str = "{password}";

/// Tables that do not affect calls.
const DROPPED_TABLES: &str = "admin api http task trace";
/// Keys that do not affect calls, or that a replay does not need.
const DROPPED_KEYS: &str = "ca conference disk events_url origins pin_prompt recording_dir \
                            redis redis_ca redis_password_file redis_sentinels seeds \
                            store_wait_s stream stream_parameters tts_url public_url storage \
                            storage_key_file storage_region status_callback twiml_fallback_url \
                            cors_origins number upstream_url stt_key_file stt_model tts_key_file \
                            tts_model tts_voices";
const URL_KEYS: &str = "cdr hangup_url push_url recordings stt_url twiml_url url";
const PATH_KEYS: &str = "cert certificates clients key pki secret_file sounds";
/// The arrays of tables.
const REPEATED_TABLES: &str = "media peer route sip.listener";

/// Collects the patterns that routes and applications apply to masked values.
pub(super) fn patterns<'a>(settings: impl Iterator<Item = &'a Setting>) -> Patterns {
    let mut uris = Vec::new();
    let mut fields = Vec::new();
    for Setting { key, value, .. } in settings {
        if key == "match" {
            uris.extend(["uri", "to", "from"].map(|key| value[key].as_str()));
            fields.push(value["header"].as_str());
        } else if key == "dial_to"
            && let Some(patterns) = value.as_array()
        {
            uris.extend(patterns.iter().map(Value::as_str));
        }
    }

    for patterns in [&mut uris, &mut fields] {
        patterns.dyn_sort();
        patterns.dedup();
    }

    let uri_pattern = |text: Option<&str>| Regex::new(text?).ok();
    let field_pattern = |text: Option<&str>| {
        let (name, pattern) = text?.split_once(':')?;
        Some((name.trim().to_owned(), pattern.trim().to_owned()))
    };
    Patterns {
        uris: uris.into_iter().filter_map(uri_pattern).collect(),
        fields: fields.into_iter().filter_map(field_pattern).collect(),
    }
}

/// Renders the masked settings as TOML.
pub(super) fn config(mask: &mut Mask, settings: Vec<Setting>) -> String {
    let has_users = settings
        .iter()
        .any(|setting| setting.table == "registrar" && setting.key == "users");
    // An *agent* is an application with `stream` or `conference`, and neither `url` nor
    // `twiml_url`, whose events the node handles itself. An agent has a default `fallback`. For one
    // with `stream`, the loop below writes that out unless the table has its own.
    let tables_with_fallback_or_url: Vec<String> = settings
        .iter()
        .filter(|setting| is_among("fallback url", setting.key.as_bytes()))
        .map(|setting| setting.table.clone())
        .collect();

    let mut text = String::new();
    let mut current_table = None;
    for mut setting in settings {
        if setting.table == "registrar" && setting.key == "url" {
            // A replay lists all authenticated users in its own file, even those that came from the
            // HTTP directory.
            if has_users {
                continue;
            }
            setting.key = "users".to_owned();
        }
        if setting.key == "stream" && !tables_with_fallback_or_url.contains(&setting.table) {
            // A replay runs an agent as a webhook application, which has no default fallback. The
            // agent's `stream` is therefore replaced with the fallback that hangs up.
            setting.key = "fallback".to_owned();
            setting.value = json!([{"hangup": {}}]);
        }

        // Defaults are left out, except for the node's name and its number of shards.
        let keeps_default =
            setting.table == "node" && is_among("name shards", setting.key.as_bytes());
        let is_given = !setting.value.is_null() && (setting.from != "default" || keeps_default);
        let is_remote = setting.table.starts_with("app.");
        // The `pin` of an application is a secret. That of a listener or peer is a source check.
        let is_dropped = is_among(DROPPED_TABLES, setting.table.as_bytes())
            || is_among(DROPPED_KEYS, setting.key.as_bytes())
            || (is_remote && setting.key == "pin")
            || setting.program.is_some();
        // A remote application needs its table even if none of its keys is written.
        if is_dropped || !(is_given || is_remote) {
            continue;
        }

        let table = Some((setting.table.clone(), setting.item));
        if current_table != table {
            current_table = table;
            text += &table_header(&setting.table);
            if is_remote {
                // A replay uses a webhook even if the application used workers.
                text += "url = [\"http://127.0.0.1/\"]\n";
            }
        }

        let is_replaced_url = is_remote && setting.key == "url";
        if is_given && !is_replaced_url {
            mask_setting(mask, &setting.key, &mut setting.value);
            text += &format!("{} = {}\n", setting.key, toml(&setting.value));
        }
    }

    text
}

fn table_header(table: &str) -> String {
    if is_among(REPEATED_TABLES, table.as_bytes()) {
        format!("[[{table}]]\n")
    } else {
        format!("[{table}]\n")
    }
}

/// Masks the value of a setting according to its key, and recursively within arrays and tables.
/// The first arm that matches applies.
fn mask_setting(mask: &mut Mask, key: &str, value: &mut Value) {
    let key_is = |list: &str| is_among(list, key.as_bytes());
    match value {
        _ if key_is("fallback") => mask_json::mask_value(mask, key, value),
        // The patterns on URIs are kept. The pattern on a header is masked, because it may contain
        // a secret token.
        _ if key_is("match") => {
            if let Some(Value::String(text)) = value.get_mut("header") {
                edit_bytes(text, |text| {
                    let name_length = prefix_len(text, |byte| byte != b':');
                    mask.mask_pattern(&mut text[name_length..]);
                });
            }
        }
        // The keys of the store are dropped, so a replay cannot wait for the disk.
        _ if key_is("ack") && value == "disk" => *value = json!("one"),
        Value::Array(items) => items
            .iter_mut()
            .for_each(|item| mask_setting(mask, key, item)),
        Value::Object(fields) => fields
            .iter_mut()
            .for_each(|(key, field)| mask_setting(mask, key, field)),
        Value::String(_) if key_is(URL_KEYS) => *value = json!("http://127.0.0.1/"),
        Value::String(_) if key_is(PATH_KEYS) => *value = json!("masked"),
        Value::String(_) if key_is("file") => *value = json!("/dev/null"),
        Value::String(_) if key_is("hold") => *value = json!("masked.wav"),
        Value::String(_) if key_is("users") => *value = json!(USERS_FILE),
        Value::String(_) if key_is("password_file") => *value = json!(PASSWORD_FILE),
        Value::String(text) if key_is("user login") => edit_bytes(text, |text| {
            let user_length = prefix_len(text, |byte| byte != b'@');
            mask.mask_user(&mut text[..user_length]);
        }),
        Value::String(text)
            if key_is("to register address add from to_header") && text.contains(':') =>
        {
            edit_bytes(text, |text| mask_template(mask, text, key));
        }
        // A new setting with a path or URL is hidden even if the lists above lack it.
        Value::String(text) if text.starts_with('/') => *value = json!("masked"),
        Value::String(text) if text.starts_with("http") && text.contains("://") => {
            *value = json!("http://127.0.0.1/");
        }
        _ => {}
    }
}

/// Masks a target URI, an address or a `Name: value` header, keeping placeholders such as `$1` and
/// `${source}`.
fn mask_template(mask: &mut Mask, text: &mut [u8], key: &str) {
    let plain = text.to_vec();
    let name_length = prefix_len(text, |byte| byte != b':');
    if key == "add" {
        // An added header keeps its name.
        mask.mask_sip(&mut text[name_length..]);
    } else if matches!(key, "from" | "to_header")
        || is_among("sip sips tel registered", &text[..name_length])
    {
        mask.mask_sip(text);
    }

    // Restore the placeholders.
    for at in (0..plain.len()).filter(|at| plain[*at] == b'$') {
        let length = match plain.get(at + 1) {
            Some(b'{') => prefix_len(&plain[at..], |byte| byte != b'}'),
            _ => 1 + prefix_len(&plain[at + 1..], |byte| byte.is_ascii_alphanumeric()),
        };
        text[at..at + length].copy_from_slice(&plain[at..at + length]);
    }
}

/// Formats a JSON value as TOML, which differs only in its tables.
fn toml(value: &Value) -> String {
    match value {
        Value::Array(items) => {
            let items: Vec<String> = items.iter().map(toml).collect();
            format!("[{}]", items.join(", "))
        }
        Value::Object(fields) => {
            let fields: Vec<String> = fields
                .iter()
                .map(|(key, value)| format!("{} = {}", json!(key), toml(value)))
                .collect();
            format!("{{ {} }}", fields.join(", "))
        }
        plain => plain.to_string(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn paths_and_urls_are_hidden() {
        let mut mask = Mask::new([1; 16], Patterns::default());
        for (key, mut value) in [
            ("file", json!("customer.jsonl")),
            (
                "certificates",
                json!([{"cert": "customer.pem", "key": "customer.key"}]),
            ),
            ("new", json!(["/customer", "https://customer.example"])),
        ] {
            mask_setting(&mut mask, key, &mut value);
            assert!(!value.to_string().contains("customer"), "{value}");
        }
    }
}
