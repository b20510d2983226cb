//! `callring demo` and `callring rehearse`: start a cluster of processes on loopback, place calls,
//! kill a node and report what happened to the calls.
//!
//! Each scenario has a module: `failover` is the default, and `registration`, `balancer`, `server`,
//! `agent` and `rehearsal` are selected by flags. A scenario returns `Ok(false)` if it ran to its
//! end but lost a call, and an error if it could not run. `callring dev` and `callring test-call`
//! are here too, because they use the same processes and user agents.
//!
//! The process tests reuse the cluster and the user agents of this module.

mod agent;
mod balancer;
pub mod capture;
pub mod cluster;
mod dev;
mod echo_bot;
mod failover;
mod live_cluster;
mod local_cluster;
mod menu;
mod output;
pub mod percentiles;
pub mod phone;
pub mod process;
mod registered_ua;
mod registration;
mod rehearsal;
pub mod rtp_ua;
pub mod rtpengine;
mod server;
mod steps;
mod test_call;
mod timeline;
pub mod tones;

use std::io::{self, Write as _};
use std::net::SocketAddr;
use std::path::PathBuf;
use std::process::ExitCode;

use cluster::{Cluster, Plan};
#[doc(hidden)]
pub use dev::DevArgs;
pub use live_cluster::RehearseArgs;
use local_cluster::LocalCluster;
use output::Printer;
#[doc(hidden)]
pub use test_call::{TestCallArgs, test_call};

/// The exit code after a signal, which a shell also reports for SIGINT.
const EXIT_INTERRUPTED: u8 = 130;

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

/// The reason why a demo could not run to completion.
#[derive(Debug)]
pub(crate) struct DemoError(String);

impl<E: std::error::Error> From<E> for DemoError {
    fn from(error: E) -> Self {
        Self(error.to_string())
    }
}

/// Runs the demo, which succeeds only if every answered call survived. It leaves no process or file
/// behind, except for the recorded audio.
#[must_use]
pub fn run(args: &DemoArgs) -> ExitCode {
    exit_code(run_scenario(args))
}

/// Runs `callring dev`.
#[doc(hidden)]
#[must_use]
pub fn dev(args: &DevArgs) -> ExitCode {
    exit_code(dev::run(args))
}

/// Runs a rehearsal, which succeeds only if every caller received the expected audio after each
/// kill.
#[must_use]
pub fn rehearse(args: &RehearseArgs) -> ExitCode {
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
fn rehearse_locally<'a>(
    script: impl FnOnce(String, Vec<SocketAddr>) -> rehearsal::Script<'a>,
) -> Result<bool, DemoError> {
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

fn exit_code(result: Result<bool, DemoError>) -> ExitCode {
    match result {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::FAILURE,
        Err(DemoError(text)) => {
            // If stderr is closed, there is nowhere to report the error.
            let _ = writeln!(io::stderr(), "error: {text}");
            ExitCode::FAILURE
        }
    }
}

fn run_scenario(args: &DemoArgs) -> Result<bool, DemoError> {
    if let Some(address) = args.menu {
        menu::serve(address)?;
        return Ok(true);
    }
    if let Some(address) = args.echo_bot {
        echo_bot::serve(address)
            .map_err(|error| DemoError(format!("cannot listen on {address}: {error}")))?;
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

/// On Ctrl-C, SIGTERM, SIGHUP or SIGQUIT, calls `stop` and exits.
fn watch_signals(stop: impl FnOnce() + Send + 'static) -> io::Result<()> {
    use tokio::signal::unix::{SignalKind, signal};

    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()?;
    let context = runtime.enter();
    let mut interrupt = signal(SignalKind::interrupt())?;
    let mut quit = signal(SignalKind::quit())?;
    let mut hangup = signal(SignalKind::hangup())?;
    let mut terminate = signal(SignalKind::terminate())?;
    drop(context);

    std::thread::Builder::new()
        .name("signals".into())
        .spawn(move || {
            runtime.block_on(async {
                tokio::select! {
                    _ = interrupt.recv() => {}
                    _ = terminate.recv() => {}
                    _ = hangup.recv() => {}
                    _ = quit.recv() => {}
                }
            });
            stop();
            std::process::exit(EXIT_INTERRUPTED.into());
        })?;
    Ok(())
}
