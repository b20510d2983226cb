//! `callring call KEY`: shows the details of one call, as reported by its owner.
//!
//! The "outputs held" are outgoing messages and tasks that wait for replication.

use std::time::Duration;

use crate::admin::api::{CallResponse, StreamRow};
use crate::config::Env;
use callring_proto::base::ids::CallId;

use super::table::{Table, age, entry};
use super::{Outcome, Query, output};

/// `callring call`
#[derive(Debug, clap::Args)]
pub(super) struct CallArgs {
    /// Call key, as shown by `callring calls`
    key: CallId,
    #[command(flatten)]
    query: Query,
}

pub(super) fn run(args: &CallArgs, env: &Env) -> Outcome {
    let path = format!("/v1/calls/{}", args.key);
    let response: CallResponse = args.query.get(env, &path)?;
    output::unreachable(&response.unreachable);

    if args.query.json {
        return output::json(&response);
    }
    output::result(&render(&response))
}

fn render(response: &CallResponse) -> String {
    let call = &response.call;
    let degraded = if response.degraded { ", degraded" } else { "" };
    let lines = [
        ("Call-ID", call.call_id.clone()),
        (
            "state",
            format!("{}{degraded}", super::calls::state(call.state)),
        ),
        ("from", call.from.clone()),
        ("to", call.to.clone()),
        ("age", age(call.age_s)),
        ("owner", call.owner.clone()),
        ("replicas", call.replicas.join(", ")),
        ("epoch", call.epoch.to_string()),
        ("version", call.version.to_string()),
        ("app", format!("{} {}", call.app, response.app_state)),
        ("outputs held", response.held.to_string()),
        ("replica size", format!("{} bytes", response.record_bytes)),
    ];

    let mut text = format!("{}\n", call.key);
    for (name, value) in lines {
        text.push_str(&entry(name, &value));
    }
    if let Some(user) = &response.user {
        text.push_str(&entry("user", user));
    }

    for stream in &call.streams {
        let kind = match stream.listen {
            Some(_) => "listen-only",
            None => "two-way",
        };
        let StreamRow {
            leg,
            state,
            member,
            url,
            ..
        } = stream;
        let description = format!("{leg}: {kind}, {state} at {member} {url}");
        text.push_str(&entry("stream", &description));
    }
    for dialog in &response.dialogs {
        text.push_str(&entry("leg", dialog));
    }

    for leg in &response.quality {
        text.push_str(&entry("audio", &leg.to_string()));
    }
    for problem in response.quality.iter().flat_map(|leg| &leg.problems) {
        text.push_str(&entry("bad audio", problem));
    }

    for timer in &response.timers {
        let left_s = Duration::from_millis(timer.left_ms).as_secs_f64();
        text.push_str(&entry("timer", &format!("{} in {left_s:.1} s", timer.id)));
    }
    for task in &response.tasks {
        text.push_str(&entry("task", &format!("{} {}", task.number, task.name)));
    }

    let mut copies =
        Table::new(["MEMBER", "ROLE", "EPOCH", "VERSION"]).right_aligned(&["EPOCH", "VERSION"]);
    for copy in &response.copies {
        let role = if copy.owned { "owner" } else { "replica" };
        copies.row([
            copy.member.clone(),
            role.to_owned(),
            copy.epoch.to_string(),
            copy.version.to_string(),
        ]);
    }
    text + &copies.render()
}
