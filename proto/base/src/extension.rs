//! Adds fields to postcard layouts that a release has frozen.
//!
//! A *layout* is the postcard encoding of a type, and it is *frozen* once released nodes read it.
//! postcard is not self-describing, but its readers ignore trailing bytes. Earlier releases
//! therefore appended optional values in a fixed order, called *sections*. [`Suffix`] reads those
//! sections, and [`last_section`] does so within a `Deserialize` implementation.
//!
//! New fields have tags instead of a fixed position: they go into the [`Extensions`] that follow
//! the last section. Only the end of the input means that something is absent. Bytes that do not
//! decode are an error.

use std::collections::BTreeMap;
use std::fmt;
use std::marker::PhantomData;

use serde::de::{DeserializeOwned, Error as _, SeqAccess, Visitor};
use serde::{Deserialize, Deserializer, Serialize};
use serde_bytes::ByteBuf;

/// Identifies a field within one layout. Tags are permanent, and a removed one is never reused.
pub type Tag = u8;

/// An error in decoding postcard. Only its `Debug` output has the cause.
pub type PostcardError = postcard::DeserializerError<postcard::UnexpectedEnd, !>;

/// Damage in the bytes of an extended layout.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ExtensionError {
    /// The frozen layout, a section or the list of fields is truncated or malformed.
    #[error("truncated or malformed data: {0:?}")]
    Malformed(#[from] PostcardError),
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
        if self.is_empty() {
            return Vec::new();
        }
        to_vec(&self.0)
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

/// Returns the postcard encoding of `value`.
///
/// # Panics
/// As [`append`] does.
#[must_use]
pub fn to_vec<T: Serialize + ?Sized>(value: &T) -> Vec<u8> {
    with_prefix(Vec::with_capacity(64), value)
}

/// Returns `prefix`, followed by the postcard encoding of `value`.
///
/// # Panics
/// As [`append`] does.
#[must_use]
pub fn with_prefix<T: Serialize + ?Sized>(prefix: impl Into<Vec<u8>>, value: &T) -> Vec<u8> {
    let mut out = prefix.into();
    append(value, &mut out);
    out
}

/// Appends the postcard encoding of a layout or a section to `out`.
///
/// # Panics
/// If `value` has no postcard encoding, as for a sequence of unknown length.
pub fn append<T: Serialize + ?Sized>(value: &T, out: &mut Vec<u8>) {
    // `to_extend` would pass each single byte through an iterator.
    *out = postcard::serialize_with_flavor(value, std::mem::take(out))
        .expect("writing to a Vec cannot fail");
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

        let (value, rest) = Self::split(self.0)?;
        *self = rest;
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

/// Reads a section that is a list, for a type that must decode through `Deserialize` alone, such as
/// an application's state. Returns `None` only if the input ends before the section.
///
/// In postcard, a byte string is a list of `u8`, an `Option` is a list of at most one item, and
/// [`Extensions`] is a list of tags with byte strings. The function supports no other format.
///
/// # Errors
/// If the section is truncated or malformed.
pub fn last_section<'de, D, T>(deserializer: D) -> Result<Option<Vec<T>>, D::Error>
where
    D: Deserializer<'de>,
    T: Deserialize<'de>,
{
    // postcard does not encode the length of a tuple, so the visitor reads as much as it needs.
    deserializer.deserialize_tuple(usize::MAX, ListVisitor(PhantomData))
}

struct ListVisitor<T>(PhantomData<T>);

impl<'de, T: Deserialize<'de>> Visitor<'de> for ListVisitor<T> {
    type Value = Option<Vec<T>>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a list or the end of the input")
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut input: A) -> Result<Self::Value, A::Error> {
        // A serde error does not reveal its cause, but reading one byte fails only at the end.
        let Ok(Some(first)) = input.next_element::<u8>() else {
            return Ok(None);
        };

        let truncated = || A::Error::custom("truncated section");
        // The length is a varint, and the bytes after its first are a varint too.
        let mut length = u64::from(first & 0x7f);
        if first > 0x7f {
            length |= u64::from(input.next_element::<u32>()?.ok_or_else(truncated)?) << 7;
        }

        let items = (0..length).map(|_| input.next_element()?.ok_or_else(truncated));
        items.collect::<Result<_, _>>().map(Some)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Field 1 is 300, and field 9 is "hi".
    const FIELDS: &[u8] = &[2, 1, 2, 0xac, 0x02, 9, 3, 2, b'h', b'i'];

    #[test]
    fn encoding_is_stable_and_preserves_unknown_fields() {
        let mut fields = Extensions::default();
        assert!(fields.encode().is_empty());
        fields.set(9, "hi");
        fields.set(1, &300_u32);
        assert_eq!(fields.encode(), FIELDS);

        let mut fields = Extensions::decode(FIELDS).unwrap();
        assert_eq!(fields.get::<u32>(1), Ok(Some(300)));
        assert_eq!(fields.get::<u32>(2), Ok(None));
        fields.remove(1);
        assert_eq!(fields.encode(), [1, 9, 3, 2, b'h', b'i']);
    }

    #[test]
    fn damaged_fields_are_errors() {
        for cut in 1..FIELDS.len() {
            assert!(Extensions::decode(&FIELDS[..cut]).is_err(), "{cut} bytes");
        }
        let decode = |bytes: &[u8]| Extensions::decode(bytes).unwrap_err();
        assert_eq!(decode(&[1, 1, 1, 7, 7]), ExtensionError::Trailing(1));
        assert_eq!(decode(&[2, 4, 0, 4, 0]), ExtensionError::Order(4));
        assert_eq!(decode(&[2, 4, 0, 3, 0]), ExtensionError::Order(3));

        let fields = Extensions::decode(FIELDS).unwrap();
        assert_eq!(fields.get::<u8>(1), Err(ExtensionError::Field(1)));
        assert_eq!(fields.get::<String>(1), Err(ExtensionError::Field(1)));
    }

    #[test]
    fn section_is_absent_only_at_the_end() {
        let read = |bytes: &[u8]| {
            let (_, mut suffix) = Suffix::split::<u8>(bytes)?;
            Ok::<_, ExtensionError>((suffix.section::<bool>()?, suffix.finish()?.encode()))
        };
        assert_eq!(read(&[7]), Ok((None, vec![])));
        assert_eq!(read(&[7, 1]), Ok((Some(true), vec![])));
        assert_eq!(
            read(&[&[7, 1], FIELDS].concat()),
            Ok((Some(true), FIELDS.to_vec()))
        );
        assert!(read(&[7, 2]).is_err());
        assert!(read(&[7, 1, 1]).is_err());
    }

    #[test]
    fn last_section_is_absent_only_at_the_end() {
        #[derive(Debug, PartialEq, Deserialize)]
        struct State(#[serde(deserialize_with = "last_section")] Option<Vec<u8>>);

        assert_eq!(postcard::from_bytes(&[]), Ok(State(None)));
        for length in [0, 1, 127, 128, 300, 20_000] {
            let list = vec![0xff_u8; length];
            let bytes = to_vec(&(&list, 5_u8));
            assert_eq!(postcard::from_bytes(&bytes), Ok((State(Some(list)), 5_u8)));
            for cut in (1..bytes.len() - 1).take(400) {
                assert!(postcard::from_bytes::<State>(&bytes[..cut]).is_err());
            }
        }
    }
}
