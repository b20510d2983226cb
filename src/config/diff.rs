//! Compares a reloaded configuration with the running one, to find which changes apply at once and
//! which need a restart.
//!
//! Each setting declares its [`Reload`] rule.

use std::collections::BTreeSet;

use callring_proto::base::sort::DynSort as _;
use callring_runtime::config_reader::keys::Reload;

use super::app_validation::validate_for_running_listeners;
use super::{Config, ListedConfig, Place, Problem, Problems, Setting, keys};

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
    /// Why the rules are invalid with the running listeners, if they wait for a restart.
    pub(crate) conflict: Option<Problems>,
    /// The remote applications that are new, or whose settings have changed.
    pub(crate) changed_apps: BTreeSet<&'static str>,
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

/// Returns the tables of the form `[app.NAME]`.
fn app_tables(settings: &[Setting]) -> BTreeSet<&str> {
    let tables = settings.iter().map(|setting| setting.table.as_str());
    tables.filter(|table| table.starts_with("app.")).collect()
}

/// Returns the names of the remote applications that depend on any of the `changed` settings.
fn affected_apps(
    running: &Config,
    config: &Config,
    changed: &[&Setting],
) -> BTreeSet<&'static str> {
    let domains = |config: &Config| config.app.routing.domains.clone();
    let is_affected = |name: &&str| {
        changed.iter().any(|setting| {
            let mut path = setting.table.split('.');
            match path.next() {
                Some("app") => path.next() == Some(name),
                Some("media") => running.app.media.is_empty() != config.app.media.is_empty(),
                Some("registrar") => domains(running) != domains(config),
                _ => false,
            }
        })
    };

    let remotes = config.app.remotes.iter();
    let names = remotes.map(|remote| remote.settings.name);
    names.filter(is_affected).collect()
}

/// Returns whether `reloaded` still has each TLS listener of the `running` node.
fn keeps_tls_listeners(running: &Config, reloaded: &Config) -> bool {
    let listeners = running.sip.iter();
    listeners
        .filter(|listener| listener.transport.is_secure())
        .all(|old| {
            reloaded.sip.iter().any(|new| {
                (new.transport, new.listen, &new.advertise)
                    == (old.transport, old.listen, &old.advertise)
            })
        })
}

