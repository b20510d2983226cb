//! A party is a leg as the application sees it. It keeps one name through all targets and forks
//! that are tried for it, until its end has been delivered.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::{Index, IndexMut, Range};

use callring_app::{LegId, Method, RequestId};
use serde::{Deserialize, Serialize};

use super::dialing::{Dialing, Fork, PartyRedial};
use super::events::{AppEvent, LegCdr, PromptFailure, StoredEvent, truncate};
use super::inbox::{Inbox, InboxEntry};
use super::negotiation::Negotiation;
use super::party_stream::{Membership, Slot, Stream};
use super::settings::Settings;
use super::speech_input::{Progress, Question, SpeechInput, SpeechListener};
use crate::b2bua::dialog_id::DialogLocation;
use crate::common::{Body, Fields, Ms, is_default};
use crate::dialler::internal::InternalTarget;
use crate::dialler::rights::{ChosenBy, Target};
use crate::media::codecs::Codecs;
use crate::media::commands::{LineId, MediaProfile};
use crate::media::conference::Ringing;
use crate::media::ivr::{DigitCollector, Playback};
use crate::media::speech::SpeechOptions;

/// How many leg names are remembered after the legs have ended.
const NAMES_MAX: usize = 64;
/// The end cause of a dialled leg that was never answered.
pub(super) const FAILED: &str = "failed";

/// Issues numbers that are unique within the call and never 0.
#[derive(Clone, Default, Serialize, Deserialize)]
pub(super) struct Counter(u32);

impl Counter {
    pub(super) fn next(&mut self) -> u32 {
        self.0 = self.0.wrapping_add(1).max(1);
        self.0
    }
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum PartyStage {
    /// An incoming leg that is not answered yet.
    #[default]
    Ringing,
    /// An outgoing leg that is not answered yet.
    Dialing,
    Up,
    Gone,
}

/// The stage and the bridge of each party, which are what events show of them.
pub(super) type Outline = Vec<(PartyStage, Option<usize>)>;

pub(super) type UnsentRequest = (Method, Fields, Body);

/// A `request` or `transfer` command whose outcome has not been reported.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct PendingRequest {
    pub(super) mark: u32,
    pub(super) is_transfer: bool,
    /// When the outcome is reported as `unknown`.
    pub(super) until: Ms,
    pub(super) unsent: Option<UnsentRequest>,
    /// A copy that is kept until the leg has sent it, because requests queued in the core are not
    /// replicated.
    pub(super) handed: Option<UnsentRequest>,
}

/// The party and REFER for which another party is dialled.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(super) struct Referrer {
    pub(super) party: u32,
    pub(super) cseq: u32,
}

/// A REFER whose Replaces is being looked up.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct PendingReferral {
    pub(super) id: RequestId,
    pub(super) mark: u32,
    pub(super) until: Ms,
}

/// A named leg of a webhook application's call.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct Party {
    /// Unique within the call, unlike the name, which may be reused.
    pub(super) number: u32,
    pub(super) stage: PartyStage,
    /// `None` while the party is being dialled, and after it has ended.
    pub(super) leg: Option<LegId>,
    pub(super) line: LineId,
    pub(super) profile: MediaProfile,
    /// The party that it is joined to, or will be joined to once it answers.
    pub(super) partner: Option<u32>,
    /// Whether a 180 was sent to it or received from it.
    pub(super) has_rung: bool,
    /// Whether it is hung up when the current prompt ends.
    pub(super) is_leaving: bool,
    /// Whether the `hold` prompt plays whenever nothing else does.
    pub(super) is_held: bool,
    pub(super) dialing: Option<Dialing>,
    pub(super) sdp: Negotiation,
    pub(super) playing: Option<Playback>,
    pub(super) collecting: Option<DigitCollector>,
    /// Its DTMF digits stay hidden until this time, after a secret `collect` has ended.
    pub(super) hidden_until: Option<Ms>,
    pub(super) referrer: Option<Referrer>,
    pub(super) pending: Vec<PendingRequest>,
    pub(super) cdr: LegCdr,
    #[serde(skip)]
    pub(super) ext: PartyExtension,
}

