//! Other routes, peers, shares and keys for a shard that runs. Calls that stand go on as they are:
//! they name their application and their peers, and hold nothing of the rules.

use std::net::Ipv4Addr;
use std::sync::Arc;

use super::Shard;
use super::calls::Siblings;
use super::options::Watches;
use callring_app::{Apps, PeerRules, Source};
use callring_base::time::Instant;
use callring_sip::locator::Sealer;

impl Shard {
    /// These keys seal and open from now on. Positions have to stay where they are.
    pub fn rekey(&mut self, sealer: Arc<Sealer>) {
        self.ground.seal_with(sealer);
    }

    /// These are the applications from now on. They have to know every name that those before did,
    /// and the same periodic tasks and registrar.
    pub fn renew(&mut self, apps: Apps, now: Instant) {
        let account = |apps: &Apps, rules: PeerRules| {
            let source = Source {
                peer: Some(&rules.name),
                ..Source::from(std::net::IpAddr::from(Ipv4Addr::UNSPECIFIED))
            };
            let login = apps.login(source);
            let way = (rules.addresses, rules.names, rules.identity, rules.single);
            (rules.name, rules.register, login, way)
        };
        let accounts = |apps: &Apps| -> Vec<_> {
            let peers = apps.peers().into_iter();
            peers.map(|rules| account(apps, rules)).collect()
        };
        let (before, after) = (accounts(self.ground.apps()), accounts(&apps));
        let place = |place: usize| after.iter().position(|one| before.get(place) == Some(one));
        let seat = (self.ground.shard(), self.ground.shards());
        let shares = apps.granted();
        let siblings = shares.and_then(|shares| Siblings::new(shares, seat.0, seat.1));
        self.calls.count_with(siblings);
        self.books.renew(apps.peers(), now);
        self.ground.renew(apps);
        self.ground.follow_singles(&self.books);
        self.whereabouts.renew(&self.books);
        self.duties.watches = Watches::default();
        self.duties.trunks.renew((&self.ground, &self.books), place);
        self.duties.share(&mut self.ground, &mut self.books, now);
    }
}
