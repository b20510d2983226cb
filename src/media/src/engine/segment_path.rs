//! Sends the segments of prompts to one media engine. A *segment* is the part of a prompt that fits
//! into one `play media` command.
//!
//! A full segment is a datagram of almost 64 kB, which causes two problems:
//! - An engine's socket buffers only a few of them, so [`send`] paces the segments of all calls.
//! - It travels as IP fragments, which some networks drop. [`probe_loop`] detects that, and prompts
//!   are then cut into segments that fit into one IP packet.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;

use serde_json::{Value, json};
use tokio::sync::{Mutex, Notify};
use tokio::time::{Instant, sleep, timeout};

use super::ng::DATAGRAM_MAX;
use super::{Engine, MediaError, bencode};

/// The longest time for which a full datagram holds up the next one. A response ends the wait
/// early. By default, an engine's socket buffers only two or three full datagrams.
const SPACING: Duration = Duration::from_millis(5);
/// After the spacing, a segment counts as lost if it gets no response within this time.
const RESPONSE_TIMEOUT: Duration = Duration::from_millis(200);
/// The time limit for a probe, which is a ping. It is sent three times within this time.
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);
/// The shortest time between two tests of the path.
const PROBE_INTERVAL: Duration = Duration::from_secs(2);
/// The padding that makes a ping about as large as a full segment.
const PROBE_BYTES: usize = 64_000;

pub(crate) const FRAGMENTS_DROPPED: &str = "large datagrams do not reach the media \
    engine, so prompts are sent in segments of 0.1 s and pause during a takeover; allow IP \
    fragments to `ng`";

/// The state of the path to one engine.
#[derive(Debug, Default)]
pub(crate) struct SegmentPath {
    /// Held from the sending of a segment until its response or the end of its spacing, so that
    /// the calls take turns.
    pacing: Mutex<()>,
    /// The result of the latest test of the path.
    drops_fragments: AtomicBool,
    /// Notified when a segment gets no response.
    loss: Notify,
}

impl SegmentPath {
    /// Returns whether only datagrams that fit into one IP packet reach the engine.
    pub(crate) fn drops_fragments(&self) -> bool {
        self.drops_fragments.load(Relaxed)
    }
}

/// The result of [`send`].
#[derive(Clone, Copy)]
pub(crate) enum SendOutcome {
    /// The segment has started at this time, which is the time of the response minus one round
    /// trip. A command that is sent N ms after this time reaches the engine N ms into the audio.
    Started(Instant),
    /// The engine has not responded in time. It may still have received the segment.
    TimedOut,
}

/// Sends a command that carries a segment's `file`, without retransmitting it.
pub(crate) async fn send(
    engine: &Engine,
    cookie: &str,
    command: &Value,
    file: &[u8],
) -> Result<SendOutcome, MediaError> {
    let message = bencode::write_with_blob(cookie, command, file);
    let spacing = SPACING * message.len() as u32 / DATAGRAM_MAX as u32;
    let request = engine.await_response(engine.ng.exchange(cookie, &message));
    let mut request = std::pin::pin!(request);

    // The response shows that the engine has read the datagram, so the next may follow at once.
    let pacing_guard = engine.segment_path.pacing.lock().await;
    let mut response = timeout(spacing, &mut request).await;
    drop(pacing_guard);

    // The rest of the wait holds up no other segment.
    if response.is_err() {
        response = timeout(RESPONSE_TIMEOUT, request).await;
    }

    let Ok(result) = response else {
        engine.segment_path.loss.notify_one();
        return Ok(SendOutcome::TimedOut);
    };
    result.map(|_| SendOutcome::Started(Instant::now() - engine.ng.min_round_trip()))
}

/// Returns whether the engine responds to a ping with this many bytes of padding.
async fn responds(engine: &Engine, padding: usize) -> bool {
    let ping = json!({"command": "ping", "padding": " ".repeat(padding)});
    let cookie = engine.ng.new_cookie();
    timeout(PROBE_TIMEOUT, engine.ng.request(&cookie, &ping))
        .await
        .is_ok()
}

/// Returns whether the engine responds to small datagrams but not to large ones. A stall of the
/// engine could cause that result once, so the test must give it twice.
pub(crate) async fn drops_fragments(engine: &Engine) -> bool {
    for _ in 0..2 {
        if responds(engine, PROBE_BYTES).await || !responds(engine, 0).await {
            return false;
        }
    }
    true
}

/// Tests the path at startup, after a loss, and for as long as it drops fragments.
pub(crate) async fn probe_loop(engine: Arc<Engine>) {
    let path = &engine.segment_path;
    let address = engine.config().name();
    loop {
        let drops = drops_fragments(&engine).await;
        let was_dropping = path.drops_fragments.swap(drops, Relaxed);
        if drops && !was_dropping {
            tracing::warn!(%address, "{FRAGMENTS_DROPPED}");
        }

        sleep(PROBE_INTERVAL).await;
        if !drops {
            path.loss.notified().await;
        }
    }
}
