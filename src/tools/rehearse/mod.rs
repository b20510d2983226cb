//! `callring rehearse`: kills components of a local or a running cluster during test calls, and
//! checks the callers' audio.

mod live_cluster;
pub(super) mod local_cluster;
pub(super) mod menu;
pub(super) mod rehearsal;

use std::net::SocketAddr;
use std::process::ExitCode;

pub use self::live_cluster::RehearseArgs;
use self::local_cluster::LocalCluster;
use super::cluster::{Cluster, Plan};
use super::output::Printer;
use super::{ToolError, exit_code, watch_signals};

/// Runs a rehearsal, which succeeds only if every caller received the expected audio after each
/// kill.
pub fn run(args: &RehearseArgs) -> ExitCode {
    exit_code(match &args.live {
        Some(uri) => args.live_script(uri).and_then(|script| {
            rehearsal::run(
                &mut live_cluster::LiveCluster(args),
                &script,
                &Printer::new(),
            )
        }),
        None => rehearse_locally(|uri, via| args.script(uri, via)),
    })
}

/// Starts a local cluster and runs the script that `script` builds from its URI and nodes.
pub(super) fn rehearse_locally<'a>(
    script: impl FnOnce(String, Vec<SocketAddr>) -> rehearsal::Script<'a>,
) -> Result<bool, ToolError> {
    let mut plan = Plan::new(std::env::current_exe()?);
    // On a busy machine, the owner may skip a replica whose reply is overdue just before the kill.
    // A second replica keeps the call in that case.
    plan.copies = 3;
    let cluster = Cluster::new(plan)?;
    let printer = Printer::new();

    let _watchdog = cluster.processes.watchdog(cluster.dir())?;
    let emergency = cluster.emergency();
    watch_signals(move || emergency.end())?;

    let mut target = LocalCluster::start(cluster, &printer)?;
    let via = target.nodes();
    rehearsal::run(
        &mut target,
        &script(format!("sip:menu@{}", via[0]), via),
        &printer,
    )
}