/// The fields of a [`Party`] that are stored after the original layout of the call's state.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct PartyExtension {
    /// The parties whose end does not hang this one up, although they are joined.
    #[serde(skip_serializing_if = "is_default")]
    pub(super) survives: BTreeSet<u32>,
    /// Whether its prompt plays to the end, even if a party that is dialled for it answers.
    #[serde(skip_serializing_if = "is_default")]
    pub(super) is_announcing: bool,
    /// When to warn that a callee is still waiting for that prompt.
    #[serde(skip_serializing_if = "is_default")]
    pub(super) wait_warning_at: Option<Ms>,
    /// A failure that the application has not been sent yet.
    #[serde(skip_serializing_if = "is_default")]
    pub(super) prompt_failure: Option<PromptFailure>,
    /// The display name in the From header field of its INVITEs.
    #[serde(skip_serializing_if = "is_default")]
    pub(super) from_name: Option<String>,
    /// Whether its early media is passed to the unanswered caller, or to its room.
    #[serde(skip_serializing_if = "is_default")]
    pub(super) early_media: bool,
    /// The SDP that the unanswered caller has received in a 183.
    #[serde(skip_serializing_if = "is_default")]
    pub(super) early_answer: Option<String>,
    /// Set if it is redialled when its server is lost.
    #[serde(skip_serializing_if = "is_default")]
    pub(super) redial: Option<PartyRedial>,
    /// The stream to its bot or its room, or a listen-only stream without a name.
    #[serde(skip_serializing_if = "is_default")]
    pub(super) stream: Option<Stream>,
    /// The stream of a bot that has followed it into its room.
    #[serde(skip_serializing_if = "is_default")]
    pub(super) room_bot: Option<Stream>,
    /// Its listen-only streams with a name, oldest first.
    #[serde(skip_serializing_if = "is_default")]
    pub(super) listeners: Vec<Stream>,
    /// Set if its `collect` takes speech.
    #[serde(skip_serializing_if = "is_default")]
    pub(super) speech: Option<Box<SpeechInput>>,
    #[serde(skip_serializing_if = "is_default")]
    pub(super) speech_listener: Option<Box<SpeechListener>>,
    /// Its latest prompts, if the application has a recogniser.
    #[serde(skip_serializing_if = "is_default")]
    pub(super) question: Option<Question>,
    /// When it starts to get silence, unless it gets other audio before.
    #[serde(skip_serializing_if = "is_default")]
    pub(super) silence_at: Option<Ms>,
    /// The dialog that it is dialled to replace, in an attended transfer.
    #[serde(skip_serializing_if = "is_default")]
    pub(super) replaces: Option<DialogLocation>,
    /// The call that is dialled as its first target, in an attended transfer.
    #[serde(skip_serializing_if = "is_default")]
    pub(super) internal_target: Option<InternalTarget>,
    /// The codecs that its UA had when it was first bridged without an engine.
    #[serde(skip_serializing_if = "is_default")]
    pub(super) codecs: Option<Codecs>,
    /// The URIs of the party that has transferred a call to it, and of that REFER's target.
    #[serde(skip_serializing_if = "is_default")]
    pub(super) referral_uris: Option<[String; 2]>,
    /// Its REFER that waits for the lookup of a dialog.
    #[serde(skip_serializing_if = "is_default")]
    pub(super) referral: Option<PendingReferral>,
    /// Whether its answer has made a bridge that the event in flight does not show.
    #[serde(skip_serializing_if = "is_default")]
    pub(super) is_answer_unseen: bool,
    /// The number of its playback, while the prompt that is due is slow to load.
    #[serde(skip_serializing_if = "is_default")]
    pub(super) loading: Option<u32>,
    /// The hold music that a prompt replaces. It plays until the prompt starts, and resumes after.
    #[serde(skip_serializing_if = "is_default")]
    pub(super) music: Option<Playback>,
    /// Until when its endpoint may still be playing the end of the last prompt.
    #[serde(skip_serializing_if = "is_default")]
    pub(super) audible_until: Option<Ms>,
    /// Whether a TwiML application has dialled it through the dial plan.
    #[serde(skip_serializing_if = "is_default")]
    pub(super) is_dialled_by_number: bool,
}

