//! The layout of a user's [`Bindings`] in a record. It has, in this order:
//!
//! 1. A header with the version and the record's retention time.
//! 2. The postcard encoding of [`Bindings`], without the fields that it skips.
//! 3. A flag byte.
//! 4. A [`CSeqTrailer`] for each entry.
//! 5. The latest REGISTER of each entry.
//! 6. Extension fields.
//!
//! A record of an earlier release ends after any part from the second on. Lifetimes are stored as
//! the time remaining at serialisation, and the reader supplies the elapsed time.

use bytes::Bytes;
use callring_base::extension::{ExtensionError, Extensions, Suffix, Tag, append};
use serde::{Deserialize, Serialize};

use crate::registrar::Bindings;
use crate::registrar::entry::{Entry, Removals};

/// The version of the serialised format, stored in its first byte.
const VERSION: u8 = 1;
/// The header's length: the version, and the record's retention time in milliseconds.
const HEADER_LEN: usize = 5;
/// The value of the flag byte for a change that the registration webhook has not accepted yet.
const UNREPORTED: u8 = 1;
/// Bindings with an unreported change are retained for a day, even if empty.
const UNREPORTED_MS: u32 = 86_400_000;
/// The extension field that holds [`Bindings::at_servers`].
const AT_SERVERS: Tag = 1;
/// The extension field that holds the push tokens.
const TOKENS: Tag = 2;

impl Bindings {
    /// Deserialises bindings that were written `age_ms` ago. Returns `None` for an unknown or
    /// invalid format.
    #[must_use]
    pub fn read(state: &[u8], age_ms: u32) -> Option<Self> {
        let (header, body) = state.split_at_checked(HEADER_LEN)?;
        if header.first() != Some(&VERSION) {
            return None;
        }

        // The sections are read in the order in which `write` appends them.
        let (mut bindings, mut suffix) = Suffix::split::<Self>(body).ok()?;
        bindings.is_unreported = suffix.section().ok()? == Some(UNREPORTED);
        CSeqTrailer::read(&mut suffix, &mut bindings.entries).ok()?;
        let extensions = suffix.finish().ok()?;
        bindings.at_servers = extensions.get(AT_SERVERS).ok()?.unwrap_or_default();
        bindings.tokens = extensions.get(TOKENS).ok()?.unwrap_or_default();

        bindings.tokens.age_by(age_ms);
        bindings.at_servers.age_by(age_ms);
        for entry in &mut bindings.entries {
            entry.age_by(age_ms);
        }
        for expired in bindings
            .entries
            .extract_if(.., |entry| entry.retention_ms == 0)
        {
            bindings.dropped_expired |= expired.registration.is_some();
        }
        Some(bindings)
    }

    /// Serialises the bindings.
    #[must_use]
    pub fn write(&self) -> Bytes {
        let mut retention_ms = self
            .entries
            .iter()
            .map(|entry| entry.retention_ms)
            .max()
            .unwrap_or(0)
            .max(self.tokens.retention_ms());
        if self.is_unreported {
            retention_ms = retention_ms.max(UNREPORTED_MS);
        }

        let mut out = Vec::with_capacity(256);
        out.push(VERSION);
        out.extend_from_slice(&retention_ms.to_le_bytes());
        append(self, &mut out);
        out.push(if self.is_unreported { UNREPORTED } else { 0 });
        CSeqTrailer::write(&self.entries, &mut out);

        let mut extensions = Extensions::default();
        if self.at_servers.version > 0 {
            extensions.set(AT_SERVERS, &self.at_servers);
        }
        if !self.tokens.is_empty() {
            extensions.set(TOKENS, &self.tokens);
        }
        if !extensions.is_empty() {
            out.extend(extensions.encode());
        }
        Bytes::from(out.into_boxed_slice())
    }

    /// The retention time of serialised bindings, in milliseconds from when they were written.
    #[must_use]
    pub fn retention_ms(state: &[u8]) -> u32 {
        let retention = state
            .get(1..HEADER_LEN)
            .and_then(|bytes| bytes.try_into().ok());
        retention.map_or(0, u32::from_le_bytes)
    }
}

/// The per-contact CSeqs and the removals of an entry.
#[derive(Serialize, Deserialize)]
struct CSeqTrailer {
    /// The CSeq of each contact, in the order of [`Entry::contacts`].
    cseqs: Vec<u32>,
    removed: Removals,
}

impl CSeqTrailer {
    /// Appends the trailer of each entry to `out`, and then the latest REGISTER of each.
    fn write(entries: &[Entry], out: &mut Vec<u8>) {
        for entry in entries {
            let trailer = Self {
                cseqs: entry.contacts().map(|contact| contact.cseq).collect(),
                removed: entry.removed.clone(),
            };
            append(&trailer, out);
        }
        for entry in entries {
            append(&entry.last, out);
        }
    }

    /// Reads the trailers. If the record has none, the entry's CSeq applies to all of its
    /// contacts.
    fn read(suffix: &mut Suffix<'_>, entries: &mut [Entry]) -> Result<(), ExtensionError> {
        for entry in &mut *entries {
            let mut cseqs = Vec::new();
            let trailer: Option<Self> = suffix.section()?;
            if let Some(trailer) = trailer {
                cseqs = trailer.cseqs;
                entry.removed = trailer.removed;
            } else {
                // Everything older than the entry is removed, and for a tombstone its own CSeq too.
                let is_tombstone = entry.registration.is_none();
                entry.removed.below = u64::from(is_tombstone).saturating_add(entry.cseq.into());
            }

            let entry_cseq = entry.cseq;
            for (index, contact) in entry.contacts_mut().enumerate() {
                contact.cseq = cseqs.get(index).copied().unwrap_or(entry_cseq);
            }
        }

        for entry in entries {
            entry.last = suffix.section()?.unwrap_or_default();
        }
        Ok(())
    }
}
