//! `callring calls`: lists the calls of the whole cluster, newest first.

use crate::admin::Client;
use crate::admin::api::{Call, CallsResponse};
use crate::config::Env;
use callring_proto::base::sort::DynSort as _;
use callring_proto::io::CallState;

use super::Outcome;
use super::table::{Table, age, cut};
use super::watch::{LimitArgs, Page, WatchArgs};

/// The maximum number of calls that a node lists.
pub(super) const LIMIT_MAX: u32 = 10_000;

/// `callring calls`
#[derive(Debug, clap::Args)]
pub(super) struct CallsArgs {
    #[command(flatten)]
    limited: LimitArgs,
    /// Only calls that this member owns
    #[arg(long, value_name = "NAME")]
    owner: Option<String>,
    /// Only calls in this state
    #[arg(long, value_parser = ["queued", "early", "answered", "confirmed", "legless", "ending"])]
    state: Option<String>,
    /// Only calls whose From URI contains this text
    #[arg(long, value_name = "TEXT")]
    from: Option<String>,
    /// Only calls whose To URI contains this text
    #[arg(long, value_name = "TEXT")]
    to: Option<String>,
    /// Only calls from or to this peer
    #[arg(long, value_name = "NAME")]
    peer: Option<String>,
    /// Only calls whose first leg has this Call-ID
    #[arg(long, value_name = "ID")]
    call_id: Option<String>,
    /// Only calls whose state was written by this version of their application
    #[arg(long, value_name = "VERSION")]
    app_version: Option<String>,
    #[command(flatten)]
    watched: WatchArgs,
}

pub(super) fn run(args: &CallsArgs, env: &Env) -> Outcome {
    args.watched.print(env, |query| {
        let limit = args.limited.limit.to_string();
        let parameters = [
            ("limit", Some(limit.as_str())),
            ("owner", args.owner.as_deref()),
            ("state", args.state.as_deref()),
            ("from", args.from.as_deref()),
            ("to", args.to.as_deref()),
            ("peer", args.peer.as_deref()),
            ("call_id", args.call_id.as_deref()),
            ("app_version", args.app_version.as_deref()),
        ];

        let fetch = |parameters: &[_]| query.search(env, &Client::path("/v1/calls", parameters));
        let mut response: CallsResponse = fetch(&parameters)?;
        // Calls that have ended must not push running ones out of a full list.
        let has_ended = |call: &Call| call.state == CallState::Ending;
        if response.more && args.state.is_none() && response.calls.iter().any(has_ended) {
            let running = [&parameters[..], &[("running", Some("true"))]].concat();
            // Release 0.1.2 rejects that parameter.
            if let Ok(running) = fetch(&running) {
                fill_with_running(&mut response.calls, running);
            }
        }

        let page = Page::of(query, &response.calls[..], render, &response.unreachable)?;
        Ok(page.note_truncation(&limit, response.more))
    })
}

/// Replaces the oldest ended calls of a full list with the running calls that it lacks.
fn fill_with_running(calls: &mut Vec<Call>, running: CallsResponse) {
    let room = calls.len().saturating_sub(running.calls.len());
    let is_running = |call: &Call| running.calls.iter().any(|other| other.key == call.key);
    calls.retain(|call| call.state == CallState::Ending && !is_running(call));
    calls.truncate(room);
    calls.extend(running.calls);
    calls.dyn_sort_by_key(|call| call.age_s);
}

/// The width of FROM and TO, which fits any E.164 number with a prefix.
const PARTY_WIDTH: usize = 20;

/// Renders the calls as a table.
pub(super) fn render(calls: &[Call]) -> String {
    let headings = [
        "KEY", "STATE", "OWNER", "REPLICAS", "EPOCH", "AGE", "PROTO", "FROM", "TO", "VERSION",
    ];
    // VERSION and STREAM are shown only if a call has a value for them.
    let unversioned = calls.iter().all(|call| call.app_version.is_none());
    let columns = headings.len() - usize::from(unversioned);
    let has_streams = calls.iter().any(|call| !call.streams.is_empty());
    let headings = headings
        .into_iter()
        .take(columns)
        .chain(has_streams.then_some("STREAM"));

    let mut table = Table::new(headings)
        .right_aligned(&["EPOCH", "AGE"])
        .truncatable(&["OWNER", "REPLICAS"]);
    for call in calls {
        let cells = [
            call.key.clone(),
            state(call.state).to_owned(),
            call.owner.clone(),
            call.replicas.join(","),
            call.epoch.to_string(),
            age(call.age_s),
            transport_cell(call),
            cut(party(&call.from), PARTY_WIDTH),
            cut(party(&call.to), PARTY_WIDTH),
            call.app_version.clone().unwrap_or_default(),
        ];

        let streams = call
            .streams
            .iter()
            .map(|stream| format!("{} at {}", stream.state, stream.member));
        let streams = has_streams.then(|| Vec::from_iter(streams).join(", "));
        table.row(cells.into_iter().take(columns).chain(streams));
    }
    table.render()
}

/// Returns the PROTO cell: the transport of the call's first leg, marked if that leg's connection
/// is lost.
fn transport_cell(call: &Call) -> String {
    let lost = if call.flow_lost { " lost" } else { "" };
    format!("{}{lost}", call.transport)
}

/// Returns the user part of a URI, or its host if it has no user.
fn party(uri: &str) -> &str {
    let bare = uri.split_once(':').map_or(uri, |(_, rest)| rest);
    let end = bare.find(['@', ';', '?']).unwrap_or(bare.len());
    &bare[..end]
}

/// Returns the display name of a call state.
pub(super) const fn state(state: CallState) -> &'static str {
    match state {
        CallState::Queued => "queued",
        CallState::Early => "early",
        CallState::Answered => "answered",
        CallState::Confirmed => "confirmed",
        CallState::Legless => "legless",
        CallState::Ending => "ending",
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn party_is_user_or_host() {
        let cases = [
            ("sip:+4930123@10.0.0.1:5060;user=phone", "+4930123"),
            ("sip:10.0.0.1", "10.0.0.1"),
            ("tel:+4930123;phone-context=x", "+4930123"),
            ("", ""),
        ];
        for (uri, expected) in cases {
            assert_eq!(party(uri), expected);
        }
    }
}