impl Party {
    pub(super) fn name(&self) -> &str {
        &self.cdr.leg
    }

    pub(super) fn is_present(&self) -> bool {
        self.stage != PartyStage::Gone
    }

    pub(super) fn is_ringing(&self) -> bool {
        self.stage == PartyStage::Ringing
    }

    pub(super) fn is_up(&self) -> bool {
        self.stage == PartyStage::Up
    }

    /// Returns whether its media is established, so that a prompt would be audible.
    pub(super) fn is_media_ready(&self) -> bool {
        self.is_up() && self.sdp.is_stable()
    }

    /// Returns whether a prompt that the application requested is playing.
    pub(super) fn is_prompted(&self) -> bool {
        self.playing.as_ref().is_some_and(Playback::is_prompt)
    }

    pub(super) fn is_loading(&self) -> bool {
        let mut playing = self.playing.iter();
        playing.any(|one| Some(one.number) == self.ext.loading)
    }

    /// Returns whether a playback needs its line. A bridge continues while the first prompt loads,
    /// unless the bridge has to wait for that prompt.
    pub(super) fn is_line_occupied(&self) -> bool {
        let must_wait = self.ext.is_announcing || self.is_leaving || self.ext.music.is_some();
        let mut playing = self.playing.iter();
        playing.any(|one| !self.is_loading() || !one.is_prompt() || one.has_started() || must_wait)
    }

    /// Returns the playback that is to be audible: the music while the first prompt loads.
    pub(super) fn audible_playback(&self) -> Option<&Playback> {
        let playing = self.playing.as_ref()?;
        match self.is_loading() {
            true => (self.ext.music.as_ref())
                .filter(|music| !playing.has_started() && !music.has_started()),
            false => Some(playing),
        }
    }

    pub(super) fn is_secret(&self) -> bool {
        self.collecting.iter().any(|one| one.is_secret)
    }

    /// Returns whether its digits are kept from all but the application.
    pub(super) fn hides_digits(&self) -> bool {
        self.is_secret() || self.hidden_until.is_some()
    }

    /// Returns the speech input of its `collect`, unless a digit has come first.
    pub(super) fn speech(&self) -> Option<&SpeechInput> {
        let has_no_digit = self.collecting.as_ref()?.digits.is_empty();
        self.ext.speech.as_deref().filter(|_| has_no_digit)
    }

    /// Returns whether its speech counts now.
    pub(super) fn is_listening(&self) -> bool {
        !self.sdp.holds
            && self
                .speech()
                .is_some_and(|input| input.may_barge_in || !self.is_prompted())
    }

    /// Returns whether it has a `collect` that takes this digit.
    pub(super) fn collects(&self, digit: char) -> bool {
        self.collecting.as_ref().is_some_and(|collector| {
            self.speech().is_none_or(|input| {
                input.takes_digits && !(input.has_utterance() && collector.end.contains(digit))
            })
        })
    }

    /// Removes the speech input of its `collect`. The listener waits for the next.
    pub(super) fn end_speech(&mut self, now: Ms) -> Option<Box<SpeechInput>> {
        if let Some(listener) = &mut self.ext.speech_listener {
            listener.set_idle(now);
        }
        self.ext.speech.take()
    }

    /// Closes its listener. A `collect` gets another, which discards the utterance in progress.
    pub(super) fn renew_listener(&mut self, numbers: &mut Counter) {
        let input = self
            .ext
            .speech
            .as_mut()
            .filter(|input| !input.is_finished());
        if let Some((input, mut listener)) = input.zip(self.ext.speech_listener.take()) {
            (listener.stream.number, listener.stream.began) = (numbers.next(), None);
            (input.options.is_renewed, input.progress) = (true, Progress::Settling);
            self.ext.speech_listener = Some(listener);
        }
    }

