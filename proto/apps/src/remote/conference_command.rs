//! The arguments of the `conference` command.

use callring_base::ids::CallId;
use serde::{Deserialize, Deserializer};

use super::arguments::{self, Name, StringList, check_prompt, ensure};
use crate::media::commands::DTMF_PREFIX;
use crate::media::conference::PARTICIPANTS_MAX;

/// The argument `coach`: the leg that receives this participant's audio in place of the whole room.
/// Without `call`, that leg is in the participant's own call.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Coached {
    #[serde(default, deserialize_with = "arguments::optional_key")]
    pub(super) call: Option<CallId>,
    pub(super) leg: Name,
}

/// An argument for which `null` differs from absence.
#[derive(Debug, Default)]
pub(super) enum Change<T> {
    /// The argument is absent, so the current value stays.
    #[default]
    Keep,
    /// The argument is `null`, which removes the current value.
    Remove,
    Set(T),
}

impl<T> Change<T> {
    /// Returns the value that is set, if there is one.
    pub(super) fn value(&self) -> Option<&T> {
        match self {
            Self::Set(value) => Some(value),
            Self::Keep | Self::Remove => None,
        }
    }
}

impl<'de, T: Deserialize<'de>> Deserialize<'de> for Change<T> {
    /// Reads an argument that is present. `serde(default)` supplies an absent one.
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        Ok(Option::deserialize(deserializer)?.map_or(Self::Remove, Self::Set))
    }
}

/// The arguments of `conference`. An option that is absent keeps its current value.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct ConferenceCommand {
    pub(super) name: Name,
    pub(super) muted: Option<bool>,
    pub(super) hold: Option<bool>,
    #[serde(default)]
    pub(super) coach: Change<Coached>,
    pub(super) tone: Option<bool>,
    pub(super) music: Option<String>,
    pub(super) start_on_entry: Option<bool>,
    pub(super) end_on_exit: Option<bool>,
    pub(super) max: Option<u16>,
    pub(super) record: Option<bool>,
    pub(super) pass_digits: Option<bool>,
    pub(super) play: Option<StringList>,
    #[serde(default)]
    pub(super) bot: Change<arguments::Stream>,
}

impl ConferenceCommand {
    pub(super) fn check(&self) -> Result<(), String> {
        let is_path = matches!(&*self.name.0, "." | "..");
        ensure(!is_path, "name: expected a name other than . and ..")?;

        let is_max_valid = self
            .max
            .is_none_or(|max| (2..=PARTICIPANTS_MAX).contains(&max));
        ensure(
            is_max_valid,
            &format!("max: expected 2 to {PARTICIPANTS_MAX}"),
        )?;

        let prompts = self
            .play
            .iter()
            .flat_map(|list| &list.0)
            .map(|prompt| ("play", prompt));
        for (field, prompt) in prompts.chain(self.music.iter().map(|music| ("music", music))) {
            ensure(!prompt.starts_with(DTMF_PREFIX), "a room cannot play DTMF")
                .and_then(|()| check_prompt(prompt))
                .map_err(|reason| format!("{field}: {reason}"))?;
        }

        let Some(bot) = self.bot.value() else {
            return Ok(());
        };
        let is_plain = bot.listen.is_none() && bot.connect_first.is_none() && bot.name.is_none();
        ensure(is_plain, "expected only url and parameters")
            .and_then(|()| bot.check())
            .map_err(|reason| format!("bot: {reason}"))
    }
}
