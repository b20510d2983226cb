//! Keeps the samples of a node's calls until their CDRs and events have been delivered.

use std::collections::{BTreeMap, BTreeSet, HashMap, VecDeque};
use std::fmt;
use std::sync::{Arc, Mutex, OnceLock};
use std::time::{Duration, Instant};

use callring_proto::app::inactivity::MediaEndpoint;
use callring_proto::base::ids::CallId;

use super::peers::{PeerLoss, PeerQuality, Peers};
use super::report::LegQuality;
use super::sample::{Sample, StreamTally};
use super::score::{LegTotals, score};
use crate::util::locked;

/// The streams, and the names of legs, that are kept for one call. Further ones are ignored.
const STREAMS_MAX: usize = 64;
/// The changes that are kept for one call. Further ones are ignored.
const CHANGES_MAX: usize = 1_024;
/// The ended calls that are kept for the retries of their CDRs. The oldest makes room.
const ENDED_MAX: usize = 10_000;
/// A call is dropped after this time without a sample, as when it has another owner.
const KEPT_FOR: Duration = Duration::from_hours(1);
const SWEEP_INTERVAL: Duration = Duration::from_mins(1);
/// The longest wait for the last sample of an ended call, and the interval of its checks.
const LAST_SAMPLE_TIMEOUT: Duration = Duration::from_secs(1);
const LAST_SAMPLE_POLL: Duration = Duration::from_millis(5);

type IsOnEngine = dyn Fn(CallId) -> bool + Send + Sync;

/// The audio quality of a node's calls. Clones share it.
#[derive(Clone, Default)]
pub struct QualityLedger(Arc<Shared>);

#[derive(Default)]
struct Shared {
    state: Mutex<State>,
    is_on_engine: OnceLock<Box<IsOnEngine>>,
}

#[derive(Default)]
struct State {
    calls: HashMap<CallId, Call>,
    /// The calls in `calls` that have ended, oldest first.
    ended: VecDeque<CallId>,
    swept_at: Option<Instant>,
    peers: Peers,
}

struct Call {
    /// In the order of their first samples.
    streams: Vec<StreamTally>,
    /// The name and the peer of each leg of an application.
    names: BTreeMap<MediaEndpoint, (String, Option<String>)>,
    /// The pairs of endpoints whose bridge has ended.
    separated: BTreeSet<[MediaEndpoint; 2]>,
    /// The endpoints from which some of a partner's packets were withheld. They report the gap in
    /// the sequence numbers as loss, so only their earlier reports count.
    interrupted: BTreeSet<MediaEndpoint>,
    /// The endpoints that have left. An engine may list them until the call's end.
    removed: BTreeSet<MediaEndpoint>,
    updated_at: Instant,
}

/// A change of a call's audio that its counters do not show.
#[derive(Clone, Copy, Debug)]
pub enum AudioChange {
    Bridged([MediaEndpoint; 2]),
    Separated([MediaEndpoint; 2]),
    /// The endpoint stays bridged, but is sent nothing, because it has put the call on hold.
    Withheld(MediaEndpoint),
    Removed(MediaEndpoint),
}

/// What a report needs to know of a call's signalling.
#[derive(Clone, Copy, Debug, Default)]
pub struct CallFacts<'a> {
    pub is_answered: bool,
    /// The peers of a relayed call.
    pub caller_peer: Option<&'a str>,
    pub callee_peer: Option<&'a str>,
}

