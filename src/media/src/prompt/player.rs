//! Plays a prompt on a media engine.
//!
//! The audio is sent inside `play media` commands, so a long prompt is cut into [`Segment`]s of one
//! datagram each. The task that starts the prompt sends the first. A background task, called a
//! *feed*, sends each of the others when the engine is about to need it.
//!
//! Each start or stop of a prompt gives the endpoint's tag a new *label* on the engine, and a feed
//! ends when it finds another label there. A member that has lost the call while it was cut off or
//! paused therefore stops when the new owner plays or stops a prompt. The check needs only the
//! engine, so the last surviving member can still continue its prompts.

use std::sync::Arc;
use std::time::Duration;

use callring_proto::base::ids::CallId;
use callring_proto::base::time::millis;
use callring_runtime::node::Node;
use callring_runtime::util::{locked, spawn};
use serde_json::{Value, json};
use tokio::sync::watch;
use tokio::time::{Instant, sleep, sleep_until, timeout};

use super::AudioFile;
use super::segment::{BOUNDARY_PAUSE_MS, FRAME, FRAME_MS, Segment, SegmentSize};
use crate::engine::health::{CallRole, role_for};
use crate::engine::segment_path::SendOutcome;
use crate::engine::{Engine, EngineSession, MediaError, segment_path};

/// The time for which the first segment is retransmitted. It is below the 15 s limit of the task
/// that starts the prompt.
const START_TIMEOUT: Duration = Duration::from_secs(10);
/// A feed checks the label this long, plus a round trip, before a segment is due.
const CHECK_LEAD: Duration = Duration::from_millis(100);
/// A check that takes longer, or is older, is repeated.
const CHECK_VALIDITY: Duration = Duration::from_secs(1);
/// The interval of checks while the engine is down or the endpoint has the call on hold.
const CHECK_INTERVAL: Duration = Duration::from_millis(250);
/// The most delay that a late feed recovers at one boundary between segments. Recovering a whole
/// frame would cut off a packet.
const CATCH_UP: Duration = Duration::from_millis(5);

/// Stops the prompt of a tag. The engine returns an error if nothing has played there.
pub(crate) async fn stop(session: &mut EngineSession<'_>, tag: &str) -> Result<(), MediaError> {
    session.engine.feeds.end(session.key, tag).await;

    let fields = json!({"from-tag": tag, "set-label": "stopped"});
    session.request("stop media", fields).await.map(drop)
}

/// Plays silence to a tag for about `duration`, outside any step. The command fits into one IP
/// packet, and is not retransmitted.
pub(crate) async fn play_silence(
    engine: &Engine,
    key: CallId,
    tag: &str,
    duration: Duration,
) -> Result<(), MediaError> {
    const CLIP_MS: u32 = 100;

    let clip = Segment::cut(&AudioFile::silence(CLIP_MS), 0, SegmentSize::UNFRAGMENTED);
    let command = json!({
        "command": "play media", "call-id": format!("{}{key}", engine.call_id_prefix),
        "from-tag": tag, "repeat-times": millis(duration).div_ceil(CLIP_MS),
    });
    let cookie = engine.ng.new_cookie();
    segment_path::send(engine, &cookie, &command, &clip.file)
        .await
        .map(drop)
}

/// How a prompt that has started continues.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Playback {
    /// The engine has the audio up to its end.
    Complete,
    /// A feed sends further segments, which a member that takes the call over must continue.
    Segmented,
}

/// What a feed does after it has waited for its next segment.
#[derive(PartialEq, Eq)]
enum FeedAction {
    Send,
    /// The prompt is over, or has been stopped or replaced.
    End,
}

/// Plays one prompt to one tag.
pub(crate) struct Player {
    engine: Arc<Engine>,
    key: CallId,
    tag: String,
    /// The label that this prompt gives the tag.
    label: String,
    /// The cookie and the fields of the next `play media`.
    cookie: String,
    command: Value,
    /// If set, the feed ends when this node no longer owns the call.
    node: Option<Node>,
    /// Gets the error that ends a feed.
    report: Box<dyn Fn(&MediaError) + Send + Sync>,
}

