//! Aggregates the quality of ended legs by peer, for the metrics and for `callring status`.

use std::collections::{BTreeMap, VecDeque};
use std::time::{Duration, Instant};

use callring_proto::io::Histogram;
use serde::{Deserialize, Serialize};

use super::report::{DirectionQuality, LOSSY, LegQuality, Tenths};

/// The upper bounds of the histograms, in tenths.
const MOS_BOUNDS: [u64; 6] = [20, 25, 30, 35, 40, 43];
const LOSS_PERCENT_BOUNDS: [u64; 6] = [0, 10, 20, 50, 100, 200];
/// The latest legs of a peer that count as recent, and for how long.
const RECENT_MAX: usize = 20;
const RECENT_FOR: Duration = Duration::from_mins(15);

/// One direction of the ended legs of one peer.
#[derive(Clone, Debug)]
pub struct PeerQuality {
    /// In tenths.
    pub mos: Histogram,
    /// In thousandths of the packets.
    pub loss: Histogram,
    /// When each recent leg has ended, and whether it was lossy.
    recent: VecDeque<(Instant, bool)>,
}

/// How many recent legs of a peer have had heavy loss in one direction.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PeerLoss {
    pub peer: String,
    /// `sent` or `received`, from the view of the peer.
    pub direction: String,
    /// The legs whose loss is known.
    pub measured: usize,
    pub lossy: usize,
}

/// The quality by peer and direction. Legs without a peer are under the empty name. The configured
/// peers thus limit its size.
#[derive(Debug, Default)]
pub(super) struct Peers(pub(super) BTreeMap<(String, &'static str), PeerQuality>);

fn histogram(bounds: &[u64]) -> Histogram {
    Histogram {
        bounds: bounds.to_vec(),
        counts: vec![0; bounds.len() + 1],
        sum: 0,
    }
}

fn record(histogram: &mut Histogram, Tenths(value): Tenths) {
    let value = u64::from(value);
    histogram.counts[histogram.bounds.partition_point(|bound| *bound < value)] += 1;
    histogram.sum += value;
}

impl PeerQuality {
    fn new() -> Self {
        Self {
            mos: histogram(&MOS_BOUNDS),
            loss: histogram(&LOSS_PERCENT_BOUNDS),
            recent: VecDeque::new(),
        }
    }

    fn add(&mut self, direction: &DirectionQuality, now: Instant) {
        let Some((loss, mos)) = direction.loss_percent.zip(direction.mos) else {
            return;
        };

        record(&mut self.mos, mos);
        record(&mut self.loss, loss);
        if self.recent.len() == RECENT_MAX {
            self.recent.pop_front();
        }
        self.recent.push_back((now, loss >= LOSSY));
    }
}

impl Peers {
    pub(super) fn add(&mut self, leg: &LegQuality, now: Instant) {
        for (name, direction) in leg.directions() {
            let key = (leg.peer.clone().unwrap_or_default(), name);
            let quality = self.0.entry(key).or_insert_with(PeerQuality::new);
            quality.add(direction, now);
        }
    }

    pub(super) fn recent_loss(&self, now: Instant) -> Vec<PeerLoss> {
        let count = |((peer, direction), quality): (&(String, &str), &PeerQuality)| {
            let recent = quality.recent.iter();
            let recent = recent.filter(|(ended, _)| now - *ended < RECENT_FOR);
            PeerLoss {
                peer: peer.clone(),
                direction: (*direction).to_owned(),
                measured: recent.clone().count(),
                lossy: recent.filter(|(_, is_lossy)| *is_lossy).count(),
            }
        };
        let counts = self.0.iter().map(count);
        counts
            .filter(|loss| loss.measured > 0 && !loss.peer.is_empty())
            .collect()
    }
}
