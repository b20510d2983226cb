//! The lines of a call that plays or collects audio: one audio connection on the engine for each
//! UA.

mod dtmf_sender;
pub(crate) mod hop;
pub(crate) mod line_table;
pub(crate) mod lines;
pub(crate) mod prompt_copy;
pub(crate) mod recorder_taps;
