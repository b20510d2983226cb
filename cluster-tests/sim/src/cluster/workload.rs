//! The interface between the driver and a workload.

use std::net::SocketAddr;

use callring_observer::Settings;
use callring_proto::app::{Apps, TaskRun};
use callring_proto::base::ids::{CallId, MemberId};
use callring_proto::base::peer::PeerReportMap;
use callring_proto::base::time::Duration;
use callring_proto::io::{ControlResponse, Output};
use callring_proto::sip::Message;

use super::env::Env;
use crate::plan::{Fault, Plan};

/// A scenario's application, its UAs and its checks.
pub(crate) trait Workload {
    /// Returns the applications of a node that starts.
    fn apps(&self, plan: &Plan) -> Apps;
    /// Like [`Workload::apps`], for a workload whose nodes may differ.
    fn apps_of(&self, env: &Env, _node: usize) -> Apps {
        self.apps(&env.plan)
    }
    /// Returns the settings of the endpoint checker in a combined run.
    fn observer_settings(&self) -> Settings {
        Settings::default()
    }
    /// Creates the UAs and schedules their first timers.
    fn start(&mut self, env: &mut Env);
    /// Handles an [`Event::UaTimer`], which may be outdated.
    fn on_timer(&mut self, env: &mut Env, index: usize);
    /// Handles a SIP message as it leaves a node.
    fn on_sip_output(&mut self, env: &mut Env, node: usize, to: SocketAddr, message: &Message) {
        env.send_to_ua(node, to, message);
    }
    /// Handles a SIP message as it arrives at a UA.
    fn deliver(&mut self, env: &mut Env, from: usize, to: SocketAddr, message: Message);
    fn on_task(&mut self, _: &mut Env, _node: usize, _: MemberId, run: &TaskRun) {
        unreachable!("the application runs no tasks: {:?}", run.key);
    }
    /// Handles the peer reports of a node's shard.
    fn on_peer_reports(&mut self, _: &mut Env, _node: usize, _shard: u16, _: PeerReportMap) {}
    fn on_control_response(&mut self, _: &mut Env, _ask: u64, _: ControlResponse) {}
    /// Takes an output other than a frame before the driver handles it, or returns it.
    fn intercept(&mut self, _: &mut Env, _node: usize, output: Output) -> Option<Output> {
        Some(output)
    }
    /// Called after a fault has been injected.
    fn on_fault(&mut self, _: &mut Env, _: Fault) {}
    /// Called when the audit begins, after the faults have ended.
    fn on_audit(&mut self, _: &mut Env) {}
    /// Returns the number of calls that are ringing at this node.
    fn ringing_at(&self, _node: usize) -> usize {
        0
    }
    /// Returns the calls that the audit must find.
    fn established_calls(&self, _: &Env) -> Vec<CallId> {
        Vec::new()
    }
    /// Returns by how much the workload postpones its own checks after the audit.
    fn audit_delay(&self) -> Duration {
        Duration::ZERO
    }
    /// Whether the run may end. It is called only after the audit has begun.
    fn is_done(&self, env: &Env) -> bool;
    /// Runs the final checks.
    fn finish(&mut self, _: &mut Env) {}
}