impl Call {
    fn report(&self, facts: CallFacts<'_>) -> Vec<LegQuality> {
        let mut by_endpoint = BTreeMap::<_, LegTotals>::new();
        for stream in &self.streams {
            let totals = by_endpoint.entry(stream.latest.endpoint).or_default();
            totals.add(stream);
        }

        let named = |(endpoint, mut leg): (MediaEndpoint, LegTotals)| {
            let relayed = |name: &str, peer: Option<&str>| (name.to_owned(), peer.map(Into::into));
            (leg.name, leg.peer) = match (endpoint, self.names.get(&endpoint)) {
                (_, Some(name_and_peer)) => name_and_peer.clone(),
                (MediaEndpoint::Caller, _) => relayed("caller", facts.caller_peer),
                (MediaEndpoint::Callee, _) => relayed("callee", facts.callee_peer),
                // The line of a target that has not answered has no name.
                (MediaEndpoint::Line(_), None) => return None,
            };
            Some(leg)
        };
        let legs = Vec::from_iter(by_endpoint.into_iter().filter_map(named));
        let has_audio = facts.is_answered || legs.iter().any(|leg| leg.packets_in > 0);
        match has_audio {
            true => score(&legs, facts.is_answered),
            false => Vec::new(),
        }
    }
}

impl State {
    fn call(&mut self, key: CallId, now: Instant) -> &mut Call {
        if self.swept_at.is_none_or(|at| now > at + SWEEP_INTERVAL) {
            self.swept_at = Some(now);
            self.calls
                .retain(|_, call| now < call.updated_at + KEPT_FOR);
        }

        let call = self.calls.entry(key).or_insert_with(|| Call {
            streams: Vec::new(),
            names: BTreeMap::new(),
            separated: BTreeSet::new(),
            interrupted: BTreeSet::new(),
            removed: BTreeSet::new(),
            updated_at: now,
        });
        call.updated_at = now;
        call
    }
}

impl QualityLedger {
    /// Sets the function that returns whether a call is still to be sampled before its deletion
    /// from an engine.
    pub fn connect(&self, is_on_engine: impl Fn(CallId) -> bool + Send + Sync + 'static) {
        self.0.is_on_engine.get_or_init(|| Box::new(is_on_engine));
    }

    /// Returns whether a further sample of the call is expected.
    pub fn is_on_engine(&self, key: CallId) -> bool {
        self.0.is_on_engine.get().is_some_and(|check| check(key))
    }

    /// Waits briefly for the last samples of calls that have ended.
    pub async fn await_last_samples(&self, keys: &[CallId]) {
        let deadline = tokio::time::Instant::now() + LAST_SAMPLE_TIMEOUT;
        for key in keys {
            while self.is_on_engine(*key) && tokio::time::Instant::now() < deadline {
                tokio::time::sleep(LAST_SAMPLE_POLL).await;
            }
        }
    }

    /// Adds the samples of one query, which was answered at `now`.
    pub fn add(&self, key: CallId, mut samples: Vec<Sample>, now: Instant) {
        if samples.is_empty() {
            return;
        }

        let mut state = locked(&self.0.state);
        let call = state.call(key, now);
        samples.retain(|sample| !call.removed.contains(&sample.endpoint));
        for sample in &mut samples {
            if call.interrupted.contains(&sample.endpoint) {
                sample.reports = None;
            }
        }

        let streams = &mut call.streams;
        let index_of = |streams: &[StreamTally], sample: &Sample| {
            let mut known = streams.iter();
            known.position(|known| known.latest.stream == sample.stream)
        };

        let starting = samples.iter().filter(|sample| {
            index_of(streams, sample).is_none_or(|index| !streams[index].has_started())
        });
        let first_audio = starting.map(Sample::audio_time).max().unwrap_or_default();

        for sample in samples {
            if index_of(streams, &sample).is_none() && streams.len() < STREAMS_MAX {
                streams.push(StreamTally::new(&sample, now));
            }
            if let Some(index) = index_of(streams, &sample) {
                streams[index].update(sample, first_audio, now);
            }
        }
    }

    /// Takes a change into account in the call's later samples.
    pub fn on_change(&self, key: CallId, change: AudioChange) {
        let mut state = locked(&self.0.state);
        let call = state.call(key, Instant::now());
        if call.separated.len() + call.interrupted.len() + call.removed.len() >= CHANGES_MAX {
            return;
        }

        match change {
            AudioChange::Bridged(pair) if call.separated.contains(&pair) => {
                call.interrupted.extend(pair);
            }
            AudioChange::Bridged(_) => {}
            AudioChange::Separated(pair) => _ = call.separated.insert(pair),
            AudioChange::Withheld(endpoint) => _ = call.interrupted.insert(endpoint),
            AudioChange::Removed(endpoint) => _ = call.removed.insert(endpoint),
        }
    }

