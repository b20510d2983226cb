//! The list of all tables, and the keys of those that belong to no single feature.
//!
//! [`callring_runtime::config_reader::keys`] explains how to add a setting.

pub(super) mod admin;
pub(super) mod api;
pub(super) mod app;
pub(super) mod cluster;
pub(super) mod limits;
pub(super) mod listener;
pub(super) mod node;
pub(super) mod peer;
pub(super) mod replication;
pub(super) mod route;
pub(super) mod sip;
pub(super) mod virtual_ip;

use callring_media::engine;
use callring_runtime::config_reader::keys::{Key, Reload, Sharing};
use callring_runtime::config_reader::{ProgramSetting, Setting};
use callring_runtime::store;
use callring_webhooks::http_client_config;
use serde_json::Value;

use super::{Config, periodic};
use crate::{cdr, registrar, trace};

/// Stands for every `[app.NAME]`.
pub(super) const REMOTE_APP: &str = "app.NAME";
pub(super) const LISTENER: &str = "sip.listener";

/// All tables, in the order of `callring config show`.
pub(super) const TABLES: &[Table] = &[
    Table::new("node").keys(&[node::KEYS]),
    Table::new("sip").keys(&[sip::KEYS]),
    Table::new(LISTENER).keys(&[listener::KEYS]),
    Table::new("virtual_ip").keys(&[virtual_ip::KEYS]),
    Table::new("cluster")
        .keys(&[cluster::KEYS])
        .effective(cluster::effective),
    Table::new("replication")
        .keys(&[replication::KEYS, store::config::KEYS])
        .effective(replication::effective),
    Table::new("limits").keys(&[limits::KEYS]),
    Table::new("trace").keys(&[trace::config::KEYS]),
    Table::new("cdr").keys(&[cdr::config::KEYS]),
    Table::new("http").keys(&[http_client_config::KEYS]),
    Table::new("admin")
        .keys(&[admin::KEYS])
        .effective(admin::effective),
    Table::new("api").keys(&[api::KEYS]),
    Table::new("app")
        .keys(&[app::KEYS])
        .effective(app::effective),
    Table::new(REMOTE_APP)
        .keys(callring_webhooks::config::APP_KEYS)
        .reload(Reload::Rule),
    Table::new("app.NAME.number").keys(&[callring_webhooks::config::NUMBER_KEYS]),
    Table::new("registrar").keys(&[registrar::config::KEYS]),
    Table::new("peer")
        .keys(&[peer::KEYS])
        .reload(Reload::Rule)
        .shared(),
    Table::new("route")
        .keys(&[route::KEYS])
        .reload(Reload::Rule)
        .shared(),
    Table::new("task").keys(&[periodic::KEYS]),
    Table::new("media").keys(&[engine::config::KEYS]),
];

/// A table, or an array of tables, of the configuration file.
pub(super) struct Table {
    pub(super) name: &'static str,
    /// The declared keys, in one list for each module that has some.
    keys: &'static [&'static [&'static Key]],
    /// Returns what `config show` lists for a key, from its name and its given value or default.
    pub(super) effective: fn(&str, Value, &Config) -> Option<Value>,
    /// The reload rule of the settings that are not in `keys`.
    reload: Reload,
    /// The sharing of the settings that are not in `keys`, which a member of a later release may
    /// list.
    sharing: Sharing,
}

impl Table {
    /// Declares a table whose settings are local, and change at a restart.
    const fn new(name: &'static str) -> Self {
        Self {
            name,
            keys: &[],
            effective: |_, value, _| Some(value),
            reload: Reload::Restart,
            sharing: Sharing::Local,
        }
    }

    const fn keys(self, keys: &'static [&'static [&'static Key]]) -> Self {
        Self { keys, ..self }
    }

    const fn effective(self, effective: fn(&str, Value, &Config) -> Option<Value>) -> Self {
        Self { effective, ..self }
    }

    const fn reload(self, reload: Reload) -> Self {
        Self { reload, ..self }
    }

    const fn shared(self) -> Self {
        Self {
            sharing: Sharing::Value,
            ..self
        }
    }

    pub(super) fn declared_keys(&self) -> impl Iterator<Item = &'static Key> {
        self.keys.iter().copied().flatten().copied()
    }

    fn key(&self, name: &str) -> Option<&'static Key> {
        self.declared_keys().find(|key| key.name == name)
    }
}

/// Returns all declared keys.
pub(super) fn all() -> impl Iterator<Item = &'static Key> {
    TABLES.iter().flat_map(Table::declared_keys)
}

/// Returns the index of a setting's table in [`TABLES`]. A member of a later release may list a
/// table that is not there.
pub(super) fn table_index(setting: &Setting) -> Option<usize> {
    let name = if setting.table.starts_with("app.") {
        REMOTE_APP
    } else {
        &setting.table
    };
    TABLES.iter().position(|table| table.name == name)
}

/// Returns when a change of the setting takes effect.
pub(super) fn reload(setting: &Setting) -> Reload {
    let Some(index) = table_index(setting) else {
        return Reload::Restart;
    };

    let table = &TABLES[index];
    let key = table.key(&setting.key);
    key.map_or(table.reload, |key| key.reload)
}

/// Returns what all members should have in common in the setting.
pub(super) fn sharing(setting: &Setting) -> Sharing {
    let Some(index) = table_index(setting) else {
        return match setting.program {
            Some(ProgramSetting::Shared) => Sharing::Value,
            Some(ProgramSetting::PerNode) | None => Sharing::Local,
        };
    };

    let table = &TABLES[index];
    let key = table.key(&setting.key);
    key.map_or(table.sharing, |key| key.sharing)
}
