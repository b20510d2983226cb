//! `callring members`: lists the cluster's members as the queried node sees them.
//!
//! Each member advertises a hash of the settings that all should share. If the hashes differ, the
//! command also fetches the settings themselves, and lists the differences below the table.

use std::collections::BTreeMap;

use crate::admin::Client;
use crate::admin::api::{Member, MembersResponse, SettingsResponse, State};
use crate::config::Env;

use super::table::{Table, escape_controls, micros};
use super::watch::{Page, WatchArgs};
use super::{Failure, Outcome, Query};

/// `callring members`
#[derive(Debug, clap::Args)]
pub(super) struct MembersArgs {
    /// Action to perform before listing
    #[arg(requires = "name")]
    action: Option<Action>,
    /// The member's name
    name: Option<String>,
    #[command(flatten)]
    watched: WatchArgs,
}

#[derive(Clone, Copy, Debug, clap::ValueEnum)]
enum Action {
    /// Stop counting a member towards the majority; its machine must be off, not just unreachable
    Forget,
}

pub(super) fn run(args: &MembersArgs, env: &Env) -> Outcome {
    if let Some(Action::Forget) = args.action {
        let path = Client::path("/v1/members/forget", &[("name", args.name.as_deref())]);
        let response: MembersResponse = args.watched.query.client(env)?.post(&path, "{}".into())?;
        if !response.unreachable.is_empty() {
            return Err(Failure(format!(
                "{} did not confirm: unreachable, or still in contact with that member; \
                 run the command again",
                escape_controls(&response.unreachable.join(", "))
            )));
        }
    }

    args.watched.print(env, |query| fetch(query, env))
}

fn fetch(query: &Query, env: &Env) -> Result<Page, Failure> {
    let response: MembersResponse = query.get(env, "/v1/members")?;
    let mut page = Page::of(query, &response.members[..], render, &response.unreachable)?;

    let outliers = config_outliers(&response.members);
    if !query.json && !outliers.is_empty() {
        // If this query fails, the page still reports that the configurations differ.
        let settings = query.get::<SettingsResponse>(env, "/v1/config").ok();
        let lines = settings.as_ref().map(differences);
        // During an upgrade the hashes can differ although the settings do not, which needs no
        // report.
        let are_settings_equal = lines.as_deref() == Some("");
        let is_only_hash_different =
            are_settings_equal && hashes_agree_per_release(&response.members);
        if !is_only_hash_different {
            page.text += &outliers;
            page.text += &lines.unwrap_or_default();
        }
    }
    Ok(page)
}

/// Returns whether all members of each release have the same configuration hash. A difference
/// between releases proves nothing, because they may compute the hash differently.
fn hashes_agree_per_release(members: &[Member]) -> bool {
    let mut hash_by_version = BTreeMap::new();
    for member in members.iter().filter(|member| has_live_metadata(member)) {
        let first_hash = hash_by_version
            .entry(&member.version)
            .or_insert(&member.config_hash);
        if **first_hash != member.config_hash {
            return false;
        }
    }
    true
}

/// Returns whether the member is live, and its metadata has arrived.
fn has_live_metadata(member: &Member) -> bool {
    matches!(member.state, State::Alive | State::Suspect) && !member.version.is_empty()
}

/// Returns a line for each shared setting that differs between members, with each value and the
/// members that have it.
fn differences(response: &SettingsResponse) -> String {
    let members: Vec<_> = response
        .members
        .iter()
        .map(|(name, settings)| (&**name, &**settings))
        .collect();

    let mut lines = String::new();
    for (key, values) in crate::config::differing_settings(&members) {
        let values: Vec<_> = values
            .iter()
            .map(|(value, names)| format!("{value} on {}", names.join(", ")))
            .collect();
        lines += &format!("  {key}: {}\n", values.join("; "));
    }
    lines
}

fn render(members: &[Member]) -> String {
    let headings = "NAME STATE ROLE ZONE CALLS REPLICAS RTT VERSION CONFIG SIP".split(' ');
    let mut table = Table::new(headings)
        .right_aligned(&["CALLS", "REPLICAS", "RTT"])
        .truncatable(&["NAME", "ZONE", "VERSION", "SIP"]);
    for member in members {
        table.row([
            member.name.clone(),
            state(member),
            member.role.clone(),
            match member.site.as_str() {
                "" => member.zone.clone(),
                site if member.zone.is_empty() => site.to_owned(),
                site => format!("{site}/{}", member.zone),
            },
            number(member.calls_owned),
            number(member.calls_replica),
            member.rtt_us.map_or_else(String::new, micros),
            // The name of a program would push its version out of a truncated cell.
            match member.version.split_once(' ') {
                Some((_name, version)) => version.to_owned(),
                None => member.version.clone(),
            },
            member.config_hash.chars().take(8).collect(),
            member.sip.join(","),
        ]);
    }

    let mut text = table.render();
    for member in members.iter().filter(|member| !member.labels.is_empty()) {
        let labels = escape_controls(&member.labels.join(" "));
        text += &format!("labels of {}: {labels}\n", member.name);
    }
    text + &apps_lines(members)
}

