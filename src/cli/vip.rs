//! `callring vip`: keeps the virtual IP on a node that can serve calls.

use std::time::Duration;

use callring_runtime::util::log_queue;

use super::{Outcome, on_runtime};
use crate::config::{Embedded, Env};
use crate::service::{Settings, log};

/// `callring vip`
#[derive(Debug, clap::Args)]
pub(super) struct VipArgs {
    #[command(flatten)]
    settings: Settings,
}

pub(super) fn run(args: &VipArgs, env: &Env, embedded: Option<&Embedded>) -> Outcome {
    let config = args.settings.load(env, embedded)?.config;
    let level = env.get("CALLRING_LOG").unwrap_or(&config.log_level);
    log::init(level, log::Format::Text)?;

    let outcome = on_runtime(crate::vip::run(&config));
    log_queue::flush(Duration::from_secs(1));
    Ok(outcome??)
}
