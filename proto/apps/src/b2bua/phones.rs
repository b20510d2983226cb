//! Calling a registered user: all of his phones ring, the best first, and who picks up has the call
//! (NAMES.md N16 to N18; RFC 3261 16.7). One whose connection is gone is waited for: it rings as
//! soon as it registers again. Meanwhile it is connected to if it listens, and woken if it sleeps.
//!
//! Where the phones are the core says, whenever one has come. This part asks again and again while
//! the call waits: whoever had the question may have died with it.

mod away;

use std::time::Duration;

use callring_app::{Call, Callee, Cause, Dial, Farewell, LegId, Message, Phone, Reply, TimerId};
use serde::{Deserialize, Serialize};

pub(super) use self::away::{SOUNDED, WAKE, on_not_woken, on_sounded};
use self::away::{SOUNDING, follow_silent, seek, silent, wake};
use super::tried::note_refusal;
use super::{Router, State, completed, dial_next};

/// Goes off when it is time to ask again.
pub(super) const ASK: TimerId = 4;
/// Goes off when nobody is waited for any longer.
pub(super) const LATE: TimerId = 5;
/// Pause between two questions, the first one shorter.
const AGAIN: Duration = Duration::from_secs(3);
const FIRST: Duration = Duration::from_secs(1);
/// Questions after which the next best phones ring beside those that nobody picks up: 16 s.
const JOIN: u8 = 6;
/// Phones that one call has rung. More: the user is as good as busy.
const CALLED_MAX: usize = 20;

/// A registered user who is called.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Ringing {
    user: String,
    legs: Vec<Rings>,
    /// Registrations that have been called.
    called: Vec<u64>,
    /// Those of them that nobody was reached by: they are waited for.
    gone: Vec<u64>,
    /// A phone has said no: nobody else is waited for then.
    refused: bool,
    /// Phones of less weight are left for later.
    level: u16,
    /// Questions since the last of them began to ring; the next best join in the answer to the
    /// last.
    asked: u8,
    /// Whose description the caller has heard before the answer.
    heard: Option<LegId>,
    /// Phones that were called and can be woken.
    sleepers: Vec<u64>,
    /// Phones that a push notification was sent for.
    woken: Vec<u64>,
    /// Legs to the Contacts of registrations whose connection is gone, over or not.
    sought: Vec<(LegId, u64)>,
}

impl Ringing {
    /// The least weight of those that ring from now on; `there` have not been called.
    fn next_level(&mut self, there: &[&Phone]) -> u16 {
        let best = there.iter().map(|one| one.weight).max().unwrap_or(0);
        if self.legs.is_empty() {
            (self.level, self.asked) = (best, 0);
        } else if self.asked >= JOIN {
            (self.level, self.asked) = (best.min(self.level), 0);
        }
        self.level
    }
}

/// A leg that rings.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Rings {
    leg: LegId,
    /// The registration that it is for.
    by: u64,
    phone: u64,
}

/// Whether the leg is one that rings for the call.
pub(super) fn rings(state: &State, leg: LegId) -> bool {
    let ringing = state.ringing.as_ref();
    ringing.is_some_and(|one| one.legs.iter().any(|one| one.leg == leg))
}

/// Whether the caller may hear this leg's early media: of several phones the first that has some.
pub(super) fn may_speak(state: &mut State, leg: LegId) -> bool {
    let Some(ringing) = &mut state.ringing else {
        return true;
    };
    *ringing.heard.get_or_insert(leg) == leg
}

/// Begins to call a user.
pub(super) fn begin(call: &mut Call<'_, State>, user: &str) {
    let ring = Duration::from_millis(call.state.ring_ms);
    call.state.ringing = Some(Ringing {
        user: user.to_owned(),
        ..Ringing::default()
    });
    call.find_phones(user);
    call.set_timer(ASK, FIRST);
    call.set_timer(LATE, ring);
}

