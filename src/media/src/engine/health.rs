//! Checks that a media engine is up and still has its calls, and signals the calls that it has
//! lost.
//!
//! [`ping_loop`] decides whether the engine is up. [`monitor_calls`] signals [`MediaEvent::Lost`]
//! to all calls of an engine that has failed, is draining or may have restarted. Otherwise it
//! checks a few calls in each round. The signal is harmless to a call whose session is intact,
//! since the call checks its session before it moves to another engine. Signals are sent at a
//! limited rate, because one failure affects every call on the engine.

use std::collections::{BTreeSet, HashSet};
use std::io::{self, ErrorKind};
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use callring_apps::media_commands::MediaEvent;
use callring_proto::app::SignalError;
use callring_proto::base::ids::CallId;
use callring_proto::io::{CallEvent, ControlRequest, ControlResponse};
use callring_runtime::node::Node;
use callring_runtime::util::{JoinSetExt as _, locked};
use serde_json::json;
use tokio::io::Interest;
use tokio::net::TcpStream;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, sleep_until, timeout};

use super::{Engine, Engines, bencode, ng};

const PING_INTERVAL: Duration = Duration::from_millis(200);
/// An engine is declared down after this many missed pings in a row.
const MISSES_MAX: u8 = 3;
/// How often the engine's call list is compared with the calls that this member tracks.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// The maximum number of calls that are checked individually in each round.
const CHECKED_MAX: usize = 50;
/// Calls are signalled in batches of this size, which makes a thousand signals per second.
const BATCH_SIZE: usize = 10;
const BATCH_PAUSE: Duration = Duration::from_millis(10);
/// The maximum number of signals in flight.
const SIGNALS_MAX: usize = 256;
/// The time that live owners get to signal their calls before other members do.
const HEAD_START: Duration = Duration::from_millis(300);

/// Pings an engine from a new connected socket, which reports a closed port as an error.
pub(crate) async fn ping_once(to: SocketAddr, cookie: &str) -> io::Result<()> {
    if to.ip().is_unspecified() {
        return Err(ErrorKind::ConnectionRefused.into()); // The host name is not resolved yet.
    }

    let socket = ng::socket(to).await?;
    socket.connect(to).await?;
    let ping = bencode::write(cookie, &json!({"command": "ping"}));

    // Retransmit: if the engine dies after receiving a ping, that ping causes no ICMP error.
    loop {
        socket.send(&ping).await?;
        if let Ok(ready) = timeout(
            PING_INTERVAL,
            socket.ready(Interest::READABLE | Interest::ERROR),
        )
        .await
        {
            ready?;
            return socket.take_error()?.map_or(Ok(()), Err);
        }
    }
}

/// Returns an error once the engine's TCP port is closed. The first attempt follows one ping
/// interval. UDP pings alone may not detect a dead engine at once. Its host limits the rate of ICMP
/// errors, and the RTP that audio streams still send to the dead engine can use up that rate.
async fn tcp_refusal(engine: &Engine) -> io::Error {
    loop {
        sleep(PING_INTERVAL).await;
        if !engine.is_connected()
            && let Err(error) = TcpStream::connect(engine.resolved_config().ng_tcp).await
            && error.kind() == ErrorKind::ConnectionRefused
        {
            return error;
        }
    }
}

