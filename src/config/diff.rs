//! Compares a reloaded configuration with the running one, to find which changes apply at once and
//! which need a restart.
//!
//! Each setting declares its [`Reload`] rule.

use std::collections::BTreeSet;

use callring_proto::base::sort::DynSort as _;
use callring_runtime::config_reader::keys::Reload;

use super::{Config, ListedConfig, Problems, Setting, keys};

/// The result of comparing the two configurations.
#[derive(Debug)]
pub(crate) struct ConfigDiff {
    /// The configuration to run with after the reload.
    pub(crate) config: Config,
    /// The same configuration, listed by key.
    pub(crate) settings: Vec<Setting>,
    /// The changed settings that apply at once, such as `[[route]]`.
    pub(crate) changed: Vec<String>,
    /// The changed settings that need a restart.
    pub(crate) restart: Vec<String>,
}

/// Returns the sorted names of the settings. All keys of an array of tables share one name.
fn names(settings: &[&Setting]) -> Vec<String> {
    let name = |setting: &Setting| match setting.item {
        Some(_) => format!("[[{}]]", setting.table),
        None => format!("[{}] {}", setting.table, setting.key),
    };
    let names: BTreeSet<String> = settings.iter().copied().map(name).collect();
    names.into_iter().collect()
}

/// Returns the settings of both lists that the other list lacks, or has with another value.
fn differences<'a>(running: &'a [Setting], reloaded: &'a [Setting]) -> Vec<&'a Setting> {
    let path = |setting: &Setting| (setting.table.clone(), setting.item, setting.key.clone());
    let entries = |settings: &[Setting]| -> BTreeSet<_> {
        settings
            .iter()
            .map(|setting| (path(setting), setting.value.to_string()))
            .collect()
    };

    let before = entries(running);
    let after = entries(reloaded);
    let changed: BTreeSet<_> = before
        .symmetric_difference(&after)
        .map(|(path, _)| path)
        .collect();

    running
        .iter()
        .chain(reloaded)
        .filter(|setting| changed.contains(&path(setting)))
        .collect()
}

