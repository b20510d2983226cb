//! A configuration that was read anew beside the one that a node runs with: what holds from now on,
//! and what has to wait for a restart. Must not know how either is put to use.

use std::collections::BTreeSet;

use super::{Config, Setting};

/// What comes of the two.
#[derive(Debug)]
pub(crate) struct Change {
    /// What the node is to run with, and the same setting by setting.
    pub(crate) config: Config,
    pub(crate) settings: Vec<Setting>,
    /// What differs and holds now, and what differs and does not: `[[route]]`, `[node] zone`.
    pub(crate) changed: Vec<String>,
    pub(crate) restart: Vec<String>,
}

/// Whether it is part of what decides on calls, which is taken whole or not at all.
fn is_rule(setting: &Setting) -> bool {
    match (&*setting.table, &*setting.key) {
        ("limits", "calls_per_position" | "connections" | "connections_per_source") => false,
        ("sip", "session_expires_s" | "flow_wait_s") => true,
        (table, _) => matches!(table, "app" | "peer" | "route" | "limits"),
    }
}

/// Rules are judged together with these: routes name applications, and who may call depends on
/// listeners and users.
fn bears_rules(setting: &Setting) -> bool {
    let table = &*setting.table;
    table.starts_with("app.") || matches!(table, "sip.listener" | "registrar" | "media")
}

fn stands_alone(setting: &Setting) -> bool {
    matches!(
        (&*setting.table, &*setting.key),
        ("node", "log_level") | ("trace", _) | ("limits", "connections" | "connections_per_source")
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

impl Change {
    /// From what `runs` to what is `read`. Without `has_rules` the program has its own application.
    pub(crate) fn between(
        (runs, running): (&Config, &[Setting]),
        (read, written): (Config, Vec<Setting>),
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
        let takes_rules = has_rules && !differ.iter().any(|one| bears_rules(one));
        // The listeners that run may need what those in the file do not.
        let takes_keys = differ.iter().all(|one| one.table != "sip.listener");
        let is_taken = |one: &Setting| match (&*one.table, &*one.key) {
            ("sip", "certificates") => takes_keys,
            _ => stands_alone(one) || takes_rules && is_rule(one),
        };
        let mut config = Config {
            log_level: read.log_level,
            trace: read.trace,
            ..runs.clone()
        };
        if takes_keys {
            config.certificates = read.certificates;
        }
        config.limits.connections = read.limits.connections;
        config.limits.connections_per_source = read.limits.connections_per_source;
        if takes_rules {
            let tasks = std::mem::replace(&mut config.app, read.app).tasks;
            config.app.tasks = tasks;
        }
        let kept = running.iter().filter(|one| !is_taken(one));
        let taken = written.iter().filter(|one| is_taken(one));
        let mut settings: Vec<Setting> = kept.chain(taken).cloned().collect();
        settings.sort_by_key(super::show::order);
        Self {
            config,
            settings,
            changed: names(differ.iter().copied().filter(|one| is_taken(one))),
            restart: names(differ.iter().copied().filter(|one| !is_taken(one))),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::{Env, Flags};

    const RUNS: &str = "[node]\nname = 'a'\n[[sip.listener]]\nlisten = 'udp://192.0.2.1:5060'\n\
        [app]\nkind = 'b2bua'\n[[peer]]\nname = 'pbx'\nsources = ['192.0.2.7']\n\
        [[route]]\nto = ['sip:old@192.0.2.9']\n";

    fn change(edits: &[(&str, &str)]) -> Change {
        let load = |text: &str| {
            let (file, env, flags) = (Some(("f", text)), Env::default(), Flags::default());
            let shown = Config::show(file, &env, &flags).unwrap();
            (Config::load(file, &env, &flags).unwrap(), shown)
        };
        let edit = |text: String, (old, new): &(&str, &str)| text.replace(old, new);
        let (runs, read) = (load(RUNS), load(&edits.iter().fold(RUNS.into(), edit)));
        Change::between((&runs.0, &runs.1), read, true)
    }

    #[test]
    fn routes_hold_at_once_and_a_zone_waits() {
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

    /// On loopback alone everybody may call; this node still listens where it did.
    #[test]
    fn rules_for_other_listeners_open_no_door() {
        let peer = "[[peer]]\nname = 'pbx'\nsources = ['192.0.2.7']\n";
        let change = change(&[("192.0.2.1", "127.0.0.1"), (peer, "")]);
        assert!(!change.config.app.routes.open && change.changed.is_empty());
        let waits = ["[[peer]]", "[[sip.listener]]", "[app] open"];
        assert_eq!(change.restart, waits);
    }
}
