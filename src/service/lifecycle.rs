//! The lifecycle of a node process: startup from its settings, the ready line, and shutdown.
//!
//! Startup loads the configuration, starts logging, obtains the node's certificate, and binds the
//! admin and API sockets before it starts the node. Once everything serves, it prints the *ready
//! line* to stdout, with the bound addresses, and notifies systemd.
//!
//! A stop signal or `callring leave` makes the node hand its calls over before it exits. A second
//! signal ends that wait. A node that has failed exits without a handover.

use std::io::IsTerminal as _;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::time::Duration;

use callring_media::engine::Engines;
use callring_media::stream::Streams;
use callring_runtime::http::server::listeners::Listeners;
use callring_runtime::node::{Node, NodeConfig};
use callring_runtime::pki::Identity;
use callring_runtime::pki::tokens::Token;
use callring_runtime::tasks::Tasks;
use callring_runtime::util::{fd_limit, log_queue, spawn, spawn_blocking};
use clap::ValueEnum as _;
use tokio::net::TcpListener;
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::sync::watch;
use tracing::{info, warn};

use super::flags::Settings;
use super::reload::{self, ConfigSource};
use super::stream_wait::{self, StreamWait};
use super::{Executable, admin_access, credentials, log, startup_check, systemd};
use crate::admin::{Access, AdminHandler, NodeInfo, Starting, VipReporter, serve_on};
use crate::api::service::Remotes;
use crate::cdr::CdrWriter;
use crate::config::{Config, Env, ListedConfig, for_members};
use crate::trace::{Tracer, TracerQueues};
use crate::vip::nftables::tcp_ports;

type Outcome = Result<(), String>;

/// The longest wait for stdout or stderr.
const LOG_FLUSH_TIMEOUT: Duration = Duration::from_secs(1);

/// The arguments of `callring node`: its settings and logging options.
#[derive(Debug, clap::Args)]
pub(crate) struct NodeArgs {
    #[command(flatten)]
    settings: Settings,
    /// Join token from `callring token`; unused if the node has a certificate [env: CALLRING_TOKEN]
    #[arg(long, value_name = "TOKEN")]
    token: Option<String>,
    /// error, warn, info, debug, trace, or target=level,... [env: CALLRING_LOG] [default: info]
    #[arg(long, value_name = "LEVEL")]
    log_level: Option<String>,
    /// text or json [env: CALLRING_LOG_FORMAT] [default: text]
    #[arg(long, value_name = "FORMAT", hide_possible_values = true)]
    log_format: Option<log::Format>,
}

/// Runs a node, and flushes the log queue afterwards, even after a panic. The error is one line
/// that explains why the node could not start or had to stop.
pub(crate) fn run(args: &NodeArgs, executable: &Executable, env: &Env) -> Outcome {
    let outcome = catch_unwind(AssertUnwindSafe(|| start_and_serve(args, executable, env)));

    let is_stderr_blocked = !log_queue::flush(LOG_FLUSH_TIMEOUT);
    let has_failed = !matches!(outcome, Ok(Ok(())));
    if is_stderr_blocked && has_failed {
        // The caller would block on stderr when it prints the error.
        std::process::exit(1);
    }

    outcome.unwrap_or_else(|panic| resume_unwind(panic))
}