/// Pings the engine periodically and updates whether it is up.
pub(crate) async fn ping_loop(engine: Arc<Engine>) {
    let address = engine.config().name();
    let mut missed: u8 = if engine.is_up() { 0 } else { MISSES_MAX };
    // A closed TCP port means a failure only for an engine that had the port open before.
    let mut had_tcp = false;

    loop {
        let ping_timeout = engine.config().dead / 3;
        let began = Instant::now();
        let responses = engine.ng.responses.load(Relaxed);
        let to = engine.ng.address();
        let cookie = engine.ng.new_cookie();
        let has_tcp = engine.is_connected();
        let ping = async {
            tokio::select! {
                biased;
                result = ping_once(to, &cookie) => result,
                error = tcp_refusal(&engine), if had_tcp => Err(error),
            }
        };

        missed = match timeout(ping_timeout, ping).await {
            Ok(Ok(())) => {
                had_tcp = has_tcp;
                0
            }
            // A closed port is conclusive, so the engine is down at once.
            Ok(Err(error)) if error.kind() == ErrorKind::ConnectionRefused => MISSES_MAX,
            // A response to any other command shows that the engine is alive.
            _ if engine.ng.responses.load(Relaxed) != responses => 0,
            // The timeout has fired late, so this node has stalled. That does not count as a miss.
            _ if began.elapsed() > ping_timeout * 3 / 2 => missed,
            _ => missed.saturating_add(1),
        };

        let up = missed < MISSES_MAX;
        if up != engine.is_up() {
            engine.up.send_replace(up);
            engine.connectivity_changed.notify_one();
            if up {
                tracing::info!(%address, "media engine is up again");
            } else if engine.is_in_use() {
                engine.deaths.fetch_add(1, Relaxed);
                tracing::warn!(
                    %address,
                    "media engine is down; its calls move to other engines, if any"
                );
            }
        }

        sleep_until(began + PING_INTERVAL.min(ping_timeout)).await;
    }
}

/// This member's role for a call.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum CallRole {
    /// This member owns the call.
    Owner,
    /// This member has a copy of the call's record, but does not own the call.
    Replica,
    /// This member has no record of the call.
    Absent,
    /// The call's shard is too busy to respond.
    Unknown,
}

pub(crate) async fn role_for(node: &Node, key: CallId) -> CallRole {
    match node.query_shards(ControlRequest::Call(key)).await.pop() {
        Some(ControlResponse::Call(Some(call))) if call.owned => CallRole::Owner,
        Some(ControlResponse::Call(Some(_))) => CallRole::Replica,
        Some(ControlResponse::Call(None)) => CallRole::Absent,
        _ => CallRole::Unknown,
    }
}

/// Signals a media event to the call's owner. If the owner has failed, this causes a takeover.
pub(crate) async fn signal_call(
    node: &Node,
    key: CallId,
    event: &MediaEvent,
) -> Result<(), SignalError> {
    node.signal(key, event.signal_body()).await
}

pub(crate) fn is_call_gone(result: &Result<(), SignalError>) -> bool {
    matches!(result, Err(SignalError::NoCall | SignalError::Ended))
}

/// Signals the calls that must move to another engine, repeatedly until they have moved.
pub(crate) async fn monitor_calls(engines: Engines, engine: Arc<Engine>, node: Node) {
    // The index in `tracked_calls` of the calls that the current round checks.
    let mut offset = 0;
    // The calls whose timeline has the engine's current failure or drain.
    let mut noted = BTreeSet::new();
    loop {
        let has_connectivity_changed =
            timeout(CHECK_INTERVAL, engine.connectivity_changed.notified())
                .await
                .is_ok();
        let tracked = locked(&engine.tracked_calls).clone();
        locked(&engine.optional_calls).retain(|key| locked(&engine.tracked_calls).contains(key));

        if engine.is_up() && !engines.should_evacuate(&engine) {
            noted.clear();
        } else {
            note_loss(&engine, &node, tracked.difference(&noted), engine.is_up());
            noted.clone_from(&tracked);
        }

        let may_have_restarted = || has_connectivity_changed && engine.is_up();
        if engines.should_evacuate(&engine) || may_have_restarted() {
            signal_tracked_and_listed_calls(&engine, &node, &tracked).await;
            continue;
        }
        if !engine.is_up() {
            let optional = locked(&engine.optional_calls).clone();
            signal_lost_in_batches(&engine, &node, optional.into_iter().collect()).await;
        }

        // A long response is fragmented, and some networks drop fragments, hence the timeout.
        let listed = timeout(CHECK_INTERVAL, list_calls(&engine))
            .await
            .ok()
            .flatten();
        let mut lost = Vec::new();

        offset = if offset + CHECKED_MAX < tracked.len() {
            offset + CHECKED_MAX
        } else {
            0
        };
        for key in tracked.into_iter().skip(offset).take(CHECKED_MAX) {
            let is_listed = listed.as_ref().is_some_and(|listed| listed.contains(&key));
            let role = role_for(&node, key).await;
            if matches!(role, CallRole::Replica | CallRole::Absent) {
                locked(&engine.tracked_calls).remove(&key);
            } else if !is_listed && engine.is_up() && !engine.has(key).await {
                lost.push(key); // An engine drops long-idle calls.
            }
        }

        lost.retain(|key| locked(&engine.tracked_calls).contains(key));
        note_loss(&engine, &node, lost.iter(), false);
        signal_lost_in_batches(&engine, &node, lost).await;
        if let Some(listed) = listed {
            *locked(&engine.last_listed_calls) = listed;
        }
    }
}

