//! Verifies the signatures on gossiped metadata.
//!
//! Any member can write to any state, so each member signs its own. Once a link has supplied a
//! member's certificate, only states with a valid signature are accepted.
//!
//! Until then, a state is accepted unverified. One node can have several states, from its earlier
//! incarnations (runs) or from restarts of chitchat. The later incarnation wins, then a verified
//! state over an unverified one, and then the higher serial number.

use std::collections::BTreeMap;

use callring_proto::base::ids::{Incarnation, MemberId, NodeId};
use callring_proto::cluster::view::View;
use chitchat::{ChitchatId, NodeState};
use rustls::pki_types::CertificateDer;

use super::{StateVersions, generation, member_of};
use crate::pki::{Signer, is_signed};
use crate::quic::RemoteMember;

/// The key that holds a serial number, incremented on each change, and the signature over all other
/// keys.
pub(super) const SIGNATURE_KEY: &str = "proof";

pub(super) type Keys = BTreeMap<String, String>;

/// The value of [`SIGNATURE_KEY`].
pub(super) fn proof(signer: &Signer, incarnation: Incarnation, serial: u64, keys: &Keys) -> String {
    let signature = signer.sign(&statement(incarnation, serial, keys));
    if signature.is_none() {
        tracing::warn!("cannot sign this node's metadata, so other members will ignore it");
    }
    format!("{serial} {}", signature.unwrap_or_default())
}

/// Returns the bytes that a member signs.
fn statement(incarnation: Incarnation, serial: u64, keys: &Keys) -> Vec<u8> {
    let statement = ("callring metadata", generation(incarnation), serial, keys);
    postcard::to_vec(&statement).expect("writing to a Vec cannot fail")
}

/// One member's accepted keys and values.
struct MemberKeys {
    incarnation: Incarnation,
    /// Whether the signature was checked. It is not if the member's certificate is unknown.
    is_verified: bool,
    serial: u64,
    keys: Keys,
}

impl MemberKeys {
    /// Whether these keys take precedence over `other` keys of the same node.
    fn outranks(&self, other: &Self) -> bool {
        (self.incarnation, self.is_verified, self.serial)
            > (other.incarnation, other.is_verified, other.serial)
    }
}

/// The certificate that a node has presented on a link.
struct LinkCertificate {
    /// The boot ID of the process that presented it. Another boot may use another certificate.
    boot: u32,
    der: CertificateDer<'static>,
}

/// The latest accepted metadata of each member.
#[derive(Default)]
pub(super) struct VerifiedMetadata {
    /// Each node's latest certificate.
    certificates: BTreeMap<NodeId, LinkCertificate>,
    accepted: BTreeMap<NodeId, MemberKeys>,
    /// The versions at which each chitchat state was last examined, whether or not it was accepted.
    examined_versions: BTreeMap<ChitchatId, StateVersions>,
}

impl VerifiedMetadata {
    /// Records the member's certificate, and has its states verified again with it.
    pub(super) fn on_link_up(&mut self, remote: &RemoteMember) {
        let MemberId { node, incarnation } = remote.member;
        if let Some(certificate) = &remote.certificate {
            let certificate = LinkCertificate {
                boot: incarnation.boot,
                der: certificate.clone(),
            };
            self.certificates.insert(node, certificate);
            self.examined_versions
                .retain(|id, _| member_of(id).node != node);
        }
    }

    /// Verifies the states that have changed. A state with a later incarnation outranks all other
    /// states of its node, even if it is unverified. It is therefore skipped until `view` has that
    /// incarnation.
    pub(super) fn refresh(&mut self, states: &BTreeMap<ChitchatId, NodeState>, view: &View) {
        self.examined_versions
            .retain(|id, _| states.contains_key(id));
        self.accepted.retain(|node, _| view.node(*node).is_some());

        for (id, state) in states {
            let owner = member_of(id);
            let versions = state.monotonic_property();
            let is_in_view = view
                .node(owner.node)
                .is_some_and(|info| info.id.incarnation >= owner.incarnation);
            if !is_in_view || owner.node == view.me.node {
                continue;
            }

            let previous_versions = self.examined_versions.insert(id.clone(), versions);
            if previous_versions != Some(versions) {
                self.verify(owner, state);
            }
        }
    }

    /// Accepts `state`, unless its signature is wrong or the accepted state of its node outranks
    /// it.
    fn verify(&mut self, owner: MemberId, state: &NodeState) {
        let keys: Keys = state
            .key_values()
            .filter(|(key, _)| *key != SIGNATURE_KEY)
            .map(|(key, value)| (key.to_owned(), value.to_owned()))
            .collect();
        let proof = state
            .get(SIGNATURE_KEY)
            .and_then(|proof| proof.split_once(' '));
        let (serial, signature) = proof.unwrap_or_default();
        let serial = serial.parse().unwrap_or_default();
        let incarnation = owner.incarnation;

        let certificate = self
            .certificates
            .get(&owner.node)
            .filter(|certificate| certificate.boot == incarnation.boot);
        if let Some(certificate) = certificate
            && !is_signed(
                &certificate.der,
                &statement(incarnation, serial, &keys),
                signature,
            )
        {
            // The state is forged, or has only partly arrived.
            return;
        }

        let entry = MemberKeys {
            incarnation,
            is_verified: certificate.is_some(),
            serial,
            keys,
        };
        let accepted = self.accepted.get(&owner.node);
        if !accepted.is_some_and(|accepted| accepted.outranks(&entry)) {
            self.accepted.insert(owner.node, entry);
        }
    }

    /// Returns each member whose state has been accepted, with its keys.
    pub(super) fn all(&self) -> impl Iterator<Item = (MemberId, &Keys)> {
        self.accepted.iter().map(|(&node, entry)| {
            (
                MemberId {
                    node,
                    incarnation: entry.incarnation,
                },
                &entry.keys,
            )
        })
    }
}
