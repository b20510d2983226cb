//! Detects that an endpoint has stopped sending media through the engine, and signals its call,
//! which then probes the endpoint (SIP.md S11.1).
//!
//! This task queries the engine for the time of each endpoint's last packet. It uses only the
//! differences between those times, so the engine's clock need not agree with this node's. A call
//! is queried when one of its endpoints could next have been silent for [`PROBE_AFTER`], so a call
//! with media costs one query in nine seconds. The same query samples the call's audio quality.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use callring_proto::app::inactivity::{Inactivity, InactivityStep, MediaEndpoint};
use callring_proto::app::{Signal, SignalError};
use callring_proto::base::ids::CallId;
use callring_proto::base::sort::DynSort as _;
use callring_runtime::node::Node;
use callring_runtime::util::{JoinSetExt as _, locked};
use serde_json::{Value, json};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};

use crate::address_change::{AddressWatch, PacketCounts, relearn_command};
use crate::engine::Engine;
use crate::engine::health::{CallRole, role_for};
use crate::engine::statistics::endpoint_of;
use crate::line::lines::inner_tag;
use crate::prompt::player::play_silence;

/// The interval between rounds, and the most calls that are checked at a time. That makes at most
/// 1,000 queries per second.
const ROUND_INTERVAL: Duration = Duration::from_millis(100);
const CHECKS_MAX: usize = 100;
const QUERY_TIMEOUT: Duration = Duration::from_secs(2);
/// An endpoint is probed after this time without media, and again after each such period.
const PROBE_AFTER: Duration = Duration::from_secs(10);
/// After this time, an endpoint that has never sent media is probed like any other.
const FIRST_MEDIA_WAIT: Duration = Duration::from_secs(30);
/// The interval between the checks of a call that has an open probe, or that may be redialled.
const RECHECK_INTERVAL: Duration = Duration::from_secs(1);
/// The silence that one check plays in place of an unresponsive endpoint. It lasts until the next.
const FILLER_DURATION: Duration = Duration::from_millis(1_200);
/// The seconds by which the last packet of a server that may be redialled must precede the
/// caller's. The engine reports whole seconds.
const SERVER_SILENCE_S: u64 = 2;

/// What the engine reports about an endpoint.
#[derive(Debug, PartialEq, Eq)]
struct Activity {
    tag: String,
    /// When its last RTP packet of the first stream arrived, in seconds of the engine's clock.
    last_rtp_s: u64,
    /// The same for any RTP or RTCP packet. Without one, it is the time of the last SDP.
    last_packet_s: u64,
    has_sent: bool,
    counts: PacketCounts,
}

/// Reads the response to a query. Of an endpoint's several tags, the most recently active counts.
fn read_activity(response: &Value) -> BTreeMap<MediaEndpoint, Activity> {
    let mut all: BTreeMap<MediaEndpoint, Activity> = BTreeMap::new();
    for (tag, state) in response["tags"].as_object().into_iter().flatten() {
        let Some(endpoint) = endpoint_of(tag) else {
            continue;
        };
        let medias = state["medias"].as_array().into_iter().flatten();
        let streams = medias.flat_map(|media| media["streams"].as_array().into_iter().flatten());
        let streams = Vec::from_iter(streams);
        let last_packet_s = |stream: &&Value| stream["last packet"].as_u64();

        let activity = Activity {
            tag: tag.clone(),
            last_rtp_s: streams.first().and_then(last_packet_s).unwrap_or(0),
            last_packet_s: streams.iter().filter_map(last_packet_s).max().unwrap_or(0),
            has_sent: streams
                .iter()
                .any(|stream| stream["stats"]["packets"].as_u64() > Some(0)),
            counts: PacketCounts::of(&streams),
        };
        let is_latest = |other: &Activity| other.last_packet_s < activity.last_packet_s;
        if all.get(&endpoint).is_none_or(is_latest) {
            all.insert(endpoint, activity);
        }
    }
    all
}

/// The time for which one endpoint has been silent.
#[derive(Clone, Copy, Debug)]
struct SilenceTimer {
    last_packet_s: u64,
    /// The time of that packet on this node's clock.
    since: Instant,
    queried_at: Instant,
    /// When the next probe starts.
    probe_at: Instant,
    /// Whether the call has accepted the latest signal that has reached it.
    is_probing: bool,
}

