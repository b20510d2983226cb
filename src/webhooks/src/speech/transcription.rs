//! Sends the audio of recordings to the recogniser, so that callers who wait for it go first.
//!
//! A server such as whisper.cpp's takes one request at a time. Three rules keep it available:
//! - A request has a short *clip* of the recording.
//! - A node has one such request open, unless the server has proved fast.
//! - While an utterance is late on any member, all members abandon their requests and wait.

use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicUsize};
use std::time::Duration;

use callring_apps::speech::Transcript;
use callring_proto::base::ids::CallId;
use callring_runtime::http::{Backoff, Retries};
use callring_runtime::util::{Bulkhead, BulkheadLimits};
use tokio::sync::{Semaphore, watch};
use tokio::time::{Instant, sleep, sleep_until};

use super::recogniser::{Clip, normalise_text, request, with_timeout};
use super::server::SpeechError;
use crate::RemoteApp;
use crate::audio::pcm::RATE;

/// The requests that a fast server gets at once.
const REQUESTS_MAX: u32 = 4;
/// Each attempt ends with its own timeout, so the server never counts as hanging.
const LIMITS: BulkheadLimits = BulkheadLimits {
    running: REQUESTS_MAX as usize,
    waiting: 512,
    hangs_after: Duration::MAX,
};
/// A server is fast if its latest response took less than the audio's length divided by this.
const FAST_FACTOR: u32 = 10;
/// An utterance is late after this time.
const LATE_AFTER: Duration = Duration::from_secs(1);
/// Recordings wait for this long after the report of a late utterance, which is repeated sooner.
const YIELD_TIME: Duration = Duration::from_millis(700);
/// A part of a recording gives way for at most this long, so that steady calls cannot starve it.
const YIELDING_MAX: Duration = Duration::from_mins(1);
/// A part is retried until the next pause would end later than this after its first failure.
const RETRY_TIME: Duration = Duration::from_mins(5);
const BACKOFF: Backoff = Backoff {
    first: Duration::from_secs(1),
    max: Duration::from_secs(15),
};

/// Decides when the recordings of one application are sent.
pub(crate) struct TranscriptionQueue {
    open: Bulkhead,
    /// A request to a slow server takes all permits.
    running: Semaphore,
    is_server_fast: AtomicBool,
    /// The late utterances of this node.
    late_utterances: AtomicUsize,
    /// Until when recordings give way.
    yield_until: watch::Sender<Instant>,
}

/// Counts an utterance as late until it is dropped.
struct LateUtterance<'a>(&'a AtomicUsize);

impl Drop for LateUtterance<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Relaxed);
    }
}

impl TranscriptionQueue {
    pub(crate) fn new() -> Self {
        Self {
            open: Bulkhead::new(LIMITS),
            running: Semaphore::new(REQUESTS_MAX as usize),
            is_server_fast: AtomicBool::new(false),
            late_utterances: AtomicUsize::new(0),
            yield_until: watch::Sender::new(Instant::now()),
        }
    }

    /// Counts an utterance as late once that is due. Poll it while the utterance has no result.
    pub(super) async fn watch_utterance(&self) -> ! {
        sleep(LATE_AFTER).await;
        self.late_utterances.fetch_add(1, Relaxed);
        let _late = LateUtterance(&self.late_utterances);
        std::future::pending().await
    }

    pub(crate) fn has_late_utterance(&self) -> bool {
        self.late_utterances.load(Relaxed) > 0
    }

    /// Makes the recordings give way to a late utterance of any member.
    pub(crate) fn on_late_utterance(&self) {
        if !self.is_server_fast.load(Relaxed) {
            self.yield_until.send_replace(Instant::now() + YIELD_TIME);
        }
    }

    /// Runs a request for audio of this `length` when it is its turn. Until `insists_at`, it is
    /// abandoned for a late utterance, and then started again.
    async fn run<F: Future<Output = Result<Transcript, SpeechError>>>(
        &self,
        length: Duration,
        insists_at: Instant,
        request: impl Fn() -> F,
    ) -> Result<Transcript, SpeechError> {
        let is_fast = self.is_server_fast.load(Relaxed);
        let permits = if is_fast { 1 } else { REQUESTS_MAX };
        let _permits = self.running.acquire_many(permits).await;

        let mut yield_until = self.yield_until.subscribe();
        loop {
            let began = Instant::now();
            let start = insists_at.min(*yield_until.borrow_and_update());
            if began < start {
                sleep_until(start).await;
                continue;
            }

            tokio::select! {
                result = request() => {
                    let is_fast = result.is_ok() && began.elapsed() < length / FAST_FACTOR;
                    self.is_server_fast.store(is_fast, Relaxed);
                    return result;
                }
                _ = yield_until.changed(), if began < insists_at => {}
            }
        }
    }
}

