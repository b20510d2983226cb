//! What happens to the first server during a run.

use callring_proto::base::time::{Duration, Instant};
use rand::RngExt as _;

use crate::cluster::env::Env;
use crate::combined::script::fault_time;
use crate::plan::CALLS_START;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum OutageKind {
    #[default]
    None,
    Dies,
    Stalls,
    ReturnsEmpty,
}

#[derive(Default)]
pub(super) struct Outage {
    pub(super) kind: OutageKind,
    pub(super) begins_at: Option<Instant>,
    pub(super) ends_at: Option<Instant>,
}

impl Outage {
    pub(super) fn draw(env: &mut Env) -> Self {
        let at = fault_time(&env.plan, &mut env.rng);
        let (kind, seconds) = match env.rng.random_range(0..6) {
            0 => return Self::default(),
            1 | 2 => (OutageKind::Dies, None),
            3 => (OutageKind::Stalls, Some(6)),
            _ => (OutageKind::ReturnsEmpty, Some(20)),
        };

        // An outage that the cluster cannot observe is outside NAMES.md N27.
        let observed_from = match kind {
            OutageKind::ReturnsEmpty => at.max(CALLS_START + env.plan.faults_end_at),
            _ => at,
        };
        Self {
            kind,
            begins_at: Some(at),
            ends_at: seconds.map(|seconds| observed_from + Duration::from_secs(seconds)),
        }
    }

    pub(super) const fn needs_spare(&self) -> bool {
        matches!(self.kind, OutageKind::Dies | OutageKind::ReturnsEmpty)
    }
}
