//! Captures a cluster's external inputs, outgoing SIP and settings in one file for a bug report.
//!
//! The simulator replays the file with its own keys, so the file contains no messages between nodes
//! and no secrets. Capturing never delays a call.
//!
//! 1. `callring capture` polls one member, which passes each poll on to all others (`admin`).
//! 2. Each member records its events, and returns them in batches (`session`, `event`).
//! 3. The command merges the batches (`collect`), and replaces personal data with pseudonyms, which
//!    is called *masking* (`mask`, `sip`, `mask_json`, `mask_config`).

pub(crate) mod admin;
mod collect;
mod event;
mod mask;
mod mask_config;
mod mask_json;
mod session;
mod sip;
#[cfg(test)]
mod tests;

use callring_proto::base::sort::DynSort as _;
use serde::{Deserialize, Serialize};

pub use self::collect::Collector;
pub use self::event::{CaptureEvent, CaptureEventKind, Member, Text, position_of};
pub use self::mask_config::{PASSWORD_FILE, USERS_FILE};
pub(crate) use self::session::CaptureSlot;
pub use self::session::{Batch, Poll};

/// The version of the file format.
const FORMAT: u32 = 1;
const DURATION_US_MAX: u64 = 2 * 86_400_000_000;

/// The first line of the file.
#[derive(Clone, Debug, Serialize, Deserialize)]
struct FileHeader {
    callring_capture: u32,
    lasted_us: u64,
}

/// A masked capture.
#[derive(Clone, Debug)]
pub struct Capture {
    /// The duration in microseconds.
    pub lasted_us: u64,
    /// The events in time order. Times are relative to the start of the capture.
    pub lines: Vec<CaptureEvent>,
}

impl Capture {
    /// Serialises the capture as JSON Lines, one event per line.
    #[must_use]
    pub fn write(&self) -> String {
        let header = serde_json::to_string(&FileHeader {
            callring_capture: FORMAT,
            lasted_us: self.lasted_us,
        });
        let lines = self.lines.iter().map(serde_json::to_string);

        // Serialisation cannot fail: no event has a map whose keys JSON cannot represent.
        [header]
            .into_iter()
            .chain(lines)
            .flatten()
            .map(|line| line + "\n")
            .collect()
    }

    /// Parses a capture file.
    ///
    /// # Errors
    /// If a line is invalid. The message gives its number and the problem.
    pub fn read(text: &str) -> Result<Self, String> {
        let mut lines = text.lines();
        let header: FileHeader =
            serde_json::from_slice(lines.next().unwrap_or_default().as_bytes())
                .map_err(|_| "line 1: not a file written by `callring capture`")?;
        if header.callring_capture != FORMAT {
            let format = header.callring_capture;
            return Err(format!(
                "the file has format {format}; this release reads format {FORMAT}"
            ));
        }
        if header.lasted_us > DURATION_US_MAX {
            return Err("line 1: the duration exceeds the maximum of two days".into());
        }

        let mut events: Vec<CaptureEvent> = Vec::new();
        for (line, number) in lines.zip(2_u64..) {
            let event = serde_json::from_slice(line.as_bytes())
                .map_err(|reason| format!("line {number}: {reason}"))?;
            events.push(event);
        }
        events.dyn_sort_by_key(|event| event.at_us);

        Ok(Self {
            lasted_us: header.lasted_us,
            lines: events,
        })
    }
}
