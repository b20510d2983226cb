//! Lets the observer judge the captures of a test's user agents, given the cluster's faults.

use std::time::Instant;

use callring::tools::capture::{Capture, Direction};
use callring_observer::{Check, Listener, Observer, Path, Report, Settings, Tap};
use callring_proto::io::CallState;

use super::TestCluster;
use crate::util::print_note;

impl TestCluster {
    /// Runs all checks of the observer on one user agent's capture. A test times its faults so that
    /// no documented limit applies, so only the setup of a call can be excused.
    pub fn observe(&self, capture: &Capture) -> Report {
        let settings = Settings {
            is_strict: true,
            has_callees: false,
            // The capture has one leg of each call, so the cause of a BYE is not in it.
            application_hangs_up: true,
            ..Settings::default()
        };
        let mut observer = Observer::with_listeners(settings, self.listeners(capture.epoch));

        for (at, event) in self.fault_log.events() {
            observer.record(at.saturating_duration_since(capture.epoch), event);
        }
        for packet in &capture.packets {
            let tap = match packet.direction {
                Direction::Sent => Tap::EndpointSent,
                Direction::Received => Tap::EndpointReceived(None),
            };
            let path = Path {
                endpoint: packet.local,
                node: packet.remote,
            };
            observer.record_datagram(packet.at, tap, path, packet.bytes.clone());
        }

        let end = capture.packets.last().map(|packet| packet.at);
        let listed = self.live_call_ids();
        let mut report = observer.finish(end.unwrap_or_default(), listed.as_deref().unwrap_or(&[]));
        if listed.is_none() {
            let violations = &mut report.violations;
            violations.retain(|violation| violation.check != Check::ListDisagrees);
        }
        report
    }

    /// Asserts that a user agent's capture passes all checks of the observer.
    pub fn check_wire(&self, capture: &Capture) {
        let report = self.observe(capture);
        print_note(&report.to_string());
        report.assert_clean();
    }

    /// Returns the Call-IDs of the calls that are listed and not ending, or `None` if no node
    /// returns a complete list.
    fn live_call_ids(&self) -> Option<Vec<String>> {
        let node = *self.responsive().first()?;
        let list = self.admin(node).call_list().filter(|list| !list.more)?;

        let live = list
            .calls
            .into_iter()
            .filter(|call| call.state != CallState::Ending);
        Some(live.map(|call| call.call_id).collect())
    }

    /// Returns the listeners of all incarnations, with their times counted from `epoch`. The
    /// observer attributes a reused address to its first incarnation, and so treats it as dead once
    /// that one has ended.
    #[must_use]
    pub fn listeners(&self, epoch: Instant) -> Vec<Listener> {
        self.incarnations
            .iter()
            .map(|incarnation| Listener {
                node: incarnation.file.replace('-', "/"),
                address: incarnation.process.sip(),
                advertised: incarnation.process.sip().to_string(),
                down: incarnation
                    .down
                    .map(|down| down.saturating_duration_since(epoch)),
            })
            .collect()
    }
}