/// The progress of a feed.
struct Schedule {
    audio: AudioFile,
    /// When the prompt ends.
    end: Instant,
    /// The first frame of the next segment.
    next_frame: u32,
    /// When the engine needs that segment.
    due: Instant,
}

impl Schedule {
    /// Returns the schedule of a prompt whose frame `next_frame` is due at `due`.
    fn new(audio: AudioFile, next_frame: u32, due: Instant) -> Self {
        let remaining_ms = audio.duration_ms().saturating_sub(next_frame * FRAME_MS);
        let end = due + Duration::from_millis(remaining_ms.into());
        Self {
            audio,
            end,
            next_frame,
            due,
        }
    }

    /// Catches up if the next segment is late. The engine has then continued with the audio that
    /// the previous segment has beyond its boundary, so that much is skipped. Returns false if
    /// nothing is left of the prompt.
    fn skip_to(&mut self, now: Instant) -> bool {
        let pause = Duration::from_millis(BOUNDARY_PAUSE_MS.into());
        let frames = (now.duration_since(self.due + pause).as_millis() as u32).div_ceil(FRAME_MS);
        self.next_frame += frames;
        self.due += FRAME * frames;

        self.next_frame * FRAME_MS < self.audio.duration_ms()
    }

    /// Advances to the `boundary` of a segment that has `started`.
    fn advance(&mut self, started: Instant, boundary: u32) {
        let remaining_ms = self.audio.duration_ms() - boundary * FRAME_MS;
        let on_time = self.end - Duration::from_millis(remaining_ms.into());

        // A feed that is late returns to its schedule gradually, by `CATCH_UP` at each boundary.
        self.due = on_time.max(started + FRAME * (boundary - self.next_frame) - CATCH_UP);
        self.next_frame = boundary;
    }
}

impl Player {
    /// Prepares the session's next command. `engine` is the session's, and `report` gets the error
    /// that ends a feed.
    pub(crate) fn new(
        engine: Arc<Engine>,
        session: &mut EngineSession<'_>,
        tag: String,
        report: impl Fn(&MediaError) + Send + Sync + 'static,
    ) -> Self {
        let label = format!("{:x}", session.unique_number());
        let fields = json!({"from-tag": tag, "set-label": label});
        let (cookie, command) = session.prepare("play media", fields);

        Self {
            engine,
            key: session.key,
            tag,
            label,
            cookie,
            command,
            node: None,
            report: Box::new(report),
        }
    }

    /// Also ends the feed when `node` no longer owns the call, even if the new owner has not
    /// replaced the label.
    pub(crate) fn while_owned_by(self, node: Option<Node>) -> Self {
        Self { node, ..self }
    }

    /// Starts `audio` at `offset_ms`, which is before its end.
    pub(crate) async fn start(
        mut self,
        audio: AudioFile,
        offset_ms: u32,
    ) -> Result<Playback, MediaError> {
        self.engine.feeds.end(self.key, &self.tag).await;

        let first = offset_ms / FRAME_MS;
        let deadline = Instant::now() + START_TIMEOUT;
        while Instant::now() < deadline {
            let segment = Segment::cut(&audio, first, SegmentSize::for_engine(&self.engine));
            let SendOutcome::Started(started) = self.send(&segment).await? else {
                continue;
            };
            let Some(boundary) = segment.boundary else {
                return Ok(Playback::Complete);
            };

            let mut schedule = Schedule::new(audio, first, started);
            schedule.advance(started, boundary);
            self.spawn_feed(async { Ok(schedule) });
            return Ok(Playback::Segmented);
        }

        let reason =
            "the media engine does not respond to `play media`; allow IP fragments to `ng`";
        Err(MediaError::Refused(reason.into()))
    }

