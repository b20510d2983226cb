//! The check that the CSeq numbers of a node's requests increase.

use callring_proto::base::time::{Duration, Instant};
use callring_proto::sip::Message;

/// The longest time by which datagrams are reordered.
const REORDER_WINDOW: Duration = Duration::from_millis(10);

/// The peer's requests so far.
pub(super) struct RemoteSequence {
    pub(super) highest: u32,
    /// When the last new request arrived.
    last_at: Instant,
    branches: Vec<String>,
}

impl RemoteSequence {
    pub(super) fn new(highest: u32, last_at: Instant) -> Self {
        Self {
            highest,
            last_at,
            branches: Vec::new(),
        }
    }

    /// Whether the request is not a retransmission.
    pub(super) fn is_new(&self, request: &Message) -> bool {
        let branch = request.branch().unwrap_or_default();
        !self.branches.iter().any(|known| known == branch)
    }

    /// Records a new request. Describes the violation if its CSeq is out of order.
    pub(super) fn record(&mut self, request: &Message, now: Instant) -> Option<String> {
        let cseq = request.cseq_number();
        let highest = self.highest;
        // Requests sent in order may arrive out of order.
        let overtaken = now.since(self.last_at) < REORDER_WINDOW;
        self.highest = highest.max(cseq);
        self.last_at = now;
        let branch = request.branch().unwrap_or_default();
        self.branches.push(branch.to_owned());

        (cseq <= highest && !overtaken).then(|| format!("CSeq {cseq} after {highest}"))
    }
}
