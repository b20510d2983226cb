//! The command line: argument parsing, dispatch to the commands, and admin API queries.
//!
//! Each command has a module with its arguments and the function that runs it. Most are clients of
//! a running node's admin API, which the flags in [`Query`] select. Those that list something use
//! `watch` for `--watch` and `table` for the layout. All printing goes through `output`.
//!
//! `callring` and the programs that embed their own application ([`Program`]) share all of it.
//!
//! The doc comments of commands and arguments are the text of `--help`.

mod call;
mod calls;
mod capture;
mod cluster;
mod completions;
mod conferences;
mod config;
mod definition;
mod drain;
mod duties;
mod enroll;
mod examples;
mod flows;
mod hangup;
mod help;
mod media;
mod members;
pub(crate) mod output;
mod peers;
mod pki;
mod preflight;
mod program;
mod prompt;
mod queues;
mod registrations;
mod reload;
mod resolve;
mod ring;
mod route;
mod safe_to_stop;
mod signal;
mod sources;
mod status;
mod store;
mod table;
mod top;
mod trace;
mod users;
mod vip;
mod watch;

use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use crate::admin::{Client, ClientError, Credentials, DEFAULT_URL, Tokens};
use crate::config::{Config, Env, Flags};
use crate::service::{self, Executable, NodeArgs};
use callring_runtime::pki::secret;
use callring_runtime::util::text_file::{self, PEM_MAX};
use clap::{Args, Parser, Subcommand};
use serde::de::DeserializeOwned;
use watch::WatchArgs;

pub use self::program::{Program, run, run_with};

/// The timeout of a query. A node waits up to 1 s for other members and 1.5 s for its own shards.
const QUERY_TIMEOUT: Duration = Duration::from_secs(2);

/// The timeout of a search, for which members may have to scan a million calls.
const SEARCH_TIMEOUT: Duration = Duration::from_secs(7);

/// The reason why a command failed, as one line for stderr.
#[derive(Debug)]
pub(crate) struct Failure(pub(crate) String);

impl From<ClientError> for Failure {
    fn from(error: ClientError) -> Self {
        Self(error.to_string())
    }
}

impl From<String> for Failure {
    fn from(reason: String) -> Self {
        Self(reason)
    }
}

type Outcome = Result<(), Failure>;

