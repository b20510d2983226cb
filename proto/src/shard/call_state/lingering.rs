//! The extra replicated state of a call that may outlive its legs (PROTOCOL.md rules 28 to 30).
//!
//! An application that *lingers* keeps its call after the last leg has ended, for as long as it has
//! a timer or a task. Ended legs are removed from the call meanwhile. This state keeps what is
//! needed to enforce the caller's limits, to recognise a repeated originate request, and to
//! reconcile the call after a partition.

use std::hash::Hasher as _;
use std::net::IpAddr;

use serde::{Deserialize, Serialize};
use siphasher::sip::SipHasher13;

use callring_base::limits::LEGS_PER_CALL_MAX;
use callring_sip::call::SipCall;
use callring_sip::dialog::{Dialog, DialogRole};
use callring_sip::effect::EndCause;

/// The facts that a lingering call would otherwise lose with its legs.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct Lingering {
    /// The caller's address, or `None` if we originated the call.
    pub(crate) source: Option<IpAddr>,
    /// Identifies the originate request that created the call, if any.
    pub(crate) ticket: Option<u64>,
    /// The most recent dialogs whose UA knows that they ended, by [`dialog_hash`].
    pub(crate) ended_dialogs: Vec<u64>,
    /// Whether the call has finally ended: it has no leg, timer or task left.
    pub(crate) has_ended: bool,
    /// Whether the record must be written when the call has finished running.
    #[serde(skip)]
    pub(crate) is_dirty: bool,
}

/// Returns a hash that identifies a dialog within its call, on every owner.
pub(crate) fn dialog_hash(dialog: &Dialog) -> u64 {
    let mut hash = SipHasher13::new();
    hash.write(dialog.local_tag.as_bytes());
    hash.write(dialog.remote_tag.as_bytes());
    hash.finish()
}

impl Lingering {
    /// Creates the state for a new call.
    pub(crate) fn of(sip: &SipCall) -> Box<Self> {
        let dialog = sip.first().dialog();
        let is_incoming = dialog.orientation == DialogRole::Uas;
        Box::new(Self {
            source: is_incoming.then(|| dialog.flow.remote.ip()),
            ..Self::default()
        })
    }

    /// Records the ended legs whose UAs know that they ended.
    pub(crate) fn note_ended_legs(&mut self, sip: &SipCall) {
        for (_, leg) in sip.legs().filter(|(_, leg)| leg.is_end_confirmed()) {
            let signalled = matches!(
                leg.ended(),
                Some(EndCause::PeerBye | EndCause::OwnBye | EndCause::Cancelled)
            );
            if signalled {
                self.note_ended_dialog(leg.dialog());
            }
        }
    }

    /// Records a dialog whose UA knows that it ended, or gets a BYE that it cannot reject.
    pub(crate) fn note_ended_dialog(&mut self, dialog: &Dialog) {
        let hash = dialog_hash(dialog);
        if self.ended_dialogs.contains(&hash) {
            return;
        }

        if self.ended_dialogs.len() >= LEGS_PER_CALL_MAX {
            self.ended_dialogs.remove(0);
        }
        self.ended_dialogs.push(hash);
        self.is_dirty = true;
    }
}
