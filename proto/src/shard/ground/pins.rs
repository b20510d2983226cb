//! A request inside a call has come from another address, with nothing to show but tags that can be
//! overheard. The phone may have moved; so the old address is asked by OPTIONS, and the request
//! waits. Any answer from there refuses it, silence lets it pass.
//!
//! In no record: an heir asks anew. Must not know what the request wants.

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;

use super::Ground;
use callring_base::flow::Flow;
use callring_base::ids::CallId;
use callring_base::limits::T1;
use callring_base::time::Instant;
use callring_sip::dialog::Dialog;
use callring_sip::effect::LegId;
use callring_sip::message::Message;

/// Times that the old address is asked, T1 apart.
const ASKED: u8 = 4;
/// After so many T1 the outcome is forgotten.
const KEPT: u8 = 10;
/// Legs that are asked about at a time. Above: the request is dropped, and comes again.
const OPEN_MAX: usize = 1_024;
/// Of the requests that wait for one leg. Further ones come again.
const BYTES_MAX: usize = 8_192;

type Name = (CallId, LegId);

/// What is known of the old address.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::shard) enum Old {
    Asked,
    There,
    Silent,
}

#[derive(Debug)]
struct Question {
    old: Old,
    way: Flow,
    call_id: String,
    bytes: Bytes,
    turns: u8,
    waiting: Vec<(Flow, Bytes)>,
}

impl Question {
    fn keep(&mut self, request: &Message, flow: &Flow) {
        let one = (flow.clone(), request.bytes().clone());
        let bytes: usize = self
            .waiting
            .iter()
            .chain([&one])
            .map(|(_, bytes)| bytes.len())
            .sum();
        if self.old == Old::Asked && bytes <= BYTES_MAX && !self.waiting.contains(&one) {
            self.waiting.push(one);
        }
    }
}

#[derive(Debug, Default)]
pub(in crate::shard) struct Pins {
    open: BTreeMap<Name, Question>,
    due: VecDeque<(Instant, Name)>,
}

impl Pins {
    pub(in crate::shard) fn next_deadline(&self) -> Option<Instant> {
        self.due.front().map(|(at, _)| *at)
    }

    /// Something has come for a call. Whether it answers a question of these.
    pub(in crate::shard) fn hear(&mut self, key: CallId, message: &Message, flow: &Flow) -> bool {
        if self.open.is_empty() {
            return false;
        }
        let own = self
            .open
            .range_mut((key, LegId::FIRST)..)
            .take_while(|(name, _)| name.0 == key);
        let mut answers = false;
        for (_, question) in own {
            let answer = question.call_id == message.call_id();
            if answer || question.way.remote == flow.remote {
                question.old = Old::There;
            }
            answers |= answer;
        }
        answers
    }
}

impl Ground {
    /// What is known of the address that a leg's peer had. While it is asked the request waits.
    pub(in crate::shard) fn ask_old(
        &mut self,
        name: Name,
        dialog: &Dialog,
        (request, flow): (&Message, &Flow),
        now: Instant,
    ) -> Old {
        if let Some(question) = self.pins.open.get_mut(&name) {
            question.keep(request, flow);
            // If the phone has moved since, nothing is known of where it is now.
            return if question.way == dialog.flow {
                question.old
            } else {
                Old::Asked
            };
        }
        let way = dialog.flow.clone();
        let target = if dialog.route_set.is_empty() || dialog.is_behind_nat() {
            dialog.remote_target.clone()
        } else {
            format!("sip:{}", way.remote)
        };
        if self.pins.open.len() < OPEN_MAX
            && let Some((call_id, bytes)) = self.write_probe(name.0, &target, &way)
        {
            self.send_sip(Some(name.0), way.clone(), bytes.clone());
            let mut question = Question {
                old: Old::Asked,
                way,
                call_id,
                bytes,
                turns: 0,
                waiting: Vec::new(),
            };
            question.keep(request, flow);
            self.pins.open.insert(name, question);
            self.pins.due.push_back((now + T1, name));
        }
        Old::Asked
    }

    /// Asks again where it is time. The requests that need wait no longer.
    pub(in crate::shard) fn look_at_pins(&mut self, now: Instant) -> Vec<(Flow, Bytes)> {
        let mut decided = Vec::new();
        while let Some((_, name)) = self.pins.due.pop_front_if(|(at, _)| *at <= now) {
            let Some(mut question) = self.pins.open.remove(&name) else {
                continue;
            };
            question.turns += 1;
            if question.old == Old::Asked && question.turns >= ASKED {
                question.old = Old::Silent;
            }
            if question.old == Old::Asked {
                self.send_sip(Some(name.0), question.way.clone(), question.bytes.clone());
            } else {
                decided.append(&mut question.waiting);
            }
            if question.turns < KEPT {
                self.pins.open.insert(name, question);
                self.pins.due.push_back((now + T1, name));
            }
        }
        decided
    }
}
