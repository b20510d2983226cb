//! `callring media`: lists the cluster's media servers (rtpengine), and drains or undrains one.

use crate::admin::Client;
use crate::admin::api::{MediaEngine, MediaEnginesResponse};
use crate::config::Env;

use super::Outcome;
use super::table::Table;
use super::watch::{Page, WatchArgs};

/// `callring media`
#[derive(Debug, clap::Args)]
pub(super) struct MediaArgs {
    /// Action to perform before listing
    #[arg(requires = "engine")]
    action: Option<Action>,
    /// The engine's `ng` address, such as 10.0.0.5:2223
    engine: Option<String>,
    #[command(flatten)]
    watched: WatchArgs,
}

#[derive(Clone, Copy, Debug, clap::ValueEnum)]
enum Action {
    /// Move the engine's calls to other engines and give it no new calls
    Drain,
    /// Give the engine new calls again
    Undrain,
}

pub(super) fn run(args: &MediaArgs, env: &Env) -> Outcome {
    if let Some(action) = args.action {
        let path = match action {
            Action::Drain => "/v1/media/drain",
            Action::Undrain => "/v1/media/undrain",
        };
        let path = Client::path(path, &[("engine", args.engine.as_deref())]);
        let _: MediaEnginesResponse = args.watched.query.client(env)?.post(&path, "{}".into())?;
    }

    args.watched.print(env, |query| {
        let response: MediaEnginesResponse = query.get(env, "/v1/media")?;
        Page::of(query, &response.engines[..], render, &response.unreachable)
    })
}

fn render(engines: &[MediaEngine]) -> String {
    let mut table =
        Table::new(["ENGINE", "STATE", "CALLS", "UNREACHABLE-FROM"]).right_aligned(&["CALLS"]);
    for engine in engines {
        table.row([
            engine.engine.clone(),
            engine.state.clone(),
            engine.calls.to_string(),
            engine.unreachable_from.join(","),
        ]);
    }
    table.render()
}
