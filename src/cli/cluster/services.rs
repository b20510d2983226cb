//! Runs the preflight checks, and starts the units of the package.

use std::process::{Command, ExitStatus, Stdio};

use super::{CONFIG_FILE, service_user};
use crate::cli::preflight::{render, verdict};
use crate::cli::{Failure, Outcome, output};
use crate::config::Config;
use crate::preflight::{Finding, Level, virtual_ip};

const NODE_UNIT: &str = "callring";
const VIP_UNIT: &str = "callring-vip";
/// The capabilities and the environment that `deploy/callring.service` gives the node.
const CAPABILITIES: &str = "+net_bind_service,+net_raw";
const ENVIRONMENT: [(&str, &str); 3] = [
    ("CALLRING_STATE", "/var/lib/callring"),
    ("LOGS_DIRECTORY", "/var/log/callring"),
    ("PATH", "/usr/sbin:/usr/bin:/sbin:/bin"),
];

/// Starts the services, now and at each boot, unless a check fails. A node that is running already
/// reloads its files.
pub(super) fn check_and_start(config: &Config) -> Outcome {
    let mut findings = preflight_as_node()?;
    // `callring vip` runs as root, and so do its checks.
    findings.retain(|finding| finding.what != virtual_ip::SUBJECT);
    findings.extend(virtual_ip::check(config));

    findings.retain(|finding| finding.level != Level::Ok);
    if !findings.is_empty() {
        output::note(render(&findings).trim_end());
    }
    verdict(&findings)
        .map_err(|Failure(reason)| format!("{reason}; fix that and run this again"))?;

    if is_node_active()? {
        control(&["reload"], NODE_UNIT)?;
        output::note("the running node reloads its files");
    }
    control(&["enable", "--now"], NODE_UNIT)?;
    if config.virtual_ip.is_some() {
        control(&["enable", "--now"], VIP_UNIT)?;
    }
    Ok(())
}

/// Runs `callring preflight` with the node's user and capabilities, since root can read any file.
fn preflight_as_node() -> Result<Vec<Finding>, String> {
    let program = std::env::current_exe()
        .map_err(|error| format!("cannot find this program's file: {error}"))?;
    let user = service_user::NAME;
    let output = Command::new("setpriv")
        .args(["--reuid", user, "--regid", user, "--init-groups"])
        .args(["--inh-caps", CAPABILITIES, "--ambient-caps", CAPABILITIES])
        .arg(program)
        .args(["preflight", "--json", "--config", CONFIG_FILE])
        .env_clear()
        .envs(ENVIRONMENT)
        .current_dir("/")
        .output()
        .map_err(|error| format!("cannot run setpriv, which is in util-linux: {error}"))?;

    serde_json::from_slice(&output.stdout).map_err(|_| {
        let reason = String::from_utf8_lossy(&output.stderr);
        format!("the preflight checks did not run: {}", reason.trim())
    })
}

pub(super) fn is_node_active() -> Result<bool, String> {
    Ok(systemctl(&["is-active", "--quiet"], NODE_UNIT)?.success())
}

/// Runs a command of systemctl that must succeed.
fn control(arguments: &[&str], unit: &str) -> Result<(), String> {
    if systemctl(arguments, unit)?.success() {
        return Ok(());
    }

    Err(format!(
        "`systemctl {} {unit}` failed; `journalctl -u {unit}` has the reason; fix it and run this \
         again",
        arguments.join(" ")
    ))
}

fn systemctl(arguments: &[&str], unit: &str) -> Result<ExitStatus, String> {
    Command::new("systemctl")
        .args(arguments)
        .arg(unit)
        .env_remove("CALLRING_TOKEN")
        .stdin(Stdio::null())
        // The only output on stdout is the command's result.
        .stdout(std::io::stderr())
        .status()
        .map_err(|error| {
            format!("cannot run systemctl: {error}; without systemd, see `callring init --help`")
        })
}
