//! Decodes B2BUA state written by earlier versions, so that calls survive an upgrade.
//!
//! Postcard has no field names, so each earlier version needs its own layout. Version 1 has a
//! struct here. Versions 2 to 4 are prefixes of the current layout, and are padded with defaults.

use callring_app::{LegId, Reply, RequestId};
use serde::Deserialize;

use super::state::{ForwardedRefer, ForwardedRequest, ReferProgress, Renegotiation, State};
use crate::routing::HeaderPolicy;

/// The most bytes that versions 2 to 4 lack: three lists, `parties` and `tail`.
const MISSING_BYTES_MAX: usize = 3 + 6 + 1;

#[derive(Deserialize)]
struct PendingV1 {
    mark: u32,
    from: LegId,
    id: RequestId,
    refer: Option<u32>,
    delayed: bool,
    early: Option<ReferProgress>,
}

impl From<PendingV1> for ForwardedRequest {
    fn from(old: PendingV1) -> Self {
        Self {
            mark: old.mark,
            from: old.from,
            id: old.id,
            refer_cseq: old.refer,
            is_invite: true, // Version 1 had no timeout, like an INVITE.
            is_delayed_offer: old.delayed,
            early_outcome: old.early,
        }
    }
}

/// The layout of state version 1.
#[derive(Deserialize)]
struct StateV1 {
    caller: LegId,
    callee: Option<LegId>,
    answered: bool,
    targets: Vec<String>,
    ring_ms: u64,
    refusal: u16,
    pending: Vec<PendingV1>,
    rules: HeaderPolicy,
    came_back: bool,
    referred: Vec<ForwardedRefer>,
    mark: u32,
    adoptions: u32,
    renewal: Option<Renegotiation>,
}

pub(super) fn decode_v1(state: &[u8]) -> Option<State> {
    let old: StateV1 = postcard::from_bytes(state).ok()?;
    Some(State {
        caller: old.caller,
        callee: old.callee,
        answered: old.answered,
        targets: old.targets,
        ring_ms: old.ring_ms,
        best_failure: (old.refusal != 0).then(|| Reply::new(old.refusal)),
        pending: old.pending.into_iter().map(Into::into).collect(),
        header_policy: old.rules,
        is_looped_back: old.came_back,
        accepted_refers: old.referred,
        mark: old.mark,
        adoptions: old.adoptions,
        renegotiation: old.renewal,
        ..State::default()
    })
}

/// Decodes versions 2 to 4 by appending zeros for the missing fields. Version 2 lacks the last
/// three lists of `Forking`. Versions 2 and 3 lack the six bytes of `parties`, which become
/// untrusted. All three lack `tail`.
pub(super) fn decode_v2_to_v4(state: &[u8]) -> Option<State> {
    postcard::from_bytes(&[state, &[0; MISSING_BYTES_MAX]].concat()).ok()
}