/// A clustered SIP application server whose calls survive the failure of a node
#[derive(Debug, Parser)]
#[command(name = "callring", version = env!("BUILD_VERSION"), disable_help_subcommand = true)]
#[command(after_help = examples::ROOT)]
pub(crate) struct Cli {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Run a node
    #[command(after_help = examples::NODE)]
    Node(Box<NodeArgs>),
    /// Keep the virtual IP on a node that can serve calls, using keepalived
    #[command(after_help = examples::VIP)]
    Vip(Box<vip::VipArgs>),
    /// Validate or show a configuration, or print an example
    #[command(subcommand)]
    Config(config::ConfigCommand),
    /// Check ports, certificates, seeds and system limits for a node
    #[command(after_help = examples::PREFLIGHT)]
    Preflight(Box<preflight::PreflightArgs>),
    /// Set up this host as the first node of a cluster, or join it to one
    #[command(subcommand)]
    Cluster(cluster::ClusterCommand),
    /// Create a cluster's CA, keys and first certificate for joining by token
    #[command(after_help = examples::INIT)]
    Init(enroll::InitArgs),
    /// Show the health of the cluster and how to fix any problems
    #[command(after_help = examples::STATUS)]
    Status(WatchArgs),
    /// List the members of the cluster, or forget one that is down
    #[command(visible_alias = "nodes", after_help = examples::MEMBERS)]
    Members(members::MembersArgs),
    /// Show a live view of members, message rates and calls
    #[command(after_help = examples::TOP)]
    Top(top::TopArgs),
    /// List trunks and other peers, or drain one of their servers
    #[command(visible_alias = "trunks", after_help = examples::PEERS)]
    Peers(peers::PeersArgs),
    /// Show outbound trunk registrations, OPTIONS pings and periodic tasks
    #[command(visible_alias = "tasks", after_help = examples::DUTIES)]
    Duties(WatchArgs),
    /// List registered users and their contacts (for trunks, see duties)
    #[command(visible_alias = "bindings", after_help = examples::REGISTRATIONS)]
    Registrations(registrations::RegistrationsArgs),
    /// List TCP, TLS and WebSocket connections
    #[command(visible_alias = "connections", after_help = examples::FLOWS)]
    Flows(flows::FlowsArgs),
    /// List the media engines (rtpengine), or drain one
    #[command(after_help = examples::MEDIA)]
    Media(media::MediaArgs),
    /// Show each member's share of the hash ring
    #[command(after_help = examples::RING)]
    Ring(ring::RingArgs),
    /// List calls
    #[command(visible_alias = "channels", after_help = examples::CALLS)]
    Calls(calls::CallsArgs),
    /// Show the dialogs, state and replicas of one call
    #[command(after_help = examples::CALL)]
    Call(call::CallArgs),
    /// List conference rooms, or mute, hold or remove a participant
    #[command(visible_alias = "rooms", after_help = examples::CONFERENCES)]
    Conferences(conferences::ConferencesArgs),
    /// List queues with their callers and agents, or log an agent in or out
    #[command(after_help = queues::EXAMPLES)]
    Queues(queues::QueuesArgs),
    /// Find past calls, and show their timeline and audio quality
    #[command(after_help = examples::WHY)]
    Why(trace::WhyArgs),
    /// Show the SIP messages of a call on all members as a ladder diagram
    #[command(after_help = examples::TRACE)]
    Trace(trace::TraceArgs),
    /// Record the cluster's SIP traffic to a masked file for a bug report
    #[command(after_help = examples::CAPTURE)]
    Capture(capture::CaptureArgs),
    /// Send a JSON signal to the application of a call
    #[command(after_help = examples::SIGNAL)]
    Signal(signal::SignalArgs),
    /// Hang up one call, or all calls that match a filter
    #[command(after_help = examples::HANGUP)]
    Hangup(hangup::HangupArgs),
    /// Check that stopping or killing a node would lose no answered call
    #[command(after_help = examples::SAFE_TO_STOP)]
    SafeToStop(Query),
    /// Hand a node's calls over to other members, and wait until it has none
    #[command(after_help = examples::DRAIN)]
    Drain(drain::DrainArgs),
    /// Let a draining node accept calls again
    #[command(after_help = examples::UNDRAIN)]
    Undrain(Query),
    /// Make a node hand over its calls, leave the cluster and exit
    #[command(after_help = examples::LEAVE)]
    Leave(drain::LeaveArgs),
    /// Reload a node's configuration, certificates, users, secrets and tokens
    #[command(after_help = examples::RELOAD)]
    Reload(reload::ReloadArgs),
    /// Remove the bindings of a registered user
    #[command(after_help = examples::UNREGISTER)]
    Unregister(registrations::UnregisterArgs),
    /// Inspect a disk store
    #[command(subcommand)]
    Store(store::StoreCommand),
    /// List SIP traffic by source address, or ban or unban a source
    #[command(after_help = examples::SOURCES)]
    Sources(sources::SourcesArgs),
    /// Add, remove or list the users in the users file, or change a password
    #[command(subcommand)]
    Users(users::UsersCommand),
    /// Create, list or revoke tokens with which nodes join the cluster
    #[command(after_help = examples::TOKEN)]
    Token(enroll::TokenArgs),
    /// Create a CA, issue or revoke node certificates, or rotate keys
    #[command(subcommand)]
    Pki(pki::PkiCommand),
    /// Test how a file or a running node would route a call
    #[command(subcommand)]
    Route(route::RouteCommand),
    /// Resolve a SIP URI to transports and addresses (NAPTR, SRV, A, AAAA)
    #[command(after_help = examples::RESOLVE)]
    Resolve(resolve::ResolveArgs),
    /// Call a SIP URI, send digits or audio, and fail if the call does
    #[command(after_help = examples::TEST_CALL)]
    TestCall(Box<crate::tools::test_call::TestCallArgs>),
    /// Try an application or a bot, with a phone in the browser
    #[command(after_help = examples::DEV)]
    Dev(crate::tools::dev::DevArgs),
    /// Start a local cluster, kill a node during calls, and show the failover
    #[command(after_help = examples::DEMO)]
    Demo(crate::tools::demo::DemoArgs),
    /// Kill an application, a node and a media engine during test calls
    #[command(after_help = examples::REHEARSE)]
    Rehearse(Box<crate::tools::rehearse::RehearseArgs>),
    /// Print a shell completion script
    #[command(after_help = examples::COMPLETIONS)]
    Completions {
        /// The shell
        shell: completions::CompletionShell,
    },
    /// Write a man page for each command
    #[command(after_help = examples::MAN)]
    Man {
        /// Output directory; it must exist
        dir: PathBuf,
    },
}