impl SilenceTimer {
    fn new(last_packet_s: u64, since: Instant, now: Instant) -> Self {
        Self {
            last_packet_s,
            since,
            queried_at: now,
            probe_at: since + PROBE_AFTER,
            is_probing: false,
        }
    }

    /// Applies the result of a query, and returns the signal that is due.
    fn update(&mut self, activity: &Activity, now: Instant) -> Option<InactivityStep> {
        if activity.last_packet_s != self.last_packet_s {
            // The packet has arrived since the last query, even if the engine's clock has stepped.
            let advance_s = activity.last_packet_s.saturating_sub(self.last_packet_s);
            let advance = Duration::from_secs(advance_s).min(now - self.since);
            let since = (self.since + advance).max(self.queried_at);
            *self = Self::new(activity.last_packet_s, since, now);
            return None;
        }

        self.queried_at = now;
        if self.is_probing {
            return Some(InactivityStep::Continue);
        }
        if now < self.probe_at {
            return None;
        }

        self.probe_at = now + PROBE_AFTER;
        if activity.has_sent || now - self.since >= FIRST_MEDIA_WAIT {
            Some(InactivityStep::Probe)
        } else {
            Some(InactivityStep::ProbeIfCapable)
        }
    }

    /// Applies the result of the signal. One that has not reached the call is repeated with the
    /// next query, because a new probe would have to wait for the endpoint all over again.
    fn on_signalled(&mut self, result: &Result<(), SignalError>) {
        match result {
            Err(SignalError::NoOwner | SignalError::Unresponsive) => {
                self.probe_at = self.queried_at;
            }
            _ => self.is_probing = result.is_ok(),
        }
    }

    /// Returns when the next query is due. One precedes each probe, which needs two queries with
    /// the same result.
    fn next_query(&self) -> Instant {
        let soonest = self.queried_at + RECHECK_INTERVAL;
        if self.is_probing {
            return soonest;
        }
        soonest.max(self.probe_at - RECHECK_INTERVAL)
    }
}

/// What is known of one call's endpoints.
#[derive(Clone, Debug, Default)]
struct WatchedCall {
    timers: BTreeMap<MediaEndpoint, SilenceTimer>,
    addresses: BTreeMap<MediaEndpoint, AddressWatch>,
    /// The time of the server's last packet before the silence that has been signalled.
    signalled_server_stop_s: Option<u64>,
}

/// One check of one call.
struct Check {
    engine: Arc<Engine>,
    node: Node,
    key: CallId,
    call: WatchedCall,
}

impl Check {
    /// Queries the engine and signals the call. Returns when the next check is due.
    async fn run(&mut self) -> Instant {
        let query = self
            .engine
            .request_uncached(self.key, json!({"command": "query"}));
        let response = timeout(QUERY_TIMEOUT, query).await;
        let now = Instant::now();
        let Ok(Ok(response)) = response else {
            // The engine's health check handles its failure. No silence is certain meanwhile.
            self.call = WatchedCall::default();
            return now + PROBE_AFTER;
        };

        self.engine.record_quality(self.key, &response);
        let all = read_activity(&response);
        self.call
            .timers
            .retain(|endpoint, _| all.contains_key(endpoint));
        self.call
            .addresses
            .retain(|endpoint, _| all.contains_key(endpoint));
        for (endpoint, activity) in &all {
            if matches!(endpoint, MediaEndpoint::Line(_)) {
                self.check_address(*endpoint, activity, now).await;
            }
            self.check_endpoint(*endpoint, &all, now).await;
        }

        if locked(&self.engine.inactivity_checked_calls).contains(&self.key) {
            self.check_server(&all).await;
            return now + RECHECK_INTERVAL;
        }
        let next_queries = self.call.timers.values().map(SilenceTimer::next_query);
        next_queries.min().unwrap_or(now + PROBE_AFTER)
    }

    /// Lets the engine follow an endpoint whose media has moved to another address.
    async fn check_address(&mut self, endpoint: MediaEndpoint, activity: &Activity, now: Instant) {
        let watch = self.call.addresses.entry(endpoint);
        let watch = watch.or_insert_with(|| AddressWatch::new(activity.counts, now));
        if !watch.has_moved(activity.counts, now) {
            return;
        }

        let key = self.key;
        let command = self
            .engine
            .request_uncached(key, relearn_command(&activity.tag));
        if let Ok(Ok(_)) = timeout(QUERY_TIMEOUT, command).await {
            tracing::info!(%key, "an endpoint's media comes from another address; the engine learns it again");
        }
    }

