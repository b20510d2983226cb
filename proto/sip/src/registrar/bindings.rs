//! The bindings of one address-of-record (RFC 3261 10.3), with one entry per Call-ID.
//!
//! The owner changes a user's bindings, and other members keep replicas, from which they can take
//! over. For each contact the later REGISTER wins (NAMES.md N12). Each entry has a *retention
//! time*, longer than the granted expiry, for which replicas keep it. A removed entry stays as a
//! *tombstone* until no replica can still have it, so that a merge cannot restore it (N6).

use std::cmp::Reverse;
use std::collections::BTreeMap;

use callring_base::flow::{Flow, FlowId, Transport};
use callring_base::sort::DynSort as _;
use callring_base::task::Task;
use serde::{Deserialize, Serialize};

use super::at_servers::AtServers;
use super::dormant::KeptTokens;
use super::entry::{Contact, EXPIRY_SLACK_MS, Entry, Registered};
use super::request::{stable_hash, uri_of};
use crate::resolve::target_of;
use crate::uri::Uri;

/// The maximum number of closed connections recorded per user. Others are discovered when a call
/// fails.
const LOST_MAX: usize = 32;

/// The bindings of one address-of-record.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Bindings {
    /// The address-of-record, such as `sip:alice@example.com`.
    pub(super) aor: String,
    pub(crate) entries: Vec<Entry>,
    /// Connections known to be closed. Replicas need not receive changes to this list.
    pub(super) lost: Vec<FlowId>,
    /// Whether the latest change has yet to be accepted by the registration webhook.
    #[serde(skip)]
    pub is_unreported: bool,
    /// Whether a registration was dropped on deserialisation because its retention time had passed.
    #[serde(skip)]
    pub(crate) dropped_expired: bool,
    /// The registrations at the servers of a PBX. A replica may lack them, so
    /// [`Bindings::has_all`] ignores them.
    #[doc(hidden)]
    #[serde(skip)]
    pub at_servers: AtServers,
    #[serde(skip)]
    pub(crate) tokens: KeptTokens,
}

/// A registered contact and how to reach it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Binding {
    /// The binding's ID, which is stable as long as its flow stays the same.
    pub id: u64,
    /// The user agent's ID, which is stable across flows until the user agent restarts.
    pub phone: u64,
    /// The contact's SIP URI.
    pub uri: String,
    /// The `q` value in thousandths. Higher values are called first.
    pub weight: u16,
    /// The seconds until the binding expires. It is 0 if only its push token is still kept.
    pub expires_s: u32,
    /// The Path values of its REGISTER, to be used as the route set (RFC 3327).
    pub routes: Vec<String>,
    /// The flow on which its REGISTER arrived.
    pub flow: Flow,
    /// The `+sip.instance` parameter, if any (RFC 5626).
    pub instance: Option<String>,
    /// The `reg-id` parameter, which identifies one flow of the instance.
    pub reg_id: Option<u32>,
    /// The User-Agent header.
    pub agent: String,
    /// The [`flow_hash`] of each earlier flow of this user agent. The flows of registrations that
    /// this one replaced are listed too, in their [`superseded`] form.
    previous_flows: Vec<u64>,
    /// Whether the contact is reachable, as far as this member knows.
    pub is_there: bool,
    /// The task that sends a push notification for this call, so that the user agent registers
    /// again (RFC 8599). `None` if it did not request push or push is not configured.
    #[serde(skip)]
    pub wake: Option<Task>,
}

impl Binding {
    /// Whether a status means that a proxy could not reach the user agent: 430 (RFC 5626 5.3) or
    /// Kamailio's 477. For a push-enabled user agent (`sleeps`), 408, 500 and 503 also count.
    #[must_use]
    pub const fn is_unreached(status: u16, sleeps: bool) -> bool {
        matches!(status, 430 | 477) || sleeps && matches!(status, 408 | 500 | 503)
    }

    /// Returns this binding as it is listed after its expiry. It has no path to the endpoint.
    pub(super) fn to_dormant(&self) -> Self {
        Self {
            expires_s: 0,
            is_there: false,
            routes: Vec::new(),
            ..self.clone()
        }
    }

    /// Whether the contact advertises a TCP listening port at its source IP (NAMES.md N16). The
    /// connection's own source port does not count, since the user agent only learnt that from
    /// `rport`.
    #[must_use]
    pub fn listens(&self) -> bool {
        // The address of an expired binding may belong to another host by now.
        if self.flow.transport() != Transport::Tcp || self.reg_id.is_some() || self.expires_s == 0 {
            return false;
        }

        let source = self.flow.remote;
        let uri = Uri::parse(&self.uri)
            .ok()
            .filter(|uri| uri.param("ob").is_none());
        uri.as_ref().and_then(target_of).is_some_and(|target| {
            target.transport == Transport::Tcp
                && target.address.ip().to_canonical() == source.ip().to_canonical()
                && target.address.port() != source.port()
        })
    }

