//! WebSocket user agents: JsSIP in a headless Chromium, driven by `tests/jssip.js`. One browser
//! hosts all user agents of a test, because their calls need WebRTC at both ends.

use std::fs;
use std::io::{Read as _, Write as _};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;

use crate::program::Program;
use crate::util::wait_until;

/// The time allowed for startup, or for one action, on a busy machine.
const TIMEOUT: Duration = Duration::from_secs(30);
/// Chromium flags: headless, a fake microphone without a permission prompt, and no background
/// network traffic.
const FLAGS: &str = "--headless --disable-gpu --disable-dev-shm-usage --disable-quic \
                     --no-first-run --disable-background-networking --disable-component-update \
                     --disable-sync --use-fake-ui-for-media-stream \
                     --use-fake-device-for-media-stream --enable-logging=stderr";

/// A running Chromium process.
#[derive(Debug)]
pub struct Browser {
    program: Program,
    /// The server-sent event stream from which the page reads commands.
    commands: TcpStream,
}

impl Browser {
    /// Starts Chromium with its files in `dir` and loads JsSIP from `library`.
    #[must_use]
    pub fn start(dir: &Path, library: &Path) -> Self {
        let _ = fs::remove_dir_all(dir);
        fs::create_dir_all(dir).expect("a directory");
        let script = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/jssip.js");
        let scripts = [library.join("jssip.js"), script];
        let page = scripts.map(|file| format!("<script src=\"{}\"></script>\n", file.display()));
        let file = dir.join("page.html");
        fs::write(&file, page.concat()).expect("a page");
        let server = TcpListener::bind("127.0.0.1:0").expect("a port");
        let at = server.local_addr().expect("bound");
        let root = rustix::process::geteuid().is_root();
        let mut command = Command::new("chromium");
        command
            .args(FLAGS.split_whitespace())
            // As root, Chromium does not start without this flag.
            .args(root.then_some("--no-sandbox"))
            .arg(format!("--user-data-dir={}", dir.join("profile").display()))
            .arg(format!("file://{}?orders=http://{at}", file.display()))
            .stdin(Stdio::null());
        let program = Program::start(&mut command, dir.join("log"));
        server.set_nonblocking(true).expect("a socket");
        let commands = wait_until(TIMEOUT, || event_stream(server.accept().ok()?.0));
        let commands = commands.unwrap_or_else(|| panic!("no page: {}", program.output()));
        Self { program, commands }
    }

    fn command(&mut self, script: &str) {
        let result = write!(self.commands, "data: {script}\n\n");
        result.unwrap_or_else(|error| panic!("{script}: {error}\n{}", self.output()));
    }

    /// Registers a user of example.com with one of `members`, failing over to another if that one
    /// dies.
    pub fn register(&mut self, [user, password]: [&str; 2], members: &[SocketAddr]) {
        let members: Vec<String> = members.iter().map(SocketAddr::to_string).collect();
        self.command(&format!("start({user:?}, {password:?}, {members:?})"));
    }

    /// Places a call from `user` to `uri`.
    pub fn call(&mut self, user: &str, uri: &str) {
        self.command(&format!("phones.{user}.call({uri:?})"));
    }

    /// Answers the incoming call of `user`.
    pub fn answer(&mut self, user: &str) {
        self.command(&format!("phones.{user}.answer()"));
    }

    /// Puts the call of `user` on hold and resumes it. Works only once per user.
    ///
    /// # Panics
    /// If either request is not accepted.
    pub fn hold_and_resume(&mut self, user: &str) {
        for (times, verb) in [(1, "hold"), (2, "resume")] {
            self.command(&format!("phones.{user}.{verb}()"));
            self.wait(user, "changed", times);
        }
    }

    /// Waits until `user` has decrypted 25 more audio packets. `times` is the number of such waits
    /// so far, including this one.
    pub fn wait_for_packets(&mut self, user: &str, times: usize) {
        self.command(&format!("phones.{user}.count(25)"));
        self.wait(user, "counted", times);
    }

    /// Like [`Browser::wait_for_packets`], for video. `times` counts the waits of both kinds.
    pub fn wait_for_video(&mut self, user: &str, times: usize) {
        self.command(&format!("phones.{user}.count(25, 'video')"));
        self.wait(user, "counted", times);
    }

    /// Makes `user` send a new offer, and waits for the answer. Works only once per user.
    pub fn renegotiate(&mut self, user: &str) {
        self.command(&format!("phones.{user}.renegotiate()"));
        self.wait(user, "renegotiated", 1);
    }

    /// Waits until two more ICE checks of the audio of `user` succeed. Works only once per user.
    pub fn wait_for_ice_check(&mut self, user: &str) {
        self.command(&format!("phones.{user}.checkIce()"));
        self.wait(user, "checked", 1);
    }

    /// Makes all further calls use a camera and the `max-bundle` policy.
    pub fn use_bundled_video(&mut self) {
        self.command("options.mediaConstraints.video = { width: 160, height: 120 }");
        self.command("options.pcConfig.bundlePolicy = 'max-bundle'");
    }

    /// Hangs up the call of `user`.
    pub fn hang_up(&mut self, user: &str) {
        self.command(&format!("phones.{user}.hangUp()"));
    }

    /// Waits until the user agent of `user` has logged `event` (such as `registered`, `rings`,
    /// `confirmed` or `ended`) `times` times.
    pub fn wait(&self, user: &str, event: &str, times: usize) {
        let pattern = format!("\"{user}: {event}");
        self.program.wait(TIMEOUT, &pattern, times);
    }

    /// Returns the browser's whole log.
    #[must_use]
    pub fn output(&self) -> String {
        self.program.output()
    }
}

/// Starts the event stream on `stream`. Returns `None` if no request arrives, because browsers also
/// open speculative connections.
fn event_stream(mut stream: TcpStream) -> Option<TcpStream> {
    stream.set_nonblocking(false).ok()?;
    stream.set_read_timeout(Some(Duration::from_secs(1))).ok()?;
    stream.read(&mut [0; 4_096]).ok().filter(|read| *read > 0)?;
    let head = "HTTP/1.1 200 OK\r\nContent-Type: text/event-stream\r\n\
                Access-Control-Allow-Origin: *\r\n\r\n";
    stream.write_all(head.as_bytes()).ok()?;
    Some(stream)
}
