//! One node's monitor of the media engines, which models `src/media/src/engine/health.rs`. It
//! signals the calls whose sessions may be lost.

use std::collections::BTreeSet;

use callring_apps::media_commands::MediaEvent;
use callring_proto::base::ids::CallId;
use callring_proto::base::time::{Duration, Instant};
use callring_testkit::MediaEngines;

use super::process::Process;
use crate::cluster::env::Env;

/// An engine counts as down after this long without a response.
const DEAD_AFTER: Duration = Duration::from_millis(600);
/// How often the engine's calls are compared with those of the node.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// The time that owners get to signal their calls before replicas do.
const HEAD_START: Duration = Duration::from_millis(300);

pub(super) struct EngineMonitor {
    /// The engine that is up, as far as this node knows.
    pub(super) up: Option<u8>,
    responded_at: Instant,
    /// The calls for which this node has used the engine.
    pub(super) own: BTreeSet<CallId>,
    /// The engine's calls at the last check.
    listed: BTreeSet<CallId>,
    /// When the listed calls of other nodes are signalled.
    others_at: Option<Instant>,
    checks_at: Instant,
}

impl EngineMonitor {
    pub(super) const fn new(engine: u8, now: Instant) -> Self {
        Self {
            up: Some(engine),
            responded_at: now,
            own: BTreeSet::new(),
            listed: BTreeSet::new(),
            others_at: None,
            checks_at: now,
        }
    }

    pub(super) fn on_tick(&mut self, env: &mut Env, process: Process, engines: &MediaEngines) {
        let now = env.now;
        if !process.is_running(env) {
            // A stall of the node does not count against the engine.
            self.responded_at = now;
            return;
        }
        if !env.reaches_endpoints(process.node) {
            self.up.take_if(|_| now >= self.responded_at + DEAD_AFTER);
            return;
        }

        self.responded_at = now;
        let holding = |call: &CallId| env.nodes.holding(process.node, *call);
        let lost: BTreeSet<CallId> = if self.up.replace(engines.live) != Some(engines.live) {
            self.others_at = Some(now + HEAD_START);
            self.own.clone()
        } else if self.others_at.take_if(|at| *at <= now).is_some() {
            &std::mem::take(&mut self.listed) - &self.own
        } else if self.others_at.is_none() && now >= self.checks_at {
            self.checks_at = now + CHECK_INTERVAL;
            self.own
                .retain(|call| holding(call).is_some_and(|holding| holding.owned));
            self.listed = engines.calls().collect();
            &self.own - &self.listed
        } else {
            return;
        };

        for call in Vec::from_iter(lost.into_iter().filter(|call| holding(call).is_some())) {
            process.signal(env, call, MediaEvent::Lost {}.signal_body());
        }
    }
}
