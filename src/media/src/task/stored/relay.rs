//! The layouts of a [`RelayMemo`] and of the relay task's payload.

use callring_apps::b2bua::media_relay::{RelayContext, RelayRequest};
use callring_proto::base::extension::Suffix;

use crate::task::relay::RelayMemo;

impl RelayMemo {
    /// Returns `None` for the empty memo of a session that does not exist yet.
    pub(crate) fn decode(bytes: &[u8]) -> postcard::Result<Option<Self>> {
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
    pub(crate) fn encode(self) -> postcard::Result<Vec<u8>> {
        postcard::to_stdvec(&(self.engine, self.number, self.branch))
    }
}

pub(crate) fn decode_payload(payload: &[u8]) -> postcard::Result<(RelayRequest, RelayContext)> {
    let (request, mut suffix) = Suffix::split(payload)?;
    let mut context: RelayContext = suffix.section()?.unwrap_or_default();
    let fields = suffix.finish()?;
    context.is_optional = fields.get(RelayContext::IS_OPTIONAL)?.unwrap_or(false);
    Ok((request, context))
}

#[cfg(test)]
mod tests {
    use callring_apps::b2bua::media_relay::RelayOp;

    use super::*;

    #[test]
    fn released_memo_is_read_unless_it_is_damaged() {
        let golden = include_bytes!("../../../../../proto/tests/golden/46a28dd8/relay-memo.bin");
        assert_eq!(RelayMemo::new(7, 2, None).encode().unwrap(), golden);
        let caller = |bytes| RelayMemo::decode(bytes).map(|memo| Some(memo?.branch?.caller));
        assert_eq!(caller(&golden[..]), Ok(Some(2)));
        // Release 3bb3eee writes only the engine and the number.
        assert_eq!(caller(&golden[..2]), Ok(None));
        for cut in [1, 3, 4] {
            assert!(caller(&golden[..cut]).is_err(), "{cut} bytes");
        }
    }

    #[test]
    fn damaged_context_is_not_taken_for_an_absent_one() {
        let request = RelayRequest {
            memo: Vec::new(),
            number: 1,
            deed: RelayOp::Attend,
        };
        let context = RelayContext {
            is_monitored: true,
            ..RelayContext::default()
        };
        let original = postcard::to_stdvec(&request).unwrap().len();
        let payload = postcard::to_stdvec(&(request, &context)).unwrap();
        let read = |length| decode_payload(&payload[..length]).map(|(_, context)| context);
        assert_eq!(read(payload.len()), Ok(context));
        assert_eq!(read(original), Ok(RelayContext::default()));
        for cut in original + 1..payload.len() {
            assert!(read(cut).is_err(), "{cut} bytes");
        }
    }
}
