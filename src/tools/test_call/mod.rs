//! `callring test-call`: places one call, sends digits and audio files at given times, and saves
//! the received audio.
//!
//! The URI is resolved as in RFC 3263, and each target gets an `attempt` until one is available.
//! The exit code is 0 if the call went as its `script` requires, 1 if it did not, 2 for invalid
//! arguments, and 130 after a signal.

mod addressing;
mod args;
mod attempt;
mod progress;
mod script;

use std::io;
use std::process::ExitCode;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

pub use args::TestCallArgs;
use attempt::CallAttempt;
use callring_proto::sip::resolve::Target;
use callring_test_ua::Invitation;
use callring_webhooks::audio::pcm;
use script::CallScript;

use super::output::Printer;
use super::{EXIT_INTERRUPTED, ToolError, exit_code, watch_signals};
use crate::config::Env;

/// How long a CANCEL may take, and a BYE after a signal.
const ABORT_TIMEOUT: Duration = Duration::from_secs(5);
const EXIT_FAILED: u8 = 1;
const EXIT_USAGE: u8 = 2;

/// Why a test call failed.
#[derive(Debug, thiserror::Error)]
enum CallFailure {
    /// Another target may still accept the call (RFC 3263 4.3).
    #[error("{0}")]
    Unavailable(String),
    #[error("{0}")]
    Failed(String),
    #[error("interrupted")]
    Interrupted,
}

/// Runs `callring test-call`.
pub fn run(args: &TestCallArgs, env: &Env) -> ExitCode {
    let (code, error) = match TestCall::prepare(args, env).map(|test| test.run()) {
        Ok(Ok(())) => return ExitCode::SUCCESS,
        Ok(Err(failure @ CallFailure::Interrupted)) => (EXIT_INTERRUPTED, failure.into()),
        Ok(Err(failure)) => (EXIT_FAILED, failure.into()),
        Err(usage) => (EXIT_USAGE, usage),
    };

    let _ = exit_code(Err(error)); // This prints the error.
    ExitCode::from(code)
}

/// A test call whose arguments have been checked.
struct TestCall<'a> {
    args: &'a TestCallArgs,
    invitation: Invitation,
    script: CallScript,
    printer: Printer,
    started: Instant,
    interrupted: Arc<AtomicBool>,
}

impl<'a> TestCall<'a> {
    fn prepare(args: &'a TestCallArgs, env: &Env) -> Result<Self, ToolError> {
        let test = Self {
            args,
            invitation: addressing::invitation(args, env)?,
            script: CallScript::load(args)?,
            printer: Printer::new(),
            started: Instant::now(),
            interrupted: Arc::default(),
        };
        // This checks the path, and replaces the audio of an earlier run.
        test.save(|| pcm::wav(&[]))?;

        let interrupted = Arc::clone(&test.interrupted);
        watch_signals(move || {
            interrupted.store(true, Ordering::Relaxed);
            // The main thread exits sooner if the callee responds.
            std::thread::sleep(ABORT_TIMEOUT);
        })?;
        Ok(test)
    }

    fn run(&self) -> Result<(), CallFailure> {
        let Invitation { uri, proxy, .. } = &self.invitation;
        let targets = addressing::resolve(proxy.as_ref().unwrap_or(uri))
            .map_err(|ToolError(reason)| CallFailure::Failed(reason))?;

        for (index, target) in targets.iter().enumerate() {
            let has_next = index + 1 < targets.len();
            match self.call(*target, has_next) {
                Err(CallFailure::Unavailable(reason)) if has_next && !self.is_answer_overdue() => {
                    self.log(&reason);
                }
                outcome => return outcome,
            }
        }
        Err(CallFailure::Failed(format!("{uri} has no address")))
    }

    fn call(&self, target: Target, has_next: bool) -> Result<(), CallFailure> {
        self.check_interrupt()?;

        let unreachable = |error: io::Error| {
            CallFailure::Unavailable(format!("cannot reach {}: {error}", target.address))
        };
        let mut attempt = CallAttempt::dial(self, target).map_err(unreachable)?;
        let outcome = attempt.wait_for_answer(has_next).and_then(|answered| {
            attempt.run_script(answered)?;
            attempt.check_audio(answered)
        });

        // Save first, because a signal may end the process while the BYE is pending.
        let saved = self.save(|| attempt.wav());
        let ended = match outcome {
            Err(CallFailure::Unavailable(_)) => Ok(()),
            _ => attempt.hang_up(),
        };

        let mut failures = [outcome, ended, saved].into_iter().filter_map(Result::err);
        let Some(first) = failures.next() else {
            self.log("ok");
            return Ok(());
        };
        failures.for_each(|failure| self.log(&failure.to_string()));
        Err(first)
    }

    fn save(&self, wav: impl FnOnce() -> Vec<u8>) -> Result<(), CallFailure> {
        let Some(path) = &self.args.record else {
            return Ok(());
        };
        std::fs::write(path, wav()).map_err(|error| {
            CallFailure::Failed(format!("cannot write {}: {error}", path.display()))
        })
    }

    fn is_answer_overdue(&self) -> bool {
        self.started.elapsed().as_secs() >= self.args.timeout
    }

    fn check_interrupt(&self) -> Result<(), CallFailure> {
        if self.interrupted.load(Ordering::Relaxed) {
            return Err(CallFailure::Interrupted);
        }
        Ok(())
    }

    fn log(&self, event: &str) {
        let time = self.started.elapsed().as_secs_f64();
        self.printer.print(&format!("{time:6.2} s"), event);
    }
}
