//! `callring dev`: runs nodes, a media engine, a speech server and a web phone for one application.
//!
//! The nodes and rtpengine are child processes, whose files are in a temporary directory. This
//! process runs an HTTP server for the page with the phone (`page`), for the services that the
//! nodes use (`services`) and for the built-in application (`menu`). Its main thread follows the
//! nodes' logs, and prints each event and response (`transcript`).

mod journal;
mod menu;
mod nodes;
mod page;
mod relay;
mod services;
mod takeover;
mod transcript;

use std::io;
use std::net::{Ipv4Addr, SocketAddr, TcpListener, UdpSocket};
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use callring_webhooks::default_account_sid;
use serde_json::json;

use self::journal::Journal;
use self::nodes::{Addresses, Nodes};
use self::services::{DOMAIN, PASSWORD};
use super::cluster::{EmergencyStop, TempDir};
use super::output::Printer;
use super::process::ProcessSet;
use super::rtpengine::Engine;
use super::{ToolError, exit_code, watch_signals};

const SIP_PORT: u16 = 5060;
const ADMIN_PORT: u16 = 8060;
const PAGE_PORT: u16 = 8061;
const WEBSOCKET_PORT: u16 = 8062;
const API_PORT: u16 = 8443;
/// How long the nodes have to hang up their calls before they are killed.
const STOP_TIMEOUT: Duration = Duration::from_secs(4);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// The arguments of `callring dev`.
#[derive(Clone, Debug, clap::Args)]
pub struct DevArgs {
    /// The URL of a webhook application (http, https), or of a voice agent's bot (ws, wss)
    /// [default: a built-in menu]
    url: Option<String>,
    /// The URL is that of an application that responds with TwiML
    #[arg(long, requires = "url")]
    twiml: bool,
    /// The number of nodes; with more than one, the page can kill a call's owner
    #[arg(long, value_name = "N", default_value_t = 1, value_parser = clap::value_parser!(u8).range(1..=9))]
    nodes: u8,
    /// The address for SIP and audio [default: 127.0.0.1:5060, or the next free port]
    #[arg(long, value_name = "IP:PORT")]
    sip: Option<SocketAddr>,
    /// The directory of the prompts [default: sounds if it exists, or else the current one]
    #[arg(long, value_name = "DIR")]
    sounds: Option<PathBuf>,
    /// The directory in which recordings are saved
    #[arg(long, value_name = "DIR", default_value = "recordings")]
    recordings: PathBuf,
    /// The URL of a speech recogniser with OpenAI's format
    #[arg(long, value_name = "URL")]
    stt_url: Option<String>,
    /// A setting of [app.NAME] in TOML, such as 'hold = "music.wav"'; may be repeated
    #[arg(long = "set", value_name = "KEY=VALUE")]
    settings: Vec<String>,
}

/// Returns the first loopback address from `port` on that is free for UDP and TCP.
fn free_port(port: u16) -> io::Result<SocketAddr> {
    (port..port + 100)
        .step_by(10)
        .map(|port| SocketAddr::from((Ipv4Addr::LOCALHOST, port)))
        .find(|address| UdpSocket::bind(address).is_ok() && TcpListener::bind(address).is_ok())
        .ok_or_else(|| io::Error::other(format!("port {port} and those after it are in use")))
}

fn is_installed(program: &str) -> bool {
    Command::new(program)
        .arg("--version")
        .stdin(Stdio::null())
        .output()
        .is_ok()
}

impl DevArgs {
    /// Returns whether the URL is that of a voice agent's bot. Fails for an unknown scheme.
    fn is_agent(&self) -> Result<bool, ToolError> {
        let Some(url) = &self.url else {
            return Ok(false);
        };
        match url.split_once("://") {
            Some(("ws" | "wss", _)) => Ok(true),
            Some(("http" | "https", _)) => Ok(false),
            _ => Err(ToolError(format!(
                "{url:?}: expected a URL such as http://127.0.0.1:9000/ or ws://127.0.0.1:8765/ws"
            ))),
        }
    }

    fn sounds(&self) -> Result<PathBuf, ToolError> {
        let default = Some(Path::new("sounds")).filter(|dir| dir.is_dir());
        let dir = self.sounds.as_deref().or(default).unwrap_or(Path::new("."));
        dir.canonicalize()
            .map_err(|error| ToolError(format!("--sounds {}: {error}", dir.display())))
    }

    /// Returns the lines of `[app.dev]`. A line from `--set` replaces the default for its key.
    fn settings(&self, addresses: &Addresses) -> Result<Vec<String>, ToolError> {
        let mut overridden_keys = Vec::new();
        for line in &self.settings {
            match line.split_once('=') {
                Some((key, _)) if toml::de::DeTable::parse(line).is_ok() => {
                    overridden_keys.push(key.trim());
                }
                _ => {
                    return Err(ToolError(format!(
                        "--set {line}: expected KEY=VALUE in TOML, with quotes around a text, \
                         such as --set 'hold = \"music.wav\"'"
                    )));
                }
            }
        }

        let service = |path| json!(format!("http://{}/{path}", addresses.page));
        let url = self
            .url
            .as_ref()
            .map_or_else(|| service("menu"), |url| json!(url));
        let mut defaults = vec![
            ("sounds", json!(self.sounds()?.to_string_lossy())),
            ("hold", service("music.wav")),
            ("tts_url", service("speech")),
            ("stt_url", json!(self.stt_url)),
            ("allow_plain", json!(true)),
            ("log_transcripts", json!(true)),
            ("retry_errors", json!(false)),
        ];
        if self.twiml {
            std::fs::create_dir_all(&self.recordings)?;
            defaults.extend([
                ("twiml_url", url),
                (
                    "storage",
                    json!(self.recordings.canonicalize()?.to_string_lossy()),
                ),
                ("public_url", json!(format!("http://{}", addresses.api))),
            ]);
        } else {
            let key = if self.is_agent()? { "stream" } else { "url" };
            defaults.extend([(key, url), ("recordings", service("recordings"))]);
        }

        let defaults = defaults
            .iter()
            .filter(|(key, value)| !overridden_keys.contains(key) && !value.is_null())
            .map(|(key, value)| format!("{key} = {value}"));
        Ok(defaults.chain(self.settings.iter().cloned()).collect())
    }

