//! Translates the IDs of the hooks' timers or tasks, so that no ID collides with the B2BUA's.

use serde::{Deserialize, Serialize};

/// The lowest ID that the core sees for a timer or task of the hooks. The B2BUA's are all lower.
const FIRST_CORE_ID: u16 = 0x8000;

/// The IDs that the hooks have in use. The position of each gives the ID that the core sees.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct IdTable(Vec<Option<u16>>);

impl IdTable {
    /// Returns the core's ID for the hooks' `id`, and assigns one if it has none.
    pub(super) fn assign(&mut self, id: u16) -> u16 {
        let index = self.position(Some(id)).or_else(|| self.position(None));
        let index = index.unwrap_or_else(|| {
            self.0.push(None);
            self.0.len() - 1
        });
        self.0[index] = Some(id);
        core_id(index)
    }

    /// Frees the hooks' `id`. Returns the core's ID for it, if it was in use.
    pub(super) fn free(&mut self, id: u16) -> Option<u16> {
        let index = self.position(Some(id))?;
        self.0[index] = None;
        Some(core_id(index))
    }

    /// Returns the hooks' ID for one that the core has reported, if it is theirs.
    pub(super) fn lookup(&self, core_id: u16) -> Option<u16> {
        let index = core_id.checked_sub(FIRST_CORE_ID)?;
        *self.0.get(usize::from(index))?
    }

    fn position(&self, wanted: Option<u16>) -> Option<usize> {
        self.0.iter().position(|entry| *entry == wanted)
    }
}

fn core_id(index: usize) -> u16 {
    let offset = u16::try_from(index).ok();
    offset
        .and_then(|offset| FIRST_CORE_ID.checked_add(offset))
        .expect("a call has at most 32,768 timers or tasks at once")
}
