//! Where names lead (RFC 3263): who waits for that, and what DNS is asked for it. What was found is
//! given back with whoever wanted to know.
//!
//! Must not know what is done with an address.

use std::collections::{BTreeMap, VecDeque};

use crate::shard::Listener;
use callring_base::dns::{Question, Reply};
use callring_base::flow::{Flow, Transport};
use callring_base::ids::CallId;
use callring_base::rng::{Rng, Seed};
use callring_base::time::Instant;
use callring_sip::effect::LegId;
use callring_sip::message::Message;
use callring_sip::resolve::{NoTarget, Resolver, SearchId, Speaks, Targets};
use callring_sip::uri::Uri;

/// Who wants to know where a name leads.
pub(in crate::shard) enum Seeker {
    /// A leg whose INVITE is to go there.
    Leg(CallId, LegId),
    /// A leg whose peer has lost its connection, and names itself by this.
    Back(CallId, LegId, String),
    /// Whoever keeps in mind where peers are; the place of the name in its list.
    Peers(usize),
    /// A MESSAGE that is passed on to this target, and the way it came.
    Passing(Box<(Message, Flow, String)>),
}

/// What a name leads to.
pub(in crate::shard) type Found = Result<Targets, NoTarget>;

/// All searches of one shard.
pub(in crate::shard) struct Searches {
    resolver: Resolver,
    speaks: Speaks,
    seekers: BTreeMap<SearchId, Seeker>,
    /// What needed no search.
    done: VecDeque<(Seeker, Found)>,
}

impl Searches {
    pub(super) fn new(rng: Rng, listeners: &[Listener]) -> Self {
        // Whoever advertises a name listens on IPv4, as far as can be told here.
        let speaks = || listeners.iter().filter(|one| !one.transport.is_web());
        let is_ipv6 = |one: &Listener| one.advertise.starts_with('[');
        Self {
            resolver: Resolver::new(rng),
            speaks: Speaks {
                transports: vec![Transport::Udp],
                ipv4: speaks().any(|one| !is_ipv6(one)),
                ipv6: speaks().any(is_ipv6),
            },
            seekers: BTreeMap::new(),
            done: VecDeque::new(),
        }
    }

    /// From now on requests can leave so.
    pub(super) fn speak(&mut self, transports: Vec<Transport>) {
        self.speaks.transports = transports;
    }

    /// Whether a URI can lead anywhere from here, whatever DNS says.
    pub(in crate::shard) fn may_reach(&self, uri: &str) -> Result<(), NoTarget> {
        let read = Uri::parse(uri).map_err(|_| NoTarget::Host(uri.to_owned()))?;
        self.speaks.may_reach(&read)
    }

    /// Looks where a request to `uri` goes. With a `seed` the order is the same at every member
    /// that hears the same of DNS.
    pub(in crate::shard) fn begin(
        &mut self,
        uri: &str,
        seeker: Seeker,
        seed: Option<Seed>,
        now: Instant,
    ) {
        let Ok(read) = Uri::parse(uri) else {
            let nowhere = Err(NoTarget::Host(uri.to_owned()));
            return self.done.push_back((seeker, nowhere));
        };
        let id = match seed {
            Some(seed) => self.resolver.begin_alike(&read, &self.speaks, seed, now),
            None => self.resolver.begin(&read, &self.speaks, now),
        };
        self.seekers.insert(id, seeker);
    }

    /// DNS has answered.
    pub(in crate::shard) fn on_reply(&mut self, question: &Question, reply: Reply, now: Instant) {
        self.resolver.on_reply(question, reply, now);
    }

    /// Nobody waits for DNS for ever.
    pub(in crate::shard) fn on_timeout(&mut self, now: Instant) {
        self.resolver.on_time(now);
    }

    pub(in crate::shard) fn next_deadline(&self) -> Option<Instant> {
        self.resolver.poll_timeout()
    }

    /// What DNS is to be asked next.
    pub(super) fn next_question(&mut self) -> Option<Question> {
        self.resolver.poll_question()
    }

    /// The next one who is to hear what was found.
    pub(in crate::shard) fn next_found(&mut self) -> Option<(Seeker, Found)> {
        if self.seekers.is_empty() && self.done.is_empty() {
            return None; // it is asked for with every output
        }
        if let Some(done) = self.done.pop_front() {
            return Some(done);
        }
        while let Some((id, found)) = self.resolver.poll_end() {
            if let Some(seeker) = self.seekers.remove(&id) {
                return Some((seeker, found));
            }
        }
        None
    }
}
