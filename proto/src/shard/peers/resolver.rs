//! Periodically resolves peers' host names and updates the peer table. Every shard does this
//! itself, because each must identify the source of its calls. The resolver caches results for
//! their TTL.

use crate::shard::common::earliest;
use crate::shard::context::ShardContext;
use crate::shard::transport::{DnsRequester, DnsResult};
use callring_app::PeerTable;
use callring_base::time::{Duration, Instant};

/// The interval between lookups. A cached result causes no DNS query.
const INTERVAL: Duration = Duration::from_secs(30);
/// The lookups that start together, and the time until the next ones. They leave most of the
/// resolver's capacity to calls.
const BATCH: usize = 64;
const BATCH_INTERVAL: Duration = Duration::from_millis(100);
/// Applying results visits every peer. With more than one batch, it happens this often at most.
const APPLY_INTERVAL: Duration = Duration::from_secs(1);

/// One host name of a peer.
struct PeerHost {
    /// The peer's index in the peer table.
    peer: usize,
    /// The index among the peer's host names.
    index: usize,
    uri: String,
    /// Whether the lookup is failing. That is logged once.
    failing: bool,
}

/// Keeps the addresses of peers' host names current.
pub(crate) struct PeerResolver {
    names: Vec<PeerHost>,
    /// The lookup number of the first name. It grows on reload, so that stale results match no
    /// name.
    first_number: usize,
    /// The index of the next name to look up.
    next_index: usize,
    /// When the next batch of lookups starts.
    due: Instant,
    /// When the current pass over all names began.
    round_began: Instant,
    /// When the results that have arrived are applied.
    apply_at: Option<Instant>,
}

impl PeerResolver {
    pub(crate) fn new(peers: &PeerTable) -> Self {
        let mut names = Vec::new();
        for (peer, status) in peers.all().enumerate() {
            // The proxy resolves the names behind it, which may be private.
            let is_direct = status.rules.outbound_proxy().is_none();
            let resolvable = status
                .rules
                .names
                .iter()
                .enumerate()
                .filter(|(_, name)| is_direct || !name.called || name.is_proxy());
            names.extend(resolvable.map(|(index, name)| PeerHost {
                peer,
                index,
                uri: name.uri.clone(),
                failing: false,
            }));
        }

        Self {
            names,
            first_number: 0,
            next_index: 0,
            due: Instant::START,
            round_began: Instant::START,
            apply_at: None,
        }
    }

    /// Applies a reloaded peer table.
    pub(crate) fn reload(&mut self, peers: &PeerTable) {
        let first_number = self.first_number + self.names.len();
        *self = Self {
            first_number,
            ..Self::new(peers)
        };
    }

    pub(crate) fn next_deadline(&self) -> Option<Instant> {
        earliest([(!self.names.is_empty()).then_some(self.due), self.apply_at])
    }

    /// Starts the lookups that are due. Returns whether earlier results must now be applied.
    pub(crate) fn on_timeout(&mut self, cx: &mut ShardContext, now: Instant) -> bool {
        if !self.names.is_empty() && self.due <= now {
            if self.next_index == 0 {
                self.round_began = now;
            }

            let end = self.names.len().min(self.next_index + BATCH);
            for index in self.next_index..end {
                let requester = DnsRequester::Peers(self.first_number + index);
                cx.dns.begin(&self.names[index].uri, requester, None, now);
            }

            self.next_index = end % self.names.len();
            self.due = now + BATCH_INTERVAL;
            if self.next_index == 0 {
                self.due = self.due.max(self.round_began + INTERVAL);
            }
        }

        self.apply_at.take_if(|at| *at <= now).is_some()
    }

    /// Stores a DNS result. After a failure, the previous addresses stay in use. Returns whether
    /// the result must be applied at once.
    pub(crate) fn on_resolved(
        &mut self,
        peers: &mut PeerTable,
        number: usize,
        found: DnsResult,
        now: Instant,
    ) -> bool {
        let index = number.checked_sub(self.first_number);
        let Some(name) = index.and_then(|index| self.names.get_mut(index)) else {
            return false;
        };

        let uri = &name.uri;
        match found {
            Ok(targets) => {
                peers.set_found(name.peer, name.index, targets.found(), now);
                name.failing = false;
            }
            Err(error) if !name.failing => {
                tracing::warn!(%uri, why = %error, "cannot resolve a peer's host name");
                name.failing = true;
            }
            Err(_) => {}
        }

        let is_large = self.names.len() > BATCH;
        if is_large {
            self.apply_at.get_or_insert(now + APPLY_INTERVAL);
        }
        !is_large
    }
}