    /// Whether this binding replaced one that was registered on `flow`, because the user agent
    /// restarted or another one uses the same identity (FLOWS.md F3.2).
    #[must_use]
    pub fn succeeds(&self, flow: &Flow) -> bool {
        self.previous_flows.contains(&superseded(flow_hash(flow)))
            && flow_hash(flow) != flow_hash(&self.flow)
    }

    /// Whether [`Binding::came_by`] or [`Binding::succeeds`] holds for the flow with this hash.
    pub(super) fn has_replaced(&self, hash: u64) -> bool {
        self.previous_flows
            .iter()
            .any(|previous| *previous == hash || *previous == superseded(hash))
            && flow_hash(&self.flow) != hash
    }

    /// Whether the user agent previously registered on `flow` and has since moved to another flow.
    #[must_use]
    pub fn came_by(&self, flow: &Flow) -> bool {
        self.previous_flows.contains(&flow_hash(flow))
    }
}

/// A hash that identifies one of a user agent's flows. For UDP, it omits the member that received
/// the REGISTER, since any member can send to that address.
pub(super) fn flow_hash(flow: &Flow) -> u64 {
    stable_hash(&(flow.remote, flow.id()))
}

/// The form in which `previous_flows` stores the flow hash of a registration that was replaced, as
/// opposed to an earlier flow of the same registration. Inverting the bits lets one list hold both.
pub(super) const fn superseded(hash: u64) -> u64 {
    !hash
}

impl Bindings {
    /// Creates an empty set of bindings.
    #[must_use]
    pub fn new(aor: &str) -> Self {
        Self {
            aor: aor.to_owned(),
            ..Self::default()
        }
    }

    /// Sets the address-of-record if it is still empty, as after a merge of empty replicas.
    pub fn belongs_to(&mut self, aor: &str) {
        if self.aor.is_empty() {
            aor.clone_into(&mut self.aor);
        }
    }

    /// The address-of-record.
    #[must_use]
    pub fn aor(&self) -> &str {
        &self.aor
    }

    /// Merges two replicas.
    #[must_use]
    pub fn join(self, other: Self) -> Self {
        let aor = self.aor.max(other.aor);

        let mut lost = self.lost;
        lost.extend(other.lost.into_iter().take(LOST_MAX));
        lost.sort_unstable();
        lost.dedup();

        let mut entries_by_id: BTreeMap<u64, Entry> = BTreeMap::new();
        for entry in self.entries.into_iter().chain(other.entries) {
            let joined = match entries_by_id.remove(&entry.id) {
                Some(first) => first.merge(entry),
                None => entry,
            };
            entries_by_id.insert(joined.id, joined);
        }

        Self {
            aor,
            entries: entries_by_id.into_values().collect(),
            lost,
            is_unreported: self.is_unreported || other.is_unreported,
            dropped_expired: self.dropped_expired || other.dropped_expired,
            at_servers: self.at_servers.max(other.at_servers),
            tokens: self.tokens.join(other.tokens),
        }
    }

    /// Whether merging `other` would add nothing. Entries that are about to expire are ignored.
    #[must_use]
    pub fn has_all(&self, other: &Self) -> bool {
        let has_tokens = other.tokens.is_empty() || self.tokens.has_all(&other.tokens);
        has_tokens
            && other
                .entries
                .iter()
                .filter(|entry| entry.retention_ms > EXPIRY_SLACK_MS)
                .all(|entry| {
                    let own = self.entries.iter().find(|own| own.id == entry.id);
                    own.is_some_and(|own| own.subsumes(entry))
                })
    }

    /// Extends every contact to its entry's retention time after a takeover. The previous owner may
    /// have granted refreshes within that time without replicating them, so a contact that looks
    /// expired here may still be valid (NAMES.md N10).
    pub fn inherit(&mut self) {
        for entry in &mut self.entries {
            let retention_ms = entry.retention_ms;
            for contact in entry.contacts_mut() {
                contact.remaining_ms = retention_ms;
            }
        }
    }

    /// Records that a connection has closed. Returns false if no binding uses it, it is already
    /// recorded, or the list is full.
    pub fn mark_lost(&mut self, flow: FlowId) -> bool {
        let flows = self.registrations().flat_map(|registration| {
            let others = registration
                .contacts
                .iter()
                .filter_map(|contact| contact.flow.as_deref());
            others.chain([&registration.flow])
        });
        let used: Vec<FlowId> = flows.filter_map(Flow::id).collect();
        self.lost.retain(|lost| used.contains(lost));

        if !used.contains(&flow) || self.lost.contains(&flow) || self.lost.len() >= LOST_MAX {
            return false;
        }
        self.lost.push(flow);
        true
    }

    pub(super) fn has_lost(&self, flow: &Flow) -> bool {
        flow.id().is_some_and(|id| self.lost.contains(&id))
    }

    /// The registrations, without tombstones.
    fn registrations(&self) -> impl Iterator<Item = &Registered> {
        self.entries.iter().flat_map(|entry| &entry.registration)
    }

