//! Merges the members' batches into one capture: corrects clock offsets, applies the size limit,
//! and masks the result. Does no I/O and reads no clock.
//!
//! The members' clocks differ, but a member reads its clock between the sending of a poll and the
//! arrival of the response. Whenever its time lies outside that interval, its offset is corrected
//! just enough to fit, and all its events are shifted by that offset. Masking happens only at the
//! end, because a user's pseudonym depends on all URIs in which the user occurs.

use std::collections::{BTreeMap, HashSet};

use callring_proto::base::sort::DynSort as _;

use super::event::{CaptureEvent, CaptureEventKind};
use super::mask::Mask;
use super::session::{Batch, Poll};
use super::{Capture, mask_config, mask_json, sip};

/// The collector's state for one member.
#[derive(Debug, Default)]
struct MemberProgress {
    /// The number of its last batch, which the next poll acknowledges.
    number: u64,
    /// The time of its last response, by the collector's clock.
    at_us: u64,
    /// Whether the last poll got no batch from it.
    is_silent: bool,
    /// How far the member's clock is estimated to be behind the collector's. The value is negative
    /// if the member's clock is ahead.
    behind_us: i64,
}

/// Whether an event passes the filter by number.
#[derive(PartialEq, Eq)]
enum Selection {
    Included,
    Excluded,
}

/// Builds a `Capture` from polls. Send `poll` to the cluster and pass the batches to `take`,
/// repeatedly; then call `finish`.
#[derive(Debug, Default)]
pub struct Collector {
    /// The capture's id, by which the members recognise its polls.
    id: u64,
    /// The remaining size budget in bytes.
    bytes_left: usize,
    /// If not empty, a call is kept only if one of these numbers or users occurs in one of its
    /// messages.
    numbers: Vec<String>,
    /// The calls in which one of `numbers` has occurred. A call is identified by its ring position,
    /// the part of its key that all messages of all its legs share.
    selected_calls: HashSet<u64>,
    members: BTreeMap<String, MemberProgress>,
    /// The events so far, not masked yet, with times by the collector's clock.
    events: Vec<CaptureEvent>,
    /// The time at which the first poll was sent.
    began_us: Option<u64>,
    /// The time at which the latest response arrived.
    ended_us: u64,
    /// The time of the first event that exceeded the size limit.
    full_us: Option<u64>,
}

impl Collector {
    /// Creates a collector for the capture `id`, with an approximate size limit in bytes.
    #[must_use]
    pub fn new(id: u64, bytes_left: usize, numbers: Vec<String>) -> Self {
        Self {
            id,
            bytes_left,
            numbers,
            ..Self::default()
        }
    }

    /// Returns the next poll to send to the members. It acknowledges each member's latest batch. If
    /// `last` is true, it also ends the recording.
    #[must_use]
    pub fn poll(&self, last: bool) -> Poll {
        let have = self
            .members
            .iter()
            .map(|(name, progress)| (name.clone(), progress.number));
        Poll {
            id: self.id,
            have: have.collect(),
            last,
        }
    }

    /// Whether the size limit has been reached.
    #[must_use]
    pub const fn is_full(&self) -> bool {
        self.full_us.is_some()
    }

    /// Adds the batches of one poll, given the wall-clock times at which it was sent and its
    /// response arrived.
    pub fn take(&mut self, batches: Vec<Batch>, poll_times_us: (u64, u64)) {
        let (sent_us, received_us) = poll_times_us;
        let received_us = received_us.max(sent_us);
        self.began_us.get_or_insert(sent_us);
        self.ended_us = received_us;

        let mut events = Vec::new();
        let mut add = |member: &str, at_us, kind| {
            events.push(CaptureEvent {
                at_us,
                member: member.to_owned(),
                what: kind,
            });
        };

        // Record which members have stopped responding, and which respond again.
        for (name, progress) in &mut self.members {
            let is_silent = !batches.iter().any(|batch| batch.member == *name);
            if is_silent && !progress.is_silent {
                add(name, progress.at_us, CaptureEventKind::Silent);
            } else if !is_silent && progress.is_silent {
                add(name, sent_us, CaptureEventKind::Back);
            }
            progress.is_silent = is_silent;
        }

        for batch in batches {
            let progress = self.members.entry(batch.member.clone()).or_default();
            // The member read its clock between `sent_us` and `received_us`. If its corrected time
            // lies outside that interval, the correction is adjusted.
            let reported_us = batch.now_us.saturating_add_signed(progress.behind_us);
            progress.at_us = reported_us.clamp(sent_us, received_us);
            progress.behind_us = progress.at_us.wrapping_sub(batch.now_us).cast_signed();
            progress.number = batch.number;
            for event in batch.lines {
                let at_us = event.at_us.saturating_add_signed(progress.behind_us);
                add(&batch.member, at_us, event.what);
            }
        }

        events.dyn_sort_by_key(|event| event.at_us);
        for event in events {
            self.add_event(event);
        }
    }

