//! Runs SIPp as a UAC or UAS. It can set up or answer calls and exit with them still established,
//! logging their dialogs so that a test user agent on the same address can continue them.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use callring::tools::phone::AdoptedDialog;
use callring_proto::sip::NameAddr;
use rustix::process::Signal;

use crate::ports;
use crate::program::{self, Program};
use crate::util::{TIMEOUT, wait_until};

/// A running SIPp process.
#[derive(Debug)]
pub struct Sipp {
    program: Program,
    local: SocketAddr,
    log: PathBuf,
}

/// Returns a command for a SIPp on loopback that makes or answers `calls` calls, with its files in
/// `dir`.
fn sipp(calls: u32, dir: &Path) -> Command {
    let mut command = Command::new("sipp");
    command.args(["-i", "127.0.0.1", "-m", &calls.to_string(), "-nostdin"]);
    command.stdout(Stdio::null()).stderr(Stdio::null());
    command.current_dir(dir);
    command
}

/// Writes a scenario from below `tests` into `dir`, in the form that SIPp reads. Returns its path.
fn scenario_file(name: &str, dir: &Path) -> PathBuf {
    let source = Path::new(env!("CARGO_MANIFEST_DIR")).join(format!("tests/{name}.xml"));
    let text = std::fs::read_to_string(&source).expect("the scenario exists");
    let path = dir.join(source.file_name().expect("a file's path"));
    std::fs::write(&path, expand(&text)).expect("the directory is writable");
    path
}

/// Replaces each line that names a fragment.
fn expand(text: &str) -> String {
    let expand_line = |line: &str| {
        let Some(reference) = line.trim().strip_prefix('@') else {
            return format!("{line}\n");
        };

        let values = Vec::from_iter(reference.split(' '));
        let fragments = include_str!("../tests/sipp/fragments.txt").split("\n== ");
        let (names, body) = fragments
            .filter_map(|fragment| fragment.split_once('\n'))
            .map(|(head, body)| (Vec::from_iter(head.split(' ')), body))
            .find(|(names, _)| (names[0], names.len()) == (values[0], values.len()))
            .unwrap_or_else(|| panic!("fragments.txt has nothing that matches {line}"));

        let pairs = names.into_iter().zip(values).skip(1);
        expand(&pairs.fold(body.to_owned(), |text, (name, value)| {
            text.replace(name, value)
        }))
    };
    text.lines().map(expand_line).collect()
}

/// Starts a SIPp that writes its errors to the file `errors` and stops after a minute.
fn start_checked(command: &mut Command, errors: PathBuf) -> Program {
    command.args(["-timeout", "60", "-deadcall_wait", "0"]);
    command.args(["-trace_err", "-error_file"]).arg(&errors);
    Program::spawn(command, errors)
}

/// Calls `to` 20 times per second and waits for SIPp to exit. `name` identifies the run.
fn run_uac(mut command: Command, to: SocketAddr, name: &str, dir: &Path) -> Result<(), String> {
    command.args([&to.to_string(), "-r", "20", "-recv_timeout", "20000"]);
    let mut uac = start_checked(&mut command, dir.join(format!("{name}.errors")));
    match uac.child.wait().expect("SIPp is waited for") {
        status if status.success() => Ok(()),
        status => Err(format!("{name}: {status}\n{}", uac.output())),
    }
}

impl Sipp {
    /// Starts SIPp as a UAC that places `rate` calls per second, with its files in `dir`.
    #[must_use]
    pub fn start(to: SocketAddr, calls: u32, rate: u32, dir: &Path) -> Self {
        let to = to.to_string();
        let rate = rate.to_string();
        let extra = [&to, "-s", "answer", "-r", &rate, "-recv_timeout", "3000"];
        Self::run("setup", calls, &extra, dir)
    }

    /// Starts SIPp as a UAS that answers `calls` calls.
    #[must_use]
    pub fn answering(calls: u32, dir: &Path) -> Self {
        Self::run("answer", calls, &[], dir)
    }

    /// Its address.
    #[must_use]
    pub fn local(&self) -> SocketAddr {
        self.local
    }

    fn run(scenario: &str, calls: u32, extra: &[&str], dir: &Path) -> Self {
        let local = ports::free();
        let log = dir.join(format!("{scenario}.log"));

        let mut command = sipp(calls, dir);
        command
            .args(extra)
            .arg("-sf")
            .arg(scenario_file(scenario, dir));
        command.args(["-p", &local.port().to_string(), "-l", &calls.to_string()]);
        command.args(["-timer_resol", "1", "-buff_size", "4000000"]);
        command.args(["-trace_logs", "-log_file"]).arg(&log);

        let program = Program::spawn(&mut command, log.clone());
        Self {
            program,
            local,
            log,
        }
    }

    /// Waits until SIPp has finished its calls. Returns its address and the dialogs that reached
    /// a 200.
    #[must_use]
    pub fn finish(mut self) -> (SocketAddr, Vec<AdoptedDialog>) {
        // Ignore the exit status: calls to a dead node are expected to fail.
        self.program.child.wait().expect("SIPp is waited for");
        let log = std::fs::read_to_string(&self.log).expect("SIPp wrote its log");
        let dialogs = log
            .lines()
            .map(|line| dialog(line).unwrap_or_else(|| panic!("in the log: {line}")));
        (self.local, dialogs.collect())
    }

    /// Like `finish`, but interrupts SIPp first.
    #[must_use]
    pub fn stop(self) -> (SocketAddr, Vec<AdoptedDialog>) {
        program::signal(self.program.child.id(), Signal::INT).expect("SIPp is interrupted");
        self.finish()
    }
}

