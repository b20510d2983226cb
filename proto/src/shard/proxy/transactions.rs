//! What a shard keeps of the requests that it has proxied, until their responses pass.
//!
//! None of it is replicated. If this member fails, the sender's retransmission is proxied by
//! another under the same branch, and the recipient retransmits its response.

use std::collections::{BTreeMap, VecDeque};
use std::net::SocketAddr;

use callring_base::flow::Flow;
use callring_base::limits::T1_X64;
use callring_base::time::Instant;
use callring_sip::message::Message;

use super::register::{Attempt, Servers};
use crate::shard::subscriptions::Alternatives;
use crate::shard::transport::DialogRoute;

/// The limits of the table. The oldest entry is evicted, and its sender retransmits if it is still
/// waiting.
const ENTRIES_MAX: usize = 16_384;
const BYTES_MAX: usize = 32 << 20;

/// What a request is for, as far as its response depends on that.
pub(super) enum Purpose {
    /// Any other request. Its response may still carry a challenge or reject a login.
    Other,
    /// A REGISTER, with the servers of its route.
    Register(Servers),
    /// A request of a subscription.
    Subscription(DialogRoute, Alternatives),
}

/// A proxied request that is kept because its final response must be evaluated.
pub(super) struct Exchange {
    pub(super) request: Message,
    pub(super) recipient: SocketAddr,
    /// The `server_id` of the recipient, if that is a server. The ID is added to its challenges, so
    /// that the endpoint's retry goes to the same server.
    pub(super) server: Option<u32>,
    /// Whether only the server authenticates the sender.
    pub(super) is_unverified: bool,
    pub(super) purpose: Purpose,
}

impl Exchange {
    /// Returns the details of a REGISTER that has arrived on `flow`.
    pub(super) fn attempt<'a>(&'a self, flow: &'a Flow) -> Option<Attempt<'a>> {
        let Purpose::Register(servers) = &self.purpose else {
            return None;
        };
        Some(Attempt {
            request: &self.request,
            flow,
            servers,
            server: self.server?,
        })
    }
}

/// The source flow of a request whose response cannot be routed by Via alone.
pub(super) struct Transaction {
    pub(super) flow: Flow,
    pub(super) exchange: Option<Box<Exchange>>,
}

impl Transaction {
    fn size(&self) -> usize {
        self.exchange
            .as_ref()
            .map_or(0, |exchange| exchange.request.bytes().len())
    }
}

/// The transactions by a keyed hash of our branch.
#[derive(Default)]
pub(super) struct Transactions {
    all: BTreeMap<u64, Transaction>,
    /// The keys with their times of insertion, oldest first. Some may have been removed since.
    order: VecDeque<(Instant, u64)>,
    /// The total size of the requests that are kept.
    bytes: usize,
}

impl Transactions {
    pub(super) fn insert(&mut self, key: u64, transaction: Transaction, now: Instant) {
        while let Some(&(at, oldest)) = self.order.front()
            && (now.since(at) >= T1_X64
                || self.order.len() >= ENTRIES_MAX
                || self.bytes > BYTES_MAX)
        {
            self.order.pop_front();
            self.remove(oldest);
        }

        self.bytes += transaction.size();
        match self.all.insert(key, transaction) {
            Some(earlier) => self.bytes -= earlier.size(),
            None => self.order.push_back((now, key)),
        }
    }

    pub(super) fn get(&self, key: u64) -> Option<&Transaction> {
        self.all.get(&key)
    }

    pub(super) fn remove(&mut self, key: u64) -> Option<Transaction> {
        let transaction = self.all.remove(&key)?;
        self.bytes -= transaction.size();
        Some(transaction)
    }
}
