//! Logging to stderr, as text or JSON lines. stdout is reserved for a command's result.
//!
//! Each call site is rate-limited (`rate_limit`), each event is written as one sanitised line
//! (`sanitize`), and no thread blocks on stderr (`log_queue`).

mod rate_limit;
mod sanitize;

use std::backtrace::{Backtrace, BacktraceStatus};
use std::io::Write as _;
use std::panic::PanicHookInfo;

use callring_runtime::util::log_queue::{self, Queue};
use tracing_subscriber::Registry;
use tracing_subscriber::filter::Targets;
use tracing_subscriber::layer::SubscriberExt as _;
use tracing_subscriber::reload::{Handle, Layer};
use tracing_subscriber::util::SubscriberInitExt as _;

use self::rate_limit::{LogRateLimiter, WINDOW};
use self::sanitize::SanitizingWriter;
use crate::config::log_targets as targets;

/// A handle that changes the log filter at run time.
pub(crate) struct LevelHandle(Handle<Targets, Registry>);

impl LevelHandle {
    pub(crate) fn set(&self, filter: &str) -> Result<(), String> {
        self.0
            .reload(targets(filter)?)
            .map_err(|error| error.to_string())
    }
}

/// The format of log lines.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum Format {
    /// For people.
    #[default]
    Text,
    /// For machines, one object per line.
    Json,
}

/// Starts logging. `filter` is a level or a list of `target=level`.
pub(crate) fn init(filter: &str, format: Format) -> Result<LevelHandle, String> {
    let (targets, level) = Layer::new(targets(filter)?);
    let registry = tracing_subscriber::registry().with(targets);
    let truncates = format == Format::Text;
    let writer = move || SanitizingWriter {
        output: Queue,
        truncates,
    };
    let layer = tracing_subscriber::fmt::layer().with_writer(writer);
    let limiter = LogRateLimiter::default();
    let registry = registry.with(limiter.clone());

    let started = match format {
        Format::Text => registry.with(layer).try_init(),
        Format::Json => registry.with(layer.json().flatten_event(true)).try_init(),
    };
    started.map_err(|error| error.to_string())?;

    let run_windows = move || {
        loop {
            std::thread::sleep(WINDOW);
            limiter.next_window();
        }
    };

    // The default hook writes to stderr, which would block a shard whose application panics.
    std::panic::set_hook(Box::new(log_panic));

    let thread = || std::thread::Builder::new().name("log".into());
    thread()
        .spawn(run_windows)
        .and_then(|_| thread().spawn(log_queue::run))
        .map_err(|error| format!("cannot start logging: {error}"))?;
    Ok(LevelHandle(level))
}

/// Writes a panic to the log queue, with its backtrace if backtraces are enabled.
fn log_panic(panic: &PanicHookInfo<'_>) {
    let thread = std::thread::current();
    let name = thread.name().unwrap_or("unnamed");
    let trace = Backtrace::capture();

    let mut text = format!("thread '{name}' {panic}\n");
    if trace.status() == BacktraceStatus::Captured {
        text += &trace.to_string();
    }
    let _ = Queue.write_all(text.as_bytes()); // The queue cannot fail.
}

#[cfg(test)]
mod tests {
    use callring_testkit::text::CapturedLog;
    use tracing::Level;

    use super::*;

    /// A bare level applies to callring only, a list applies as written, and anything else is
    /// rejected.
    #[test]
    fn log_filters_are_parsed() {
        let debug = targets("debug").unwrap();
        assert!(debug.would_enable("callring::node", &Level::DEBUG));
        assert!(!debug.would_enable("quinn", &Level::INFO));
        assert!(debug.would_enable("quinn", &Level::WARN));
        assert!(!targets("off").unwrap().would_enable("quinn", &Level::ERROR));
        let list = targets("quinn=trace,error").unwrap();
        assert!(list.would_enable("quinn", &Level::TRACE));
        assert!(!list.would_enable("callring", &Level::WARN));
        assert!(targets("loud=very").is_err() && targets("degub").is_err());
    }

    #[test]
    fn decoys_do_not_hide_a_loud_source() {
        let buffer = CapturedLog::default();
        let to = buffer.clone();
        let layer = tracing_subscriber::fmt::layer().with_writer(move || to.clone());
        let logging = tracing_subscriber::registry()
            .with(LogRateLimiter::default())
            .with(layer);
        tracing::subscriber::with_default(logging, || {
            for host in (1..=255).chain([0; 100]) {
                tracing::warn!(source = %format!("192.0.2.{host}:5060"), "refused");
            }
        });
        let lines = buffer.lines();
        assert_eq!(
            lines
                .iter()
                .filter(|line| line.contains("2.0:5060"))
                .count(),
            5
        );
        assert_eq!(lines.len(), 205);
    }

    /// A flood from one call site yields a few lines and a count. Other call sites and exempt
    /// targets are unaffected.
    #[test]
    fn floods_are_bounded() {
        let (buffer, limiter) = (CapturedLog::default(), LogRateLimiter::default());
        let to = buffer.clone();
        let layer = tracing_subscriber::fmt::layer().with_writer(move || to.clone());
        let logging = tracing_subscriber::registry()
            .with(limiter.clone())
            .with(layer);
        tracing::subscriber::with_default(logging, || {
            for n in 0..1_000 {
                tracing::warn!(n, "someone knocks");
            }
            tracing::warn!("something else");
            for n in 0..30 {
                tracing::info!(target: "callring::calls", n, "call ended");
            }
            limiter.next_window();
            limiter.next_window();
            tracing::warn!("later");
        });
        let lines = buffer.lines();
        let count = |text: &str| lines.iter().filter(|line| line.contains(text)).count();
        assert_eq!(
            count("WARN callring::service::log::tests: someone knocks"),
            20
        );
        assert_eq!(
            (count("something else"), count("call ended"), count("later")),
            (1, 30, 1)
        );
        assert_eq!(
            count("log lines suppressed left_out=980 like=\"someone knocks\""),
            1
        );
        assert_eq!(lines.len(), 20 + 1 + 30 + 1 + 1, "{lines:#?}");
    }

    /// Whatever its fields contain, an event is one line of bounded length without terminal
    /// controls.
    #[test]
    fn lines_are_sanitised() {
        let hostile = "a\r\n2026-01-01 ERROR forged\u{1b}[2J\u{85}\u{202e}b";
        for json in [false, true] {
            let buffer = CapturedLog::default();
            let to = buffer.clone();
            let writer = move || SanitizingWriter {
                output: to.clone(),
                truncates: !json,
            };
            let layer = tracing_subscriber::fmt::layer().with_writer(writer);
            let registry = tracing_subscriber::registry();
            let log_events = || {
                tracing::info!(hostile = %hostile, "one");
                tracing::info!(long = %"x".repeat(100_000), "two");
            };
            if json {
                let layer = layer.json().flatten_event(true);
                tracing::subscriber::with_default(registry.with(layer), log_events);
            } else {
                tracing::subscriber::with_default(registry.with(layer), log_events);
            }
            let lines = buffer.lines();
            assert_eq!(lines.len(), 2, "{lines:?}");
            let is_unsafe = |c: char| c.is_control() || c == '\u{202e}';
            assert!(!lines[0].contains(is_unsafe), "{:?}", lines[0]);
            if json {
                let read: serde_json::Value = serde_json::from_str(&lines[0]).unwrap();
                assert_eq!(read["hostile"], hostile);
            } else {
                assert!(lines[1].len() < 9_000);
            }
        }
    }
}
