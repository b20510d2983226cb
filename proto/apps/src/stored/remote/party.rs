//! The stored form of a call's parties.
//!
//! A [`Party`] and its [`Dialing`] are each stored in two places. The `Stored` types are part of
//! the state's positional layout, so the order and the types of their fields are frozen. The
//! `Extension` types are JSON objects whose keys are their field names. A new field goes into an
//! `Extension` type.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet, VecDeque};

use callring_app::{Callee, LegId};
use serde::{Deserialize, Serialize, Serializer};

use crate::common::{Ms, is_default};
use crate::media::codecs::Codecs;
use crate::media::commands::{LineId, MediaProfile};
use crate::media::ivr::{DigitCollector, Playback};
use crate::remote::dialing::{BindingLookup, Dialing, Fork, PartyRedial};
use crate::remote::events::{LegCdr, PromptFailure};
use crate::remote::negotiation::Negotiation;
use crate::remote::party::{
    Parties, Party, PartyStage, PendingReferral, PendingRequest, ReferralUris, Referrer,
};
use crate::remote::party_stream::Stream;
use crate::remote::queue_ticket::{DialWait, QueueAttempt, QueueEntry};
use crate::remote::settings::TargetAuthor;
use crate::remote::speech_input::{RepeatablePrompts, SpeechInput, SpeechListener};
use crate::routing::dialler::forking::Forking;
use crate::routing::dialler::internal::InternalTarget;
use crate::routing::dialog_id::DialogLocation;

/// [`Parties`] in the positional layout. The encoder uses a [`BorrowedList`] instead of the vector.
#[derive(Serialize, Deserialize)]
pub(super) struct StoredParties<'a, List = Vec<StoredParty<'a>>> {
    all: List,
    names: Cow<'a, VecDeque<String>>,
}

impl StoredParties<'_> {
    /// Combines each party with its extensions, which it removes from the maps by its number.
    pub(super) fn into_parties(
        self,
        party_extensions: &mut BTreeMap<u32, PartyExtension<'_>>,
        dialing_extensions: &mut BTreeMap<u32, DialingExtension<'_>>,
    ) -> Parties {
        let parties = self.all.into_iter().map(|stored| {
            let extension = party_extensions.remove(&stored.number).unwrap_or_default();
            let dialing_extension = dialing_extensions
                .remove(&stored.number)
                .unwrap_or_default();
            stored.into_party(extension, dialing_extension)
        });

        Parties::from_parts(parties.collect(), self.names.into_owned())
    }
}

/// Returns a view that serialises the parties in the positional layout.
pub(super) fn borrow_parties(parties: &Parties) -> impl Serialize {
    StoredParties {
        all: BorrowedList(parties),
        names: Cow::Borrowed(parties.used_names()),
    }
}

/// Serialises like a `Vec<StoredParty>`, without allocating one.
struct BorrowedList<'a>(&'a Parties);

impl Serialize for BorrowedList<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_seq(self.0.iter().map(StoredParty::of))
    }
}

/// The fields of a [`Party`] in the positional layout.
#[derive(Serialize, Deserialize)]
pub(super) struct StoredParty<'a> {
    number: u32,
    stage: PartyStage,
    leg: Option<LegId>,
    line: LineId,
    profile: MediaProfile,
    partner: Option<u32>,
    has_rung: bool,
    is_leaving: bool,
    is_held: bool,
    dialing: Option<StoredDialing<'a>>,
    sdp: Cow<'a, Negotiation>,
    playing: Cow<'a, Option<Playback>>,
    collecting: Cow<'a, Option<DigitCollector>>,
    hidden_until: Option<Ms>,
    referrer: Option<Referrer>,
    pending: Cow<'a, [PendingRequest]>,
    cdr: Cow<'a, LegCdr>,
}

impl<'a> StoredParty<'a> {
    fn of(party: &'a Party) -> Self {
        Self {
            number: party.number,
            stage: party.stage,
            leg: party.leg,
            line: party.line,
            profile: party.profile,
            partner: party.partner,
            has_rung: party.has_rung,
            is_leaving: party.is_hangup_pending,
            is_held: party.is_held,
            dialing: party.dialing.as_ref().map(StoredDialing::of),
            sdp: Cow::Borrowed(&party.sdp),
            playing: Cow::Borrowed(&party.playing),
            collecting: Cow::Borrowed(&party.collecting),
            hidden_until: party.digits_hidden_until,
            referrer: party.referrer,
            pending: Cow::Borrowed(&party.requests),
            cdr: Cow::Borrowed(&party.cdr),
        }
    }

