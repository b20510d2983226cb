//! The switchboard for what is asked from outside: who answers, at once or later.

use super::asks::Asked;
use super::engine::Shard;
use super::ground::NOBODY;
use super::ground::gate::Held;
use super::ground::names::key_of_user;
use super::look::Inside;
use super::orders;
use crate::io::{Answer, Ask, Output};
use callring_base::refused::{Refusal, SignalError};
use callring_base::time::Instant;
use callring_cluster::wire::Message;

/// Whether a signal is one that only members say to each other; or shards, for which nobody waits.
fn is_of_members(ask: u64, body: &[u8]) -> bool {
    body.starts_with(Message::ORDER)
        || body.starts_with(Message::OUTBID)
        || (ask != NOBODY && body.starts_with(Message::SHARED))
}

impl Shard {
    /// Somebody outside wants to know, or to do, something.
    pub(super) fn on_ask(&mut self, ask: u64, request: Ask, now: Instant) {
        let answer = match request {
            Ask::Summary => {
                self.looks.count(ask);
                return self.look_some(now);
            }
            Ask::Calls(filter) => {
                let call_id = filter.call_id.as_ref();
                let at = call_id.map(|id| self.ground.sealer().position(id.as_bytes()));
                self.looks.search(ask, *filter, at, now);
                return self.look_some(now);
            }
            Ask::Users(filter) => {
                let full = filter.user.as_ref().filter(|user| user.contains('@'));
                let at = full.map(|user| key_of_user(self.ground.sealer(), user).position);
                self.looks.search_users(ask, *filter, at, now);
                return self.look_some(now);
            }
            Ask::Sources(most) => {
                let calls = |net| self.calls.of_source(net);
                Answer::Sources(self.ground.sources.list(most, calls, now))
            }
            Ask::Ban { net, seconds } => Answer::Banned(self.ground.ban(net, seconds, now)),
            Ask::Call(key) => {
                let inside = Inside {
                    ground: &self.ground,
                    calls: &self.calls,
                };
                Answer::Call(inside.detail(key, now).map(Box::new))
            }
            Ask::Signal { body, .. } if is_of_members(ask, &body) => {
                Answer::Signal(Err(SignalError::Refused(Refusal::Forbidden)))
            }
            Ask::BeginOnce { key, app, order } => match self.order((ask, key), app, order, now) {
                Ok(()) => return,
                Err(why) => Answer::BegunOnce(Err(why)),
            },
            Ask::Signal { key, body } => {
                if ask != NOBODY {
                    self.asks.wait_for(ask, Asked::Signal(key), now);
                }
                return self.ground.signal(ask, key, body, now);
            }
            Ask::Begin { order } => {
                match orders::begin(&mut self.ground, &self.calls, &order, now) {
                    Ok((key, call)) => {
                        self.asks.wait_for(ask, Asked::Begin, now);
                        self.calls().put(key, call, now);
                        self.calls().settle(key, false, now);
                        // It waits for what the INVITE waits for.
                        self.ground.let_out(key, Held::Begun(ask), false, now);
                        return;
                    }
                    Err(why) => Answer::Begun(Err(why)),
                }
            }
        };
        self.ground.output(Output::Answer { ask, answer });
    }
}
