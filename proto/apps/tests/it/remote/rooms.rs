//! The host's side of a room: recordings, bots, ringing legs, and which channel gets which audio.

use callring_apps::conference::RecordingChange::{Pause, Resume, Start, Stop};
use callring_apps::conference::RecordingPhase::{Paused, Running, Stopped};
use callring_apps::conference::RoomAudience::{Nobody, One, Two};
use callring_apps::conference::RoomChannel::{Bot, Leg};
use callring_apps::conference::{
    Exit, Participant, RecordingChange, Ringing, Room, RoomAudience, RoomBot, RoomChange,
    RoomEffects, RoomKey, RoomRecording, RoomReport, RoomState, Rooms, Seat,
};
use callring_apps::media_commands::{StreamPhase, StreamSpec};
use callring_proto::base::ids::CallId;

const ID: u64 = 77;

fn call(token: u64) -> CallId {
    CallId::from_bytes([token as u8; 16])
}

/// One room at its host. Each seat belongs to the call with the number of its token.
#[derive(Default)]
struct Host {
    rooms: Rooms,
    key: RoomKey,
    now: u64,
}

impl Host {
    fn with_participants(count: u64) -> Self {
        let mut host = Self::default();
        (1..=count).for_each(|token| host.join(token, |_| {}));
        host.effects();
        host
    }

    fn join(&mut self, token: u64, change: impl FnOnce(&mut Participant)) {
        let mut participant = Participant {
            room: "r".into(),
            leg: "leg".into(),
            starts: true,
            max: 250,
            ..Participant::default()
        };
        change(&mut participant);
        let seat = Seat {
            call: call(token),
            line: 1,
            version: (1, 1).into(),
            participant,
        };
        self.seat(token, seat);
    }

    fn seat(&mut self, token: u64, seat: Seat) {
        let joined = self.rooms.join("app", token, seat, ID, true, self.now);
        self.key = joined.unwrap();
    }

    fn update(&mut self, token: u64, change: impl FnOnce(&mut Participant)) {
        let mut participant = self.room().seats[&token].participant.clone();
        change(&mut participant);
        self.rooms
            .update(token, (1, 1).into(), &participant)
            .unwrap();
    }

    /// Adds a change to those that the seat has sent before.
    fn request(&mut self, token: u64, change: RecordingChange) {
        self.update(token, |participant| {
            let number = participant.changes.len() as u32;
            (participant.changes).push((number, RoomChange::Recording(change)));
        });
    }

    fn leave(&mut self, token: u64) {
        self.rooms.remove(token, true, self.now).unwrap();
    }

    fn room(&mut self) -> &mut Room {
        self.rooms.get(&self.key).unwrap()
    }

    fn effects(&mut self) -> RoomEffects {
        std::mem::take(&mut self.room().effects)
    }

    fn phase(&self, token: u64) -> StreamPhase {
        self.rooms.status(token).unwrap().0
    }

    fn report(&self, token: u64) -> RoomReport {
        self.rooms.status(token).unwrap().1
    }

    fn outcome(&self, token: u64) -> Option<Vec<u64>> {
        let exit = Exit {
            app: "app".into(),
            room: "r".into(),
            number: 0,
            state: RoomState {
                id: ID,
                ..RoomState::default()
            },
            ends: false,
        };
        self.rooms.outcome(call(token), &exit)
    }
}

fn rings(ringing: Ringing) -> impl Fn(&mut Participant) {
    move |participant| participant.ringing = Some(ringing)
}

fn coach_of(target: u64) -> Option<(CallId, String)> {
    Some((call(target), "leg".into()))
}

fn running_copy(version: u32) -> RoomState {
    RoomState {
        id: ID,
        has_started: true,
        is_recorded: true,
        recording: RoomRecording {
            version,
            ..RoomRecording::default()
        },
    }
}

#[test]
fn changes_are_applied_once_and_in_order_also_at_entry() {
    let mut host = Host::with_participants(1);
    host.join(2, |participant| {
        let changes = [Start, Stop, Start, Pause].map(RoomChange::Recording);
        participant.changes = (5..).zip(changes).collect();
    });
    let recording = host.room().state.recording;
    assert_eq!((recording.version, recording.phase), (4, Paused));
    assert_eq!(recording.finished, 1);
    assert_eq!(
        [1, 2].map(|token| host.report(token).change),
        [None, Some(8)]
    );

    // Neither a repeated update nor a new seat on the same line applies them again.
    host.update(2, |_| {});
    let seat = host.room().seats[&2].clone();
    host.seat(3, seat);
    assert_eq!(host.room().state.recording, recording);
    assert_eq!(host.report(3).change, Some(8));
}

