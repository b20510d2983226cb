//! A call's legs on their way into a record and out of it. Must not know what else lies there.

use serde::{Deserialize, Serialize};

use super::{Placed, SipCall};
use crate::dialog::Dialog;
use crate::effect::LegId;
use crate::leg::{Leg, LegImage, LegMore};
use callring_base::limits::LEGS_PER_CALL_MAX;
use callring_base::time::Instant;

/// What a record holds of the legs after the first.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct MoreLegs {
    first: (LegId, LegId),
    others: Vec<(LegId, LegId, LegImage, LegMore)>,
    next: u16,
}

impl MoreLegs {
    /// How many there are beside the first.
    #[must_use]
    pub fn len(&self) -> usize {
        self.others.len()
    }

    /// Whether each leg has a name of its own, and there are no more than there may be: a record
    /// may say anything.
    #[must_use]
    pub fn is_sound(&self) -> bool {
        let others = self.others.iter().map(|(id, ..)| *id);
        let mut names: Vec<LegId> = std::iter::once(self.first.0).chain(others).collect();
        let count = names.len();
        names.sort_unstable();
        names.dedup();
        names.len() == count && count <= LEGS_PER_CALL_MAX
    }

    /// Their dialogs, for whoever only looks.
    pub fn dialogs(&self) -> impl Iterator<Item = &Dialog> {
        self.others.iter().map(|(.., image, _)| image.dialog())
    }

    /// Whether the first is the only one.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.others.is_empty()
    }
}

impl SipCall {
    /// What goes into the record of the others.
    #[must_use]
    pub fn more_legs(&self, now: Instant) -> MoreLegs {
        let image = |one: &Placed| (one.id, one.root, one.leg.image(now), one.leg.more(now));
        MoreLegs {
            first: (self.first.id, self.first.root),
            others: self.others.iter().map(image).collect(),
            next: self.next,
        }
    }

    /// The call brought back; `written` is when its images were made, by this node's clock.
    #[must_use]
    pub fn restore(image: LegImage, more: LegMore, legs: MoreLegs, written: Instant) -> Self {
        let (id, root) = legs.first;
        let leg = Leg::restore(image, more, written);
        let first = Placed { id, root, leg };
        let others = legs.others.into_iter().map(|(id, root, image, more)| {
            let leg = Leg::restore(image, more, written);
            Placed { id, root, leg }
        });
        Self {
            first,
            others: others.collect(),
            next: legs.next.max(1),
            open: false,
        }
    }
}
