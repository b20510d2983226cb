//! The state of a call's media session between two steps.

use std::collections::{BTreeMap, BTreeSet};

use callring_apps::media_commands::LineId;

use crate::engine::EngineId;
use crate::engine_files::pcap::RecordingFile;
use crate::line::line_table::LineTable;
use crate::stream::recorder_steps::StoredRecorders;
use crate::stream::steps::StoredStreams;

/// The session state that a step gets in
/// [`MediaRequest::memo`](callring_apps::media_commands::MediaRequest::memo), and returns for the
/// next step. A step has no state of its own, so a member that takes the call over can repeat it.
#[derive(Clone, Debug, Default)]
pub(crate) struct Memo {
    /// The engine that has the call's lines.
    pub(crate) engine: Option<EngineId>,
    pub(crate) table: LineTable,
    /// The members that record the call.
    pub(crate) recorders: StoredRecorders,
    /// The pcap file that the engine is writing.
    pub(crate) recording: Option<RecordingFile>,
    /// The engines that have rejected the call because they were full. They are skipped until an
    /// engine has produced SDP for the call, or a move has failed.
    pub(crate) full_engines: Vec<EngineId>,
    /// The next RTP sequence number of each line to which digits were sent.
    pub(crate) digit_sequences: BTreeMap<LineId, u16>,
    /// The call's audio streams, each with the member that has its socket.
    pub(crate) streams: StoredStreams,
    /// The lines whose latest prompt is too long for one engine command and is sent in segments.
    /// After a takeover, the new owner must send the remaining segments.
    pub(crate) segmented_lines: BTreeSet<LineId>,
}
