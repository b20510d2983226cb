//! The parties of a webhook application's call, and their lookup.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::{Index, IndexMut};

use callring_app::{LegId, Method, RequestId};
use serde::{Deserialize, Serialize};

use super::dialing::{Dialing, Fork, PartyRedial};
use super::events::{AppEvent, LegCdr, PartyNumber, PromptFailure, StoredEvent, truncate};
use super::inbox::{Inbox, InboxEntry};
use super::negotiation::Negotiation;
use super::party_stream::{Membership, Slot, Stream};
use super::queue_ticket::{DialWait, QueueAttempt, QueueEntry};
use super::settings::{Settings, TargetAuthor};
use super::speech_input::{Progress, RepeatablePrompts, SpeechInput, SpeechListener};
use crate::common::{Body, Fields, Ms};
use crate::media::codecs::Codecs;
use crate::media::commands::{LineId, MediaProfile, SILENCE};
use crate::media::conference::Ringing;
use crate::media::ivr::{DigitCollector, Playback};
use crate::media::speech::SpeechOptions;
use crate::routing::dialler::internal::InternalTarget;
use crate::routing::dialler::rights::{ChosenBy, Target};
use crate::routing::dialog_id::DialogLocation;

/// How many leg names are remembered after the legs have ended.
const NAMES_MAX: usize = 64;
/// A `left` event that has waited this long behind other events states its delay.
const LATE_MS: Ms = 500;
/// The end cause of a dialled leg that was never answered.
pub(super) const FAILED: &str = "failed";
/// The end cause of a leg whose endpoint or server has vanished.
pub(super) const LOST: &str = "lost";

/// Issues numbers that are unique within the call and never 0.
#[derive(Clone, Default, Serialize, Deserialize)]
pub(crate) struct Counter(u32);

impl Counter {
    pub(super) fn next(&mut self) -> u32 {
        self.0 = self.0.wrapping_add(1).max(1);
        self.0
    }
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum PartyStage {
    /// An incoming leg that is not answered yet.
    #[default]
    Ringing,
    /// An outgoing leg that is not answered yet.
    Dialing,
    /// The leg is answered.
    Up,
    /// The leg has ended, and that event is not delivered yet.
    Gone,
}

/// What events show of one party.
#[derive(PartialEq, Eq)]
pub(super) struct PartyOutline {
    stage: PartyStage,
    /// The party that it is bridged to.
    bridged_to: Option<PartyId>,
}

/// The method, header fields and body of an in-dialog request.
pub(super) type UnsentRequest = (Method, Fields, Body);

/// A `request` or `transfer` command whose outcome has not been reported.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct PendingRequest {
    /// Identifies the request in its response.
    pub(super) mark: u32,
    pub(super) is_transfer: bool,
    /// When the outcome is reported as `unknown`.
    pub(super) until: Ms,
    /// The request, until it is handed to the leg.
    pub(super) unsent: Option<UnsentRequest>,
    /// A copy that is kept until the leg has sent it, because requests queued in the core are not
    /// replicated.
    pub(super) unconfirmed_copy: Option<UnsentRequest>,
}

/// The party and REFER for which another party is dialled.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) struct Referrer {
    pub(super) party: PartyNumber,
    pub(super) cseq: u32,
}

/// A REFER whose Replaces is being looked up.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct PendingReferral {
    pub(super) id: RequestId,
    pub(super) mark: u32,
    pub(super) until: Ms,
}

/// The URIs of a transfer, for the CDR.
#[derive(Clone, Debug, Default)]
pub(crate) struct ReferralUris {
    /// The party that has sent the REFER.
    pub(crate) by: String,
    /// The target of the REFER.
    pub(crate) to: String,
}

/// A leg as the application sees it. It keeps one name through all targets and forks that are tried
/// for it, until its end has been delivered. To *join* two parties is to bridge them, and each is
/// then the other's *partner*.
///
/// A party is identified in three ways. The application uses its name, which may be reused. Stored
/// references use its number, which is unique within the call. Functions take its [`PartyId`].
#[derive(Clone, Debug, Default)]
pub(crate) struct Party {
    // Identity and stage
    /// Unique within the call, unlike the name, which may be reused.
    pub(crate) number: PartyNumber,
    pub(crate) stage: PartyStage,
    /// `None` while the party is being dialled, and after it has ended.
    pub(crate) leg: Option<LegId>,
    /// Its entry in the CDR, which also has its name.
    pub(crate) cdr: LegCdr,

