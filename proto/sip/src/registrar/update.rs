//! Applies a REGISTER to the bindings atomically and builds the response (RFC 3261 10.3 steps 6 to
//! 8; NAMES.md N12 to N15).
//!
//! The request is parsed, ordered against the latest one with its Call-ID, and applied to a copy of
//! the bindings. The copy replaces the original only if every step succeeds.
//!
//! Most REGISTERs are refreshes, and replicating each would be costly. An entry therefore has a
//! *retention time*, longer than the granted expiry, for which replicas keep it. A refresh that
//! changes only the expiry and ends within that time is *quiet*: only the owner stores it (N10). A
//! removed entry stays as a *tombstone*, so that an old replica cannot restore it (N6).

use callring_base::flow::Flow;

use super::bindings::{Bindings, flow_hash, superseded};
use super::entry::{Contact, Entry, Registered, TOMBSTONE_MS};
use super::gruu;
use super::proxied::is_proxied;
use super::push::{self, PushParams};
use super::request::{
    ContactUpdate, Operation, RegisterRejection, RegisterRequest, flow_to_bind, same_uri,
};
use super::sequence::{RegisterOrder, last_request};
use crate::header::HeaderName;
use crate::message::Message;

/// The minimum time for which replicas retain an entry beyond its granted expiry. Refreshes within
/// it need no replication (N10).
const EXTRA_RETENTION_MS: u32 = 600_000;
/// With more than this many tombstones per allowed contact, registrations get only the minimum
/// expiry. Tombstones accumulate because a browser creates a new registration with each page load.
const TOMBSTONES_SOFT_MAX: usize = 4;
/// With this many tombstones per allowed contact, new registrations are rejected with 503.
const TOMBSTONES_MAX: usize = 16;
/// The number of previous flows remembered per registration, so that calls on them can find the new
/// flow.
const PREVIOUS_FLOWS_MAX: usize = 4;
/// The keep-alive interval sent in Flow-Timer, in seconds (RFC 5626 4.4.1).
const FLOW_TIMER_S: &str = "25";

/// The registrar's limits on expiry and on the number of contacts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RegistrationLimits {
    /// The minimum expiry in seconds. A shorter one is rejected with 423.
    pub min_s: u32,
    /// The expiry in seconds if the request specifies none.
    pub default_s: u32,
    /// The maximum expiry in seconds. A longer one is reduced to this.
    pub max_s: u32,
    /// The maximum expiry in seconds for UDP behind a NAT, where refreshes keep the mapping open.
    pub nat_s: u32,
    /// The maximum number of contacts per user.
    pub contacts: usize,
    /// If true, a contact beyond the limit evicts the registration that expires first. Otherwise it
    /// is rejected with 403.
    pub replaces: bool,
}

impl Default for RegistrationLimits {
    fn default() -> Self {
        Self {
            min_s: 60,
            default_s: 600,
            max_s: 7_200,
            nat_s: 60,
            contacts: 10,
            replaces: true,
        }
    }
}

/// The policy and circumstances for processing one REGISTER.
#[derive(Clone, Copy, Debug)]
pub struct RegisterPolicy {
    /// The limits that apply to the user.
    pub rules: RegistrationLimits,
    /// Whether push notifications are enabled.
    pub pushes: bool,
    /// Whether the request came from a proxy or trunk that a `[[peer]]` table configures, whose
    /// Path is trusted.
    pub by_peer: bool,
    /// Whether the credentials were verified. This is false if the lookup in the user directory has
    /// failed, or if only a PBX's spare server has received the request. The request then cannot
    /// shorten a binding or advance its CSeq.
    pub proven: bool,
}

impl From<&RegistrationLimits> for RegisterPolicy {
    fn from(rules: &RegistrationLimits) -> Self {
        Self {
            rules: *rules,
            pushes: false,
            by_peer: false,
            proven: true,
        }
    }
}

