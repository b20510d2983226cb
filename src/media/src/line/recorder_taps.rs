//! The taps through which the members that record a call receive its audio.
//!
//! Each such member gets a copy of both sides of a recorded line's [hop](super::hop), and of its
//! [prompts](super::prompt_copy). Unlike the taps of listeners, these are not part of a hop's plan.
//! A member that has failed is therefore replaced without interrupting the parties, or the other
//! member.

use std::net::SocketAddr;

use callring_apps::media_commands::{LineId, SpooledRecording};
use callring_stream::SourceKind;
use serde::{Deserialize, Serialize};
use serde_json::json;

use super::hop::{DEFAULT_PAYLOAD_TYPE, Subscription};
use super::line_table::LineTable;
use super::prompt_copy;
use crate::engine::{EngineSession, MediaError};

/// What the members that record a call must receive.
#[derive(Clone, Debug, Default)]
pub(crate) struct TapPlan {
    pub(crate) recordings: Vec<SpooledRecording>,
    /// The address of each member's socket.
    pub(crate) targets: Vec<SocketAddr>,
}

impl TapPlan {
    /// Returns whether a recording includes this line, which then needs a hop.
    pub(super) fn includes(&self, line: LineId) -> bool {
        let mut lines = self.recordings.iter().map(|recording| recording.line);
        lines.any(|recorded| recorded.is_none_or(|recorded| recorded == line))
    }
}

/// A tap that exists on the engine. Its fields are stored in the call's record in this order.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct RecorderTap {
    /// The tag whose audio is copied.
    source_tag: String,
    target: SocketAddr,
    tag: String,
    /// The address from which the engine sends the copy.
    address: SocketAddr,
}

/// Audio that belongs to a recording, as one member receives it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct RecordedSource {
    pub(crate) address: SocketAddr,
    pub(crate) kind: SourceKind,
    /// Whether it is discarded, because its endpoint is entering a secret.
    pub(crate) is_muted: bool,
}

/// A tag whose audio belongs to a recording.
struct RecordedTag {
    tag: String,
    kind: SourceKind,
    is_muted: bool,
    /// The payload types of telephone-event that it may have.
    event_payload_types: [u8; 2],
}

fn recorded_tags(table: &LineTable, recording: &SpooledRecording) -> Vec<RecordedTag> {
    let mut tags = Vec::new();
    for (&line, state) in &table.lines {
        if recording.line.is_some_and(|recorded| recorded != line) {
            continue;
        }

        if let Some(([near, far], event_payload_types)) = table.hops.sides(line) {
            let side = |tag, kind, is_muted| RecordedTag {
                tag,
                kind,
                is_muted,
                event_payload_types,
            };
            tags.push(side(near, SourceKind::Inbound, table.has_secret(line)));

            // A recording of all lines has a partner as a line of its own.
            match state.partner {
                Some(partner) if recording.line.is_some() => {
                    tags.push(side(far, SourceKind::Outbound, table.has_secret(partner)));
                }
                None if table.two_way_attachment(line).is_some() => {
                    tags.push(side(far, SourceKind::Outbound, false));
                }
                _ => {}
            }
        }

        if recording.has_prompts && table.prompt_copies.contains_key(&line) {
            tags.push(RecordedTag {
                tag: prompt_copy::tag(line),
                kind: SourceKind::Prompt,
                is_muted: false,
                event_payload_types: [DEFAULT_PAYLOAD_TYPE; 2],
            });
        }
    }
    tags
}

fn find<'a>(table: &'a LineTable, source_tag: &str, target: SocketAddr) -> Option<&'a RecorderTap> {
    let mut taps = table.recorder_taps.iter();
    taps.find(|tap| tap.source_tag == source_tag && tap.target == target)
}

/// Returns the sources of a recording for the member whose socket has the address `target`.
pub(crate) fn sources(
    table: &LineTable,
    recording: &SpooledRecording,
    target: SocketAddr,
) -> Vec<RecordedSource> {
    let source = |recorded: RecordedTag| {
        Some(RecordedSource {
            address: find(table, &recorded.tag, target)?.address,
            kind: recorded.kind,
            is_muted: recorded.is_muted,
        })
    };
    let tags = recorded_tags(table, recording);
    tags.into_iter().filter_map(source).collect()
}

