//! `callring reload`: makes a node, or all members, reread the configuration, certificates and
//! users without interrupting calls or connections.

use bytes::Bytes;
use callring::admin::api::{ClusterReloaded, Reloaded};
use callring::config::Env;

use super::{Failure, Outcome, Query, output};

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
    let (client, body) = (args.query.client(env)?, Bytes::from_static(b"{}"));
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
    let failed = response.failed.iter();
    let failed = failed.map(|(name, why)| format!("{name} keeps its configuration: {why}"));
    let unconfirmed = response.unreachable.iter().map(|name| {
        format!(
            "{name} did not confirm: unreachable, slow or not upgraded; run `callring reload` there"
        )
    });
    let errors = Vec::from_iter(failed.chain(unconfirmed));
    let Some((last, others)) = errors.split_last() else {
        return Ok(());
    };
    for error in others {
        output::failure(error);
    }
    Err(Failure(last.clone()))
}

fn describe(state: &Reloaded) -> String {
    let lines = state.certificates.iter().map(|one| {
        let days = one.expires_in_s / DAY_S;
        format!("{}: expires in {days} days", one.name)
    });
    let users = state.users.iter();
    let users = users.map(|count| format!("users with a password: {count}"));
    let files = state.files.iter().map(|file| format!("{file}: reloaded"));
    let changed = match &state.changed[..] {
        [] => format!("{}: no setting has changed", state.name),
        all => format!("{}: changed {}", state.name, all.join(", ")),
    };
    let needs_restart = format!("restart required for: {}", state.restart.join(", "));
    let first = [
        Some(changed),
        (!state.restart.is_empty()).then_some(needs_restart),
    ];
    let lines = first.into_iter().flatten().chain(lines);
    Vec::from_iter(lines.chain(users).chain(files)).join("\n")
}
