//! The postcard encoding of signals and of the states of named records.

use bytes::Bytes;
use callring_base::extension::with_prefix;
use serde::{Deserialize, Serialize};

/// Encodes a value.
pub(crate) fn encode(value: &impl Serialize) -> Vec<u8> {
    postcard::to_vec(value).expect("writing to a Vec cannot fail")
}

/// Encodes the body of a signal, after the `prefix` that identifies its kind.
pub(crate) fn encode_signal(prefix: &[u8], value: &impl Serialize) -> Bytes {
    with_prefix(prefix, value).into()
}

/// Decodes the state of a named record of this `kind`, or the first fields of that state.
///
/// A record that has never been written is empty, and has the default value. So has a damaged one,
/// because a merge must have a result, and the next write repairs it.
pub(crate) fn decode_state<'a, T: Deserialize<'a> + Default>(kind: &str, state: &'a [u8]) -> T {
    postcard::from_bytes(state).unwrap_or_else(|error| {
        if !state.is_empty() {
            tracing::warn!(kind, %error, "cannot decode a record; treating it as empty");
        }
        T::default()
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn empty_or_damaged_state_has_the_default_value() {
        let state = encode(&(300_u32, "text"));
        let read = |bytes| decode_state::<(u32, String)>("test", bytes);
        assert_eq!(read(&state), (300, "text".to_owned()));
        for cut in 0..state.len() {
            assert_eq!(read(&state[..cut]), (0, String::new()));
        }
    }
}
