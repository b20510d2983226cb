//! Reads the counters of a call's endpoints from an engine, for the call's audio quality.
//!
//! The engine lists the RTCP reports of an endpoint under that endpoint's own SSRC, so they
//! describe the audio that it receives. rtpengine 12 lists SSRCs for each stream, and later
//! versions for each media section. rtpengine 10 names only the current one.

use std::ops::Range;
use std::sync::Arc;
use std::time::{Duration, Instant};

use callring_proto::app::inactivity::MediaEndpoint;
use callring_proto::base::ids::CallId;
use callring_runtime::quality::{
    AudioChange, QualityLedger, ReceiverReports, Sample, SequenceState,
};
use callring_runtime::util::locked;
use serde_json::{Value, json};
use tokio::time::timeout;

use super::dtmf::UA_TAG;
use super::{Engine, EngineId, Engines, MediaError};

/// The longest time for which a sample delays the deletion of an endpoint.
const QUERY_TIMEOUT: Duration = Duration::from_millis(500);
/// The longest usual interval of RTCP. The engine lists only some reports of a long call, so the
/// latest of those may be older than the latest that it has counted.
const REPORT_LAG_MAX_S: u64 = 7;
/// The longest pause of a source that counts as sending.
const PAUSE_MAX_S: u64 = 2;
/// The cumulative loss has 24 bits with a sign. Duplicated packets make it negative.
const CUMULATIVE_LOSS_SIGN: u64 = 1 << 23;
const DEFAULT_PACKET_TIME: Duration = Duration::from_millis(20);
const RTP_HEADER_BYTES: u64 = 12;
/// The payload of 10 ms at 64 kbit/s.
const BYTES_PER_10_MS: u64 = 80;

/// Returns the endpoint that has this tag, unless the tag is one of callring's own.
pub(crate) fn endpoint_of(tag: &str) -> Option<MediaEndpoint> {
    match tag.split_once('-') {
        Some(("caller", _)) => Some(MediaEndpoint::Caller),
        Some(("callee", _)) => Some(MediaEndpoint::Callee),
        _ => tag
            .strip_prefix(UA_TAG)?
            .parse()
            .ok()
            .map(MediaEndpoint::Line),
    }
}

/// Reads the response to a query.
fn read_samples(engine: EngineId, response: &Value) -> Vec<Sample> {
    let tags = response["tags"].as_object().into_iter().flatten();
    let now_s = latest_packet_s(response);

    tags.filter_map(|(tag, state)| {
        let stream = format!(
            "{engine} {} {tag} {}",
            response["created"], state["created"]
        );
        let mut medias = state["medias"].as_array()?.iter();
        let audio = medias.find(|media| media["type"] == "audio")?;
        let created_s = state["created"].as_u64().unwrap_or(0);
        let times_s = created_s..now_s;
        read_sample(endpoint_of(tag)?, stream, times_s, audio, &response["SSRC"])
    })
    .collect()
}

fn list(value: &Value) -> &[Value] {
    value.as_array().map_or(&[], Vec::as_slice)
}

/// Returns the engine's time of the latest RTP or RTCP packet of a media section.
fn last_packet_s(media: &Value) -> u64 {
    let streams = list(&media["streams"]).iter();
    let times = streams.filter_map(|stream| stream["last packet"].as_u64());
    times.max().unwrap_or(0)
}

/// Returns the engine's time of the call's latest packet. A response does not have its clock.
fn latest_packet_s(response: &Value) -> u64 {
    let tags = response["tags"].as_object().into_iter().flatten();
    let medias = tags.flat_map(|(_, state)| list(&state["medias"]));
    medias.map(last_packet_s).max().unwrap_or(0)
}