    /// Starts `audio`, and repeats it for at least `duration_ms`.
    pub(crate) async fn start_loop(
        mut self,
        mut audio: AudioFile,
        duration_ms: u32,
    ) -> Result<(), MediaError> {
        // The engine repeats the current segment, also if this member fails.
        let repeats = duration_ms.div_ceil(audio.duration_ms().clamp(100, 5_000));
        self.command["repeat-times"] = repeats.into();

        let copies = duration_ms.div_ceil(audio.duration_ms());
        if copies > 1 && !SegmentSize::for_engine(&self.engine).holds(&audio, 0) {
            audio.bytes = audio.bytes.repeat(copies as usize).into();
        }
        self.start(audio, 0).await.map(drop)
    }

    /// Continues an earlier owner's prompt, which ends at `end`, once it is loaded.
    pub(crate) async fn resume(
        self,
        load: impl Future<Output = Result<AudioFile, String>> + Send + 'static,
        end: Instant,
    ) {
        self.engine.feeds.end(self.key, &self.tag).await;

        self.spawn_feed(async move {
            let audio = load.await.map_err(MediaError::Refused)?;
            let now = Instant::now();
            let remaining_ms = end.duration_since(now).as_millis() as u32;
            let played_ms = audio.duration_ms().saturating_sub(remaining_ms);
            Ok(Schedule::new(audio, played_ms.div_ceil(FRAME_MS), now))
        });
    }

    /// Sends a segment once. After a timeout the cookie stays the same, so that the engine does not
    /// play it twice.
    async fn send(&mut self, segment: &Segment) -> Result<SendOutcome, MediaError> {
        let outcome =
            segment_path::send(&self.engine, &self.cookie, &self.command, &segment.file).await?;

        if let SendOutcome::Started(_) = outcome
            && let Some(fields) = self.command.as_object_mut()
        {
            // Only the first segment sets the label. A later one could overwrite the label of a new
            // owner.
            fields.remove("set-label");
            self.cookie = self.engine.ng.new_cookie();
        }
        Ok(outcome)
    }

    /// Returns whether the engine has confirmed a segment, and has thus set this prompt's label.
    fn has_set_label(&self) -> bool {
        self.command.get("set-label").is_none()
    }

    /// Registers a feed for the tag, and runs it in the background once `schedule` is ready.
    fn spawn_feed(
        mut self,
        schedule: impl Future<Output = Result<Schedule, MediaError>> + Send + 'static,
    ) {
        let id = (self.key, self.tag.clone());
        let (feed, ended) = watch::channel(());
        locked(&self.engine.feeds.0).insert(id.clone(), feed);

        spawn(async move {
            match self.feed(schedule, ended).await {
                // The call has ended, or restarts the prompt on another engine.
                Ok(()) | Err(MediaError::Lost) => {}
                Err(error) => (self.report)(&error),
            }

            // The entry may by now belong to a later feed, whose channel is still open.
            let mut feeds = locked(&self.engine.feeds.0);
            if feeds.get(&id).is_some_and(watch::Sender::is_closed) {
                feeds.remove(&id);
            }
        });
    }

    /// Sends the remaining segments as they become due, until the prompt ends or is replaced.
    async fn feed(
        &mut self,
        schedule: impl Future<Output = Result<Schedule, MediaError>>,
        mut ended: watch::Receiver<()>,
    ) -> Result<(), MediaError> {
        let mut schedule = tokio::select! {
            _ = ended.changed() => return Ok(()),
            schedule = schedule => schedule?,
        };

        loop {
            let action = tokio::select! {
                biased;
                _ = ended.changed() => FeedAction::End,
                action = self.await_due(&schedule) => action?,
            };
            if action == FeedAction::End || !schedule.skip_to(Instant::now()) {
                return Ok(());
            }

            let segment = Segment::cut(
                &schedule.audio,
                schedule.next_frame,
                SegmentSize::for_engine(&self.engine),
            );
            match self.send(&segment).await {
                Ok(SendOutcome::Started(started)) => match segment.boundary {
                    Some(boundary) => schedule.advance(started, boundary),
                    // That was the last segment.
                    None => return Ok(()),
                },
                // The next iteration tries again.
                Ok(SendOutcome::TimedOut) => {}
                // The command may have failed because of a hold, a hang-up or a stall of the engine
                // since the last check. It is an error only if the tag is still ready.
                Err(error) => match self.query_tag_state().await? {
                    TagState::Ready => return Err(error),
                    TagState::Unavailable | TagState::Replaced => {
                        self.cookie = self.engine.ng.new_cookie();
                    }
                },
            }
        }
    }