    // Bridging
    /// The party that it is joined to, or will be joined to once it answers.
    pub(crate) partner: Option<PartyNumber>,
    /// The partners that this party outlives, as `keep` has requested. The end of any other partner
    /// hangs it up.
    pub(crate) outlived_partners: BTreeSet<PartyNumber>,
    /// Whether it has answered and been bridged while an event was being delivered. The
    /// application's response to that event is then written without knowledge of the bridge.
    pub(crate) has_unreported_bridge: bool,
    /// Whether it is hung up when the current prompt ends.
    pub(crate) is_hangup_pending: bool,
    /// Whether the `hold` prompt plays whenever nothing else does.
    pub(crate) is_held: bool,

    // Dialling
    /// Set while it is being dialled.
    pub(crate) dialing: Option<Dialing>,
    /// Whether a 180 was sent to it or received from it.
    pub(crate) has_rung: bool,
    /// The display name in the From header field of its INVITEs.
    pub(crate) from_name: Option<String>,
    /// Whether its early media is passed to the unanswered caller, or to its room.
    pub(crate) passes_early_media: bool,
    /// Set if it is redialled when its server is lost.
    pub(crate) redial: Option<PartyRedial>,
    /// Whether a TwiML application has dialled it through the dial plan.
    pub(crate) is_dialled_by_number: bool,
    pub(crate) target_author: TargetAuthor,

    // Media negotiation
    /// Its connection to the media engine.
    pub(crate) line: LineId,
    pub(crate) profile: MediaProfile,
    pub(crate) sdp: Negotiation,
    /// The SDP that the unanswered caller has received in a 183.
    pub(crate) early_answer: Option<String>,
    /// The codecs that its UA had when it was first bridged without an engine.
    pub(crate) codecs: Option<Codecs>,

    // Prompts
    /// Its prompts, or the audio that fills its silence.
    pub(crate) playing: Option<Playback>,
    /// The number of its playback, while the prompt that is due is slow to load.
    pub(crate) loading_playback: Option<u32>,
    /// The hold music that a prompt replaces. The music plays until the prompt starts, and resumes
    /// after the prompt.
    pub(crate) replaced_music: Option<Playback>,
    /// Whether its prompt plays to the end, even if a party that is dialled for it answers.
    pub(crate) prompt_delays_join: bool,
    /// When to warn that a callee is still waiting for that prompt.
    pub(crate) wait_warning_at: Option<Ms>,
    /// A prompt's failure that has not been reported to the application yet.
    pub(crate) prompt_failure: Option<PromptFailure>,
    /// Until when its endpoint may still be playing the end of the last prompt.
    pub(crate) audible_until: Option<Ms>,
    /// When the engine starts to play silence to it, to keep RTP flowing. Other audio cancels that.
    pub(crate) silence_at: Option<Ms>,

    // Digits and speech
    /// Set while a `collect` runs.
    pub(crate) collecting: Option<DigitCollector>,
    /// Its DTMF digits stay hidden until this time, after a secret `collect` has ended.
    pub(crate) digits_hidden_until: Option<Ms>,
    /// Set if its `collect` takes speech.
    pub(crate) speech_input: Option<Box<SpeechInput>>,
    /// The listen-only stream whose host recognises its speech.
    pub(crate) speech_listener: Option<Box<SpeechListener>>,
    /// Its latest prompts, if the application has a recogniser.
    pub(crate) last_prompts: Option<RepeatablePrompts>,

    /// The digits of its partner's INFO requests that the engine has yet to send to it.
    pub(crate) converted_digits: String,
    /// Until when its endpoint may repeat the end of a digit that it has sent without a bridge.
    pub(crate) digit_repeats_until: Option<Ms>,
    /// Whether the engine hides its digits only for that reason, so that it is still recorded.
    pub(crate) is_hidden_audibly: bool,

