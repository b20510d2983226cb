//! Generates call keys, Call-IDs, tags and branches.
//!
//! Any member may receive a message for any call, and must find that call without a shared table.
//! Every tag and Via branch that we generate therefore contains a [`Locator`]. It is encrypted and
//! authenticated under the cluster key, so endpoints can neither read nor forge it (SIP.md S2.2).
//!
//! A call key ([`CallId`], which is not the SIP Call-ID) consists of a position on the hash ring
//! and a nonce. Calls have random nonces from [`KINDS`] upwards. A lower nonce denotes the kind of
//! a named record, such as a user's bindings, whose key any member can compute from its name. The
//! nonce 0 denotes no record at all.

use std::sync::Arc;

use callring_base::flow::Flow;
use callring_base::ids::{CallId, KINDS, NodeId, USER};
use callring_base::rng::{self, Rng, Seed};
use callring_sip::htdigest::Users;
use callring_sip::leg::Egress;
use callring_sip::locator::{Locator, Sealer, owner_hint};
use callring_sip::message::Message;
use callring_sip::registrar::aor_in;
use callring_sip::transaction::key::TransactionKey;
use rand::Rng as _;

use super::node::LocalNode;

/// Returns a key that names no call or record, but only a position on the hash ring. It serves to
/// route a message that belongs to no call, such as a ping, to the shard for that position.
pub(crate) const fn position_key(position: u64) -> CallId {
    CallId { position, nonce: 0 }
}

/// Returns whether `key` is a [`position_key`].
pub(crate) const fn is_position_key(key: CallId) -> bool {
    key.nonce == 0
}

/// Returns the record key of the bindings of a user such as `alice@example.com`.
pub(crate) fn key_of_user(sealer: &Sealer, user: &str) -> CallId {
    let named = [b"user", user.as_bytes()].concat();
    CallId {
        position: sealer.position(&named),
        nonce: USER.into(),
    }
}

/// The header field with the user's record key in the response to a proxied REGISTER. The member
/// that has the endpoint's connection needs that key, and cannot derive it from To.
pub(crate) const RECORD_HEADER: &str = "Callring-Record";

/// Returns the record key of the user that a response to a REGISTER is for.
pub(crate) fn key_of_registration(
    sealer: &Sealer,
    users: Option<&Users>,
    response: &Message,
) -> Option<CallId> {
    if let Some(key) = response.header_named(RECORD_HEADER) {
        return key.parse().ok().filter(|key| is_user(*key));
    }

    let aor = aor_in(response, users?.domains())?;
    Some(key_of_user(sealer, aor.trim_start_matches("sip:")))
}

/// Returns whether `key` names a user's bindings.
pub(crate) fn is_user(key: CallId) -> bool {
    key.kind() == Some(USER)
}

/// Identifies one run of a task within its call or named record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct RunId {
    pub(crate) number: u32,
    /// The epoch of the owner that has started the run.
    pub(crate) epoch: u32,
}

/// A shard's source of identifiers and random numbers.
pub(crate) struct Identifiers {
    pub(crate) sealer: Arc<Sealer>,
    /// The short hash of this node's ID that its locators carry, so that other members can guess
    /// which member owns a call.
    hint: u16,
    rng: Rng,
}

impl Identifiers {
    pub(crate) fn new(sealer: Arc<Sealer>, node: NodeId, rng: Rng) -> Self {
        let hint = owner_hint(node);
        Self { sealer, hint, rng }
    }

    /// Returns a keyed hash of a text, which is the same on every member. The hash of a Call-ID or
    /// a name is its position on the hash ring.
    pub(crate) fn keyed_hash(&self, name: &str) -> u64 {
        self.sealer.position(name.as_bytes())
    }

    /// Derives a generator whose use does not affect this shard's sequence.
    pub(crate) fn fork_rng(&mut self) -> Rng {
        rng::fork(&mut self.rng)
    }

    /// Derives a seed from `parts`. It is the same on every member and unpredictable outside the
    /// cluster.
    pub(crate) fn seed_of(&self, parts: &[&[u8]]) -> Seed {
        let mut seed = Seed::default();
        let hash = self.sealer.fingerprint(parts).to_be_bytes();
        for (to, from) in seed.iter_mut().zip(hash) {
            *to = from;
        }
        seed
    }

    /// Returns an unpredictable random number.
    pub(crate) fn random(&mut self) -> u64 {
        self.rng.next_u64()
    }

    /// Returns a random nonce for a new call key. It is above those that are reserved for the kinds
    /// of named records.
    pub(crate) fn random_nonce(&mut self) -> u64 {
        self.random().max(KINDS)
    }

    /// Returns a random Call-ID.
    pub(crate) fn random_call_id(&mut self) -> String {
        format!("{:016x}{:016x}", self.random(), self.random())
    }

    /// Generates a Call-ID that hashes to this shard, and a call key for it.
    pub(crate) fn new_call_key(&mut self, node: &LocalNode) -> (CallId, String) {
        loop {
            let call_id = self.random_call_id();
            let position = self.keyed_hash(&call_id);
            let nonce = self.random_nonce();
            if node.other_shard(position).is_none() {
                return (CallId { position, nonce }, call_id);
            }
        }
    }

    /// Returns the locator to seal into this call's tags and branches.
    fn locator(&self, call: CallId) -> Locator {
        let hint = self.hint;
        Locator { call, hint }
    }

    /// Opens the locator in the To tag of a received request, or in the branch of a response.
    pub(crate) fn locator_of(&self, message: &Message) -> Option<Locator> {
        let call_id = message.call_id().as_bytes();
        if message.is_request() {
            self.sealer.open_tag(call_id, message.to_tag()?)
        } else {
            self.sealer.open_branch(call_id, message.branch()?)
        }
    }

    /// Returns a local tag for the leg with this Call-ID.
    pub(crate) fn seal_tag(&mut self, call: CallId, call_id: &str) -> Box<str> {
        let locator = self.locator(call);
        self.sealer
            .seal_tag(call_id.as_bytes(), locator, &mut self.rng)
    }

    /// Returns a branch for a request on the leg with this Call-ID.
    pub(crate) fn seal_branch(&mut self, call: CallId, call_id: &str) -> Box<str> {
        let locator = self.locator(call);
        self.sealer
            .seal_branch(call_id.as_bytes(), locator, &mut self.rng)
    }

    /// Returns the flow and the Via branches for the INVITE that starts a dialog, and for its ACK.
    pub(crate) fn first_egress(&mut self, call: CallId, call_id: &str, flow: Flow) -> Egress {
        Egress {
            flow,
            branch: self.seal_branch(call, call_id),
            ack_branch: Some(self.seal_branch(call, call_id)),
            cseq_floor: 0, // a new dialog has used no CSeq yet
        }
    }

    /// Returns a hash that identifies a transaction on every member.
    pub(crate) fn transaction_hash(&self, transaction: &TransactionKey) -> u128 {
        match transaction {
            TransactionKey::Rfc3261 {
                branch,
                sent_by,
                method,
            } => self.sealer.fingerprint(&[
                b"transaction",
                branch.as_bytes(),
                sent_by.as_bytes(),
                method.as_bytes(),
            ]),
            TransactionKey::Rfc2543 { fields, method } => self.sealer.fingerprint(&[
                b"transaction 2543",
                fields.request_uri.as_bytes(),
                fields.to_tag.as_bytes(),
                fields.from_tag.as_bytes(),
                fields.call_id.as_bytes(),
                &fields.cseq.to_be_bytes(),
                fields.top_via.as_bytes(),
                method.as_bytes(),
            ]),
        }
    }
}