    fn into_party(
        self,
        extension: PartyExtension<'_>,
        dialing_extension: DialingExtension<'_>,
    ) -> Party {
        Party {
            number: self.number,
            stage: self.stage,
            leg: self.leg,
            line: self.line,
            profile: self.profile,
            partner: self.partner,
            has_rung: self.has_rung,
            is_hangup_pending: self.is_leaving,
            is_held: self.is_held,
            dialing: self
                .dialing
                .map(|dialing| dialing.into_dialing(dialing_extension)),
            sdp: self.sdp.into_owned(),
            playing: self.playing.into_owned(),
            collecting: self.collecting.into_owned(),
            digits_hidden_until: self.hidden_until,
            referrer: self.referrer,
            requests: self.pending.into_owned(),
            cdr: self.cdr.into_owned(),
            outlived_partners: extension.survives.into_owned(),
            prompt_delays_join: extension.is_announcing,
            wait_warning_at: extension.wait_warning_at,
            prompt_failure: extension.prompt_failure.into_owned(),
            from_name: extension.from_name.into_owned(),
            passes_early_media: extension.early_media,
            early_answer: extension.early_answer.into_owned(),
            redial: extension.redial.into_owned(),
            main_stream: extension.stream.into_owned(),
            room_bot: extension.room_bot.into_owned(),
            listeners: extension.listeners.into_owned(),
            detector: extension.detector.into_owned(),
            speech_input: extension.speech.into_owned(),
            speech_listener: extension.speech_listener.into_owned(),
            last_prompts: extension.question.into_owned(),
            silence_at: extension.silence_at,
            replaces: extension.replaces.into_owned(),
            internal_target: extension.internal_target.into_owned(),
            codecs: extension.codecs.into_owned(),
            referral_uris: extension.referral_uris.map(|[by, to]| ReferralUris {
                by: by.into_owned(),
                to: to.into_owned(),
            }),
            pending_referral: extension.referral,
            has_unreported_bridge: extension.is_answer_unseen,
            loading_playback: extension.loading,
            replaced_music: extension.music.into_owned(),
            audible_until: extension.audible_until,
            is_dialled_by_number: extension.is_dialled_by_number,
            target_author: extension.target_author,
            converted_digits: extension.converted_digits.into_owned(),
            digit_repeats_until: extension.digit_repeats_until,
            is_hidden_audibly: extension.is_hidden_audibly,
            is_superseded: extension.is_superseded,
            is_successor: extension.is_successor,
            queue: extension.queue.into_owned(),
            queue_attempt: extension.queue_attempt.into_owned(),
            dial_wait: extension.dial_wait.into_owned(),
        }
    }
}