    /// Adds an event to the capture, unless the filter or the size limit excludes it.
    fn add_event(&mut self, event: CaptureEvent) {
        if self.apply_filter(&event.what) == Selection::Excluded || self.is_full() {
            return;
        }

        let Some(bytes_left) = self.bytes_left.checked_sub(event.what.approx_size()) else {
            self.full_us = Some(event.at_us);
            return;
        };
        self.bytes_left = bytes_left;
        self.events.push(event);
    }

    /// Applies the filter by `numbers`. An event that contains one selects its call, whose later
    /// events are then kept too. Events that concern no call, other than SIP messages, are always
    /// kept.
    fn apply_filter(&mut self, kind: &CaptureEventKind) -> Selection {
        let position = kind.position();
        let is_sip = matches!(kind, CaptureEventKind::Sip { .. });
        let concerns_no_call = position.is_none() && !is_sip;
        if self.numbers.is_empty() || concerns_no_call {
            return Selection::Included;
        }

        let is_mentioned = |number: &String| kind.text().contains(number.as_str());
        if self.numbers.iter().any(is_mentioned) {
            self.selected_calls.extend(position);
            return Selection::Included;
        }

        match position {
            Some(position) if self.selected_calls.contains(&position) => Selection::Included,
            _ => Selection::Excluded,
        }
    }

    /// Masks and returns the capture. `key` must be random, and discarded afterwards.
    #[must_use]
    pub fn finish(mut self, key: [u8; 16]) -> Capture {
        let began_us = self.began_us.unwrap_or_default();
        self.events.dyn_sort_by_key(|event| event.at_us);

        let members = self.events.iter().filter_map(|event| match &event.what {
            CaptureEventKind::Member(member) => Some(&member.settings),
            _ => None,
        });
        let mut mask = Mask::new(key, mask_config::patterns(members.flatten()));
        if mask.has_uri_patterns() {
            // A user's pseudonym must be the same in all events, and depends on all URIs with that
            // user. This first pass over copies of the events only collects those URIs.
            for event in &self.events {
                mask_event(&mut mask, &mut event.what.clone());
            }
        }
        mask.stop_learning();

        for event in &mut self.events {
            event.at_us = event.at_us.saturating_sub(began_us);
            mask_event(&mut mask, &mut event.what);
        }

        Capture {
            lasted_us: self
                .full_us
                .unwrap_or(self.ended_us)
                .saturating_sub(began_us),
            lines: self.events,
        }
    }
}

/// Masks an event. The match is exhaustive, so that a new kind cannot pass unmasked.
fn mask_event(mask: &mut Mask, kind: &mut CaptureEventKind) {
    match kind {
        CaptureEventKind::Member(member) => {
            let settings = std::mem::take(&mut member.settings);
            member.config = mask_config::config(mask, settings);
        }
        CaptureEventKind::Sip { text, .. } => sip::mask_message(mask, text),
        CaptureEventKind::Task {
            function, outcome, ..
        } => mask_json::mask_outcome(mask, function, outcome),
        CaptureEventKind::Signal { body, .. } | CaptureEventKind::Order { body, .. } => {
            mask_json::mask_payload(mask, body);
        }
        CaptureEventKind::Says(_)
        | CaptureEventKind::Stood(_)
        | CaptureEventKind::Ends
        | CaptureEventKind::Silent
        | CaptureEventKind::Back
        | CaptureEventKind::Lost(_)
        | CaptureEventKind::Refused(_)
        | CaptureEventKind::Closed { .. }
        | CaptureEventKind::Dns { .. } => {}
    }
}