/// Runs a scenario from `tests/sipp` against a node, `calls` times.
///
/// # Errors
/// SIPp's error log, if a call failed.
pub fn play(scenario: &str, to: SocketAddr, calls: u32, dir: &Path) -> Result<(), String> {
    let file = format!("sipp/{scenario}");
    let mut command = sipp(calls, dir);
    command
        .args(["-s", "answer", "-sf"])
        .arg(scenario_file(&file, dir));
    run_uac(command, to, scenario, dir)
}

/// Runs SIPp's built-in UAC over TCP, with one connection for all calls if `shared` and one per
/// call otherwise. `load` is the number of calls and the duration of each in milliseconds.
///
/// # Errors
/// SIPp's error log, if a call failed.
pub fn over_tcp(to: SocketAddr, load: (u32, u32), shared: bool, dir: &Path) -> Result<(), String> {
    let (calls, for_ms) = load;
    let mut command = sipp(calls, dir);
    command.args(["-sn", "uac", "-t", if shared { "t1" } else { "tn" }]);
    // The default number of sockets exceeds an ordinary user's open file limit.
    command.args(["-d", &for_ms.to_string(), "-max_socket", "500"]);
    run_uac(command, to, &format!("tcp-shared-{shared}"), dir)
}

/// A pair of SIPp scenarios, for the caller and the callee.
#[derive(Clone, Copy, Debug)]
pub enum ScenarioPair {
    /// SIPp's built-in `uac` and `uas`.
    BuiltIn,
    /// `joined.xml` and `callee.xml` from `tests/sipp`.
    CallFlows,
}

/// Runs `calls` calls from one SIPp to another through a node. `ends` holds the addresses of the
/// node and of the callee.
///
/// # Errors
/// The side that failed, with both error logs.
pub fn between(
    scenario: ScenarioPair,
    ends: [SocketAddr; 2],
    calls: u32,
    dir: &Path,
) -> Result<(), String> {
    between_over(scenario, ends, calls, dir, "u1")
}

/// Like `between`, with the callee using `transport` (a value of SIPp's `-t`).
///
/// # Errors
/// The side that failed, with both error logs.
pub fn between_over(
    scenario: ScenarioPair,
    ends: [SocketAddr; 2],
    calls: u32,
    dir: &Path,
    transport: &str,
) -> Result<(), String> {
    let [to, callee] = ends;
    let start = |role: &str, file: &str, extra: &[&str]| {
        let mut command = sipp(calls, dir);
        match scenario {
            ScenarioPair::BuiltIn => command.args(["-sn", role]),
            ScenarioPair::CallFlows => command.arg("-sf").arg(scenario_file(file, dir)),
        };
        command.arg("-timeout_error").args(extra);
        start_checked(&mut command, dir.join(format!("{role}.errors")))
    };

    let to = to.to_string();
    let port = callee.port().to_string();
    let uas = start("uas", "sipp/callee", &["-p", &port, "-t", transport]);
    // A refused connection fails its call, whereas a datagram is retransmitted.
    if transport == "t1" {
        wait_until(TIMEOUT, || is_listening(callee.port()).then_some(())).expect("SIPp listens");
    }
    let pace = [&to, "-s", "bob", "-r", "20", "-d", "500"];

    let mut programs = [start("uac", "sipp/joined", &pace), uas];
    for (at, role) in ["uac", "uas"].into_iter().enumerate() {
        let status = programs[at].child.wait().expect("SIPp is waited for");
        if !status.success() {
            // The other side's log often shows the cause.
            let [uac, uas] = programs.each_ref().map(Program::output);
            return Err(format!("{role}: {status}\nuac: {uac}\nuas: {uas}"));
        }
    }
    Ok(())
}

/// Returns whether a socket listens on this TCP port of IPv4, without connecting to it.
fn is_listening(port: u16) -> bool {
    let sockets = std::fs::read_to_string("/proc/thread-self/net/tcp").expect("Linux has it");
    sockets.contains(&format!(":{port:04X} 00000000:0000 0A"))
}

/// Parses a log line `ANSWERED|Call-ID|From: ..|To: ..|Contact: ..`. The local party comes first,
/// so a UAS logs To before From.
fn dialog(line: &str) -> Option<AdoptedDialog> {
    let mut fields = line.split('|');
    if fields.next()? != "ANSWERED" {
        return None;
    }

    let call_id = fields.next()?.to_owned();
    let mut header = || Some(fields.next()?.split_once(':')?.1.trim().to_owned());
    let local = header()?;
    let remote = header()?;
    let contact = header()?;

    let target = NameAddr::parse(&contact).ok()?.uri.as_str().to_owned();
    Some(AdoptedDialog {
        call_id,
        local,
        remote,
        target,
        cseq: 1,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn log_line_parses_as_a_dialog() {
        let line = "ANSWERED|1-3@127.0.0.1|From: <sip:sipp@127.0.0.1:5991>;tag=3b1|\
                    To: <sip:s@127.0.0.1:5990>;tag=cd|Contact: <sip:127.0.0.1:5990;transport=udp>";
        let dialog = dialog(line).unwrap();
        assert_eq!(dialog.call_id, "1-3@127.0.0.1");
        assert_eq!(dialog.local, "<sip:sipp@127.0.0.1:5991>;tag=3b1");
        assert_eq!(dialog.remote, "<sip:s@127.0.0.1:5990>;tag=cd");
        assert_eq!(dialog.target, "sip:127.0.0.1:5990;transport=udp");
        assert_eq!(super::dialog("ANSWERED|1"), None);
    }
}