    // Streams
    /// The stream to its bot or its room, or a listen-only stream without a name.
    pub(crate) main_stream: Option<Stream>,
    /// The stream of a bot that has followed it into its room.
    pub(crate) room_bot: Option<Stream>,
    /// Its listen-only streams with a name, oldest first.
    pub(crate) listeners: Vec<Stream>,
    /// The listen-only stream whose host detects a machine, until that has a result.
    pub(crate) detector: Option<Box<Stream>>,

    // Queues
    /// Its place in a queue.
    pub(crate) queue: Option<Box<QueueEntry>>,
    /// Set if a queue has dialled it, until its conversation ends. The application sees it only
    /// once it has answered, so it is superseded until then.
    pub(crate) queue_attempt: Option<QueueAttempt>,
    /// Set if its dialling waits, or has waited, for a caller or for a trunk.
    pub(crate) dial_wait: Option<Box<DialWait>>,

    // Requests and transfers
    /// Its `request` and `transfer` commands whose outcome has not been reported.
    pub(crate) requests: Vec<PendingRequest>,
    /// Its REFER that waits for the lookup of a dialog.
    pub(crate) pending_referral: Option<PendingReferral>,
    /// Set while it is dialled as the target of a REFER.
    pub(crate) referrer: Option<Referrer>,
    /// What the CDR records of that REFER.
    pub(crate) referral_uris: Option<ReferralUris>,
    /// The dialog that it is dialled to replace, in an attended transfer.
    pub(crate) replaces: Option<DialogLocation>,
    /// The target that is another call: the consultation of an attended transfer, or an
    /// application.
    pub(crate) internal_target: Option<InternalTarget>,
    /// Whether another party has its name and its place, because of a transfer. The application
    /// then gets no events for it, and cannot address it.
    pub(crate) is_superseded: bool,
    /// Whether it is being dialled to take the name and the place of its referrer.
    pub(crate) is_successor: bool,
}

impl Party {
    pub(super) fn name(&self) -> &str {
        &self.cdr.leg
    }

    /// Returns whether its leg has not ended.
    pub(super) fn is_live(&self) -> bool {
        self.stage != PartyStage::Gone
    }

    /// Returns whether it is an incoming leg that is not answered yet.
    pub(super) fn is_unanswered_caller(&self) -> bool {
        self.stage == PartyStage::Ringing
    }

    /// Returns whether it is an outgoing leg that is not answered yet.
    pub(super) fn is_dialing(&self) -> bool {
        self.stage == PartyStage::Dialing
    }

    pub(super) fn is_up(&self) -> bool {
        self.stage == PartyStage::Up
    }

    /// Returns whether its media is established, so that a prompt would be audible.
    pub(super) fn is_media_ready(&self) -> bool {
        self.is_up() && self.sdp.is_stable()
    }

    /// Returns whether a prompt that the application requested is playing.
    pub(super) fn has_prompt(&self) -> bool {
        self.playing.as_ref().is_some_and(Playback::is_prompt)
    }

    /// Returns whether its playback waits for a prompt that is slow to load.
    pub(super) fn is_loading(&self) -> bool {
        self.playing
            .as_ref()
            .is_some_and(|playback| Some(playback.number) == self.loading_playback)
    }

    /// Stops a prompt that the application requested, without an event. Other audio continues.
    pub(super) fn stop_prompt(&mut self) {
        self.playing.take_if(|playback| playback.is_prompt());
    }

    /// Returns whether a playback needs the party's line, which then cannot be bridged. A playback
    /// whose first prompt is still loading does not need the line yet, unless a join or a hang-up
    /// waits for the prompt, or hold music plays meanwhile.
    pub(super) fn is_line_occupied(&self) -> bool {
        let Some(playback) = &self.playing else {
            return false;
        };

        let is_first_prompt_loading =
            self.is_loading() && playback.is_prompt() && !playback.has_started();
        let bridge_must_wait =
            self.prompt_delays_join || self.is_hangup_pending || self.replaced_music.is_some();
        !is_first_prompt_loading || bridge_must_wait
    }

