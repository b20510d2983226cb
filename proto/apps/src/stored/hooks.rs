//! The encoding of a [`HookedState`]: the B2BUA's state, tagged fields, and then the hooks' state.
//!
//! The first two parts delimit themselves, so the rest is exactly the encoding of the hooks' state.
//! The version in the record is therefore that of the hooks alone.

use callring_base::extension::{ExtensionError, Extensions};
use serde::{Deserialize, Deserializer, Serialize, Serializer, de};
use serde_bytes::ByteBuf;

use super::{get, set};
use crate::b2bua::State;
use crate::b2bua::hooks::state::{HookedState, Progress};

impl Serialize for Progress {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut fields = Extensions::default();
        set(&mut fields, 1, &self.is_routed);
        set(&mut fields, 2, &self.answered_at);
        set(&mut fields, 3, &self.ended_at);
        set(&mut fields, 4, &self.is_finished);
        set(&mut fields, 5, &self.timers);
        set(&mut fields, 6, &self.tasks);
        serializer.serialize_bytes(&fields.encode())
    }
}

impl<'de> Deserialize<'de> for Progress {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        read_progress(&ByteBuf::deserialize(deserializer)?).map_err(de::Error::custom)
    }
}

fn read_progress(bytes: &[u8]) -> Result<Progress, ExtensionError> {
    let fields = Extensions::decode(bytes)?;
    Ok(Progress {
        is_routed: get(&fields, 1)?,
        answered_at: get(&fields, 2)?,
        ended_at: get(&fields, 3)?,
        is_finished: get(&fields, 4)?,
        timers: get(&fields, 5)?,
        tasks: get(&fields, 6)?,
    })
}

impl<T: Serialize> Serialize for HookedState<T> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        (&self.b2bua, &self.progress, &self.hooks).serialize(serializer)
    }
}

impl<'de, T: Deserialize<'de>> Deserialize<'de> for HookedState<T> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let (b2bua, progress, hooks) = Deserialize::deserialize(deserializer)?;
        Ok(Self {
            b2bua,
            progress,
            hooks,
        })
    }
}

impl<T> HookedState<T> {
    /// Decodes a state, and leaves the hooks' part of it to `decode_hooks`.
    pub(crate) fn decode_with(
        bytes: &[u8],
        decode_hooks: impl FnOnce(&[u8]) -> Option<T>,
    ) -> Option<Self> {
        let ((b2bua, progress), rest): ((State, Progress), _) =
            postcard::take_from_bytes(bytes).ok()?;
        Some(Self {
            b2bua,
            progress,
            hooks: decode_hooks(rest)?,
        })
    }
}
