//! The encoding of a webhook application's [`State`].
//!
//! A positional layout is followed by one JSON object, the extension, which is empty if all its
//! fields have their default. Readers ignore unknown keys, so a new field needs no new state
//! version.
//!
//! The layout types borrow from the state while it is encoded, and own their fields while it is
//! decoded.

mod callbacks;
mod party;
mod recording;

use std::borrow::Cow;
use std::collections::BTreeMap;

use callring_base::extension::last_section;
use serde::{Deserialize, Deserializer, Serialize, Serializer, de, ser};
use serde_bytes::ByteBuf;

use self::party::{DialingExtension, PartyExtension, StoredParties};
use self::recording::{RecordingExtension, StoredRecording};
use crate::common::{Ms, is_default};
use crate::media::ivr::Recording;
use crate::remote::callbacks::CallbackQueue;
use crate::remote::caller_identity::CallerIdentity;
use crate::remote::events::LegWait;
use crate::remote::final_update::FinalUpdate;
use crate::remote::open_streams::OpenStreams;
use crate::remote::outbox::Outbox;
use crate::remote::shared::SharedQueue;
use crate::remote::signal_ids::SignalHashes;
use crate::remote::spooled_recordings::SpooledRecordings;
use crate::remote::state::State;
use crate::remote::uploads::OpenRecording;

impl Serialize for State {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let extension = StateExtension::of(self);
        let trailer = if is_default(&extension) {
            Vec::new()
        } else {
            serde_json::to_vec(&extension).map_err(ser::Error::custom)?
        };

        let fields = (
            &self.app,
            &self.lifecycle,
            &self.events,
            party::borrow_parties(&self.parties),
            &self.origin,
            &self.timers,
            &self.engine,
            call_recording(self).map(StoredRecording::of),
            &self.signals,
            &self.uploads,
            &self.cdr,
            &self.numbers,
            ByteBuf::from(trailer),
        );
        fields.serialize(serializer)
    }
}

impl<'de> Deserialize<'de> for State {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let mut state = Self::default();
        let parties: StoredParties<'_>;
        let recording: Option<StoredRecording<'_>>;
        let trailer: Trailer;
        (
            state.app,
            state.lifecycle,
            state.events,
            parties,
            state.origin,
            state.timers,
            state.engine,
            recording,
            state.signals,
            state.uploads,
            state.cdr,
            state.numbers,
            trailer,
        ) = Deserialize::deserialize(deserializer)?;

        let mut extension = match trailer.0 {
            None => StateExtension::of_recording(recording.as_ref()),
            Some(json) if json.is_empty() => StateExtension::default(),
            Some(json) => serde_json::from_slice(&json).map_err(de::Error::custom)?,
        };
        state.parties = parties.into_parties(&mut extension.parties, &mut extension.dialing);
        extension.apply(recording, &mut state);

        Ok(state)
    }
}

/// Returns the recording of the whole call, which is the only one in the positional layout.
fn call_recording(state: &State) -> Option<&Recording> {
    state
        .recordings
        .iter()
        .find(|recording| recording.leg.is_none())
}

/// The extension's JSON. `None` if the state ends before it.
struct Trailer(Option<Vec<u8>>);

impl<'de> Deserialize<'de> for Trailer {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        last_section(deserializer).map(Self)
    }
}

