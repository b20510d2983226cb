//! Compares a reloaded configuration with the running one, to find which changes apply at once and
//! which need a restart.

use std::collections::BTreeSet;

use callring_proto::base::sort::DynSort as _;

use super::{Config, Setting};

/// The result of comparing the two configurations.
#[derive(Debug)]
pub(crate) struct ConfigDiff {
    /// The configuration to run with after the reload. `settings` lists the same by key.
    pub(crate) config: Config,
    pub(crate) settings: Vec<Setting>,
    /// The changed settings that apply at once, such as `[[route]]`. `restart` lists the others.
    pub(crate) changed: Vec<String>,
    pub(crate) restart: Vec<String>,
}

/// Whether the setting belongs to the call-handling rules, which are applied together or not at
/// all.
fn is_rule(setting: &Setting) -> bool {
    match (&*setting.table, &*setting.key) {
        ("limits", "calls_per_position" | "connections" | "connections_per_source") => false,
        ("sip", "session_expires_s" | "flow_wait_s") | ("replication", "minority") => true,
        (table, _) => matches!(table, "app" | "peer" | "route" | "limits"),
    }
}

/// Whether the rules are validated against this setting: routes name applications, and who may call
/// depends on the listeners and users.
fn rules_depend_on(setting: &Setting) -> bool {
    let table = &*setting.table;
    table.starts_with("app.") || matches!(table, "sip.listener" | "registrar" | "media")
}

fn is_independently_reloadable(setting: &Setting) -> bool {
    matches!(
        (&*setting.table, &*setting.key),
        ("node", "log_level")
            | ("trace" | "http", _)
            | ("limits", "connections" | "connections_per_source")
    )
}

fn names<'a>(settings: impl Iterator<Item = &'a Setting>) -> Vec<String> {
    let name = |one: &Setting| match one.item {
        Some(_) => format!("[[{}]]", one.table),
        None => format!("[{}] {}", one.table, one.key),
    };
    let all: BTreeSet<String> = settings.map(name).collect();
    all.into_iter().collect()
}

impl ConfigDiff {
    /// Compares the `current` configuration with the `reloaded` one. `has_rules` is false if the
    /// program embeds its own application.
    pub(crate) fn between(
        (current, running): (&Config, &[Setting]),
        (reloaded, written): (Config, Vec<Setting>),
        has_rules: bool,
    ) -> Self {
        let place = |one: &Setting| (one.table.clone(), one.item, one.key.clone());
        let lines = |all: &[Setting]| -> BTreeSet<_> {
            let lines = all.iter().map(|one| (place(one), one.value.to_string()));
            lines.collect()
        };
        let (before, after) = (lines(running), lines(&written));
        let places = before.symmetric_difference(&after).map(|(place, _)| place);
        let places: BTreeSet<_> = places.collect();
        let all = running.iter().chain(&written);
        let differ: Vec<&Setting> = all.filter(|one| places.contains(&place(one))).collect();
        let applies_rules = has_rules && !differ.iter().any(|one| rules_depend_on(one));
        // The running listeners may need certificates that those in the new file do not.
        let applies_certs = differ.iter().all(|one| one.table != "sip.listener");
        let is_applied = |one: &Setting| match (&*one.table, &*one.key) {
            ("sip", "certificates") => applies_certs,
            ("cdr", _) => has_rules,
            _ => is_independently_reloadable(one) || applies_rules && is_rule(one),
        };
        let mut config = Config {
            log_level: reloaded.log_level,
            trace: reloaded.trace,
            http: reloaded.http,
            ..current.clone()
        };
        if has_rules {
            config.cdr = reloaded.cdr;
        }
        if applies_certs {
            config.certificates = reloaded.certificates;
            config.certificate_keys = reloaded.certificate_keys;
        }
        config.limits.connections = reloaded.limits.connections;
        config.limits.connections_per_source = reloaded.limits.connections_per_source;
        if applies_rules {
            let tasks = std::mem::replace(&mut config.app, reloaded.app).tasks;
            config.app.tasks = tasks;
        }
        let kept = running.iter().filter(|one| !is_applied(one));
        let applied = written.iter().filter(|one| is_applied(one));
        let mut settings: Vec<Setting> = kept.chain(applied).cloned().collect();
        settings.dyn_sort_by_key(super::show::sort_key);
        Self {
            config,
            settings,
            changed: names(differ.iter().copied().filter(|one| is_applied(one))),
            restart: names(differ.iter().copied().filter(|one| !is_applied(one))),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::{Env, Flags};

    const RUNNING: &str = "[node]\nname = 'a'\n[[sip.listener]]\nlisten = 'udp://192.0.2.1:5060'\n\
        [app]\nkind = 'b2bua'\n[[peer]]\nname = 'pbx'\nsources = ['192.0.2.7']\n\
        [[route]]\nto = ['sip:old@192.0.2.9']\n";

    fn change(edits: &[(&str, &str)]) -> ConfigDiff {
        let load = |text: &str| {
            let (file, env, flags) = (Some(("f", text)), Env::default(), Flags::default());
            let shown = Config::show(file, &env, &flags).unwrap();
            (Config::load(file, &env, &flags).unwrap(), shown)
        };
        let edit = |text: String, (old, new): &(&str, &str)| text.replace(old, new);
        let (current, reloaded) = (
            load(RUNNING),
            load(&edits.iter().fold(RUNNING.into(), edit)),
        );
        ConfigDiff::between((&current.0, &current.1), reloaded, true)
    }

    #[test]
    fn routes_apply_at_once_but_zone_needs_restart() {
        let moved = change(&[("[node]", "# a line more\n[node]")]);
        assert!(moved.changed.is_empty() && moved.restart.is_empty());
        let change = change(&[("old@", "new@"), ("'a'", "'a'\nzone = 'z'")]);
        assert_eq!(change.changed, ["[[route]]"]);
        assert_eq!(change.restart, ["[node] zone"]);
        assert!(format!("{:?}", change.config.app.routes).contains("new@"));
        let zone = change.settings.iter().find(|one| one.key == "zone");
        assert_eq!(change.config.zone, "");
        assert_eq!(zone.unwrap().value, "");
    }

    #[test]
    fn change_of_a_secret_is_noticed() {
        let load = |code| {
            let text = format!("{RUNNING}[cdr]\nurl = 'https://c/?code={code}'");
            Config::load_listed(Some(("f", &text)), &Env::default(), &Flags::default()).unwrap()
        };
        let (config, settings) = load(1);
        let change = ConfigDiff::between((&config, &settings), load(2), true);
        assert_eq!(change.changed, ["[cdr] url"]);
    }

    /// Loopback-only listeners would allow all callers, but the node still listens on its public
    /// address.
    #[test]
    fn listener_change_does_not_create_an_open_relay() {
        let peer = "[[peer]]\nname = 'pbx'\nsources = ['192.0.2.7']\n";
        let change = change(&[("192.0.2.1", "127.0.0.1"), (peer, "")]);
        assert!(!change.config.app.routes.open && change.changed.is_empty());
        let waits = ["[[peer]]", "[[sip.listener]]", "[app] open"];
        assert_eq!(change.restart, waits);
    }
}
