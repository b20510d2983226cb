//! `callring safe-to-stop`: checks whether stopping the queried node now, even with SIGKILL, would
//! lose an answered call. The exit code gives the result.

use crate::admin::api::SafeToStop;
use crate::config::Env;

use super::{Failure, Outcome, Query, output};

pub(super) fn run(query: &Query, env: &Env) -> Outcome {
    let response: SafeToStop = query.get(env, "/v1/safe-to-stop")?;
    for note in &response.notes {
        output::note(&format!("note: {note}"));
    }
    if query.json {
        output::json(&response)?;
    }

    let line = format!("{}: {}", response.name, response.reason);
    match response.safe {
        true if query.json => Ok(()),
        true => output::result(&format!("safe: {line}")),
        false => Err(Failure(format!("not safe: {line}"))),
    }
}