/// Returns `None` for an endpoint that has not sent its SDP. `times_s` reaches from the creation of
/// its tag to the call's latest packet.
fn read_sample(
    endpoint: MediaEndpoint,
    stream: String,
    times_s: Range<u64>,
    media: &Value,
    by_ssrc: &Value,
) -> Option<Sample> {
    let rtp = &media["streams"][0];
    let packets_in = rtp["stats"]["packets"].as_u64()?;
    if packets_in == 0 && rtp["advertised endpoint"]["port"].as_u64().unwrap_or(0) == 0 {
        return None;
    }

    // The source that has sent last is listed first.
    let source = rtp.get("ingress SSRCs").unwrap_or(&media["ingress SSRCs"]);
    let source = &source[0];
    let ssrc = source["SSRC"].as_u64().or(rtp["SSRC"].as_u64());
    let reports = ssrc.and_then(|ssrc| read_reports(&by_ssrc[ssrc.to_string()], times_s.end));

    let codec = media["codec"].as_str();
    let has_flag = |name: &str| list(&media["flags"]).iter().any(|flag| flag == name);
    let last_s = last_packet_s(media);
    Some(Sample {
        endpoint,
        stream,
        // The engine rounds its times down to seconds.
        age: Duration::from_secs(last_s.saturating_sub(times_s.start) + 1),
        silence: Duration::from_secs(times_s.end.saturating_sub(last_s)),
        codec: codec.map(str::to_owned),
        packet_time: packet_time(codec, &rtp["stats"]).unwrap_or(DEFAULT_PACKET_TIME),
        is_two_way: has_flag("send") && has_flag("recv"),
        packets_in,
        packets_out: rtp["stats_out"]["packets"].as_u64(),
        sequence: read_sequence(source),
        reports,
    })
}

fn read_sequence(source: &Value) -> Option<SequenceState> {
    Some(SequenceState {
        ssrc: source["SSRC"].as_u64()?,
        number: source["last RTP seq"].as_u64()? as u16,
        packets: source["packets"].as_u64()?,
    })
}

fn read_reports(source: &Value, now_s: u64) -> Option<ReceiverReports> {
    let mean = &source["average MOS"];
    let latest = list(&source["MOS progression"]["entries"]).last();
    let reported_s = latest.and_then(|report| report["reported at"].as_u64());
    let lag_s = reported_s.map_or(0, |at_s| now_s.saturating_sub(at_s));
    let cumulative_loss = source["cumulative loss"].as_u64()?;

    Some(ReceiverReports {
        count: mean["samples"].as_u64().filter(|count| *count > 0)?,
        loss_percent: mean["packet loss"].as_u64()?,
        cumulative_loss: match cumulative_loss {
            CUMULATIVE_LOSS_SIGN.. => 0,
            lost => lost,
        },
        lag: Duration::from_secs(lag_s.min(REPORT_LAG_MAX_S)),
        jitter_ms: mean["jitter"].as_u64()?,
        round_trip_us: mean["round-trip time leg"].as_u64().filter(|us| *us > 0),
    })
}

/// Derives the packet time from the mean size of the packets, if the codec has 64 kbit/s.
fn packet_time(codec: Option<&str>, counters: &Value) -> Option<Duration> {
    let (name, _) = codec?.split_once('/')?;
    let size = counters["bytes"].as_u64()?;
    let size = size.checked_div(counters["packets"].as_u64()?)?;
    let tens_of_ms = (size.checked_sub(RTP_HEADER_BYTES)? + BYTES_PER_10_MS / 2) / BYTES_PER_10_MS;

    let is_known = matches!(name, "PCMU" | "PCMA" | "G722") && tens_of_ms > 0;
    is_known.then(|| Duration::from_millis(10 * tens_of_ms))
}

impl Engine {
    /// Adds the counters in the response to a query to the call's quality.
    pub(crate) fn record_quality(&self, key: CallId, response: &Value) {
        if let Some(ledger) = self.quality.get() {
            ledger.add(key, read_samples(self.id(), response), Instant::now());
        }
    }

