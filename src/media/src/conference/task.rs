//! Runs one conference room at its host. At each tick, every 20 ms, it reads the participants'
//! sockets, mixes a frame and sends it.
//!
//! The room's state is in the host's table, where requests change it. At each tick, the task takes
//! those changes under the table's lock, and then works on its own copy. A *slot* is the number of
//! a 20 ms frame.
//!
//! Each seat has its own socket, so a flood fills only its own buffer. The sockets are read at the
//! tick, which needs no wake-up per packet.

use std::collections::BTreeMap;
use std::pin::pin;
use std::sync::Arc;

use callring_apps::conference::{Room, RoomAudience, RoomEffects, RoomKey};
use callring_proto::base::ids::CallId;
use callring_runtime::util::{locked, spawn};
use callring_stream::{Audience, FRAME_MS, Mixer};
use callring_webhooks::RemoteApp;
use callring_webhooks::audio::pcm::{RATE, tone};
use tokio::sync::mpsc;

use super::client::rebalance;
use super::recording::RoomRecorder;
use super::roster::{Roster, bot_channel_id, mixer_audience};
use super::seat_io::SeatIo;
use crate::prompt::display_name;
use crate::stream::Streams;
use crate::stream::ticks::Schedule;

/// The most slots that are mixed at once after the node has stalled.
const BURST_MAX: u64 = 5;
/// The most lists of prompts that wait for an earlier one to load.
const LOADS_MAX: usize = 32;
/// The two frequencies of the tone that announces an entry. An exit plays them in reverse order.
const TONE_HZ: [u32; 2] = [1_200, 1_600];

/// Prompts on their way to the mixer: their names, or the samples of one.
struct Queued<T> {
    /// The call to which a failure is reported.
    call: CallId,
    audience: Audience,
    content: T,
}

/// What has changed in a room since the last tick.
struct RoomChanges {
    effects: RoomEffects,
    /// It is `None` if the seats and their mix are unchanged.
    roster: Option<Roster>,
}

pub(super) struct RoomTask {
    streams: Arc<Streams>,
    app: Arc<RemoteApp>,
    key: RoomKey,
    /// The seats that the host has created since the last tick.
    arrivals: mpsc::UnboundedReceiver<SeatIo>,
    /// The seats, by token.
    seats: BTreeMap<u64, SeatIo>,
    mixer: Mixer,
    /// Whether the room has started, or has had a prompt.
    has_audio: bool,
    /// Whether the room gets a ringback tone or early media from a ringing leg.
    has_ringing: bool,
    recorder: Option<RoomRecorder>,
    /// The index of the latest recording that has waited for the room's start.
    announced_index: Option<u32>,
}

/// Loads the lists of prompts in order. A failure skips the rest of its list.
async fn load_prompts(
    streams: Arc<Streams>,
    app: Arc<RemoteApp>,
    mut lists: mpsc::Receiver<Queued<Vec<String>>>,
    loaded: mpsc::Sender<Queued<Vec<i16>>>,
) -> Option<()> {
    loop {
        let Queued {
            call,
            audience,
            content: prompts,
        } = lists.recv().await?;
        for prompt in prompts {
            let name = display_name(&app.config, &prompt);
            match streams.prompts.samples(&app, call, &prompt).await {
                Ok(content) => {
                    let samples = Queued {
                        call,
                        audience,
                        content,
                    };
                    loaded.send(samples).await.ok()?;
                }
                Err(reason) => {
                    app.prompt_failed(call, &name, &reason);
                    break;
                }
            }
            app.prompt_started(&name);
        }
    }
}

impl RoomTask {
    pub(super) fn new(
        streams: Arc<Streams>,
        app: Arc<RemoteApp>,
        key: RoomKey,
        arrivals: mpsc::UnboundedReceiver<SeatIo>,
    ) -> Self {
        Self {
            streams,
            app,
            key,
            arrivals,
            seats: BTreeMap::new(),
            mixer: Mixer::default(),
            has_audio: false,
            has_ringing: false,
            recorder: None,
            announced_index: None,
        }
    }

    /// Runs until the room has no seat.
    pub(super) async fn run(mut self, schedule: Schedule) {
        locked(&self.app.stream_counters).rooms += 1;

        let (lists, to_load) = mpsc::channel(LOADS_MAX);
        let (sender, mut loaded) = mpsc::channel(1);
        spawn(load_prompts(
            self.streams.clone(),
            self.app.clone(),
            to_load,
            sender,
        ));

        let mut rebalancing = pin!(rebalance(self.streams.clone(), self.key.clone()));
        let mut ticks = schedule.ticks();
        let mut next_slot = 0;
        loop {
            tokio::select! {
                () = ticks.next() => {}
                never = &mut rebalancing => match never {},
            }

            let effects = self.apply_changes();
            if self.seats.is_empty() && self.arrivals.is_closed() {
                break;
            }

            self.queue_prompts(effects, &lists);
            if let Ok(prompt) = loaded.try_recv()
                && !self.mixer.play_to(prompt.audience, &prompt.content)
            {
                self.report_overflow(prompt.call);
            }

            let slot = ticks.now() / FRAME_MS;
            self.receive();
            // After a stall, the most recent of the missed frames are sent at once.
            let first_slot = next_slot.max(slot.saturating_sub(BURST_MAX - 1));
            for due in first_slot..=slot {
                self.mix_and_send(due);
            }
            next_slot = slot + 1;
        }

        locked(&self.app.stream_counters).rooms -= 1;
    }