    async fn check_endpoint(
        &mut self,
        endpoint: MediaEndpoint,
        all: &BTreeMap<MediaEndpoint, Activity>,
        now: Instant,
    ) {
        let activity = &all[&endpoint];
        let known = self.call.timers.get(&endpoint).copied();
        // The first query may come long after the endpoint's last packet, but not before that of
        // any other endpoint.
        let mut timer = known.unwrap_or_else(|| {
            let latest_s = all.values().map(|other| other.last_packet_s).max();
            let lag = Duration::from_secs(latest_s.unwrap_or(0) - activity.last_packet_s);
            let since = now.checked_sub(lag.min(PROBE_AFTER - RECHECK_INTERVAL));
            SilenceTimer::new(activity.last_packet_s, since.unwrap_or(now), now)
        });

        if let Some(step) = timer.update(activity, now) {
            let result = self.signal(&Inactivity { endpoint, step }.body()).await;
            timer.on_signalled(&result);
            // An endpoint that has responded may resume at any moment, and silence would disturb
            // its first words.
            if result.is_ok() && step == InactivityStep::Continue {
                self.play_filler(endpoint, all).await;
            }
        }
        self.call.timers.insert(endpoint, timer);
    }

    /// Sends silence in place of the endpoint's audio, so that no media timeout ends its partner's
    /// leg.
    async fn play_filler(&self, endpoint: MediaEndpoint, all: &BTreeMap<MediaEndpoint, Activity>) {
        let tag_of = |other| all.get(&other).map(|activity| activity.tag.clone());
        let tag = match endpoint {
            // It takes the path of the endpoint's own audio, and so replaces no prompt.
            MediaEndpoint::Line(line) => Some(inner_tag(line)),
            MediaEndpoint::Caller => tag_of(MediaEndpoint::Callee),
            MediaEndpoint::Callee => tag_of(MediaEndpoint::Caller),
        };

        // An engine rejects this for a tag on hold, and for a codec that it cannot encode.
        if let Some(tag) = tag
            && let Err(error) = play_silence(&self.engine, self.key, &tag, FILLER_DURATION).await
        {
            tracing::debug!(key = %self.key, %error, "cannot play silence for an endpoint");
        }
    }

    /// Signals the call if its caller has continued without the callee's server. Each silence is
    /// signalled once, so a call on hold causes one probe of the server.
    async fn check_server(&mut self, all: &BTreeMap<MediaEndpoint, Activity>) {
        let last_rtp_s = |endpoint| all.get(&endpoint).map(|activity| activity.last_rtp_s);
        let stop_s = last_rtp_s(MediaEndpoint::Callee).filter(|callee_s| {
            last_rtp_s(MediaEndpoint::Caller) >= Some(callee_s + SERVER_SILENCE_S)
        });

        if stop_s.is_some()
            && stop_s != self.call.signalled_server_stop_s
            && self.signal(Signal::MEDIA_STOPPED).await.is_ok()
        {
            self.call.signalled_server_stop_s = stop_s;
        }
    }

    /// Signals the call if this member owns it and reaches a majority.
    async fn signal(&self, body: &[u8]) -> Result<(), SignalError> {
        let body = [Signal::WITH_MAJORITY, body].concat();
        match role_for(&self.node, self.key).await {
            CallRole::Owner => self.node.signal(self.key, body).await,
            CallRole::Replica | CallRole::Absent => Err(SignalError::NoCall),
            CallRole::Unknown => Err(SignalError::Unresponsive),
        }
    }
}

/// A call's state between two checks.
struct Scheduled {
    call: WatchedCall,
    /// `None` while a check is running.
    due: Option<Instant>,
}

/// Adds the calls that this member has begun to track on the engine, and drops the others.
fn follow_tracked_calls(engine: &Engine, calls: &mut BTreeMap<CallId, Scheduled>, now: Instant) {
    let mut redialable = locked(&engine.inactivity_checked_calls);
    let tracked = locked(&engine.tracked_calls);
    redialable.retain(|key| tracked.contains(key));
    calls.retain(|key, _| tracked.contains(key));

    for key in tracked.iter() {
        let scheduled = calls.entry(*key).or_insert_with(|| Scheduled {
            call: WatchedCall::default(),
            due: Some(now),
        });
        if redialable.contains(key) {
            scheduled.due = scheduled.due.map(|due| due.min(now + RECHECK_INTERVAL));
        }
    }
}

