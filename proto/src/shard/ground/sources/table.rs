//! How much each source sends, in a table that nobody can fill: it has a fixed size, a source has a
//! few places in it that nobody can foresee, and a newcomer takes that of the lightest. So heavy
//! sources are always known, and of the light ones nothing need be.
//!
//! Counts only.

use callring_base::map::{KeyedState, guarded};
use callring_base::shares::Net;

const ROWS: usize = 512;
const PLACES: usize = 4;
/// Time is counted in ticks.
pub(super) const TICKS_PER_SECOND: u64 = 20;
/// Refusals in a second that count against a source, if few of its requests are served.
const REFUSED_MAX: u32 = 200;
/// The same of wrong passwords, whatever is served.
const GUESSES_MAX: u32 = 50;
/// Seconds for which a call's first messages take memory, answered or not.
const BYTES_LAST: u64 = 32;

/// Who somebody is, by address and certificate.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) enum Rank {
    #[default]
    Stranger,
    Loopback,
    Peer(Box<str>),
}

impl Rank {
    /// How many strangers' shares it has.
    pub(super) const fn shares(&self) -> u32 {
        match self {
            Self::Stranger => 1,
            Self::Loopback => 4,
            Self::Peer(_) => 16,
        }
    }
}

/// Work that was asked for in this tick, and in the one before.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Load([u32; 2]);

impl Load {
    pub(super) fn add(&mut self, work: u32) {
        self.0[0] = self.0[0].saturating_add(work);
    }

    pub(super) fn per_tick(self) -> u32 {
        self.0[0].max(self.0[1])
    }

    /// A shard that has not run for some ticks has not seen a source go.
    fn pass(&mut self, ticks: u64) {
        let later = u32::try_from(ticks / 2).unwrap_or(u32::MAX);
        self.0 = [
            0,
            self.0[0].max(self.0[1] / 2).checked_shr(later).unwrap_or(0),
        ];
    }
}

/// Of one second.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Tally {
    pub(super) messages: u32,
    pub(super) outside: u32,
    pub(super) refused: u32,
    pub(super) begun: u32,
    pub(super) guesses: u32,
}

impl Tally {
    fn is_flood(self) -> bool {
        let served = self.outside.saturating_sub(self.refused).max(self.begun);
        self.guesses >= GUESSES_MAX || self.refused >= REFUSED_MAX && served <= self.refused / 4
    }
}

/// One source.
#[derive(Clone, Debug, Default)]
pub(super) struct Sender {
    pub(super) net: Net,
    pub(super) rank: Rank,
    tick: u64,
    pub(super) load: Load,
    /// The part of that which is inside dialogs.
    pub(super) inside: Load,
    /// What thinning has saved up, for each stage.
    pub(super) credit: [u32; 3],
    pub(super) present: Tally,
    pub(super) last: Tally,
    /// Seconds in a row in which it has flooded.
    pub(super) strikes: u8,
    /// About what its latest calls take.
    pub(super) bytes: u64,
    pub(super) messages: u64,
    pub(super) refused: u64,
}

impl Sender {
    pub(super) fn refuse(&mut self) {
        self.present.refused = self.present.refused.saturating_add(1);
        self.refused = self.refused.saturating_add(1);
    }

    fn go_to(&mut self, tick: u64) {
        if tick <= self.tick {
            return;
        }
        let (ticks, seconds) = (
            tick - self.tick,
            tick / TICKS_PER_SECOND - self.tick / TICKS_PER_SECOND,
        );
        self.tick = tick;
        self.load.pass(ticks);
        self.inside.pass(ticks);
        if seconds > 0 {
            let last = std::mem::take(&mut self.present);
            self.last = if seconds == 1 { last } else { Tally::default() };
            self.strikes = if self.last.is_flood() {
                self.strikes.saturating_add(1)
            } else {
                0
            };
            self.bytes = self.bytes / BYTES_LAST * BYTES_LAST.saturating_sub(seconds);
        }
    }

    /// Who has least gives up its place.
    pub(super) fn weight(&self) -> (u64, u64) {
        let lately = u64::from(self.present.messages) + u64::from(self.last.messages);
        (
            lately + u64::from(self.load.per_tick()) + (self.bytes >> 16),
            self.messages,
        )
    }
}

#[derive(Debug)]
pub(super) struct Table {
    hasher: KeyedState,
    /// Empty until somebody sends.
    rows: Vec<Vec<Sender>>,
}

impl Table {
    pub(super) const fn new(hasher: KeyedState) -> Self {
        Self {
            hasher,
            rows: Vec::new(),
        }
    }

    fn row(&mut self, net: Net) -> &mut Vec<Sender> {
        self.rows.resize_with(ROWS, Vec::new);
        let hash = guarded(&net.bits(), &self.hasher) % ROWS as u64;
        &mut self.rows[usize::try_from(hash).unwrap_or(0)]
    }

    /// A source as it stands at `tick`. Its `rank` is asked for once a second.
    pub(super) fn enter(
        &mut self,
        net: Net,
        tick: u64,
        rank: impl FnOnce() -> Rank,
    ) -> &mut Sender {
        let row = self.row(net);
        let known = row.iter().position(|one| one.net == net);
        if known.is_none() {
            if row.len() == PLACES {
                row.iter_mut().for_each(|one| one.go_to(tick));
                let lightest = (0..PLACES).min_by_key(|at| row[*at].weight());
                row.swap_remove(lightest.unwrap_or(0));
            }
            row.push(Sender {
                net,
                ..Sender::default()
            });
        }
        let place = known.unwrap_or(row.len() - 1);
        let sender = &mut row[place];
        sender.go_to(tick);
        if sender.present.messages == 0 {
            sender.rank = rank();
        }
        sender
    }

    /// The same, if it has a place.
    pub(super) fn find(&mut self, net: Net) -> Option<&mut Sender> {
        if self.rows.is_empty() {
            return None;
        }
        self.row(net).iter_mut().find(|one| one.net == net)
    }

    pub(super) fn all(&mut self, tick: u64) -> Vec<&Sender> {
        self.rows
            .iter_mut()
            .flatten()
            .for_each(|one| one.go_to(tick));
        self.rows.iter().flatten().collect()
    }
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use super::*;

    #[test]
    fn forged_sources_neither_fill_the_table_nor_hide_a_heavy_one() {
        let mut table = Table::new(KeyedState::new(1, 2));
        let net = |number| Net::source(Ipv4Addr::from_bits(number).into());
        for number in 1..50_000 {
            table.enter(net(number), 1, Rank::default).present.messages += 1;
            if number % 100 == 1 {
                table.enter(net(0), 1, Rank::default).present.messages += 1;
            }
        }
        assert_eq!(table.all(1).len(), ROWS * PLACES);
        assert_eq!(table.find(net(0)).unwrap().present.messages, 500);
    }
}
