//! The arguments of `callring rehearse`, and rehearsals on an operator's running cluster. There,
//! only the operator's own commands kill anything.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::process::Command;
use std::time::{Duration, Instant};

use callring_proto::sip::Uri;
use callring_proto::sip::dialog::next_hop_of;

use super::rehearsal::{Rehearsal, RehearsalTarget, Script, Victim};
use crate::tools::ToolError;
use crate::tools::rtp_ua::{CALL, DTMF_DIGITS};

/// The arguments of `callring rehearse`.
#[derive(Clone, Debug, clap::Args)]
#[command(group = clap::ArgGroup::new("kills").multiple(true).requires("live"))]
pub struct RehearseArgs {
    /// Number of test calls
    #[arg(long, value_name = "N", default_value_t = 3)]
    #[arg(value_parser = clap::value_parser!(u32).range(1..=20))]
    calls: u32,
    /// How long a caller waits for audio
    #[arg(long, value_name = "SECONDS", default_value_t = 30)]
    #[arg(value_parser = clap::value_parser!(u64).range(1..=120))]
    patience: u64,
    /// Fail if a caller receives no RTP for longer than this after a kill
    #[arg(long, value_name = "MS")]
    #[arg(value_parser = clap::value_parser!(u64).range(100..))]
    max_gap: Option<u64>,
    /// Save the audio that the first caller received to this file
    #[arg(long, value_name = "FILE")]
    wav: Option<PathBuf>,
    /// Call this URI of a running cluster over UDP instead of starting one; it must play audio
    #[arg(long, value_name = "URI", requires = "kills")]
    pub(super) live: Option<String>,
    /// With --live: run the kill commands instead of only listing them
    #[arg(long, requires = "live")]
    yes: bool,
    /// Node to send calls to; repeat it to add nodes for the BYE [default: the URI's address]
    #[arg(long, value_name = "IP:PORT", requires = "live")]
    via: Vec<SocketAddr>,
    /// Shell command that kills the application
    #[arg(long, value_name = "COMMAND", group = "kills")]
    kill_app: Option<String>,
    /// Shell command that kills a node; $NODE is the IP that answered the first call, $CALL_ID
    #[arg(long, value_name = "COMMAND", group = "kills")]
    kill_node: Option<String>,
    /// Shell command that kills a media engine; $ENGINE is the IP of the first call's engine
    #[arg(long, value_name = "COMMAND", group = "kills")]
    kill_engine: Option<String>,
    /// Time to wait after each kill command before checking for audio
    #[arg(long, value_name = "SECONDS", default_value_t = 5, requires = "live")]
    #[arg(value_parser = clap::value_parser!(u64).range(..=120))]
    settle: u64,
    /// DTMF digit that callers send after --settle
    #[arg(long, value_name = "DIGIT", requires = "live", value_parser = key)]
    key: Option<char>,
}

fn key(text: &str) -> Result<char, String> {
    text.parse()
        .ok()
        .filter(|key: &char| DTMF_DIGITS.contains(*key))
        .ok_or_else(|| format!("one of {DTMF_DIGITS} is expected"))
}

impl RehearseArgs {
    pub(super) fn script(&self, uri: String, via: Vec<SocketAddr>) -> Script<'_> {
        Script {
            uri,
            via,
            calls: self.calls,
            timeout: Duration::from_secs(self.patience),
            max_gap: self.max_gap.map(Duration::from_millis),
            wav: self.wav.as_deref(),
        }
    }

    /// Returns the script for a running cluster. Fails on an invalid URI or without `--yes`.
    pub(super) fn live_script(&self, uri: &str) -> Result<Script<'_>, ToolError> {
        if !uri.starts_with("sip:") || !Uri::parse(uri).is_ok_and(|uri| !uri.has_headers()) {
            return Err(ToolError(format!(
                "{uri:?} is not a SIP URI such as sip:menu@192.0.2.10"
            )));
        }

        let mut via = self.via.clone();
        if via.is_empty() {
            let no_address = || {
                ToolError(format!(
                    "{uri} has no IP address; specify a node with --via IP:PORT"
                ))
            };
            via.push(next_hop_of(uri, &[]).address().ok_or_else(no_address)?);
        }

        if !self.yes {
            let commands: String = [&self.kill_app, &self.kill_node, &self.kill_engine]
                .into_iter()
                .flatten()
                .map(|command| format!("  {command}\n"))
                .collect();
            return Err(ToolError(format!(
                "this would call {uri}, and run these commands, which also affect real calls:\n\
                 {commands}add --yes to proceed"
            )));
        }

        Ok(self.script(uri.to_owned(), via))
    }
}

/// A running cluster in which the operator's shell commands inject the failures.
pub(super) struct LiveCluster<'a>(pub(super) &'a RehearseArgs);

impl RehearsalTarget for LiveCluster<'_> {
    fn kill(
        &mut self,
        victim: Victim,
        rehearsal: &Rehearsal<'_>,
    ) -> Result<Option<Instant>, ToolError> {
        let command = match victim {
            Victim::Application => &self.0.kill_app,
            Victim::Node => &self.0.kill_node,
            Victim::Engine => &self.0.kill_engine,
        };
        let Some(command) = command else {
            return Ok(None);
        };

        let first = &rehearsal.callers[0];
        let call = first.phone().call(CALL);
        let host = |address: Option<SocketAddr>| {
            address
                .map(|address| address.ip().to_string())
                .unwrap_or_default()
        };

        rehearsal.printer.print("kill", command);
        let killed = Instant::now();
        let status = Command::new("/bin/sh")
            .args(["-c", command])
            .env("CALL_ID", &call.call_id)
            .env("NODE", host(call.answered.map(|(_, from)| from)))
            .env("ENGINE", host(first.engine()))
            .status()?;
        if !status.success() {
            return Err(ToolError(format!(
                "`{command}` failed ({status}); the remaining kill commands were not run"
            )));
        }

        std::thread::sleep(Duration::from_secs(self.0.settle));
        if let Some(key) = self.0.key {
            rehearsal.send_dtmf(key);
        }
        Ok(Some(killed))
    }

    fn expected_tone(&self) -> Option<u32> {
        None
    }
}
