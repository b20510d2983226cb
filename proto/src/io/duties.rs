//! The status of duties: cluster singletons, which one member runs for the whole cluster.

use serde::{Deserialize, Serialize};

/// The kind of a duty.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum DutyKind {
    /// OPTIONS pings to a peer.
    Options,
    /// An outbound registration with a peer.
    Register,
    /// A periodic task.
    Task,
}

impl DutyKind {
    /// Returns the label used in output and counters.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Options => "options",
            Self::Register => "register",
            Self::Task => "task",
        }
    }
}

/// The status of a duty.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum DutyState {
    /// The duty is configured, but this member does not run it.
    Unowned,
    /// The duty is deferred until its member can reach a majority.
    Waiting,
    /// The first attempt has no outcome yet.
    Tried,
    /// The latest attempt succeeded.
    Done,
    /// The latest attempt failed.
    Failed,
}

impl DutyState {
    pub(crate) const fn of(has_outcome: bool, failed: bool) -> Self {
        match (has_outcome, failed) {
            (_, true) => Self::Failed,
            (true, false) => Self::Done,
            (false, false) => Self::Tried,
        }
    }

    /// Returns the label used in output.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Unowned | Self::Waiting => "waiting",
            Self::Tried => "tried",
            Self::Done => "done",
            Self::Failed => "failed",
        }
    }
}

/// One line of `callring duties`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DutySummary {
    /// The kind of duty.
    pub kind: DutyKind,
    /// The name of the peer or task.
    pub name: String,
    /// The duty's status.
    pub state: DutyState,
    /// For a task, its owner's epoch.
    pub epoch: Option<u32>,
    /// For a task, the number of its latest run.
    pub number: Option<u32>,
    /// Seconds since the latest attempt began.
    pub last_s: Option<u64>,
    /// Seconds until the next attempt.
    pub next_s: Option<u64>,
    /// For a registration, seconds until it expires.
    pub left_s: Option<u64>,
    /// Why the duty failed or is deferred.
    pub error: Option<String>,
}

impl DutySummary {
    /// Creates the summary of a duty that has no outcome yet.
    #[must_use]
    pub fn new(kind: DutyKind, name: &str) -> Self {
        Self {
            kind,
            name: name.to_owned(),
            state: DutyState::Tried,
            epoch: None,
            number: None,
            last_s: None,
            next_s: None,
            left_s: None,
            error: None,
        }
    }

    /// Returns whether the reporting member runs the duty.
    #[must_use]
    pub fn is_owned(&self) -> bool {
        self.state != DutyState::Unowned
    }

    /// Marks the duty as having no next attempt scheduled.
    pub(crate) fn unscheduled(mut self, state: DutyState, reason: &str) -> Self {
        self.state = state;
        self.next_s = None;
        self.error = Some(reason.to_owned());
        self
    }
}
