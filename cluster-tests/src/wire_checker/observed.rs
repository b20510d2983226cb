//! Applies the two checks of the observer that need neither the other leg nor the test's faults.

use callring::demo::capture::Direction;
use callring_observer::{Check, Observer, Tap};

use super::parsed_capture::CallTrace;
use super::{Rule, Violation};

pub(super) fn check(trace: &CallTrace, out: &mut Vec<Violation>) {
    let mut observer = Observer::default();
    for entry in &trace.entries {
        let tap = match entry.direction {
            Direction::Sent => Tap::EndpointSent,
            Direction::Received => Tap::EndpointReceived(None),
        };
        observer.record_message(entry.at, tap, &entry.message);
    }
    let end = trace.entries.last().map(|entry| entry.at);
    for found in observer.finish(end.unwrap_or_default(), &[]).violations {
        let rule = match found.check {
            Check::CSeqNotRising => Rule::CSeqNotRising,
            Check::DialogUnknown => Rule::Lost,
            _ => continue,
        };
        out.push(Violation {
            rule,
            at: found.at,
            call_id: found.call,
            text: found.text,
        });
    }
}
