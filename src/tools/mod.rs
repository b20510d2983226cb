//! The commands that run or call a cluster for a user: `demo`, `dev`, `rehearse` and `test-call`.
//!
//! Each command has a folder. The other modules are the processes and user agents that the commands
//! share, and that the process tests use too.

pub mod capture;
pub mod cluster;
pub mod demo;
pub mod dev;
mod output;
pub mod percentiles;
pub mod phone;
pub mod process;
pub mod rehearse;
pub mod rtp_ua;
pub mod rtpengine;
pub mod test_call;
pub mod tones;

use std::io::{self, Write as _};
use std::process::ExitCode;

/// The exit code after a signal, which a shell also reports for SIGINT.
const EXIT_INTERRUPTED: u8 = 130;

/// The reason why a command could not run to completion.
#[derive(Debug)]
pub(crate) struct ToolError(String);

impl<E: std::error::Error> From<E> for ToolError {
    fn from(error: E) -> Self {
        Self(error.to_string())
    }
}

/// `Ok(false)` means that the command ran to its end, but lost a call.
fn exit_code(result: Result<bool, ToolError>) -> ExitCode {
    match result {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::FAILURE,
        Err(ToolError(text)) => {
            // If stderr is closed, there is nowhere to report the error.
            let _ = writeln!(io::stderr(), "error: {text}");
            ExitCode::FAILURE
        }
    }
}

/// On Ctrl-C, SIGTERM, SIGHUP or SIGQUIT, calls `stop` and exits.
fn watch_signals(stop: impl FnOnce() + Send + 'static) -> io::Result<()> {
    use tokio::signal::unix::{SignalKind, signal};

    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()?;
    let context = runtime.enter();
    let mut interrupt = signal(SignalKind::interrupt())?;
    let mut quit = signal(SignalKind::quit())?;
    let mut hangup = signal(SignalKind::hangup())?;
    let mut terminate = signal(SignalKind::terminate())?;
    drop(context);

    std::thread::Builder::new()
        .name("signals".into())
        .spawn(move || {
            runtime.block_on(async {
                tokio::select! {
                    _ = interrupt.recv() => {}
                    _ = terminate.recv() => {}
                    _ = hangup.recv() => {}
                    _ = quit.recv() => {}
                }
            });
            stop();
            std::process::exit(EXIT_INTERRUPTED.into());
        })?;
    Ok(())
}
