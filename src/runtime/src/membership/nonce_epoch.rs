//! The nonce epoch: a cluster-wide counter by which digest nonces age (FLOWS.md F8.4). It never
//! decreases and does not depend on wall clocks.
//!
//! Every member gossips the highest value that it has set, and adopts any higher one. A member that
//! has seen no change for [`NONCE_EPOCH`] increments the value itself, so the counter needs no
//! leader.

use std::time::Duration;

use callring_proto::base::time::Instant;

/// A member increments the epoch when it has not changed for this long.
pub const NONCE_EPOCH: Duration = Duration::from_secs(15);

/// One member's copy of the nonce epoch.
#[derive(Clone, Copy, Debug)]
pub(crate) struct NonceEpoch {
    number: u32,
    /// When `number` last changed.
    since: Instant,
}

/// A change of the nonce epoch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum EpochChange {
    /// Another member incremented it.
    Received(u32),
    /// This member incremented it, and must publish the new value.
    Raised(u32),
}

impl NonceEpoch {
    pub(crate) const fn new(now: Instant) -> Self {
        Self {
            number: 0,
            since: now,
        }
    }

    /// Advances the epoch if it is due, or if `received`, the highest value in gossip, is greater.
    pub(crate) fn update(&mut self, received: u32, now: Instant) -> Option<EpochChange> {
        let next = if received > self.number {
            EpochChange::Received(received)
        } else if now.since(self.since) >= NONCE_EPOCH {
            EpochChange::Raised(self.number.saturating_add(1))
        } else {
            return None;
        };

        let (EpochChange::Received(number) | EpochChange::Raised(number)) = next;
        *self = Self { number, since: now };
        Some(next)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    // Three members with one second of gossip delay, one of them paused for a minute. The epoch's
    // length must not depend on the number of members, and the paused member must catch up.
    #[test]
    fn members_agree_on_the_epoch() {
        let start = Instant::START;
        let mut epochs =
            [0_u64, 3, 7].map(|late| NonceEpoch::new(start + Duration::from_secs(late)));
        let mut published = [0_u32; 3];
        for second in 8..600 {
            let now = start + Duration::from_secs(second);
            let received = published;
            for (at, epoch) in epochs.iter_mut().enumerate() {
                if at == 2 && (100..160).contains(&second) {
                    continue;
                }
                let highest = received.into_iter().max().unwrap_or_default();
                if let Some(EpochChange::Raised(number)) = epoch.update(highest, now) {
                    published[at] = number;
                }
            }
            let numbers = epochs.map(|epoch| epoch.number);
            let (least, max) = (numbers.iter().min(), numbers.iter().max());
            if !(100..162).contains(&second) {
                assert!(max.unwrap() - least.unwrap() <= 1, "{second}: {numbers:?}");
            }
        }
        assert!((37..=40).contains(&epochs[0].number), "{epochs:?}");
    }
}
