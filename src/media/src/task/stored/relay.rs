//! The layout of a [`RelayMemo`].

use callring_proto::base::extension::{ExtensionError, Suffix, to_vec};

use crate::task::relay::RelayMemo;

impl RelayMemo {
    /// Returns `None` for the empty memo of a session that does not exist yet.
    pub(crate) fn decode(bytes: &[u8]) -> Result<Option<Self>, ExtensionError> {
        if bytes.is_empty() {
            return Ok(None);
        }

        let ((engine, number), mut suffix) = Suffix::split(bytes)?;
        let branch = suffix.section()?.flatten();
        suffix.finish()?;

        Ok(Some(Self {
            engine,
            number,
            branch,
        }))
    }

    /// Encodes the engine and the number, which every release reads, and then the branch.
    pub(crate) fn encode(self) -> Vec<u8> {
        to_vec(&(self.engine, self.number, self.branch))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn released_memo_is_read_unless_it_is_damaged() {
        let golden = include_bytes!("../../../../../proto/tests/golden/46a28dd8/relay-memo.bin");
        assert_eq!(RelayMemo::new(7, 2, None).encode(), golden);
        let caller = |bytes| RelayMemo::decode(bytes).map(|memo| Some(memo?.branch?.caller));
        assert_eq!(caller(&golden[..]), Ok(Some(2)));
        // Release 3bb3eee writes only the engine and the number.
        assert_eq!(caller(&golden[..2]), Ok(None));
        for cut in [1, 3, 4] {
            assert!(caller(&golden[..cut]).is_err(), "{cut} bytes");
        }
    }
}