/// How a REGISTER changed the bindings.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BindingChange {
    /// No change.
    None,
    /// A refresh within the replicas' retention time, which needs no replication (N10).
    Quiet,
    /// A change that must be replicated.
    Fresh,
}

/// The response to a REGISTER.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RegisterResponse {
    /// The status code.
    pub status: u16,
    /// The reason phrase, or `None` for the default.
    pub reason: Option<&'static str>,
    /// Additional header fields, in order.
    pub fields: Vec<(&'static str, String)>,
    /// How the bindings changed.
    pub change: BindingChange,
}

impl From<RegisterRejection> for RegisterResponse {
    fn from(rejection: RegisterRejection) -> Self {
        Self {
            status: rejection.status,
            reason: Some(rejection.reason),
            fields: rejection.fields,
            change: BindingChange::None,
        }
    }
}

impl Bindings {
    /// Applies an authorised REGISTER to the bindings and returns the response. `flow` is the
    /// transport path on which it arrived, and `is_lost` tests whether a flow has failed.
    pub fn apply(
        &mut self,
        request: &Message,
        flow: &Flow,
        policy: impl Into<RegisterPolicy>,
        is_lost: impl Fn(&Flow) -> bool,
    ) -> RegisterResponse {
        let policy = policy.into();
        let mut register = match RegisterRequest::parse(request, flow) {
            Ok(register) => register,
            Err(rejection) => return rejection.into(),
        };
        if !policy.by_peer {
            register.drop_untrusted_path(flow);
        }

        let flow = &flow_to_bind(request, flow);
        let order = match self.latest_entry(register.id) {
            Some(entry) => {
                register.id = entry.id;
                RegisterOrder::of(&register, flow, entry)
            }
            None => RegisterOrder::Next,
        };

        // Change a copy, so that a rejection leaves the bindings as they were.
        let mut after = self.clone();
        let is_lost = |flow: &Flow| self.has_lost(flow) || is_lost(flow);
        let applied = match order {
            RegisterOrder::Next => after.update_contacts(&register, flow, &policy, is_lost),
            RegisterOrder::Retransmission => Ok(BindingChange::None),
            // The user agent has restarted its CSeq numbers, so it gets a new entry with the next
            // ID. Within the old entry, a merge would prefer the higher CSeq of any stale replica.
            RegisterOrder::Restart if policy.proven => {
                register.id = register.id.wrapping_add(1);
                after.update_contacts(&register, flow, &policy, is_lost)
            }
            RegisterOrder::Restart | RegisterOrder::Delayed => {
                // Retry-After is 64*T1, after which a lower CSeq no longer counts as delayed.
                let rejection = RegisterRejection::new(500, "CSeq Out Of Order");
                Err(rejection.with("Retry-After", TOMBSTONE_MS.div_ceil(1_000).to_string()))
            }
        };
        let change = match applied {
            Ok(change) => change,
            Err(rejection) => return rejection.into(),
        };

        let fields = after.ok_headers(request, &register, &policy);
        if !policy.proven {
            after.keep_only_longer_expiries(self, register.id);
        }
        // A PBX sends no call to a user whose registration there has expired.
        let keeps_tokens = policy.pushes && policy.proven && !is_proxied(&self.aor);
        if change == BindingChange::Fresh && keeps_tokens {
            after.update_tokens(self, &register, policy.rules.contacts);
        }
        if change != BindingChange::None {
            *self = after;
        }

        RegisterResponse {
            status: 200,
            reason: None,
            fields,
            change,
        }
    }

    /// Limits the effect of a REGISTER whose credentials were not verified. Entry `id` keeps its
    /// contacts and CSeq from `before`, and its lifetimes can only grow.
    fn keep_only_longer_expiries(&mut self, before: &Self, id: u64) {
        let old = before.entries.iter().find(|entry| entry.id == id);
        let new = self.entries.iter_mut().find(|entry| entry.id == id);
        if let (Some(old), Some(new)) = (old, new) {
            new.keep_only_longer_expiries(old);
        }
    }

