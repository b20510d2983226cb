//! The encoding of [`State`], including the fields that were added after its layout was published.
//!
//! Those fields follow the original ones as one JSON object, which is omitted if all have their
//! default. An earlier release ignores the trailing bytes, so it can still continue the call, and a
//! later release can add fields without a new state version.

use std::collections::BTreeMap;

use callring_base::extension::last_section;
use serde::{Deserialize, Deserializer, Serialize, Serializer, de, ser};
use serde_bytes::ByteBuf;

use super::caller_identity::CallerIdentity;
use super::dialing::DialingExtension;
use super::open_streams::OpenStreams;
use super::outbox::Outbox;
use super::parting::Parting;
use super::party::PartyExtension;
use super::shared::SharedQueue;
use super::signal_ids::SignalHashes;
use super::state::State;
use super::uploads::OpenRecording;
use crate::common::is_default;
use crate::media::ivr::{Recording, RecordingExtension};

#[derive(Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
struct StateExtension {
    /// By party number.
    #[serde(skip_serializing_if = "is_default")]
    parties: BTreeMap<u32, PartyExtension>,
    #[serde(skip_serializing_if = "is_default")]
    recording: Option<RecordingExtension>,
    #[serde(skip_serializing_if = "is_default")]
    open_recording: Option<OpenRecording>,
    #[serde(skip_serializing_if = "is_default")]
    streams: OpenStreams,
    /// By party number.
    #[serde(skip_serializing_if = "is_default")]
    dialing: BTreeMap<u32, DialingExtension>,
    #[serde(skip_serializing_if = "is_default")]
    identity: CallerIdentity,
    #[serde(skip_serializing_if = "is_default")]
    leg_recordings: Vec<(Recording, RecordingExtension)>,
    #[serde(skip_serializing_if = "is_default")]
    open_leg_recordings: Vec<OpenRecording>,
    #[serde(skip_serializing_if = "is_default")]
    recorded_files: Vec<String>,
    #[serde(skip_serializing_if = "is_default")]
    loads: Vec<u32>,
    #[serde(skip_serializing_if = "is_default")]
    shared: SharedQueue,
    #[serde(skip_serializing_if = "is_default")]
    signal_ids: SignalHashes,
    #[serde(skip_serializing_if = "is_default")]
    exits: Outbox,
    #[serde(skip_serializing_if = "is_default")]
    callbacks: Outbox<String>,
    #[serde(skip_serializing_if = "is_default")]
    partings: Vec<Parting>,
    #[serde(skip_serializing_if = "is_default")]
    has_password: bool,
    #[serde(skip_serializing_if = "is_default")]
    transcriptions: Outbox<String>,
}

/// Returns the recording of the whole call, which is the only one in the original layout.
fn call_recording(state: &State) -> Option<&Recording> {
    state.recordings.iter().find(|one| one.ext.leg.is_none())
}

impl StateExtension {
    fn of(state: &State) -> Self {
        let parties = state.parties.iter().filter(|one| !is_default(&one.ext));
        let dialing = state.parties.iter().filter_map(|party| {
            let dialing = party.dialing.as_ref().filter(|one| !is_default(&one.ext))?;
            Some((party.number, dialing.ext.clone()))
        });
        let origin = state.origin.as_ref();
        let of_legs = state.recordings.iter().filter(|one| one.ext.leg.is_some());
        let open = state.open_recordings.all.iter().cloned();
        let (mut of_call, open_leg_recordings): (Vec<_>, _) =
            open.partition(|one| one.leg.is_none());
        Self {
            dialing: dialing.collect(),
            identity: origin.map(|one| one.identity.clone()).unwrap_or_default(),
            parties: parties.map(|one| (one.number, one.ext.clone())).collect(),
            recording: call_recording(state).map(|one| one.ext.clone()),
            open_recording: of_call.pop(),
            leg_recordings: of_legs.map(|one| (one.clone(), one.ext.clone())).collect(),
            open_leg_recordings,
            recorded_files: state.open_recordings.files.clone(),
            loads: state.loads.clone(),
            shared: state.shared.clone(),
            exits: state.exits.clone(),
            partings: state.partings.clone(),
            callbacks: state.callbacks.clone(),
            transcriptions: state.transcriptions.clone(),
            has_password: state.has_password,
            signal_ids: state.events.inbox.older_ids.clone(),
            streams: state.streams.clone(),
        }
    }

    /// Derives the extension of a state that an earlier release wrote.
    fn for_earlier_release(state: &State) -> Self {
        let recording = call_recording(state).filter(|one| one.began.is_some());
        Self {
            recording: recording.map(|_| RecordingExtension {
                is_started: true,
                ..RecordingExtension::default()
            }),
            open_recording: recording.map(|one| OpenRecording::new(&one.name)),
            ..Self::default()
        }
    }