    /// Returns the options for the host of the stream in this slot, if that recognises speech.
    pub(super) fn speech_options(&self, slot: Slot) -> Option<SpeechOptions> {
        let current = || self.ext.speech.as_ref().map(|input| input.options.clone());
        (slot == Slot::Speech).then(|| SpeechOptions {
            is_prompted: self.is_prompted(),
            ..current().unwrap_or_default()
        })
    }

    /// Ends the listener of its `collect`, which then waits only for its prompt and for digits.
    pub(super) fn continue_without_speech(&mut self, reason: &str) {
        self.ext.speech_listener = None;
        let Some((input, collector)) = self.ext.speech.as_mut().zip(self.collecting.as_mut())
        else {
            return;
        };
        input.progress = Progress::Unavailable(truncate(reason).to_owned());
        if !input.takes_digits {
            collector.first = 0;
            collector.stop_timer();
        }
    }

    /// Returns the slot and the ID of each stream that hosts must have for it, in the order in
    /// which they are connected.
    pub(super) fn slots(&self) -> impl Iterator<Item = (Slot, LineId)> {
        let listeners = (0..self.ext.listeners.len()).map(Slot::Listener);
        let slots = [Slot::RoomBot, Slot::Main, Slot::Ringing, Slot::Speech].into_iter();
        slots.chain(listeners).filter_map(|slot| {
            let stream = self.stream(slot)?;
            let id = match slot {
                Slot::Speech if !self.is_present() => return None,
                Slot::Ringing if self.stage != PartyStage::Dialing => return None,
                Slot::Ringing if stream.began.is_some() => return None,
                Slot::Ringing => stream.room.as_ref()?.ringing?.id,
                _ => stream.id.or(self.is_up().then_some(self.line))?,
            };
            Some((slot, id))
        })
    }

    pub(super) fn stream(&self, slot: Slot) -> Option<&Stream> {
        match slot {
            Slot::Main | Slot::Ringing => self.ext.stream.as_ref(),
            Slot::RoomBot => self.ext.room_bot.as_ref(),
            Slot::Listener(index) => self.ext.listeners.get(index),
            Slot::Speech => Some(&self.ext.speech_listener.as_ref()?.stream),
        }
    }

    pub(super) fn stream_mut(&mut self, slot: Slot) -> Option<&mut Stream> {
        match slot {
            Slot::Main | Slot::Ringing => self.ext.stream.as_mut(),
            Slot::RoomBot => self.ext.room_bot.as_mut(),
            Slot::Listener(index) => self.ext.listeners.get_mut(index),
            Slot::Speech => Some(&mut self.ext.speech_listener.as_mut()?.stream),
        }
    }

    /// Returns what its room gets while it is being dialled.
    pub(super) fn ringing(&self) -> Ringing {
        match self.ext.early_media {
            true if self.has_early_media() => Ringing::EarlyMedia,
            true if self.has_rung => Ringing::Ringback,
            _ => Ringing::Silent,
        }
    }

    pub(super) fn two_way_stream(&self) -> Option<&Stream> {
        self.ext.stream.as_ref().filter(|one| one.is_two_way())
    }

    /// Returns the name of its conference room.
    pub(super) fn room(&self) -> Option<&String> {
        Some(&self.membership()?.participant.room)
    }

    /// Returns whether a step has asked its room for a seat.
    pub(super) fn has_entered_room(&self) -> bool {
        let mut streams = self.ext.stream.iter();
        streams.any(|stream| stream.room.is_some() && stream.began.is_some())
    }

    /// Returns the number of its oldest change of a room that the host has yet to confirm.
    pub(super) fn first_room_change(&self) -> Option<u32> {
        Some(self.membership()?.participant.changes.first()?.0)
    }

    pub(super) fn membership(&self) -> Option<&Membership> {
        self.ext.stream.as_ref()?.room.as_deref()
    }

    pub(super) fn membership_mut(&mut self) -> Option<&mut Membership> {
        self.ext.stream.as_mut()?.room.as_deref_mut()
    }

