//! Derives a call's audio from its engine and its host, and never from the call's own state.

use std::collections::{BTreeMap, BTreeSet};

use callring_apps::conference::{RecordingPhase, Ringing, RoomChannel};
use callring_apps::media_commands::SILENCE;
use callring_testkit::{AudioPath, LineAudio};

use super::audio::{Audio, spec_id};
use super::call::{Call, ENDPOINTS};
use super::host::Host;

/// The line to which an answered endpoint sends its audio.
struct Line<'a> {
    path: AudioPath,
    audio: &'a LineAudio,
}

impl Line<'_> {
    /// Returns the token of its main stream.
    const fn stream(&self) -> Option<u64> {
        match self.path {
            AudioPath::Stream(token) => Some(token),
            _ => None,
        }
    }
}

type Lines<'a> = BTreeMap<&'static str, Line<'a>>;

pub(super) fn observe(call: &Call) -> Audio {
    let (engines, host) = (&call.app.engines, &call.host);
    let lines = Lines::from_iter(call.up.iter().map(|&leg| {
        let to = &call.destinations[leg];
        let line = engines
            .path(call.key, to)
            .zip(engines.line_audio(call.key, to));
        let (path, audio) = line.unwrap_or_else(|| panic!("{leg} has no line"));
        (leg, Line { path, audio })
    }));

    let mut audio = Audio::default();
    for (&leg, line) in &lines {
        if line.audio.prompt.iter().any(|prompt| prompt != SILENCE) {
            audio.prompted.insert(leg.into());
        }
        if let AudioPath::Endpoint(to) = &line.path {
            let partner = ENDPOINTS.iter().find(|own| own.port == to.port).unwrap();
            audio.send(leg, partner.leg);
        }
        if let Some(token) = line.stream().filter(|token| !host.paused.contains(token))
            && let Some(spec) = host
                .streams
                .get(&token)
                .filter(|spec| spec.listen.is_none())
        {
            let bot = format!("bot:{leg}#{}", spec_id(spec));
            audio.send(leg, &bot);
            audio.send(&bot, leg);
        }
    }
    mix_rooms(host, &lines, &mut audio);

    // A prompt replaces whatever else the engine would send to the endpoint.
    for (&leg, _) in lines.iter().filter(|(_, line)| line.audio.prompt.is_some()) {
        audio.hears.remove(leg);
    }
    add_listeners(host, &lines, &mut audio);
    audio
}

/// Returns the name of a room's channel if its audio reaches the host, and the host's reaches it.
fn connected(host: &Host, lines: &Lines<'_>, channel: RoomChannel) -> Option<String> {
    let (RoomChannel::Leg(token) | RoomChannel::Bot(token)) = channel;
    let participant = &host.seat(token)?.participant;
    let leg = &participant.leg;
    if participant.ringing == Some(Ringing::Ringback) && channel == RoomChannel::Leg(token) {
        return Some(leg.clone());
    }

    let line = lines
        .get(&**leg)
        .filter(|line| line.stream() == Some(token))?;
    let is_running = |token: &u64| !host.paused.contains(token);
    let spec = match (channel, &participant.bot) {
        (RoomChannel::Leg(_), _) => return is_running(&token).then(|| leg.clone()),
        (_, Some(bot)) => &bot.spec,
        (_, None) => &host.streams[&line.audio.room_bot.filter(is_running)?],
    };
    Some(format!("bot:{leg}#{}", spec_id(spec)))
}

fn mix_rooms(host: &Host, lines: &Lines<'_>, audio: &mut Audio) {
    for ((_, name, _), room) in host.rooms.open() {
        let tokens = room.seats.keys();
        let channels = tokens.flat_map(|&token| [RoomChannel::Leg(token), RoomChannel::Bot(token)]);
        let channels = channels.filter_map(|own| Some((own, connected(host, lines, own)?)));
        let channels = BTreeMap::from_iter(channels);

        for (sender, source) in &channels {
            let audience = match *sender {
                RoomChannel::Leg(token) => room.audience(token),
                RoomChannel::Bot(token) => room.bot_audience(token),
            };
            for (&channel, receiver) in &channels {
                if channel != *sender && audience.includes(channel) && room.receives(channel) {
                    audio.send(source, receiver);
                }
            }
        }

        let phase = room.state.recording_phase();
        if phase != RecordingPhase::Stopped {
            (audio.room_recordings).insert(name.clone(), phase == RecordingPhase::Paused);
        }
    }
}

/// Adds the listen-only streams, and checks that the host has no stream without a line.
fn add_listeners(host: &Host, lines: &Lines<'_>, audio: &mut Audio) {
    let mut attached = BTreeSet::new();
    for (&leg, line) in lines {
        attached.extend(line.stream().into_iter().chain(line.audio.room_bot));
        for token in &line.audio.listeners {
            let spec = &host.streams[token];
            let name = format!(
                "listener:{leg}:{}#{}",
                spec.parameters["name"],
                spec_id(spec)
            );
            audio.listen(&name, leg, spec.listen.unwrap());
            attached.insert(*token);
        }
    }

    for (token, spec) in host.streams.iter().filter(|(token, _)| {
        let mut all = lines.values();
        !all.any(|line| line.audio.listeners.contains(token))
    }) {
        // The path of a bridged line shows its partner in place of its listen-only stream.
        let leg = &*spec.parameters["callring_leg"];
        let is_bridged = |line: &Line<'_>| matches!(line.path, AudioPath::Endpoint(_));
        let listens = spec.listen.is_some() && lines.get(leg).is_some_and(is_bridged);
        assert!(attached.contains(token) || listens, "{spec:?} has no line");

        if let Some(tracks) = spec.listen {
            audio.listen(&format!("bot:{leg}#{}", spec_id(spec)), leg, tracks);
        }
    }
}
