//! `callring ring`: shows each member's share of the hash ring, and the members selected for a call
//! key.

use crate::admin::Client;
use crate::admin::api::RingResponse;
use crate::config::Env;
use callring_proto::base::ids::CallId;

use super::table::Table;
use super::{Outcome, Query, output};

/// `callring ring`
#[derive(Debug, clap::Args)]
pub(super) struct RingArgs {
    /// Also show which members the hash ring selects for this call key
    #[arg(long, value_name = "KEY")]
    key: Option<CallId>,
    #[command(flatten)]
    query: Query,
}

pub(super) fn run(args: &RingArgs, env: &Env) -> Outcome {
    let key = args.key.map(|key| key.to_string());
    let path = Client::path("/v1/ring", &[("key", key.as_deref())]);
    let response: RingResponse = args.query.get(env, &path)?;
    if args.query.json {
        return output::json(&response);
    }

    let mut table =
        Table::new(["NAME", "ZONE", "WEIGHT", "SHARE"]).right_aligned(&["WEIGHT", "SHARE"]);
    for share in &response.shares {
        table.row([
            share.name.clone(),
            share.zone.clone(),
            share.weight.to_string(),
            format!("{:.1}%", 100.0 * share.share),
        ]);
    }

    let mut text = table.render();
    if let Some(key) = &response.key {
        text.push_str(&format!("{}: {}\n", key.key, key.proposed.join(", ")));
    }
    output::result(&text)
}
