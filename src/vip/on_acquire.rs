//! Runs the `on_acquire` command while this host holds the address, until it succeeds.

use std::os::unix::process::CommandExt as _;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use rustix::process::{Pid, Signal, kill_process_group};
use tracing::{info, warn};

const TIME_LIMIT: Duration = Duration::from_secs(60);
const RETRY_DELAY: Duration = Duration::from_secs(2);
/// Two holders that meet again elect one within this time, and only that one may run the command.
const ELECTION_TIME: Duration = Duration::from_secs(2);

pub(super) struct OnAcquire {
    command: String,
    state: State,
    was_holder: bool,
    /// When a member was last out of reach, if the command has not run since its return.
    member_missing_at: Option<Instant>,
}

enum State {
    Idle,
    Due(Instant),
    Running { shell: Shell, deadline: Instant },
}

/// A shell in a process group of its own. Dropping it kills the group, unless the shell has exited.
struct Shell(Child);

impl Drop for Shell {
    fn drop(&mut self) {
        if let Ok(None) = self.0.try_wait() {
            // An error means that the processes have just exited.
            let _ = kill_process_group(Pid::from_child(&self.0), Signal::KILL);
            let _ = self.0.wait();
        }
    }
}

/// What decides whether the command must run.
#[derive(Clone, Copy)]
pub(super) struct Situation {
    pub(super) is_holder: bool,
    pub(super) is_member_missing: bool,
}

impl OnAcquire {
    pub(super) const fn new(command: String) -> Self {
        Self {
            command,
            state: State::Idle,
            was_holder: false,
            member_missing_at: None,
        }
    }

    /// Starts, repeats or kills the command as needed. It does not block.
    pub(super) fn poll(&mut self, situation: Situation, now: Instant) {
        if situation.is_member_missing {
            self.member_missing_at = Some(now);
        }

        // A member that was out of reach may have held the address too, and run its own command.
        let has_returned = |missing_at: &mut Instant| now - *missing_at >= ELECTION_TIME;
        let is_repeat_due = matches!(self.state, State::Idle)
            && self.member_missing_at.take_if(has_returned).is_some();
        if !situation.is_holder {
            self.state = State::Idle;
        } else if !self.was_holder || is_repeat_due {
            self.state = State::Due(now);
        }
        self.was_holder = situation.is_holder;

        if let Err(reason) = self.advance(now) {
            warn!(
                why = reason,
                "`on_acquire` has failed and will run again; traffic may not reach this host"
            );
            self.state = State::Due(now + RETRY_DELAY);
        }
    }

    fn advance(&mut self, now: Instant) -> Result<(), String> {
        match &mut self.state {
            State::Due(due) if *due <= now => {
                let mut shell = Command::new("/bin/sh");
                shell.args(["-c", &self.command]);
                let child = shell.stdin(Stdio::null()).process_group(0).spawn();
                self.state = State::Running {
                    shell: Shell(child.map_err(|error| error.to_string())?),
                    deadline: now + TIME_LIMIT,
                };
            }
            State::Running { shell, deadline } => {
                match shell.0.try_wait().map_err(|error| error.to_string())? {
                    Some(status) if status.success() => {
                        info!("`on_acquire` has succeeded");
                        self.state = State::Idle;
                    }
                    Some(status) => return Err(status.to_string()),
                    None if now >= *deadline => {
                        return Err(format!("no exit within {} s", TIME_LIMIT.as_secs()));
                    }
                    None => {}
                }
            }
            State::Idle | State::Due(_) => {}
        }
        Ok(())
    }
}