#[test]
fn each_recording_change_is_signalled_and_others_have_no_effect() {
    let mut host = Host::with_participants(2);
    for (change, has_effect, phase) in [
        (Pause, false, Stopped),
        (Stop, false, Stopped),
        (Start, true, Running),
        (Start, false, Running),
        (Resume, false, Running),
        (Pause, true, Paused),
        (Start, false, Paused),
        (Resume, true, Running),
        (Stop, true, Stopped),
        (Resume, false, Stopped),
    ] {
        assert_eq!(host.room().change_recording(change), has_effect);
        assert_eq!(host.effects().signals, has_effect);
        assert_eq!(host.room().state.recording_phase(), phase);
        assert_eq!(host.room().is_recording(), phase == Running);
    }
}

#[test]
fn requester_of_a_stop_uploads() {
    let mut host = Host::default();
    host.join(1, rings(Ringing::Silent));
    host.join(2, |participant| participant.state.is_recorded = true);
    host.join(3, |_| {});
    assert!(host.room().is_recording());

    host.request(3, Stop);
    assert_eq!(
        [2, 3].map(|token| host.report(token).ids),
        [vec![], vec![ID]]
    );

    // The API names a participant, not a ringing leg.
    assert!(host.room().change_recording(Start) && host.room().change_recording(Stop));
    assert_eq!(
        [2, 3].map(|token| host.report(token).ids),
        [vec![ID], vec![]]
    );
    assert_eq!(host.room().state.recording.finished, 2);
}

#[test]
fn joining_copy_undoes_no_pause_or_stop() {
    for (change, phase) in [(Pause, Paused), (Stop, Stopped)] {
        let mut host = Host::with_participants(2);
        host.request(1, Start);
        host.request(1, change);

        for (token, version) in [(3, 0), (4, 9)] {
            host.join(token, |participant| {
                participant.state = running_copy(version);
            });
            let mut copy = running_copy(version);
            copy.merge(host.report(token).state);
            assert_eq!(copy.recording_phase(), phase);
            assert!(!host.room().is_recording());
        }
    }
}

#[test]
fn stale_copy_does_not_repeat_its_pause() {
    let mut host = Host::with_participants(2);
    host.request(1, Start);
    host.request(1, Pause);

    host.now = 10_000;
    host.join(3, |participant| participant.state = running_copy(3));
    assert!(host.room().is_recording());
}

#[test]
fn next_host_takes_the_latest_copy_of_the_recording() {
    let mut host = Host::default();
    host.join(1, |participant| {
        participant.state = running_copy(1);
        participant.state.recording.phase = Paused;
    });
    assert!(!host.room().is_recording());

    host.join(2, |participant| participant.state = running_copy(2));
    assert!(host.room().is_recording());
}

#[test]
fn following_bot_starts_the_room_and_is_not_held_with_its_leg() {
    let mut host = Host::default();
    host.join(1, |participant| participant.following_bot = Some(4));
    assert_eq!(host.phase(1), StreamPhase::Connected);

    host.update(1, |participant| participant.is_held = true);
    let room = host.room();
    assert_eq!((room.audience(1), room.receives(Leg(1))), (Nobody, false));
    assert_eq!(room.bot_audience(1), RoomAudience::Room);
    assert!(room.receives(Bot(1)));
}

#[test]
fn removed_bots_of_other_seats_are_reported_and_not_mixed() {
    let mut host = Host::with_participants(3);
    let bot = RoomBot {
        number: 4,
        spec: StreamSpec {
            urls: Vec::new(),
            listen: None,
            parameters: [].into(),
        },
        has_connected: true,
    };
    host.update(1, |participant| participant.bot = Some(bot));
    host.update(2, |participant| participant.following_bot = Some(5));
    host.update(3, |participant| {
        participant.following_bot = Some(6);
        participant.changes = vec![(1, RoomChange::RemoveBots)];
    });

    assert!(host.effects().signals);
    let removed = [1, 2, 3].map(|token| host.report(token).removed_bot);
    assert_eq!(removed, [Some(4), Some(5), None]);
    let audiences = [1, 2, 3].map(|token| host.room().bot_audience(token));
    assert_eq!(audiences, [Nobody, Nobody, RoomAudience::Room]);
    assert!(!host.room().receives(Bot(2)));

    host.update(2, |participant| participant.following_bot = Some(7));
    assert!(host.room().has_bot(2));
}

#[test]
fn ringing_leg_is_not_counted() {
    let mut host = Host::default();
    host.join(1, |participant| {
        (participant.max, participant.has_tone) = (2, true);
        participant.ringing = Some(Ringing::Silent);
    });
    assert!(!host.room().has_participants());
    assert_eq!(host.effects().tone, None);

    host.join(2, |participant| participant.max = 3);
    assert_eq!(host.phase(2), StreamPhase::Waiting);
    host.join(3, |_| {});
    host.join(4, |participant| participant.coaches = coach_of(1));
    host.join(5, rings(Ringing::Silent));
    assert_eq!(host.report(2).participants, 3);
    assert_eq!(host.room().audience(4), Nobody);
    assert!(!host.room().receives(Leg(1)));

    host.leave(1);
    assert_eq!(host.effects().tone, None);
}