/// The flags shared by all commands that query a running node.
#[derive(Clone, Debug, Args)]
struct Query {
    /// Admin URL of the node to query [env: CALLRING_ADMIN] [default: http://127.0.0.1:8060]
    #[arg(long, value_name = "URL")]
    admin: Option<String>,
    /// CA certificate for an https:// URL, usually the cluster's ca.pem [env: CALLRING_ADMIN_CA]
    #[arg(long, value_name = "FILE")]
    ca: Option<PathBuf>,
    /// File with the admin token; or set CALLRING_ADMIN_TOKEN to the token itself
    #[arg(long, value_name = "FILE")]
    token_file: Option<PathBuf>,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

impl Query {
    /// Returns an admin API client for the selected node.
    fn client(&self, env: &Env) -> Result<Client, Failure> {
        let from_env = || env.get("CALLRING_ADMIN").map(str::to_owned);
        let url = self.admin.clone().or_else(from_env);
        let credentials = self.credentials(env)?;
        let url = url.as_deref().unwrap_or(DEFAULT_URL);
        Ok(Client::with(url, &credentials)?)
    }

    fn credentials(&self, env: &Env) -> Result<Credentials, Failure> {
        let ca = self
            .ca
            .clone()
            .or_else(|| env.get("CALLRING_ADMIN_CA").map(PathBuf::from));
        let ca_pem = match &ca {
            Some(path) => Some(
                text_file::read(path, PEM_MAX)
                    .map_err(String::from)?
                    .into_bytes(),
            ),
            None => None,
        };

        let token = match &self.token_file {
            Some(path) => {
                let text = secret(path).map_err(|error| Failure(error.to_string()))?;
                let tokens = Tokens::parse(&text)
                    .map_err(|reason| format!("{}: {reason}", path.display()))?;
                let token = tokens.first();
                let token =
                    token.ok_or_else(|| format!("{}: contains no token", path.display()))?;
                Some(token.to_owned())
            }
            None => env.get("CALLRING_ADMIN_TOKEN").map(str::to_owned),
        };

        Ok(Credentials { ca_pem, token })
    }

    /// Sends a GET request and parses the response.
    fn get<T: DeserializeOwned>(&self, env: &Env, path: &str) -> Result<T, Failure> {
        let client = self.client(env)?;
        wait(QUERY_TIMEOUT, client.get_async(path))
    }