    /// Returns one of its targets, with the party that has chosen it.
    pub(super) fn target<'a>(&'a self, uri: &'a str, settings: &'a Settings) -> Target<'a> {
        let dial_to = &settings.dial_to;
        let chosen_by = match (&self.ext.internal_target, &self.ext.replaces) {
            (Some(_), _) => ChosenBy::OtherCall,
            (None, Some(DialogLocation { routes, .. })) => ChosenBy::Dialog { routes },
            (None, None) if self.referrer.is_some() => ChosenBy::Transferor { dial_to },
            (None, None) => ChosenBy::Application { dial_to },
        };
        Target::new(uri, chosen_by)
    }

    pub(super) fn forks(&self) -> impl Iterator<Item = &Fork> {
        self.dialing.iter().flat_map(|dialing| &dialing.forks)
    }

    /// Returns whether a dialled party has sent early media (RFC 3960).
    pub(super) fn has_early_media(&self) -> bool {
        self.forks().any(|fork| fork.line == self.line)
    }

    pub(super) fn event(&self, event: &AppEvent<'_>) -> StoredEvent {
        event.to_stored(Some((self.number, self.name())))
    }

    /// Like [`Party::event`], for the events that end a prompt or what a prompt led into. They
    /// report a prompt that has failed.
    pub(super) fn closing_event(&mut self, event: &AppEvent<'_>) -> StoredEvent {
        let failure = self.ext.prompt_failure.take();
        self.event(event).with_prompt_failure(failure)
    }

    /// Queues an event about this party for the application.
    pub(super) fn report(&self, inbox: &mut Inbox, event: &AppEvent<'_>) {
        inbox.push(InboxEntry::Event(self.event(event)));
    }

    pub(super) fn deadlines(&self) -> impl Iterator<Item = Ms> {
        let own = [
            self.dialing.as_ref().and_then(Dialing::deadline),
            self.ext.redial.as_ref().and_then(|one| one.wait),
            self.sdp.pause,
            self.hidden_until,
            self.ext.wait_warning_at,
            self.ext.silence_at,
            self.ext
                .speech_listener
                .as_ref()
                .and_then(|listener| listener.idle_until),
            self.ext.referral.map(|one| one.until),
            self.playing.as_ref().and_then(|one| one.until),
            self.ext.music.as_ref().and_then(|one| one.until),
            self.ext.audible_until.filter(|_| self.is_leaving),
            self.collecting.as_ref().and_then(|one| one.until),
        ];
        let pending = self.pending.iter().map(|one| one.until);
        own.into_iter().flatten().chain(pending)
    }
}

/// The parties of a call. An index is valid until the next [`Parties::remove`].
#[derive(Clone, Default, Serialize, Deserialize)]
pub(super) struct Parties {
    /// Oldest first. A party is removed only when its end is delivered.
    all: Vec<Party>,
    names: VecDeque<String>,
}

impl Index<usize> for Parties {
    type Output = Party;

    fn index(&self, at: usize) -> &Party {
        &self.all[at]
    }
}

impl IndexMut<usize> for Parties {
    fn index_mut(&mut self, at: usize) -> &mut Party {
        &mut self.all[at]
    }
}

impl Parties {
    pub(super) fn indexes(&self) -> Range<usize> {
        0..self.all.len()
    }