    /// Returns whether its playback ends its bridge to `partner`. Silence does not do so while the
    /// partner has put the call on hold, because it gives way to any music that the partner sends.
    pub(super) fn leaves_bridge_to(&self, partner: &Self) -> bool {
        let is_silence = |playing: &Playback| !playing.is_prompt() && playing.name() == SILENCE;
        let may_get_music =
            partner.sdp.has_put_on_hold && self.playing.as_ref().is_some_and(is_silence);
        self.is_line_occupied() && !may_get_music
    }

    /// Returns the playback for the engine to play. That is `playing`, unless its prompt is still
    /// loading. It is then the replaced hold music if neither has started, and otherwise `None`.
    pub(super) fn audible_playback(&self) -> Option<&Playback> {
        let playing = self.playing.as_ref()?;
        if !self.is_loading() {
            return Some(playing);
        }

        self.replaced_music
            .as_ref()
            .filter(|music| !playing.has_started() && !music.has_started())
    }

    /// Returns whether it has a `collect` of secret digits.
    pub(super) fn collects_secret(&self) -> bool {
        self.collecting
            .as_ref()
            .is_some_and(|collector| collector.is_secret)
    }

    /// Returns whether its digits are kept from all but the application.
    pub(super) fn hides_digits(&self) -> bool {
        self.collects_secret() || self.digits_hidden_until.is_some()
    }

    /// Returns whether the engine must keep its digits from a line that it is bridged to.
    pub(super) fn blocks_digits(&self) -> bool {
        self.hides_digits() || (self.digit_repeats_until.is_some() && self.partner.is_some())
    }

    /// Returns the other call, if that is the target which is being dialled.
    pub(super) fn current_internal_target(&self) -> Option<&InternalTarget> {
        let current = &self.dialing.as_ref()?.target;
        self.internal_target
            .as_ref()
            .filter(|internal| internal.uri == *current)
    }

    /// Returns the speech input of its `collect`, unless a digit has come first.
    pub(super) fn active_speech_input(&self) -> Option<&SpeechInput> {
        if !self.collecting.as_ref()?.digits.is_empty() {
            return None;
        }
        self.speech_input.as_deref()
    }

    /// Returns whether a `collect` takes its speech at this moment. During a prompt, that requires
    /// barge-in.
    pub(super) fn is_listening(&self) -> bool {
        !self.sdp.has_put_on_hold
            && self
                .active_speech_input()
                .is_some_and(|input| input.may_barge_in || !self.has_prompt())
    }

    /// Returns whether it has a `collect` that takes this digit.
    pub(super) fn collects(&self, digit: char) -> bool {
        let Some(collector) = &self.collecting else {
            return false;
        };
        let Some(input) = self.active_speech_input() else {
            return true;
        };

        let ends_utterance = input.has_utterance() && collector.end_digits.contains(digit);
        input.takes_digits && !ends_utterance
    }

    /// Removes the speech input of its `collect`. The recogniser's stream stays open for the next
    /// `collect`.
    pub(super) fn end_speech(&mut self, now: Ms) -> Option<Box<SpeechInput>> {
        if let Some(listener) = &mut self.speech_listener {
            listener.set_idle(now);
        }
        self.speech_input.take()
    }

    /// Replaces its detector, because some of its audio is lost.
    pub(super) fn renew_detector(&mut self, numbers: &mut Counter) {
        if let Some(stream) = &mut self.detector
            && stream.began.is_some()
            && let Some(options) = &mut stream.detection
        {
            stream.number = numbers.next();
            options.is_renewed = true;
        }
    }

    /// Closes the stream that recognises its speech. If a `collect` still waits for speech, a new
    /// stream is opened, which discards the utterance in progress.
    pub(super) fn renew_listener(&mut self, numbers: &mut Counter) {
        let Some(mut listener) = self.speech_listener.take() else {
            return;
        };

        if let Some(input) = &mut self.speech_input
            && !input.is_finished()
        {
            listener.stream.number = numbers.next();
            listener.stream.began = None;
            input.options.is_renewed = true;
            input.progress = Progress::Settling;
            self.speech_listener = Some(listener);
        }
    }

