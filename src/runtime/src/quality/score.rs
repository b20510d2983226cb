//! Attributes a call's packet loss to the directions of its legs, and scores each direction.
//!
//! Gaps in an endpoint's sequence numbers are loss between it and the engine. An endpoint's RTCP
//! reports the loss over both legs, so the loss on the way to it is what remains of that.
//!
//! For a time without sequence numbers, an endpoint's loss is the part of its partner's report that
//! is also missing from its packet rate. rtpengine 10 reports none, and a call's new owner lacks
//! the earlier ones.

use std::time::Duration;

use super::report::{DirectionQuality, LOSSY, LegQuality, Tenths};
use super::sample::{Arrivals, ReceiverReports, StreamTally};

/// An endpoint that sends nothing has one-way audio once it was sent this many packets, or 5 s.
const ONE_WAY_PACKETS: u64 = 250;
/// An endpoint that stops sending has one-way audio after two intervals of RTCP.
const ONE_WAY_SILENCE: Duration = Duration::from_secs(10);
const MOS_MIN: f64 = 1.0;
/// The delay of packetisation and of a jitter buffer at its minimum.
const FIXED_DELAY_MS: f64 = 40.0;
/// The E-model's robustness of G.711 with packet loss concealment.
const LOSS_ROBUSTNESS: f64 = 25.1;

/// The sums over the streams of one leg.
#[derive(Debug, Default)]
pub(super) struct LegTotals {
    pub(super) name: String,
    pub(super) peer: Option<String>,
    codec: Option<String>,
    is_two_way: bool,
    pub(super) packets_in: u64,
    packets_out: Option<u64>,
    by_sequence: Arrivals,
    by_time: Arrivals,
    /// The time since its last packet, if it has sent any.
    silence: Option<Duration>,
    reports: Vec<ReceiverReports>,
    /// The packets for the endpoint that its reports cover, and the number of later ones.
    reported: Arrivals,
    unreported: u64,
}

impl LegTotals {
    /// Adds the leg's next stream.
    pub(super) fn add(&mut self, stream: &StreamTally) {
        let sample = &stream.latest;
        if sample.packets_in > 0 && sample.codec.is_some() {
            self.codec.clone_from(&sample.codec);
        }
        self.is_two_way = sample.is_two_way;
        self.packets_in += sample.packets_in;
        if let Some(packets) = sample.packets_out {
            *self.packets_out.get_or_insert(0) += packets;
        }
        self.by_sequence.add(stream.by_sequence);
        self.by_time.add(stream.by_time);
        if sample.packets_in > 0 {
            self.silence = Some(sample.silence.min(self.silence.unwrap_or(Duration::MAX)));
        }

        self.reports.extend(sample.reports);
        if let Some((reported, unreported)) = stream.reported() {
            self.reported.add(reported);
            self.unreported += unreported;
        }
    }

    /// Returns the mean of a figure over all receiver reports that have it.
    fn mean(&self, figure: fn(&ReceiverReports) -> Option<u64>) -> Option<f64> {
        let mut sum = 0.0;
        let mut count = 0.0;
        for reports in &self.reports {
            if let Some(value) = figure(reports) {
                sum += value as f64 * reports.count as f64;
                count += reports.count as f64;
            }
        }
        (count > 0.0).then(|| sum / count)
    }

    /// Returns the packets that the endpoint has missed, if its loss has continued since its latest
    /// report.
    fn extrapolated_loss(&self) -> Option<u64> {
        let due = self.reported.expected + self.unreported;
        (self.reported.missing() * due).checked_div(self.reported.expected)
    }
}

/// The loss between an endpoint and the engine.
#[derive(Clone, Copy)]
struct SentLoss {
    packets: u64,
    percent: f64,
}

/// Returns the quality of each leg. Only an answered call can have one-way audio.
pub(super) fn score(legs: &[LegTotals], is_answered: bool) -> Vec<LegQuality> {
    let others = |index| (0..legs.len()).filter(move |other| *other != index);
    let sent_losses = Vec::from_iter(legs.iter().enumerate().map(|(index, leg)| {
        let reports = others(index).filter_map(|other| legs[other].extrapolated_loss());
        sent_loss(leg, reports.max())
    }));

    let score_leg = |(index, leg): (usize, &LegTotals)| {
        let senders = others(index).filter(|other| legs[*other].packets_in > 0);
        let upstream_loss = senders.map(|other| Some(sent_losses[other]?.packets)).sum();
        let sent_loss = sent_losses[index].map(|loss| loss.percent);
        let mut quality = figures(leg, sent_loss, upstream_loss);

        let forwarded = others(index).map(|other| legs[other].packets_in).max();
        let packets_out = leg.packets_out.or(forwarded).unwrap_or(0);
        let is_silent = match leg.silence {
            Some(silence) => silence >= ONE_WAY_SILENCE,
            None => packets_out >= ONE_WAY_PACKETS,
        };
        if is_answered && leg.is_two_way && is_silent {
            quality.one_way = true;
            quality.sent.mos = Some(MOS_MIN.into());
        }

        quality.problems = problems(&quality, leg.silence);
        quality
    };
    legs.iter().enumerate().map(score_leg).collect()
}

