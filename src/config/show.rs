//! Lists the effective settings with their origins, and redacts secrets.
//!
//! The settings that have defaults, or that a flag or variable can override, are listed from the
//! validated configuration. All other keys in the file are then listed as written, so a new key is
//! never missing. The list serves `callring config show`, the comparison between members, and the
//! detection of changes in a reload. Only the last of these sees the secrets.

use callring_proto::base::sort::DynSort as _;
use callring_runtime::config_reader::keys::Key;
use callring_runtime::config_reader::toml_reader::WrittenKey;
use callring_runtime::config_reader::{Place, Setting};
use callring_runtime::node::Node;
use callring_webhooks::config::{APP_KEYS, RawRemote};
use serde_json::{Value, json};

use super::keys::{self, LISTENER, REMOTE_APP, TABLES};
use super::raw::RawConfig;
use super::{Config, keywords};

/// A key or header whose name contains one of these holds a secret, unless the name ends in
/// `_file`. Case, `-` and `_` do not count.
const SECRET_KEYWORDS: [&str; 7] = [
    "password",
    "secret",
    "token",
    "credential",
    "passphrase",
    "apikey",
    "authorization",
];
/// A header also holds a secret if one of the words of its name is among these.
const SECRET_HEADER_WORDS: [&str; 6] = ["auth", "cookie", "key", "pin", "pwd", "signature"];

/// Lists the effective settings, with their secrets. `written` holds the keys of the file named
/// `file`.
pub(super) fn list(
    raw: &RawConfig,
    config: &Config,
    file: &str,
    written: Vec<WrittenKey>,
) -> Vec<Setting> {
    let mut list = SettingList::default();
    // The listeners and the remote applications are listed one by one, below.
    for table in TABLES
        .iter()
        .filter(|table| ![LISTENER, REMOTE_APP].contains(&table.name))
    {
        list.begin_table(table.name, None);
        for key in table.declared_keys().filter(|key| key.is_listed) {
            let (value, place) = raw.given.or_default(key);
            if let Some(value) = (table.effective)(key.name, value, config) {
                list.add(key.name, value, place);
            }
        }
    }
    list_listeners(&mut list, raw, config);
    list_default_paths(&mut list, config);

    for key in written {
        list.add_written(file, key);
    }
    for remote in &raw.remotes {
        list_remote_defaults(&mut list, remote);
    }

    // The sort is stable, so the order within a table is kept.
    list.settings.dyn_sort_by_key(sort_key);
    list.settings
}

/// Replaces the secrets in `settings`. Every list passes here or through [`for_members`] before
/// it is shown.
pub(crate) fn without_secrets(settings: Vec<Setting>) -> Vec<Setting> {
    redact_all(settings, &|_| "(hidden)".to_owned())
}

/// Like [`without_secrets`], but members can compare the settings of an embedding program, because
/// each value is replaced with a hash under the cluster's key.
pub(crate) fn for_members(settings: Vec<Setting>, node: &Node) -> Vec<Setting> {
    redact_all(settings, &|setting| {
        // The same hash is applied to Call-IDs, with which a caller could test a guessed value. No
        // Call-ID contains a line break.
        let text = format!("{}\n{}", setting.key, setting.value);
        format!("(hidden {:08x})", node.keyed_hash(text.as_bytes()) >> 32)
    })
}

/// `hide` returns the replacement for a value of an embedding program. Which of those are secrets
/// is unknown, so none is shown.
fn redact_all(mut settings: Vec<Setting>, hide: &dyn Fn(&Setting) -> String) -> Vec<Setting> {
    for setting in &mut settings {
        if setting.program.is_some() {
            setting.value = hide(setting).into();
            continue;
        }

        // An application's `pin` opens a conference, and is redacted like a password. The `pin` of
        // a listener or a peer is no secret.
        let is_pin = setting.key == "pin" && setting.table.starts_with("app.");
        let key = if is_pin { "password" } else { &setting.key };
        setting.value = redact(key, std::mem::take(&mut setting.value));
    }
    settings
}

