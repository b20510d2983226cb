//! A leg as its application knows it: by one name, through all the targets and phones that are
//! tried for it, until its end has been told. Plain data; must not know other legs but by number.

use bytes::Bytes;
use callring_app::{LegId, Method};
use serde::{Deserialize, Serialize};

use super::Ms;
use super::dialing::Dialing;
use super::events::{Charge, Said, Written};
use super::prompts::{Collecting, Playing};
use super::referred::Referrer;
use super::talk::Talk;
use crate::sound::{Line, Style};

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum Stage {
    /// It calls us.
    #[default]
    Ringing,
    /// We call it.
    Dialing,
    Up,
    Gone,
}

/// Method, header fields, and Content-Type with the body.
type Unsent = (Method, Vec<(String, String)>, Option<(String, Bytes)>);

/// A `request` or `transfer` whose outcome has not been told.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Pending {
    pub(super) mark: u32,
    pub(super) is_transfer: bool,
    /// Then it is `unknown`.
    pub(super) until: Ms,
    pub(super) unsent: Option<Unsent>,
    /// The same until its leg has it: what waits in the core for its turn lies in no record.
    pub(super) handed: Option<Unsent>,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct Party {
    /// Never that of another in its call, as its name may be.
    pub(super) number: u32,
    pub(super) stage: Stage,
    /// None while it is dialled, and when it is gone.
    pub(super) leg: Option<LegId>,
    pub(super) line: Line,
    pub(super) style: Style,
    /// Whom it is joined to; while it is dialled, whom it will be.
    pub(super) partner: Option<u32>,
    /// A 180 has gone to it, or come from it.
    pub(super) has_rung: bool,
    /// It is hung up on when it has heard what plays.
    pub(super) is_leaving: bool,
    /// It hears `hold` whenever nothing else plays.
    pub(super) is_held: bool,
    pub(super) dialing: Option<Dialing>,
    pub(super) talk: Talk,
    pub(super) playing: Option<Playing>,
    pub(super) collecting: Option<Collecting>,
    /// Its keys stay hidden until then, though nothing secret is collected any more.
    pub(super) hidden_until: Option<Ms>,
    pub(super) referrer: Option<Referrer>,
    pub(super) pending: Vec<Pending>,
    pub(super) charge: Charge,
}

impl Party {
    pub(super) fn name(&self) -> &str {
        &self.charge.leg
    }

    pub(super) fn is_there(&self) -> bool {
        self.stage != Stage::Gone
    }

    /// Whether it hears what is played to it now.
    pub(super) fn listens(&self) -> bool {
        self.stage == Stage::Up && self.talk.is_settled()
    }

    /// Whether something plays that its application has asked for.
    pub(super) fn is_prompted(&self) -> bool {
        self.playing.as_ref().is_some_and(Playing::is_prompt)
    }

    pub(super) fn is_secret(&self) -> bool {
        self.collecting.as_ref().is_some_and(Collecting::is_secret)
    }

    pub(super) fn says(&self, said: &Said<'_>) -> Written {
        said.written(Some((self.number, self.name())))
    }

    pub(super) fn deadlines(&self) -> impl Iterator<Item = Ms> {
        let own = [
            self.dialing.as_ref().and_then(Dialing::deadline),
            self.talk.deadline(),
            self.hidden_until,
            self.playing.as_ref().and_then(Playing::deadline),
            self.collecting.as_ref().and_then(Collecting::deadline),
        ];
        let pending = self.pending.iter().map(|one| one.until);
        own.into_iter().flatten().chain(pending)
    }
}