    /// Whether a REGISTER only refreshes contacts that are already registered on the same flow and
    /// Path.
    #[must_use]
    pub fn is_refreshed_by(&self, request: &Message, flow: &Flow) -> bool {
        let Ok(register) = RegisterRequest::parse(request, flow) else {
            return false;
        };
        let Some(entry) = self.latest_entry(register.id) else {
            return false;
        };

        let flow = &flow_to_bind(request, flow);
        let has_same_route = |registration: &Registered| {
            flow_hash(&registration.flow) == flow_hash(flow) && registration.path == register.path
        };
        let is_bound = |update: &ContactUpdate| {
            entry.live().any(|(registration, contact)| {
                has_same_route(registration) && contact.value == update.value
            })
        };

        let updates = register.updates();
        !updates.is_empty()
            && updates
                .iter()
                .all(|update| update.expires != Some(0) && is_bound(update))
    }

    /// The header fields of the 200 response, which lists all current bindings (RFC 3261 10.3 step
    /// 8).
    fn ok_headers(
        &self,
        request: &Message,
        register: &RegisterRequest,
        policy: &RegisterPolicy,
    ) -> Vec<(&'static str, String)> {
        let mut fields: Vec<(&'static str, String)> = Vec::new();

        // A user agent with a GRUU uses it as its only Contact, which an intermediate proxy could
        // not route. So issue GRUUs only to direct clients.
        let issues_gruus = request.lists(HeaderName::Supported, "gruu")
            && request.values(HeaderName::Via).count() == 1;

        for (entry, registration, contact) in self.ranked_contacts() {
            let mut value = if entry.id == register.id {
                contact.value.clone()
            } else {
                push::without_push_params(&contact.value)
            };
            if issues_gruus
                && let Some(instance) = &registration.instance
                && let Some(uri) = gruu::public(&self.aor, instance)
            {
                value = format!("{value};pub-gruu=\"{uri}\"");
            }

            // A member that takes the bindings over extends each contact to its retention time,
            // because it may have missed quiet refreshes (N10). A REGISTER that is retransmitted
            // afterwards must still not be granted more than the maximum expiry.
            let limit = if entry.id == register.id {
                policy.rules.max_s
            } else {
                u32::MAX
            };
            let seconds = contact.remaining_ms.div_ceil(1_000).min(limit);
            fields.push(("Contact", format!("{value};expires={seconds}")));
        }

        if policy.pushes
            && let Some(value) = register
                .updates()
                .iter()
                .find_map(|update| push::capability(&update.value))
        {
            fields.push(("Feature-Caps", value));
        }
        if !register.path.is_empty() && request.lists(HeaderName::Supported, "path") {
            fields.push(("Path", register.path.join(", "))); // RFC 3327 5.3
        }
        if register.has_outbound() {
            fields.push(("Require", "outbound".to_owned()));
            fields.push(("Flow-Timer", FLOW_TIMER_S.to_owned()));
        }

        fields
    }

    /// Applies a REGISTER to the bindings (RFC 3261 10.3 steps 6 and 7).
    fn update_contacts(
        &mut self,
        register: &RegisterRequest,
        flow: &Flow,
        policy: &RegisterPolicy,
        is_lost: impl Fn(&Flow) -> bool,
    ) -> Result<BindingChange, RegisterRejection> {
        let updates = match &register.operation {
            Operation::Update(updates) if updates.is_empty() => return Ok(BindingChange::None),
            Operation::Update(updates) => updates,
            Operation::RemoveAll => return Ok(self.unbind_all(register, flow)),
        };

        let limits = &policy.rules;
        let existing_index = self
            .entries
            .iter()
            .position(|entry| entry.id == register.id);
        let tombstones = self.tombstones().count();
        let adds_entry =
            existing_index.is_none() && updates.iter().any(|update| update.expires != Some(0));
        if adds_entry && tombstones >= limits.contacts.saturating_mul(TOMBSTONES_MAX) {
            return Err(self.too_many_tombstones());
        }

        let expiry = ExpiryPolicy {
            limits,
            crowded: tombstones > limits.contacts.saturating_mul(TOMBSTONES_SOFT_MAX),
            pushes: policy.pushes,
            nat: register.behind_nat,
        };
        let requested = updates
            .iter()
            .map(|update| expiry.contact(update))
            .collect::<Result<Vec<Contact>, _>>()?;
        let requested_count = requested.len();

        let before = existing_index.map(|index| self.entries.remove(index));
        // A removal applies whichever Call-ID registered the contact (RFC 3261 10.3 step 7).
        let is_removed = |contact: &Contact| {
            requested
                .iter()
                .find(|listed| same_uri(&listed.value, &contact.value))
                .is_some_and(|listed| listed.remaining_ms == 0)
        };
        let removed_elsewhere =
            self.remove_where(|_, contact| contact.remaining_ms > 0 && is_removed(contact));

        let (mut entry, mut change) = updated_entry(before, requested, register, flow);
        if removed_elsewhere > 0 {
            change = BindingChange::Fresh;
        }
        if entry.registration.is_some() && change == BindingChange::Fresh {
            self.remove_superseded(&mut entry, is_lost);
        }

        self.entries.push(entry);
        self.entries.sort_unstable_by_key(|entry| entry.id);
        self.enforce_limit(register.id, requested_count, limits)?;
        Ok(change)
    }

    fn tombstones(&self) -> impl Iterator<Item = &Entry> {
        self.entries
            .iter()
            .filter(|entry| entry.registration.is_none())
    }

    /// The 503 for a user with too many tombstones. Retry-After is when the first of them expires.
    fn too_many_tombstones(&self) -> RegisterRejection {
        let wait_s = self
            .tombstones()
            .map(|entry| entry.retention_ms.div_ceil(1_000))
            .min();
        let rejection = RegisterRejection::new(503, "Too Many Registrations Have Gone");
        rejection.with("Retry-After", wait_s.unwrap_or(1).to_string())
    }

    /// Handles `Contact: *`.
    fn unbind_all(&mut self, register: &RegisterRequest, flow: &Flow) -> BindingChange {
        // Leave a tombstone, since an older REGISTER with this Call-ID may still arrive.
        if self.entries.iter().all(|entry| entry.id != register.id) {
            self.entries.push(Entry::new(register.id));
        }

        for entry in &mut self.entries {
            if entry.id == register.id {
                entry.cseq = register.cseq;
                entry.last = Some(last_request(register, flow));
            } else if entry.registration.is_none() {
                continue;
            }
            entry.make_tombstone(entry.retention_ms);
        }

        self.entries.sort_unstable_by_key(|entry| entry.id);
        BindingChange::Fresh
    }

    /// Removes the registrations that `entry` replaces, as when a user agent restarts with a new
    /// Call-ID. They are matched by Contact or push parameters, or by instance ID if their flow has
    /// failed, since two live user agents may share an instance ID (FLOWS.md F3.2).
    fn remove_superseded(&mut self, entry: &mut Entry, is_lost: impl Fn(&Flow) -> bool) {
        let Some(new) = &mut entry.registration else {
            return;
        };

        for other in &mut self.entries {
            let Some(old) = &other.registration else {
                continue;
            };
            let same_instance = new.instance.is_some() && new.instance == old.instance;
            let same_reg_id = new.reg_id == old.reg_id;
            // Each `reg-id` of an instance is a separate binding, whatever its Contact (RFC 5626
            // 6).
            let is_parallel_flow =
                same_instance && !same_reg_id && new.reg_id.is_some() && old.reg_id.is_some();

            let matches_by_contact = !is_parallel_flow && share_contact(old, new);
            let is_superseded =
                matches_by_contact || (same_instance && same_reg_id && is_lost(&old.flow));
            if is_superseded {
                new.previous_flows.push(superseded(flow_hash(&old.flow)));
                other.make_tombstone(other.retention_ms);
            }
        }
    }

    /// Enforces the maximum number of contacts per user (N14) by evicting the registration that
    /// expires first. If only entry `newest` is left, its oldest contact is evicted, but none of
    /// the `requested_count` that the request lists. Returns the 403 if eviction is disabled or
    /// does not suffice.
    fn enforce_limit(
        &mut self,
        newest: u64,
        requested_count: usize,
        limits: &RegistrationLimits,
    ) -> Result<(), RegisterRejection> {
        let too_many = || RegisterRejection::new(403, "Too Many Contacts");
        loop {
            let count: usize = self.entries.iter().map(|entry| entry.live().count()).sum();
            if count <= limits.contacts {
                return Ok(());
            }
            if !limits.replaces {
                return Err(too_many());
            }

            let expires_in =
                |entry: &Entry| entry.live().map(|(_, contact)| contact.remaining_ms).max();
            let first_to_expire = self
                .entries
                .iter_mut()
                .filter(|entry| entry.id != newest && entry.live().next().is_some())
                .min_by_key(|entry| expires_in(entry));
            if let Some(entry) = first_to_expire {
                entry.make_tombstone(entry.retention_ms);
                continue;
            }

            if count <= requested_count {
                return Err(too_many());
            }
            let Some(entry) = self.entries.iter_mut().find(|entry| entry.id == newest) else {
                return Ok(());
            };

            // The predicate matches only the first contact, which is the oldest.
            let mut is_first = true;
            if entry.remove(|_| std::mem::take(&mut is_first)) == 0 {
                return Ok(());
            }
        }
    }
}

/// Determines the expiry granted to each contact.
struct ExpiryPolicy<'a> {
    limits: &'a RegistrationLimits,
    /// The user has so many tombstones that only the minimum expiry is granted.
    crowded: bool,
    /// The user agent is behind a NAT, whose mapping only refreshes keep open.
    nat: bool,
    /// Push notifications are enabled.
    pushes: bool,
}

