//! The cluster's problems for `/metrics`. They need a reply from every member, which a scrape must
//! not wait for. They are therefore collected in the background, for as long as scrapes arrive.

use std::sync::Mutex;
use std::time::Duration;

use callring_runtime::util::locked;
use tokio::sync::Notify;
use tokio::time::sleep;

use super::diagnosis::Finding;

const INTERVAL: Duration = Duration::from_secs(5);
/// The collections that follow a scrape. They span five minutes, after which Prometheus regards a
/// series as stale.
const ROUNDS_PER_SCRAPE: u32 = 60;

#[derive(Default)]
pub(super) struct ProblemCache {
    state: Mutex<State>,
    scraped: Notify,
}

#[derive(Default)]
struct State {
    rounds_left: u32,
    latest: Option<Vec<Finding>>,
}

impl ProblemCache {
    /// Returns the latest problems, or `None` if none have been collected lately.
    pub(super) fn on_scrape(&self) -> Option<Vec<Finding>> {
        let mut state = locked(&self.state);
        state.rounds_left = ROUNDS_PER_SCRAPE;
        self.scraped.notify_one();
        state.latest.clone()
    }

    /// Starts a round, or else forgets the problems, because they would grow old.
    fn take_round(&self) -> bool {
        let mut state = locked(&self.state);
        if state.rounds_left == 0 {
            state.latest = None;
            return false;
        }

        state.rounds_left -= 1;
        true
    }

    /// Keeps the problems current, until the future is dropped.
    pub(super) async fn refresh<F: Future<Output = Vec<Finding>>>(&self, collect: impl Fn() -> F) {
        loop {
            self.scraped.notified().await;
            while self.take_round() {
                let problems = collect().await;
                locked(&self.state).latest = Some(problems);
                sleep(INTERVAL).await;
            }
        }
    }
}
