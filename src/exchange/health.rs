//! What failed tries say: of who was asked, and of the event. Pure: outcomes and times in.

use std::time::Duration;

use callring_proto::base::ids::CallId;
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

/// Different calls that fail in a row before an endpoint is only probed.
const CALLS_FAILED: usize = 5;
/// Between two probes.
const PROBE: Duration = Duration::from_secs(1);
/// The same where nobody listens: a knock there burdens nobody, and a program that is restarted is
/// back sooner than in a second.
const KNOCK: Duration = Duration::from_millis(50);
/// Failures of one event, while others succeed, that are a bug in the application.
pub(super) const STRIKES: u32 = 5;
/// Before an endpoint is tried again, in ms; the last one for good. Callers wait meanwhile.
const PAUSES_MS: [u64; 4] = [50, 100, 200, 250];

/// What has come of one try.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Tried {
    Answered(String),
    /// Asking again would not help: why.
    Bug(String),
    /// With a reason for the log, which has nothing of the event or its answer.
    Failed(Fault, String),
}

/// In which way a try has failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Fault {
    /// The program is not there.
    Gone,
    /// It can't be reached, or takes nothing just now.
    Away,
    /// It does not read this version of the state.
    Misdirected,
    /// These three may be the event's doing.
    Broke,
    Erred,
    Late,
}

/// What is known of one URL, or of all workers together.
#[derive(Debug, Default)]
pub(super) struct Health {
    /// Calls that have failed since the last answer.
    failed: Vec<CallId>,
    /// The next probe, while it gets nothing else.
    probe: Option<Instant>,
    /// When the latest try began that it has answered.
    good: Option<Instant>,
    /// When it was last found to serve nobody.
    down: Option<Instant>,
}

/// What is known of one event.
#[derive(Debug, Default)]
pub(super) struct History {
    /// By endpoint: how often it has failed there, and when it may go there again.
    tried: Vec<(usize, Option<Instant>)>,
    /// Its first failure since the last outage.
    since: Option<Instant>,
    pub(super) strikes: u32,
    /// The worker that has failed it last.
    pub(super) avoids: Option<u64>,
}

impl History {
    pub(super) fn at(&self, endpoint: usize) -> (usize, Option<Instant>) {
        self.tried.get(endpoint).copied().unwrap_or_default()
    }

    /// It has failed there, and stays away for at least so long.
    pub(super) fn pause(&mut self, endpoint: usize, least: Duration, now: Instant) {
        let (failures, _) = self.at(endpoint);
        let pause = Duration::from_millis(PAUSES_MS[failures.min(PAUSES_MS.len() - 1)]);
        self.tried
            .resize(self.tried.len().max(endpoint + 1), (0, None));
        self.tried[endpoint] = (failures + 1, Some(now + pause.max(least)));
    }
}

impl Health {
    pub(super) const fn is_up(&self) -> bool {
        self.probe.is_none()
    }

    pub(super) fn admits(&self, now: Instant) -> bool {
        self.probe.is_none_or(|probe| probe <= now)
    }

    pub(super) fn begin(&mut self, now: Instant) {
        self.probe = self.probe.map(|_| now + PROBE);
    }

    /// Takes note of a try. Whether it is the first failure since an answer.
    pub(super) fn note(
        &mut self,
        (call, history): (CallId, &mut History),
        tried: &Tried,
        [began, now]: [Instant; 2],
    ) -> bool {
        let fault = match tried {
            Tried::Failed(fault, _) if *fault != Fault::Misdirected => *fault,
            _ => {
                self.failed.clear();
                self.probe = None;
                if matches!(tried, Tried::Answered(_)) {
                    self.good = self.good.max(Some(began));
                }
                return false;
            }
        };
        if matches!(fault, Fault::Broke | Fault::Erred | Fault::Late) {
            if history.since.is_none() || self.down >= history.since {
                (history.since, history.strikes) = (Some(now), 0);
            } else if self.good > history.since {
                // The first one was its own too. A few such events must not shut the others out.
                history.strikes = history.strikes.max(1) + 1;
                return false;
            }
        }
        let is_first = self.failed.is_empty();
        if self.failed.len() < CALLS_FAILED && !self.failed.contains(&call) {
            self.failed.push(call);
            if self.failed.len() == CALLS_FAILED {
                // Connections that break all at once are a program that has ended.
                let pause = if fault == Fault::Broke { KNOCK } else { PROBE };
                (self.probe, self.down) = (Some(now + pause), Some(now));
            }
        }
        if fault == Fault::Gone {
            self.probe = self.probe.map(|probe| probe.min(now + KNOCK));
            self.down = Some(now);
        }
        is_first
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Tries a millisecond apart, each a call's number and a letter for its outcome. The pause
    /// before the next probe, and the strikes of call 0.
    fn after(story: &str) -> (Option<Duration>, u32) {
        let (mut health, mut now) = (Health::default(), Instant::now());
        let mut histories: [History; 10] = Default::default();
        for word in story.split(' ').map(str::as_bytes) {
            now += Duration::from_millis(1);
            let failed = |fault| Tried::Failed(fault, String::new());
            let tried = match word[1] {
                b'g' => failed(Fault::Gone),
                b'a' => failed(Fault::Away),
                b'm' => failed(Fault::Misdirected),
                b'b' => failed(Fault::Broke),
                b'e' => failed(Fault::Erred),
                _ => Tried::Answered(String::new()),
            };
            let number = word[0] - b'0';
            let call = CallId {
                position: 0,
                nonce: number.into(),
            };
            health.begin(now);
            health.note(
                (call, &mut histories[usize::from(number)]),
                &tried,
                [now; 2],
            );
        }
        (health.probe.map(|probe| probe - now), histories[0].strikes)
    }

    #[test]
    fn outages_are_told_from_bugs() {
        for (story, probe, strikes) in [
            ("0e 0e 0e 0e 0e 0e", None, 0),
            ("0e 1e 2e 3e 4e", Some(PROBE), 0),
            ("0e 1e 2e 3e 4e 5+", None, 0),
            ("0e 1e 5+ 2e 3e 4e", None, 0),
            ("0m 1m 2m 3m 4m", None, 0),
            ("0b 1b 2b 3b 4b", Some(KNOCK), 0),
            ("0b 1b 2b 3b 4b 0b", Some(PROBE), 0),
            ("0e 1e 2e 3e 4e 0g", Some(KNOCK), 0),
            ("0e 1+ 0e 0e 0e 0e", None, STRIKES),
            ("0a 1+ 0a 0a 0a 0a", None, 0),
            ("0b 0g 1+ 0b 0g 1+ 0b 0g 1+ 0b 0g 1+ 0b", None, 0),
            ("0e 1e 2e 5+ 3e 4e 5+ 0e 1e 2e 3e 4e", None, 2),
        ] {
            assert_eq!(after(story), (probe, strikes), "{story}");
        }
    }
}
