//! The extension fields of a call's record.
//!
//! The layout of [`Record`] is frozen, so the fields are in an envelope at the start of its state:
//! [`PREFIX`], the encoded [`Extensions`], and then the bare state. A record without fields has no
//! envelope, and neither has a named record (`is_name`, NAMES.md), whose state may begin with any
//! bytes.

use bytes::Bytes;
use callring_base::extension::{ExtensionError, Extensions};

use crate::wire::Record;

/// No call state begins with these bytes: its first byte is a version from 1 up.
const PREFIX: &[u8] = b"\0ext";

/// Splits a state into its extension fields and the bare state.
fn open(state: &[u8]) -> Result<(Extensions, &[u8]), ExtensionError> {
    match state.strip_prefix(PREFIX) {
        Some(rest) => Extensions::decode_prefix(rest),
        None => Ok((Extensions::default(), state)),
    }
}

/// Returns the state of a call's record without its envelope.
///
/// # Errors
/// [`ExtensionError`] if the envelope is damaged.
pub fn strip_envelope(state: &[u8]) -> Result<&[u8], ExtensionError> {
    open(state).map(|(_, bare)| bare)
}

impl Record {
    fn has_envelope(&self) -> bool {
        !self.key.is_name() && self.state.starts_with(PREFIX)
    }

    /// Returns the record's extension fields.
    ///
    /// # Errors
    /// [`ExtensionError`] if the envelope is damaged.
    pub fn extensions(&self) -> Result<Extensions, ExtensionError> {
        if !self.has_envelope() {
            return Ok(Extensions::default());
        }

        open(&self.state).map(|(fields, _)| fields)
    }

    /// Returns the state without its envelope, and copies nothing. A damaged envelope is left in
    /// place, so that the reader of the state reports it.
    #[must_use]
    pub fn bare_state(&self) -> Bytes {
        if self.has_envelope()
            && let Ok(bare) = strip_envelope(&self.state)
        {
            self.state.slice_ref(bare)
        } else {
            self.state.clone()
        }
    }

    /// Replaces the record's extension fields. A named record cannot have any, and is not changed.
    pub fn set_extensions(&mut self, fields: &Extensions) {
        let bare = self.bare_state();
        self.state = if fields.is_empty() || self.key.is_name() {
            bare
        } else {
            [PREFIX, &fields.encode(), &bare].concat().into()
        };
    }
}