/// The parts of a [`State`] that the positional layout lacks. The field names are the JSON keys.
#[derive(Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
struct StateExtension<'a> {
    /// By party number.
    #[serde(skip_serializing_if = "is_default")]
    parties: BTreeMap<u32, PartyExtension<'a>>,
    /// The further fields of the whole call's recording, whose other fields are in the original
    /// layout.
    #[serde(skip_serializing_if = "is_default")]
    recording: Option<RecordingExtension<'a>>,
    #[serde(skip_serializing_if = "is_default")]
    open_recording: Option<Cow<'a, OpenRecording>>,
    #[serde(skip_serializing_if = "is_default")]
    streams: Cow<'a, OpenStreams>,
    /// By party number.
    #[serde(skip_serializing_if = "is_default")]
    dialing: BTreeMap<u32, DialingExtension<'a>>,
    #[serde(skip_serializing_if = "is_default")]
    identity: Cow<'a, CallerIdentity>,
    #[serde(skip_serializing_if = "is_default")]
    leg_recordings: Vec<(StoredRecording<'a>, RecordingExtension<'a>)>,
    #[serde(skip_serializing_if = "is_default")]
    open_leg_recordings: Vec<Cow<'a, OpenRecording>>,
    #[serde(skip_serializing_if = "is_default")]
    recorded_files: Cow<'a, [String]>,
    #[serde(skip_serializing_if = "is_default")]
    loads: Cow<'a, [u32]>,
    #[serde(skip_serializing_if = "is_default")]
    shared: Cow<'a, SharedQueue>,
    #[serde(skip_serializing_if = "is_default")]
    signal_ids: Cow<'a, SignalHashes>,
    #[serde(skip_serializing_if = "is_default")]
    exits: Cow<'a, Outbox>,
    #[serde(skip_serializing_if = "is_default")]
    callbacks: Cow<'a, CallbackQueue>,
    #[serde(skip_serializing_if = "is_default")]
    #[serde(rename = "partings")]
    final_updates: Cow<'a, [FinalUpdate]>,
    #[serde(skip_serializing_if = "is_default")]
    has_password: bool,
    #[serde(skip_serializing_if = "is_default")]
    idle_check_at: Option<Ms>,
    #[serde(skip_serializing_if = "is_default")]
    transcriptions: Cow<'a, Outbox<String>>,
    #[serde(skip_serializing_if = "is_default")]
    spooled_recordings: Cow<'a, SpooledRecordings>,
    #[serde(skip_serializing_if = "is_default")]
    waits: Cow<'a, [LegWait]>,
}

impl<'a> StateExtension<'a> {
    fn of(state: &'a State) -> Self {
        let mut parties = BTreeMap::new();
        let mut dialing = BTreeMap::new();
        for party in state.parties.iter() {
            let extension = PartyExtension::of(party);
            if !is_default(&extension) {
                parties.insert(party.number, extension);
            }

            if let Some(extension) = party.dialing.as_ref().map(DialingExtension::of)
                && !is_default(&extension)
            {
                dialing.insert(party.number, extension);
            }
        }

        let leg_recordings = state
            .recordings
            .iter()
            .filter(|recording| recording.leg.is_some())
            .map(|recording| {
                (
                    StoredRecording::of(recording),
                    RecordingExtension::of(recording),
                )
            })
            .collect();

        let mut open_recording = None;
        let mut open_leg_recordings = Vec::new();
        for open in &state.open_recordings.all {
            match open.leg {
                Some(_) => open_leg_recordings.push(Cow::Borrowed(open)),
                None => open_recording = Some(Cow::Borrowed(open)),
            }
        }

        Self {
            parties,
            recording: call_recording(state).map(RecordingExtension::of),
            open_recording,
            streams: Cow::Borrowed(&state.streams),
            dialing,
            identity: match &state.origin {
                Some(origin) => Cow::Borrowed(&origin.identity),
                None => Cow::default(),
            },
            leg_recordings,
            open_leg_recordings,
            recorded_files: Cow::Borrowed(&state.open_recordings.files),
            loads: Cow::Borrowed(&state.loads),
            shared: Cow::Borrowed(&state.shared),
            signal_ids: Cow::Borrowed(&state.events.inbox.older_ids),
            exits: Cow::Borrowed(&state.exits),
            callbacks: Cow::Borrowed(&state.callbacks),
            final_updates: Cow::Borrowed(&state.final_updates),
            has_password: state.has_password,
            idle_check_at: state.idle_check_at,
            transcriptions: Cow::Borrowed(&state.transcriptions),
            spooled_recordings: Cow::Borrowed(&state.spooled_recordings),
            waits: Cow::Borrowed(&state.cdr.waits),
        }
    }

