//! The operator's drain setting of a *server* (one address of a configured peer), and its encoding
//! in the [`PeerReport`] that cluster members exchange.
//!
//! A report has no field for the setting, so it is packed into `calls`: the mode in the low bits
//! and the version above them. The greater of two encoded settings is therefore the newer one, and
//! at equal versions the stricter mode.

use std::net::SocketAddr;

use super::keys::{drain_key, server_of_drain_key};
use super::report::{PeerReport, PeerReportMap};

/// The number of low bits that hold the mode.
const MODE_BITS: u32 = 2;

/// Whether the operator has taken a server out of service.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum DrainMode {
    /// It gets new calls.
    #[default]
    Off,
    /// It gets no new calls.
    Drain,
    /// It gets no new calls, and its calls are redialled elsewhere.
    Move,
}

/// A server's drain mode. Every member reports the highest version that it knows.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct DrainSetting {
    /// Increases with each change.
    pub version: u32,
    /// The mode.
    pub mode: DrainMode,
}

impl DrainSetting {
    /// Returns the settings among these reports.
    pub fn all(reports: &PeerReportMap) -> impl Iterator<Item = (SocketAddr, Self)> {
        reports.iter().filter_map(|(key, report)| {
            let server = server_of_drain_key(key)?;
            Some((server, Self::decode(report.calls)))
        })
    }

    /// Returns the report for `server`, with its key.
    #[must_use]
    pub fn report(self, server: SocketAddr) -> (String, PeerReport) {
        (drain_key(server), PeerReport::counter(self.encode()))
    }

    fn encode(self) -> u32 {
        (self.version << MODE_BITS) | self.mode as u32
    }

    fn decode(bits: u32) -> Self {
        let mode = match bits % (1 << MODE_BITS) {
            0 => DrainMode::Off,
            1 => DrainMode::Drain,
            _ => DrainMode::Move,
        };
        Self {
            version: bits >> MODE_BITS,
            mode,
        }
    }
}

/// Merges two reports of one server's drain setting. The newer setting wins.
pub(super) fn keep_newer(merged: &mut PeerReport, other: &PeerReport) {
    merged.calls = merged.calls.max(other.calls);
}
