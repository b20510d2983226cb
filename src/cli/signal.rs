//! `callring signal KEY JSON`: sends a signal to a call's application through any member.

use crate::config::Env;
use callring_proto::base::ids::CallId;
use serde_json::Value;

use super::{Failure, Outcome, Query, output};

/// `callring signal`
#[derive(Debug, clap::Args)]
pub(super) struct SignalArgs {
    /// Call key, as shown by `callring calls`
    key: CallId,
    /// JSON value to deliver to the application
    #[arg(value_name = "JSON")]
    body: String,
    #[command(flatten)]
    query: Query,
}

pub(super) fn signal(args: &SignalArgs, env: &Env) -> Outcome {
    if let Err(error) = serde_json::from_slice::<Value>(args.body.as_bytes()) {
        return Err(Failure(format!("the signal is not valid JSON: {error}")));
    }

    let path = format!("/v1/calls/{}/signal", args.key);
    post_to_call(&args.query, env, &path, args.body.clone(), "signal sent")
}

/// Posts `body` to a call's admin endpoint and prints the call key followed by `done`.
pub(super) fn post_to_call(
    query: &Query,
    env: &Env,
    path: &str,
    body: String,
    done: &str,
) -> Outcome {
    let response: Value = query.client(env)?.post(path, body.into())?;
    if query.json {
        return output::json(&response);
    }

    let key = response
        .get("key")
        .and_then(Value::as_str)
        .unwrap_or_default();
    output::result(&format!("{key}: {done}"))
}
