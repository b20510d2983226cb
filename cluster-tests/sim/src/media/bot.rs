//! The bot to which the streams connect. In half of the runs it closes a call's older connection
//! normally when a newer one starts, which `docs/agents.md` permits.

use std::collections::BTreeMap;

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
    last_number: u64,
}

impl Bot {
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