    /// Applies the changes of the room since the last tick. Returns its effects, whose prompts are
    /// not queued yet.
    fn apply_changes(&mut self) -> RoomEffects {
        let RoomChanges { effects, roster } = self.take_changes();

        if let Some(roster) = roster {
            self.set_roster(&roster);
        }
        if effects.signals {
            self.seats.values_mut().for_each(SeatIo::signal_call);
        }
        self.play_tones(&effects);

        effects
    }

    /// Takes the new seats and the room's changes. If the room has no seat left, it also
    /// unregisters this task. One hold of the lock covers both, so no seat is sent to a task that
    /// ends.
    fn take_changes(&mut self) -> RoomChanges {
        // The seats' last use is computed as `now - unused_for`. The clock is read first, so that a
        // stall between the two readings cannot make that use look more recent than it was.
        let now = self.streams.rooms.now();
        let unused_for = self.seats.values().map(SeatIo::unused_for).min();

        let mut table = locked(&self.streams.rooms.table);
        while let Ok(seat) = self.arrivals.try_recv() {
            self.seats.insert(seat.token(), seat);
        }

        // A room that has been removed from the table is treated as an empty one, which closes the
        // remaining seats and ends the task.
        let mut empty_room = Room::default();
        let room = table.rooms.get(&self.key).unwrap_or(&mut empty_room);
        if let Some(unused_for) = unused_for {
            room.on_use(now.saturating_sub(unused_for));
        }

        let effects = std::mem::take(&mut room.effects);
        let is_empty = room.seats.is_empty();
        let roster = (effects.has_changed || is_empty).then(|| Roster::of(room));
        if is_empty {
            // This drops the sender of `arrivals`, which lets `run` return.
            table.tasks.remove(&self.key);
        }

        RoomChanges { effects, roster }
    }

    /// Plays the tones that announce an entry or an exit.
    fn play_tones(&mut self, effects: &RoomEffects) {
        let public = effects.tone.map(|is_entry| (is_entry, RoomAudience::Room));
        for &(is_entry, audience) in public.iter().chain(&effects.private_tones) {
            let [low, high] = TONE_HZ;
            let order = if is_entry { [low, high] } else { [high, low] };
            let samples = order.map(|hz| tone(hz, RATE / 10)).concat();
            self.mixer.play_tone_to(mixer_audience(audience), &samples);
        }
    }

    /// Passes the room's new prompts to the task that loads them.
    fn queue_prompts(&mut self, effects: RoomEffects, lists: &mpsc::Sender<Queued<Vec<String>>>) {
        let public = effects
            .prompts
            .into_iter()
            .map(|(call, prompts)| (call, prompts, RoomAudience::Room));
        for (call, content, audience) in public.chain(effects.private_prompts) {
            self.has_audio = true;
            let list = Queued {
                call,
                audience: mixer_audience(audience),
                content,
            };
            if lists.try_send(list).is_err() {
                self.report_overflow(call);
            }
        }
    }

    fn report_overflow(&self, call: CallId) {
        self.app
            .prompt_failed(call, "a room", &"too many prompts are waiting in the room");
    }

    /// Updates the mix of each seat, closes the seats that have left, and starts or stops the
    /// recorder.
    fn set_roster(&mut self, roster: &Roster) {
        let streams = &*self.streams;
        let mixer = &mut self.mixer;
        self.has_audio |= roster.is_mixed;
        self.has_ringing = roster.has_ringing();

        self.seats.retain(|token, seat| {
            let mix = roster.seats.get(token);
            match mix {
                Some(mix) => seat.set_mix(streams, mixer, mix),
                None => seat.close(streams, mixer),
            }
            mix.is_some()
        });

        if let Some(id) = roster.waiting_recording
            && self.announced_index.replace(id.index) != Some(id.index)
        {
            RoomRecorder::announce(streams, &self.app, id);
        }

        let running = self.recorder.take();
        self.recorder = roster.recording.map(|id| {
            running
                .filter(|recorder| recorder.index() == id.index)
                .unwrap_or_else(|| RoomRecorder::start(streams, &self.app, id))
        });
        if let Some(recorder) = &mut self.recorder {
            recorder.is_paused = !roster.is_recording;
        }
    }

    /// Reads each seat's packets into the mixer, and passes on its digits.
    fn receive(&mut self) {
        for (token, seat) in &mut self.seats {
            if let Err(release) = seat.on_tick(&mut self.mixer) {
                self.streams.host.release(&self.streams, *token, release);
            }
        }

        for (token, seat) in &self.seats {
            let digits = seat.take_digits();
            if digits.is_empty() {
                continue;
            }

            let receivers = self
                .streams
                .rooms
                .with_rooms(|rooms, _| Some(rooms.room_of(*token)?.digit_receivers(*token)));
            for receiver in receivers.unwrap_or_default() {
                for digit in digits.chars() {
                    self.mixer.send_digit(receiver, digit);
                }
            }
        }
    }

    /// Mixes one frame, and sends it to the seats and the recorder.
    fn mix_and_send(&mut self, slot: u64) {
        let seats = &self.seats;
        let has_audio = self.has_audio || self.has_ringing;
        let frame = self.mixer.mix(slot, |id, to, packet| {
            let socket = match seats.get(&id) {
                Some(seat) => seat.leg_socket(has_audio),
                None => seats.get(&bot_channel_id(id)).map(SeatIo::bot_socket),
            };
            if let Some(socket) = socket {
                // The call detects a failed engine itself.
                let _ = socket.send_to(packet, to);
            }
        });

        if let Some(recorder) = &mut self.recorder {
            recorder.push(&frame);
        }
    }
}