/// Returns the sort key of a setting: the rank of its table, the table's name, which orders the
/// `[app.NAME]`, and the index in an array of tables.
pub(super) fn sort_key(setting: &Setting) -> (usize, String, Option<usize>) {
    let rank = keys::table_index(setting).unwrap_or(TABLES.len());
    (rank, setting.table.clone(), setting.item)
}

/// The settings so far, and the table and item to which `add` adds.
#[derive(Default)]
struct SettingList {
    settings: Vec<Setting>,
    table: String,
    item: Option<usize>,
}

impl SettingList {
    /// Sets the table that the following settings belong to. `item` is the index in an array of
    /// tables.
    fn begin_table(&mut self, table: &str, item: Option<usize>) {
        self.table = table.to_owned();
        self.item = item;
    }

    /// Adds a setting whose origin is `place`, or the default if that is `None`.
    fn add(&mut self, key: &str, value: Value, place: Option<&Place>) {
        self.settings.push(Setting {
            table: self.table.clone(),
            item: self.item,
            key: key.to_owned(),
            value,
            from: match place {
                None => "default".to_owned(),
                Some(Place::File { file, line, .. }) => format!("{file}:{line}"),
                Some(place) => place.to_string(),
            },
            program: None,
        });
    }

    fn contains(&self, table: &str, key: &str) -> bool {
        let is_same_key = |setting: &Setting| setting.table == table && setting.key == key;
        self.settings.iter().any(is_same_key)
    }

    /// Adds a key as the file has it, unless the key is already listed with its effective value. A
    /// flag or a variable may have overridden the file's value.
    fn add_written(&mut self, file: &str, written: WrittenKey) {
        let is_listed = match written.item {
            // `list_listeners` has listed every key of the listeners.
            Some(_) => written.table == LISTENER,
            None => self.contains(&written.table, &written.key),
        };
        if !is_listed {
            self.settings.push(Setting {
                table: written.table,
                item: written.item,
                key: written.key,
                value: written.value,
                from: format!("{file}:{}", written.line),
                program: None,
            });
        }
    }
}

/// Lists the defaults of the keys that an `[app.NAME]` does not set, except the empty ones.
fn list_remote_defaults(list: &mut SettingList, remote: &RawRemote) {
    let table = format!("app.{}", remote.name.value);
    list.begin_table(&table, None);

    for key in APP_KEYS.iter().copied().flatten() {
        let default = remote.default_of(key);
        let is_empty = default.is_null() || default == json!([]);
        if key.is_listed && !is_empty && !list.contains(&table, key.name) {
            list.add(key.name, default, None);
        }
    }
}

fn list_listeners(list: &mut SettingList, raw: &RawConfig, config: &Config) {
    for (item, listener) in config.sip.iter().enumerate() {
        list.begin_table(LISTENER, Some(item));
        let written = raw.listeners.get(item);
        let listen_place = written.map(|written| &written.listen.place);
        let transport = listener.transport.uri_name();
        let path = listener.path.as_deref().unwrap_or_default();
        let url = json!(format!("{transport}://{}{path}", listener.listen));
        list.add("listen", url, listen_place);

        // `advertise` may also be part of the listener's URL.
        let advertise_place = written
            .and_then(|written| keys::listener::ADVERTISE.given(written))
            .map(|given| &given.place)
            .or(listener.advertise.as_ref().and(listen_place));
        list.add("advertise", json!(listener.advertise), advertise_place);

        let scope_place = written
            .and_then(|written| keys::listener::SCOPE.given(written))
            .map(|given| &given.place);
        list.add("scope", json!(keywords::scope(listener.scope)), scope_place);

        let Some(written) = written else {
            continue;
        };
        let listed_if_given: [&Key; 4] = [
            &keys::listener::ORIGINS,
            &keys::listener::PROXIES,
            &keys::listener::CLIENTS,
            &keys::listener::PIN,
        ];
        for key in listed_if_given {
            if let (value, place @ Some(_)) = written.as_ref().or_default(key) {
                list.add(key.name, value, place);
            }
        }
    }
}