fn wanted_tags(table: &LineTable) -> Vec<RecordedTag> {
    let recordings = table.tap_plan.recordings.iter();
    recordings
        .flat_map(|recording| recorded_tags(table, recording))
        .collect()
}

/// Returns whether the engine has every tap of the table's plan.
pub(crate) fn are_complete(table: &LineTable) -> bool {
    let targets = &table.tap_plan.targets;
    wanted_tags(table).iter().all(|recorded| {
        let has_tap = |target: &SocketAddr| find(table, &recorded.tag, *target).is_some();
        targets.iter().all(has_tap)
    })
}

async fn delete(
    session: &mut EngineSession<'_>,
    table: &mut LineTable,
    is_unwanted: impl Fn(&RecorderTap) -> bool,
) -> Result<(), MediaError> {
    while let Some(index) = table.recorder_taps.iter().position(&is_unwanted) {
        let tap = table.recorder_taps.remove(index);
        let subscription = Subscription {
            source_tag: &tap.source_tag,
            tag: &tap.tag,
        };
        // A previous owner may have deleted it under other cookies.
        let deleted = subscription.delete(session).await;
        deleted.or_else(MediaError::ignore_refusal)?;
    }
    Ok(())
}

/// Deletes the taps of these tags, which are about to be deleted.
pub(super) async fn detach(
    session: &mut EngineSession<'_>,
    table: &mut LineTable,
    tags: &[String],
) -> Result<(), MediaError> {
    delete(session, table, |tap| tags.contains(&tap.source_tag)).await
}

/// Forgets the taps that another owner of the call has deleted, as during a partition.
pub(super) async fn forget_deleted(
    session: &EngineSession<'_>,
    table: &mut LineTable,
) -> Result<(), MediaError> {
    for tap in table.recorder_taps.clone() {
        match session.remote_address(&tap.tag).await {
            Ok(Some(target)) if target == tap.target => {}
            Ok(_) | Err(MediaError::Refused(_)) => {
                table.recorder_taps.retain(|other| other.tag != tap.tag);
            }
            Err(error) => return Err(error),
        }
    }
    Ok(())
}

/// Makes the engine's taps match the table's plan.
pub(super) async fn update(
    session: &mut EngineSession<'_>,
    table: &mut LineTable,
) -> Result<(), MediaError> {
    let wanted = wanted_tags(table);
    let targets = table.tap_plan.targets.clone();
    let is_unwanted = |tap: &RecorderTap| {
        let mut tags = wanted.iter().map(|recorded| &recorded.tag);
        !targets.contains(&tap.target) || !tags.any(|tag| *tag == tap.source_tag)
    };
    delete(session, table, is_unwanted).await?;
    add_missing(session, table).await
}

/// Creates the taps of the table's plan that the engine lacks.
pub(super) async fn add_missing(
    session: &mut EngineSession<'_>,
    table: &mut LineTable,
) -> Result<(), MediaError> {
    for recorded in wanted_tags(table) {
        for target in table.tap_plan.targets.clone() {
            if find(table, &recorded.tag, target).is_some() {
                continue;
            }
            if recorded.kind == SourceKind::Prompt {
                // The engine passes nothing to the subscribers of a tag that is blocked.
                let tag = json!({"from-tag": recorded.tag, "flags": ["directional"]});
                session.request("unblock media", tag).await?;
            }

            let tag = format!("rec{:x}", session.unique_number());
            let subscription = Subscription {
                source_tag: &recorded.tag,
                tag: &tag,
            };
            subscription
                .create(session, table.law(), recorded.event_payload_types, target)
                .await?;

            table.recorder_taps.push(RecorderTap {
                source_tag: recorded.tag.clone(),
                target,
                address: session.local_address(&tag).await?,
                tag,
            });
        }
    }
    Ok(())
}
