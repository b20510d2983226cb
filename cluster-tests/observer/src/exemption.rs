//! The situations in which `docs/guarantees.md` and `docs/contributing/partitions.md` permit a
//! check to fail.

/// A documented limit of the guarantees. A report counts how often each one excused a failure.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Exemption {
    /// A fault occurred during the setup of a call, before it had a second leg.
    OwnerFailedBeforeAnswer,
    /// The call existed during a [`Fault::Excessive`](crate::Fault::Excessive).
    TooManyFaults,
    /// The call or registration existed during a [`Fault::Outage`](crate::Fault::Outage).
    AllNodesDown,
    /// The call was being set up during a [`Fault::PowerCut`](crate::Fault::PowerCut), or a request
    /// was open when it began.
    OpenDuringPowerCut,
    /// The call was served without a replica. Only the simulator can tell.
    ServedWithoutReplica,
    /// An INFO was delivered twice around a fault.
    InfoRepeated,
    /// No transmission of a request reached a running node.
    RequestReachedNoNode,
    /// A request arrived late from a node that had sent it before the takeover.
    FencedRetransmission,
    /// A request was overtaken by the next one on its way to the node that sent both.
    RequestOvertaken,
    /// Two sides of a partition exchanged messages with the call's endpoints. It applies until
    /// [`MERGE_TIME`](crate::MERGE_TIME) after the heal.
    BothSidesServed,
    /// An endpoint's response or ACK reached the other side of a partition. The call was
    /// dropped before the sides had merged, or was billed by one side's view of it.
    ReplyReachedOtherSide,
    /// A request timed out at a node that was cut off.
    NodeReachedNoOwner,
    /// A BYE arrived at a node without the owner in reach, and was billed until its response.
    HangUpDelayed,
    /// A node on a side without the majority responded with 503.
    CutOffMemberResponds503,
    /// A node on a side without the majority rejected a call for a registered phone.
    RegistrationOutOfReach,
    /// A bot closed the connection of an owner for that of a former owner or of the other side.
    BotKeptFormerHost,
    /// A server was redialled, because no copy of a probe or of its response arrived.
    ProbeLost,
    /// A PBX accepted a subscription less than two writes to the store before a power cut.
    SubscriptionNotStored,
    /// A new owner sent a probe, CANCEL or BYE for a leg that had not begun or had already ended.
    LegEndedAgain,
    /// A returning node rejected its copy of a request that another node had long accepted.
    StaleCopyRejected,
    /// Each side of a partition had a host for the queues. Only the simulator can tell.
    TwoQueueHosts,
}

impl Exemption {
    /// All exemptions.
    pub const ALL: [Self; 21] = [
        Self::OwnerFailedBeforeAnswer,
        Self::TooManyFaults,
        Self::AllNodesDown,
        Self::OpenDuringPowerCut,
        Self::ServedWithoutReplica,
        Self::InfoRepeated,
        Self::RequestReachedNoNode,
        Self::FencedRetransmission,
        Self::RequestOvertaken,
        Self::BothSidesServed,
        Self::ReplyReachedOtherSide,
        Self::NodeReachedNoOwner,
        Self::HangUpDelayed,
        Self::CutOffMemberResponds503,
        Self::RegistrationOutOfReach,
        Self::BotKeptFormerHost,
        Self::ProbeLost,
        Self::SubscriptionNotStored,
        Self::LegEndedAgain,
        Self::StaleCopyRejected,
        Self::TwoQueueHosts,
    ];

    /// Whether it can apply to one fault among three nodes whose address follows their readiness.
    #[must_use]
    pub const fn applies_to_one_fault(self) -> bool {
        matches!(
            self,
            Self::OwnerFailedBeforeAnswer
                | Self::InfoRepeated
                | Self::RequestReachedNoNode
                | Self::FencedRetransmission
                | Self::RequestOvertaken
                | Self::HangUpDelayed
                | Self::ProbeLost
                | Self::LegEndedAgain
                | Self::StaleCopyRejected
        )
    }

    /// The words of those pages that grant the exemption.
    #[must_use]
    pub const fn quotation(self) -> &'static str {
        match self {
            Self::OwnerFailedBeforeAnswer => "The owner fails before a call is answered.",
            Self::TooManyFaults => "More faults occur at once than `ack` tolerates.",
            Self::AllNodesDown => "All nodes are down at once.",
            Self::OpenDuringPowerCut => "A request is open while all nodes with a store are down.",
            Self::ServedWithoutReplica => "It serves calls without replicas.",
            Self::InfoRepeated => "The endpoint may receive the INFO, and its DTMF digit, twice.",
            Self::RequestReachedNoNode => {
                "An endpoint sends a request to a failed node's own address."
            }
            Self::FencedRetransmission => {
                "Its retransmissions and packets in flight can still arrive."
            }
            Self::RequestOvertaken => {
                "A request to an endpoint is lost or delayed, and the next one overtakes it."
            }
            Self::BothSidesServed => {
                "If both serve the same call, the changes of one side are discarded when the \
                 partition heals."
            }
            Self::ReplyReachedOtherSide => {
                "An endpoint's response or ACK reaches the other side of a partition."
            }
            Self::RegistrationOutOfReach => {
                "A call reaches a side of a partition that has no copy of the callee's \
                 registration."
            }
            Self::BotKeptFormerHost => {
                "Two nodes connect to a bot for one call, and the bot closes the older connection."
            }
            Self::ProbeLost => "Every copy of a probe to a server, or of its response, is lost.",
            Self::SubscriptionNotStored => "or all nodes lose power before it is stored.",
            Self::LegEndedAgain => {
                "A new owner cannot know whether a leg's INVITE or BYE was delivered."
            }
            Self::StaleCopyRejected => "The copy can get an error response when that node returns.",
            Self::TwoQueueHosts => "Each side has a host for its own callers.",
            Self::NodeReachedNoOwner => "Its message waits for the heal and can time out",
            Self::HangUpDelayed => "A hang-up is billed until it reaches the owner.",
            Self::CutOffMemberResponds503 => {
                "A member that is cut off from most others responds with 503, not 481"
            }
        }
    }
}