impl ConfigDiff {
    /// Compares the `running` configuration with the `reloaded` one. If the program embeds its own
    /// application, this builds it again, and fails if that does.
    pub(crate) fn between(
        running: &ListedConfig,
        reloaded: ListedConfig,
    ) -> Result<Self, Problems> {
        let ListedConfig {
            config: mut reloaded,
            settings: mut reloaded_settings,
        } = reloaded;

        let is_listener = |setting: &&Setting| {
            setting.table == keys::LISTENER || (&*setting.table, &*setting.key) == ("api", "listen")
        };
        let written_changes = differences(&running.settings, &reloaded_settings);
        let mut conflict = None;
        if written_changes.iter().any(is_listener) {
            match validate_for_running_listeners(&reloaded, &running.config) {
                Ok(app) => reloaded.app = app,
                Err(problems) => conflict = Some(problems),
            }

            // The effective value of `open` depends on the listeners.
            let is_open = |setting: &&mut Setting| setting.table == "app" && setting.key == "open";
            if let Some(open) = reloaded_settings.iter_mut().find(is_open) {
                open.value = reloaded.app.routing.open.into();
            }
        }
        let differing = differences(&running.settings, &reloaded_settings);
        let applies_rules = conflict.is_none();
        let applies_certificates = keeps_tls_listeners(&running.config, &reloaded);

        let has_configured_apps = !running.config.is_embedded();
        let embedded = match running.config.embedded.as_ref().zip(reloaded.embedded) {
            Some((running, reloaded)) => running.reload(reloaded)?,
            None => None,
        };

        let applies_embedded = embedded.is_some();
        let is_applied = |setting: &Setting| match keys::reload(setting) {
            _ if setting.program.is_some() => applies_embedded,
            Reload::Restart => false,
            Reload::Rule => applies_rules,
            Reload::Always => true,
            Reload::UnlessEmbedded => has_configured_apps,
            Reload::UnlessListenersChange => applies_certificates,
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
        if applies_certificates {
            config.certificates = reloaded.certificates;
            config.certificate_keys = reloaded.certificate_keys;
        }
        config.limits.connections = reloaded.limits.connections;
        config.limits.connections_per_source = reloaded.limits.connections_per_source;
        if applies_rules {
            config.replication.when = reloaded.replication.when;
            config.app = reloaded.app;
            if let Err(text) = config.app.inherit_from(&running.config.app) {
                let place = Place::Missing("app");
                return Err(Problems(vec![Problem { place, text }]));
            }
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

        let (mut changed, restart): (Vec<_>, Vec<_>) = differing
            .into_iter()
            .partition(|setting| is_applied(setting));
        let changed_apps = affected_apps(&running.config, &config, &changed);

        // The defaults of an added or removed application would hide the settings that were edited.
        let added_or_removed = &app_tables(&running.settings) ^ &app_tables(&reloaded_settings);
        changed.retain(|setting| {
            setting.from != "default" || !added_or_removed.contains(setting.table.as_str())
        });
        Ok(Self {
            conflict,
            changed_apps,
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

    const MENU: &str = "[app.menu]\nurl = 'http://127.0.0.1:9/'\n";

    #[test]
    fn pending_listener_blocks_no_other_change() {
        let more = format!(
            "{MENU}[[media]]\nng = '192.0.2.5:2223'\n\
             [registrar]\ndomains = ['example.com']\nurl = 'http://127.0.0.1:9/'\n[[peer]]"
        );
        let change = change(&[(":5060", ":5070"), ("old@", "new@"), ("[[peer]]", &more)]);
        assert_eq!(change.restart, ["[[sip.listener]]"]);
        for name in [
            "[[media]]",
            "[[route]]",
            "[app.menu] url",
            "[registrar] url",
        ] {
            assert!(change.changed.contains(&name.to_owned()), "{name}");
        }
        assert_eq!(change.config.sip[0].listen.port(), 5060);
        assert_eq!(change.changed_apps, ["menu"].into());
    }

    /// Reloads `running` from a file with these further tables.
    fn reload(running: ListedConfig, tables: &str) -> Result<ConfigDiff, Problems> {
        ConfigDiff::between(&running, listed(tables))
    }

    fn listed(tables: &str) -> ListedConfig {
        let text = format!("{RUNNING}{tables}");
        Config::load_listed(Some(("f", &text)), &Env::default(), &Flags::default(), None).unwrap()
    }

    #[test]
    fn only_the_edited_application_changes() {
        let other = MENU.replace("menu", "menu2");
        let edited = format!("{other}{MENU}timeout_ms = 9");
        let change = reload(listed(&format!("{other}{MENU}")), &edited).unwrap();
        assert_eq!(change.changed, ["[app.menu] timeout_ms"]);
        assert_eq!(change.changed_apps, ["menu"].into());
    }

    #[test]
    fn defaults_of_an_added_or_removed_application_are_not_listed() {
        let other = MENU.replace("menu", "menu2");
        let both = format!("{other}{MENU}");
        for (before, after) in [(&other, &both), (&both, &other)] {
            let change = reload(listed(before), after).unwrap();
            assert_eq!(change.changed, ["[app.menu] url"]);
        }
    }

    #[test]
    fn removed_applications_stay_for_their_calls_up_to_a_limit() {
        let many = String::from_iter((0..256).map(|at| MENU.replace("menu", &format!("a{at}"))));
        let ConfigDiff {
            config, settings, ..
        } = reload(listed(&many), MENU).unwrap();
        let apps = config.apps().unwrap();
        assert!(apps.named("a255").is_some() && apps.named("menu").is_some());
        assert_eq!(config.shared_hash(), listed(MENU).config.shared_hash());

        let refused = reload(ListedConfig { config, settings }, "").unwrap_err();
        assert!(refused.to_string().contains("at most 256 removed"));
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
        assert!(change.conflict.is_some());
    }
}
