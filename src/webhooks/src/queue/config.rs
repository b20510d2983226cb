//! Validates the table `[app.NAME.queue]`.

use std::collections::BTreeSet;

use callring_apps::remote::agent_of;
use callring_proto::app::{BoxError, Callee};
use callring_proto::queues::limits::{AGENTS_MAX, CALLERS_MAX};
use callring_proto::queues::{Agent, ListedAgents, QueueName};
use callring_runtime::config_reader::keys::{Json, Key, Reload, Sharing, declare_keys};
use callring_runtime::config_reader::{Sourced, Validator, nearest, parse_seconds};
use serde_json::{Map, Value, json};

use super::responder::{Announcement, Responder};
use crate::conference::check_command;
use crate::config::{RawRemote, RemoteConfig};

declare_keys! {
    pub(crate) table "app.NAME" with reload(Reload::Rule);

    /// Without `url`, the application puts every call into a queue. The keys are `name`, `agents`,
    /// `strategy`, `ring_s`, `wrap_up_s`, `priority`, `max`, `max_wait_s`, `music`, `announce_s`,
    /// `announcement` and `overflow`. With `url`, it only lists the agents. See docs/queues.md.
    /// Default: none.
    const QUEUE: Key<Json> = Key::json("queue")
        .sharing(Sharing::Presence)
        .example(r#"{ agents = ["sip:201@10.0.0.21"] }"#);
}

/// The keys that also apply to an application that responds to its own events.
const LISTING_KEYS: [&str; 3] = ["name", "agents", "max"];
const RESPONDER_KEYS: [&str; 9] = [
    "strategy",
    "ring_s",
    "wrap_up_s",
    "priority",
    "max_wait_s",
    "music",
    "announce_s",
    "announcement",
    "overflow",
];

const ANNOUNCE_S_DEFAULT: u64 = 60;
/// A shorter interval would restart an announcement before it has ended.
const ANNOUNCE_S_MIN: u64 = 5;
const ANNOUNCE_S_MAX: u64 = 3_600;

type Table = Map<String, Value>;

/// An `[app.NAME.queue]`, validated.
#[derive(Clone, Debug)]
pub(crate) struct QueueConfig {
    pub(crate) listed: ListedAgents,
    pub(crate) responder: Responder,
}

pub(crate) fn validate(
    check: &mut Validator,
    raw: &RawRemote,
    app: &RemoteConfig,
) -> Option<QueueConfig> {
    let given = QUEUE.given(raw)?;
    let is_built_in = app.urls.is_empty() && app.twiml.is_none();
    if is_built_in {
        check_built_in(check, given, app);
    } else if let Some(key) = first_given(given, &RESPONDER_KEYS) {
        let text = format!(
            "an application with `url` or `twiml_url` ignores `{key}`; only `name`, `agents` and \
             `max` apply"
        );
        check.warn(given, text);
    }

    let mut config = parse(&given.value, app.settings.name, app.tts_url.is_some())
        .inspect_err(|reason| check.error(given, reason))
        .ok()?;
    config.listed.is_only_queue = is_built_in;
    Some(config)
}

fn first_given(given: &Sourced<Value>, keys: &[&'static str]) -> Option<&'static str> {
    keys.iter()
        .copied()
        .find(|key| given.value.get(key).is_some())
}

/// Checks the other settings of an application whose calls the node puts into the queue.
fn check_built_in(check: &mut Validator, given: &Sourced<Value>, app: &RemoteConfig) {
    if !app.settings.media {
        check.error(given, "a queue needs a media engine; add a [[media]] table");
    }
    if app.room.is_some() || !app.streams.urls.is_empty() {
        let text = "without `url`, an application cannot also have `conference` or `stream`";
        check.error(given, text);
    }
    // Every other kind of prompt has a scheme.
    let is_file = |music: &str| !music.is_empty() && !music.contains(':');
    if app.sounds.is_none() && given.value["music"].as_str().is_some_and(is_file) {
        let text = "music: a file needs the application's `sounds`, the directory that has it";
        check.error(given, text);
    }
    if app.tts_url.is_none()
        && given.value["announce_s"] != 0
        && let Some(key) = first_given(given, &["announce_s", "announcement"])
    {
        check.warn(given, format!("`{key}` has no effect without `tts_url`"));
    }
}

/// Checks that the application may dial the agents and the overflow of its queue. That depends on
/// the routes, which are validated after the applications.
pub fn check_targets(
    check: &mut Validator,
    raw: &RawRemote,
    app: &RemoteConfig,
    check_target: impl Fn(&str) -> Result<(), String>,
) {
    for (given, key, target) in targets(raw, app) {
        if let Err(reason) = check_target(target) {
            check.error(given, format!("{key}: {reason}"));
        }
    }
}

/// Warns of the agents and the overflow targets that are unknown users. That is no error, because
/// the users file can change while the node runs.
pub fn check_users(
    check: &mut Validator,
    raw: &RawRemote,
    app: &RemoteConfig,
    is_unknown: impl Fn(&str) -> bool,
) {
    for (given, key, target) in targets(raw, app) {
        if let Some(callee) = Callee::of(target).filter(|callee| is_unknown(callee.user)) {
            let text = format!("{key}: the users file has no user {}", callee.user);
            check.warn(given, text);
        }
    }
}

/// Returns the targets of an application's queue, each with its table and its key.
fn targets<'a>(
    raw: &'a RawRemote,
    app: &'a RemoteConfig,
) -> Vec<(&'a Sourced<Value>, &'static str, &'a String)> {
    let (Some(given), Some(queue)) = (QUEUE.given(raw), &app.queue) else {
        return Vec::new();
    };

    let agents = queue.listed.agents.iter();
    let agents = agents.map(|agent| (given, "agents", &agent.target));
    let overflow = queue.responder.overflow.iter();
    let overflow = overflow.map(|target| (given, "overflow", target));
    agents.chain(overflow).collect()
}

/// Checks a target of a queue with the check for an outbound call to it.
pub fn check_target(
    target: &str,
    check_originate: impl Fn(&[u8]) -> Result<(), BoxError>,
) -> Result<(), String> {
    check_originate(json!({"to": target}).to_string().as_bytes()).map_err(|error| {
        let reason = error.to_string();
        reason.strip_prefix("to: ").unwrap_or(&reason).to_owned()
    })
}

pub(super) fn parse(given: &Value, app: &str, can_speak: bool) -> Result<QueueConfig, String> {
    let mut table = given
        .as_object()
        .cloned()
        .ok_or(r#"expected a table, such as { agents = ["registered:201@sip.example.com"] }"#)?;
    check_keys(&table)?;
    convert_durations(&mut table)?;

    let agents = take_agents(&mut table)?;
    let overflow = take_overflow(&mut table)?;
    let announcement = take_announcement(&mut table)?;

    // The remaining keys are arguments of `enqueue`.
    table.entry("name").or_insert(app.into());
    check_command(&json!({"enqueue": table}))?;
    let name = table["name"].as_str().ok_or("name: expected a string")?;
    let max = table.get("max").and_then(Value::as_u64);

    Ok(QueueConfig {
        listed: ListedAgents {
            queue: QueueName {
                app: app.to_owned(),
                name: name.to_owned(),
            },
            agents,
            max: max
                .and_then(|max| max.try_into().ok())
                .unwrap_or(CALLERS_MAX),
            is_only_queue: false,
        },
        responder: Responder {
            arguments: Value::Object(table),
            announcement: announcement.filter(|_| can_speak),
            overflow,
            can_speak,
        },
    })
}

fn check_keys(table: &Table) -> Result<(), String> {
    let known = [&LISTING_KEYS[..], &RESPONDER_KEYS].concat();
    let Some(unknown) = table.keys().find(|key| !known.contains(&key.as_str())) else {
        return Ok(());
    };
    if unknown == "keep" {
        return Err("`keep` is only an argument of the `enqueue` command".to_owned());
    }

    Err(match nearest(unknown, &known) {
        Some(key) => format!("unknown setting {unknown:?}; did you mean \"{key}\"?"),
        None => format!(
            "unknown setting {unknown:?}; valid settings: {}",
            known.join(", ")
        ),
    })
}

/// Replaces durations such as `"5m"` with seconds, as the file's other tables do.
fn convert_durations(table: &mut Table) -> Result<(), String> {
    for (key, value) in table.iter_mut().filter(|(key, _)| key.ends_with("_s")) {
        if let Some(text) = value.as_str() {
            let seconds = parse_seconds(text).map_err(|reason| format!("{key}: {reason}"))?;
            *value = seconds.into();
        }
    }
    Ok(())
}

/// Removes a key whose value is one target or a list of targets.
fn take_targets(table: &mut Table, key: &str) -> Result<Vec<String>, String> {
    match table.remove(key) {
        None => Ok(Vec::new()),
        Some(Value::String(target)) => Ok(vec![target]),
        Some(list) => serde_json::from_value(list)
            .map_err(|_| format!("{key}: expected a target or a list of targets")),
    }
}

fn take_agents(table: &mut Table) -> Result<Vec<Agent>, String> {
    let targets = take_targets(table, "agents")?;
    if targets.len() > AGENTS_MAX {
        return Err(format!("too many agents; the limit is {AGENTS_MAX}"));
    }

    let mut identities = BTreeSet::new();
    let mut agents = Vec::new();
    for target in targets {
        let agent = agent_of(&target).map_err(|reason| format!("agents: {target:?}: {reason}"))?;
        if !identities.insert(agent.identity.clone()) {
            return Err(format!("agents: {target:?} is listed twice"));
        }
        agents.push(agent);
    }
    Ok(agents)
}

fn take_overflow(table: &mut Table) -> Result<Vec<String>, String> {
    let targets = take_targets(table, "overflow")?;
    for target in &targets {
        // A caller cannot take another caller, so `queue:NAME` is as invalid here as for an agent.
        agent_of(target).map_err(|reason| format!("overflow: {target:?}: {reason}"))?;
    }
    if !targets.is_empty() {
        check_command(&json!({"dial": {"to": targets}}))
            .map_err(|reason| format!("overflow: {reason}"))?;
    }
    Ok(targets)
}

fn take_announcement(table: &mut Table) -> Result<Option<Announcement>, String> {
    let interval_s = table
        .remove("announce_s")
        .map_or(Some(ANNOUNCE_S_DEFAULT), |given| given.as_u64())
        .filter(|seconds| *seconds == 0 || (ANNOUNCE_S_MIN..=ANNOUNCE_S_MAX).contains(seconds))
        .ok_or_else(|| {
            format!("announce_s: expected 0, or {ANNOUNCE_S_MIN} to {ANNOUNCE_S_MAX} seconds")
        })?;
    let template = match table.remove("announcement") {
        None => Announcement::DEFAULT.to_owned(),
        Some(Value::String(template)) => template,
        Some(_) => return Err("announcement: expected a string".to_owned()),
    };

    let announcement = Announcement {
        interval_s,
        template,
    };
    let text = announcement.text(CALLERS_MAX.into(), Some(0));
    if text.contains(['{', '}']) {
        return Err("announcement: the only placeholders are {position} and {minutes}".to_owned());
    }
    check_command(&json!({"say": text})).map_err(|reason| format!("announcement: {reason}"))?;

    Ok((interval_s > 0).then_some(announcement))
}
