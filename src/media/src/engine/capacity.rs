//! Tracks whether a media engine accepts new sessions. An engine reveals its limits only by
//! rejecting an offer, so after a rejection it is probed until it accepts one again.

use std::sync::Arc;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use tokio::time::sleep;

use super::sdp::build_sdp;
use super::{DISCARD_ADDR, Engine, EngineSession, MediaError};

const PROBE_INTERVAL: Duration = Duration::from_secs(2);
/// The engine's reason when it has reached `--max-sessions`.
const SESSION_LIMIT: &str = "Parallel session limit reached";
/// The engine's reason when it has no free ports. It deletes the whole call.
const NO_PORTS: &str = "Ran out of ports";

/// Whether an engine accepts new sessions.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Capacity {
    /// The engine accepts new sessions.
    #[default]
    Available,
    /// The engine has reached a load limit or has no free ports.
    Full,
    /// The engine reports its session limit as reached although it has no session, so `maxsessions`
    /// is 0. The admin API shows it as draining.
    Zero,
}

/// Returns whether this failed response, with this reason, means that the engine is full.
pub(crate) fn is_exhausted(response: &Value, reason: &str) -> bool {
    response["result"] == "load limit" || [SESSION_LIMIT, NO_PORTS].contains(&reason)
}

/// Records that the engine has rejected an offer because it is full.
pub(crate) fn mark_full(engine: &Engine, reason: &str) {
    engine.capacity.send_if_modified(|capacity| {
        let was_available = *capacity == Capacity::Available;
        if was_available {
            *capacity = Capacity::Full;
            let address = engine.config().name();
            tracing::warn!(
                %address,
                reason,
                "media engine is full; new calls go to other engines, if any"
            );
        }
        was_available
    });
}

/// Probes the engine whenever it is not known to be available.
pub(crate) async fn probe_loop(engine: Arc<Engine>) {
    let mut capacity = engine.capacity.subscribe();
    let is_limited = |capacity: &Capacity| *capacity != Capacity::Available;

    while capacity.wait_for(is_limited).await.is_ok() {
        let found = probe(&engine).await;
        engine.capacity.send_replace(found);
        if found == Capacity::Available {
            tracing::info!(address = %engine.config().name(), "media engine is no longer full");
        }

        sleep(PROBE_INTERVAL).await;
    }
}

/// Creates and deletes a session. An engine that is down counts as available, because it restarts
/// without sessions.
async fn probe(engine: &Engine) -> Capacity {
    let mut session = EngineSession::for_test_call(engine);
    let offer = json!({"from-tag": "probe", "sdp": build_sdp(DISCARD_ADDR, "RTP/AVP", "0\r\n")});

    match session.request("offer", offer).await {
        Err(MediaError::Full(reason))
            if reason == SESSION_LIMIT && has_no_sessions(engine).await =>
        {
            Capacity::Zero
        }
        Err(MediaError::Full(_)) => Capacity::Full,
        _ => {
            // Delete the session without a delay.
            session.free(0).await;
            Capacity::Available
        }
    }
}

async fn has_no_sessions(engine: &Engine) -> bool {
    let list = json!({"command": "list", "limit": 1});
    let response = engine.request(&engine.ng.new_cookie(), &list).await;
    response.is_ok_and(|response| response["calls"].as_array().is_some_and(Vec::is_empty))
}
