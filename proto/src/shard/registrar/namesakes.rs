//! A phone registers under a new Call-ID, and calls itself what another registration does: it was
//! started anew, or is a namesake (FLOWS.md F3.2). The old one is asked by OPTIONS, and goes if it
//! says nothing.
//!
//! None of it has a copy: if this member dies, the old registration runs out by itself. May touch
//! the ground and its own lists.

use std::collections::BTreeMap;

use bytes::Bytes;

use super::agenda::Agenda;
use super::pushes::{Why, wake};
use super::user_of;
use crate::shard::ground::Ground;
use callring_base::flow::Flow;
use callring_base::ids::CallId;
use callring_base::time::{Duration, Instant};
use callring_sip::message::Message;
use callring_sip::registrar::{Book, Phone};

/// It is asked so often, a second apart.
const TIMES: u8 = 5;
const PAUSE: Duration = Duration::from_secs(1);
/// Questions of one shard. Above: the old registration runs out by itself.
const OPEN_MAX: usize = 16_384;

/// The user, and [`Phone::id`] of the old registration.
type Name = (CallId, u64);

#[derive(Debug)]
struct Question {
    /// By which the new one has registered.
    successor: Flow,
    way: Flow,
    call_id: String,
    bytes: Bytes,
    left: u8,
}

#[derive(Debug, Default)]
pub(super) struct Namesakes {
    open: BTreeMap<Name, Question>,
    due: Agenda<Name>,
}

impl Namesakes {
    /// Somebody has registered by `flow`.
    pub(super) fn on_registered(
        &mut self,
        ground: &mut Ground,
        (key, book): (CallId, &Book),
        flow: &Flow,
        now: Instant,
    ) {
        if !book.has_several() {
            return;
        }
        let phones = book.phones();
        let Some(new) = phones
            .iter()
            .find(|one| one.flow == *flow && one.instance.is_some())
        else {
            return;
        };
        for old in &phones {
            let name = (key, old.id);
            let same = (&old.instance, old.reg_id) == (&new.instance, new.reg_id);
            // Behind a proxy, or asleep, it may be silent and still be there.
            let sleeps = || wake(ground, (user_of(book), old), Why::Message("")).is_some();
            let asked = same && old.flow != *flow && old.routes.is_empty() && !sleeps();
            if asked
                && self.open.len() < OPEN_MAX
                && !self.open.contains_key(&name)
                && let Some(question) = question(ground, key, old, flow)
            {
                self.open.insert(name, question);
                self.due.set(name, Some(now + PAUSE));
            }
        }
    }

    /// Something has come for a user by `flow`: who answers, or registers, is there.
    pub(super) fn on_heard(&mut self, key: CallId, message: &Message, flow: &Flow) {
        let heard = |_: &Name, one: &mut Question| {
            one.call_id == message.call_id() || one.way.remote == flow.remote
        };
        for (name, _) in self.open.extract_if((key, 0)..=(key, u64::MAX), heard) {
            self.due.set(name, None);
        }
    }

    pub(super) fn next_deadline(&self) -> Option<Instant> {
        self.due.next()
    }

    /// Asks the next one that is due. If that has had its time: its user, its way, and that of its
    /// successor.
    pub(super) fn ask(
        &mut self,
        ground: &mut Ground,
        now: Instant,
    ) -> Option<(CallId, Flow, Flow)> {
        let name @ (key, _) = self.due.pop(now)?;
        let mut question = self.open.remove(&name)?;
        // Its answer may be lost with the member that it would come to.
        let stands = ground.way_to_phone(&question.way, Some(key)).as_ref() == Some(&question.way);
        if !ground.cluster.is_active(key) || !stands {
            return None;
        }
        let Some(left) = question.left.checked_sub(1) else {
            return Some((key, question.way, question.successor));
        };
        question.left = left;
        ground.send_sip(Some(key), question.way.clone(), question.bytes.clone());
        self.open.insert(name, question);
        self.due.set(name, Some(now + PAUSE));
        None
    }
}

fn question(ground: &mut Ground, key: CallId, old: &Phone, successor: &Flow) -> Option<Question> {
    let way = ground
        .way_to_phone(&old.flow, Some(key))
        .filter(|way| *way == old.flow)?;
    let (call_id, bytes) = ground.write_probe(key, &old.uri, &way)?;
    Some(Question {
        successor: successor.clone(),
        way,
        call_id,
        bytes,
        left: TIMES,
    })
}
