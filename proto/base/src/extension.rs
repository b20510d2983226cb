//! Adds fields to postcard layouts that a release has frozen.
//!
//! postcard is not self-describing, but its readers ignore trailing bytes. [`Suffix`] reads the
//! positional sections that earlier releases appended to a layout. New fields are not positional:
//! they go into the [`Extensions`] that follow the last section.

use std::collections::BTreeMap;

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_bytes::ByteBuf;

/// Identifies a field within one layout. Tags are permanent, and a removed one is never reused.
pub type Tag = u8;

/// Damage in the bytes of an extended layout.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ExtensionError {
    /// The frozen layout, a section or the list of fields is truncated or malformed.
    #[error("truncated or malformed data: {0}")]
    Malformed(#[from] postcard::Error),
    /// The tags are not in strictly ascending order.
    #[error("extension field {0} is repeated or out of order")]
    Order(Tag),
    /// Bytes follow the last field.
    #[error("{0} bytes follow the last extension field")]
    Trailing(usize),
    /// A field does not hold exactly one value of its type.
    #[error("extension field {0} does not decode")]
    Field(Tag),
}

/// Tagged fields with postcard values. Fields with unknown tags are preserved.
///
/// The encoding is the number of fields, and then the tag, length and value of each in ascending
/// order of tags. An empty set is encoded as no bytes. The type of a field never changes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Extensions(BTreeMap<Tag, ByteBuf>);

impl Extensions {
    /// Decodes `bytes`, which must hold nothing else.
    ///
    /// # Errors
    /// [`ExtensionError`] if the bytes are damaged.
    pub fn decode(bytes: &[u8]) -> Result<Self, ExtensionError> {
        if bytes.is_empty() {
            return Ok(Self::default());
        }
        match Self::decode_prefix(bytes)? {
            (fields, []) => Ok(fields),
            (_, rest) => Err(ExtensionError::Trailing(rest.len())),
        }
    }

    /// Decodes the fields at the start of `bytes`, and returns the bytes after them.
    ///
    /// # Errors
    /// [`ExtensionError`] if the bytes are empty or damaged.
    pub fn decode_prefix(bytes: &[u8]) -> Result<(Self, &[u8]), ExtensionError> {
        let (count, mut rest) = postcard::take_from_bytes::<u16>(bytes)?;
        let mut fields = BTreeMap::new();
        for _ in 0..count {
            let ((tag, value), after) = postcard::take_from_bytes::<(Tag, &[u8])>(rest)?;
            if fields
                .last_key_value()
                .is_some_and(|(last, _)| *last >= tag)
            {
                return Err(ExtensionError::Order(tag));
            }
            fields.insert(tag, ByteBuf::from(value));
            rest = after;
        }
        Ok((Self(fields), rest))
    }

    /// Encodes the fields.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        match self.is_empty() {
            true => Vec::new(),
            false => to_vec(&self.0),
        }
    }

    /// Returns the value of a field, or `None` if the field is absent.
    ///
    /// # Errors
    /// [`ExtensionError::Field`] if the field does not hold exactly one `T`.
    pub fn get<T: DeserializeOwned>(&self, tag: Tag) -> Result<Option<T>, ExtensionError> {
        let read = |bytes: &ByteBuf| match postcard::take_from_bytes(bytes) {
            Ok((value, [])) => Ok(value),
            _ => Err(ExtensionError::Field(tag)),
        };
        self.0.get(&tag).map(read).transpose()
    }

    /// Adds or replaces a field.
    pub fn set<T: Serialize + ?Sized>(&mut self, tag: Tag, value: &T) {
        self.0.insert(tag, ByteBuf::from(to_vec(value)));
    }

    /// Removes a field if it is present.
    pub fn remove(&mut self, tag: Tag) {
        self.0.remove(&tag);
    }

    /// Returns whether there are no fields.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

fn to_vec<T: Serialize + ?Sized>(value: &T) -> Vec<u8> {
    postcard::to_stdvec(value).expect("writing to a Vec cannot fail")
}

/// The bytes after a frozen layout: optional sections in a fixed order, and then [`Extensions`].
///
/// A writer may stop after any section. It must write every section if it writes extensions.
#[derive(Debug)]
pub struct Suffix<'a>(&'a [u8]);

impl<'a> Suffix<'a> {
    /// Decodes the frozen layout at the start of `bytes`.
    ///
    /// # Errors
    /// [`ExtensionError::Malformed`] if it does not decode.
    pub fn split<T: Deserialize<'a>>(bytes: &'a [u8]) -> Result<(T, Self), ExtensionError> {
        let (value, rest) = postcard::take_from_bytes(bytes)?;
        Ok((value, Self(rest)))
    }

    /// Decodes the next section. Returns `None` only if no bytes are left.
    ///
    /// # Errors
    /// [`ExtensionError::Malformed`] if the section does not decode.
    pub fn section<T: Deserialize<'a>>(&mut self) -> Result<Option<T>, ExtensionError> {
        if self.0.is_empty() {
            return Ok(None);
        }
        let value;
        (value, *self) = Self::split(self.0)?;
        Ok(Some(value))
    }

    /// Decodes the fields after the last section.
    ///
    /// # Errors
    /// [`ExtensionError`] if they are damaged.
    pub fn finish(self) -> Result<Extensions, ExtensionError> {
        Extensions::decode(self.0)
    }
}