impl ExpiryPolicy<'_> {
    /// Returns the contact with its granted expiry, or the 423 if the requested one is too short.
    fn contact(&self, update: &ContactUpdate) -> Result<Contact, RegisterRejection> {
        let RegistrationLimits {
            min_s,
            default_s,
            max_s,
            nat_s,
            ..
        } = *self.limits;
        let requested = update.expires.unwrap_or(default_s);
        if requested > 0 && requested < min_s {
            let rejection = RegisterRejection::new(423, "Interval Too Brief");
            return Err(rejection.with("Min-Expires", min_s.to_string()));
        }

        let mut max = if self.crowded { min_s } else { max_s };
        // A user agent that is woken by push need not keep its NAT mapping open.
        let uses_push = self.pushes && PushParams::of_contact(&update.value).is_some();
        if self.nat && !uses_push {
            max = max.min(nat_s);
        }

        Ok(Contact {
            value: update.value.clone(),
            weight: update.weight,
            remaining_ms: requested.min(max).saturating_mul(1_000),
            flow: None,
            cseq: 0,
        })
    }
}

/// Returns the entry with the requested contacts applied. Its other contacts are kept (RFC 3261
/// 10.3 step 7), unless the request has an instance ID. The entry then belongs to a single user
/// agent (RFC 5626 3.1), so its latest contact replaces the others. This happens when the user
/// agent registers again with the address that it learnt from our response.
fn updated_entry(
    before: Option<Entry>,
    requested: Vec<Contact>,
    register: &RegisterRequest,
    flow: &Flow,
) -> (Entry, BindingChange) {
    let mut entry = before.unwrap_or_else(|| Entry::new(register.id));
    let old = entry.registration.take();
    let retention_ms = entry.retention_ms;
    let cseq = register.cseq;

    entry.cseq = cseq;
    entry.last = Some(last_request(register, flow));

    // Record what the request removes, so that a merge with an older replica cannot restore it.
    if register.instance.is_some() {
        entry.removed.remove_below(cseq.into());
    } else {
        entry.removed.record(&requested, old.as_ref(), cseq);
    }

    let mut contacts = match &old {
        Some(old) if register.instance.is_none() => unlisted_contacts(old, &requested, flow),
        _ => Vec::new(),
    };
    let longest_expiry_ms = requested
        .iter()
        .map(|contact| contact.remaining_ms)
        .max()
        .unwrap_or(0);
    for contact in requested {
        if contact.remaining_ms > 0 {
            contacts.push(Contact { cseq, ..contact });
        }
    }
    entry.removed.trim(cseq, &mut contacts);

    if contacts.is_empty() {
        // The entry becomes a tombstone, which must outlive every replica of the registration.
        entry.retention_ms = retention_ms.saturating_add(TOMBSTONE_MS);
        return (entry, BindingChange::Fresh);
    }

    let registration = Registered {
        previous_flows: previous_flows(old.as_ref(), flow),
        contacts,
        flow: flow.clone(),
        path: register.path.clone(),
        instance: register.instance.clone(),
        reg_id: register.reg_id,
        agent: register.agent.clone(),
    };

    let quiet = old.is_some_and(|old| is_same_except_expiry(&old, &registration))
        && longest_expiry_ms <= retention_ms;
    if !quiet {
        // Leave time for quiet refreshes: one more expiry, and at least `EXTRA_RETENTION_MS`.
        entry.retention_ms = retention_ms
            .max(longest_expiry_ms.saturating_add(longest_expiry_ms.max(EXTRA_RETENTION_MS)));
    }
    entry.registration = Some(registration);

    let change = if quiet {
        BindingChange::Quiet
    } else {
        BindingChange::Fresh
    };
    (entry, change)
}

