//! The message flow that a failed test shows.

use std::fmt;
use std::time::Duration;

use callring_proto::sip::Message;

/// The number of lines that are shown.
const LINES_MAX: usize = 200;

/// Everything that has happened outside the nodes, oldest first.
#[derive(Default)]
pub(super) struct MessageFlow {
    lines: Vec<(Duration, String)>,
}

impl MessageFlow {
    pub(super) const HEADING: &str = "Message flow:";

    pub(super) fn push(&mut self, at: Duration, line: String) {
        self.lines.push((at, line));
    }
}

impl fmt::Display for MessageFlow {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "{}", Self::HEADING)?;

        let omitted = self.lines.len().saturating_sub(LINES_MAX);
        if omitted > 0 {
            writeln!(f, "({omitted} earlier lines are omitted)")?;
        }
        for (at, line) in &self.lines[omitted..] {
            writeln!(f, "{:9.3} s  {line}", at.as_secs_f64())?;
        }
        Ok(())
    }
}

/// Describes a message, as `INVITE sip:bob@example.com`, `BYE (CSeq 2)` or `200 BYE (CSeq 2)`.
pub(super) fn describe(message: &Message) -> String {
    let method = message.method();
    let cseq = message.cseq_number();
    match message.status() {
        Some(status) => format!("{status} {method} (CSeq {cseq})"),
        None if message.to_tag().is_none() => format!("{method} {}", message.request_uri()),
        None => format!("{method} (CSeq {cseq})"),
    }
}
