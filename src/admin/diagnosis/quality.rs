//! Reports the peers whose calls keep losing audio, and the members that cannot keep their history.

use std::collections::BTreeMap;

use callring_runtime::quality::LOSSY;

use super::{Observations, Report};

/// Loss lasts if this many recent legs had it, and they are at least half of those measured.
const LOSSY_LEGS_MIN: usize = 3;

#[derive(Default)]
struct Legs {
    measured: usize,
    lossy: usize,
}

pub(super) fn check_quality(observed: &Observations<'_>, report: &mut Report) {
    let mut by_peer = BTreeMap::<_, Legs>::new();
    for (member, node) in observed.nodes {
        for loss in &node.audio_loss {
            let legs = by_peer.entry((&loss.peer, &*loss.direction)).or_default();
            legs.measured += loss.measured;
            legs.lossy += loss.lossy;
        }

        if let Some(problem) = &node.history_problem {
            let text = format!("{member} has a problem with its call history: {problem}");
            report.ok("history_failing", member, text);
        }
    }

    for ((peer, direction), Legs { measured, lossy }) in by_peer {
        if lossy >= LOSSY_LEGS_MIN && 2 * lossy >= measured {
            let preposition = if direction == "sent" { "from" } else { "to" };
            let text = format!(
                "the audio {preposition} peer {peer} has lost {LOSSY} % of its packets or more in \
                 {lossy} of {measured} recent calls; `callring why --peer {peer} --mos-below 4` \
                 lists them"
            );
            report.degraded("audio_loss", peer, text);
        }
    }
}

#[cfg(test)]
mod tests {
    use callring_runtime::quality::PeerLoss;

    use super::*;
    use crate::admin::summaries::NodeSummary;

    /// Returns the advice if each of two members has these counts.
    fn advice(lossy: usize, measured: usize) -> String {
        let node = NodeSummary {
            audio_loss: vec![PeerLoss {
                peer: "carrier".into(),
                direction: "sent".into(),
                measured,
                lossy,
            }],
            ..NodeSummary::default()
        };
        let observed = Observations {
            nodes: &[("n1".to_owned(), &node), ("n2".to_owned(), &node)],
            ..Observations::default()
        };
        let mut report = Report::default();
        check_quality(&observed, &mut report);
        let findings = report.finish().into_iter();
        findings.map(|finding| finding.advice).collect()
    }

    #[test]
    fn only_lasting_loss_is_reported() {
        assert_eq!(advice(1, 1), "");
        assert_eq!(advice(2, 20), "");
        assert!(advice(2, 3).starts_with("the audio from peer carrier has lost 5.0 %"));
    }
}
