//! Finds the copies of a recording in the members' spools, and joins them while they are read.
//!
//! The copy that spans the most is read first, and another only for the slots that it lacks. The
//! audio under different keys is added up. At most one block of a recording is in memory.

use std::collections::BTreeMap;
use std::io;
use std::ops::Range;
use std::sync::Arc;

use callring_apps::media_commands::RECORDING_MAX_MS;
use callring_proto::base::ids::{CallId, NodeId};
use callring_proto::base::sort::DynSort as _;
use callring_stream::{FRAME_MS, StoredFrame};
use callring_twiml::Track;
use callring_webhooks::audio::mixdown::Mixdown;
use futures_util::future::join_all;
use futures_util::{StreamExt as _, stream};
use serde::{Deserialize, Serialize};

use super::members::{Spools, spooling_members};
use super::{END_TOLERANCE, Request, Response, call_key, split_key};

/// The slots that are read at once: 5 s, or 80 kB.
pub(super) const BLOCK_SLOTS: u64 = 250;
/// Copies whose ends differ by no more than this many slots count as equally long: 200 ms.
const SAME_EXTENT: u64 = 10;
/// The most groups of a [`Place`].
const GROUPS_MAX: usize = 16;
const PLACE_SCHEME: &str = "spool:";

/// The members that have recorded a call. Those of one *group* did so at the same time, so any one
/// of them has that part. A member whose partner is being replaced is a group of its own.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Place(Vec<Vec<NodeId>>);

impl Place {
    /// Adds a group. Beyond [`GROUPS_MAX`], its members join the last one.
    pub(crate) fn add(&mut self, mut group: Vec<NodeId>) {
        if self.0.len() >= GROUPS_MAX {
            group.extend(self.0.pop().into_iter().flatten());
        }
        group.dyn_sort();
        group.dedup();
        if !group.is_empty() && !self.0.contains(&group) {
            self.0.push(group);
        }
    }

    /// Encodes it for the `place` of an upload.
    pub(crate) fn encode(&self) -> String {
        format!("{PLACE_SCHEME}{}", serde_json::json!(self))
    }

    /// Returns `None` for another kind of place.
    pub(crate) fn decode(text: &str) -> Option<serde_json::Result<Self>> {
        text.strip_prefix(PLACE_SCHEME).map(serde_json::from_str)
    }

    /// Finds the copies of a call's recording. All members are asked, because any may have a piece.
    pub(crate) async fn find(&self, spools: &Arc<Spools>, call: CallId, number: u32) -> Copies {
        let recorders = self.0.concat();
        let mut members = recorders.clone();
        members.extend(spools.view().iter().flat_map(|view| spooling_members(view)));
        members.dyn_sort();
        members.dedup();

        let key = call_key(call, number);
        let found = Copies::find(spools, members, vec![key.clone()]).await;
        let mut copies = found.select(|other| other == key);
        // An owner that has failed or was cut off may have opened a recorder that the call does not
        // know. That has missed the pauses, so its copy is only deleted.
        for found in copies.keys.values_mut() {
            found.copies.retain(|copy| recorders.contains(&copy.origin));
        }
        // A member that does not respond has a copy to delete even if no other has one.
        copies.keys.entry(key).or_default();
        copies
    }

    /// Returns the groups of which no copy has been listed.
    fn groups_without_copy(&self, copies: &Copies) -> impl Iterator<Item = &Vec<NodeId>> {
        let groups = self.0.iter();
        groups.filter(|group| !group.iter().any(|member| copies.is_from(*member)))
    }

    /// Returns why a part of the recording cannot be read, if a member that has not responded may
    /// have the only copy.
    pub(crate) fn missing_part(&self, copies: &Copies) -> Option<String> {
        let mut members = self.groups_without_copy(copies).flatten();
        let recorder = members.find_map(|member| copies.failed.get(member));

        // A recorder that has stopped may have passed its audio to any member.
        let lacks_audio = copies.slots().is_none() || self.has_lost_start(copies);
        let other = copies.failed.values().next().filter(|_| lacks_audio);
        recorder.or(other).cloned()
    }

    /// Returns whether the members that have recorded the start no longer have it. A group without
    /// a copy does not show that, because it may have recorded before this recording began.
    pub(crate) fn has_lost_start(&self, copies: &Copies) -> bool {
        let starts_late = copies
            .slots()
            .is_some_and(|slots| slots.start > SAME_EXTENT);
        starts_late && self.groups_without_copy(copies).next().is_some()
    }
}

/// The copy of one member.
#[derive(Clone)]
struct MemberCopy {
    member: NodeId,
    /// Its key at that member, and the member that has recorded it. A piece has others than a copy.
    key: String,
    origin: NodeId,
    slots: Range<u64>,
}