/// It is known where somebody's phones are: those that have not been called are.
pub(super) fn on_phones(
    router: &dyn Router,
    call: &mut Call<'_, State>,
    (user, is_user): (&str, bool),
    phones: &[Phone],
) {
    let callee = Callee::of(&call.state.trying).filter(|callee| callee.user == user);
    let meant = |phone: &&Phone| callee.is_some_and(|callee| callee.means(phone));
    let phones: &[Phone] = &phones.iter().filter(meant).cloned().collect::<Vec<_>>();
    follow_silent(call, phones);
    let mut silent = silent(call);
    let caller = call.state.caller;
    let invite = call.at(caller).open_invite();
    let ours = |ringing: &&mut Ringing| ringing.user == user;
    let (Some((_, invite)), Some(ringing)) = (invite, call.state.ringing.as_mut().filter(ours))
    else {
        return; // it was taken back, or somebody has answered
    };
    silent.retain(|_| ringing.asked > 0); // it has had no time yet
    follow(ringing, phones);
    let fresh = |phone: &&Phone| !ringing.called.contains(&phone.id);
    let there: Vec<&Phone> = phones
        .iter()
        .filter(fresh)
        .filter(|one| one.is_there)
        .collect();
    let gone = |one: &Phone| ringing.gone.contains(&one.id);
    let absent = |one: &Phone| gone(one) || fresh(&one) && !one.is_there;
    let away: Vec<&Phone> = phones
        .iter()
        .filter(|one| !ringing.refused && absent(one))
        .collect();
    // One that wakes up may take its old registration back before it makes the new one.
    let waking = phones.is_empty() && !ringing.woken.is_empty() && !ringing.refused;
    let waits = waking || !away.is_empty();
    let level = ringing.next_level(&there);
    let room = CALLED_MAX.saturating_sub(ringing.called.len());
    let next = there
        .into_iter()
        .filter(|one| one.weight >= level)
        .take(room);
    for phone in next {
        ring(call, phone, &invite);
    }
    for phone in away.into_iter().filter(|one| one.weight >= level) {
        seek(call, phone, &invite);
        wake(call, phone);
    }
    // A phone that was put to sleep leaves its connection open.
    for phone in phones
        .iter()
        .filter(|one| silent.iter().any(|leg| leg.by == one.id))
    {
        wake(call, phone);
    }
    let idle = |ringing: &Ringing| ringing.legs.is_empty();
    if call.state.ringing.as_ref().is_some_and(idle) && !waits {
        if phones.is_empty() {
            // NAMES.md N17: nobody is there, or nobody has that name.
            note_refusal(call.state, Reply::new(if is_user { 480 } else { 404 }));
        }
        give_up(router, call, &invite);
    }
}

/// Phones that ring, and have registered by another way since, ring on: a second leg would be
/// another call for them.
fn follow(ringing: &mut Ringing, phones: &[Phone]) {
    for phone in phones.iter().filter(|one| one.is_there) {
        let mut legs = ringing.legs.iter_mut();
        let same = legs.find(|one| one.phone == phone.phone && one.by != phone.id);
        if let Some(rings) = same.filter(|_| !ringing.called.contains(&phone.id)) {
            rings.by = phone.id;
            ringing.called.push(phone.id);
        }
    }
}

/// A phone is called, by the way that it has registered by.
fn ring(call: &mut Call<'_, State>, phone: &Phone, invite: &Message) {
    dial(call, phone, invite, |from| Dial::to_phone(phone, from));
    call.set_timer(SOUNDED, SOUNDING);
    if let Some(ringing) = &mut call.state.ringing {
        ringing.called.push(phone.id);
        if phone.wake.is_some() && !ringing.sleepers.contains(&phone.phone) {
            ringing.sleepers.push(phone.phone);
        }
    }
}

/// Begins a leg to a phone; `to` is given the caller's From.
fn dial(
    call: &mut Call<'_, State>,
    phone: &Phone,
    invite: &Message,
    to: impl FnOnce(&str) -> Dial,
) -> LegId {
    let caller = call.state.caller;
    let dial = to(&call.at(caller).dialog().remote_uri);
    let mut dial = completed(call, dial, invite);
    dial.others &= phone.wake.is_none(); // waking up takes longer than a silent target is given
    if let Some(ringing) = &call.state.ringing {
        dial.to = format!("<sip:{}>", ringing.user); // a phone with several accounts knows which
    }
    let leg = call.dial(dial);
    if let Some(ringing) = &mut call.state.ringing {
        ringing.legs.push(Rings {
            leg,
            by: phone.id,
            phone: phone.phone,
        });
    }
    leg
}

/// Nobody is there who could pick up.
fn give_up(router: &dyn Router, call: &mut Call<'_, State>, invite: &Message) {
    forget(call);
    if call.state.refusal.is_none() {
        note_refusal(call.state, Reply::new(480));
    }
    dial_next(router, call, invite);
}

/// The user is not called any longer. The legs that still ring.
fn forget(call: &mut Call<'_, State>) -> Vec<LegId> {
    call.cancel_timer(ASK);
    call.cancel_timer(SOUNDED);
    call.cancel_timer(LATE);
    let ringing = call.state.ringing.take();
    let legs = ringing.map_or_else(Vec::new, |ringing| ringing.legs);
    legs.into_iter().map(|one| one.leg).collect()
}