/// Loads the configuration and the credentials, starts logging and the runtime, and runs the node.
fn start_and_serve(args: &NodeArgs, executable: &Executable, env: &Env) -> Outcome {
    let token = args
        .token
        .as_deref()
        .or(env.get("CALLRING_TOKEN"))
        .map(str::parse::<Token>)
        .transpose()
        .map_err(|reason| format!("--token: {reason}"))?;
    let mut given = args.settings.clone();
    given.issuer = token.as_ref().map(|token| token.address.clone());
    let mut listed = given.load(env, executable.embedded.as_ref())?;
    if let Some(reason) = &listed.config.missing_address {
        return Err(reason.clone());
    }
    let level = start_log(args, env, &listed.config)?;

    let runtime = tokio::runtime::Builder::new_multi_thread()
        .enable_all()
        .thread_name("control")
        .build()
        .map_err(|error| format!("cannot start the runtime threads: {error}"))?;
    runtime.block_on(async { listed.config.build_embedded() })?;
    let config = &listed.config;

    let (tracer, trace_queues) = Tracer::new(config.trace.clone())?;
    let source = ConfigSource {
        settings: given,
        env: env.clone(),
        level,
        embedded: executable.embedded.clone(),
        tracer,
        cdrs: CdrWriter::open(&config.cdr)?,
    };
    let hep_password = config.trace.read_hep_password()?;
    source.tracer.set_hep_password(hep_password);
    for warning in config
        .warnings
        .iter()
        .chain(&startup_check::file_warnings(config))
    {
        warn!("{warning}");
    }

    runtime.block_on(credentials::join(token.as_ref(), config))?;
    let identity = credentials::identity(config, env)?;
    for warning in identity.iter().flat_map(|identity| &identity.warnings) {
        warn!("{warning}");
    }

    let access = admin_access::load(config, env)?;

    let version = executable.advertised_version();
    let running = run_node(source, trace_queues, listed, identity, access, &version);
    let outcome = runtime.block_on(running);
    // Do not wait for remaining tasks: the node has shut down, or a second signal has arrived.
    runtime.shutdown_background();
    outcome
}

/// Starts logging. Returns a handle to change the level, unless a flag or variable overrides the
/// configuration file.
fn start_log(
    args: &NodeArgs,
    env: &Env,
    config: &Config,
) -> Result<Option<log::LevelHandle>, String> {
    let format = match (args.log_format, env.get("CALLRING_LOG_FORMAT")) {
        (Some(format), _) => format,
        (None, None) => log::Format::default(),
        (None, Some(text)) => log::Format::from_str(text, false)
            .map_err(|_| "CALLRING_LOG_FORMAT: expected \"text\" or \"json\"".to_owned())?,
    };

    let level = args
        .log_level
        .as_deref()
        .or_else(|| env.get("CALLRING_LOG"));
    let handle = log::init(level.unwrap_or(&config.log_level), format)?;

    Ok(level.is_none().then_some(handle))
}

