//! Turns a member's settings into a configuration for replay. Settings that affect calls are kept,
//! users are masked as they are in messages, and all paths and URLs are replaced.

use callring_proto::base::sort::DynSort as _;
use regex_lite::Regex;
use serde_json::{Value, json};

use super::mask::{Mask, Patterns, is_among, span};
use super::mask_json::{self, edit};
use crate::config_reader::Setting;

/// The placeholder for the users file. A replay generates its own.
pub const USERS_FILE: &str = "{users}";
/// The placeholder for the file with the password that authenticates callring to a peer.
pub const PASSWORD_FILE: &str = "{password}";

/// Tables that do not affect calls.
const DROPPED: &str = "admin api http task trace";
/// Keys that do not affect calls, or that a replay does not need.
const DROPPED_KEYS: &str = "ca conference disk events_url origins pin pin_prompt recording_dir \
                            redis redis_ca redis_password_file redis_sentinels seeds \
                            store_wait_s stream stream_parameters tts_url public_url storage \
                            storage_key_file storage_region status_callback twiml_fallback_url \
                            cors_origins number upstream_url stt_key_file stt_model tts_key_file \
                            tts_model tts_voices";
const URLS: &str = "cdr hangup_url push_url recordings stt_url twiml_url url";
const PATHS: &str = "cert certificates clients key pki secret_file sounds";
/// The arrays of tables.
const REPEATED: &str = "media peer route sip.listener";

/// Collects the patterns that routes and applications apply to masked values.
pub(super) fn patterns<'a>(settings: impl Iterator<Item = &'a Setting>) -> Patterns {
    let (mut addresses, mut fields) = (Vec::new(), Vec::new());
    for Setting { key, value, .. } in settings {
        if key == "match" {
            addresses.extend(["uri", "to", "from"].map(|key| value[key].as_str()));
            fields.push(value["header"].as_str());
        } else if let (Some(all), "dial_to") = (value.as_array(), &**key) {
            addresses.extend(all.iter().map(Value::as_str));
        }
    }
    for all in [&mut addresses, &mut fields] {
        all.dyn_sort();
        all.dedup();
    }
    let address = |text: Option<&str>| Regex::new(text?).ok();
    let field = |text: Option<&str>| {
        let (name, pattern) = text?.split_once(':')?;
        Some((name.trim().to_owned(), pattern.trim().to_owned()))
    };
    Patterns {
        addresses: addresses.into_iter().filter_map(address).collect(),
        fields: fields.into_iter().filter_map(field).collect(),
    }
}

/// Renders the masked settings as TOML.
pub(super) fn config(mask: &mut Mask, settings: Vec<Setting>) -> String {
    let (mut text, mut table) = (String::new(), None);
    let has_users = |one: &Setting| one.table == "registrar" && one.key == "users";
    let has_users = settings.iter().any(has_users);
    let own = settings
        .iter()
        .filter(|one| is_among("fallback url", one.key.as_bytes()));
    let has_own_fallback = Vec::from_iter(own.map(|one| one.table.clone()));
    for mut one in settings {
        if one.table == "registrar" && one.key == "url" {
            // A replay lists all authenticated users in its own file, even those that came from the
            // HTTP directory.
            if has_users {
                continue;
            }
            one.key = "users".to_owned();
        }
        if one.key == "stream" && !has_own_fallback.contains(&one.table) {
            // A replay runs an agent as a webhook application, which has no default fallback.
            (one.key, one.value) = ("fallback".to_owned(), json!([{"hangup": {}}]));
        }
        let is_own = one.table == "node" && is_among("name shards", one.key.as_bytes());
        let is_given = !one.value.is_null() && (one.from != "default" || is_own);
        let is_dropped =
            is_among(DROPPED, one.table.as_bytes()) || is_among(DROPPED_KEYS, one.key.as_bytes());
        let is_remote = one.table.starts_with("app.");
        if is_dropped || !(is_given || is_remote) {
            continue;
        }
        let here = Some((one.table.clone(), one.item));
        if std::mem::replace(&mut table, here) != Some((one.table.clone(), one.item)) {
            text += &match is_among(REPEATED, one.table.as_bytes()) {
                true => format!("[[{}]]\n", one.table),
                false => format!("[{}]\n", one.table),
            };
            if is_remote {
                // even if the application used workers
                text += "url = [\"http://127.0.0.1/\"]\n";
            }
        }
        if is_given && !(is_remote && one.key == "url") {
            mask_setting(mask, &one.key, &mut one.value);
            text += &format!("{} = {}\n", one.key, toml(&one.value));
        }
    }
    text
}

fn mask_setting(mask: &mut Mask, key: &str, value: &mut Value) {
    let is = |list: &str| is_among(list, key.as_bytes());
    match value {
        _ if is("fallback") => mask_json::value(mask, key, value),
        _ if is("match") => {
            if let Some(Value::String(text)) = value.get_mut("header") {
                edit(text, |text| {
                    let name = span(text, |byte| byte != b':');
                    mask.pattern(&mut text[name..]);
                });
            }
        }
        _ if is("ack") && value == "disk" => *value = json!("one"),
        Value::Array(all) => all.iter_mut().for_each(|one| mask_setting(mask, key, one)),
        Value::Object(all) => all
            .iter_mut()
            .for_each(|(key, one)| mask_setting(mask, key, one)),
        Value::String(_) if is(URLS) => *value = json!("http://127.0.0.1/"),
        Value::String(_) if is(PATHS) => *value = json!("masked"),
        Value::String(_) if is("file") => *value = json!("/dev/null"),
        Value::String(_) if is("hold") => *value = json!("masked.wav"),
        Value::String(_) if is("users") => *value = json!(USERS_FILE),
        Value::String(_) if is("password_file") => *value = json!(PASSWORD_FILE),
        Value::String(text) if is("user login") => edit(text, |text| {
            let user = span(text, |byte| byte != b'@');
            mask.user(&mut text[..user]);
        }),
        Value::String(text)
            if is("to register address add from to_header") && text.contains(':') =>
        {
            edit(text, |text| template(mask, text, key));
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
fn template(mask: &mut Mask, text: &mut [u8], key: &str) {
    let plain = text.to_vec();
    let name = span(text, |byte| byte != b':');
    if key == "add" {
        mask.words(&mut text[name..]);
    } else if matches!(key, "from" | "to_header")
        || is_among("sip sips tel registered", &text[..name])
    {
        mask.words(text);
    }
    for at in (0..plain.len()).filter(|at| plain[*at] == b'$') {
        let name = match plain.get(at + 1) {
            Some(b'{') => span(&plain[at..], |byte| byte != b'}'),
            _ => 1 + span(&plain[at + 1..], |byte| byte.is_ascii_alphanumeric()),
        };
        text[at..at + name].copy_from_slice(&plain[at..at + name]);
    }
}

/// Formats a JSON value as TOML, which differs only in its tables.
fn toml(value: &Value) -> String {
    match value {
        Value::Array(all) => {
            let all: Vec<String> = all.iter().map(toml).collect();
            format!("[{}]", all.join(", "))
        }
        Value::Object(all) => {
            let one = |(key, value): (&String, _)| format!("{} = {}", json!(key), toml(value));
            format!(
                "{{ {} }}",
                all.iter().map(one).collect::<Vec<_>>().join(", ")
            )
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