/// Lists the paths that the features use even if the file has none.
fn list_default_paths(list: &mut SettingList, config: &Config) {
    let store = config.store.as_ref().filter(|_| config.has_records());
    if let Some(directory) = store.and_then(super::StoreConfig::default_directory) {
        list.begin_table("replication", None);
        list.add("disk", json!(directory), None);
    }

    if let Some(file) = config.cdr.default_file() {
        list.begin_table("cdr", None);
        list.add("file", json!(file), None);
    }
}

fn is_secret(name: &str) -> bool {
    let plain = name.replace(['-', '_'], "").to_ascii_lowercase();
    !name.ends_with("_file") && SECRET_KEYWORDS.iter().any(|word| plain.contains(word))
}

/// Replaces the user information and the query of a URL.
fn redact_url(scheme: &str, rest: &str) -> String {
    let login_end = match scheme {
        // The password of a Redis URL may have an unescaped `/` or `@`.
        "redis" | "rediss" => rest.rfind('@'),
        _ => rest
            .split(['/', '?', '#'])
            .next()
            .and_then(|authority| authority.rfind('@')),
    };

    let (login, location) = login_end.map_or(("", rest), |at| ("(secret)", &rest[at..]));
    // A URL in a header may be in angle brackets.
    let end = if location.ends_with('>') { ">" } else { "" };
    match location.find(['?', '#']) {
        Some(at) => format!("{scheme}://{login}{}(secret){end}", &location[..=at]),
        None => format!("{scheme}://{login}{location}"),
    }
}

fn is_secret_header(name: &str) -> bool {
    is_secret(name)
        || name
            .split('-')
            .map(str::to_ascii_lowercase)
            .any(|word| SECRET_HEADER_WORDS.contains(&word.as_str()))
}

/// Hides the password of a SIP URI, and the parameters that are named like secrets.
fn redact_sip_uri(scheme: &str, rest: &str) -> String {
    let login = rest.split_once('@').and_then(|(login, host)| {
        let (user, _password) = login.split_once(':')?;
        Some((user, host))
    });
    let uri = match login {
        // A regular expression has a colon in `(?:`.
        Some((user, host)) if !user.contains(['(', '[']) => format!("{user}:(secret)@{host}"),
        _ => rest.to_owned(),
    };

    let parts = uri.split(';').map(|part| match part.split_once('=') {
        Some((name, _)) if is_secret(name) => format!("{name}=(secret)"),
        _ => part.to_owned(),
    });
    format!("{scheme}:{}", Vec::from_iter(parts).join(";"))
}

/// Replaces the secrets in a text, which may be an added header, a SIP URI or a URL.
fn redact_text(key: &str, text: String) -> String {
    let is_header = key == "add";
    let is_scheme = |text: &str| text.bytes().all(|byte| byte.is_ascii_alphabetic());

    let Some((prefix, rest)) = text.split_once(':') else {
        return text;
    };
    if is_header && is_secret_header(prefix) {
        return format!("{prefix}: (secret)");
    }
    if matches!(prefix, "sip" | "sips") {
        return redact_sip_uri(prefix, rest);
    }

    // In a header, the text before `://` also contains the header's name.
    match text.split_once("://") {
        Some((scheme, rest)) if is_header || is_scheme(scheme) => redact_url(scheme, rest),
        _ => text,
    }
}

/// Returns the value with its secrets replaced.
pub(super) fn redact(key: &str, value: Value) -> Value {
    match value {
        Value::Null => Value::Null,
        _ if is_secret(key) => json!("(secret)"),
        Value::String(text) => Value::String(redact_text(key, text)),
        Value::Array(items) => items.into_iter().map(|item| redact(key, item)).collect(),
        Value::Object(fields) => {
            let fields = fields.into_iter().map(|(key, value)| {
                let value = redact(&key, value);
                (key, value)
            });
            Value::Object(fields.collect())
        }
        value => value,
    }
}
