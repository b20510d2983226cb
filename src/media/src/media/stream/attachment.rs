//! Asks the engines whether they still send to a stream, for a host that cannot reach the call.

use std::time::Duration;

use callring_proto::base::ids::CallId;
use serde_json::{Value, json};
use tokio::time::timeout;

use crate::media::{Engines, MediaError};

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
    let mut has_session = false;
    let mut is_complete = true;
    for engine in engines.0.iter() {
        let query = engine.request_uncached(call, json!({"command": "query"}));
        match timeout(QUERY_TIMEOUT, query).await {
            Ok(Ok(session)) if sends_to(&session, port) => return false,
            Ok(Ok(_)) => has_session = true,
            Ok(Err(MediaError::Lost)) if engine.is_up() => {}
            _ => is_complete = false,
        }
    }

    has_session || is_complete
}
