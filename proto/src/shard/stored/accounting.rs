//! The layout of a call's accounting: the last entry of its list of peers, under a leg ID that no
//! leg has.
//!
//! The entry's name is Base64. It has the serialised fields of [`Accounting`], then the lost legs
//! as an optional section, then extension fields. Those also have the call's [`AcceptedSignals`],
//! because only a lingering call has all the sections that must precede the state's own fields.

use callring_base::extension::{ExtensionError, Extensions, PostcardError, Suffix, Tag};
use callring_sip::effect::LegId;
use data_encoding::BASE64_NOPAD;
use serde::de::Error as _;

use crate::shard::call_state::{AcceptedSignals, Accounting};
use crate::shard::common::codec;

const ACCOUNTING_ENTRY: LegId = LegId::NONE;
const TRANSFERS_TAG: Tag = 1;
const QUEUED_TAG: Tag = 2;
const AGENT_LEGS_TAG: Tag = 3;
const SIGNALS_TAG: Tag = 4;

/// Returns the entry for the list of peers.
pub(super) fn to_entry(accounting: &Accounting, signals: &AcceptedSignals) -> (LegId, String) {
    let mut fields = Extensions::default();
    if let Some(transfers) = &accounting.transfers {
        fields.set(TRANSFERS_TAG, transfers);
    }
    if let Some(queued_ms) = &accounting.queued_ms {
        fields.set(QUEUED_TAG, queued_ms);
    }
    if !accounting.agent_legs.is_empty() {
        fields.set(AGENT_LEGS_TAG, &accounting.agent_legs);
    }
    if !signals.is_empty() {
        fields.set(SIGNALS_TAG, signals);
    }

    // Extension fields follow the last section, also if that is an empty list.
    let mut bytes = if accounting.lost_legs.is_empty() && fields.is_empty() {
        codec::encode(accounting)
    } else {
        codec::encode(&(accounting, &accounting.lost_legs))
    };
    if !fields.is_empty() {
        bytes.extend(fields.encode());
    }
    (ACCOUNTING_ENTRY, BASE64_NOPAD.encode(&bytes))
}

/// Removes the entry from a list of peers, and decodes it.
pub(super) fn take_from(
    peers: &mut Vec<(LegId, String)>,
) -> Result<Option<(Accounting, AcceptedSignals)>, ExtensionError> {
    let Some((_, text)) = peers.pop_if(|(leg, _)| *leg == ACCOUNTING_ENTRY) else {
        return Ok(None);
    };

    let bytes = BASE64_NOPAD
        .decode(text.as_bytes())
        .map_err(|_| PostcardError::custom("invalid Base64"))?;
    let (mut accounting, mut suffix) = Suffix::split::<Accounting>(&bytes)?;
    accounting.lost_legs = suffix.section()?.unwrap_or_default();
    let fields = suffix.finish()?;
    accounting.transfers = fields.get(TRANSFERS_TAG)?;
    accounting.queued_ms = fields.get(QUEUED_TAG)?;
    accounting.agent_legs = fields.get(AGENT_LEGS_TAG)?.unwrap_or_default();
    let signals = fields.get(SIGNALS_TAG)?.unwrap_or_default();
    Ok(Some((accounting, signals)))
}

#[cfg(test)]
mod tests {
    use callring_base::cdr::CdrLeg;

    use super::*;

    fn write(accounting: &Accounting) -> (LegId, String) {
        to_entry(accounting, &AcceptedSignals::default())
    }

    fn read_entry(entry: (LegId, String)) -> Result<Option<Accounting>, ExtensionError> {
        Ok(take_from(&mut vec![entry])?.map(|(accounting, _)| accounting))
    }

    #[test]
    fn golden_accounting_is_read_unless_it_is_damaged() {
        let golden = include_bytes!("../../../tests/golden/46a28dd8/accounting.bin");
        let entry = |bytes: &[u8]| (ACCOUNTING_ENTRY, BASE64_NOPAD.encode(bytes));
        let read = |bytes: &[u8]| read_entry(entry(bytes));
        let mut accounting = Accounting::default();
        accounting.main = Some(LegId::FIRST);
        accounting.answered_ms = Some(1_500);
        accounting.cdr = Some(Box::default());
        let original = codec::encode(&accounting).len();
        let without_lost_legs = accounting.clone();
        accounting.lost_legs.push(CdrLeg {
            call_id: "lost".into(),
            ..CdrLeg::default()
        });

        assert_eq!(write(&accounting), entry(golden));
        assert_eq!(write(&without_lost_legs), entry(&golden[..original]));
        assert_eq!(read(golden), Ok(Some(accounting)));
        assert_eq!(read(&golden[..original]), Ok(Some(without_lost_legs)));
        for cut in (0..golden.len()).filter(|cut| *cut != original) {
            assert!(read(&golden[..cut]).is_err(), "{cut} bytes");
        }
        assert!(read_entry((ACCOUNTING_ENTRY, "not base64".into())).is_err());
    }

    #[test]
    fn transfers_are_read_without_lost_legs() {
        let mut accounting = Accounting::default();
        accounting.transfers = Some(Box::default());
        assert_eq!(read_entry(write(&accounting)), Ok(Some(accounting)));
    }
}
