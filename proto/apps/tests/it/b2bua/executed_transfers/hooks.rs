//! Executed transfers of calls that hooks have routed and limited.

use std::time::Duration;

use callring_apps::b2bua::{BridgedCall, Hooks};
use callring_apps::routing::{DialPlan, Router};
use callring_proto::app::{Message, Reason};
use callring_testkit::SECOND;

use super::office::{CARRIER, COLLEAGUE, Office, Setup};

/// Routes by a dial plan, and limits each call's duration.
pub(super) struct Metered {
    pub(super) plan: DialPlan,
    pub(super) limit: Duration,
}

impl Hooks for Metered {
    /// Whether the call has been answered.
    type State = bool;

    fn name(&self) -> &'static str {
        "b2bua"
    }

    fn on_invite(&self, call: &mut BridgedCall<'_, bool>, invite: &Message) {
        match self.plan.route(invite, call.source()) {
            Ok(plan) => call.connect(plan),
            Err(reply) => call.reject(reply),
        }
    }

    fn on_answer(&self, call: &mut BridgedCall<'_, bool>) {
        assert!(!std::mem::replace(call.state, true), "answered twice");
        call.limit_duration(self.limit);
    }

    fn router(&self) -> &dyn Router {
        &self.plan
    }
}

#[test]
fn limit_on_the_duration_outlasts_a_transfer_and_a_takeover() {
    for is_outbound in [false, true] {
        let mut office = Office::new(Setup {
            max_duration: Some(SECOND * 60),
            virtual_ip: true,
            ..Setup::default()
        });
        let [_, desk] = office.connect(is_outbound);
        office.run(SECOND * 20);
        office.refer(&desk, "201", None);
        office.run(SECOND * 10);
        office.kill_owners();
        office.run(SECOND * 10);
        assert_eq!(office.connected(), Some([CARRIER, COLLEAGUE]));

        office.run(SECOND * 60);
        assert_eq!(office.connected(), None);
        let call = &office.cdrs[0].aged.cdr;
        assert_eq!(call.outcome.reason, Reason::DurationLimit);
        let duration_ms = call.ended_ms - call.answered_ms.unwrap();
        assert!((59_900..60_500).contains(&duration_ms), "{call:?}");
    }
}
