//! The bot to which the streams connect. In half of the runs it closes a call's older connection
//! normally when a newer one starts, which `docs/agents.md` permits.

use std::collections::{BTreeMap, BTreeSet};

use callring_observer::Event;
use callring_proto::base::ids::CallId;

use crate::cluster::env::Env;

/// A connection as the bot sees it.
pub(super) struct Connection {
    pub(super) call: CallId,
    pub(super) token: u64,
    /// The host's node.
    pub(super) node: usize,
}

#[derive(Default)]
pub(super) struct Bot {
    /// The open connections, by number.
    pub(super) connections: BTreeMap<u64, Connection>,
    /// The calls of which it has closed one node's connection for that of another node.
    contested: BTreeSet<CallId>,
    last_number: u64,
}

impl Bot {
    /// Whether the call's stream has ended as `docs/contributing/partitions.md` permits: both sides
    /// of a partition have served the call, and the bot has closed the connection of one of them.
    pub(super) fn has_dropped_for_rival(&self, env: &Env, key: CallId) -> bool {
        self.contested.contains(&key)
            && env.checker.split_exemption(key).is_some()
            && self.streams_of(key).is_empty()
    }

    /// Accepts a connection for the leg `call_id`, and returns its number.
    pub(super) fn accept(&mut self, env: &mut Env, new: Connection, call_id: String) -> u64 {
        if env.plan.seed.is_multiple_of(2) {
            if self
                .streams_of(new.call)
                .iter()
                .any(|open| *open > new.token)
            {
                let call_id = call_id.clone();
                env.observation
                    .record(env.now, Event::BotDisplaced { call_id });
            }

            let is_rival = |old: &Connection| old.call == new.call && old.node != new.node;
            if self.connections.values().any(is_rival) {
                self.contested.insert(new.call);
            }
            self.close_if(env, |_, old| old.call == new.call);
        }

        self.last_number += 1;
        let connection = self.last_number;
        env.log(|| format!("the bot accepts stream {} of {:?}", new.token, new.call));
        env.exercise.bot_connections += 1;
        self.connections.insert(connection, new);

        let event = Event::BotConnected {
            call_id,
            connection,
        };
        env.observation.record(env.now, event);
        connection
    }

    pub(super) fn close_if(&mut self, env: &mut Env, is_closed: impl Fn(u64, &Connection) -> bool) {
        let closed = self
            .connections
            .extract_if(.., |number, open| is_closed(*number, open));
        for (connection, open) in closed {
            env.log(|| format!("the bot loses stream {} of {:?}", open.token, open.call));
            let event = Event::BotDisconnected { connection };
            env.observation.record(env.now, event);
        }
    }

    /// Returns the tokens of the call's connected streams.
    pub(super) fn streams_of(&self, call: CallId) -> Vec<u64> {
        let connections = self
            .connections
            .values()
            .filter(|connection| connection.call == call);
        connections.map(|connection| connection.token).collect()
    }
}
