//! Speaks what a bot sends, in order, and knows how much of it the caller has heard. It does no IO.
//!
//! A bot's text waits as an [`Item`], to which further tokens are appended. When a request to the
//! speech server is due, a *part* is cut from the front of that text. The audio of the parts is fed
//! to the [`Output`] shortly before it is played. A *turn* is the text up to a token that is marked
//! as the last, or one other message. Times are in ms.

use std::collections::VecDeque;
use std::ops::Range;

use bytes::Bytes;
use callring_apps::clauses::{Boundary, final_boundary, has_words, part_length};
use callring_apps::conversation::Inputs;
use callring_stream::Output;
use callring_stream::g711::{from_ulaw, to_ulaw};

const SAMPLES_PER_MS: u64 = 8;
/// The limits on what waits: about half an hour of speech, and the number of turns.
const QUEUED_BYTES_MAX: usize = 32 * 1024;
const ITEMS_MAX: usize = 256;
/// The parts that are loaded or loading, including the one that plays. More would be wasted at an
/// interruption.
const PARTS_MAX: usize = 3;
/// The requests that are open at once. More would delay the first on a server that is slow.
const LOADS_MAX: usize = 2;
/// The audio that the output holds, in samples.
const FED_AHEAD: u64 = 1_000 * SAMPLES_PER_MS;
/// Punctuation at the end of the text counts if no token follows within this time. The next token
/// may otherwise continue the word, as in `example.com`.
const TOKEN_WAIT_MS: u64 = 40;
/// Any text is spoken if no token follows within this time, because some bots never send `last`.
const IDLE_MAX_MS: u64 = 1_000;
const DIGIT_PAUSE_SAMPLES: usize = 4_000;
/// Synthesised audio begins and ends with samples below this amplitude, which have no words.
const AUDIBLE_MIN: u16 = 300;

/// What may cut a turn short.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Manner {
    pub(super) interrupted_by: Inputs,
    /// Whether the bot's next turn replaces it.
    pub(super) is_preemptible: bool,
}

/// The audio that a part needs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Source {
    Text {
        text: String,
        language: Option<String>,
        /// Whether many calls have the same text.
        is_greeting: bool,
    },
    Url {
        url: String,
        loops: u32,
    },
    /// Digits, with `w` for a pause.
    Digits(String),
}

impl Source {
    fn text(&self) -> &str {
        match self {
            Self::Text { text, .. } => text,
            Self::Url { .. } | Self::Digits(_) => "",
        }
    }

    const fn bytes(&self) -> usize {
        match self {
            Self::Text { text, .. } | Self::Url { url: text, .. } | Self::Digits(text) => {
                text.len()
            }
        }
    }
}

/// What the bot has sent, and has not become a part yet.
#[derive(Debug)]
struct Item {
    source: Source,
    manner: Manner,
    turn: u64,
}

/// Identifies a part, and the request for its audio.
pub(super) type PartId = u64;

#[derive(Debug)]
enum Content {
    Loading,
    /// PCMU, and the number of samples that its repetitions have in total.
    Audio(Bytes, u64),
    /// A digit, until it is passed to the output.
    Digit(Option<char>),
}

#[derive(Debug)]
struct Part {
    id: PartId,
    item: Item,
    content: Content,
    /// The output's positions of the audio that has been fed to it.
    fed: Option<Range<u64>>,
}

/// What a caller has heard of a turn.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Heard {
    pub(super) text: String,
    pub(super) ms: u64,
}

/// Returns the words of `text` that the first `played` samples of its audio have, if they are
/// spoken at an even pace. A word counts once half of it has been played.
fn words_played<'a>(text: &'a str, audio: &[u8], played: usize) -> &'a str {
    let is_audible = |sample: &u8| from_ulaw(*sample).unsigned_abs() >= AUDIBLE_MIN;
    let start = audio.iter().position(is_audible).unwrap_or(0);
    let end = audio.iter().rposition(is_audible).unwrap_or(audio.len());
    let spoken = text.trim_end();
    let position = spoken.len() * played.saturating_sub(start) / (end - start).max(1);

    // A script without spaces is cut after any character.
    let has_spaces = spoken.is_ascii() || spoken.trim_start().contains(' ');
    let mut length = 0;
    for word in spoken.split_inclusive(|letter| letter == ' ' || !has_spaces) {
        if length + word.len() / 2 >= position {
            break;
        }
        length += word.len();
    }
    &text[..length]
}

