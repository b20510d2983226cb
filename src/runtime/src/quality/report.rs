//! The JSON form of a leg's audio quality, which docs/media.md describes.

use std::fmt;

use serde::{Deserialize, Deserializer, Serialize, Serializer};

/// The loss, in percent, from which a direction of a leg counts as bad.
pub const LOSSY: Tenths = Tenths(50);

/// A figure with one decimal.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Tenths(pub u16);

impl From<f64> for Tenths {
    fn from(value: f64) -> Self {
        Self((value * 10.0).round() as u16)
    }
}

impl From<Tenths> for f64 {
    fn from(value: Tenths) -> Self {
        Self::from(value.0) / 10.0
    }
}

impl fmt::Display for Tenths {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}", self.0 / 10, self.0 % 10)
    }
}

impl Serialize for Tenths {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_f64((*self).into())
    }
}

impl<'de> Deserialize<'de> for Tenths {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        f64::deserialize(deserializer).map(Self::from)
    }
}

/// The audio between one endpoint and the media engine. An unknown figure is `None`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct LegQuality {
    /// `caller`, `callee`, or an application's name for the leg.
    pub leg: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub peer: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub codec: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub round_trip_ms: Option<u32>,
    /// The audio that the endpoint sends.
    pub sent: DirectionQuality,
    /// The audio that the endpoint receives.
    pub received: DirectionQuality,
    /// Whether the endpoint has been sent audio, and has sent none or has stopped sending.
    pub one_way: bool,
    /// What is wrong, in words.
    pub problems: Vec<String>,
}

/// One direction of a leg.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct DirectionQuality {
    /// The RTP packets that the engine has counted.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub packets: Option<u64>,
    /// The loss on this leg alone.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub loss_percent: Option<Tenths>,
    /// The loss that the endpoint reports by RTCP. It includes that on the other leg.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub reported_loss_percent: Option<Tenths>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub jitter_ms: Option<u32>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub mos: Option<Tenths>,
}

impl LegQuality {
    /// Returns both directions, each with its name in JSON.
    pub const fn directions(&self) -> [(&'static str, &DirectionQuality); 2] {
        [("sent", &self.sent), ("received", &self.received)]
    }

    /// Returns the MOS of a call, which is the lowest of any direction of its legs.
    pub fn lowest_mos(legs: &[Self]) -> Option<Tenths> {
        let scores = legs.iter().flat_map(|leg| [leg.sent.mos, leg.received.mos]);
        scores.flatten().min()
    }
}

impl fmt::Display for LegQuality {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let facts = [
            self.peer.as_ref().map(|peer| format!("peer {peer}")),
            self.codec.clone(),
            self.round_trip_ms.map(|ms| format!("round trip {ms} ms")),
        ];
        let facts = Vec::from_iter(facts.into_iter().flatten());

        f.write_str(&self.leg)?;
        if !facts.is_empty() {
            write!(f, " ({})", facts.join(", "))?;
        }
        write!(f, ": sent {}; received {}", self.sent, self.received)
    }
}

impl fmt::Display for DirectionQuality {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let reported = self.reported_loss_percent;
        let reported = reported.filter(|loss| Some(*loss) != self.loss_percent);
        let figures = [
            self.packets.map(|count| match count {
                1 => "1 packet".to_owned(),
                _ => format!("{count} packets"),
            }),
            self.loss_percent.map(|loss| format!("{loss} % loss")),
            reported.map(|loss| format!("{loss} % loss end to end")),
            self.jitter_ms.map(|ms| format!("jitter {ms} ms")),
            self.mos.map(|mos| format!("MOS {mos}")),
        ];

        match Vec::from_iter(figures.into_iter().flatten()) {
            known if known.is_empty() => f.write_str("unknown"),
            known => f.write_str(&known.join(", ")),
        }
    }
}
