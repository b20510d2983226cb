//! The capabilities and behaviour of each UA in the offer/answer scenario, drawn from the seed.

use std::time::Duration;

use callring_proto::base::rng::Rng;
use rand::RngExt as _;

use crate::random::random_ms;

/// A request that a UA sends.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Step {
    /// The initial INVITE.
    Invite,
    /// A re-INVITE with a new offer.
    Reinvite,
    /// A re-INVITE without an offer.
    OfferlessReinvite,
    /// An UPDATE with a new offer, or a re-INVITE if the peer does not allow UPDATE.
    Update,
    /// An INFO.
    Info,
    /// A PRACK.
    Prack,
}

/// How a UA responds to the initial INVITE.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum RingStyle {
    /// 180, then SDP in the 200.
    Plain,
    /// SDP in a 183, and again in the 200 if the 183 was unreliable.
    Early,
    /// A 183 from another early dialog, as for an announcement, and then the UA's own 200.
    Announced,
    /// Different SDP in the 200 than in an unreliable 183.
    Preview,
}

/// The capabilities and script of one UA.
#[derive(Clone, Debug)]
pub(super) struct UaProfile {
    /// Whether it supports PRACK (RFC 3262).
    pub(super) reliable: bool,
    /// Whether it allows UPDATE (RFC 3311).
    pub(super) update: bool,
    /// Whether its INVITE has no offer.
    pub(super) delayed: bool,
    /// Whether it changes its SDP in every answer.
    pub(super) changes_sdp: bool,
    pub(super) rings: RingStyle,
    /// The delay before it answers.
    pub(super) answer_delay: Duration,
    /// Its requests, each with its delay after the INVITE.
    pub(super) steps: Vec<(Duration, Step)>,
}

impl UaProfile {
    pub(super) fn draw(rng: &mut Rng) -> Self {
        let rings = match rng.random_range(0..6) {
            0 | 1 => RingStyle::Plain,
            2 => RingStyle::Early,
            3 => RingStyle::Preview,
            _ => RingStyle::Announced,
        };
        let mut steps = Vec::new();

        for _ in 0..rng.random_range(0..4) {
            let step = match rng.random_range(0..8) {
                0..=2 => Step::Reinvite,
                3 => Step::OfferlessReinvite,
                4..=6 => Step::Update,
                _ => Step::Info,
            };
            steps.push((random_ms(rng, 100..9_000), step));
        }

        Self {
            reliable: rng.random_range(0..2) == 0,
            update: rng.random_range(0..2) == 0,
            delayed: rng.random_range(0..5) == 0,
            changes_sdp: rng.random_range(0..12) == 0,
            rings,
            answer_delay: random_ms(rng, 300..2_500),
            steps,
        }
    }

    /// Returns the value of the UA's Allow header.
    pub(super) fn allow(&self) -> &'static str {
        match (self.reliable, self.update) {
            (true, true) => "INVITE, ACK, CANCEL, BYE, OPTIONS, INFO, PRACK, UPDATE",
            (true, false) => "INVITE, ACK, CANCEL, BYE, OPTIONS, INFO, PRACK",
            (false, true) => "INVITE, ACK, CANCEL, BYE, OPTIONS, INFO, UPDATE",
            (false, false) => "INVITE, ACK, CANCEL, BYE, OPTIONS, INFO",
        }
    }
}