impl RemoteApp {
    /// Sends one clip once. `time_factor` multiplies the time limit.
    async fn transcribe_clip(
        &self,
        call: CallId,
        clip: &Clip,
        insists_at: Instant,
        time_factor: u32,
    ) -> Result<Transcript, SpeechError> {
        let config = &self.config.speech;
        let length = Duration::from_secs(clip.samples.len() as u64) / RATE;
        let attempt = || async {
            let began = Instant::now();
            // The caller makes the retries, so that a pause leaves the turn to other recordings.
            let no_retries = Retries::within(Duration::ZERO);
            let sent = request(config, &self.outlet, clip.clone(), no_retries);
            let result = with_timeout((config.stt_timeout + length) * time_factor, sent).await;
            self.report_recognition(call, began, &result);
            result
        };

        let queue = &self.transcriptions;
        let result = queue
            .open
            .run(Box::pin(queue.run(length, insists_at, attempt)));
        result.await.unwrap_or_else(|refusal| {
            let result = Err(refusal.into());
            self.report_recognition(call, Instant::now(), &result);
            result
        })
    }

    /// Returns the text of the clips of one part of a recording. It retries while the server is
    /// unavailable or too slow.
    pub async fn transcribe_recording_part(
        &self,
        call: CallId,
        clips: &[Clip],
    ) -> Result<String, SpeechError> {
        let insists_at = Instant::now() + YIELDING_MAX;
        let mut retries = None;
        let mut time_factor = 1;
        let mut texts = Vec::new();
        while let Some(clip) = clips.get(texts.len()) {
            let sent = self.transcribe_clip(call, clip, insists_at, time_factor);
            let (error, retry_after) = match sent.await {
                Ok(transcript) => {
                    texts.push(transcript.text);
                    continue;
                }
                Err(error @ SpeechError::Failed(_)) => return Err(error),
                Err(error @ SpeechError::Unavailable { retry_after, .. }) => (error, retry_after),
                Err(error @ SpeechError::TimedOut(_)) => {
                    time_factor *= 2;
                    (error, None)
                }
            };

            let retries = retries.get_or_insert_with(|| Retries::lasting(RETRY_TIME, BACKOFF));
            sleep(retries.next_pause(retry_after).ok_or(error)?).await;
        }
        Ok(normalise_text(&texts.join(" ")))
    }
}

#[cfg(test)]
mod tests {
    use std::cell::RefCell;

    use tokio::join;

    use super::*;

    const LENGTH: Duration = Duration::from_secs(20);

    /// A server that takes this long. Notes the second at which each request starts.
    struct Server {
        queue: TranscriptionQueue,
        began: Instant,
        starts: RefCell<Vec<u64>>,
    }

    impl Server {
        fn new() -> Self {
            Self {
                queue: TranscriptionQueue::new(),
                began: Instant::now(),
                starts: RefCell::default(),
            }
        }

        async fn transcribe(&self, seconds: u64) {
            let request = || async {
                self.starts
                    .borrow_mut()
                    .push(self.began.elapsed().as_secs());
                sleep(Duration::from_secs(seconds)).await;
                Ok(Transcript::default())
            };
            let insists_at = self.began + YIELDING_MAX;
            self.queue.run(LENGTH, insists_at, request).await.unwrap();
        }

        /// Reports a late utterance for this long, from one second on.
        async fn caller_waits(&self, seconds: u64) {
            sleep(Duration::from_secs(1)).await;
            for _ in 0..seconds * 2 {
                self.queue.on_late_utterance();
                sleep(Duration::from_millis(500)).await;
            }
        }
    }

    #[tokio::test(start_paused = true)]
    async fn only_a_fast_server_gets_several_clips_at_once() {
        for (seconds, expected) in [(7, [0, 7, 14]), (1, [0, 1, 1])] {
            let server = Server::new();
            server.transcribe(seconds).await;
            join!(server.transcribe(seconds), server.transcribe(seconds));
            assert_eq!(*server.starts.borrow(), expected);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn clip_gives_way_to_a_caller_but_not_for_ever() {
        for (waiting_s, expected) in [(3, [0, 4]), (600, [0, 60])] {
            let server = Server::new();
            join!(server.transcribe(7), server.caller_waits(waiting_s));
            assert_eq!(*server.starts.borrow(), expected);
        }
    }
}
