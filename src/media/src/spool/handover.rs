//! Passes the audio that only this member has to other members, before it stops. Its spool may
//! never return, as when the hosts of a cluster are replaced one after the other.
//!
//! Each span that no remaining member has becomes a *piece*: a copy under a key of its own, which
//! names the recording and the member that has recorded it. A reader treats it as a copy of that
//! member. In a rolling restart the other members have nearly everything, so little is sent.

use std::ops::Range;
use std::sync::Arc;

use callring_proto::base::ids::NodeId;
use callring_proto::base::sort::DynSort as _;
use callring_proto::cluster::view::{MemberInfo, View};
use futures_util::{StreamExt as _, stream};

use super::members::{Spools, spooling_members};
use super::reader::{BLOCK_SLOTS, Copies};
use super::{Extent, Request, Response, piece_key, split_key};

/// The copies that are passed on at once.
const COPIES_MAX: usize = 8;

/// Returns the parts of `slots` that none of the `others` spans.
fn uncovered(slots: Range<u64>, mut others: Vec<Range<u64>>) -> Vec<Range<u64>> {
    others.retain(|other| !other.is_empty());
    others.dyn_sort_by_key(|other| other.start);

    let mut parts = Vec::new();
    let mut start = slots.start;
    for other in others {
        parts.push(start..other.start.min(slots.end));
        start = start.max(other.end);
    }
    parts.push(start..slots.end);
    parts.retain(|part| !part.is_empty());
    parts
}

/// Returns the members that keep running.
fn remaining_members(view: &View) -> Vec<NodeId> {
    let mut members = spooling_members(view);
    members.retain(|id| *id != view.me.node && view.node(*id).is_some_and(MemberInfo::takes_calls));
    members
}

/// Writes these slots of a local copy to the piece `key` at `member`.
async fn send(
    spools: &Spools,
    copy: &str,
    slots: Range<u64>,
    member: NodeId,
    key: &str,
) -> Result<(), String> {
    for slot in slots.clone().step_by(BLOCK_SLOTS as usize) {
        let read = Request::Read {
            key: copy.to_owned(),
            slots: slot..slots.end.min(slot + BLOCK_SLOTS),
        };
        let Response::Frames(frames) = spools.local.execute(read).await? else {
            return Err("unexpected response".to_owned());
        };

        let key = key.to_owned();
        let write = Request::Write { key, slot, frames };
        spools.execute(member, write).await?;
    }
    Ok(())
}

/// Passes on the spans of one local copy that no remaining member has.
async fn hand_over_copy(spools: &Arc<Spools>, copy: &Extent) -> Result<(), String> {
    let view = spools.view()?;
    let (recording, origin) = split_key(&copy.key);
    let members = remaining_members(&view);
    let found = Copies::find(spools, members.clone(), vec![recording.to_owned()]).await;
    let others = found.select(|key| key == recording);

    for slots in uncovered(copy.slots.clone(), others.covered_slots()) {
        let key = piece_key(recording, origin.unwrap_or(view.me.node), slots.start);
        let mut sent = Err("no other member responds".to_owned());
        for member in members.iter().filter(|id| !others.failed.contains_key(id)) {
            sent = send(spools, &copy.key, slots.clone(), *member, &key).await;
            if sent.is_ok() {
                break;
            }
        }
        sent?;
    }
    Ok(())
}

/// Passes on all local copies, which must no longer grow. Failures are logged.
pub(crate) async fn hand_over(spools: Arc<Spools>) {
    let all = Request::List(vec![String::new()]);
    let mut copies = match spools.local.execute(all).await {
        Ok(Response::Listed(extents)) => extents,
        other => {
            let error = other.err();
            return tracing::warn!(error, "cannot pass the recordings to other members");
        }
    };
    copies.retain(|copy| !copy.is_delivered);

    let pass_on = move |copy: Extent| {
        let spools = spools.clone();
        async move {
            let result = hand_over_copy(&spools, &copy).await;
            // A recording may have been delivered and deleted since it was listed.
            if let Err(error) = result
                && spools.local.end_of(&copy.key) > 0
            {
                let recording = copy.key;
                tracing::warn!(recording, %error, "a part of a recording stays only on this node");
            }
        }
    };
    stream::iter(copies)
        .for_each_concurrent(COPIES_MAX, pass_on)
        .await;
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_spans_that_no_other_copy_has_are_passed_on() {
        let others = vec![40..90, 0..20, 30..30, 50..60, 200..300];
        assert_eq!(uncovered(10..100, others), [20..40, 90..100]);
        assert!(uncovered(10..100, vec![0..50, 50..u64::MAX]).is_empty());
    }
}
