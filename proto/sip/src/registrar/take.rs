//! A REGISTER is taken into the book, all of it or nothing, and answered: RFC 3261 10.3, steps 6 to
//! 8; NAMES.md N12 to N15.

use super::book::{Book, Bound, Contact, Entry, STONE_MS, way_of};
use super::gruu;
use super::push::{self, Push};
use super::register::{Asks, Refusal, Register, Wish};
use crate::header::{HeaderName, NameAddr};
use crate::message::Message;
use callring_base::flow::Flow;

/// Copies keep an entry for this much longer than its phone was told, at least: refreshes cost no
/// record until then (N10).
const KEPT_MORE_MS: u32 = 600_000;
/// Registrations that have gone, for each contact there may be, above which new ones are short, and
/// above which there are none: a browser has another one with each page.
const CROWD: usize = 4;
const STONES: usize = 16;
/// Ways of one phone that are remembered: calls that it had by one of them find it again.
const WAYS_KEPT: usize = 4;
/// What a phone is asked to say so that its way stays open, in seconds (RFC 5626 4.4.1).
const FLOW_TIMER_S: &str = "25";

/// For how long phones may register, and how many.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Rules {
    /// Seconds below which a registration is refused with 423.
    pub min_s: u32,
    /// Seconds of one that says nothing of it.
    pub default_s: u32,
    /// Seconds that a longer one is cut down to.
    pub max_s: u32,
    /// The same for a phone behind a NAT on UDP: its refreshes keep the way open.
    pub nat_s: u32,
    /// Contacts of one user.
    pub contacts: usize,
    /// Whether one more takes the place of the oldest; else it is refused with 403.
    pub replaces: bool,
}

impl Default for Rules {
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

/// What holds for one REGISTER.
#[derive(Clone, Copy, Debug)]
pub struct Terms {
    /// The rules of its user.
    pub rules: Rules,
    /// Phones can be woken by push notifications.
    pub pushes: bool,
    /// A peer has brought it: its Path may lead anywhere.
    pub by_peer: bool,
    /// Its password was checked. If not it makes nothing shorter, and no later REGISTER a late one.
    pub proven: bool,
}

impl From<&Rules> for Terms {
    fn from(rules: &Rules) -> Self {
        Self {
            rules: *rules,
            pushes: false,
            by_peer: false,
            proven: true,
        }
    }
}

/// What has become of the book.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Change {
    /// Nothing.
    None,
    /// Something that copies need not know: a registration lasts longer, and they keep it for as
    /// long as that (N10).
    Quiet,
    /// Something that must not be lost.
    Fresh,
}

/// The answer to a REGISTER.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Answer {
    /// The status.
    pub status: u16,
    /// The words beside it, if not the usual ones.
    pub reason: Option<&'static str>,
    /// Further header fields, in order.
    pub fields: Vec<(&'static str, String)>,
    /// What has become of the book.
    pub change: Change,
}

impl From<Refusal> for Answer {
    fn from(refusal: Refusal) -> Self {
        Self {
            status: refusal.status,
            reason: Some(refusal.reason),
            fields: refusal.fields,
            change: Change::None,
        }
    }
}

impl Book {
    /// Takes a REGISTER that came by `flow` from whom it is about. `is_lost`: whether nobody can be
    /// reached by a way any more.
    pub fn take(
        &mut self,
        request: &Message,
        flow: &Flow,
        terms: impl Into<Terms>,
        is_lost: impl Fn(&Flow) -> bool,
    ) -> Answer {
        let terms = terms.into();
        let mut register = match Register::read(request) {
            Ok(register) => register,
            Err(refusal) => return refusal.into(),
        };
        if !terms.by_peer {
            register.heed_path(flow);
        }
        let mut after = self.clone();
        let is_lost = |flow: &Flow| self.has_lost(flow) || is_lost(flow);
        match after.follow(&register, flow, &terms, is_lost) {
            Ok(change) => {
                let fields = after.accept(request, &register, &terms);
                if !terms.proven {
                    after.only_prolongs(self, register.id);
                }
                if change != Change::None {
                    *self = after;
                }
                Answer {
                    status: 200,
                    reason: None,
                    fields,
                    change,
                }
            }
            Err(refusal) => refusal.into(),
        }
    }

