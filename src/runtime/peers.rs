//! What shards and members say of peers, on its way from one to the other. Sums and texts only:
//! what follows from them is decided in the core.

use std::net::SocketAddr;
use std::sync::{Arc, Mutex, MutexGuard};

use callring_proto::base::ids::MemberId;
use callring_proto::base::peer::{PeerNews, PeersNews, gather};

use crate::locked::locked;

/// Most addresses read of one peer, and shards of one member.
const ITEMS_MAX: usize = 256;

/// Where the shards of this node leave their words.
#[derive(Debug, Default)]
pub(crate) struct Board(Mutex<Vec<PeersNews>>);

impl Board {
    fn said(&self) -> MutexGuard<'_, Vec<PeersNews>> {
        locked(&self.0)
    }

    /// The newest word of a shard.
    pub(crate) fn put(&self, shard: u16, news: PeersNews) {
        let shard = usize::from(shard);
        let mut said = self.said();
        if said.len() <= shard {
            said.resize_with(shard + 1, PeersNews::new);
        }
        said[shard] = news;
    }
}

/// What was passed on, so that only news is.
#[derive(Debug, Default)]
pub(crate) struct Rounds {
    /// To the members.
    published: PeersNews,
    /// To each shard.
    told: Vec<Arc<PeersNews>>,
}

impl Rounds {
    /// What the members are to hear of this node, if it is new.
    pub(crate) fn own(&mut self, board: &Board) -> Option<&PeersNews> {
        let own = gather(board.said().iter());
        let new = own != self.published;
        self.published = own;
        new.then_some(&self.published)
    }

    /// A new life has told nobody anything.
    pub(crate) fn begin_again(&mut self) {
        self.published.clear();
    }

    /// What each of so many shards is to hear, if it is new to it: all others' words, those of the
    /// members that live.
    pub(crate) fn others(
        &mut self,
        shards: usize,
        board: &Board,
        members: &[(MemberId, PeersNews)],
        lives: impl Fn(MemberId) -> bool,
    ) -> Vec<(usize, Arc<PeersNews>)> {
        let said = board.said().clone();
        let living = members.iter().filter(|(member, _)| lives(*member));
        let living = gather(living.map(|(_, news)| news));
        self.told.resize_with(shards, Arc::default);
        let mut new = Vec::new();
        for (shard, told) in self.told.iter_mut().enumerate() {
            let siblings = said.iter().enumerate().filter(|(at, _)| *at != shard);
            let siblings = siblings.map(|(_, news)| news);
            let news = gather(std::iter::once(&living).chain(siblings));
            if news != **told {
                *told = Arc::new(news);
                new.push((shard, Arc::clone(told)));
            }
        }
        new
    }
}

/// A peer's news as a value of metadata: calls, rates, and who does not answer. `12 5+7 -`: nobody
/// here asks; `12 - =`: all answer.
pub(super) fn write(news: &PeerNews) -> String {
    let joined = |items: Vec<String>, none: &str, mark: &str| match items.as_slice() {
        [] => none.to_owned(),
        items => items.join(mark),
    };
    let rates = news.rates.iter().map(ToString::to_string).collect();
    let down = news.down.as_ref().map_or_else(
        || "-".to_owned(),
        |down| joined(down.iter().map(ToString::to_string).collect(), "=", ","),
    );
    format!("{} {} {down}", news.calls, joined(rates, "-", "+"))
}

/// Total: what is not understood was not said.
pub(super) fn read(text: &str) -> PeerNews {
    let mut words = text.split(' ');
    let calls = words.next().and_then(|word| word.parse().ok());
    let rates = words.next().unwrap_or_default().split('+').take(ITEMS_MAX);
    let rates = rates.filter_map(|rate| rate.parse().ok());
    let down = words.next().filter(|word| !word.is_empty() && *word != "-");
    let addresses = |word: &str| -> Vec<SocketAddr> {
        let words = word.split(',').take(ITEMS_MAX);
        words.filter_map(|address| address.parse().ok()).collect()
    };
    PeerNews {
        calls: calls.unwrap_or_default(),
        rates: rates.collect(),
        down: down.map(addresses),
    }
}

#[cfg(test)]
mod tests {
    use callring_proto::base::ids::{Incarnation, NodeId};

    use super::*;

    #[test]
    fn news_survives_the_text() {
        let down = |addresses: &[&str]| {
            let addresses = addresses.iter().map(|one| one.parse().unwrap());
            Some(addresses.collect::<Vec<SocketAddr>>())
        };
        for (calls, rates, down, text) in [
            (0, vec![], None, "0 - -"),
            (12, vec![5, 7], down(&[]), "12 5+7 ="),
            (
                1,
                vec![],
                down(&["192.0.2.1:5060", "[2001:db8::1]:5070"]),
                "1 - 192.0.2.1:5060,[2001:db8::1]:5070",
            ),
        ] {
            let news = PeerNews { calls, rates, down };
            assert_eq!(write(&news), text);
            assert_eq!(read(text), news);
        }
        for strange in ["", " ", "x", "-1 y z", "\u{0} 1+"] {
            assert_eq!(read(strange).calls, 0, "{strange:?}");
        }
    }

    fn calls(calls: u32) -> PeersNews {
        let news = PeerNews {
            calls,
            ..PeerNews::default()
        };
        PeersNews::from([("trunk".to_owned(), news)])
    }

    /// Goal: everybody hears of all others, once; nobody of itself, or of the dead.
    #[test]
    fn each_hears_of_all_others() {
        let member = |name| MemberId {
            node: NodeId::of(name),
            incarnation: Incarnation { number: 1, boot: 1 },
        };
        let (board, mut rounds) = (Board::default(), Rounds::default());
        assert!(rounds.own(&board).is_none());
        board.put(1, calls(2));
        board.put(0, calls(1));
        assert_eq!(rounds.own(&board), Some(&calls(3)));
        assert_eq!(rounds.own(&board), None);
        let members = [(member("b"), calls(10)), (member("c"), calls(100))];
        let mut heard = |dead: Option<MemberId>| {
            let new = rounds.others(2, &board, &members, |one| Some(one) != dead);
            let counts = new
                .iter()
                .map(|(shard, news)| (*shard, news["trunk"].calls));
            counts.collect::<Vec<_>>()
        };
        assert_eq!(heard(None), [(0, 112), (1, 111)]);
        assert_eq!(heard(None), []);
        assert_eq!(heard(Some(member("c"))), [(0, 12), (1, 11)]);
        board.put(0, calls(0));
        assert_eq!(heard(Some(member("c"))), [(1, 10)]);
    }
}
