//! The simulator's invariants, and the checks that find their violations. Guarantee and rule
//! numbers are those of PROTOCOL.md.

pub(crate) mod audit;
pub(crate) mod checker;
pub(crate) mod outputs;
mod promises;
pub(crate) mod reference;

use callring_observer::Check;
use callring_proto::base::time::Instant;

/// A property that the simulator checks.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Invariant {
    /// G1: an output is replicated before it is released, and every later owner knows of it.
    LeaderCompleteness,
    /// G2: one member emits per epoch, and only an owner emits anything new.
    OneEmitter,
    /// G3: a call whose end was released stays ended.
    NoResurrection,
    /// G4: a ballot emits nothing new after a higher one has, and local CSeq numbers increase.
    RealTimeOrder,
    /// A timer's BYE is sent once, and on time.
    TimersOnce,
    /// An answered call keeps responding to requests.
    AnsweredKept,
    /// One To tag per INVITE transaction.
    OneTag,
    /// Rules 8, 10, 11: members promise, claim and replicate only when they may.
    Promises,
    /// Gauges equal a recount.
    CountersTrue,
    /// After recovery, every call has its owner and its replicas.
    CopiesRestored,
    /// No state is left after all calls have ended.
    NothingLeft,
    /// Each UA of a call has the other's latest SDP.
    SameMedia,
    /// An acknowledged binding is visible on every node until the UA changes it.
    BindingsKept,
    /// A phone gets the notifications of a running server.
    SubscriptionsKept,
    /// A phone gets no refusal or notification of a spare PBX, and can be called after its 200.
    SpareInvisible,
    /// One member keeps the trunk registered and monitored, and receives the responses.
    TrunkKept,
    /// The application responses that a call applied form one history, in the order of its events.
    EventsInOrder,
    /// Each input that a call accepted reaches its application once, and each command runs once.
    AcceptedTold,
    /// Each endpoint of a call sends to a live port that leads to its partner. No port of a call is
    /// closed before its end, and no session is left after it.
    MediaKept,
    /// The bot has one stream of each call, which gets the caller's audio. None is left at the end.
    OneStream,
    /// The application gets whole sentences, also after the faults, and the text of each recording.
    WholeSpeech,
    /// Each recording that members have begun is uploaded as one file, after its end.
    OneRecording,
    /// The caller of a farm stays connected to exactly one server.
    OneServer,
    /// No caller is offered to an agent while one before it waits.
    ServedInOrder,
    /// A caller of a queue talks to one agent.
    OneAgent,
    /// A queue rings no agent that has a call.
    OneCaller,
    /// A caller that waits in a queue is served in the end.
    CallersServed,
    /// An acknowledged login or pause of an agent lasts.
    LoginsKept,
    /// Each originated call is dialled when its trunk has a channel, and is answered at most once.
    CallsPaced,
    /// The run has exercised its workload.
    Exercised,
    /// No ERROR is logged, and every message that a node sends can be parsed.
    NoError,
    /// A check of what endpoints, bots and CDR sinks observe.
    Observed(Check),
}

/// A violation of an invariant.
#[derive(Clone, Debug)]
pub struct Violation {
    /// The simulation time at which it was found.
    pub at: Instant,
    /// The violated invariant.
    pub invariant: Invariant,
    /// A description of what was observed.
    pub what: String,
}
