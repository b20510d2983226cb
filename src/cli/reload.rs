//! `callring reload`: makes a node, or all members, reread the configuration, certificates and
//! users without interrupting calls or connections.

use crate::admin::api::{ClusterReloaded, Reloaded};
use crate::config::Env;
use bytes::Bytes;

use super::{Outcome, Query, fail_with_all, output};

const DAY_S: i64 = 24 * 60 * 60;

/// `callring reload`
#[derive(Debug, clap::Args)]
pub(super) struct ReloadArgs {
    /// Reload every live member, each from its own files
    #[arg(long)]
    all: bool,
    #[command(flatten)]
    query: Query,
}

pub(super) fn run(args: &ReloadArgs, env: &Env) -> Outcome {
    let client = args.query.client(env)?;
    let body = Bytes::from_static(b"{}");
    if !args.all {
        let state: Reloaded = client.post("/v1/reload", body)?;
        return match args.query.json {
            true => output::json(&state),
            false => output::result(&describe(&state)),
        };
    }

    let response: ClusterReloaded = client.post("/v1/members/reload", body)?;
    if args.query.json {
        output::json(&response)?;
    } else {
        for state in &response.reloaded {
            output::result(&describe(state))?;
        }
    }

    let failed = response
        .failed
        .iter()
        .map(|(name, reason)| format!("{name} keeps its configuration: {reason}"));
    let unconfirmed = response.unreachable.iter().map(|name| {
        format!("{name} did not confirm: unreachable or slow; run `callring reload` there")
    });
    fail_with_all(&Vec::from_iter(failed.chain(unconfirmed)))
}

fn describe(state: &Reloaded) -> String {
    let mut lines = vec![match &state.changed[..] {
        [] => format!("{}: no setting has changed", state.name),
        changed => format!("{}: changed {}", state.name, changed.join(", ")),
    }];
    if !state.restart.is_empty() {
        lines.push(format!(
            "restart required for: {}",
            state.restart.join(", ")
        ));
    }

    for certificate in &state.certificates {
        let days = certificate.expires_in_s / DAY_S;
        lines.push(format!("{}: expires in {days} days", certificate.name));
    }
    if let Some(count) = state.users {
        lines.push(format!("users with a password: {count}"));
    }
    for file in &state.files {
        lines.push(format!("{file}: reloaded"));
    }
    lines.join("\n")
}