/// What the members have of one key.
#[derive(Clone, Default)]
struct KeyCopies {
    /// In the order in which they are read.
    copies: Vec<MemberCopy>,
    /// The slot up to which a member knows it to be delivered.
    delivered_end: Option<u64>,
}

impl KeyCopies {
    fn end(&self) -> u64 {
        let ends = self.copies.iter().map(|copy| copy.slots.end);
        ends.max().unwrap_or(0)
    }

    fn is_undelivered(&self) -> bool {
        let is_beyond = |end: u64| self.end() > end.saturating_add(END_TOLERANCE);
        !self.copies.is_empty() && self.delivered_end.is_none_or(is_beyond)
    }
}

/// The layout of a file.
#[derive(Clone, Copy)]
pub(crate) struct Format {
    /// With two, the first has the inbound track and the second the outbound one.
    pub(crate) channels: u8,
    /// The tracks that are included.
    pub(crate) track: Track,
}

impl Format {
    pub(crate) const MONO: Self = Self {
        channels: 1,
        track: Track::Both,
    };
}

/// The copies that members have listed.
#[derive(Clone)]
pub(crate) struct Copies {
    spools: Arc<Spools>,
    keys: BTreeMap<String, KeyCopies>,
    /// The members that have responded.
    responded: Vec<NodeId>,
    /// The members that have not responded, with the reason.
    pub(crate) failed: BTreeMap<NodeId, String>,
}

impl Copies {
    /// Asks these members for the copies whose keys have one of these prefixes.
    pub(crate) async fn find(
        spools: &Arc<Spools>,
        members: Vec<NodeId>,
        prefixes: Vec<String>,
    ) -> Self {
        let list = |member: &NodeId| spools.execute(*member, Request::List(prefixes.clone()));
        let outcomes = join_all(members.iter().map(list)).await;

        let mut keys = BTreeMap::<String, KeyCopies>::new();
        let mut responded = Vec::new();
        let mut failed = BTreeMap::new();
        for (member, outcome) in members.into_iter().zip(outcomes) {
            let extents = match outcome {
                Ok(Response::Listed(extents)) => extents,
                other => {
                    let error = other.err().unwrap_or_else(|| "unexpected response".into());
                    failed.insert(member, error);
                    continue;
                }
            };
            responded.push(member);
            for extent in extents {
                let (recording, origin) = split_key(&extent.key);
                let key = keys.entry(recording.to_owned()).or_default();
                if extent.is_delivered {
                    key.delivered_end = key.delivered_end.max(Some(extent.slots.end));
                } else {
                    key.copies.push(MemberCopy {
                        member,
                        key: extent.key,
                        origin: origin.unwrap_or(member),
                        slots: extent.slots,
                    });
                }
            }
        }

        let me = spools.view().ok().map(|view| view.me.node);
        for key in keys.values_mut() {
            let end = key.end();
            let starts = key.copies.iter().map(|copy| copy.slots.start);
            let start = starts.min().unwrap_or(0);
            key.copies.dyn_sort_by_key(|copy| {
                let ends_early = end - copy.slots.end > SAME_EXTENT;
                let starts_late = copy.slots.start - start > SAME_EXTENT;
                (ends_early, starts_late, Some(copy.member) != me)
            });
        }

        Self {
            spools: spools.clone(),
            keys,
            responded,
            failed,
        }
    }

    pub(crate) fn keys(&self) -> impl Iterator<Item = &str> {
        self.keys.keys().map(String::as_str)
    }

    /// Returns the slots that a copy spans, or that have been delivered.
    pub(super) fn covered_slots(&self) -> Vec<Range<u64>> {
        let mut covered = Vec::new();
        for key in self.keys.values() {
            covered.extend(key.copies.iter().map(|copy| copy.slots.clone()));
            covered.extend(key.delivered_end.map(|end| 0..end));
        }
        covered
    }

    fn is_from(&self, member: NodeId) -> bool {
        let mut copies = self.keys.values().flat_map(|key| &key.copies);
        copies.any(|copy| copy.origin == member)
    }

    /// Returns the copies of the keys that match.
    pub(crate) fn select(&self, matches: impl Fn(&str) -> bool) -> Self {
        let mut selected = self.clone();
        selected.keys.retain(|key, _| matches(key));
        selected
    }

    /// Returns whether a member knows of a delivery, and nothing has been recorded after it.
    pub(crate) fn is_delivered(&self) -> bool {
        self.slots().is_none() && self.keys.values().any(|key| key.delivered_end.is_some())
    }

