//! The metrics of queues and of paced outbound calls. Only the host of the queues has samples.

use std::fmt::Display;

use callring_proto::io::Summary;
use callring_proto::queues::QueueStatus;
use callring_runtime::util::metrics::{MetricsWriter, micros};

use super::json::agent_counts;

pub(in crate::admin) fn render(text: &mut MetricsWriter, summary: &Summary) {
    let queues = &summary.queues;

    text.metric("queue_callers", "Callers that wait in the queue.");
    sample_each(text, queues, |queue| queue.callers);
    let help = "Wait of the caller that entered the queue first.";
    text.metric("queue_longest_wait_seconds", help);
    sample_each(text, queues, |queue| queue.longest_wait_s);

    text.metric("queue_agents", "Agents of the queue, by state.");
    for queue in queues {
        for (state, count) in agent_counts(queue) {
            text.sample(&labels_with(queue, ("state", state.as_str())), count);
        }
    }

    let help = "Callers that were connected, left the queue without an agent, or found it full.";
    text.metric("queue_outcomes_total", help);
    for queue in queues {
        for (outcome, count) in [
            ("connected", queue.totals.connected),
            ("left", queue.totals.left),
            ("refused", queue.totals.refused),
        ] {
            text.sample(&labels_with(queue, ("outcome", outcome)), count);
        }
    }

    let help = "Sum of the waits of the callers that were connected.";
    text.metric("queue_waited_seconds_total", help);
    sample_each(text, queues, |queue| {
        micros(queue.totals.waited_ms.saturating_mul(1_000))
    });

    let help = "Outbound calls that wait for the trunk.";
    text.metric("peer_waiting_calls", help);
    for trunk in &summary.paced_trunks {
        text.sample(&[("peer", &trunk.trunk)], trunk.waiting);
    }
    let help = "Wait of the first outbound call that waits for the trunk.";
    text.metric("peer_longest_wait_seconds", help);
    for trunk in &summary.paced_trunks {
        text.sample(&[("peer", &trunk.trunk)], trunk.longest_wait_s);
    }
}

fn sample_each<T: Display>(
    text: &mut MetricsWriter,
    queues: &[QueueStatus],
    value: impl Fn(&QueueStatus) -> T,
) {
    for queue in queues {
        text.sample(&[("app", &queue.app), ("queue", &queue.name)], value(queue));
    }
}

fn labels_with<'a>(queue: &'a QueueStatus, label: (&'a str, &'a str)) -> [(&'a str, &'a str); 3] {
    [("app", &queue.app), ("queue", &queue.name), label]
}

#[cfg(test)]
mod tests {
    use callring_proto::queues::{AgentState, QueueTotals, TrunkStatus};

    use super::*;

    #[test]
    fn each_queue_and_trunk_has_its_samples() {
        let mut summary = Summary::default();
        summary.queues.push(QueueStatus {
            app: "a".into(),
            name: "\"q".into(),
            callers: 3,
            longest_wait_s: 40,
            agents: vec![(AgentState::Talking, 2)],
            totals: QueueTotals {
                connected: 5,
                waited_ms: 1_500,
                left: 6,
                refused: 7,
            },
            ..QueueStatus::default()
        });
        summary.paced_trunks.push(TrunkStatus {
            trunk: "carrier".into(),
            waiting: 8,
            longest_wait_s: 9,
            calls: 24,
        });
        let mut text = MetricsWriter::default();
        render(&mut text, &summary);

        for expected in [
            r#"queue_callers{app="a",queue="\"q"} 3"#,
            r#"queue_longest_wait_seconds{app="a",queue="\"q"} 40"#,
            r#"queue_agents{app="a",queue="\"q",state="available"} 0"#,
            r#"queue_agents{app="a",queue="\"q",state="talking"} 2"#,
            r#"queue_outcomes_total{app="a",queue="\"q",outcome="connected"} 5"#,
            r#"queue_outcomes_total{app="a",queue="\"q",outcome="left"} 6"#,
            r#"queue_outcomes_total{app="a",queue="\"q",outcome="refused"} 7"#,
            r#"queue_waited_seconds_total{app="a",queue="\"q"} 1.5"#,
            r#"peer_waiting_calls{peer="carrier"} 8"#,
            r#"peer_longest_wait_seconds{peer="carrier"} 9"#,
        ] {
            let line = format!("\ncallring_{expected}\n");
            assert!(text.text.contains(&line), "{expected}: {}", text.text);
        }
    }
}
