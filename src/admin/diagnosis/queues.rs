//! Reports the queues whose callers have no agent to wait for.

use callring_proto::queues::{AgentState, QueueStatus};

use super::{Observations, Report};

/// Returns whether callers wait, and no agent will become free without a login or a registration.
fn is_unattended(queue: &QueueStatus) -> bool {
    use AgentState::{LoggedOut, Paused, Unreachable};

    let mut states = queue.agents.iter().filter(|(_, count)| *count > 0);
    let has_active_agent =
        states.any(|(state, _)| !matches!(state, Paused | Unreachable | LoggedOut));
    queue.callers > 0 && queue.takers == 0 && !has_active_agent
}

/// The verdict stays `ok`, because the cluster is healthy, and agents may dial the queue later.
pub(super) fn check_queues(observed: &Observations<'_>, report: &mut Report) {
    let summaries = observed.nodes.iter().map(|(_, node)| &node.summary);
    let queues = summaries.flat_map(|summary| &summary.queues);
    for queue in queues.filter(|queue| is_unattended(queue)) {
        let text = format!(
            "queue {:?} of application {} has no agent that could take its callers ({} waiting); \
             `callring queues` lists the agents' states",
            queue.name, queue.app, queue.callers
        );
        let subject = format!("{}/{}", queue.app, queue.name);
        report.ok("queue_unattended", &subject, text);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::admin::diagnosis::diagnose;
    use crate::admin::summaries::NodeSummary;

    fn is_reported(callers: u32, agents: &[AgentState]) -> bool {
        let mut node = NodeSummary::default();
        node.summary.queues.push(QueueStatus {
            callers,
            agents: agents.iter().map(|state| (*state, 1)).collect(),
            ..QueueStatus::default()
        });
        let findings = diagnose(&Observations {
            nodes: &[("n1".to_owned(), &node)],
            ..Observations::default()
        });
        findings
            .iter()
            .any(|finding| finding.problem == "queue_unattended")
    }

    #[test]
    fn only_callers_without_an_active_agent_are_reported() {
        assert!(is_reported(1, &[]));
        assert!(is_reported(1, &[AgentState::LoggedOut]));
        assert!(is_reported(
            1,
            &[AgentState::Paused, AgentState::Unreachable]
        ));
        assert!(!is_reported(1, &[AgentState::Paused, AgentState::Talking]));
        assert!(!is_reported(0, &[AgentState::Paused]));
    }
}
