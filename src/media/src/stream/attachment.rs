//! Asks the media engines whether they still send to an audio stream. The stream's host does so
//! when it cannot reach the call.
//!
//! In a partition, the call's new owner may have connected its leg to a stream at another host. The
//! old host cannot learn that from the call, but it can learn it from the engine, whose session
//! lists the port to which each of its tags sends.

use std::time::Duration;

use callring_proto::base::ids::CallId;
use serde_json::{Value, json};
use tokio::time::timeout;

use crate::engine::{Engines, MediaError};

/// The time limit for the response of one engine.
const QUERY_TIMEOUT: Duration = Duration::from_millis(500);

/// Returns whether a tag in the response to a `query` sends to this port.
fn sends_to(session: &Value, port: u16) -> bool {
    session["tags"]
        .as_object()
        .into_iter()
        .flatten()
        .any(|(_, tag)| tag["medias"][0]["streams"][0]["advertised endpoint"]["port"] == port)
}

/// Returns whether the call's session certainly sends nothing to `port`.
pub(super) async fn has_detached(engines: &Engines, call: CallId, port: u16) -> bool {
    // A call has its session on one engine. If that is found, the other engines need not respond.
    let mut has_session = false;
    let mut have_all_responded = true;
    for engine in engines.monitored() {
        let query = engine.request_uncached(call, json!({"command": "query"}));
        match timeout(QUERY_TIMEOUT, query).await {
            Ok(Ok(session)) if sends_to(&session, port) => return false,
            Ok(Ok(_)) => has_session = true,
            // The engine has responded that it does not have the call.
            Ok(Err(MediaError::Lost)) if engine.is_up() => {}
            _ => have_all_responded = false,
        }
    }

    has_session || have_all_responded
}