    /// An entry has the order that it had `before`, and lasts as long at least.
    fn only_prolongs(&mut self, before: &Self, id: u64) {
        let old = before.entries.iter().find(|one| one.id == id);
        if let Some((old, new)) = old.zip(self.entries.iter_mut().find(|one| one.id == id)) {
            new.only_prolong(old);
        }
    }

    /// Whether a REGISTER asks for nothing but that what its sender has registered from there lasts
    /// longer.
    #[must_use]
    pub fn is_refreshed_by(&self, request: &Message, flow: &Flow) -> bool {
        let Ok(register) = Register::read(request) else {
            return false;
        };
        let own = self.entries.iter().find(|one| one.id == register.id);
        let stands = |wish: &Wish| {
            own.iter()
                .flat_map(|own| own.live())
                .any(|(bound, contact)| {
                    let path = bound.path == register.path;
                    way_of(&bound.flow) == way_of(flow) && path && contact.value == wish.value
                })
        };
        let wishes = register.wishes();
        !wishes.is_empty()
            && wishes
                .iter()
                .all(|one| one.expires != Some(0) && stands(one))
    }

    /// RFC 3261 10.3 step 8: all that is bound, whoever asked.
    fn accept(
        &self,
        request: &Message,
        register: &Register,
        terms: &Terms,
    ) -> Vec<(&'static str, String)> {
        let mut fields: Vec<(&'static str, String)> = Vec::new();
        // A phone that has a GRUU names nothing else in its calls, and a proxy between us could
        // not tell where that is.
        let gruus = request.lists(HeaderName::Supported, "gruu")
            && request.values(HeaderName::Via).count() == 1;
        for (entry, bound, contact) in self.bound() {
            let mut value = if entry.id == register.id {
                contact.value.clone()
            } else {
                push::concealed(&contact.value)
            };
            let instance = bound.instance.as_ref().filter(|_| gruus);
            if let Some(uri) = instance.and_then(|one| gruu::public(&self.aor, one)) {
                value = format!("{value};pub-gruu=\"{uri}\"");
            }
            let seconds = contact.left_ms.div_ceil(1_000);
            fields.push(("Contact", format!("{value};expires={seconds}")));
        }
        let mut pushed = register.wishes().iter().filter(|_| terms.pushes);
        if let Some(value) = pushed.find_map(|wish| push::capability(&wish.value)) {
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

    fn follow(
        &mut self,
        register: &Register,
        flow: &Flow,
        Terms { rules, pushes, .. }: &Terms,
        is_lost: impl Fn(&Flow) -> bool,
    ) -> Result<Change, Refusal> {
        let wishes = match &register.asks {
            Asks::For(wishes) if wishes.is_empty() => return Ok(Change::None),
            Asks::For(wishes) => Some(wishes),
            Asks::Nothing => None,
        };
        let known = self.entries.iter().position(|one| one.id == register.id);
        let order = known
            .and_then(|at| self.entries.get(at))
            .map(|one| one.order);
        match order {
            // RFC 3261 10.3 step 7: a later one has been here.
            Some(order) if register.order < order => {
                return Err(Refusal::new(500, "CSeq Out Of Order"));
            }
            Some(order) if register.order == order => return Ok(Change::None), // it is repeated
            _ => {}
        }
        let Some(wishes) = wishes else {
            return Ok(self.unbind_all(register));
        };
        let stones = self.entries.iter().filter(|one| one.bound.is_none());
        let stones = stones.count();
        let binds = wishes.iter().any(|wish| wish.expires != Some(0));
        if known.is_none() && binds && stones >= rules.contacts.saturating_mul(STONES) {
            let left = self.entries.iter().filter(|one| one.bound.is_none());
            let left = left.map(|one| one.kept_ms.div_ceil(1_000)).min();
            let refusal = Refusal::new(503, "Too Many Registrations Have Gone");
            return Err(refusal.with("Retry-After", left.unwrap_or(1).to_string()));
        }
        let crowded = stones > rules.contacts.saturating_mul(CROWD);
        let grants = Grants {
            rules,
            crowded,
            pushes: *pushes,
            nat: !flow.is_stream() && register.reg_id.is_none() && register.is_behind_nat(flow),
        };
        let asked: Result<Vec<Contact>, Refusal> =
            wishes.iter().map(|wish| grants.contact(wish)).collect();
        let asked = asked?;
        let before = known.map(|at| self.entries.remove(at));
        // RFC 3261 10.3 step 7: what is to go goes, whichever Call-ID has bound it.
        let goes = |one: &Contact| {
            let told = asked.iter().find(|other| same(&other.value, &one.value));
            told.is_some_and(|told| told.left_ms == 0)
        };
        let gone = self.let_go(|_, one| one.left_ms > 0 && goes(one)) > 0;
        let asked_for = asked.len();
        let (mut entry, change) = renewed(before, asked, register, flow);
        let change = if gone { Change::Fresh } else { change };
        if entry.bound.is_some() && change == Change::Fresh {
            self.succeed(&mut entry, is_lost);
        }
        self.entries.push(entry);
        self.entries.sort_unstable_by_key(|one| one.id);
        self.make_room((register.id, asked_for), rules)?;
        Ok(change)
    }

    /// `Contact: *`.
    fn unbind_all(&mut self, register: &Register) -> Change {
        // An older REGISTER of this phone's may still come.
        if self.entries.iter().all(|one| one.id != register.id) {
            self.entries.push(Entry::new(register.id));
        }
        for entry in &mut self.entries {
            if entry.id == register.id {
                entry.order = register.order;
            } else if entry.bound.is_none() {
                continue;
            }
            entry.turn_to_stone(entry.kept_ms);
        }
        self.entries.sort_unstable_by_key(|one| one.id);
        Change::Fresh
    }

    /// A phone that was started anew has another Call-ID: what it had registered before is over. It
    /// is known by its Contact, by what it is woken by, or by what it calls itself if nobody is
    /// reached there any more: two phones may say the same of themselves (FLOWS.md F3.2).
    fn succeed(&mut self, entry: &mut Entry, is_lost: impl Fn(&Flow) -> bool) {
        let Some(new) = &mut entry.bound else { return };
        // RFC 5626 6: of a phone that has several ways each is one, whatever its Contact says.
        let ways = |old: &Bound| {
            let named = new.instance.is_some() && new.instance == old.instance;
            named && new.reg_id.is_some() && old.reg_id.is_some() && new.reg_id != old.reg_id
        };
        let same_contact = |old: &Bound| {
            let has = |one: &Contact| {
                let push = Push::of_contact(&one.value);
                new.contacts.iter().any(|own| {
                    same(&own.value, &one.value)
                        || push.is_some() && push == Push::of_contact(&own.value)
                })
            };
            old.contacts.iter().any(has)
        };
        for other in &mut self.entries {
            let Some(old) = &other.bound else { continue };
            let same_phone = old.instance.is_some()
                && (&old.instance, old.reg_id) == (&new.instance, new.reg_id);
            if !ways(old) && same_contact(old) || same_phone && is_lost(&old.flow) {
                new.before.push(!way_of(&old.flow));
                other.turn_to_stone(other.kept_ms);
            }
        }
    }

    /// N14: of more contacts than there may be the one goes whose registration ends first; among
    /// those of the newest, which has `asked` for so many, the one that came first.
    fn make_room(&mut self, (newest, asked): (u64, usize), rules: &Rules) -> Result<(), Refusal> {
        loop {
            let count: usize = self.entries.iter().map(|one| one.live().count()).sum();
            if count <= rules.contacts {
                return Ok(());
            }
            let left = |one: &Entry| one.live().map(|(_, contact)| contact.left_ms).max();
            let others = self.entries.iter_mut().filter(|one| one.id != newest);
            let others = others.filter(|one| one.live().next().is_some());
            match others.min_by_key(|one| left(one)) {
                Some(oldest) if rules.replaces => oldest.turn_to_stone(oldest.kept_ms),
                None if rules.replaces && count > asked => {
                    let own = self.entries.iter_mut().find(|one| one.id == newest);
                    let mut first = true;
                    if own.is_none_or(|own| own.remove(|_| std::mem::take(&mut first)) == 0) {
                        return Ok(());
                    }
                }
                _ => return Err(Refusal::new(403, "Too Many Contacts")),
            }
        }
    }
}

/// For how long contacts are granted.
struct Grants<'a> {
    rules: &'a Rules,
    /// So many have gone that new ones have to be short.
    crowded: bool,
    nat: bool,
    pushes: bool,
}

impl Grants<'_> {
    fn contact(&self, wish: &Wish) -> Result<Contact, Refusal> {
        let Rules {
            min_s,
            default_s,
            max_s,
            nat_s,
            ..
        } = *self.rules;
        let asked = wish.expires.unwrap_or(default_s);
        if asked > 0 && asked < min_s {
            let refusal = Refusal::new(423, "Interval Too Brief");
            return Err(refusal.with("Min-Expires", min_s.to_string()));
        }
        let most = if self.crowded { min_s } else { max_s };
        // Who is woken keeps no way open.
        let woken = self.pushes && Push::of_contact(&wish.value).is_some();
        let most = if self.nat && !woken {
            most.min(nat_s)
        } else {
            most
        };
        Ok(Contact {
            value: wish.value.clone(),
            weight: wish.weight,
            left_ms: asked.min(most).saturating_mul(1_000),
            flow: None,
            order: 0,
        })
    }
}

/// Whether two Contacts name the same (RFC 3261 19.1.4).
pub(super) fn same(one: &str, other: &str) -> bool {
    let read = |text| NameAddr::parse(text).ok();
    match (read(one), read(other)) {
        (Some(one), Some(other)) => one.uri.is_equivalent(&other.uri),
        _ => false,
    }
}

/// The entry with what was asked for. What it had before stays (RFC 3261 10.3 step 7), but where
/// one phone says which it is: that is one user agent (RFC 5626 3.1), and it is where it said last.
/// Phones that learn their address from our answer register once more with it.
fn renewed(
    before: Option<Entry>,
    asked: Vec<Contact>,
    register: &Register,
    flow: &Flow,
) -> (Entry, Change) {
    let mut entry = before.unwrap_or_else(|| Entry::new(register.id));
    let (old, kept_ms, order) = (entry.bound.take(), entry.kept_ms, register.order);
    entry.order = order;
    if register.instance.is_some() {
        entry.removed.all_below(order.into());
    } else {
        entry.removed.note(&asked, old.as_ref(), order);
    }
    let stays = |one: &&Contact| {
        let told = asked.iter().any(|other| same(&other.value, &one.value));
        one.left_ms > 0 && !told
    };
    let here = old.as_ref().filter(|_| register.instance.is_none());
    let others = here.into_iter().flat_map(|old| {
        let by = |one: &Contact| {
            one.flow
                .clone()
                .unwrap_or_else(|| Box::new(old.flow.clone()))
        };
        let others = old.contacts.iter().filter(stays);
        others.map(move |one| Contact {
            flow: Some(by(one)).filter(|by| **by != *flow),
            ..one.clone()
        })
    });
    let others: Vec<Contact> = others.collect();
    let longest = asked.iter().map(|one| one.left_ms).max().unwrap_or(0);
    let fresh = asked.into_iter().filter(|one| one.left_ms > 0);
    let fresh = fresh.map(|one| Contact { order, ..one });
    let mut contacts: Vec<Contact> = others.into_iter().chain(fresh).collect();
    entry.removed.trim(order, &mut contacts);
    if contacts.is_empty() {
        entry.kept_ms = kept_ms.saturating_add(STONE_MS);
        return (entry, Change::Fresh);
    }
    let mut before = old.as_ref().map_or_else(Vec::new, |old| old.before.clone());
    before.extend(old.as_ref().map(|old| way_of(&old.flow)));
    before.retain(|one| *one != way_of(flow));
    before.drain(..before.len().saturating_sub(WAYS_KEPT));
    let bound = Bound {
        before,
        contacts,
        flow: flow.clone(),
        path: register.path.clone(),
        instance: register.instance.clone(),
        reg_id: register.reg_id,
        agent: register.agent.clone(),
    };
    let quiet = old.is_some_and(|old| says_the_same(&old, &bound)) && longest <= kept_ms;
    if !quiet {
        entry.kept_ms = kept_ms.max(longest.saturating_add(longest.max(KEPT_MORE_MS)));
    }
    entry.bound = Some(bound);
    let change = if quiet { Change::Quiet } else { Change::Fresh };
    (entry, change)
}

/// Whether nothing differs but for how long.
fn says_the_same(old: &Bound, new: &Bound) -> bool {
    let values = |bound: &Bound| -> Vec<(String, u16)> {
        let contacts = bound.contacts.iter();
        contacts
            .map(|one| (one.value.clone(), one.weight))
            .collect()
    };
    values(old) == values(new)
        && (&old.flow, &old.path, &old.agent) == (&new.flow, &new.path, &new.agent)
        && (&old.instance, old.reg_id) == (&new.instance, new.reg_id)
}