    /// Returns the slots that the undelivered copies span, if there are any.
    pub(crate) fn slots(&self) -> Option<Range<u64>> {
        let keys = self.keys.values().filter(|key| key.is_undelivered());
        let spans = keys
            .flat_map(|key| &key.copies)
            .map(|copy| copy.slots.clone());
        let (empty, spans): (Vec<_>, Vec<_>) = spans.partition(Range::is_empty);

        // An empty copy only shows that the recording exists, unless that has been delivered.
        let is_new = self.keys.values().all(|key| key.delivered_end.is_none());
        let join =
            |all: Range<u64>, next: Range<u64>| all.start.min(next.start)..all.end.max(next.end);
        let span = spans.into_iter().reduce(join);
        let span = span.or(empty.into_iter().next().filter(|_| is_new))?;
        Some(span.start..span.end.min(span.start + RECORDING_MAX_MS / FRAME_MS))
    }

    /// Returns the stored frames of a key, each from the first copy that has all of it.
    async fn read(
        &self,
        key: &str,
        slots: Range<u64>,
    ) -> io::Result<Vec<[u8; StoredFrame::BYTES]>> {
        let mut frames = vec![[0; StoredFrame::BYTES]; (slots.end - slots.start) as usize];
        for copy in &self.keys[key].copies {
            let mut lacking = slots.clone().zip(&frames).filter_map(|(slot, frame)| {
                (!StoredFrame(frame).is_complete() && copy.slots.contains(&slot)).then_some(slot)
            });
            let Some(first) = lacking.next() else {
                continue;
            };
            let request = Request::Read {
                key: copy.key.clone(),
                slots: first..lacking.last().unwrap_or(first) + 1,
            };

            let outcome = self.spools.execute(copy.member, request).await;
            let Response::Frames(read) = outcome.map_err(io::Error::other)? else {
                return Err(io::Error::other("unexpected response"));
            };
            let from_first = &mut frames[(first - slots.start) as usize..];
            for (frame, other) in from_first.iter_mut().zip(read.as_chunks().0) {
                if StoredFrame(other).is_better_than(StoredFrame(frame)) {
                    *frame = *other;
                }
            }
        }
        Ok(frames)
    }

    /// Returns the samples of these slots, with the channels interleaved.
    async fn read_block(&self, slots: Range<u64>, format: Format) -> io::Result<Vec<i16>> {
        let channels = usize::from(format.channels);
        let frame_length = StoredFrame::SAMPLES * channels;
        let included = [Track::Outbound, Track::Inbound].map(|other| format.track != other);

        let mut mixed = vec![0_i16; (slots.end - slots.start) as usize * frame_length];
        for (key, _) in self.keys.iter().filter(|(_, key)| key.is_undelivered()) {
            let frames = self.read(key, slots.clone()).await?;
            for (sums, frame) in mixed.chunks_mut(frame_length).zip(&frames) {
                let tracks = StoredFrame(frame).decode().into_iter().enumerate();
                for (track, samples) in tracks.filter(|(track, _)| included[*track]) {
                    let channel = sums[track % channels..].iter_mut().step_by(channels);
                    for (sum, sample) in channel.zip(samples) {
                        *sum = sum.saturating_add(sample);
                    }
                }
            }
        }
        Ok(mixed)
    }

    /// Returns the audio of these slots. What no copy has is silence.
    pub(crate) fn mix(&self, slots: Range<u64>, format: Format) -> Mixdown {
        let samples = slots.end.saturating_sub(slots.start) * StoredFrame::SAMPLES as u64;
        let copies = Arc::new(self.clone());
        let blocks = move || {
            let (copies, end) = (copies.clone(), slots.end);
            let starts = stream::iter(slots.clone().step_by(BLOCK_SLOTS as usize));
            let read = move |start: u64| {
                let copies = copies.clone();
                async move {
                    copies
                        .read_block(start..end.min(start + BLOCK_SLOTS), format)
                        .await
                }
            };
            starts.then(read).boxed()
        };
        Mixdown::of_stream(format.channels, samples, Box::new(blocks))
    }

    /// Deletes the copies of a recording that has ended.
    pub(crate) async fn delete_all(&self) {
        self.delete(|_| u64::MAX).await;
    }

    /// Deletes the copies, except those that have gone on since they were listed.
    pub(crate) async fn delete_delivered(&self) {
        self.delete(|key| key.end().max(key.delivered_end.unwrap_or(0)))
            .await;
    }

    /// Deletes each key up to its `end_of`, at all members that were asked.
    async fn delete(&self, end_of: fn(&KeyCopies) -> u64) {
        let mut deletions = Vec::new();
        for (key, found) in &self.keys {
            let end = end_of(found);
            for member in self.failed.keys() {
                let key = key.clone();
                self.spools
                    .queue_deletion(*member, Request::Delete { key, end });
            }
            let delete = |member: &NodeId| self.spools.delete(*member, key.clone(), end);
            deletions.extend(self.responded.iter().map(delete));
        }
        join_all(deletions).await;
    }
}