    fn addresses(&self) -> Result<Addresses, ToolError> {
        let sip = self.sip.map_or_else(|| free_port(SIP_PORT), Ok)?;
        if sip.ip().is_unspecified() || sip.is_ipv6() {
            let message =
                "--sip: expected the IPv4 address at which the phone reaches this machine";
            return Err(ToolError(message.to_owned()));
        }

        Ok(Addresses {
            sip,
            admin: free_port(ADMIN_PORT)?,
            page: free_port(PAGE_PORT)?,
            websocket: free_port(WEBSOCKET_PORT)?,
            api: free_port(API_PORT)?,
        })
    }

    /// Returns the application's URL without passwords, or the name of the built-in menu.
    fn shown_url(&self) -> String {
        let url = self.url.as_deref().unwrap_or("the built-in menu");
        callring_apps::remote::hide_passwords(url).into_owned()
    }

    fn print_addresses(&self, addresses: &Addresses, sip: SocketAddr) {
        let printer = Printer::new();
        printer.print("call", &format!("sip:dev@{sip}"));
        printer.print("phone", &format!("http://{}/", addresses.page));
        printer.print("serves", &self.shown_url());
        let login = format!("any NAME with the password {PASSWORD}; dial sip:NAME@{DOMAIN}");
        printer.print("register", &login);
        printer.print("admin", &format!("http://{}", addresses.admin));
        printer.print("api", &format!("http://{}", addresses.api));

        let has_account_sid = self
            .settings
            .iter()
            .any(|line| line.starts_with("account_sid"));
        if self.twiml && !has_account_sid {
            printer.print("account", &default_account_sid("dev"));
        }
        printer.print("", "Open the phone in a browser. Press Ctrl-C to stop.");
    }
}

/// Runs until a signal ends the process, or the node with the SIP address exits.
pub fn run(args: &DevArgs) -> ExitCode {
    exit_code(supervise(args))
}

/// Serves the application, and ends all child processes afterwards.
fn supervise(args: &DevArgs) -> Result<bool, ToolError> {
    let processes = ProcessSet::default();
    let dir = TempDir::new()?;
    let emergency = EmergencyStop::new(processes.clone(), dir.path());

    let must_stop = Arc::new(AtomicBool::new(false));
    let flag = must_stop.clone();
    // A signal requests a graceful stop. If that takes too long, all processes are killed.
    watch_signals(move || {
        flag.store(true, Ordering::Relaxed);
        std::thread::sleep(STOP_TIMEOUT);
        emergency.end();
    })?;

    let _watchdog = processes.watchdog(dir.path())?;
    let result = serve(args, &processes, dir.path(), &must_stop);
    processes.end();
    result.map(|()| true)
}

fn serve(
    args: &DevArgs,
    processes: &ProcessSet,
    dir: &Path,
    must_stop: &AtomicBool,
) -> Result<(), ToolError> {
    let addresses = args.addresses()?;
    let journal = Arc::new(Journal::default());
    let listener = TcpListener::bind(addresses.page)?;
    let settings = args.settings(&addresses)?.join("\n");
    let can_speak = is_installed("espeak-ng");
    if !args.is_agent()? && !can_speak {
        journal.warn(services::ESPEAK_MISSING);
    }

    let engine = Engine::start_on(processes, dir, Some(addresses.sip.ip()), &[])?;
    let tables = format!(
        "[app.dev]\n{settings}\n[app]\nkind = \"dev\"\nopen = true\n\
         [registrar]\ndomains = [\"{DOMAIN}\"]\nurl = \"http://{}/users\"\n{}",
        addresses.page,
        engine.table(),
    );

    // An invalid `--set` is reported here, before a node fails to start with it.
    let env = crate::config::Env::default();
    crate::config::Config::load(Some(("[app.dev]", &tables)), &env, &Default::default())
        .map_err(|problems| ToolError(problems.0[0].text.clone()))?;

    let nodes = Arc::new(Nodes::new(processes, dir, addresses, tables, args.nodes));
    let sip = nodes.start()?;
    let routes = page::routes(&nodes, &journal, args.shown_url())?
        .merge(services::routes(args.recordings.clone(), journal.clone()))
        .merge(menu::routes(nodes.admin()?, can_speak));
    services::start(listener, routes)?;
    args.print_addresses(&addresses, sip);

    let mut is_stopping = false;
    loop {
        if !is_stopping && (must_stop.load(Ordering::Relaxed) || Printer::is_closed()) {
            is_stopping = nodes.stop().is_ok();
        }

        // This is checked before the logs are read, so that a node's last lines are shown too.
        let is_running = nodes.is_running();
        transcript::print_lines(&nodes.read_logs()?, &journal);
        if is_running {
            std::thread::sleep(POLL_INTERVAL);
        } else if is_stopping {
            return Ok(());
        } else {
            return Err(ToolError("the node has exited".to_owned()));
        }
    }
}
