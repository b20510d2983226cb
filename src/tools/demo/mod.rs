//! `callring demo`: starts a cluster of processes on loopback, places calls, kills a node and
//! reports what happened to the calls.
//!
//! Each scenario has a module: `failover` is the default, and flags select `registration`,
//! `balancer`, `server`, `agent` or a rehearsal. A scenario returns `Ok(false)` if it ran to its
//! end but lost a call, and an error if it could not run.

mod agent;
mod balancer;
mod echo_bot;
mod failover;
mod registered_ua;
mod registration;
mod server;
mod steps;
mod timeline;

use std::net::SocketAddr;
use std::path::PathBuf;
use std::process::ExitCode;

use super::cluster::{Cluster, Plan};
use super::output::Printer;
use super::rehearse::{menu, rehearsal, rehearse_locally};
use super::{ToolError, exit_code, watch_signals};

/// The arguments of `callring demo`.
#[derive(Clone, Debug, clap::Args)]
pub struct DemoArgs {
    /// Number of nodes to start
    #[arg(
        long,
        value_name = "N",
        default_value_t = 5,
        value_parser = clap::value_parser!(u16).range(4..=32)
    )]
    pub nodes: u16,
    /// Number of calls to set up; with --phones, number of phones to register
    #[arg(
        long,
        value_name = "N",
        default_value_t = 100,
        value_parser = clap::value_parser!(u32).range(1..=10_000)
    )]
    pub calls: u32,
    /// Pause before and after the kill, until Enter or for this many seconds
    #[arg(long, value_name = "SECONDS", num_args = 0..=1, default_missing_value = "0")]
    pub pause: Option<u16>,
    /// Register phones with one node, kill that node, then call every phone
    #[arg(long)]
    pub phones: bool,
    /// Send one call through a balancer (port 5050) to two nodes (5070, 5080); kill its owner at
    /// the ACK
    #[arg(long, conflicts_with_all = ["nodes", "calls", "pause", "phones"])]
    pub balancer: bool,
    /// Call an IVR menu and kill its application, node and media engine; needs rtpengine
    #[arg(long, conflicts_with_all = ["nodes", "calls", "pause", "phones", "balancer"])]
    pub app: bool,
    /// Kill the SIP server behind the cluster; its callers continue at another server
    #[arg(long, conflicts_with_all = ["nodes", "calls", "pause", "phones", "balancer", "app"])]
    pub server: bool,
    /// Call a voice agent that echoes, and kill its bot, node and media engine; needs rtpengine
    #[arg(
        long,
        conflicts_with_all = ["nodes", "calls", "pause", "phones", "balancer", "app", "server"]
    )]
    pub agent: bool,
    /// Only run the echo bot of --agent, at ws://IP:PORT/
    #[arg(long, value_name = "IP:PORT", exclusive = true)]
    pub echo_bot: Option<SocketAddr>,
    /// With --app: save the audio that the caller received to this file
    #[arg(
        long,
        value_name = "FILE",
        default_value = "callring-demo.wav",
        requires = "app"
    )]
    pub wav: PathBuf,
    /// Serve the application of --app at this address
    #[arg(long, value_name = "IP:PORT", hide = true, exclusive = true)]
    pub menu: Option<SocketAddr>,
}

/// Runs the demo, which succeeds only if every answered call survived. It leaves no process or file
/// behind, except for the recorded audio.
pub fn run(args: &DemoArgs) -> ExitCode {
    exit_code(run_scenario(args))
}

fn run_scenario(args: &DemoArgs) -> Result<bool, ToolError> {
    if let Some(address) = args.menu {
        menu::serve(address)?;
        return Ok(true);
    }
    if let Some(address) = args.echo_bot {
        echo_bot::serve(address)
            .map_err(|error| ToolError(format!("cannot listen on {address}: {error}")))?;
        return Ok(true);
    }

    if args.app {
        return rehearse_locally(|uri, via| rehearsal::Script {
            uri,
            via,
            calls: 1,
            timeout: steps::TIMEOUT,
            max_gap: None,
            wav: Some(&args.wav),
        });
    }

    let mut plan = Plan::new(std::env::current_exe()?);
    if args.phones || args.agent {
        // The kill follows the setup at once. On a busy machine, the owner may have skipped a
        // replica whose reply was overdue, so a second replica is needed.
        plan.copies = 3;
    }

    let cluster = Cluster::new(plan)?;
    let _watchdog = cluster.processes.watchdog(cluster.dir())?;
    let emergency = cluster.emergency();
    watch_signals(move || emergency.end())?;

    if args.agent {
        return agent::run(cluster, &Printer::new());
    }
    if args.server {
        return server::run(cluster, &Printer::new());
    }
    if args.balancer {
        return balancer::run(cluster, &Printer::new());
    }
    if args.phones {
        return registration::run(args, cluster, &Printer::new());
    }
    failover::run(args, cluster, &Printer::new())
}