/// Returns a line for each set of applications and state versions, with the members that run it.
/// Members that do not report theirs are left out.
fn apps_lines(members: &[Member]) -> String {
    let mut names_by_apps = BTreeMap::<_, Vec<&str>>::new();
    for member in members.iter().filter(|member| has_live_metadata(member)) {
        if let Some(apps) = &member.apps {
            names_by_apps.entry(apps).or_default().push(&member.name);
        }
    }

    let live = members.iter().filter(|member| has_live_metadata(member));
    let live_count = live.count();
    let mut text = String::new();
    for (apps, names) in names_by_apps {
        let apps = Vec::from_iter(
            apps.iter()
                .map(|(name, version)| format!("{name}/{version}")),
        );
        let line = match names.len() == live_count {
            true => format!("applications: {}", apps.join(" ")),
            false => format!("applications of {}: {}", names.join(", "), apps.join(" ")),
        };
        text += &format!("{}\n", escape_controls(&line));
    }
    text
}

/// Returns the STATE cell: the membership state, plus any drain or reduced admission weight.
pub(super) fn state(member: &Member) -> String {
    let state = member.state.as_str();
    if matches!(member.state, State::Down | State::Left) {
        return state.to_owned();
    }
    if member.draining {
        return format!("{state},draining");
    }

    // `intake` is the percentage of its normal share of new calls that the member accepts.
    match member.intake {
        Some(0) => format!("{state},standby"),
        Some(percent @ ..100) => format!("{state},{percent}%"),
        _ => state.to_owned(),
    }
}

/// Formats an optional number, with an empty string for `None`.
pub(super) fn number(value: Option<u64>) -> String {
    value.map_or_else(String::new, |value| value.to_string())
}

/// Returns a line naming the live members whose configuration differs from the most common one, or
/// an empty string.
fn config_outliers(members: &[Member]) -> String {
    let live = || members.iter().filter(|member| has_live_metadata(member));
    let count_with = |hash: &str| live().filter(|member| member.config_hash == hash).count();
    let most_common = live().max_by(|left, right| {
        let counts = count_with(&left.config_hash).cmp(&count_with(&right.config_hash));
        // Break ties by the first name.
        counts.then(right.name.cmp(&left.name))
    });
    let Some(most_common) = most_common else {
        return String::new();
    };

    let outliers: Vec<&str> = live()
        .filter(|member| member.config_hash != most_common.config_hash)
        .map(|member| member.name.as_str())
        .collect();
    match outliers.as_slice() {
        [] => String::new(),
        names => format!(
            "configuration differs from that of {} on: {}\n",
            most_common.name,
            names.join(", ")
        ),
    }
}

#[cfg(test)]
mod tests {
    use crate::config::Setting;
    use serde_json::{Value, json};

    use super::*;

    #[test]
    fn members_are_grouped_by_their_state_versions() {
        let member = |name: &str, apps: Value| {
            let json = json!({
                "name": name, "state": "alive", "draining": false, "role": "member", "zone": "",
                "weight": 100, "incarnation": 1, "sip": [], "version": "1", "config_hash": "a",
                "apps": apps,
            });
            serde_json::from_value(json).unwrap()
        };
        let members = [
            member("a", json!({"answer": 2, "prepaid": 2})),
            member("b", json!({"answer": 2, "prepaid": 1})),
            member("c", json!({"answer": 2, "prepaid": 2})),
            member("d", Value::Null),
        ];
        assert_eq!(
            apps_lines(&members),
            "applications of b: answer/2 prepaid/1\napplications of a, c: answer/2 prepaid/2\n"
        );
        assert_eq!(
            apps_lines(&members[..1]),
            "applications: answer/2 prepaid/2\n"
        );
    }

    #[test]
    fn differing_setting_is_listed_with_its_members() {
        let setting = |table: &str, key: &str, value: Value| Setting {
            table: table.into(),
            item: None,
            key: key.into(),
            value,
            from: "callring.toml:1".into(),
            program: None,
        };
        let member = |name: &str, copies: u8| {
            let settings = vec![
                setting("node", "name", json!(name)),
                setting("replication", "copies", json!(copies)),
                setting("replication", "ack", json!("one")),
            ];
            (name.to_owned(), settings)
        };
        let response = SettingsResponse {
            responding_member: "a".into(),
            members: [member("a", 3), member("b", 2), member("c", 3)].into(),
            unreachable: Vec::new(),
        };
        assert_eq!(
            differences(&response),
            "  replication.copies: 2 on b; 3 on a, c\n"
        );
    }
}
