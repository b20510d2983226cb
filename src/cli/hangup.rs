//! `callring hangup`: ends one call by its key, or all calls that match a filter after
//! confirmation. It also clears calls whose endpoints have disappeared.

use std::io::{BufRead as _, IsTerminal as _};

use crate::SignalError;
use crate::admin::api::{Call, CallsResponse};
use crate::admin::{Client, ClientError};
use crate::config::Env;
use callring_proto::base::ids::CallId;
use callring_proto::io::CallState;
use serde_json::{Value, json};
use tokio::task::JoinSet;

use super::{Failure, Outcome, Query, calls, on_runtime, output, signal};

/// The maximum number of concurrent hangup requests.
const CONCURRENCY: usize = 32;
/// The number of calls listed before the confirmation prompt.
const PREVIEW_CALLS: usize = 5;

/// `callring hangup`
#[derive(Debug, clap::Args)]
#[group(id = "which", required = true, multiple = true)]
pub(super) struct HangupArgs {
    /// Call key, as shown by `callring calls`
    #[arg(group = "which", conflicts_with_all = ["owner", "from", "to", "peer", "all"])]
    key: Option<CallId>,
    /// All calls that this member owns
    #[arg(long, value_name = "NAME", group = "which")]
    owner: Option<String>,
    /// All calls whose From URI contains this text
    #[arg(long, value_name = "TEXT", group = "which")]
    from: Option<String>,
    /// All calls whose To URI contains this text
    #[arg(long, value_name = "TEXT", group = "which")]
    to: Option<String>,
    /// All calls from or to this peer
    #[arg(long, value_name = "NAME", group = "which")]
    peer: Option<String>,
    /// All calls in the cluster
    #[arg(long, group = "which")]
    all: bool,
    /// Do not ask for confirmation
    #[arg(long, short)]
    yes: bool,
    #[command(flatten)]
    query: Query,
}

pub(super) fn run(args: &HangupArgs, env: &Env) -> Outcome {
    if let Some(key) = args.key {
        let path = format!("/v1/calls/{key}/hangup");
        return signal::post_to_call(&args.query, env, &path, "{}".to_owned(), "hangup requested");
    }

    let limit = calls::LIMIT_MAX.to_string();
    let parameters = [
        ("limit", Some(limit.as_str())),
        ("owner", args.owner.as_deref()),
        ("from", args.from.as_deref()),
        ("to", args.to.as_deref()),
        ("peer", args.peer.as_deref()),
    ];
    let mut response: CallsResponse = args
        .query
        .search(env, &Client::path("/v1/calls", &parameters))?;

    output::unreachable(&response.unreachable);
    response
        .calls
        .retain(|call| call.state != CallState::Ending);
    let count = format_count(response.calls.len());
    if response.calls.is_empty() {
        return Err(Failure("no call matches".into()));
    }
    if response.more {
        output::note(&format!(
            "more than {count} match; run the command again for the rest"
        ));
    }

    if !args.yes && !confirm(&response.calls)? {
        return Err(Failure("nothing was hung up".into()));
    }

    let client = args.query.client(env)?;
    let keys = response.calls.into_iter().map(|call| call.key).collect();
    let Hangups { accepted, failed } = on_runtime(hang_up_all(client, keys))?;

    if args.query.json {
        output::json(&json!({ "told": accepted, "refused": failed }))?;
    } else {
        output::result(&format!(
            "hangup requested for {}",
            format_count(accepted.len())
        ))?;
    }

    match failed.first() {
        None => Ok(()),
        Some((key, reason)) => Err(Failure(format!(
            "hangup failed for {}, including {key}: {reason}",
            format_count(failed.len())
        ))),
    }
}

/// Lists the first few calls and asks for confirmation. Returns true if the user confirms.
fn confirm(calls: &[Call]) -> Result<bool, Failure> {
    let stdin = std::io::stdin();
    if !stdin.is_terminal() {
        let count = format_count(calls.len());
        return Err(Failure(format!(
            "this would hang up {count}; add --yes to confirm"
        )));
    }

    output::note(calls::render(&calls[..calls.len().min(PREVIEW_CALLS)]).trim_end());
    if calls.len() > PREVIEW_CALLS {
        output::note(&format!("and {} more", calls.len() - PREVIEW_CALLS));
    }

    output::note(&format!("Hang up {}? [y/N]", format_count(calls.len())));
    let mut line = String::new();
    stdin
        .lock()
        .read_line(&mut line)
        .map_err(|error| Failure(format!("cannot read from stdin: {error}")))?;
    Ok(["y", "yes"].contains(&line.trim().to_lowercase().as_str()))
}

/// The results of several hangup requests.
#[derive(Default)]
struct Hangups {
    /// The keys of the calls that are ending or have ended.
    accepted: Vec<String>,
    /// The keys of the other calls, each with its error.
    failed: Vec<(String, String)>,
}

/// Requests a hangup for each key, with limited concurrency.
async fn hang_up_all(client: Client, keys: Vec<String>) -> Hangups {
    let mut hangups = Hangups::default();
    let mut requests = JoinSet::new();
    let mut keys = keys.into_iter();
    // The admin API reports every `SignalError` as 409, with its text.
    let ended = SignalError::Ended.to_string();

    loop {
        while requests.len() < CONCURRENCY
            && let Some(key) = keys.next()
        {
            let client = client.clone();
            requests.spawn(async move {
                let path = format!("/v1/calls/{key}/hangup");
                let response = client.post_async::<Value>(&path, "{}".into()).await;
                (key, response.map(drop))
            });
        }

        match requests.join_next().await {
            None => return hangups,
            Some(Ok((key, Ok(())))) => hangups.accepted.push(key),
            // The call has already ended, which counts as success.
            Some(Ok((key, Err(ClientError::Rejected { text, .. })))) if text == ended => {
                hangups.accepted.push(key);
            }
            Some(Ok((key, Err(error)))) => hangups.failed.push((key, error.to_string())),
            Some(Err(error)) => hangups.failed.push((String::new(), error.to_string())),
        }
    }
}

fn format_count(calls: usize) -> String {
    match calls {
        1 => "1 call".into(),
        count => format!("{count} calls"),
    }
}