    /// Sets the name and the peer under which an endpoint is reported.
    pub fn name(&self, key: CallId, endpoint: MediaEndpoint, name: String, peer: Option<String>) {
        let mut state = locked(&self.0.state);
        let names = &mut state.call(key, Instant::now()).names;
        if names.len() < STREAMS_MAX {
            names.insert(endpoint, (name, peer));
        }
    }

    /// Returns the quality of each leg so far. It is empty if no audio has passed an engine.
    pub fn report(&self, key: CallId, facts: CallFacts<'_>) -> Vec<LegQuality> {
        let state = locked(&self.0.state);
        let call = state.calls.get(&key);
        call.map_or_else(Vec::new, |call| call.report(facts))
    }

    /// Like [`Self::report`], for a call that has ended. Its legs are counted towards their peers.
    pub fn finish(&self, key: CallId, facts: CallFacts<'_>) -> Vec<LegQuality> {
        let state = &mut *locked(&self.0.state);
        let Some(call) = state.calls.get(&key) else {
            return Vec::new();
        };

        let legs = call.report(facts);
        for leg in &legs {
            state.peers.add(leg, Instant::now());
        }

        state.ended.push_back(key);
        if state.ended.len() > ENDED_MAX
            && let Some(oldest) = state.ended.pop_front()
        {
            state.calls.remove(&oldest);
        }
        legs
    }

    /// Returns the quality of the ended legs by peer and direction.
    pub fn by_peer(&self) -> BTreeMap<(String, &'static str), PeerQuality> {
        locked(&self.0.state).peers.0.clone()
    }

    /// Returns the loss on the legs of each peer that have ended recently.
    pub fn recent_loss(&self) -> Vec<PeerLoss> {
        locked(&self.0.state).peers.recent_loss(Instant::now())
    }
}

impl fmt::Debug for QualityLedger {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("QualityLedger")
    }
}

#[cfg(test)]
mod tests {
    use super::super::{ReceiverReports, SequenceState, Tenths};
    use super::*;