    /// Like `get`, with the longer timeout for requests that make members scan their records.
    fn search<T: DeserializeOwned>(&self, env: &Env, path: &str) -> Result<T, Failure> {
        let client = self.client(env)?;
        wait(SEARCH_TIMEOUT, client.get_async(path))
    }
}

/// Loads a configuration file as a node in this environment would.
fn config_file(file: &str, env: &Env) -> Result<Config, Failure> {
    let text = service::read(file)?;
    let config = Config::load(Some((file, &text)), env, &Flags::default());
    config.map_err(|problems| Failure(problems.to_string()))
}

/// Prints all errors but the last, which becomes the command's error. Succeeds if there are none.
fn fail_with_all(errors: &[String]) -> Outcome {
    let Some((last, others)) = errors.split_last() else {
        return Ok(());
    };

    for error in others {
        output::error(error);
    }
    Err(Failure(last.clone()))
}

/// Waits for `response`, and fails after `timeout` so that a hung node cannot block the command.
fn wait<T>(
    timeout: Duration,
    response: impl Future<Output = Result<T, ClientError>>,
) -> Result<T, Failure> {
    let result = on_runtime(async { tokio::time::timeout(timeout, response).await });
    match result? {
        Ok(response) => Ok(response?),
        Err(_) => Err(Failure(format!(
            "no response from the node within {} s: it or its host may be hung; query another \
             member with --admin",
            timeout.as_secs_f64()
        ))),
    }
}

/// Runs a future to completion on a new single-threaded runtime.
fn on_runtime<T>(work: impl Future<Output = T>) -> Result<T, Failure> {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .map_err(|error| Failure(format!("cannot start the async runtime: {error}")))?;
    Ok(runtime.block_on(work))
}

/// Runs the `callring` binary.
pub fn main() -> ExitCode {
    execute(&Executable::CALLRING)
}

/// Runs the command that the process's arguments select, and returns the exit code.
fn execute(executable: &Executable) -> ExitCode {
    output::set_program_name(executable.name);
    let cli = definition::parse(executable);
    let embedded = executable.embedded.as_ref();
    let env = Env::of_process();
    let outcome = match cli.command {
        Command::Node(args) => service::node(&args, executable, &env).map_err(Failure),
        Command::Preflight(args) => preflight::run(&args, &env, embedded),
        Command::Pki(command) => pki::run(&command, &env),
        Command::Status(args) => status::run(&args, &env),
        Command::Members(args) => members::run(&args, &env),
        Command::Peers(args) => peers::run(&args, &env),
        Command::Ring(args) => ring::run(&args, &env),
        Command::Resolve(args) => resolve::run(&args),
        Command::Route(command) => route::run(&command, &env),
        Command::Vip(args) => vip::run(&args, &env, embedded),
        Command::Users(command) => users::run(&command, &env),
        Command::Flows(args) => flows::run(&args, &env),
        Command::Conferences(args) => conferences::run(&args, &env),
        Command::Queues(args) => queues::run(&args, &env),
        Command::Media(args) => media::run(&args, &env),
        Command::Sources(args) => sources::run(&args, &env),
        Command::Registrations(args) => registrations::run(&args, &env),
        Command::Duties(watched) => duties::run(&watched, &env),
        Command::Unregister(args) => registrations::unregister(&args, &env),
        Command::Calls(args) => calls::run(&args, &env),
        Command::Call(args) => call::run(&args, &env),
        Command::Trace(args) => trace::trace(&args, &env),
        Command::Capture(args) => capture::capture(&args, &env),
        Command::Why(args) => trace::why(&args, &env),
        Command::Cluster(command) => cluster::run(&command, &env),
        Command::Init(args) => enroll::init(&args),
        Command::Token(args) => enroll::token(&args),
        Command::Hangup(args) => hangup::run(&args, &env),
        Command::Signal(args) => signal::signal(&args, &env),
        Command::Drain(args) => drain::drain(&args, &env),
        Command::Undrain(query) => drain::undrain(&query, &env),
        Command::Leave(args) => drain::leave(&args, &env),
        Command::Reload(args) => reload::run(&args, &env),
        Command::SafeToStop(query) => safe_to_stop::run(&query, &env),
        Command::Top(args) => top::run(&args, &env),
        Command::Completions { shell } => completions::run(shell, executable),
        Command::Man { dir } => completions::manual(&dir, executable),
        Command::Dev(args) => return crate::tools::dev::run(&args),
        Command::Demo(args) => return crate::tools::demo::run(&args),
        Command::Rehearse(args) => return crate::tools::rehearse::run(&args),
        Command::TestCall(args) => return crate::tools::test_call::run(&args, &env),
        Command::Store(command) => store::run(&command),
        Command::Config(command) => config::run(&command, &env, embedded),
    };

    match outcome {
        Ok(()) => ExitCode::SUCCESS,
        Err(Failure(text)) => {
            output::error(&text);
            ExitCode::FAILURE
        }
    }
}

#[cfg(test)]
mod tests;
