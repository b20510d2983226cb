//! The calls that a shard has with each peer, which outlast the peer's rules.

use super::{Book, Books};
use callring_base::peer::PeerRules;
use callring_base::time::Instant;

impl Books {
    /// A call with it runs here from now on.
    pub fn begin(&mut self, peer: &str, now: Instant) {
        let calls = match self.book(peer, now) {
            Some(book) => &mut book.calls,
            None => self.unlisted.entry(peer.to_owned()).or_default(),
        };
        *calls = calls.saturating_add(1);
    }

    /// A call with it runs here no more.
    pub fn end(&mut self, peer: &str, now: Instant) {
        if let Some(book) = self.book(peer, now) {
            debug_assert!(book.calls > 0, "{peer}: what ends has begun");
            book.calls = book.calls.saturating_sub(1);
        } else if let Some(calls) = self.unlisted.remove(peer).filter(|calls| *calls > 1) {
            self.unlisted.insert(peer.to_owned(), calls - 1);
        }
    }

    /// These are the peers from now on. What is known of one by its name stays; nobody is asked by
    /// this shard until [`Books::set_asks`] says so again.
    pub fn renew(&mut self, rules: Vec<PeerRules>, now: Instant) {
        let mut before = std::mem::take(&mut self.peers);
        for rules in rules {
            let known = before.iter().position(|book| book.rules.name == rules.name);
            let mut book = Book::new(rules);
            match known {
                Some(place) => book.go_on_from(before.swap_remove(place)),
                None => book.calls = self.unlisted.remove(&book.rules.name).unwrap_or_default(),
            }
            self.peers.push(book);
        }
        let gone = before.into_iter().filter(|book| book.calls > 0);
        self.unlisted
            .extend(gone.map(|book| (book.rules.name, book.calls)));
        self.changed(now);
    }
}

impl Book {
    fn go_on_from(&mut self, before: Self) {
        for (name, found) in self.rules.names.iter().zip(&mut self.found) {
            let mut known = before.rules.names.iter().zip(&before.found);
            if let Some((_, known)) = known.find(|(other, _)| other.uri == name.uri) {
                found.clone_from(known);
            }
        }
        (self.calls, self.begun) = (before.calls, before.begun);
        (self.wanted, self.news) = (before.wanted, before.news);
        // Who is not asked any more would be missed for ever.
        if self.rules.options_interval.is_some() {
            let (called, down) = (self.addresses(), before.down.into_iter());
            let stands = |address: &_| called.iter().any(|one| one.target.address == *address);
            self.down = down.filter(stands).collect();
        }
    }
}