    pub(super) fn iter(&self) -> std::slice::Iter<'_, Party> {
        self.all.iter()
    }

    pub(super) fn iter_mut(&mut self) -> std::slice::IterMut<'_, Party> {
        self.all.iter_mut()
    }

    /// Adds a party and returns its index.
    pub(super) fn add(&mut self, party: Party) -> usize {
        self.names.retain(|name| name != party.name());
        self.names.push_back(party.name().to_owned());
        if self.names.len() > NAMES_MAX {
            // Keep the first name, which an application is most likely to use.
            self.names.remove(1);
        }
        self.all.push(party);
        self.all.len() - 1
    }

    /// Removes a party whose end has reached the front of the queue, and returns its last event.
    pub(super) fn remove(&mut self, number: u32) -> Option<StoredEvent> {
        let party = self.all.remove(self.numbered(number)?);
        let (status, cause) = (party.cdr.status, party.cdr.cause.as_str());
        let digits = party.collecting.as_ref().map_or("", |one| &one.digits);
        let event = party.event(&match cause {
            FAILED => AppEvent::Failed { status },
            _ => AppEvent::Left { cause, digits },
        });
        for other in &mut self.all {
            other.ext.survives.remove(&number);
        }
        Some(event.with_prompt_failure(party.ext.prompt_failure))
    }

    /// Returns the stage of each party that has not ended, by name.
    pub(super) fn stages(&self) -> BTreeMap<&str, PartyStage> {
        let present = self.iter().filter(|one| one.is_present());
        present.map(|one| (one.name(), one.stage)).collect()
    }

    /// Returns the party that this one is bridged to, or will be when a prompt has ended.
    pub(super) fn bridged_to(&self, at: usize) -> Option<usize> {
        let is_mutual = |other: &usize| self[*other].partner == Some(self[at].number);
        let is_dialled = |at: usize| self[at].stage == PartyStage::Dialing;
        let partner = self.partner_of(at).filter(is_mutual);
        partner.filter(|other| !is_dialled(at) && !is_dialled(*other))
    }

    /// Returns the name of each bridged party, with that of its partner.
    pub(super) fn bridged(&self) -> BTreeMap<&str, &str> {
        let pair = |at| Some((self[at].name(), self[self.bridged_to(at)?].name()));
        self.indexes().filter_map(pair).collect()
    }

    pub(super) fn outline(&self) -> Outline {
        let describe = |at: usize| (self[at].stage, self.bridged_to(at));
        self.indexes().map(describe).collect()
    }

    /// Notes that the application is sent the current legs.
    pub(super) fn on_legs_sent(&mut self) {
        for party in &mut self.all {
            party.ext.is_answer_unseen = false;
        }
    }

    /// Returns whether the party is joined to another, is dialled for one or has one dialled for
    /// it.
    pub(super) fn is_bound(&self, at: usize) -> bool {
        self[at].partner.is_some() || !self.bound_to(at).is_empty()
    }

    pub(super) fn has_had(&self, name: &str) -> bool {
        self.named(name).is_some() || self.names.iter().any(|one| one == name)
    }

    pub(super) fn named(&self, name: &str) -> Option<usize> {
        self.iter().rposition(|one| one.name() == name)
    }

    pub(super) fn numbered(&self, number: u32) -> Option<usize> {
        self.iter().position(|one| one.number == number)
    }

    pub(super) fn on_leg(&self, leg: LegId) -> Option<usize> {
        self.iter().position(|one| one.leg == Some(leg))
    }

    pub(super) fn on_line(&self, line: LineId) -> Option<usize> {
        self.iter().position(|one| one.line == line)
    }

    pub(super) fn partner_of(&self, at: usize) -> Option<usize> {
        self.numbered(self[at].partner?)
    }

    /// Returns the parties that are joined to this one or dialled for it.
    pub(super) fn bound_to(&self, at: usize) -> Vec<usize> {
        let is_bound = |one: &usize| self[*one].partner == Some(self[at].number);
        self.indexes().filter(is_bound).collect()
    }

    /// Sets which of two parties stay when the other ends: those that `keep` names.
    pub(super) fn set_kept(&mut self, [one, other]: [usize; 2], keep: &[String]) {
        for (at, partner) in [(one, self[other].number), (other, self[one].number)] {
            let party = &mut self[at];
            match keep.iter().any(|name| name == party.name()) {
                true => party.ext.survives.insert(partner),
                false => party.ext.survives.remove(&partner),
            };
        }
    }

    /// Separates a party from its partner.
    pub(super) fn unjoin(&mut self, at: usize) {
        let (own, partner) = (Some(self[at].number), self.partner_of(at));
        self[at].partner = None;
        if let Some(partner) = partner.filter(|one| self[*one].partner == own) {
            self[partner].partner = None;
            self[at].sdp.mark_stale();
            self[partner].sdp.mark_stale();
        }
    }

    /// Finds a fork, and returns it with its party's index.
    pub(super) fn find_fork(&self, matches: impl Fn(&&Fork) -> bool) -> Option<(usize, Fork)> {
        let find = |at| Some((at, self[at].forks().find(&matches)?.clone()));
        self.indexes().find_map(find)
    }
}