/// Runs a node from binding its sockets until it has stopped.
async fn run_node(
    source: ConfigSource,
    trace_queues: TracerQueues,
    listed: ListedConfig,
    identity: Option<Identity>,
    access: Access,
    version: &str,
) -> Outcome {
    let config = &listed.config;
    let mut signals = StopSignals::listen()?;
    let (admin, admin_url) = admin_listener(config, &access).await?;

    let cluster = identity
        .as_ref()
        .map(|identity| identity.secrets.cluster.clone());
    let engines = open_engines(config, cluster.as_deref()).await?;
    let mut node_config = node_config(config, &source.cdrs, identity)?;
    let mut remotes = prepare_remotes(config, &node_config.tasks).await?;
    let apps = remotes.apps.clone();
    let streams = Streams::new(&apps, &engines, config.recording_spool.clone());
    node_config.tasks =
        callring_media::task::add_media_tasks(apps.tasks(node_config.tasks), &engines, &streams);
    source.tracer.connect(&mut node_config);

    let shards = usize::from(node_config.shards);

    // The start can take minutes if the node restores its calls from a store (disk or Redis). Until
    // it ends, a temporary admin server responds, and systemd is asked for more time.
    let store = node_config.store.as_ref().map(|store| store.health.clone());
    let starting = Starting::serve(&admin, &access, store.clone())
        .map_err(|error| format!("cannot start the admin interface: {error}"))?;
    let node = tokio::select! {
        never = systemd::extend_start(store.as_deref()) => match never {},
        started = Node::start_with_version(node_config, version) => {
            started.map_err(|error| error.to_string())?
        }
        () = signals.wait() => return Ok(()),
    };

    let info = NodeInfo {
        cluster: cluster.unwrap_or_default(),
        copies: config.replication.copies,
        shards,
        version: env!("BUILD_VERSION").into(),
        stop_timeout: config.stop_timeout,
        settings: for_members(listed.settings.clone(), &node),
    };
    let limit_s = config.stop_timeout.as_secs();
    let stream_wait = StreamWait::new(config);
    let api_url = remotes.serve(&node, &streams);
    let admin_handler = AdminHandler::open(&node, info).with_streams(&node, streams.clone());

    // These tasks run until their handles are dropped at the end of this function.
    let _rotations =
        credentials::accept_rotations(&node, &admin_handler, config, &source.env, &access);
    let tracer = source.tracer.clone();
    let _tracing = admin_handler.spawn_tracer(&node, tracer.clone(), trace_queues);

    let vip_reporter = config.virtual_ip.as_ref().map(|virtual_ip| {
        let address = virtual_ip.address;
        let tcp_ports = tcp_ports(&config.sip, address);
        VipReporter::start(&admin_handler, address, tcp_ports, config.stop_timeout)
    });

    let hangup = signals.hangup.take();
    let (admin_handler, reloader) = reload::start(
        &node,
        admin_handler,
        source,
        listed,
        remotes,
        access.clone(),
        hangup,
    );
    let _watching = admin_handler.watch_media(engines, &node);

    let (admin_stop, admin_stopped) = watch::channel(());
    starting.finish(&admin_handler);
    let serving = spawn(serve_on(
        admin,
        admin_handler,
        access,
        sender_dropped(admin_stopped),
    ));
    print_ready(ready_line(&node, &admin_url, api_url)).await?;
    systemd::ready(&node);

    tokio::select! {
        () = signals.wait() => {}
        () = node.stop_requested() => {}
        reason = node.failed() => {
            // Exit quickly, so that other members take over this node's calls sooner.
            node.shutdown().await;
            return Err(reason.to_string());
        }
    }

    reloader.abort();
    systemd::stopping();
    info!(
        limit_s,
        "handing over calls before leaving the cluster; a second signal stops the node immediately"
    );

    // The admin interface stays up to the end, so that the drain can be monitored.
    let handover = async {
        if let Some(reporter) = &vip_reporter {
            let status = "Stopping: moving the virtual IP once no call rings on its connections";
            reporter.release(|| systemd::extend_stop(status)).await;
        }

        // The deadline depends on whether the node was draining before the stop.
        let waiting = stream_wait::run(&node, &streams, stream_wait.deadline(&node));
        if let Err(timeout) = node.stop_after(waiting).await {
            warn!("{timeout}; other members take over the calls that they have replicas of");
        }
        tokio::join!(streams.flush_recordings(), tracer.flush());
        drop(admin_stop);
        // Do not wait for clients that keep their connection open.
        serving.abort();
    };

    tokio::select! {
        () = handover => Ok(()),
        () = signals.wait() => Err("stopped immediately by a second signal".into()),
    }
}

async fn prepare_remotes(config: &Config, tasks: &Tasks) -> Result<Remotes, String> {
    let api = config.api.as_ref().map(|api| api.listen);
    Remotes::prepare(&config.app.remotes, tasks, api, || config.api_access()).await
}

async fn open_engines(config: &Config, cluster: Option<&str>) -> Result<Engines, String> {
    Engines::open(&config.app.media, cluster.unwrap_or(&config.name))
        .await
        .map_err(|error| format!("cannot open a socket for the media engines: {error}"))
}