/// Adds the task of an engine to `tasks`.
pub fn watch(engine: &Arc<Engine>, node: &Node, tasks: &mut JoinSet<()>) {
    tasks.spawn_boxed(monitor(engine.clone(), node.clone()));
}

/// Checks each of this member's calls on the engine when that is due, the longest overdue first.
async fn monitor(engine: Arc<Engine>, node: Node) {
    let mut calls: BTreeMap<CallId, Scheduled> = BTreeMap::new();
    let mut checks: JoinSet<(Check, Instant)> = JoinSet::new();
    let mut followed_at = Instant::now();

    loop {
        let is_idle = calls.is_empty();
        sleep(if is_idle {
            RECHECK_INTERVAL
        } else {
            ROUND_INTERVAL
        })
        .await;

        while let Some(result) = checks.try_join_next() {
            if let Ok((Check { key, call, .. }, due)) = result
                && let Some(scheduled) = calls.get_mut(&key)
            {
                *scheduled = Scheduled {
                    call,
                    due: Some(due),
                };
            }
        }

        let now = Instant::now();
        if now - followed_at >= RECHECK_INTERVAL {
            followed_at = now;
            follow_tracked_calls(&engine, &mut calls, now);
        }

        let is_due = |scheduled: &Scheduled| scheduled.due.is_some_and(|due| due <= now);
        let mut due = Vec::from_iter(calls.iter_mut().filter(|(_, scheduled)| is_due(scheduled)));
        due.dyn_sort_by_key(|(_, scheduled)| scheduled.due);
        for (key, scheduled) in due.into_iter().take(CHECKS_MAX - checks.len()) {
            scheduled.due = None;
            let mut check = Check {
                engine: engine.clone(),
                node: node.clone(),
                key: *key,
                call: std::mem::take(&mut scheduled.call),
            };
            checks.spawn_boxed(async move {
                let due = check.run().await;
                (check, due)
            });
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Queries an endpoint whenever that is due, for a minute. `last_packet_s` gives the engine's
    /// report at each second. Returns the number of queries and the second of the first probe.
    fn observe(last_packet_s: impl Fn(u64) -> u64) -> (usize, Option<u64>) {
        let start = Instant::now();
        let mut timer = SilenceTimer::new(last_packet_s(0), start, start);
        let mut queries = 0;
        loop {
            let now = timer.next_query();
            let second = (now - start).as_secs();
            if second > 60 {
                return (queries, None);
            }

            queries += 1;
            let activity = Activity {
                tag: String::new(),
                last_rtp_s: 0,
                last_packet_s: last_packet_s(second),
                has_sent: true,
                counts: PacketCounts::default(),
            };
            if timer.update(&activity, now).is_some() {
                return (queries, Some(second));
            }
        }
    }

    #[test]
    fn endpoint_is_probed_ten_seconds_after_its_last_packet() {
        for stop in 0..40 {
            let (_, probe) = observe(|second| 5_000 + second.min(stop));
            assert_eq!(probe, Some(stop + 10));
        }
    }

    #[test]
    fn signal_that_does_not_reach_the_call_is_repeated() {
        let start = Instant::now();
        let mut timer = SilenceTimer::new(0, start, start + PROBE_AFTER);
        let activity = Activity {
            tag: String::new(),
            last_rtp_s: 0,
            last_packet_s: 0,
            has_sent: true,
            counts: PacketCounts::default(),
        };

        for step in [InactivityStep::Probe, InactivityStep::Continue] {
            for result in [Err(SignalError::NoOwner), Ok(())] {
                assert_eq!(timer.update(&activity, timer.next_query()), Some(step));
                timer.on_signalled(&result);
            }
        }
        assert_eq!(timer.queried_at, start + PROBE_AFTER + RECHECK_INTERVAL * 4);

        timer.on_signalled(&Err(SignalError::Ended));
        assert!(!timer.is_probing);
    }

    #[test]
    fn endpoint_with_media_is_queried_rarely_and_never_probed() {
        assert_eq!(observe(|second| 5_000 + second), (6, None));
    }

    #[test]
    fn step_of_the_engines_clock_causes_no_probe() {
        for later in [1_000, 9_000] {
            let (_, probe) = observe(|second| second + if second < 20 { 5_000 } else { later });
            assert_eq!(probe, None);
        }
    }
}