    /// Reports a change of the call's audio for its quality.
    pub(crate) fn on_audio_change(&self, key: CallId, change: AudioChange) {
        if let Some(ledger) = self.quality.get() {
            ledger.on_change(key, change);
        }
    }

    /// Queries whether RTP from this tag is among the call's latest packets.
    pub(crate) async fn is_sending(&self, key: CallId, tag: &str) -> Result<bool, MediaError> {
        let query = json!({"command": "query"});
        let response = self.request_uncached(key, query).await?;
        let rtp = &response["tags"][tag]["medias"][0]["streams"][0];
        let last_s = rtp["last packet"].as_u64().unwrap_or(0);
        Ok(last_s + PAUSE_MAX_S >= latest_packet_s(&response))
    }

    /// Queries the counters of a call that this member has on the engine. After a failure, the
    /// call's quality stays that of the previous sample.
    pub(crate) async fn sample_quality(&self, key: CallId) {
        if self.quality.get().is_none() || !locked(&self.tracked_calls).contains(&key) {
            return;
        }

        let query = self.request_uncached(key, json!({"command": "query"}));
        if let Ok(Ok(response)) = timeout(QUERY_TIMEOUT, query).await {
            self.record_quality(key, &response);
        }
    }
}

impl Engines {
    /// Makes the engines report their samples to `ledger`.
    pub(crate) fn report_quality_to(&self, ledger: &QualityLedger) {
        self.0.quality.get_or_init(|| ledger.clone());

        let engines = Arc::downgrade(&self.0);
        ledger.connect(move |key| {
            let has_call = |engine: &Arc<Engine>| {
                engine.is_up() && locked(&engine.tracked_calls).contains(&key)
            };
            engines
                .upgrade()
                .is_some_and(|list| list.iter().any(has_call))
        });
    }

    /// Brings the audio quality of one of this member's calls up to date.
    pub async fn sample_quality(&self, key: CallId) {
        for engine in self.monitored() {
            engine.sample_quality(key).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the sample of a response with these further fields in the stream and the media.
    fn sample(in_stream: Value, in_media: Value) -> Sample {
        let extend = |mut object: Value, more: Value| {
            let fields = more.as_object().unwrap().clone();
            object.as_object_mut().unwrap().extend(fields);
            object
        };
        let stream = json!({"stats": {"packets": 160, "bytes": 160 * 252}});
        let media = json!({
            "type": "audio", "codec": "PCMA/8000", "flags": ["send", "recv"],
            "streams": [extend(stream, in_stream)],
        });
        let mean = json!({
            "round-trip time": 100_090, "round-trip time leg": 30_064, "jitter": 5,
            "packet loss": 9, "samples": 2,
        });
        let unanswered = json!({"type": "audio", "streams": [{"stats": {"packets": 0}}]});
        let response = json!({
            "SSRC": {"111": {"average MOS": mean, "cumulative loss": 14}},
            "tags": {
                "caller-1": {"medias": [extend(media.clone(), in_media)]},
                "callee-1": {"medias": [unanswered]},
                "inner1": {"medias": [media]},
            },
        });

        let [sample] = read_samples(1, &response).try_into().unwrap();
        sample
    }

    #[test]
    fn response_of_each_version_is_read() {
        let old = sample(json!({"SSRC": 111}), json!({}));
        assert_eq!(old.packet_time, Duration::from_millis(30));
        assert_eq!((old.sequence, old.packets_out), (None, None));
        assert_eq!(old.reports.unwrap().round_trip_us, Some(30_064));

        let sources = json!({"ingress SSRCs": [
            {"SSRC": 111, "packets": 160, "last RTP seq": 65_536 + 1_199},
        ]});
        for new in [
            sample(sources.clone(), json!({})),
            sample(json!({}), sources),
        ] {
            assert_eq!(new.sequence.unwrap().number, 1_199);
            assert_eq!(new.reports, old.reports);
        }
    }
}
