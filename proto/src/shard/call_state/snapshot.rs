//! A call as its record describes it, before it is restored.

use callring_app::TimerId;
use callring_base::time::Instant;
use callring_sip::call::{OtherLegsSnapshot, SipCall};
use callring_sip::dialog::Dialog;
use callring_sip::effect::LegId;
use callring_sip::leg::{LegSnapshot, LegSnapshotExt, PendingInviteSnapshot};

use super::accepted_signals::AcceptedSignals;
use super::accounting::Accounting;
use super::lingering::Lingering;
use super::tasks::Tasks;

/// The replicated part of an [`ActiveCall`](super::ActiveCall). Times are durations, because the
/// members' clocks differ.
pub(crate) struct CallSnapshot {
    pub(crate) sip: SipSnapshot,
    /// The legs whose INVITE is unsent, or in progress to one of several targets.
    pub(crate) pending_invites: Vec<(LegId, PendingInviteSnapshot)>,
    /// The application's name.
    pub(crate) app: String,
    /// The version of the layout of `app_state`.
    pub(crate) app_version: u16,
    pub(crate) app_state: Vec<u8>,
    /// Each timer with its remaining milliseconds.
    pub(crate) timers: Vec<(TimerId, u32)>,
    /// The time since the call started.
    pub(crate) age_ms: u32,
    pub(crate) tasks: Tasks,
    /// Legs that count as calls of a peer.
    pub(crate) peers: Vec<(LegId, String)>,
    /// The authenticated leg and its user.
    pub(crate) user: Option<(LegId, String)>,
    pub(crate) lingering: Option<Box<Lingering>>,
    /// `None` if the accounting can be derived from the legs.
    pub(crate) accounting: Option<Accounting>,
    pub(crate) accepted_signals: AcceptedSignals,
}

/// The legs of a [`CallSnapshot`].
pub(crate) struct SipSnapshot {
    pub(crate) first_leg: LegSnapshot,
    pub(crate) first_leg_ext: LegSnapshotExt,
    pub(crate) other_legs: OtherLegsSnapshot,
}

impl SipSnapshot {
    /// Returns the dialog of each leg.
    pub(crate) fn dialogs(&self) -> impl Iterator<Item = &Dialog> {
        std::iter::once(self.first_leg.dialog()).chain(self.other_legs.dialogs())
    }

    /// Restores the legs as they were at `snapshot_at`.
    pub(crate) fn restore(self, snapshot_at: Instant) -> SipCall {
        SipCall::restore(
            self.first_leg,
            self.first_leg_ext,
            self.other_legs,
            snapshot_at,
        )
    }
}
