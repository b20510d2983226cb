//! `callring status`: shows the cluster's health. The last lines list any problems and the commands
//! that fix them.

use crate::admin::api::{DetailedStatus, MissingRegistration, Status};
use crate::config::Env;
use callring_proto::base::escape::Escaped;

use super::Outcome;
use super::table::paragraph;
use super::watch::{Page, WatchArgs};

#[derive(serde::Deserialize)]
pub(super) struct Response {
    #[serde(flatten)]
    pub(super) status: DetailedStatus,
    pub(super) unreachable: Vec<String>,
}

pub(super) fn run(args: &WatchArgs, env: &Env) -> Outcome {
    args.print(env, |query| {
        let response: Response = query.get(env, "/v1/status")?;
        let page = Page::of(query, &response.status, render, &response.unreachable)?;
        Ok(page.note_incomplete(response.status.incomplete))
    })
}

fn render(detailed: &DetailedStatus) -> String {
    let status = &detailed.status;
    let cluster = match status.cluster.as_str() {
        "" => "none (standalone node)".to_owned(),
        cluster => format!("{cluster}, queried {}", status.name),
    };
    let members = format!("{} of {} alive", status.members_alive, status.members_total);
    let mut lines = vec![("cluster", cluster), ("members", members)];

    if let Some(program) = &detailed.program {
        lines.push(("program", program.clone()));
    }
    for (address, holders) in &detailed.virtual_ips {
        let location = match &holders[..] {
            [] => format!("{address} on no host"),
            _ => format!("{address} on {}", holders.join(", ")),
        };
        lines.push(("virtual IP", location));
    }
    if detailed.registrations > 0 {
        lines.push(("registered users", detailed.registrations.to_string()));
    }
    if detailed.subscriptions > 0 {
        lines.push(("subscriptions", detailed.subscriptions.to_string()));
    }

    lines.extend([
        ("calls owned", status.calls_owned.to_string()),
        ("  in setup", status.in_setup.to_string()),
        ("  under-replicated", status.under_replicated.to_string()),
        ("  without a replica", status.uncovered.to_string()),
        ("replicas", status.calls_replica.to_string()),
        ("since the members started", String::new()),
        ("  taken over", status.takeovers.to_string()),
        ("  handed over", status.handed_over.to_string()),
        ("  relayed messages", status.relayed.to_string()),
        ("  sent unreplicated", status.degraded.to_string()),
        ("  fenced", status.fenced.to_string()),
    ]);

    let mut text = String::new();
    for (name, value) in lines {
        text.push_str(format!("{name:<22} {value}").trim_end());
        text.push('\n');
    }
    text.push('\n');
    text + &render_missing(&detailed.missing_registrations) + &verdict(status)
}

/// Renders one paragraph for each server of a PBX that lacks registrations, with the affected
/// users.
fn render_missing(registrations: &[MissingRegistration]) -> String {
    let describe = |missing: &MissingRegistration| match missing.status {
        Some(status) => format!("{} ({status})", Escaped(&missing.user)),
        None => format!("{} (pending)", Escaped(&missing.user)),
    };

    let mut text = String::new();
    for group in registrations.chunk_by(|left, right| left.server == right.server) {
        let users = Vec::from_iter(group.iter().map(describe)).join(", ");
        text += &paragraph("", &format!("unknown at {}: {users}", group[0].server));
        text.push('\n');
    }
    text
}

/// Renders the verdict, followed by one item for each piece of advice.
pub(super) fn verdict(status: &Status) -> String {
    let mut text = format!("{}\n", status.verdict.as_str());
    for advice in &status.advice {
        text.push_str(&paragraph("- ", advice));
    }
    text
}
