//! Who is banned, and until when. Every shard of every member has the whole list, and takes the
//! newer of two words. A list only.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use callring_base::shares::{Ban, BanWord, Net, Shares};
use callring_base::time::{Duration, Instant, millis};

/// Words in the list above which a flood adds none: its source is still held to its share.
const FLOODS_MAX: usize = 4_096;
/// The same for an operator.
const ALL_MAX: usize = 16_384;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Entry {
    version: u32,
    word: BanWord,
    until: Instant,
}

#[derive(Debug, Default)]
pub(super) struct Bans {
    entries: BTreeMap<Net, Entry>,
    ends: BTreeSet<(Instant, Net)>,
    /// Of the networks that were in it since it was last empty.
    lengths: BTreeSet<u8>,
}

impl Bans {
    fn forget_old(&mut self, now: Instant) {
        while let Some(&(until, net)) = self.ends.first().filter(|(until, _)| *until <= now) {
            self.ends.remove(&(until, net));
            self.entries.remove(&net);
            if self.entries.is_empty() {
                self.lengths.clear();
            }
        }
    }

    /// The weightiest reason for which an address is banned.
    pub(super) fn of(&mut self, address: IpAddr, now: Instant) -> Option<BanWord> {
        self.forget_old(now);
        let nets = self
            .lengths
            .iter()
            .map(|length| Net::around(address, *length));
        let words = nets.filter_map(|net| Some(self.entries.get(&net)?.word));
        words.filter(|word| *word != BanWord::Lifted).max()
    }

    /// A word of our own, as others are to hear it. None: there is no room, or nothing to lift.
    pub(super) fn say(
        &mut self,
        net: Net,
        word: BanWord,
        span: Duration,
        now: Instant,
    ) -> Option<Ban> {
        self.forget_old(now);
        let known = self.entries.get(&net);
        let span = match word {
            // For as long as somebody who has not heard it could bring the ban back.
            BanWord::Lifted => known.filter(|one| one.word != word)?.until.since(now),
            BanWord::Flood | BanWord::Operator => span,
        };
        let version = known.map_or(1, |one| one.version.saturating_add(1));
        let ban = Ban {
            net,
            version,
            word,
            left_ms: millis(span),
        };
        self.hear(ban, now).then_some(ban)
    }

    /// Whether it was taken.
    pub(super) fn hear(&mut self, ban: Ban, now: Instant) -> bool {
        self.forget_old(now);
        let Ban {
            net,
            version,
            word,
            left_ms,
        } = ban;
        let until = now + Duration::from_millis(left_ms.into()).min(Shares::BAN_MAX);
        let most = if word == BanWord::Flood {
            FLOODS_MAX
        } else {
            ALL_MAX
        };
        let taken = match self.entries.get(&net) {
            Some(known) => (known.version, known.word) < (version, word),
            None => self.entries.len() < most,
        };
        if taken {
            if let Some(old) = self.entries.insert(
                net,
                Entry {
                    version,
                    word,
                    until,
                },
            ) {
                self.ends.remove(&(old.until, net));
            }
            self.ends.insert((until, net));
            self.lengths.insert(net.length());
        }
        taken
    }

    /// All words, those that lift a ban too.
    pub(super) fn all(&mut self, now: Instant) -> Vec<Ban> {
        self.forget_old(now);
        let ban = |(net, entry): (&Net, &Entry)| Ban {
            net: *net,
            version: entry.version,
            word: entry.word,
            left_ms: millis(entry.until.since(now)),
        };
        self.entries.iter().map(ban).collect()
    }
}
