//! The messages between the shards and the host. Any of them may be lost.

use std::collections::BTreeSet;

use callring_base::ids::CallId;
use serde::{Deserialize, Serialize};

use crate::directory::BucketValue;
use crate::request::{Request, Response};
use crate::ticket::{Order, Ticket};

/// A message between two shards. Members exchange it in postcard.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Message {
    /// The ID of the sender's term.
    pub(crate) term: u64,
    pub(crate) body: Body,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) enum Body {
    Report(Report),
    /// The host has all facts of this session up to `cursor`.
    Ack {
        session: u64,
        report: u64,
        cursor: u64,
    },
    Watch(Watch),
    Orders {
        session: u64,
        orders: Vec<(CallId, Order)>,
    },
    Request(u64, Request),
    Response(u64, Response),
}

/// What the host needs to know of, apart from tickets.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Watch {
    /// Increases with each change, and is never 0.
    pub(crate) version: u64,
    /// Whether the host knows all agents, so that the shard may forget any others.
    pub(crate) has_all_agents: bool,
    /// The identities of the agents.
    pub(crate) agents: BTreeSet<String>,
    pub(crate) trunks: BTreeSet<String>,
    /// The trunks whose backlog is full.
    pub(crate) full_trunks: BTreeSet<String>,
}

/// The facts of one shard that have changed between two positions in its log.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct Report {
    /// Increases with each term of the shard.
    pub(crate) session: u64,
    /// Increases with each report.
    pub(crate) number: u64,
    pub(crate) from: u64,
    pub(crate) to: u64,
    pub(crate) facts: Vec<Fact>,
    /// The version of the watch for which the reports so far are complete, or 0 if there is none.
    pub(crate) complete_for: u64,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) enum Fact {
    Call(CallFact),
    Agent(String, AgentFact),
    /// The number of the shard's calls with a trunk.
    Trunk(String, u32),
    Bucket(u8, BucketValue),
}

/// The committed tickets of a call.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct CallFact {
    pub(crate) key: CallId,
    pub(crate) epoch: u32,
    pub(crate) age_ms: u64,
    pub(crate) tickets: Vec<Ticket>,
    /// Whether another member has taken the call, and is about to report it.
    pub(crate) has_moved: bool,
}

/// What one shard knows of an agent.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct AgentFact {
    pub(crate) activity: Option<Activity>,
    /// The time since its last conversation on this shard has ended.
    pub(crate) idle_ms: Option<u64>,
    /// The rest of its wrap-up time.
    pub(crate) wrap_up_ms: u64,
    /// Whether the shard knows that a call could reach it.
    pub(crate) is_registered: bool,
}

/// The state of an agent's leg in any call.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Activity {
    /// Its phone has not responded to an INVITE that has been cancelled, and may yet ring briefly.
    Unresponsive,
    /// Its phone rings.
    Ringing,
    /// It has answered, or has placed the call.
    Talking,
}