    /// Returns the options for the host of the stream in this slot, if that recognises speech.
    pub(super) fn speech_options(&self, slot: Slot) -> Option<SpeechOptions> {
        if slot != Slot::Speech {
            return None;
        }

        let current = self
            .speech_input
            .as_ref()
            .map(|input| input.options.clone());
        Some(SpeechOptions {
            is_prompted: self.has_prompt(),
            ..current.unwrap_or_default()
        })
    }

    /// Ends the listener of its `collect`, which then waits only for its prompt and for digits.
    pub(super) fn continue_without_speech(&mut self, reason: &str) {
        self.speech_listener = None;
        let (Some(input), Some(collector)) = (&mut self.speech_input, &mut self.collecting) else {
            return;
        };

        input.progress = Progress::Unavailable(truncate(reason).to_owned());
        if !input.takes_digits {
            collector.first_digit_timeout = 0;
            collector.stop_timer();
        }
    }

    /// Returns the streams that must be open for this party, in the order in which they are
    /// connected. Each is given by its [`Slot`], and by the ID that it has in media requests.
    pub(super) fn slots(&self) -> impl Iterator<Item = (Slot, LineId)> {
        let listeners = (0..self.listeners.len()).map(Slot::Listener);
        let slots = [
            Slot::RoomBot,
            Slot::Main,
            Slot::Ringing,
            Slot::Speech,
            Slot::Detector,
        ];

        slots.into_iter().chain(listeners).filter_map(|slot| {
            let stream = self.stream(slot)?;
            let id = match slot {
                Slot::Speech if !self.is_live() => return None,
                Slot::Ringing if !self.is_dialing() => return None,
                Slot::Ringing if stream.began.is_some() => return None,
                Slot::Ringing => stream.room.as_ref()?.ringing?.id,
                _ if self.is_up() => stream.id.unwrap_or(self.line),
                _ => stream.id?,
            };
            Some((slot, id))
        })
    }

    pub(super) fn stream(&self, slot: Slot) -> Option<&Stream> {
        match slot {
            Slot::Main | Slot::Ringing => self.main_stream.as_ref(),
            Slot::RoomBot => self.room_bot.as_ref(),
            Slot::Listener(position) => self.listeners.get(position),
            Slot::Speech => Some(&self.speech_listener.as_ref()?.stream),
            Slot::Detector => self.detector.as_deref(),
        }
    }

    pub(super) fn stream_mut(&mut self, slot: Slot) -> Option<&mut Stream> {
        match slot {
            Slot::Main | Slot::Ringing => self.main_stream.as_mut(),
            Slot::RoomBot => self.room_bot.as_mut(),
            Slot::Listener(position) => self.listeners.get_mut(position),
            Slot::Speech => Some(&mut self.speech_listener.as_mut()?.stream),
            Slot::Detector => self.detector.as_deref_mut(),
        }
    }

    /// Returns the audio that its conference room gets from it while it is being dialled.
    pub(super) fn audio_while_dialled(&self) -> Ringing {
        if !self.passes_early_media {
            Ringing::Silent
        } else if self.has_early_media() {
            Ringing::EarlyMedia
        } else if self.has_rung {
            Ringing::Ringback
        } else {
            Ringing::Silent
        }
    }

    /// Returns its stream to a bot or a room.
    pub(super) fn two_way_stream(&self) -> Option<&Stream> {
        self.main_stream
            .as_ref()
            .filter(|stream| stream.is_two_way())
    }

    /// Returns the name of its conference room.
    pub(super) fn room(&self) -> Option<&String> {
        Some(&self.membership()?.participant.room)
    }

    /// Returns whether a media request has asked the room's host to admit it as a participant.
    pub(super) fn has_entered_room(&self) -> bool {
        self.main_stream
            .as_ref()
            .is_some_and(|stream| stream.room.is_some() && stream.began.is_some())
    }

    /// Returns the number of its oldest change of a room that the host has yet to confirm.
    pub(super) fn first_room_change(&self) -> Option<u32> {
        let (number, _) = self.membership()?.participant.changes.first()?;
        Some(*number)
    }