/// The fields of a [`Party`] that the positional layout lacks.
#[derive(Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct PartyExtension<'a> {
    #[serde(skip_serializing_if = "is_default")]
    survives: Cow<'a, BTreeSet<u32>>,
    #[serde(skip_serializing_if = "is_default")]
    is_announcing: bool,
    #[serde(skip_serializing_if = "is_default")]
    wait_warning_at: Option<Ms>,
    #[serde(skip_serializing_if = "is_default")]
    prompt_failure: Cow<'a, Option<PromptFailure>>,
    #[serde(skip_serializing_if = "is_default")]
    from_name: Cow<'a, Option<String>>,
    #[serde(skip_serializing_if = "is_default")]
    early_media: bool,
    #[serde(skip_serializing_if = "is_default")]
    early_answer: Cow<'a, Option<String>>,
    #[serde(skip_serializing_if = "is_default")]
    redial: Cow<'a, Option<PartyRedial>>,
    #[serde(skip_serializing_if = "is_default")]
    stream: Cow<'a, Option<Stream>>,
    #[serde(skip_serializing_if = "is_default")]
    room_bot: Cow<'a, Option<Stream>>,
    #[serde(skip_serializing_if = "is_default")]
    listeners: Cow<'a, [Stream]>,
    #[serde(skip_serializing_if = "is_default")]
    detector: Cow<'a, Option<Box<Stream>>>,
    #[serde(skip_serializing_if = "is_default")]
    speech: Cow<'a, Option<Box<SpeechInput>>>,
    #[serde(skip_serializing_if = "is_default")]
    speech_listener: Cow<'a, Option<Box<SpeechListener>>>,
    #[serde(skip_serializing_if = "is_default")]
    question: Cow<'a, Option<RepeatablePrompts>>,
    #[serde(skip_serializing_if = "is_default")]
    silence_at: Option<Ms>,
    #[serde(skip_serializing_if = "is_default")]
    replaces: Cow<'a, Option<DialogLocation>>,
    #[serde(skip_serializing_if = "is_default")]
    internal_target: Cow<'a, Option<InternalTarget>>,
    #[serde(skip_serializing_if = "is_default")]
    codecs: Cow<'a, Option<Codecs>>,
    #[serde(skip_serializing_if = "is_default")]
    referral_uris: Option<[Cow<'a, str>; 2]>,
    #[serde(skip_serializing_if = "is_default")]
    referral: Option<PendingReferral>,
    #[serde(skip_serializing_if = "is_default")]
    is_answer_unseen: bool,
    #[serde(skip_serializing_if = "is_default")]
    loading: Option<u32>,
    #[serde(skip_serializing_if = "is_default")]
    music: Cow<'a, Option<Playback>>,
    #[serde(skip_serializing_if = "is_default")]
    audible_until: Option<Ms>,
    #[serde(skip_serializing_if = "is_default")]
    is_dialled_by_number: bool,
    #[serde(skip_serializing_if = "is_default")]
    target_author: TargetAuthor,
    #[serde(skip_serializing_if = "is_default")]
    converted_digits: Cow<'a, str>,
    #[serde(skip_serializing_if = "is_default")]
    digit_repeats_until: Option<Ms>,
    #[serde(skip_serializing_if = "is_default")]
    is_hidden_audibly: bool,
    #[serde(skip_serializing_if = "is_default")]
    is_superseded: bool,
    #[serde(skip_serializing_if = "is_default")]
    is_successor: bool,
    #[serde(skip_serializing_if = "is_default")]
    queue: Cow<'a, Option<Box<QueueEntry>>>,
    #[serde(skip_serializing_if = "is_default")]
    queue_attempt: Cow<'a, Option<QueueAttempt>>,
    #[serde(skip_serializing_if = "is_default")]
    dial_wait: Cow<'a, Option<Box<DialWait>>>,
}

impl<'a> PartyExtension<'a> {
    pub(super) fn of(party: &'a Party) -> Self {
        Self {
            survives: Cow::Borrowed(&party.outlived_partners),
            is_announcing: party.prompt_delays_join,
            wait_warning_at: party.wait_warning_at,
            prompt_failure: Cow::Borrowed(&party.prompt_failure),
            from_name: Cow::Borrowed(&party.from_name),
            early_media: party.passes_early_media,
            early_answer: Cow::Borrowed(&party.early_answer),
            redial: Cow::Borrowed(&party.redial),
            stream: Cow::Borrowed(&party.main_stream),
            room_bot: Cow::Borrowed(&party.room_bot),
            listeners: Cow::Borrowed(&party.listeners),
            detector: Cow::Borrowed(&party.detector),
            speech: Cow::Borrowed(&party.speech_input),
            speech_listener: Cow::Borrowed(&party.speech_listener),
            question: Cow::Borrowed(&party.last_prompts),
            silence_at: party.silence_at,
            replaces: Cow::Borrowed(&party.replaces),
            internal_target: Cow::Borrowed(&party.internal_target),
            codecs: Cow::Borrowed(&party.codecs),
            referral_uris: party
                .referral_uris
                .as_ref()
                .map(|uris| [Cow::from(&uris.by), Cow::from(&uris.to)]),
            referral: party.pending_referral,
            is_answer_unseen: party.has_unreported_bridge,
            loading: party.loading_playback,
            music: Cow::Borrowed(&party.replaced_music),
            audible_until: party.audible_until,
            is_dialled_by_number: party.is_dialled_by_number,
            target_author: party.target_author,
            converted_digits: Cow::Borrowed(&party.converted_digits),
            digit_repeats_until: party.digit_repeats_until,
            is_hidden_audibly: party.is_hidden_audibly,
            is_superseded: party.is_superseded,
            is_successor: party.is_successor,
            queue: Cow::Borrowed(&party.queue),
            queue_attempt: Cow::Borrowed(&party.queue_attempt),
            dial_wait: Cow::Borrowed(&party.dial_wait),
        }
    }
}