#[derive(Debug, Default)]
pub(super) struct Speaker {
    items: VecDeque<Item>,
    parts: VecDeque<Part>,
    last_part: PartId,
    /// The number of the latest turn.
    turn: u64,
    /// When the latest token arrived, while more of its turn are expected.
    token_at: Option<u64>,
    /// The number of the turn that was played last, and its parts that have ended.
    heard: (u64, Heard),
    /// What the latest interruption has cut off, from the start of its part, until a turn begins.
    interrupted: VecDeque<Item>,
    /// Whether the tokens that arrive belong to a turn that was interrupted.
    withholds_tokens: bool,
}

impl Speaker {
    /// Returns whether more tokens of the latest turn are expected.
    const fn is_turn_open(&self) -> bool {
        self.token_at.is_some()
    }

    /// Returns whether anything has yet to be played.
    pub(super) fn is_busy(&self) -> bool {
        !self.parts.is_empty() || !self.items.is_empty()
    }

    /// Returns whether the first part is playing, or continues a turn that has begun to play.
    pub(super) fn has_begun(&self) -> bool {
        let first = self.parts.front();
        first.is_some_and(|part| part.fed.is_some() || part.item.turn == self.heard.0)
    }

    /// Returns the manner of the part that is playing or loading.
    pub(super) fn manner(&self) -> Option<Manner> {
        self.parts.front().map(|part| part.item.manner)
    }

    /// Returns whether the audio of a part is still wanted.
    pub(super) fn awaits(&self, id: PartId) -> bool {
        self.parts.iter().any(|part| part.id == id)
    }

    pub(super) fn audio_bytes(&self) -> usize {
        let bytes = |part: &Part| match &part.content {
            Content::Audio(audio, _) => audio.len(),
            Content::Loading | Content::Digit(_) => 0,
        };
        self.parts.iter().map(bytes).sum()
    }

    /// Ends the latest turn, so that all its text is spoken.
    const fn close_turn(&mut self) {
        self.token_at = None;
    }

    /// Ends the latest turn, and plays a looping file no further time.
    pub(super) fn finish(&mut self) {
        self.abandon_interrupted();
        self.close_turn();
        let parts = self.parts.iter_mut().map(|part| &mut part.item);
        for item in parts.chain(&mut self.items) {
            if let Source::Url { loops, .. } = &mut item.source {
                *loops = 1;
            }
        }

        for part in &mut self.parts {
            if let Content::Audio(audio, total) = &mut part.content {
                let fed = part.fed.as_ref().map_or(0, |fed| fed.end - fed.start);
                *total = fed.max(1).next_multiple_of(audio.len() as u64);
            }
        }
    }

    /// Queues a token, or a turn of its own. `is_last` is whether the turn ends with it.
    pub(super) fn push(
        &mut self,
        source: Source,
        manner: Manner,
        is_last: bool,
        output: &mut Output,
        now: u64,
    ) -> Result<(), &'static str> {
        let is_text = matches!(source, Source::Text { .. });
        if !is_text || !self.is_turn_open() {
            // An empty last token after the end of its turn is no turn.
            if source.bytes() == 0 {
                return Ok(());
            }
            self.begin_turn(output);
        }
        self.token_at = (!is_last).then_some(now);

        let items = match self.withholds_tokens {
            true => &mut self.interrupted,
            false => &mut self.items,
        };
        self.withholds_tokens &= !is_last;
        let queued: usize = items.iter().map(|item| item.source.bytes()).sum();
        if queued + source.bytes() > QUEUED_BYTES_MAX || items.len() >= ITEMS_MAX {
            return Err("the queue has reached its limit of 32 KiB or 256 turns");
        }

