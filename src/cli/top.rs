//! `callring top`: a live view of the members, their message rates, the newest calls and any
//! problems.

use std::time::{Duration, Instant};

use crate::admin::Client;
use crate::admin::api::{Call, CallsResponse, Member, MembersResponse, Status};
use crate::config::Env;
use serde::Serialize;

use super::members::{number, state};
use super::table::{Table, micros};
use super::watch::{Page, repeat, seconds};
use super::{Failure, Outcome, Query, calls, status};

/// The request for the call list. The limit exceeds the height of any screen.
const CALLS: &str = "/v1/calls?limit=100";

/// `callring top`
#[derive(Debug, clap::Args)]
pub(super) struct TopArgs {
    /// Refresh interval
    #[arg(long, value_name = "SECONDS", default_value = "1", value_parser = seconds)]
    every: Duration,
    /// Exit after this many updates
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..))]
    count: Option<u64>,
    #[command(flatten)]
    query: Query,
}

/// The data of one frame.
#[derive(Debug, Serialize)]
struct Top {
    status: Status,
    members: Vec<Member>,
    calls: Vec<Call>,
    /// The rates since the previous frame.
    rates: Vec<Rates>,
    unreachable: Vec<String>,
    /// Whether the totals may be wrong.
    #[serde(skip)]
    is_incomplete: bool,
}

/// The members' message counters in one frame, from which the next frame computes its rates.
struct Counters {
    at: Instant,
    members: Vec<Member>,
}

/// A member's message rates per second.
#[derive(Clone, Debug, PartialEq, Serialize)]
struct Rates {
    member: String,
    sip_in: f64,
    sip_out: f64,
    invites: f64,
}

pub(super) fn run(args: &TopArgs, env: &Env) -> Outcome {
    let client = args.query.client(env)?;
    let mut previous: Option<Counters> = None;

    repeat(args.every, args.count.unwrap_or(u64::MAX), || {
        let now = Instant::now();
        let mut top = fetch(&client)?;
        if let Some(Counters { at, members }) = &previous {
            top.rates = rates(members, &top.members, now - *at);
        }
        previous = Some(Counters {
            at: now,
            members: top.members.clone(),
        });

        let page = Page::of(&args.query, &top, render, &top.unreachable)?;
        Ok(page.note_incomplete(top.is_incomplete))
    })
}

/// Sends the three queries concurrently, so that a hung member delays the frame only once.
fn fetch(client: &Client) -> Result<Top, Failure> {
    let responses = super::wait(super::QUERY_TIMEOUT, async {
        tokio::try_join!(
            client.get_async::<status::Response>("/v1/status"),
            client.get_async::<MembersResponse>("/v1/members"),
            client.get_async::<CallsResponse>(CALLS),
        )
    });
    let (status, members, calls) = responses?;

    let mut unreachable = [status.unreachable, calls.unreachable].concat();
    unreachable.sort_unstable();
    unreachable.dedup();

    Ok(Top {
        status: status.status.status,
        members: members.members,
        calls: calls.calls,
        rates: Vec::new(),
        unreachable,
        is_incomplete: status.status.incomplete,
    })
}

/// Computes per-second rates since `before`. Omits members that have restarted in between or did
/// not respond.
fn rates(before: &[Member], now: &[Member], span: Duration) -> Vec<Rates> {
    let span = span.as_secs_f64().max(1e-3);
    let per_second = |old: Option<u64>, new: Option<u64>| {
        let increase = u32::try_from(new?.checked_sub(old?)?).unwrap_or(u32::MAX);
        Some((f64::from(increase) / span * 10.0).round() / 10.0)
    };

    now.iter()
        .filter_map(|new| {
            let same = |old: &&Member| old.name == new.name && old.incarnation == new.incarnation;
            let old = before.iter().find(same)?;
            Some(Rates {
                member: new.name.clone(),
                sip_in: per_second(old.sip_in, new.sip_in)?,
                sip_out: per_second(old.sip_out, new.sip_out)?,
                invites: per_second(old.invites, new.invites)?,
            })
        })
        .collect()
}

fn render(top: &Top) -> String {
    let status = &top.status;
    let cluster = match status.cluster.as_str() {
        "" => "standalone",
        name => name,
    };
    let mut text = format!(
        "{cluster}, queried {}: {} of {} members alive; calls {}, in setup {}, taken over {}\n",
        status.name,
        status.members_alive,
        status.members_total,
        status.calls_owned,
        status.in_setup,
        status.takeovers,
    );
    text.push_str(&status::verdict(status));

    let headings = [
        "MEMBER",
        "STATE",
        "CALLS",
        "REPLICAS",
        "SIP IN/S",
        "SIP OUT/S",
        "INVITE/S",
        "RTT",
    ];
    let mut table = Table::new(headings)
        .right_aligned(&[
            "CALLS",
            "REPLICAS",
            "SIP IN/S",
            "SIP OUT/S",
            "INVITE/S",
            "RTT",
        ])
        .truncatable(&["MEMBER"]);
    for member in &top.members {
        let rate = |field: fn(&Rates) -> f64| {
            let rates = top.rates.iter().find(|rates| rates.member == member.name);
            rates.map_or_else(String::new, |rates| format!("{:.1}", field(rates)))
        };
        table.row([
            member.name.clone(),
            state(member),
            number(member.calls_owned),
            number(member.calls_replica),
            rate(|rates| rates.sip_in),
            rate(|rates| rates.sip_out),
            rate(|rates| rates.invites),
            member.rtt_us.map_or_else(String::new, micros),
        ]);
    }

    format!("{text}\n{}\n{}", table.render(), calls::render(&top.calls))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn member(name: &str, incarnation: u32, messages: Option<u64>) -> Member {
        let json = serde_json::json!({
            "name": name, "state": "alive", "draining": false, "role": "member", "zone": "",
            "weight": 100, "incarnation": incarnation, "cluster_addr": null, "sip": [],
            "version": "1", "config_hash": "a", "rtt_us": null, "calls_owned": 0,
            "calls_replica": 0, "sip_in": messages, "sip_out": messages, "invites": messages,
        });
        serde_json::from_value(json).unwrap()
    }

    /// Only members that responded twice in the same incarnation have rates.
    #[test]
    fn rates_are_differences() {
        let before = [
            member("a", 1, Some(100)),
            member("b", 1, Some(9)),
            member("c", 1, None),
        ];
        let now = [
            member("a", 1, Some(150)),
            member("b", 2, Some(10)),
            member("c", 1, Some(5)),
            member("d", 1, Some(5)),
        ];
        let rates = rates(&before, &now, Duration::from_secs(2));
        assert_eq!(rates.len(), 1, "{rates:?}");
        assert_eq!((&*rates[0].member, rates[0].sip_in), ("a", 25.0));
    }
}