#[test]
fn ringing_replaces_the_music_without_starting_the_room() {
    let mut host = Host::with_participants(1);
    host.join(2, rings(Ringing::Silent));
    assert_eq!(host.room().audience(2), Nobody);

    for ringing in [Ringing::Ringback, Ringing::EarlyMedia] {
        host.update(2, rings(ringing));
        assert_eq!(host.effects().signals, ringing == Ringing::Ringback);
        assert_eq!(host.phase(1), StreamPhase::Connected);
        let audiences = [1, 2].map(|token| host.room().audience(token));
        assert_eq!(audiences, [Nobody, RoomAudience::Room]);
        assert!(!host.report(1).state.has_started);
    }

    host.leave(2);
    assert!(host.effects().signals);
    assert_eq!(host.phase(1), StreamPhase::Waiting);
}

#[test]
fn last_exit_closes_the_ringing_legs() {
    let mut host = Host::with_participants(1);
    host.join(2, rings(Ringing::Ringback));
    host.effects();
    host.leave(1);
    assert!(host.effects().signals);
    assert_eq!(host.phase(2), StreamPhase::Closed);

    host.leave(2);
    assert_eq!(host.outcome(1), Some(vec![ID]));

    // One that was still moving learns of the end too, and the name is free.
    host.join(3, |participant| {
        (participant.ringing, participant.state.id) = (Some(Ringing::Silent), ID);
    });
    host.join(4, |_| {});
    let phases = [3, 4].map(|token| host.phase(token));
    assert_eq!(phases, [StreamPhase::Closed, StreamPhase::Waiting]);
}

#[test]
fn ringing_leg_outlasts_a_move_until_the_end_is_certain() {
    let mut host = Host::default();
    host.join(1, |participant| participant.state.id = ID);
    host.join(2, rings(Ringing::Ringback));
    host.rooms.end_ringing("app", "r", ID);
    host.leave(1);
    assert_eq!(
        (host.phase(2), host.outcome(1)),
        (StreamPhase::Waiting, None)
    );

    host.rooms.end_ringing("app", "r", ID);
    assert_eq!(host.phase(2), StreamPhase::Closed);
}

#[test]
fn everything_of_a_coach_reaches_only_its_target_and_itself() {
    for (target, leg) in [(1, Some(Leg(1))), (9, None)] {
        let with = |own| leg.map_or(One(own), |leg| Two(leg, own));
        let mut host = Host::with_participants(2);
        host.join(3, |participant| {
            participant.coaches = coach_of(target);
            participant.prompt = Some((1, vec!["hint".into()]));
            (participant.has_tone, participant.following_bot) = (true, Some(2));
        });
        assert_eq!(host.room().audience(3), with(Bot(3)));
        assert_eq!(host.room().bot_audience(3), with(Leg(3)));

        let effects = host.effects();
        assert_eq!((effects.tone, effects.prompts), (None, vec![]));
        assert_eq!(effects.private_tones, [(true, with(Leg(3)))]);
        let prompts = (call(3), vec!["hint".to_owned()], with(Leg(3)));
        assert_eq!(effects.private_prompts, [prompts]);

        host.leave(3);
        let (effects, tones) = (host.effects(), leg.map(|leg| (false, One(leg))));
        assert_eq!(effects.tone, None);
        assert_eq!(effects.private_tones, Vec::from_iter(tones));
    }
}

#[test]
fn ringing_coach_stops_only_the_music_of_its_target() {
    let mut host = Host::default();
    (1..=2).for_each(|token| host.join(token, |participant| participant.starts = false));
    host.join(3, |participant| {
        (participant.ringing, participant.coaches) = (Some(Ringing::Ringback), coach_of(1));
    });

    assert_eq!(host.room().audience(3), One(Leg(1)));
    let phases = [1, 2].map(|token| host.phase(token));
    assert_eq!(phases, [StreamPhase::Connected, StreamPhase::Waiting]);
}

#[test]
fn digits_reach_the_audience_that_has_the_option() {
    let mut host = Host::with_participants(5);
    (1..=4).for_each(|token| host.update(token, |participant| participant.passes_digits = true));
    host.update(3, |participant| participant.coaches = coach_of(1));
    host.update(4, |participant| participant.is_held = true);

    let receivers = [1, 2, 3, 4, 5].map(|token| host.room().digit_receivers(token));
    assert_eq!(receivers, [vec![2, 3], vec![1, 3], vec![1], vec![], vec![]]);
}

#[test]
fn room_is_served_only_while_a_seat_is_in_use() {
    let mut host = Host::with_participants(1);
    assert!(host.room().is_served(2_000) && !host.room().is_served(3_000));

    host.room().on_use(1_000);
    assert!(host.room().is_served(3_000));

    host.leave(1);
    assert!(!host.room().is_served(3_000));
}