    /// Waits until the next segment is due and can be played, or until the feed must end.
    async fn await_due(&self, schedule: &Schedule) -> Result<FeedAction, MediaError> {
        sleep_until(schedule.due - CHECK_LEAD - self.engine.ng.min_round_trip()).await;

        while Instant::now() < schedule.end {
            let checked_at = Instant::now();
            match self.query_tag_state().await? {
                TagState::Replaced => break,
                TagState::Unavailable => sleep(CHECK_INTERVAL).await,
                TagState::Ready => {
                    sleep_until(schedule.due).await;
                    if checked_at.elapsed() < CHECK_VALIDITY {
                        return Ok(FeedAction::Send);
                    }
                }
            }
        }
        Ok(FeedAction::End)
    }

    /// Queries whether this player may still send to its tag.
    async fn query_tag_state(&self) -> Result<TagState, MediaError> {
        if let Some(node) = &self.node
            && let Ok(CallRole::Replica | CallRole::Absent) =
                timeout(CHECK_LEAD / 2, role_for(node, self.key)).await
        {
            return Ok(TagState::Replaced);
        }

        let query = json!({"command": "query", "from-tag": self.tag});
        let query = self.engine.request_uncached(self.key, query);
        let response = match timeout(CHECK_VALIDITY, query).await {
            Ok(response) if self.engine.is_up() => response?,
            _ => return Ok(TagState::Unavailable),
        };

        let tag = &response["tags"][&self.tag];
        if tag.is_null() || (self.has_set_label() && tag["label"] != self.label) {
            return Ok(TagState::Replaced);
        }

        Ok(if sends_audio(tag) {
            TagState::Ready
        } else {
            TagState::Unavailable
        })
    }
}

/// Returns whether the engine sends audio to a tag, given that tag's entry in a `query` response.
fn sends_audio(tag: &Value) -> bool {
    let has_send_flag = |media: &Value| {
        let flags = media["flags"].as_array();
        flags.is_some_and(|flags| flags.iter().any(|flag| flag == "send"))
    };
    let mut medias = tag["medias"].as_array().into_iter().flatten();
    medias.any(|media| media["type"] == "audio" && has_send_flag(media))
}

/// Whether a feed may send to its tag.
enum TagState {
    Ready,
    /// The engine does not respond, or the endpoint has the call on hold.
    Unavailable,
    /// The tag is gone, or has another prompt or owner.
    Replaced,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn delay_is_recovered_without_skipping_audio() {
        let start = Instant::now();
        let mut schedule = Schedule::new(AudioFile::silence(100_000), 0, start);
        schedule.advance(start + FRAME * 2, 240);

        for boundary in (480..=4_800).step_by(240) {
            let now = schedule.due + Duration::from_millis(1);
            assert!(schedule.skip_to(now));
            assert_eq!(schedule.next_frame, boundary - 240);
            schedule.advance(now, boundary);
            assert!(schedule.due > now + FRAME * 239);
        }
        assert_eq!(schedule.due, start + FRAME * 4_800);
    }

    #[test]
    fn late_segment_omits_what_the_overlap_has_played() {
        let due = Instant::now();
        let mut schedule = Schedule::new(AudioFile::silence(10_000), 240, due);

        assert!(schedule.skip_to(due + Duration::from_millis(1_060)));
        assert_eq!(schedule.next_frame, 290);
        assert!(!schedule.skip_to(due + Duration::from_secs(6)));
    }
}
