//! Formats the timeline of one demo call as its user agent saw it, with times relative to the kill.

use std::time::Duration;

/// The times of a request and of its final response.
#[derive(Clone, Copy, Debug)]
pub(super) struct RequestTimes {
    pub(super) sent: Duration,
    pub(super) answered: Duration,
}

impl RequestTimes {
    fn latency_ms(self) -> f64 {
        ms(self.answered) - ms(self.sent)
    }
}

/// The recorded events of one call. Times are relative to the user agent's start.
#[derive(Clone, Debug)]
pub(super) struct CallHistory {
    /// The original owner.
    pub(super) owner: String,
    /// The members that held replicas.
    pub(super) replicas: Vec<String>,
    /// The node without the call's state that received the requests after the kill.
    pub(super) other: String,
    /// The new owner and its epoch.
    pub(super) successor: Option<(String, u32)>,
    /// The INVITE and its 200.
    pub(super) invite: RequestTimes,
    /// When the owner was killed.
    pub(super) killed: Duration,
    /// The re-INVITE and its 200.
    pub(super) reinvite: RequestTimes,
    /// The BYE and its 200.
    pub(super) bye: RequestTimes,
}

/// Returns a line for each event, with its time in milliseconds from the kill.
pub(super) fn lines(history: &CallHistory) -> Vec<String> {
    let CallHistory { owner, other, .. } = history;
    let replicas = history.replicas.join(" and ");
    let takeover = match &history.successor {
        Some((successor, epoch)) => format!("{successor} has taken over the call (epoch {epoch})"),
        None => "the call continues".into(),
    };

    let events = [
        (history.invite.sent, format!("the phone calls {owner}")),
        (
            history.invite.answered,
            format!(
                "it receives 200: {owner} owns the call, and replicated it to {replicas} first"
            ),
        ),
        (history.killed, format!("{owner} is killed")),
        (
            history.reinvite.sent,
            format!("the phone sends a re-INVITE to {other}, which has no state for the call"),
        ),
        (
            history.reinvite.answered,
            format!(
                "it receives 200 after {:.1} ms: {takeover}",
                history.reinvite.latency_ms()
            ),
        ),
        (
            history.bye.sent,
            format!("the phone sends a BYE to {other}"),
        ),
        (
            history.bye.answered,
            format!(
                "it receives the response after {:.1} ms",
                history.bye.latency_ms()
            ),
        ),
    ];

    format_events(events, history.killed)
}

/// Formats events with their times in milliseconds from `killed`.
pub(super) fn format_events(
    events: impl IntoIterator<Item = (Duration, String)>,
    killed: Duration,
) -> Vec<String> {
    events
        .into_iter()
        .map(|(at, text)| format!("{:>9.1}  {text}", ms(at) - ms(killed)))
        .collect()
}

fn ms(time: Duration) -> f64 {
    time.as_secs_f64() * 1e3
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn times_are_relative_to_the_kill() {
        let ms = Duration::from_millis;
        let times = |sent, answered| RequestTimes {
            sent: ms(sent),
            answered: ms(answered),
        };
        let history = CallHistory {
            owner: "n1".into(),
            replicas: vec!["n2".into()],
            other: "n4".into(),
            successor: Some(("n2".into(), 2)),
            invite: times(100, 101),
            killed: ms(500),
            reinvite: times(501, 561),
            bye: times(570, 573),
        };
        assert_eq!(
            lines(&history),
            [
                "   -400.0  the phone calls n1",
                "   -399.0  it receives 200: n1 owns the call, and replicated it to n2 first",
                "      0.0  n1 is killed",
                "      1.0  the phone sends a re-INVITE to n4, which has no state for the call",
                "     61.0  it receives 200 after 60.0 ms: n2 has taken over the call (epoch 2)",
                "     70.0  the phone sends a BYE to n4",
                "     73.0  it receives the response after 3.0 ms",
            ]
        );
    }
}