    /// Derives the extension of a state that ends before it, from its recording.
    fn of_recording(recording: Option<&StoredRecording<'_>>) -> Self {
        let Some(recording) = recording.filter(|recording| recording.has_begun()) else {
            return Self::default();
        };

        Self {
            recording: Some(RecordingExtension::started()),
            open_recording: Some(Cow::Owned(OpenRecording::new(recording.name()))),
            ..Self::default()
        }
    }

    /// Moves the fields into a decoded state, except those that belong to its parties.
    /// `call_recording` is the recording in the positional layout.
    fn apply(self, call_recording: Option<StoredRecording<'_>>, state: &mut State) {
        if let Some(origin) = &mut state.origin {
            origin.identity = self.identity.into_owned();
        }

        if let Some(stored) = call_recording {
            let extension = self.recording.unwrap_or_default();
            state.recordings.push(stored.into_recording(extension));
        }
        for (stored, extension) in self.leg_recordings {
            state.recordings.push(stored.into_recording(extension));
        }

        // A recording is uploaded in numbered parts. If the state lacks the number of the current
        // part, take the number of the file that the engine is writing.
        let mut open_recording = self.open_recording.map(Cow::into_owned);
        if let Some(open) = &mut open_recording
            && self.open_leg_recordings.is_empty()
        {
            open.part = open.part.or(state.engine.recording_part());
        }
        state.open_recordings.all = open_recording
            .into_iter()
            .chain(self.open_leg_recordings.into_iter().map(Cow::into_owned))
            .collect();
        state.open_recordings.files = self.recorded_files.into_owned();

        state.streams = self.streams.into_owned();
        state.loads = self.loads.into_owned();
        state.shared = self.shared.into_owned();
        state.events.inbox.older_ids = self.signal_ids.into_owned();
        state.exits = self.exits.into_owned();
        state.callbacks = self.callbacks.into_owned();
        state.final_updates = self.final_updates.into_owned();
        state.has_password = self.has_password;
        state.idle_check_at = self.idle_check_at;
        state.transcriptions = self.transcriptions.into_owned();
        state.spooled_recordings = self.spooled_recordings.into_owned();
        state.cdr.waits = self.waits.into_owned();
    }
}

#[cfg(test)]
mod tests {
    use postcard::{from_bytes, to_vec};

    use super::*;
    use crate::remote::party::{Party, PartyId};

    #[test]
    fn extension_follows_the_positional_layout_and_is_optional() {
        let mut state = State::default();
        state.parties.add(Party::default());
        let plain = to_vec(&state).unwrap();
        let (empty_trailer, original) = plain.split_last().unwrap();
        assert_eq!(*empty_trailer, 0);
        let loaded: State = from_bytes(original).unwrap();
        assert_eq!(to_vec(&loaded).unwrap(), plain);

        state.parties[PartyId::FIRST].outlived_partners.insert(7);
        state.open_recordings.all = vec![OpenRecording::new("message")];
        let extended = to_vec(&state).unwrap();
        assert!(extended.starts_with(original));
        let loaded: State = from_bytes(&extended).unwrap();
        assert_eq!(
            PartyExtension::of(&loaded.parties[PartyId::FIRST]),
            PartyExtension::of(&state.parties[PartyId::FIRST])
        );
        assert_eq!(loaded.open_recordings.all, state.open_recordings.all);
    }

    #[test]
    fn released_state_is_read_unless_it_is_damaged() {
        let golden = include_bytes!("../../../tests/golden/46a28dd8/webhook-state.bin");
        let mut state = State::default();
        state.parties.add(Party::default());
        let original = to_vec(&state).unwrap().len() - 1;
        state.parties[PartyId::FIRST].outlived_partners.insert(7);
        state.open_recordings.all = vec![OpenRecording::new("message")];
        assert_eq!(to_vec(&state).unwrap(), golden);
        let loaded: State = from_bytes(golden).unwrap();
        assert_eq!(to_vec(&loaded).unwrap(), golden);
        for cut in original + 1..golden.len() {
            assert!(from_bytes::<State>(&golden[..cut]).is_err(), "{cut} bytes");
        }
    }
}
