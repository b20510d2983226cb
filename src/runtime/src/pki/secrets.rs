//! The `cluster.key` file: secrets shared by all members of a cluster. They are never printed or
//! logged.
//!
//! A *locator* is the call key as it appears in the tags and URIs that endpoints send back. To
//! *seal* it is to encrypt and authenticate it, so that any member can find the call and no
//! endpoint can forge one.

use std::fmt;

use callring_proto::sip::locator::{self, SealKeys, Sealer};
use data_encoding::{HEXLOWER, HEXLOWER_PERMISSIVE};
use serde::{Deserialize, Serialize};
use serde_bytes::ByteArray;
use toml::{Table, Value};

/// The secrets of a cluster.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterSecrets {
    /// The cluster's human-readable name.
    pub cluster: String,
    /// The cluster's random ID, which is part of the ALPN of the links between nodes.
    pub id: ByteArray<16>,
    /// The key for hashing a Call-ID to a position on the consistent hash ring, which selects the
    /// members that hold the call. It is never rotated, because existing calls could then not be
    /// found.
    pub position: ByteArray<16>,
    /// The key for stateless tags and nonces.
    pub stateless: ByteArray<16>,
    /// The ID of the key that seals new locators. The other key only opens existing ones.
    pub current: u8,
    /// The keys that seal locators: one, or two during a rotation.
    #[doc(hidden)]
    pub seals: Vec<SealKey>,
}

/// A key that seals locators.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SealKey {
    /// The key's ID, 0 to 15, which every locator carries.
    pub id: u8,
    /// A 256-bit AES-SIV key.
    pub key: ByteArray<32>,
}

impl ClusterSecrets {
    /// Converts the secrets to `SealKeys`. Fails unless there are one or two keys with distinct
    /// IDs, one of them current. The error is a single line and contains no secret.
    #[doc(hidden)]
    pub fn seal_keys(&self) -> Result<SealKeys, String> {
        let key = |seal: &SealKey| locator::SealKey {
            id: seal.id,
            key: seal.key.into_array(),
        };
        let (current, others): (Vec<&SealKey>, Vec<&SealKey>) =
            self.seals.iter().partition(|seal| seal.id == self.current);
        let ([current], [] | [_]) = (&current[..], &others[..]) else {
            return Err(format!(
                "needs one [[seal]] with the current id {}, and at most one other",
                self.current
            ));
        };

        let keys = SealKeys {
            current: key(current),
            previous: others.first().map(|seal| key(seal)),
            position_secret: self.position.into_array(),
            stateless_secret: self.stateless.into_array(),
        };

        // Let the sealer validate the keys.
        Sealer::new(keys.clone()).map_err(|error| error.to_string())?;
        Ok(keys)
    }

    /// The cluster ID in hexadecimal.
    #[must_use]
    pub fn id_hex(&self) -> String {
        HEXLOWER.encode(self.id.as_slice())
    }

    /// Parses `cluster.key`. The error is a single line, without the file's name or any secret.
    pub(crate) fn from_toml(text: &str) -> Result<Self, String> {
        // Discard the parser's error, which may quote a secret.
        let mut top: Table = text.parse().map_err(|error: toml::de::Error| {
            let before = text.get(..error.span().unwrap_or_default().start);
            let line = 1 + before.unwrap_or_default().matches('\n').count();
            format!("is not a valid cluster key file: invalid TOML on line {line}")
        })?;

        let mut secrets = Self {
            cluster: take(&mut top, "cluster", "a name", |value| {
                value.as_str().map(str::to_owned)
            })?,
            id: take_hex(&mut top, "id")?,
            position: take_hex(&mut top, "position_secret")?,
            stateless: take_hex(&mut top, "stateless_secret")?,
            current: take_u8(&mut top, "current")?,
            seals: Vec::new(),
        };

        let seals = top.remove("seal");
        for seal in seals.iter().filter_map(Value::as_array).flatten() {
            let mut seal = seal.as_table().cloned().unwrap_or_default();
            let id = take_u8(&mut seal, "id")?;
            let key = take_hex(&mut seal, "key")?;
            reject_unknown_fields(&seal)?;
            secrets.seals.push(SealKey { id, key });
        }

        reject_unknown_fields(&top)?;
        secrets.seal_keys()?;
        Ok(secrets)
    }
}

impl fmt::Debug for ClusterSecrets {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ClusterSecrets")
            .field("cluster", &self.cluster)
            .finish_non_exhaustive()
    }
}

impl fmt::Debug for SealKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SealKey")
            .field("id", &self.id)
            .finish_non_exhaustive()
    }
}

/// Removes `key` from `table` and converts its value with `read`.
fn take<T>(
    table: &mut Table,
    key: &str,
    expected: &str,
    read: impl FnOnce(&Value) -> Option<T>,
) -> Result<T, String> {
    table
        .remove(key)
        .and_then(|value| read(&value))
        .ok_or_else(|| format!("`{key}` must be {expected}"))
}

fn reject_unknown_fields(table: &Table) -> Result<(), String> {
    match table.keys().next() {
        None => Ok(()),
        Some(key) => Err(format!(
            "is not a valid cluster key file: unknown field `{}`",
            key.escape_debug()
        )),
    }
}

fn take_hex<const N: usize>(table: &mut Table, key: &str) -> Result<ByteArray<N>, String> {
    let expected = format!("{} hexadecimal digits", 2 * N);
    take(table, key, &expected, |value| {
        let bytes = HEXLOWER_PERMISSIVE
            .decode(value.as_str()?.as_bytes())
            .ok()?;
        bytes.try_into().ok().map(ByteArray::new)
    })
}

fn take_u8(table: &mut Table, key: &str) -> Result<u8, String> {
    take(table, key, "a number from 0 to 255", |value| {
        u8::try_from(value.as_integer()?).ok()
    })
}
