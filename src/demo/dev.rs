//! `callring dev`: runs a node, a media engine and a speech server for one application.

mod services;
mod transcript;

use std::io;
use std::net::{Ipv4Addr, SocketAddr, TcpListener, UdpSocket};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use serde_json::json;

use super::cluster::{EmergencyStop, TempDir};
use super::output::Printer;
use super::process::{NodeProcess, ProcessSet, READY_TIMEOUT, callring_node};
use super::rtpengine::Engine;
use super::{DemoError, watch_signals};
use crate::remote::{EXCHANGE_TARGET, default_account_sid};

const SIP_PORT: u16 = 5060;
const ADMIN_PORT: u16 = 8060;
const API_PORT: u16 = 8443;
/// How long the node has to hang up its calls before it is killed.
const STOP_TIMEOUT: Duration = Duration::from_secs(4);

/// The arguments of `callring dev`.
#[derive(Clone, Debug, clap::Args)]
pub struct DevArgs {
    /// The URL of a webhook application (http, https), or of a voice agent's bot (ws, wss)
    url: String,
    /// The URL is that of an application that responds with TwiML
    #[arg(long)]
    twiml: bool,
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
    let mut all = (port..port + 100).step_by(10);
    let is_free = |at: &SocketAddr| UdpSocket::bind(at).is_ok() && TcpListener::bind(at).is_ok();
    let free = all.find_map(|port| Some((Ipv4Addr::LOCALHOST, port).into()).filter(is_free));
    free.ok_or_else(|| io::Error::other(format!("port {port} and those after it are in use")))
}

fn is_installed(program: &str) -> bool {
    let mut command = Command::new(program);
    let command = command.arg("--version").stdin(Stdio::null());
    command.output().is_ok()
}

impl DevArgs {
    fn is_agent(&self) -> Result<bool, DemoError> {
        match self.url.split_once("://") {
            Some(("ws" | "wss", _)) => Ok(true),
            Some(("http" | "https", _)) => Ok(false),
            _ => Err(DemoError(format!(
                "{:?}: expected a URL such as http://127.0.0.1:9000/ or ws://127.0.0.1:8765/ws",
                self.url
            ))),
        }
    }

    fn sounds(&self) -> Result<PathBuf, DemoError> {
        let default = Some(Path::new("sounds")).filter(|dir| dir.is_dir());
        let dir = self.sounds.as_deref().or(default).unwrap_or(Path::new("."));
        let found = dir.canonicalize();
        found.map_err(|error| DemoError(format!("--sounds {}: {error}", dir.display())))
    }

    /// Returns the lines of `[app.dev]`. Those of `--set` replace the others.
    fn settings(&self, services: SocketAddr) -> Result<Vec<String>, DemoError> {
        let mut keys = Vec::new();
        for line in &self.settings {
            let is_toml = toml::de::DeTable::parse(line).is_ok();
            let Some((key, _)) = line.split_once('=').filter(|_| is_toml) else {
                return Err(DemoError(format!(
                    "--set {line}: expected KEY=VALUE in TOML, with quotes around a text, such \
                     as --set 'hold = \"music.wav\"'"
                )));
            };
            keys.push(key.trim());
        }
        let url = ["url", "stream"][usize::from(self.is_agent()?)];
        let mut kind = [
            (url, json!(self.url)),
            ("recordings", json!(format!("http://{services}/recordings"))),
        ];
        if self.twiml {
            std::fs::create_dir_all(&self.recordings)?;
            kind = [
                ("twiml_url", json!(self.url)),
                (
                    "storage",
                    json!(self.recordings.canonicalize()?.to_string_lossy()),
                ),
            ];
        }
        let defaults = [
            ("sounds", json!(self.sounds()?.to_string_lossy())),
            ("tts_url", json!(format!("http://{services}/speech"))),
            ("allow_plain", json!(true)),
            ("log_transcripts", json!(true)),
            ("stt_url", json!(self.stt_url)),
            ("connect_first", json!(self.is_agent()?)),
        ];
        let defaults = kind
            .iter()
            .chain(&defaults)
            .filter(|(key, value)| !keys.contains(key) && !value.is_null());
        let defaults = defaults.map(|(key, value)| format!("{key} = {value}"));
        Ok(defaults.chain(self.settings.iter().cloned()).collect())
    }
}

/// Runs until a signal ends the process, or the node exits.
pub(super) fn run(args: &DevArgs) -> Result<bool, DemoError> {
    let (printer, processes, dir) = (Printer::new(), ProcessSet::default(), TempDir::new()?);
    let emergency = EmergencyStop::new(processes.clone(), dir.path());
    let must_stop = Arc::new(AtomicBool::new(false));
    let flag = must_stop.clone();
    watch_signals(move || {
        flag.store(true, Ordering::Relaxed);
        std::thread::sleep(STOP_TIMEOUT);
        emergency.end();
    })?;
    let sip = args.sip.map_or_else(|| free_port(SIP_PORT), Ok)?;
    if sip.ip().is_unspecified() || sip.is_ipv6() {
        let message = "--sip: expected the IPv4 address at which the phone reaches this machine";
        return Err(DemoError(message.to_owned()));
    }
    let settings = args.settings(services::start(args.recordings.clone())?)?;
    if !args.is_agent()? && !is_installed("espeak-ng") {
        printer.print("warning", services::ESPEAK_MISSING);
    }
    let spool = format!("--recording-dir={}", dir.path().join("spool").display());
    let options = [&*spool, "--recording-method=pcap"];
    let engine = Engine::start_on(&processes, dir.path(), Some(sip.ip()), &options)?;
    let (admin, api) = (free_port(ADMIN_PORT)?, free_port(API_PORT)?);
    let (config, log) = (dir.path().join("dev.toml"), dir.path().join("node.log"));
    let text = format!(
        "[node]\nstop_timeout_s = 1\n[app]\nkind = \"dev\"\n[app.dev]\n{}\n\
         [admin]\nlisten = \"{admin}\"\n[api]\nlisten = \"{api}\"\n{}recording_dir = {}\n",
        settings.join("\n"),
        engine.table(),
        json!(dir.path().join("spool").to_string_lossy())
    );
    let env = crate::config::Env::default();
    crate::config::Config::load(Some(("[app.dev]", &text)), &env, &Default::default())
        .map_err(|problems| DemoError(problems.to_string()))?;
    std::fs::write(&config, text)?;
    let mut command = callring_node(&std::env::current_exe()?);
    command.args(["--name", "dev", "--log-format", "json", "--sip"]);
    command.arg(format!("udp://{sip}"));
    let level = format!("warn,callring::refused=info,{EXCHANGE_TARGET}=trace");
    let node = NodeProcess::start(&processes, command, &config, &level, &log, READY_TIMEOUT)?;
    printer.print("call", &format!("sip:dev@{}", node.sip()));
    printer.print("serves", &callring_apps::remote::hide_passwords(&args.url));
    printer.print("admin", &node.ready().admin);
    printer.print("api", &format!("http://{api}"));
    if args.twiml
        && args
            .settings
            .iter()
            .all(|line| !line.starts_with("account_sid"))
    {
        printer.print("account", &default_account_sid("dev"));
    }
    printer.print("", "Press Ctrl-C to stop.");
    let mut is_stopping = false;
    transcript::follow(&log, &printer, || {
        if !is_stopping && (must_stop.load(Ordering::Relaxed) || Printer::is_closed()) {
            is_stopping = node.terminate().is_ok();
        }
        node.is_running()
    })?;
    match is_stopping {
        true => Ok(true),
        false => Err(DemoError("the node has exited".to_owned())),
    }
}
