//! Keeps the push tokens of a user's endpoints beyond the expiry of their bindings (NAMES.md N29).
//!
//! A push service may drop the notifications that make a sleeping app refresh its binding, and
//! still deliver one for a call. A *dormant* binding is one that has expired while its token is
//! kept. It is never dialled, but a call sends it a push and waits for its REGISTER.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use callring_base::limits::CONTACTS_MAX;
use callring_base::sort::DynSort as _;
use serde::{Deserialize, Serialize};

use super::bindings::{Binding, Bindings};
use super::push::{PushParams, TokenId};
use super::request::{Operation, RegisterRequest, uri_of};

/// How long a token is kept after its last replicated REGISTER: 30 days.
const TOKEN_RETENTION_MS: u32 = 30 * 86_400_000;

/// A push token, or the tombstone that keeps a merge from restoring it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct KeptToken {
    id: TokenId,
    /// Counts the changes. In a merge, the higher version wins.
    version: u32,
    remaining_ms: u32,
    /// The token's latest binding, or `None` for a tombstone.
    binding: Option<Binding>,
}

impl KeptToken {
    /// Orders the copies of one token. Of two concurrent changes, the removal wins.
    fn rank(&self) -> (u32, bool) {
        (self.version, self.binding.is_none())
    }

    fn remove(&mut self) {
        self.version = self.version.saturating_add(1);
        self.binding = None;
    }
}

/// The push tokens of one user, ordered by ID.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct KeptTokens(Vec<KeptToken>);

fn token_of(binding: &Binding) -> Option<TokenId> {
    PushParams::of(&binding.uri).map(|push| push.id())
}

impl KeptTokens {
    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns the longest time for which a token is still kept.
    pub(crate) fn retention_ms(&self) -> u32 {
        let remaining = self.0.iter().map(|token| token.remaining_ms);
        remaining.max().unwrap_or(0)
    }

    pub(crate) fn age_by(&mut self, ms: u32) {
        self.0.retain_mut(|token| {
            token.remaining_ms = token.remaining_ms.saturating_sub(ms);
            token.remaining_ms > 0
        });
    }

    /// Merges two replicas.
    pub(super) fn join(mut self, other: Self) -> Self {
        self.0.extend(other.0);
        self.0.dyn_sort_by_key(|token| {
            let binding = token.binding.as_ref().map(|binding| binding.id);
            (
                token.id,
                Reverse((token.rank(), token.remaining_ms, binding)),
            )
        });
        self.0.dedup_by_key(|token| token.id);
        self.truncate();
        self
    }

    /// Whether merging `other` would change no token, ignoring their remaining times.
    pub(super) fn has_all(&self, other: &Self) -> bool {
        let mut aged = other.clone();
        aged.age_by(super::entry::EXPIRY_SLACK_MS);
        let joined = self.clone().join(aged);
        let state = |token: &KeptToken| (token.id, token.rank());
        joined.0.iter().map(state).eq(self.0.iter().map(state))
    }

    /// Drops the oldest entries beyond [`CONTACTS_MAX`], tombstones first.
    fn truncate(&mut self) {
        let order = |token: &KeptToken| Reverse((token.binding.is_some(), token.remaining_ms));
        self.0.dyn_sort_by_key(order);
        self.0.truncate(CONTACTS_MAX);
        self.0.dyn_sort_by_key(|token| token.id);
    }

    /// Keeps the token of a binding that has just been registered.
    fn insert(&mut self, id: TokenId, binding: &Binding) {
        let old = self.0.extract_if(.., |token| token.id == id).next();
        self.0.push(KeptToken {
            id,
            version: old.map_or(0, |old| old.version.saturating_add(1)),
            remaining_ms: TOKEN_RETENTION_MS,
            binding: Some(binding.to_dormant()),
        });
        self.truncate();
    }

    /// Removes the matching tokens, and returns how many there were.
    pub(super) fn remove_where(&mut self, matches: impl Fn(TokenId, &Binding) -> bool) -> usize {
        let is_match = |token: &&mut KeptToken| {
            let binding = token.binding.as_ref();
            binding.is_some_and(|binding| matches(token.id, binding))
        };
        let mut removed = 0_usize;
        for token in self.0.iter_mut().filter(is_match) {
            token.remove();
            removed = removed.saturating_add(1);
        }
        removed
    }

    fn bindings(&self) -> impl Iterator<Item = (TokenId, &Binding)> {
        let tokens = self.0.iter();
        tokens.filter_map(|token| Some((token.id, token.binding.as_ref()?)))
    }

    /// Removes the oldest tokens beyond `max`.
    fn enforce_limit(&mut self, max: usize) {
        let mut kept = Vec::from_iter(self.0.iter_mut().filter(|token| token.binding.is_some()));
        kept.dyn_sort_by_key(|token| Reverse(token.remaining_ms));
        kept.into_iter().skip(max).for_each(KeptToken::remove);
    }
}

impl Bindings {
    /// The current bindings, followed by the dormant ones.
    #[must_use]
    pub fn current_and_dormant(&self) -> Vec<Binding> {
        let mut all = self.current();
        if self.tokens.is_empty() {
            return all;
        }

        let bound = BTreeSet::from_iter(all.iter().filter_map(token_of));
        let dormant = self.tokens.bindings().filter(|(id, _)| !bound.contains(id));
        all.extend(dormant.map(|(_, binding)| binding.clone()));
        all
    }

    /// Removes a token that the push service has rejected, with its bindings. Returns whether that
    /// has changed anything.
    pub fn remove_token(&mut self, id: TokenId) -> bool {
        let has_token =
            |value: &str| PushParams::of_contact(value).is_some_and(|push| push.id() == id);
        let contacts = self.remove_where(|_, contact| has_token(&contact.value));
        let tokens = self.tokens.remove_where(|kept, _| kept == id);
        contacts > 0 || tokens > 0
    }

    /// Applies a REGISTER to the tokens, after it has changed the bindings from `before`. The user
    /// keeps at most `max` tokens.
    pub(super) fn update_tokens(&mut self, before: &Self, register: &RegisterRequest, max: usize) {
        let updates = register.updates();
        let listed = BTreeSet::from_iter(
            updates
                .iter()
                .filter_map(|update| PushParams::of_contact(&update.value).map(|push| push.id())),
        );
        if self.tokens.is_empty() && listed.is_empty() {
            return;
        }

        let current = self.current();
        let bound = BTreeSet::from_iter(current.iter().filter_map(token_of));
        let was_bound = BTreeSet::from_iter(before.current().iter().filter_map(token_of));

        // An endpoint gives its token up if it unregisters, or registers with another or none.
        let addresses = Vec::from_iter(
            updates
                .iter()
                .filter_map(|update| uri_of(&super::push::without_push_params(&update.value))),
        );
        let is_from_endpoint = |binding: &Binding| match &binding.instance {
            Some(instance) => register.instance.as_ref() == Some(instance),
            None => uri_of(&super::push::without_push_params(&format!(
                "<{}>",
                binding.uri
            )))
            .is_some_and(|address| addresses.contains(&address)),
        };
        let removes_all = matches!(register.operation, Operation::RemoveAll);
        self.tokens.remove_where(|id, binding| {
            let is_affected = removes_all
                || was_bound.contains(&id)
                || listed.contains(&id)
                || is_from_endpoint(binding);
            is_affected && !bound.contains(&id)
        });

        for id in listed {
            if let Some(binding) = current.iter().find(|binding| token_of(binding) == Some(id)) {
                self.tokens.insert(id, binding);
            }
        }
        self.tokens.enforce_limit(max);
    }
}