/// One has picked up: the others stop ringing, and show no missed call (RFC 3326).
pub(super) fn on_picked_up(call: &mut Call<'_, State>, by: LegId) {
    for leg in forget(call).into_iter().filter(|leg| *leg != by) {
        call.at(leg).hang_up_with(Farewell::elsewhere());
    }
}

/// The INVITE to a phone was refused, or had no answer in time.
pub(super) fn on_failed(
    router: &dyn Router,
    call: &mut Call<'_, State>,
    leg: LegId,
    refusal: Option<Reply>,
) {
    let sleeps = call.state.ringing.as_ref().is_some_and(|ringing| {
        let mut legs = ringing.legs.iter();
        legs.any(|one| one.leg == leg && ringing.sleepers.contains(&one.phone))
    });
    match refusal {
        None if sleeps => on_ended(router, &mut call.at(leg), Cause::Lost),
        Some(refusal) if Phone::is_unreached(refusal.status, sleeps) => {
            on_ended(router, &mut call.at(leg), Cause::Rejected);
        }
        _ => on_refused(router, call, leg, refusal.or_else(|| Some(Reply::new(408)))),
    }
}

/// A phone does not want the call; without a refusal it could not be reached, or was called by a
/// member that has died. Others may ring on, or be next.
fn on_refused(router: &dyn Router, call: &mut Call<'_, State>, leg: LegId, refusal: Option<Reply>) {
    let Some(ringing) = &mut call.state.ringing else {
        return;
    };
    let Some(at) = ringing.legs.iter().position(|one| one.leg == leg) else {
        return;
    };
    ringing.legs.remove(at);
    ringing.refused |= refusal.is_some();
    let unheard = refusal.is_none();
    let (last, user) = (ringing.legs.is_empty(), ringing.user.clone());
    let global = refusal
        .as_ref()
        .is_some_and(|refusal| refusal.status >= 600);
    // Of several refusals "busy" says most of the user.
    let busy = call
        .state
        .refusal
        .as_ref()
        .is_some_and(|known| known.status == 486);
    if let Some(refusal) = refusal.filter(|refusal| !busy || refusal.status >= 600) {
        note_refusal(call.state, refusal);
    }
    if global {
        // RFC 3261 21.6: he wants it nowhere.
        for other in forget(call) {
            call.at(other).hang_up();
        }
        call.state.targets.clear();
        let caller = call.state.caller;
        if let Some((_, invite)) = call.at(caller).open_invite() {
            dial_next(router, call, &invite);
        }
    } else if last || unheard {
        call.find_phones(&user); // the same phone elsewhere, or the next best
    }
}

/// It is time to ask again: a phone may have come whose owner nobody told.
pub(super) fn on_ask(call: &mut Call<'_, State>) {
    if let Some(ringing) = &mut call.state.ringing {
        ringing.asked = ringing.asked.saturating_add(1);
        let user = ringing.user.clone();
        call.find_phones(&user);
        call.set_timer(ASK, AGAIN);
    }
}

/// Nobody is waited for any longer.
pub(super) fn on_late(router: &dyn Router, call: &mut Call<'_, State>) {
    if call.state.ringing.is_none() {
        return;
    }
    let legs = forget(call);
    let rang = !legs.is_empty();
    for leg in legs {
        call.at(leg).hang_up();
    }
    note_refusal(call.state, Reply::new(if rang { 408 } else { 480 }));
    let caller = call.state.caller;
    if let Some((_, invite)) = call.at(caller).open_invite() {
        dial_next(router, call, &invite);
    }
}

/// The caller has gone, or somebody has answered in another way.
pub(super) fn stop(call: &mut Call<'_, State>) {
    if call.state.ringing.is_some() {
        forget(call);
    }
}

/// What the end of a leg means that rang.
pub(super) fn on_ended(router: &dyn Router, call: &mut Call<'_, State>, cause: Cause) {
    let leg = call.leg();
    let Some(ringing) = &mut call.state.ringing else {
        return;
    };
    let own = ringing.legs.iter().find(|one| one.leg == leg);
    let Some(id) = own.map(|one| one.by) else {
        return;
    };
    if cause == Cause::Lost {
        ringing.called.retain(|one| *one != id); // it is called anew
    } else {
        ringing.gone.push(id);
    }
    on_refused(router, call, leg, None);
}
