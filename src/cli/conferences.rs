//! `callring conferences`: lists conference rooms and their participants, and controls them.

use crate::admin::Client;
use crate::admin::api::{Conference, ConferenceParticipant, ConferencesResponse};
use crate::config::Env;
use clap::ValueEnum as _;

use super::Outcome;
use super::table::{Table, age};
use super::watch::{Page, WatchArgs};

/// `callring conferences`
#[derive(Debug, clap::Args)]
pub(super) struct ConferencesArgs {
    /// List the participants of the room with this name
    room: Option<String>,
    /// Action to perform instead
    action: Option<Action>,
    /// The key of the participant's call
    #[arg(value_name = "KEY")]
    call: Option<String>,
    /// The participant's leg, if its call has several in the room
    #[arg(long, value_name = "NAME", requires = "call")]
    leg: Option<String>,
    /// Only the rooms of this application
    #[arg(long, value_name = "NAME")]
    app: Option<String>,
    #[command(flatten)]
    watched: WatchArgs,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
enum Action {
    /// Discard the participant's audio
    Mute,
    /// Mix the participant's audio again
    Unmute,
    /// Play the music to the participant in place of the room
    Hold,
    /// Return the participant to the room
    Unhold,
    /// Take the participant out of the room
    Remove,
    /// Take all participants out of the room
    End,
    /// Start to record the room
    StartRecording,
    /// Record silence in place of the room
    PauseRecording,
    /// Continue a paused recording
    ResumeRecording,
    /// End the recording and upload it
    StopRecording,
}

impl Action {
    const fn concerns_participant(self) -> bool {
        matches!(
            self,
            Self::Mute | Self::Unmute | Self::Hold | Self::Unhold | Self::Remove
        )
    }
}

impl ConferencesArgs {
    /// Returns the query parameters that select the rooms.
    fn room_parameters(&self) -> [(&str, Option<&str>); 2] {
        [("app", self.app.as_deref()), ("name", self.room.as_deref())]
    }
}

pub(super) fn run(args: &ConferencesArgs, env: &Env) -> Outcome {
    match args.action {
        Some(action) => control(args, action, env),
        None => list(args, env),
    }
}

fn control(args: &ConferencesArgs, action: Action, env: &Env) -> Outcome {
    let value = action.to_possible_value().expect("no action is skipped");
    let name = value.get_name();
    if action.concerns_participant() && args.call.is_none() {
        return Err(format!("{name} needs the key of a call").into());
    }
    if !action.concerns_participant() && args.call.is_some() {
        return Err(format!("{name} takes no call key").into());
    }

    let api_name = name.replace('-', "_");
    let control = [
        ("action", Some(&*api_name)),
        ("call", args.call.as_deref()),
        ("leg", args.leg.as_deref()),
    ];
    let parameters = [&args.room_parameters()[..], &control].concat();
    let path = Client::path("/v1/conferences/control", &parameters);
    let _: serde_json::Value = args.watched.query.client(env)?.post(&path, "{}".into())?;
    Ok(())
}

fn list(args: &ConferencesArgs, env: &Env) -> Outcome {
    let path = Client::path("/v1/conferences", &args.room_parameters());
    args.watched.print(env, |query| {
        // The node asks all members twice, and waits up to 5 s for one that is rejoining.
        let response: ConferencesResponse = query.search(env, &path)?;
        let is_missing = response.conferences.is_empty() && response.unreachable.is_empty();
        if let Some(room) = &args.room
            && is_missing
            && args.watched.watch.is_none()
        {
            return Err(format!("there is no room \"{room}\"").into());
        }

        let render = if args.room.is_some() {
            render_participants
        } else {
            render_rooms
        };
        Page::of(
            query,
            &response.conferences[..],
            render,
            &response.unreachable,
        )
    })
}

fn render_rooms(rooms: &[Conference]) -> String {
    let mut table = Table::new(["ROOM", "APP", "STATE", "PARTICIPANTS", "AGE", "MEMBER"])
        .right_aligned(&["PARTICIPANTS", "AGE"]);
    for room in rooms {
        table.row([
            room.name.clone(),
            room.app.clone(),
            room_state(room).into(),
            room.size.to_string(),
            age(room.age_s),
            room.member.clone(),
        ]);
    }
    table.render()
}

const fn room_state(room: &Conference) -> &'static str {
    if !room.started {
        "waiting"
    } else if !room.recorded {
        "started"
    } else if room.recording_paused {
        "recording paused"
    } else {
        "recording"
    }
}

fn render_participants(rooms: &[Conference]) -> String {
    let mut table = Table::new(["KEY", "LEG", "APP", "STATE", "COACHES"]);
    for room in rooms {
        for participant in &room.participants {
            table.row([
                participant.call.clone(),
                participant.leg.clone(),
                room.app.clone(),
                state_cell(participant),
                coach_cell(participant),
            ]);
        }
    }
    table.render()
}

fn state_cell(participant: &ConferenceParticipant) -> String {
    let flags = [
        (participant.muted, "muted"),
        (participant.hold, "hold"),
        (participant.bot, "bot"),
    ];
    let names: Vec<_> = flags
        .into_iter()
        .filter(|(is_set, _)| *is_set)
        .map(|(_, name)| name)
        .collect();
    names.join(",")
}

/// Returns the call key and the leg of the participant that this one coaches.
fn coach_cell(participant: &ConferenceParticipant) -> String {
    let Some(coached) = &participant.coach else {
        return String::new();
    };

    let parts: Vec<_> = ["call", "leg"]
        .into_iter()
        .filter_map(|key| coached[key].as_str())
        .collect();
    parts.join(" ")
}
