//! Fault injection: safety rules that tests break on purpose, to show that the simulator detects
//! it. A release build can break one only with the feature `sabotage`.
//!
//! PROTOCOL.md and SIP.md state each rule under its number, and define the terms used here.

/// A violation of one safety rule of PROTOCOL.md, injected where the rule is enforced.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Break {
    /// Rule 6: outputs are released before they are acknowledged.
    ReleaseBeforeAck,
    /// Rules 4 and 8: promises and fences are ignored.
    NoFencing,
    /// Rule 12: a claim completes with the first promise.
    FirstPromiseWins,
    /// Rule 6: an acknowledgement of any age counts.
    StaleAckCounts,
    /// Rule 5: an ack of an earlier ballot counts for the current one.
    AckOfAnyBallot,
    /// Rule 17: leaving replicas are released at once, instead of being listed as `old`.
    NoOldList,
    /// Rule 14: a new owner sends outputs before any replica has its first record.
    ActivateWithoutAcks,
    /// Rule 20: a tombstone is purged early, without waiting for acks.
    PurgeEarly,
    /// Rule 8: held outputs are released when the owner yields.
    YieldKeepsHeld,
    /// Rule 11: a replica trusts the claimant that the owner is silent.
    PromiseUnverified,
    /// Rule 13: a claim succeeds from a replica that a release mark has made obsolete.
    ClaimObsolete,
    /// Rule 18: a record at or below the release mark is stored again.
    LateRecordRecreates,
    /// Rule 15: a fenced owner resumes at its old ballot if no newer record arrives.
    ResumeFenced,
    /// Rule 24: a successor restarts the call's timers from their full length.
    TimersRestart,
    /// Rule 23: a successor continues the CSeq from its replica, ignoring the lease.
    NoLeaseFloor,
    /// Rule 1: a restarted node keeps its incarnation. The runtime chooses incarnations, so the
    /// code that starts nodes must check this flag.
    SameIncarnation,
    /// Rule 2: records are compared by version before ballot.
    VersionBeforeBallot,
    /// Rule 3: a claimant asks the members that the ring proposes, not those that the record lists.
    AskTheRing,
    /// Rule 18: batches are applied regardless of session and stream position.
    AnySession,
    /// Rule 10: a claim's epoch is one above the replica's, ignoring later promises.
    EpochOfTheCopy,
    /// Rules 26 and 27: after a stall there is no grace period, so members that have not responded
    /// count as silent. Isolation is not detected either.
    WakeKnowsAll,
    /// Rule 36: a member acts on its own initiative although it is cut off.
    ActsWhileCutOff,
    /// Rule 22: the higher ballot keeps its own state, and its CSeq numbers.
    BallotDecidesState,
    /// Rule 20: a tombstone is purged although an absent member may have the call.
    PurgeWhileAbsent,
    /// Rule 37: a minority declares members Down for the whole cluster. The code that starts nodes
    /// must pass this to the membership.
    MinorityDeclaresDown,
    /// Rule 24: a replica ignores the time that a record was on its way.
    RecordDatedAtArrival,
    /// SIP.md S3.3: the fallback response does not wait for a caller that may be retransmitting.
    FallbackAtOnce,
    /// SIP.md S3.8: a member serves an INVITE that it has held while it was cut off.
    HeldInviteServed,
    /// Rule 35: a silent member counts as unreachable, although another member may still reach it.
    NoWitnesses,
}

impl Break {
    /// All variants, in the order of the simulator's table.
    pub const ALL: [Self; 29] = [
        Self::SameIncarnation,
        Self::VersionBeforeBallot,
        Self::AskTheRing,
        Self::NoFencing,
        Self::AckOfAnyBallot,
        Self::ReleaseBeforeAck,
        Self::StaleAckCounts,
        Self::YieldKeepsHeld,
        Self::EpochOfTheCopy,
        Self::PromiseUnverified,
        Self::FirstPromiseWins,
        Self::ClaimObsolete,
        Self::ActivateWithoutAcks,
        Self::ResumeFenced,
        Self::NoOldList,
        Self::LateRecordRecreates,
        Self::AnySession,
        Self::PurgeEarly,
        Self::NoLeaseFloor,
        Self::TimersRestart,
        Self::WakeKnowsAll,
        Self::ActsWhileCutOff,
        Self::BallotDecidesState,
        Self::PurgeWhileAbsent,
        Self::MinorityDeclaresDown,
        Self::RecordDatedAtArrival,
        Self::FallbackAtOnce,
        Self::HeldInviteServed,
        Self::NoWitnesses,
    ];

