//! Runs softphones that read commands from stdin: PJSIP (through `tests/pjsip.py`) and Linphone.
//! Each either has its own address, or registers with a domain over TCP and reconnects by itself.
//! Tests observe a softphone only through its log, which includes every SIP message.

use std::fs;
use std::io::Write as _;
use std::net::SocketAddr;
use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use crate::baresip::wave;
use crate::domain::{DomainDns, PASSWORD};
use crate::ports;
use crate::program::Program;

/// The time allowed for a command on a busy machine.
const TIMEOUT: Duration = Duration::from_secs(30);

/// A running PJSIP or Linphone process.
#[derive(Debug)]
pub struct Softphone {
    program: Program,
    /// Its SIP address.
    pub sip: SocketAddr,
}

impl Softphone {
    /// Starts PJSIP, configured to require reliable provisional responses and session timers.
    /// `library` is where `setup.sh` installs it.
    #[must_use]
    pub fn pjsip(dir: &Path, name: &str, library: &Path) -> Self {
        Self::pjsip_with_media(dir, name, library, &(0..=0), None)
    }

    /// Like `pjsip`, with an RTP port range (any ports if it starts at 0). With a `domain`, the
    /// phone registers as `name`.
    #[must_use]
    pub fn pjsip_with_media(
        dir: &Path,
        name: &str,
        library: &Path,
        media: &RangeInclusive<u16>,
        domain: Option<&DomainDns>,
    ) -> Self {
        let (sip, log) = prepare(dir, name);
        let script = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/pjsip.py");
        let mut command = Command::new("python3");
        // Unbuffered, because tests wait for individual log lines.
        command
            .arg("-u")
            .arg(script)
            .arg(sip.port().to_string())
            .arg(name)
            .arg(media.start().to_string())
            .arg(media.end().to_string())
            .args(domain.map(|_| PASSWORD));
        command.env("PYTHONPATH", library);
        let phone = Self::start(command, sip, log);
        phone.wait("ready", 1);
        phone
    }

    /// Starts Linphone (`linphonec`).
    #[must_use]
    pub fn linphone(dir: &Path, name: &str) -> Self {
        Self::linphone_with_media(dir, name, &(0..=0), None)
    }

    /// Like `linphone`, with an RTP port range (any ports if it starts at 0). With a `domain`, the
    /// phone registers as `name`.
    #[must_use]
    pub fn linphone_with_media(
        dir: &Path,
        name: &str,
        media: &RangeInclusive<u16>,
        domain: Option<&DomainDns>,
    ) -> Self {
        let (sip, log) = prepare(dir, name);
        let home = log.with_file_name("home");
        fs::create_dir_all(home.join(".local/share/linphone")).expect("a directory");
        let config = home.join("linphonerc");
        let ports = match media.start() {
            0 => "-1".to_owned(),
            first => format!("{first}-{}", media.end()),
        };
        let (udp, tcp) = match domain {
            Some(_) => (0, sip.port()),
            None => (sip.port(), 0),
        };
        // Enable only one transport, and do not wait for a network other than loopback.
        let text = format!(
            "[sip]\nsip_port={udp}\nsip_tcp_port={tcp}\nsip_tls_port=0\nguess_hostname=1\n\
             contact=sip:{name}@127.0.0.1\nuse_ipv6=0\nregister_only_when_network_is_up=0\n\
             use_info=1\ndefault_proxy=0\n[rtp]\naudio_rtp_port={ports}\n"
        );
        let account = format!(
            "[proxy_0]\nreg_proxy=sip:example.com;transport=tcp\n\
             reg_identity=sip:{name}@example.com\nreg_expires=60\nreg_sendregister=1\n\
             contact_uri_parameters=pn-provider=fcm;pn-prid={name}\n\
             [auth_info_0]\nusername={name}\npasswd={PASSWORD}\nrealm=example.com\n"
        );
        let account = domain.map_or("", |_| &account);
        fs::write(&config, text + account).expect("a file");
        let program = "linphonec";
        let mut command = domain.map_or_else(|| Command::new(program), |dns| dns.command(program));
        command
            .args(["-d", "6", "-c"])
            .arg(config)
            .env("HOME", home);
        let tone = log.with_file_name("tone.wav");
        let mut phone = Self::start(command, sip, log);
        phone.wait("SIP network reachability state is now [UP]", 1);
        phone.command("soundcard use files");
        fs::write(&tone, wave()).expect("a tone");
        phone.command(&format!("play {}", tone.display()));
        phone
    }

    fn start(mut command: Command, sip: SocketAddr, log: PathBuf) -> Self {
        let program = Program::start(command.stdin(Stdio::piped()), log);
        Self { program, sip }
    }

    /// Sends one command in the softphone's own syntax.
    pub fn command(&mut self, line: &str) {
        let stdin = self.program.child.stdin.as_mut().expect("piped");
        let result = writeln!(stdin, "{line}");
        result.unwrap_or_else(|error| panic!("{line}: {error}\n{}", self.output()));
    }

    /// Returns the whole log.
    #[must_use]
    pub fn output(&self) -> String {
        self.program.output()
    }

    /// Counts the log lines that contain `pattern`.
    #[must_use]
    pub fn count(&self, pattern: &str) -> usize {
        self.program.count(pattern)
    }

    /// Waits until `times` log lines contain `pattern`.
    pub fn wait(&self, pattern: &str, times: usize) {
        self.wait_for(TIMEOUT, pattern, times);
    }

    /// Like `wait`, with a custom timeout.
    pub fn wait_for(&self, timeout: Duration, pattern: &str, times: usize) {
        self.program.wait(timeout, pattern, times);
    }

    /// Returns the status line of the first 3xx to 6xx response in the log, whether sent or
    /// received.
    #[must_use]
    pub fn first_rejection(&self) -> Option<String> {
        let log = self.output();
        let is_failure = |line: &&str| {
            let status = line.strip_prefix("SIP/2.0 ");
            status.is_some_and(|status| status.starts_with(['3', '4', '5', '6']))
        };
        log.lines().find(is_failure).map(str::to_owned)
    }
}

/// Creates an empty directory for a phone, and returns a free SIP address and the log path.
fn prepare(dir: &Path, name: &str) -> (SocketAddr, PathBuf) {
    let dir = dir.join(name);
    let _ = fs::remove_dir_all(&dir);
    fs::create_dir_all(&dir).expect("a directory");
    (ports::free(), dir.join("log"))
}
