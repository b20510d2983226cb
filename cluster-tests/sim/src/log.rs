//! Captures the nodes' logs per thread. An ERROR indicates a bug and fails the run; a verbose run
//! also prints everything from DEBUG up.

use std::cell::RefCell;
use std::fmt::{self, Write as _};
use std::panic::{AssertUnwindSafe, catch_unwind};

use callring_proto::sip::Message;
use tracing::field::{Field, Visit};
use tracing::span::{Attributes, Id, Record};
use tracing::{Event, Level, Metadata, Subscriber};

thread_local! {
    static ERRORS: RefCell<Vec<String>> = const { RefCell::new(Vec::new()) };
}

/// Calls `run` with this thread's logs captured. Returns its result and the ERROR lines.
pub fn capture<T>(verbose: bool, run: impl FnOnce() -> T) -> (T, Vec<String>) {
    ERRORS.take();
    let outcome = tracing::subscriber::with_default(CaptureSubscriber { verbose }, run);
    (outcome, ERRORS.take())
}

/// Returns the ERROR lines logged since the last call.
pub fn take_errors() -> Vec<String> {
    ERRORS.take()
}

/// Like [`capture`], but a panic becomes the first error and leaves no result.
pub(crate) fn guard<T>(verbose: bool, run: impl FnOnce() -> T) -> (Option<T>, Vec<String>) {
    let (result, mut errors) = capture(verbose, || catch_unwind(AssertUnwindSafe(run)));
    let result = result.map_err(|panic| errors.insert(0, describe_panic(&*panic)));
    (result.ok(), errors)
}

/// Describes a caught panic.
#[must_use]
pub fn describe_panic(panic: &(dyn std::any::Any + Send)) -> String {
    let message = panic.downcast_ref::<String>().map(String::as_str);
    let message = message.or_else(|| panic.downcast_ref::<&str>().copied());
    format!("panicked: {}", message.unwrap_or_default())
}

/// Prints a line of a verbose run. No other code in the simulator prints.
#[expect(
    clippy::print_stderr,
    reason = "the trace of a verbose run is for people"
)]
pub(crate) fn eprintln_line(line: &str) {
    eprintln!("{line}");
}

/// Summarises a message for a log line or a violation.
pub(crate) fn first_line(message: &Message) -> String {
    match message.status() {
        Some(status) => format!("{status} {}", message.cseq().method),
        None => format!("{} {}", message.method(), message.cseq_number()),
    }
}

struct CaptureSubscriber {
    verbose: bool,
}

impl Subscriber for CaptureSubscriber {
    fn enabled(&self, metadata: &Metadata<'_>) -> bool {
        let printed = self.verbose && metadata.target().starts_with("callring");
        *metadata.level() == Level::ERROR || (printed && *metadata.level() <= Level::DEBUG)
    }

    fn event(&self, event: &Event<'_>) {
        let mut line = LineVisitor(String::new());
        event.record(&mut line);
        let LineVisitor(line) = line;
        let level = *event.metadata().level();
        if level == Level::ERROR {
            ERRORS.with_borrow_mut(|errors| errors.push(line.clone()));
        }

        if self.verbose {
            eprintln_line(&format!("    {level} {}:{line}", event.metadata().target()));
        }
    }

    fn new_span(&self, _: &Attributes<'_>) -> Id {
        Id::from_u64(1)
    }
    fn record(&self, _: &Id, _: &Record<'_>) {}
    fn record_follows_from(&self, _: &Id, _: &Id) {}
    fn enter(&self, _: &Id) {}
    fn exit(&self, _: &Id) {}
}

struct LineVisitor(String);

impl Visit for LineVisitor {
    fn record_debug(&mut self, field: &Field, value: &dyn fmt::Debug) {
        let written = match field.name() {
            "message" => write!(self.0, " {value:?}"),
            name => write!(self.0, " {name}={value:?}"),
        };
        written.expect("writing to a String cannot fail");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn error_is_captured_exactly_once() {
        let ((), errors) = capture(false, || {
            tracing::error!(key = 7, "must not happen");
            tracing::warn!("may happen");
        });
        assert_eq!(errors, [" must not happen key=7"]);
        assert!(capture(false, || ()).1.is_empty());
    }
}
