//! Sends segments to one engine: paces the large datagrams, and detects a network that drops their
//! IP fragments.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;

use serde_json::{Value, json};
use tokio::sync::{Mutex, Notify};
use tokio::time::{Instant, sleep, timeout};

use super::segment::SegmentSize;
use crate::log;
use crate::media::ng::DATAGRAM_MAX;
use crate::media::{Engine, MediaError, bencode};

/// The time for which a full datagram without a response delays the next. By default, an engine's
/// socket buffers only two or three.
const SPACING: Duration = Duration::from_millis(5);
const RESPONSE_TIMEOUT: Duration = Duration::from_millis(200);
/// A ping is sent three times within this time.
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);
const PROBE_INTERVAL: Duration = Duration::from_secs(2);
const PROBE_BYTES: usize = 64_000;

pub(in crate::media) const FRAGMENTS_DROPPED: &str = "large datagrams do not reach the media \
    engine, so prompts are sent in segments of 0.1 s and pause during a takeover; allow IP \
    fragments to `ng`";

/// The state of the path to one engine.
#[derive(Debug, Default)]
pub(in crate::media) struct SegmentPath {
    pacing: Mutex<()>,
    drops_fragments: AtomicBool,
    /// Notified when a segment gets no response.
    loss: Notify,
}

impl SegmentPath {
    pub(super) fn size(&self) -> SegmentSize {
        if self.drops_fragments.load(Relaxed) {
            SegmentSize::UNFRAGMENTED
        } else {
            SegmentSize::FULL
        }
    }
}

/// Sends a command with a file once. Returns when the segment has started, by the clock on which
/// it was sent, or `None` without a timely response.
pub(super) async fn send(
    engine: &Engine,
    cookie: &str,
    command: &Value,
    file: &[u8],
) -> Result<Option<Instant>, MediaError> {
    let message = bencode::write_with_blob(cookie, command, file);
    let spacing = SPACING * message.len() as u32 / DATAGRAM_MAX as u32;
    let request = engine.result_of(engine.ng.exchange(cookie, &message));
    let mut request = std::pin::pin!(request);

    let turn = engine.segments.pacing.lock().await;
    let mut response = timeout(spacing, &mut request).await;
    drop(turn);
    if response.is_err() {
        response = timeout(RESPONSE_TIMEOUT, request).await;
    }

    let Ok(result) = response else {
        engine.segments.loss.notify_one();
        return Ok(None);
    };
    result.map(|_| Some(Instant::now() - engine.ng.min_round_trip()))
}

async fn responds(engine: &Engine, padding: usize) -> bool {
    let ping = json!({"command": "ping", "padding": " ".repeat(padding)});
    let cookie = engine.ng.new_cookie();
    timeout(PROBE_TIMEOUT, engine.ng.request(&cookie, &ping))
        .await
        .is_ok()
}

/// Returns whether the engine responds to small datagrams but not to large ones. A stall of the
/// engine can explain one such result, so it takes two.
pub(in crate::media) async fn drops_fragments(engine: &Engine) -> bool {
    for _ in 0..2 {
        if responds(engine, PROBE_BYTES).await || !responds(engine, 0).await {
            return false;
        }
    }
    true
}

/// Tests the path at startup, after a loss, and for as long as it drops fragments.
pub(in crate::media) async fn probe_loop(engine: Arc<Engine>) {
    let path = &engine.segments;
    let address = engine.config.name();
    loop {
        let drops = drops_fragments(&engine).await;
        if !path.drops_fragments.swap(drops, Relaxed) && drops {
            log::warn!(%address, "{FRAGMENTS_DROPPED}");
        }

        sleep(PROBE_INTERVAL).await;
        if !drops {
            path.loss.notified().await;
        }
    }
}