/// Adds the loss of the engine to the timelines of these calls.
fn note_loss<'a>(
    engine: &Engine,
    node: &Node,
    calls: impl Iterator<Item = &'a CallId>,
    is_draining: bool,
) {
    for key in calls {
        let event = CallEvent::EngineLost {
            engine: engine.config().name(),
            is_draining,
        };
        node.tasks().errors().timelines().add(*key, event);
    }
}

/// Signals the calls that this member tracks on the engine, and then the other calls in the
/// engine's last listing. The owner of those may have failed together with the engine.
async fn signal_tracked_and_listed_calls(
    engine: &Arc<Engine>,
    node: &Node,
    tracked: &BTreeSet<CallId>,
) {
    signal_lost_in_batches(engine, node, tracked.iter().copied().collect()).await;

    let mut others = std::mem::take(&mut *locked(&engine.last_listed_calls));
    others.retain(|key| !tracked.contains(key));
    if !others.is_empty() {
        sleep(HEAD_START).await;
        signal_lost_in_batches(engine, node, others.into_iter().collect()).await;
    }
}

/// Lists this cluster's calls on the engine, as many as fit in a datagram.
pub(crate) async fn list_calls(engine: &Engine) -> Option<HashSet<CallId>> {
    // Each entry has the prefix, 32 digits of the call key and the framing of bencode.
    let limit = ng::DATAGRAM_MAX / (engine.call_id_prefix.len() + 48).max(64);
    let command = json!({"command": "list", "limit": limit});
    let response = engine
        .request(&engine.ng.new_cookie(), &command)
        .await
        .ok()?;

    let names = response["calls"].as_array()?.iter();
    Some(
        names
            .filter_map(|name| engine.parse_call_key(name))
            .collect(),
    )
}

/// Signals the calls that their media is lost, and stops tracking those that this member no longer
/// owns.
async fn signal_lost_in_batches(engine: &Arc<Engine>, node: &Node, calls: Vec<CallId>) {
    let mut signals = JoinSet::new();
    for batch in calls.chunks(BATCH_SIZE) {
        for &key in batch {
            let engine = engine.clone();
            let node = node.clone();
            signals.spawn_boxed(async move { signal_lost_or_untrack(&engine, &node, key).await });
        }

        sleep(BATCH_PAUSE).await;
        while signals.len() > SIGNALS_MAX {
            signals.join_next().await;
        }
    }

    signals.detach_all(); // Each ends within seconds.
}

/// Signals the loss to one call, unless this member has no record of it. The call is no longer
/// tracked if it has ended or this member does not own it.
async fn signal_lost_or_untrack(engine: &Engine, node: &Node, key: CallId) {
    let should_untrack = if role_for(node, key).await == CallRole::Absent {
        true
    } else {
        let result = signal_call(node, key, &MediaEvent::Lost {}).await;
        // The role is read again, because the signal may have caused a takeover.
        is_call_gone(&result) || role_for(node, key).await == CallRole::Replica
    };

    if should_untrack {
        locked(&engine.tracked_calls).remove(&key);
    }
}
