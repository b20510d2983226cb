//! `callring conferences`: lists conference rooms and their participants, and controls them.

use callring::admin::Client;
use callring::admin::api::{Conference, ConferencesResponse};
use callring::config::Env;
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

pub(super) fn run(args: &ConferencesArgs, env: &Env) -> Outcome {
    let room = [("app", args.app.as_deref()), ("name", args.room.as_deref())];
    if let Some(action) = args.action {
        let value = action.to_possible_value().unwrap_or_default();
        let name = value.get_name();
        match (action.concerns_participant(), &args.call) {
            (true, None) => return Err(format!("{name} needs the key of a call").into()),
            (false, Some(_)) => return Err(format!("{name} takes no call key").into()),
            _ => {}
        }

        let action = name.replace('-', "_");
        let control = [
            ("action", Some(&*action)),
            ("call", args.call.as_deref()),
            ("leg", args.leg.as_deref()),
        ];
        let path = Client::path("/v1/conferences/control", &[&room[..], &control].concat());
        let _: serde_json::Value = args.watched.query.client(env)?.post(&path, "{}".into())?;
        return Ok(());
    }
    args.watched.show(env, |query| {
        let response: ConferencesResponse =
            query.get(env, &Client::path("/v1/conferences", &room))?;
        if let Some(room) = args
            .room
            .as_ref()
            .filter(|_| response.conferences.is_empty())
            && response.unreachable.is_empty()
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
    let mut table = Table::new(
        ["ROOM", "APP", "STATE", "PARTICIPANTS", "AGE", "MEMBER"],
        &[3, 4],
    );
    for one in rooms {
        let state = match (one.started, one.recorded) {
            (false, _) => "waiting",
            (true, false) => "started",
            (true, true) if one.recording_paused => "recording paused",
            (true, true) => "recording",
        };
        let (size, age) = (one.size.to_string(), age(one.age_s));
        table.row([
            one.name.clone(),
            one.app.clone(),
            state.into(),
            size,
            age,
            one.member.clone(),
        ]);
    }
    table.render()
}

fn render_participants(rooms: &[Conference]) -> String {
    let mut table = Table::new(["KEY", "LEG", "APP", "STATE", "COACHES"], &[]);
    for (room, one) in rooms
        .iter()
        .flat_map(|room| room.participants.iter().map(move |one| (room, one)))
    {
        let flags = [(one.muted, "muted"), (one.hold, "hold"), (one.bot, "bot")];
        let state = Vec::from_iter(
            flags
                .into_iter()
                .filter_map(|(is_set, name)| is_set.then_some(name)),
        );
        let coach = one
            .coach
            .iter()
            .flat_map(|coach| ["call", "leg"].map(|key| coach[key].as_str()));
        let coach = Vec::from_iter(coach.flatten()).join(" ");
        table.row([
            one.call.clone(),
            one.leg.clone(),
            room.app.clone(),
            state.join(","),
            coach,
        ]);
    }
    table.render()
}