    pub(super) fn membership(&self) -> Option<&Membership> {
        self.main_stream.as_ref()?.room.as_deref()
    }

    pub(super) fn membership_mut(&mut self) -> Option<&mut Membership> {
        self.main_stream.as_mut()?.room.as_deref_mut()
    }

    /// Returns `uri` as a target for this party, together with its origin, such as the application
    /// or a REFER. The origin determines which URIs may be dialled.
    pub(super) fn target<'a>(&'a self, uri: &'a str, settings: &'a Settings) -> Target<'a> {
        let dial_to = &settings.dial_to;
        let chosen_by = match (&self.internal_target, &self.replaces) {
            (Some(internal), _) if internal.uri == uri => ChosenBy::OtherCall,
            (_, Some(DialogLocation { routes, .. })) => ChosenBy::Dialog { routes },
            _ if self.referrer.is_none() => return settings.target(uri, self.target_author),
            // Without `dial_to`, only the transferor's own route can have supplied the target.
            _ if dial_to.is_empty() => ChosenBy::Route,
            _ => ChosenBy::Transferor { dial_to },
        };
        Target::new(uri, chosen_by)
    }

    pub(super) fn forks(&self) -> impl Iterator<Item = &Fork> {
        self.dialing.iter().flat_map(|dialing| &dialing.forks)
    }

    /// Returns whether a dialled party has sent early media (RFC 3960). That shows in its line,
    /// because a party adopts the line of the outgoing INVITE whose provisional response had SDP.
    pub(super) fn has_early_media(&self) -> bool {
        self.forks().any(|fork| fork.line == self.line)
    }

    /// Serialises an event of this party.
    pub(super) fn event(&self, event: &AppEvent<'_>) -> StoredEvent {
        event.to_stored_for(self.number, self.name())
    }

    /// Like [`Party::event`], and moves an unreported prompt failure into the event. It is for the
    /// events that end a prompt, or the `collect` or recording that followed the prompt.
    pub(super) fn event_with_failure(&mut self, event: &AppEvent<'_>) -> StoredEvent {
        let failure = self.prompt_failure.take();
        self.event(event).with_prompt_failure(failure)
    }

    /// Queues an event about this party for the application.
    pub(super) fn queue_event(&self, inbox: &mut Inbox, event: &AppEvent<'_>) {
        if !self.is_superseded {
            inbox.push(InboxEntry::Event(self.event(event)));
        }
    }

    pub(super) fn deadlines(&self) -> impl Iterator<Item = Ms> {
        let own = [
            self.dialing.as_ref().and_then(Dialing::deadline),
            self.redial.as_ref().and_then(|redial| redial.wait),
            self.sdp.not_before,
            self.digits_hidden_until,
            self.digit_repeats_until,
            self.wait_warning_at,
            self.silence_at,
            self.queue.as_ref().and_then(|entry| entry.deadline()),
            self.dial_wait.as_ref().and_then(|wait| wait.until),
            self.speech_listener
                .as_ref()
                .and_then(|listener| listener.idle_until),
            self.pending_referral.map(|referral| referral.until),
            self.playing.as_ref().and_then(|playback| playback.ends_at),
            self.replaced_music.as_ref().and_then(|music| music.ends_at),
            if self.is_hangup_pending {
                self.audible_until
            } else {
                None
            },
            self.collecting
                .as_ref()
                .and_then(|collector| collector.deadline),
        ];
        let requests = self.requests.iter().map(|request| request.until);

        own.into_iter().flatten().chain(requests)
    }
}

/// A party's position in [`Parties`]. It is valid until the next [`Parties::remove`], so it is
/// never stored.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct PartyId(usize);

impl PartyId {
    /// The oldest party, which is the caller when an incoming call begins.
    pub(crate) const FIRST: Self = Self(0);
}

/// The parties of a call.
#[derive(Clone, Default)]
pub(crate) struct Parties {
    /// Oldest first. A party is removed only when its end is delivered.
    all: Vec<Party>,
    /// The names that the call has used, oldest first.
    names: VecDeque<String>,
}