    /// Returns the numbers of the broken rules, and the name used on the command line.
    #[must_use]
    pub const fn label(self) -> (&'static str, &'static str) {
        match self {
            Self::ReleaseBeforeAck => ("6", "release-before-ack"),
            Self::NoFencing => ("4, 8", "no-fencing"),
            Self::FirstPromiseWins => ("12", "first-promise-wins"),
            Self::StaleAckCounts => ("6", "stale-ack-counts"),
            Self::AckOfAnyBallot => ("5", "ack-of-any-ballot"),
            Self::NoOldList => ("17", "no-old-list"),
            Self::ActivateWithoutAcks => ("14", "activate-without-acks"),
            Self::PurgeEarly => ("20", "purge-early"),
            Self::YieldKeepsHeld => ("8", "yield-keeps-held"),
            Self::PromiseUnverified => ("11", "promise-unverified"),
            Self::ClaimObsolete => ("13", "claim-obsolete"),
            Self::LateRecordRecreates => ("18", "late-record-recreates"),
            Self::ResumeFenced => ("15", "resume-fenced"),
            Self::TimersRestart => ("24", "timers-restart"),
            Self::NoLeaseFloor => ("23", "no-lease-floor"),
            Self::SameIncarnation => ("1", "same-incarnation"),
            Self::VersionBeforeBallot => ("2", "version-before-ballot"),
            Self::AskTheRing => ("3", "ask-the-ring"),
            Self::AnySession => ("18", "any-session"),
            Self::EpochOfTheCopy => ("10", "epoch-of-the-copy"),
            Self::WakeKnowsAll => ("26, 27", "wake-knows-all"),
            Self::ActsWhileCutOff => ("36", "acts-while-cut-off"),
            Self::BallotDecidesState => ("22", "ballot-decides-state"),
            Self::PurgeWhileAbsent => ("20", "purge-while-absent"),
            Self::MinorityDeclaresDown => ("37", "minority-declares-down"),
            Self::RecordDatedAtArrival => ("24", "record-dated-at-arrival"),
            Self::FallbackAtOnce => ("S3.3", "fallback-at-once"),
            Self::HeldInviteServed => ("S3.8", "held-invite-served"),
            Self::NoWitnesses => ("35", "no-witnesses"),
        }
    }

    /// Returns whether only a check of what endpoints observe detects the violation.
    #[must_use]
    pub const fn needs_observer(self) -> bool {
        matches!(
            self,
            Self::ActsWhileCutOff
                | Self::BallotDecidesState
                | Self::PurgeWhileAbsent
                | Self::MinorityDeclaresDown
                | Self::RecordDatedAtArrival
                | Self::FallbackAtOnce
                | Self::HeldInviteServed
                | Self::NoWitnesses
        )
    }
}

/// Selects at most one rule to break. It is available in debug builds and with the feature
/// `sabotage`. Otherwise it is empty, and its checks compile to nothing.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Sabotage {
    #[cfg(any(test, debug_assertions, feature = "sabotage"))]
    broken: Option<Break>,
}

#[cfg(not(any(test, debug_assertions, feature = "sabotage")))]
const _: () = assert!(
    size_of::<Sabotage>() == 0 && !Sabotage {}.breaks(Break::NoFencing),
    "a release build can break a rule"
);

impl Sabotage {
    /// Breaks `rule`.
    #[cfg(any(test, debug_assertions, feature = "sabotage"))]
    #[must_use]
    pub const fn breaking(rule: Break) -> Self {
        Self { broken: Some(rule) }
    }

    /// Returns whether `rule` is broken.
    #[cfg(any(test, debug_assertions, feature = "sabotage"))]
    #[must_use]
    pub fn breaks(self, rule: Break) -> bool {
        self.broken == Some(rule)
    }

    /// Always returns `false`: this build cannot break a rule.
    #[cfg(not(any(test, debug_assertions, feature = "sabotage")))]
    #[must_use]
    pub const fn breaks(self, _: Break) -> bool {
        false
    }
}