    const KEY: CallId = CallId {
        position: 1,
        nonce: 99,
    };
    const FACTS: CallFacts<'_> = CallFacts {
        is_answered: true,
        caller_peer: Some("carrier"),
        callee_peer: None,
    };

    /// How an endpoint behaves in a test.
    #[derive(Clone, Copy)]
    struct Endpoint {
        /// The packets per second that it sends.
        sends: u64,
        /// How many of them are lost by a given second.
        lost: fn(u64) -> u64,
        /// The cumulative loss in its receiver reports, if it sends any.
        reports: Option<fn(u64) -> u64>,
    }

    const HEALTHY: Endpoint = Endpoint {
        sends: 50,
        lost: |_| 0,
        reports: Some(|_| 0),
    };
    const LOSES_SENT: Endpoint = Endpoint {
        lost: |second| 10 * second,
        ..HEALTHY
    };
    const REPORTS_LOSS: Endpoint = Endpoint {
        reports: Some(|second| 10 * second),
        ..HEALTHY
    };

    /// Samples a caller and a callee at these seconds. The engine `old` has no sequence numbers.
    fn sample(ledger: &QualityLedger, engine: &str, pair: [Endpoint; 2], seconds: &[u64]) {
        let start = Instant::now();
        for &second in seconds {
            let sample = |(endpoint, plan): (MediaEndpoint, Endpoint)| {
                let arrived = |second| plan.sends * second - (plan.lost)(second);
                let mut earlier = (0..second).rev();
                let last_s = earlier.find(|at| arrived(*at) < arrived(second));
                let last_s = last_s.map_or(0, |at| at + 1);
                Sample {
                    endpoint,
                    stream: format!("{engine} {endpoint:?}"),
                    age: Duration::from_secs(last_s),
                    silence: Duration::from_secs(second - last_s),
                    codec: Some("PCMU/8000".into()),
                    packet_time: Duration::from_millis(20),
                    is_two_way: true,
                    packets_in: arrived(second),
                    packets_out: None,
                    sequence: (engine != "old").then_some(SequenceState {
                        ssrc: 7,
                        number: (65_400 + plan.sends * last_s) as u16,
                        packets: arrived(second),
                    }),
                    reports: plan.reports.map(|lost| ReceiverReports {
                        count: 2,
                        loss_percent: if lost(second) > 0 { 30 } else { 0 },
                        cumulative_loss: lost(second),
                        lag: Duration::ZERO,
                        jitter_ms: 5,
                        round_trip_us: Some(30_000),
                    }),
                }
            };
            let endpoints = [MediaEndpoint::Caller, MediaEndpoint::Callee];
            let samples = endpoints.into_iter().zip(pair).map(sample).collect();
            ledger.add(KEY, samples, start + Duration::from_secs(second));
        }
    }

    /// Requires the same problems with both kinds of engine.
    #[track_caller]
    fn assert_problems(pair: [Endpoint; 2], seconds: &[u64], expected: &[&str]) {
        for engine in ["old", "new"] {
            let ledger = QualityLedger::default();
            sample(&ledger, engine, pair, seconds);
            let legs = ledger.report(KEY, FACTS).into_iter();
            let problems = Vec::from_iter(legs.flat_map(|leg| leg.problems));
            assert_eq!(problems, expected, "{engine}");
        }
    }

    const FROM_CALLER: &str = "20.0 % loss from caller (peer carrier) to the media engine";
    const TO_CALLEE: &str = "20.0 % loss from the media engine to callee";

    #[test]
    fn loss_is_attributed_to_its_leg_and_direction() {
        for seconds in [&[1, 10][..], &[10]] {
            assert_problems([HEALTHY; 2], seconds, &[]);
            assert_problems([LOSES_SENT, REPORTS_LOSS], seconds, &[FROM_CALLER]);
            assert_problems([HEALTHY, REPORTS_LOSS], seconds, &[TO_CALLEE]);
        }
    }

    #[test]
    fn outage_is_attributed_also_if_it_has_preceded_a_takeover() {
        let outage = |second: u64| 50 * (second.clamp(10, 30) - 10);
        let sender = Endpoint {
            lost: outage,
            ..HEALTHY
        };
        let receiver = Endpoint {
            reports: Some(outage),
            ..HEALTHY
        };
        for seconds in [&[1, 9, 18, 27, 36, 100][..], &[40, 100]] {
            assert_problems([sender, receiver], seconds, &[FROM_CALLER]);
            assert_problems([HEALTHY, receiver], seconds, &[TO_CALLEE]);
        }
    }

    #[test]
    fn silence_suppression_is_not_loss() {
        let pausing = Endpoint {
            sends: 30,
            ..HEALTHY
        };
        assert_problems([pausing, HEALTHY], &[1, 10], &[]);
    }

    #[test]
    fn audio_that_stops_is_one_way_and_has_the_lowest_score() {
        let stopping = Endpoint {
            lost: |second| 50 * second.saturating_sub(12),
            ..HEALTHY
        };
        let problem = "one-way audio: no audio from caller (peer carrier) has reached the media \
                       engine in the last 21 s";
        assert_problems([stopping, HEALTHY], &[1, 10, 33], &[problem]);

        let ledger = QualityLedger::default();
        sample(&ledger, "old", [stopping, HEALTHY], &[1, 10, 33]);
        let legs = ledger.report(KEY, FACTS);
        assert_eq!(LegQuality::lowest_mos(&legs), Some(Tenths(10)));
    }

    /// Returns the problems of a call with these changes between its second and third sample.
    fn problems_after(changes: &[AudioChange], pair: [Endpoint; 2]) -> Vec<String> {
        let ledger = QualityLedger::default();
        sample(&ledger, "old", pair, &[1, 10]);
        for change in changes {
            ledger.on_change(KEY, *change);
        }
        sample(&ledger, "old", pair, &[40]);
        let legs = ledger.report(KEY, FACTS).into_iter();
        legs.flat_map(|leg| leg.problems).collect()
    }

    #[test]
    fn endpoint_that_has_left_has_no_one_way_audio() {
        let leaving = Endpoint {
            lost: |second| 50 * second.saturating_sub(10),
            ..HEALTHY
        };
        let removed = AudioChange::Removed(MediaEndpoint::Callee);
        assert_eq!(problems_after(&[], [HEALTHY, leaving]).len(), 1);
        assert!(problems_after(&[removed], [HEALTHY, leaving]).is_empty());
    }

    #[test]
    fn packets_that_were_withheld_on_hold_are_not_loss() {
        use AudioChange::{Bridged, Separated, Withheld};

        let held = Endpoint {
            reports: Some(|second| 25 * second.saturating_sub(10)),
            ..HEALTHY
        };
        let pair = [MediaEndpoint::Caller, MediaEndpoint::Callee];
        let former = [MediaEndpoint::Line(7), MediaEndpoint::Callee];
        let count = |changes: &[AudioChange]| problems_after(changes, [HEALTHY, held]).len();
        assert_eq!(count(&[Separated(pair), Bridged(pair)]), 0);
        assert_eq!(count(&[Withheld(MediaEndpoint::Callee)]), 0);
        assert_eq!(count(&[Separated(former), Bridged(pair)]), 1);
    }

    #[test]
    fn silent_endpoint_has_one_way_audio_once_the_call_is_answered() {
        let silent = Endpoint {
            sends: 0,
            reports: None,
            ..HEALTHY
        };
        let ledger = QualityLedger::default();
        sample(&ledger, "old", [HEALTHY, silent], &[1, 10]);

        let one_way =
            |facts| Vec::from_iter(ledger.report(KEY, facts).iter().map(|leg| leg.one_way));
        assert_eq!(one_way(FACTS), [false, true]);
        assert_eq!(one_way(CallFacts::default()), [false, false]);
    }

    #[test]
    fn unanswered_call_without_audio_has_no_quality() {
        let ledger = QualityLedger::default();
        sample(&ledger, "old", [HEALTHY; 2], &[0]);
        assert_eq!(ledger.report(KEY, CallFacts::default()), []);
    }

    #[test]
    fn unknown_figures_are_absent() {
        let without_rtcp = Endpoint {
            reports: None,
            ..HEALTHY
        };
        let ledger = QualityLedger::default();
        sample(&ledger, "old", [without_rtcp; 2], &[1, 10]);

        let callee = serde_json::json!({
            "leg": "callee", "codec": "PCMU/8000", "sent": {"packets": 500}, "received": {},
            "one_way": false, "problems": [],
        });
        assert_eq!(serde_json::json!(ledger.report(KEY, FACTS)[1]), callee);
    }

    #[test]
    fn figures_add_up_across_engines_and_count_towards_the_peer() {
        let ledger = QualityLedger::default();
        sample(&ledger, "first", [LOSES_SENT, REPORTS_LOSS], &[1, 10]);
        sample(&ledger, "second", [HEALTHY; 2], &[1, 10]);

        let legs = ledger.finish(KEY, FACTS);
        assert_eq!(legs[0].sent.packets, Some(900));
        assert_eq!(legs[0].sent.loss_percent, Some(Tenths(100)));
        assert_eq!(legs[1].received.loss_percent, Some(Tenths(0)));
        assert_eq!(LegQuality::lowest_mos(&legs), Some(Tenths(33)));

        let recent = ledger.recent_loss();
        let counts = recent.iter().map(|loss| (&*loss.direction, loss.lossy));
        assert_eq!(Vec::from_iter(counts), [("received", 0), ("sent", 1)]);
        assert_eq!(ledger.by_peer()[&("carrier".into(), "sent")].mos.sum, 33);
    }
}
