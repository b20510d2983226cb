//! `callring reload`: a node reads its certificates and its users anew. Connections that stand keep
//! theirs.

use bytes::Bytes;
use callring::admin::api::Reloaded;
use callring::config::Env;

use super::{Outcome, Query, output};

const DAY_S: i64 = 24 * 60 * 60;

pub(super) fn run(query: &Query, env: &Env) -> Outcome {
    let client = query.client(env)?;
    let state: Reloaded = client.post("/v1/reload", Bytes::from_static(b"{}"))?;
    if query.json {
        return output::json(&state);
    }
    let lines = state.certificates.iter().map(|one| {
        let days = one.expires_in_s / DAY_S;
        format!("{}: good for {days} days", one.name)
    });
    let users = state.users.iter();
    let users = users.map(|count| format!("users with a password: {count}"));
    let files = state.files.iter().map(|file| format!("{file}: read anew"));
    let lines: Vec<String> = lines.chain(users).chain(files).collect();
    if lines.is_empty() {
        return output::result(&format!(
            "{} has nothing to read anew: no SIP certificates, and no users with passwords",
            state.name
        ));
    }
    output::result(&lines.join("\n"))
}