impl ConfigDiff {
    /// Compares the `running` configuration with the `reloaded` one. If the program embeds its own
    /// application, this builds it again, and fails if that does.
    pub(crate) fn between(
        running: &ListedConfig,
        reloaded: ListedConfig,
    ) -> Result<Self, Problems> {
        let ListedConfig {
            config: reloaded,
            settings: reloaded_settings,
        } = reloaded;
        let differing = differences(&running.settings, &reloaded_settings);

        let has_configured_apps = !running.config.is_embedded();
        let embedded = match running.config.embedded.as_ref().zip(reloaded.embedded) {
            Some((running, reloaded)) => running.reload(reloaded)?,
            None => None,
        };

        let applies_embedded = embedded.is_some();
        let applies_rules = differing
            .iter()
            .all(|setting| keys::reload(setting) != Reload::RestartWithRules);
        let has_same_listeners = differing
            .iter()
            .all(|setting| setting.table != "sip.listener");
        let is_applied = |setting: &Setting| match keys::reload(setting) {
            _ if setting.program.is_some() => applies_embedded,
            Reload::Restart | Reload::RestartWithRules => false,
            Reload::Rule => applies_rules,
            Reload::Always => true,
            Reload::UnlessEmbedded => has_configured_apps,
            Reload::UnlessListenersChange => has_same_listeners,
        };

        // The new configuration is the running one, with the settings that apply replaced.
        let mut config = Config {
            log_level: reloaded.log_level,
            trace: reloaded.trace,
            http: reloaded.http,
            ..running.config.clone()
        };
        if applies_embedded {
            config.embedded = embedded;
        }
        if has_configured_apps {
            config.cdr = reloaded.cdr;
        }
        if has_same_listeners {
            config.certificates = reloaded.certificates;
            config.certificate_keys = reloaded.certificate_keys;
        }
        config.limits.connections = reloaded.limits.connections;
        config.limits.connections_per_source = reloaded.limits.connections_per_source;
        if applies_rules {
            // A reload does not change the periodic tasks.
            let tasks = std::mem::replace(&mut config.app, reloaded.app).tasks;
            config.app.tasks = tasks;
        }

        // The list of settings is merged in the same way.
        let kept = running
            .settings
            .iter()
            .filter(|setting| !is_applied(setting));
        let applied = reloaded_settings
            .iter()
            .filter(|setting| is_applied(setting));
        let mut settings: Vec<Setting> = kept.chain(applied).cloned().collect();
        settings.dyn_sort_by_key(super::show::sort_key);
        config.shared_hash = super::shared_settings::hash(&settings);

        let (changed, restart): (Vec<_>, Vec<_>) = differing
            .into_iter()
            .partition(|setting| is_applied(setting));
        Ok(Self {
            config,
            settings,
            changed: names(&changed),
            restart: names(&restart),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::tests::load_file;
    use crate::config::{Env, Flags};

    const RUNNING: &str = "[node]\nname = 'a'\n[[sip.listener]]\nlisten = 'udp://192.0.2.1:5060'\n\
        [app]\nkind = 'b2bua'\n[[peer]]\nname = 'pbx'\nsources = ['192.0.2.7']\n\
        [[route]]\nto = ['sip:old@192.0.2.9']\n";

    fn change(edits: &[(&str, &str)]) -> ConfigDiff {
        let load = |text: &str| {
            let (file, env, flags) = (Some(("f", text)), Env::default(), Flags::default());
            ListedConfig {
                settings: Config::show(file, &env, &flags).unwrap(),
                config: Config::load(file, &env, &flags).unwrap(),
            }
        };
        let edit = |text: String, (old, new): &(&str, &str)| text.replace(old, new);
        let (running, reloaded) = (
            load(RUNNING),
            load(&edits.iter().fold(RUNNING.into(), edit)),
        );
        ConfigDiff::between(&running, reloaded).unwrap()
    }

    #[test]
    fn routes_apply_at_once_but_zone_needs_restart() {
        let moved = change(&[("[node]", "# a line more\n[node]")]);
        assert!(moved.changed.is_empty() && moved.restart.is_empty());
        let change = change(&[("old@", "new@"), ("'a'", "'a'\nzone = 'z'")]);
        assert_eq!(change.changed, ["[[route]]"]);
        assert_eq!(change.restart, ["[node] zone"]);
        assert!(format!("{:?}", change.config.app.routing).contains("new@"));
        let zone = change.settings.iter().find(|setting| setting.key == "zone");
        assert_eq!(change.config.zone, "");
        assert_eq!(zone.unwrap().value, "");
    }

    #[test]
    fn shared_hash_covers_only_the_applied_changes() {
        let hash = |edits: &[(&str, &str)]| change(edits).config.shared_hash();
        let copies = ("[app]", "[replication]\ncopies = 2\n[app]");
        let (waiting, applied) = ([copies], [copies, ("old@", "new@")]);
        assert_eq!(hash(&waiting), hash(&[]));

        let restarted = load_file(&RUNNING.replace("old@", "new@")).unwrap();
        assert_eq!(hash(&applied), restarted.shared_hash());
        assert_ne!(hash(&applied), hash(&[]));
    }

    #[test]
    fn change_of_a_secret_is_noticed() {
        let load = |code| {
            let text = format!("{RUNNING}[cdr]\nurl = 'https://c/?code={code}'");
            Config::load_listed(Some(("f", &text)), &Env::default(), &Flags::default(), None)
                .unwrap()
        };
        let change = ConfigDiff::between(&load(1), load(2)).unwrap();
        assert_eq!(change.changed, ["[cdr] url"]);
    }

    /// Loopback-only listeners would allow all callers, but the node still listens on its public
    /// address.
    #[test]
    fn listener_change_does_not_create_an_open_relay() {
        let peer = "[[peer]]\nname = 'pbx'\nsources = ['192.0.2.7']\n";
        let change = change(&[("192.0.2.1", "127.0.0.1"), (peer, "")]);
        assert!(!change.config.app.routing.open && change.changed.is_empty());
        let waits = ["[[peer]]", "[[sip.listener]]", "[app] open"];
        assert_eq!(change.restart, waits);
    }
}