/// Binds the admin listener and returns it with its URL.
async fn admin_listener(config: &Config, access: &Access) -> Result<(Listeners, String), String> {
    let listen = config.admin.listen;
    let listener = TcpListener::bind(listen)
        .await
        .map_err(|error| format!("cannot listen on {listen} (admin): {error}"))?;
    let admin_address = listener.local_addr().map_err(|error| error.to_string())?;

    let mut admin = Listeners::from(listener);

    // A failure is not fatal, because another node on this machine may already listen there.
    if let Some(loopback) = &config.admin_loopback
        && let Err(error) = admin.add_loopback(loopback.clone()).await
    {
        warn!(
            address = %loopback.address,
            %error,
            "cannot listen on the admin interface's loopback address; local commands and health \
             checks must use [admin] `listen`"
        );
    }

    Ok((admin, format!("{}://{admin_address}", access.scheme())))
}

/// Builds the node's configuration.
fn node_config(
    config: &Config,
    cdrs: &CdrWriter,
    identity: Option<Identity>,
) -> Result<NodeConfig, String> {
    let mut node = config.node(identity)?;
    node.limits.connections = fd_limit::raise_limit(node.limits.connections);

    node.tasks.http_settings().replace(config.http.load()?);
    let kinds = config.app.webhook_kinds();
    node.tasks.errors().set_webhook_kinds(kinds);

    // A reload can add sinks to configured applications, so those always get the CDR tasks.
    if !config.is_embedded() || config.cdr.sinks().next().is_some() {
        node.tasks = cdrs.add_tasks(node.tasks);
    }

    Ok(node)
}

/// Prints the ready line, after flushing the log lines that precede it. If stdout is blocked, the
/// node continues after a timeout, and the line is printed later.
async fn print_ready(line: String) -> Outcome {
    let printed = spawn_blocking(move || {
        log_queue::flush(LOG_FLUSH_TIMEOUT / 4);
        super::print_line(&line)
    });
    match tokio::time::timeout(LOG_FLUSH_TIMEOUT, printed).await {
        Ok(Ok(outcome)) => outcome,
        _ => Ok(()),
    }
}

/// Formats the ready line, with the addresses that were actually bound.
fn ready_line(node: &Node, admin: &str, api: Option<String>) -> String {
    let cluster = match node.cluster_addr() {
        Some(address) => address.to_string(),
        None => "-".into(),
    };
    let name = node.name();
    let sip = node.sip_urls().join(",");
    let api = api.map(|url| format!(" api={url}")).unwrap_or_default();

    format!("ready name={name} sip={sip} cluster={cluster} admin={admin}{api}")
}

async fn sender_dropped(mut stopped: watch::Receiver<()>) {
    // `changed` fails when the sender is dropped, which is the stop signal.
    while stopped.changed().await.is_ok() {}
}

/// The signals that stop the node: SIGTERM, SIGINT, and SIGHUP if stdin is a terminal.
struct StopSignals {
    terminate: Signal,
    interrupt: Signal,
    /// SIGHUP, if stdin is not a terminal. The signal then requests a reload instead of a stop, so
    /// the reloader takes this field.
    hangup: Option<Signal>,
    /// SIGHUP if stdin is a terminal.
    terminal_closed: Option<Signal>,
}

impl StopSignals {
    fn listen() -> Result<Self, String> {
        let listen =
            |kind| signal(kind).map_err(|error| format!("cannot install signal handlers: {error}"));
        let hangup = listen(SignalKind::hangup())?;
        let terminal = std::io::stdin().is_terminal();
        let (hangup, terminal_closed) = if terminal {
            (None, Some(hangup))
        } else {
            (Some(hangup), None)
        };

        Ok(Self {
            terminate: listen(SignalKind::terminate())?,
            interrupt: listen(SignalKind::interrupt())?,
            hangup,
            terminal_closed,
        })
    }

    async fn wait(&mut self) {
        let terminal_closed = async {
            match &mut self.terminal_closed {
                Some(terminal_closed) => terminal_closed.recv().await,
                None => std::future::pending().await,
            }
        };

        tokio::select! {
            _ = self.terminate.recv() => {}
            _ = self.interrupt.recv() => {}
            _ = terminal_closed => {}
        }
    }
}