    fn apply(mut self, state: &mut State) {
        for party in state.parties.iter_mut() {
            party.ext = self.parties.remove(&party.number).unwrap_or_default();
            if let Some(dialing) = &mut party.dialing {
                dialing.restore(self.dialing.remove(&party.number));
            }
        }
        if let Some(origin) = &mut state.origin {
            origin.identity = self.identity;
        }
        if let Some(recording) = state.recordings.first_mut() {
            recording.ext = self.recording.unwrap_or_default();
        }
        let of_legs = self.leg_recordings.into_iter();
        (state.recordings).extend(of_legs.map(|(one, ext)| Recording { ext, ..one }));
        // An earlier release does not store which part the engine's file belongs to.
        if let Some(open) = &mut self.open_recording
            && self.open_leg_recordings.is_empty()
        {
            open.take = open.take.or(state.engine.recording_take());
        }
        let open = self.open_recording.into_iter();
        state.open_recordings.all = open.chain(self.open_leg_recordings).collect();
        state.open_recordings.files = self.recorded_files;
        (state.loads, state.shared) = (self.loads, self.shared);
        state.events.inbox.older_ids = self.signal_ids;
        state.transcriptions = self.transcriptions;
        (state.partings, state.has_password) = (self.partings, self.has_password);
        (state.streams, state.exits, state.callbacks) = (self.streams, self.exits, self.callbacks);
    }
}

/// The extension's JSON. `None` if the state ends before it.
struct Trailer(Option<Vec<u8>>);

impl<'de> Deserialize<'de> for Trailer {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
        match from.is_human_readable() {
            true => Option::deserialize(from).map(Self),
            false => last_section(from).map(Self),
        }
    }
}

impl Serialize for State {
    fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        let extension = StateExtension::of(self);
        let trailer = match is_default(&extension) {
            true => Vec::new(),
            false => serde_json::to_vec(&extension).map_err(ser::Error::custom)?,
        };
        let fields = (
            &self.app,
            &self.life,
            &self.events,
            &self.parties,
            &self.origin,
            &self.timers,
            &self.engine,
            call_recording(self),
            &self.signals,
            &self.uploads,
            &self.cdr,
            &self.numbers,
            ByteBuf::from(trailer),
        );
        fields.serialize(to)
    }
}

impl<'de> Deserialize<'de> for State {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
        let (mut state, recording, trailer): (_, Option<Recording>, Trailer);
        state = Self::default();
        (
            state.app,
            state.life,
            state.events,
            state.parties,
            state.origin,
            state.timers,
            state.engine,
            recording,
            state.signals,
            state.uploads,
            state.cdr,
            state.numbers,
            trailer,
        ) = Deserialize::deserialize(from)?;
        state.recordings.extend(recording);
        let extension = match trailer.0 {
            None => StateExtension::for_earlier_release(&state),
            Some(json) if json.is_empty() => StateExtension::default(),
            Some(json) => serde_json::from_slice(&json).map_err(de::Error::custom)?,
        };
        extension.apply(&mut state);
        Ok(state)
    }
}

#[cfg(test)]
mod tests {
    use postcard::{from_bytes, to_stdvec};

    use super::super::party::Party;
    use super::*;

    #[test]
    fn extension_follows_the_original_layout_and_is_optional() {
        let mut state = State::default();
        state.parties.add(Party::default());
        let plain = to_stdvec(&state).unwrap();
        let (empty_trailer, original) = plain.split_last().unwrap();
        assert_eq!(*empty_trailer, 0);
        let loaded: State = from_bytes(original).unwrap();
        assert_eq!(to_stdvec(&loaded).unwrap(), plain);

        state.parties[0].ext.survives.insert(7);
        state.open_recordings.all = vec![OpenRecording::new("message")];
        let extended = to_stdvec(&state).unwrap();
        assert!(extended.starts_with(original));
        let loaded: State = from_bytes(&extended).unwrap();
        assert_eq!(loaded.parties[0].ext, state.parties[0].ext);
        assert_eq!(loaded.open_recordings.all, state.open_recordings.all);
    }

    #[test]
    fn released_state_is_read_unless_it_is_damaged() {
        let golden = include_bytes!("../../../tests/golden/46a28dd8/webhook-state.bin");
        let mut state = State::default();
        state.parties.add(Party::default());
        let original = to_stdvec(&state).unwrap().len() - 1;
        state.parties[0].ext.survives.insert(7);
        state.open_recordings.all = vec![OpenRecording::new("message")];
        assert_eq!(to_stdvec(&state).unwrap(), golden);
        let loaded: State = from_bytes(golden).unwrap();
        assert_eq!(to_stdvec(&loaded).unwrap(), golden);
        for cut in original + 1..golden.len() {
            assert!(from_bytes::<State>(&golden[..cut]).is_err(), "{cut} bytes");
        }
    }
}
