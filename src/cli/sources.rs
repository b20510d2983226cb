//! `callring sources`: lists cluster-wide SIP traffic by source address, and bans or unbans a
//! source.

use crate::admin::Client;
use crate::admin::api::{Source, SourcesResponse};
use crate::config::Env;
use serde_json::Value;

use super::table::{Table, age};
use super::watch::{LimitArgs, Page, WatchArgs};
use super::{Outcome, output};

/// `callring sources`
#[derive(Debug, clap::Args)]
pub(super) struct SourcesArgs {
    /// Action to perform instead of listing
    #[arg(requires = "source")]
    action: Option<Action>,
    /// IP address or network, such as 192.0.2.0/24; an IPv6 address means its /64
    source: Option<String>,
    /// Duration of the ban
    #[arg(long, value_name = "N", default_value_t = 3_600)]
    seconds: u32,
    #[command(flatten)]
    limited: LimitArgs,
    #[command(flatten)]
    watched: WatchArgs,
}

#[derive(Clone, Copy, Debug, clap::ValueEnum)]
enum Action {
    /// Ignore the source on all members; its established calls continue
    Ban,
    /// Lift the ban
    Unban,
}

pub(super) fn run(args: &SourcesArgs, env: &Env) -> Outcome {
    let source = ("source", args.source.as_deref());
    let seconds = args.seconds.to_string();
    let (path, state) = match args.action {
        None => return list(args, env),
        Some(Action::Ban) => (
            Client::path("/v1/sources/ban", &[source, ("seconds", Some(&seconds))]),
            format!("banned for {}", age(args.seconds.into())),
        ),
        Some(Action::Unban) => (
            Client::path("/v1/sources/unban", &[source]),
            "no longer banned".into(),
        ),
    };

    let query = &args.watched.query;
    let response: Value = query.client(env)?.post(&path, "{}".into())?;
    if query.json {
        return output::json(&response);
    }

    output::result(&format!(
        "{} is {state}\n",
        response["source"].as_str().unwrap_or_default()
    ))
}

fn list(args: &SourcesArgs, env: &Env) -> Outcome {
    args.watched.print(env, |query| {
        let limit = args.limited.limit.to_string();
        let path = Client::path("/v1/sources", &[("limit", Some(&limit))]);
        let response: SourcesResponse = query.get(env, &path)?;
        let page = Page::of(query, &response.sources[..], render, &response.unreachable)?;
        Ok(page.note_truncation(&limit, response.more))
    })
}

fn render(sources: &[Source]) -> String {
    let headings = "SOURCE PEER IN/S REJECTED/S IN REJECTED CALLS BANNED".split(' ');
    let mut table =
        Table::new(headings).right_aligned(&["IN/S", "REJECTED/S", "IN", "REJECTED", "CALLS"]);
    for source in sources {
        let ban = source.banned_s.zip(source.banned_by.as_ref());
        table.row([
            source.source.clone(),
            source.peer.clone().unwrap_or_default(),
            source.rate.to_string(),
            source.refused_rate.to_string(),
            source.messages.to_string(),
            source.refused.to_string(),
            source.calls.to_string(),
            ban.map_or_else(String::new, |(left_s, banned_by)| {
                format!("{} ({banned_by})", age(left_s.into()))
            }),
        ]);
    }
    table.render()
}