/// `reported_by_partner` is the number of packets that the other endpoint has missed.
fn sent_loss(leg: &LegTotals, reported_by_partner: Option<u64>) -> Option<SentLoss> {
    let in_sequence = leg.by_sequence.missing();
    let Some(reported) = reported_by_partner.filter(|_| leg.packets_in > 0) else {
        return Some(SentLoss {
            packets: in_sequence,
            percent: leg.by_sequence.missing_percent()?,
        });
    };

    let unexplained = reported.saturating_sub(in_sequence);
    let packets = in_sequence + leg.by_time.missing().min(unexplained);
    Some(SentLoss {
        packets,
        percent: 100.0 * packets as f64 / (leg.packets_in + packets) as f64,
    })
}

/// `upstream_loss` counts the packets for this leg that were lost before they reached the engine.
fn figures(leg: &LegTotals, sent_loss: Option<f64>, upstream_loss: Option<u64>) -> LegQuality {
    let reported_loss = leg.reported.missing_percent();
    let lost = leg.reported.missing();
    let received_loss = match upstream_loss {
        None if lost > 0 => None,
        _ => Arrivals {
            expected: leg.reported.expected - upstream_loss.unwrap_or(0).min(lost),
            arrived: leg.reported.arrived,
        }
        .missing_percent(),
    };
    let jitter_ms = leg.mean(|reports| Some(reports.jitter_ms));
    let round_trip_ms = leg.mean(|reports| reports.round_trip_us).map(|us| us / 1e3);
    let network_delay_ms = round_trip_ms.unwrap_or(0.0) / 2.0;
    let buffer_delay_ms = 2.0 * jitter_ms.unwrap_or(0.0);

    LegQuality {
        leg: leg.name.clone(),
        peer: leg.peer.clone(),
        codec: leg.codec.clone(),
        round_trip_ms: round_trip_ms.map(|ms| ms.round() as u32),
        sent: DirectionQuality {
            packets: Some(leg.packets_in),
            loss_percent: sent_loss.map(Tenths::from),
            mos: sent_loss.map(|loss| mos(loss, network_delay_ms)),
            ..DirectionQuality::default()
        },
        received: DirectionQuality {
            packets: leg.packets_out,
            loss_percent: received_loss.map(Tenths::from),
            reported_loss_percent: reported_loss.map(Tenths::from),
            jitter_ms: jitter_ms.map(|ms| ms.round() as u32),
            mos: received_loss
                .or(reported_loss)
                .map(|loss| mos(loss, network_delay_ms + buffer_delay_ms)),
        },
        ..LegQuality::default()
    }
}

/// Estimates the mean opinion score with the E-model (ITU-T G.107), from loss and delay alone.
fn mos(loss_percent: f64, delay_ms: f64) -> Tenths {
    let delay_ms = FIXED_DELAY_MS + delay_ms;
    let delay_impairment = 0.024 * delay_ms + 0.11 * (delay_ms - 177.3).max(0.0);
    let loss_impairment = 95.0 * loss_percent / (loss_percent + LOSS_ROBUSTNESS);
    let rating = (93.2 - delay_impairment - loss_impairment).max(0.0);

    let mos = 1.0 + 0.035 * rating + 7e-6 * rating * (rating - 60.0) * (100.0 - rating);
    mos.max(MOS_MIN).into()
}

fn problems(quality: &LegQuality, silence: Option<Duration>) -> Vec<String> {
    let leg = match &quality.peer {
        Some(peer) => format!("{} (peer {peer})", quality.leg),
        None => quality.leg.clone(),
    };
    let heavy = |loss: Option<Tenths>| loss.filter(|loss| *loss >= LOSSY);

    let mut problems = Vec::new();
    if quality.one_way {
        let period = silence.map(|silence| format!(" in the last {} s", silence.as_secs()));
        let period = period.unwrap_or_default();
        problems.push(format!(
            "one-way audio: no audio from {leg} has reached the media engine{period}"
        ));
    }
    if let Some(loss) = heavy(quality.sent.loss_percent) {
        problems.push(format!("{loss} % loss from {leg} to the media engine"));
    }
    if let Some(loss) = heavy(quality.received.loss_percent) {
        problems.push(format!("{loss} % loss from the media engine to {leg}"));
    }
    if quality.received.loss_percent.is_none()
        && let Some(loss) = heavy(quality.received.reported_loss_percent)
    {
        problems.push(format!(
            "{loss} % loss in the audio for {leg}, on this leg or the other"
        ));
    }
    problems
}