    /// The unexpired contacts, by descending `q` and then descending remaining time.
    pub(super) fn ranked_contacts(&self) -> Vec<(&Entry, &Registered, &Contact)> {
        let mut ranked: Vec<_> = self
            .entries
            .iter()
            .flat_map(|entry| {
                entry
                    .live()
                    .map(move |(registration, contact)| (entry, registration, contact))
            })
            .collect();
        ranked.dyn_sort_by_key(|(_, _, contact)| {
            (Reverse(contact.weight), Reverse(contact.remaining_ms))
        });
        ranked
    }

    /// The current bindings, most preferred first.
    #[must_use]
    pub fn current(&self) -> Vec<Binding> {
        self.ranked_contacts()
            .into_iter()
            .filter_map(|(entry, registration, contact)| {
                let flow = contact.flow.as_deref().unwrap_or(&registration.flow);
                // Any member can reach a UDP contact, so the member that received the REGISTER is
                // not part of the ID.
                let route = (flow.remote, flow.id(), &contact.value, &registration.path);
                // Without an instance ID, one Call-ID may register several user agents.
                let user_agent = registration.instance.is_none().then_some(&contact.value);

                Some(Binding {
                    id: entry.id ^ stable_hash(&route),
                    phone: entry.id ^ stable_hash(&user_agent),
                    uri: uri_of(&contact.value)?,
                    weight: contact.weight,
                    expires_s: contact.remaining_ms.div_ceil(1_000),
                    routes: registration.path.clone(),
                    flow: flow.clone(),
                    instance: registration.instance.clone(),
                    reg_id: registration.reg_id,
                    agent: registration.agent.clone(),
                    previous_flows: registration.previous_flows.clone(),
                    // With a Path, calls go through the proxy and do not depend on this flow.
                    is_there: !registration.path.is_empty() || !self.has_lost(flow),
                    wake: None,
                })
            })
            .collect()
    }

    /// Removes expired contacts, which [`Bindings::inherit`] would otherwise extend after a
    /// takeover. Returns whether there were any.
    pub fn sweep(&mut self) -> bool {
        let mut any_expired = std::mem::take(&mut self.dropped_expired);
        for entry in &mut self.entries {
            any_expired |= entry.remove(|contact| contact.remaining_ms == 0) > 0;
        }
        any_expired
    }

    /// Whether this instance has registered a `reg-id` above 1, and so uses several flows (RFC 5626
    /// 4.2).
    #[must_use]
    pub fn has_several_flows(&self, instance: &str) -> bool {
        self.registrations().any(|registration| {
            registration.instance.as_deref() == Some(instance) && registration.reg_id > Some(1)
        })
    }

    /// Returns a fingerprint of the current contacts and their source addresses, ignoring expiry
    /// times.
    #[must_use]
    pub fn fingerprint(&self) -> u64 {
        self.entries
            .iter()
            .flat_map(Entry::live)
            .map(|(registration, contact)| stable_hash(&(&contact.value, registration.flow.remote)))
            .fold(0, u64::wrapping_add)
    }

    /// Removes all bindings, or those for `uri`, at an operator's request. Returns how many were
    /// removed.
    pub fn unbind(&mut self, uri: Option<&str>) -> usize {
        let tokens = self
            .tokens
            .remove_where(|_, binding| uri.is_none_or(|uri| binding.uri == uri));
        let contacts = self.remove_where(|_, contact| {
            let own = uri_of(&contact.value);
            uri.is_none_or(|uri| own.as_deref() == Some(uri))
        });
        contacts.max(tokens)
    }

    /// Whether more than one Call-ID has bindings.
    #[must_use]
    pub fn has_several(&self) -> bool {
        self.registrations().nth(1).is_some()
    }

    /// Removes the registration on `old`, because its user agent restarted and registered on `new`.
    /// Returns false unless both exist with the same instance ID.
    pub fn replace(&mut self, old: &Flow, new: &Flow) -> bool {
        let Some(replacement) = self
            .registrations()
            .find(|registration| registration.flow == *new)
        else {
            return false;
        };

        let is_old = |registration: &Registered| {
            registration.flow == *old && registration.instance == replacement.instance
        };
        let entry = self
            .entries
            .iter()
            .find(|entry| entry.registration.as_ref().is_some_and(is_old));
        let Some(removed) = entry.map(|entry| entry.id) else {
            return false;
        };

        self.remove_where(|id, _| id == removed) > 0
    }

    /// Removes the contacts that match a predicate over entry ID and contact. Returns how many were
    /// removed.
    pub(super) fn remove_where(&mut self, matches: impl Fn(u64, &Contact) -> bool) -> usize {
        let mut removed = 0_usize;
        for entry in &mut self.entries {
            let id = entry.id;
            removed = removed.saturating_add(entry.remove(|contact| matches(id, contact)));
        }
        removed
    }
}