/// The unexpired contacts of `old` that a REGISTER on `flow` does not list. Each keeps its flow.
fn unlisted_contacts(old: &Registered, requested: &[Contact], flow: &Flow) -> Vec<Contact> {
    let mut unlisted = Vec::new();
    for contact in &old.contacts {
        let is_listed = requested
            .iter()
            .any(|listed| same_uri(&listed.value, &contact.value));
        if is_listed || contact.remaining_ms == 0 {
            continue;
        }

        let own_flow = contact.flow.as_deref().unwrap_or(&old.flow);
        unlisted.push(Contact {
            flow: (own_flow != flow).then(|| Box::new(own_flow.clone())),
            ..contact.clone()
        });
    }
    unlisted
}

/// The hashes of the latest flows that a registration used before `flow`, oldest first.
fn previous_flows(old: Option<&Registered>, flow: &Flow) -> Vec<u64> {
    let Some(old) = old else {
        return Vec::new();
    };

    let mut hashes = old.previous_flows.clone();
    hashes.push(flow_hash(&old.flow));
    hashes.retain(|hash| *hash != flow_hash(flow));
    hashes.drain(..hashes.len().saturating_sub(PREVIOUS_FLOWS_MAX));
    hashes
}

/// Whether two registrations have a contact with an equivalent URI or the same push parameters.
fn share_contact(old: &Registered, new: &Registered) -> bool {
    for old_contact in &old.contacts {
        let push = PushParams::of_contact(&old_contact.value);
        for new_contact in &new.contacts {
            let same_push = || push.is_some() && push == PushParams::of_contact(&new_contact.value);
            if same_uri(&new_contact.value, &old_contact.value) || same_push() {
                return true;
            }
        }
    }
    false
}

/// Whether two registrations differ only in their expiry.
fn is_same_except_expiry(old: &Registered, new: &Registered) -> bool {
    let values = |registration: &Registered| -> Vec<(String, u16)> {
        registration
            .contacts
            .iter()
            .map(|contact| (contact.value.clone(), contact.weight))
            .collect()
    };
    values(old) == values(new)
        && (&old.flow, &old.path, &old.agent) == (&new.flow, &new.path, &new.agent)
        && (&old.instance, old.reg_id) == (&new.instance, new.reg_id)
}
