//! The state of calls that a build before this one wrote: they go on during an upgrade.

use callring_app::{LegId, Reply, RequestId};
use serde::Deserialize;

use super::{Outcome, Pending, Referred, Renewal, Rules, State};

#[derive(Deserialize)]
struct FirstPending {
    mark: u32,
    from: LegId,
    id: RequestId,
    refer: Option<u32>,
    delayed: bool,
    early: Option<Outcome>,
}

impl From<FirstPending> for Pending {
    fn from(first: FirstPending) -> Self {
        Self {
            mark: first.mark,
            from: first.from,
            id: first.id,
            refer: first.refer,
            invite: true, // nobody looked at how long they waited
            delayed: first.delayed,
            early: first.early,
        }
    }
}

/// Version 1, field by field.
#[derive(Deserialize)]
struct First {
    caller: LegId,
    callee: Option<LegId>,
    answered: bool,
    targets: Vec<String>,
    ring_ms: u64,
    refusal: u16,
    pending: Vec<FirstPending>,
    rules: Rules,
    came_back: bool,
    referred: Vec<Referred>,
    mark: u32,
    adoptions: u32,
    renewal: Option<Renewal>,
}

pub(super) fn read(state: &[u8]) -> Option<State> {
    let first: First = postcard::from_bytes(state).ok()?;
    Some(State {
        caller: first.caller,
        callee: first.callee,
        answered: first.answered,
        targets: first.targets,
        ring_ms: first.ring_ms,
        refusal: (first.refusal != 0).then(|| Reply::new(first.refusal)),
        pending: first.pending.into_iter().map(Pending::from).collect(),
        rules: first.rules,
        came_back: first.came_back,
        referred: first.referred,
        mark: first.mark,
        adoptions: first.adoptions,
        renewal: first.renewal,
        ..State::default()
    })
}

/// Version 2 lacks the last three lists of a user who is called, and with version 3 the six bytes
/// of the parties: strangers, then. Up to version 4 nobody is expected.
pub(super) fn read_shorter(state: &[u8]) -> Option<State> {
    postcard::from_bytes(&[state, &[0; 10]].concat()).ok()
}