/// The fields of a [`Dialing`] in the positional layout.
#[derive(Serialize, Deserialize)]
struct StoredDialing<'a> {
    target: Cow<'a, str>,
    untried: Cow<'a, [String]>,
    from: Cow<'a, Option<String>>,
    headers: Cow<'a, [(String, String)]>,
    profile: Option<MediaProfile>,
    ring_ms: Ms,
    forks: Cow<'a, [Fork]>,
    lookup: Cow<'a, Option<BindingLookup>>,
    status: u16,
    redials: u8,
}

impl<'a> StoredDialing<'a> {
    fn of(dialing: &'a Dialing) -> Self {
        Self {
            target: Cow::Borrowed(&dialing.target),
            untried: Cow::Borrowed(&dialing.untried),
            from: Cow::Borrowed(&dialing.from),
            headers: Cow::Borrowed(&dialing.headers),
            profile: dialing.profile,
            ring_ms: dialing.ring_ms,
            forks: Cow::Borrowed(&dialing.forks),
            lookup: Cow::Borrowed(&dialing.lookup),
            status: dialing.status,
            redials: dialing.takeover_retries,
        }
    }

    fn into_dialing(self, extension: DialingExtension<'_>) -> Dialing {
        let mut dialing = Dialing {
            target: self.target.into_owned(),
            untried: self.untried.into_owned(),
            from: self.from.into_owned(),
            headers: self.headers.into_owned(),
            profile: self.profile,
            ring_ms: self.ring_ms,
            forks: self.forks.into_owned(),
            lookup: self.lookup.into_owned(),
            status: self.status,
            takeover_retries: self.redials,
            forking: extension.forking.into_owned(),
            probe_at: extension.probe,
            has_failure: extension.has_failure,
            has_rung: extension.has_rung,
            is_emergency: extension.is_emergency,
            is_last_resort: false,
        };
        resume_forking(&mut dialing);
        dialing
    }
}

/// Rebuilds `forking` if the state has only a `lookup`. Its writer has dialled all bindings at
/// once.
fn resume_forking(dialing: &mut Dialing) {
    if dialing.lookup.is_some()
        && dialing.forking.is_none()
        && let Some(callee) = Callee::of(&dialing.target)
    {
        let forks = dialing
            .forks
            .iter()
            .filter_map(|fork| Some((fork.line, fork.binding.as_ref()?)));
        dialing.forking = Some(Forking::resume(callee.user, forks));
    }
}

/// The fields of a [`Dialing`] that the positional layout lacks.
#[derive(Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct DialingExtension<'a> {
    forking: Cow<'a, Option<Forking<LineId>>>,
    probe: Option<Ms>,
    has_failure: bool,
    #[serde(skip_serializing_if = "is_default")]
    has_rung: bool,
    #[serde(skip_serializing_if = "is_default")]
    is_emergency: bool,
}

impl<'a> DialingExtension<'a> {
    pub(super) fn of(dialing: &'a Dialing) -> Self {
        Self {
            forking: Cow::Borrowed(&dialing.forking),
            probe: dialing.probe_at,
            has_failure: dialing.has_failure,
            has_rung: dialing.has_rung,
            is_emergency: dialing.is_emergency,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lookup_without_forking_state_becomes_a_forking() {
        let mut dialing = Dialing {
            target: "registered:b@example.com".to_owned(),
            ..Dialing::default()
        };
        resume_forking(&mut dialing);
        assert_eq!(dialing.forking, None);
        dialing.lookup = Some(BindingLookup::default());
        resume_forking(&mut dialing);
        assert_eq!(dialing.forking, Some(Forking::resume("b@example.com", [])));
    }
}