impl Index<PartyId> for Parties {
    type Output = Party;

    fn index(&self, party_id: PartyId) -> &Party {
        &self.all[party_id.0]
    }
}

impl IndexMut<PartyId> for Parties {
    fn index_mut(&mut self, party_id: PartyId) -> &mut Party {
        &mut self.all[party_id.0]
    }
}

impl Parties {
    /// Rebuilds the parties of a decoded state.
    pub(crate) fn from_parts(all: Vec<Party>, names: VecDeque<String>) -> Self {
        Self { all, names }
    }

    pub(crate) fn used_names(&self) -> &VecDeque<String> {
        &self.names
    }

    pub(super) fn ids(&self) -> impl DoubleEndedIterator<Item = PartyId> + Clone + use<> {
        (0..self.all.len()).map(PartyId)
    }

    pub(super) fn is_empty(&self) -> bool {
        self.all.is_empty()
    }

    pub(super) fn with_ids(&self) -> impl Iterator<Item = (PartyId, &Party)> {
        self.ids().zip(&self.all)
    }

    /// Returns the oldest party that matches.
    pub(super) fn find(&self, matches: impl FnMut(&Party) -> bool) -> Option<PartyId> {
        self.iter().position(matches).map(PartyId)
    }

    pub(crate) fn iter(&self) -> std::slice::Iter<'_, Party> {
        self.all.iter()
    }

    pub(super) fn iter_mut(&mut self) -> std::slice::IterMut<'_, Party> {
        self.all.iter_mut()
    }

    /// Adds a party and returns its ID.
    pub(crate) fn add(&mut self, party: Party) -> PartyId {
        self.note_name(party.name());
        self.all.push(party);
        PartyId(self.all.len() - 1)
    }

    /// Shows the application a party that a queue has dialled, under this name.
    pub(super) fn reveal(&mut self, party_id: PartyId, name: String) {
        self.note_name(&name);
        self[party_id].cdr.leg = name;
        self[party_id].is_superseded = false;
    }

    fn note_name(&mut self, name: &str) {
        self.names.retain(|known| known != name);
        self.names.push_back(name.to_owned());
        if self.names.len() > NAMES_MAX {
            // Keep the first name, which an application is most likely to use.
            self.names.remove(1);
        }
    }

    /// Removes a party whose end has reached the front of the queue, and returns its last event.
    pub(super) fn remove(&mut self, number: PartyNumber, now: Ms) -> Option<StoredEvent> {
        let party = self.all.remove(self.by_number(number)?.0);

        let status = party.cdr.status;
        let cause = party.cdr.cause.as_str();
        let digits = party
            .collecting
            .as_ref()
            .map_or("", |collector| &collector.digits);
        let ago_ms = Some(now.saturating_sub(party.cdr.ended_ms)).filter(|ago| *ago >= LATE_MS);
        let event = party.event(&match cause {
            FAILED => AppEvent::Failed { status },
            _ => AppEvent::Left {
                cause,
                digits,
                ago_ms,
            },
        });

        for other in &mut self.all {
            other.outlived_partners.remove(&number);
        }

        (!party.is_superseded).then(|| event.with_prompt_failure(party.prompt_failure))
    }

    /// Returns the stage of each party that has not ended, by name.
    pub(super) fn stages(&self) -> BTreeMap<&str, PartyStage> {
        self.iter()
            .filter(|party| party.is_live() && !party.is_superseded)
            .map(|party| (party.name(), party.stage))
            .collect()
    }

    /// Returns the party that this one is bridged to, or will be when a prompt has ended.
    pub(super) fn bridged_to(&self, party_id: PartyId) -> Option<PartyId> {
        let partner = self.partner_of(party_id)?;

        let is_mutual = self[partner].partner == Some(self[party_id].number);
        let are_answered = !self[party_id].is_dialing() && !self[partner].is_dialing();
        (is_mutual && are_answered).then_some(partner)
    }

    /// Maps the name of each bridged party to the name of its partner.
    pub(super) fn bridged(&self) -> BTreeMap<&str, &str> {
        let pair = |party_id| {
            Some((
                self[party_id].name(),
                self[self.bridged_to(party_id)?].name(),
            ))
        };
        self.ids().filter_map(pair).collect()
    }

    pub(super) fn outline(&self) -> Vec<PartyOutline> {
        let describe = |party_id: PartyId| PartyOutline {
            stage: self[party_id].stage,
            bridged_to: self.bridged_to(party_id),
        };
        self.ids().map(describe).collect()
    }

    /// Notes that the application is sent the current legs.
    pub(super) fn on_legs_sent(&mut self) {
        for party in &mut self.all {
            party.has_unreported_bridge = false;
        }
    }

    /// Returns whether the party has a partner, or is another party's partner. That includes a
    /// party that is still being dialled, and the party that it is dialled for.
    pub(super) fn is_paired(&self, party_id: PartyId) -> bool {
        self[party_id].partner.is_some() || !self.paired_with(party_id).is_empty()
    }

    /// Returns the party's partner, or the caller for which a queue is dialling the party.
    pub(super) fn dialled_for(&self, party_id: PartyId) -> Option<PartyId> {
        match &self[party_id].queue_attempt {
            Some(attempt) if self[party_id].is_dialing() => self.by_number(attempt.caller),
            _ => self.partner_of(party_id),
        }
    }

    /// Returns whether the call has or has had a party with this name.
    pub(super) fn has_had(&self, name: &str) -> bool {
        self.by_name(name).is_some() || self.names.iter().any(|known| known == name)
    }

    /// Returns the latest party with this name.
    pub(super) fn by_name(&self, name: &str) -> Option<PartyId> {
        self.iter()
            .rposition(|party| party.name() == name && !party.is_superseded)
            .map(PartyId)
    }

    /// Returns the party with this number.
    pub(super) fn by_number(&self, number: PartyNumber) -> Option<PartyId> {
        self.find(|party| party.number == number)
    }

    /// Returns the party that has this SIP leg.
    pub(super) fn by_leg(&self, leg: LegId) -> Option<PartyId> {
        self.find(|party| party.leg == Some(leg))
    }

    /// Returns the party that has this media line.
    pub(super) fn by_line(&self, line: LineId) -> Option<PartyId> {
        self.find(|party| party.line == line)
    }

    /// Returns the party's partner.
    pub(super) fn partner_of(&self, party_id: PartyId) -> Option<PartyId> {
        self.by_number(self[party_id].partner?)
    }

    /// Returns the parties whose partner is this one: those that are joined to it,
    /// or are being dialled for it.
    pub(super) fn paired_with(&self, party_id: PartyId) -> Vec<PartyId> {
        let is_paired = |other: &PartyId| self[*other].partner == Some(self[party_id].number);
        self.ids().filter(is_paired).collect()
    }

    /// Sets which of two parties stay when the other ends: those that `keep` names.
    pub(super) fn set_kept(&mut self, first: PartyId, second: PartyId, keep: &[String]) {
        for (party_id, partner) in [(first, self[second].number), (second, self[first].number)] {
            let party = &mut self[party_id];
            if keep.iter().any(|name| name == party.name()) {
                party.outlived_partners.insert(partner);
            } else {
                party.outlived_partners.remove(&partner);
            }
        }
    }

    /// Separates a party from its partner.
    pub(super) fn unjoin(&mut self, party_id: PartyId) {
        let number = self[party_id].number;
        let partner = self.partner_of(party_id);
        self[party_id].partner = None;

        if let Some(partner) = partner
            && self[partner].partner == Some(number)
        {
            self[partner].partner = None;
            self[party_id].sdp.mark_stale();
            self[partner].sdp.mark_stale();
        }
    }

    /// Finds a fork (an outgoing INVITE without a final response), and returns it with its party's
    /// ID.
    pub(super) fn find_fork(&self, matches: impl Fn(&&Fork) -> bool) -> Option<(PartyId, Fork)> {
        let find = |party_id| Some((party_id, self[party_id].forks().find(&matches)?.clone()));
        self.ids().find_map(find)
    }
}