        let turn = self.turn;
        let open = items.back_mut().filter(|item| item.turn == turn);
        match (open.map(|item| &mut item.source), source) {
            (_, source) if source.bytes() == 0 => {}
            // A token without a language continues that of the one before it.
            (
                Some(Source::Text { text, language, .. }),
                Source::Text {
                    text: token,
                    language: own,
                    ..
                },
            ) if own.is_none() || own == *language => *text += &token,
            (_, source) => items.push_back(Item {
                source,
                manner,
                turn,
            }),
        }
        Ok(())
    }

    /// Begins the next turn, which replaces the preemptible ones.
    fn begin_turn(&mut self, output: &mut Output) {
        self.abandon_interrupted();
        self.turn += 1;
        self.items.retain(|item| !item.manner.is_preemptible);
        if self.manner().is_some_and(|manner| manner.is_preemptible) {
            output.clear();
            self.parts.iter_mut().for_each(|part| part.fed = None);
        }
        // The audio of a later part may be in the output already, and is then played.
        self.parts
            .retain(|part| !part.item.manner.is_preemptible || part.fed.is_some());
    }

    /// Gives up what was interrupted. The next token begins a turn.
    pub(super) fn abandon_interrupted(&mut self) {
        self.interrupted.clear();
        if std::mem::take(&mut self.withholds_tokens) {
            self.close_turn();
        }
    }

    /// Continues what was interrupted, unless a turn has begun since.
    pub(super) fn resume_interrupted(&mut self) {
        self.items.append(&mut self.interrupted);
        self.withholds_tokens = false;
    }

    /// Sets everything aside, and returns what the caller has heard of the current turn.
    pub(super) fn interrupt(&mut self, output: &mut Output) -> Heard {
        // The endpoint plays all that has been sent to it.
        let sent = output.queue().start;
        while self.pop_part_before(sent, output).is_some() {}

        let (turn, mut heard) = std::mem::take(&mut self.heard);
        if let Some(part) = self.parts.front() {
            if part.item.turn != turn {
                heard = Heard::default();
            }
            if let (Content::Audio(audio, _), Some(fed)) = (&part.content, &part.fed) {
                let played = sent.saturating_sub(fed.start);
                heard.text += words_played(part.item.source.text(), audio, played as usize);
                heard.ms += played / SAMPLES_PER_MS;
            }
        }

        output.clear();
        let parts = self.parts.drain(..).map(|part| part.item);
        self.interrupted = parts.chain(self.items.drain(..)).collect();
        self.withholds_tokens = self.is_turn_open();
        heard.text = heard.text.trim().to_owned();
        heard
    }

    /// Returns the length of the next part of the first item's text, if that is complete.
    fn next_part_length(&self, text: &str, now: u64) -> Option<usize> {
        // A clause gives the first audio sooner, and a whole sentence sounds better.
        let weakest = match self.parts.is_empty() {
            true => Boundary::Clause,
            false => Boundary::Sentence,
        };
        if let Some(length) = part_length(text, weakest, 0) {
            return Some(length);
        }

        let idle_ms = match self.token_at {
            Some(at) if self.items.len() == 1 => now - at,
            _ => IDLE_MAX_MS,
        };
        let has_ended = idle_ms >= TOKEN_WAIT_MS && final_boundary(text) >= Some(weakest);
        (has_ended || idle_ms >= IDLE_MAX_MS).then_some(text.len())
    }

    /// Removes the source of the next part from the first item.
    fn cut_part(&mut self, now: u64) -> Option<Item> {
        let first = self.items.front()?;
        let length = match &first.source {
            Source::Text { text, .. } => self.next_part_length(text, now)?,
            Source::Digits(_) => 1,
            Source::Url { url, .. } => url.len(),
        };
        if length == first.source.bytes() {
            return self.items.pop_front();
        }

        let first = self.items.front_mut()?;
        let source = match &mut first.source {
            Source::Text {
                text,
                language,
                is_greeting,
            } => Source::Text {
                text: text.drain(..length).collect(),
                language: language.clone(),
                is_greeting: *is_greeting,
            },
            Source::Digits(text) | Source::Url { url: text, .. } => {
                Source::Digits(text.drain(..length).collect())
            }
        };
        Some(Item { source, ..*first })
    }

    /// Returns the next request for audio that is due. Pass its result to [`Self::on_loaded`].
    pub(super) fn poll_load(&mut self, now: u64) -> Option<(PartId, Source)> {
        let is_loading = |part: &&Part| matches!(part.content, Content::Loading);
        while self.parts.len() < PARTS_MAX
            && self.parts.iter().filter(is_loading).count() < LOADS_MAX
        {
            let item = self.cut_part(now)?;
            let silence =
                |samples| Content::Audio(vec![to_ulaw(0); samples].into(), samples as u64);
            let content = match &item.source {
                Source::Text { text, .. } if !has_words(text) => silence(1),
                Source::Digits(digit) if digit == "w" => silence(DIGIT_PAUSE_SAMPLES),
                Source::Digits(digit) => Content::Digit(digit.chars().next()),
                Source::Text { .. } | Source::Url { .. } => Content::Loading,
            };

            self.last_part += 1;
            let load = matches!(content, Content::Loading).then(|| item.source.clone());
            self.parts.push_back(Part {
                id: self.last_part,
                item,
                content,
                fed: None,
            });
            if let Some(source) = load {
                return Some((self.last_part, source));
            }
        }
        None
    }

    /// Gives a part its PCMU, which is not empty. Without any, the part is skipped.
    pub(super) fn on_loaded(&mut self, id: PartId, audio: Option<Bytes>) {
        let Some(audio) = audio else {
            return self.parts.retain(|part| part.id != id);
        };

        if let Some(part) = self.parts.iter_mut().find(|part| part.id == id) {
            let loops = match part.item.source {
                Source::Url { loops, .. } => loops,
                Source::Text { .. } | Source::Digits(_) => 1,
            };
            let total = audio.len() as u64 * u64::from(loops);
            part.content = Content::Audio(audio, total);
        }
    }

    /// Passes the audio and the digits that are due to the output.
    pub(super) fn feed(&mut self, output: &mut Output) {
        for (index, part) in self.parts.iter_mut().enumerate() {
            let (audio, total) = match &mut part.content {
                Content::Audio(audio, total) => (audio, *total),
                Content::Digit(digit) if index == 0 => {
                    if let Some(digit) = digit.take() {
                        output.push_digit(digit);
                    }
                    return;
                }
                Content::Loading | Content::Digit(_) => return,
            };

            loop {
                let queue = output.queue();
                let count = part.fed.as_ref().map_or(0, |fed| fed.end - fed.start);
                if count >= total {
                    break;
                }
                if queue.end - queue.start >= FED_AHEAD {
                    return;
                }

                let rest = &audio[(count % audio.len() as u64) as usize..];
                let chunk = &rest[..rest.len().min(FED_AHEAD as usize)];
                output.push_audio(chunk);
                part.fed.get_or_insert(queue.end..queue.end).end += chunk.len() as u64;
            }
        }
    }

    /// Removes the first part if the endpoint has played it, and returns its text.
    pub(super) fn pop_played(&mut self, output: &Output) -> Option<String> {
        self.pop_part_before(output.played(), output)
    }

    fn pop_part_before(&mut self, position: u64, output: &Output) -> Option<String> {
        let part = self
            .parts
            .pop_front_if(|part| match (&part.content, &part.fed) {
                (Content::Audio(_, total), Some(fed)) => fed.start + total <= position,
                (Content::Digit(digit), _) => digit.is_none() && !output.has_digits(),
                _ => false,
            })?;

        let (turn, heard) = &mut self.heard;
        if std::mem::replace(turn, part.item.turn) != part.item.turn {
            *heard = Heard::default();
        }
        let text = part.item.source.text();
        // A turn that never ends must not grow without a limit.
        if heard.text.len() < QUEUED_BYTES_MAX {
            heard.text += text;
        }
        heard.ms += part.fed.map_or(0, |fed| fed.end - fed.start) / SAMPLES_PER_MS;
        Some(text.to_owned())
    }
}
