//! What each member has said of itself, as far as that is believed. Any member can write any keys
//! in chitchat, so each signs its own, and once a link has shown its certificate nothing else
//! counts. Knows keys and values, not what they mean.

use std::collections::BTreeMap;

use callring_proto::base::ids::{Incarnation, MemberId, NodeId};
use callring_proto::cluster::view::View;
use chitchat::{ChitchatId, NodeState};
use rustls::pki_types::CertificateDer;

use super::{generation, member};
use crate::pki::{Signer, is_signed};
use crate::runtime::quic::FarEnd;

/// The key of a number that rises with each change, and the signature under all other keys.
pub(super) const PROOF: &str = "proof";
/// Members sign from this wire version on.
const SIGNS_FROM: u8 = 3;

pub(super) type Keys = BTreeMap<String, String>;

/// The value of [`PROOF`].
pub(super) fn proof(signer: &Signer, life: Incarnation, serial: u64, keys: &Keys) -> String {
    let signature = signer.sign(&statement(life, serial, keys));
    format!("{serial} {}", signature.unwrap_or_default())
}

fn statement(life: Incarnation, serial: u64, keys: &Keys) -> Vec<u8> {
    let all = ("callring metadata", generation(life), serial, keys);
    postcard::to_stdvec(&all).unwrap_or_default()
}

struct Word {
    life: Incarnation,
    signed: bool,
    serial: u64,
    keys: Keys,
}

/// See the file's head.
#[derive(Default)]
pub(super) struct Said {
    /// What each node showed last, and in which boot: another may have another certificate.
    certificates: BTreeMap<NodeId, (u32, CertificateDer<'static>)>,
    words: BTreeMap<NodeId, Word>,
    /// The versions at which each state was judged.
    judged: BTreeMap<ChitchatId, (u64, u64)>,
}

impl Said {
    pub(super) fn linked(&mut self, far: &FarEnd) {
        let MemberId { node, incarnation } = far.member;
        if let Some(certificate) = far.certificate.clone().filter(|_| far.wire >= SIGNS_FROM) {
            self.certificates
                .insert(node, (incarnation.boot, certificate));
            self.judged.retain(|id, _| member(id).node != node);
        }
    }

    /// Takes in what has changed. A life that membership does not know of has to wait for that: it
    /// would outrank all that its node says.
    pub(super) fn look(&mut self, states: &BTreeMap<ChitchatId, NodeState>, view: &View) {
        self.judged.retain(|id, _| states.contains_key(id));
        self.words.retain(|node, _| view.node(*node).is_some());
        for (id, state) in states {
            let (of, versions) = (member(id), state.monotonic_property());
            let known = view
                .node(of.node)
                .is_some_and(|one| one.id.incarnation >= of.incarnation);
            if known
                && of.node != view.me.node
                && self.judged.insert(id.clone(), versions) != Some(versions)
            {
                self.judge(of, state);
            }
        }
    }

    fn judge(&mut self, of: MemberId, state: &NodeState) {
        let keys = state.key_values().filter(|(key, _)| *key != PROOF);
        let keys: Keys = keys
            .map(|(key, value)| (key.to_owned(), value.to_owned()))
            .collect();
        let proof = state.get(PROOF).and_then(|proof| proof.split_once(' '));
        let (serial, signature) = proof.unwrap_or_default();
        let (life, serial) = (of.incarnation, serial.parse().unwrap_or_default());
        let shown = self
            .certificates
            .get(&of.node)
            .filter(|(boot, _)| *boot == life.boot);
        // Forged, or only a part of it has come yet.
        if shown.is_some_and(|(_, by)| !is_signed(by, &statement(life, serial, &keys), signature)) {
            return;
        }
        let word = Word {
            life,
            signed: shown.is_some(),
            serial,
            keys,
        };
        let rank = |word: &Word| (word.life, word.signed, word.serial);
        if self
            .words
            .get(&of.node)
            .is_none_or(|known| rank(known) <= rank(&word))
        {
            self.words.insert(of.node, word);
        }
    }

    pub(super) fn all(&self) -> impl Iterator<Item = (MemberId, &Keys)> {
        self.words.iter().map(|(&node, word)| {
            (
                MemberId {
                    node,
                    incarnation: word.life,
                },
                &word.keys,
            )
        })
    }
}
