//! Runs a dialogue in virtual time, between a caller, a bot and speech servers that respond at
//! once.

use std::net::SocketAddr;

use callring_stream::Route;
use serde_json::Value;

use super::*;

const WORD: &[u8] = include_bytes!("../../../../../proto/stream/tests/it/sales.ulaw");
const SILENCE: u8 = 0xff;
const SPEECH: u8 = 0x90;
/// The synthesiser speaks one character in this many samples, which is 50 ms.
const SAMPLES_PER_LETTER: usize = 400;

struct Call {
    dialogue: Dialogue,
    now: u64,
    /// The prompts that were loaded, and the messages that the bot has received.
    prompts: Vec<String>,
    received: Vec<Value>,
    /// When each packet with speech was sent to the caller.
    packets: Vec<u64>,
    /// The recogniser's text for every utterance.
    transcript: &'static str,
}

impl Call {
    fn new(change: impl FnOnce(&mut ConversationOptions)) -> Self {
        let mut options = ConversationOptions {
            interrupted_by: Inputs::Any,
            reports_digits: true,
            pause_ms: 600,
            ..ConversationOptions::default()
        };
        change(&mut options);

        let mut dialogue = Dialogue::new(options, 7);
        dialogue.output.set_route(Route {
            sources: [Some(SocketAddr::from(([127, 0, 0, 1], 2_000))), None],
            event_payload_type: 96,
            ..Route::default()
        });
        let mut call = Self {
            dialogue,
            now: 0,
            prompts: Vec::new(),
            received: Vec::new(),
            packets: Vec::new(),
            transcript: "Sales.",
        };
        call.connect();
        call.dialogue.greet(0);
        call.pass(1_000);
        call
    }

    fn connect(&mut self) {
        let identifiers = ["sessionId", "accountSid", "callSid"].map(|name| (name, "1".into()));
        self.dialogue.on_connected(identifiers, &BTreeMap::new());
    }

    fn serve(&mut self) {
        while let Some(request) = self.dialogue.poll_request(self.now) {
            match request {
                Request::Recognise { .. } => {
                    self.dialogue.on_recognised(Ok(self.transcript.into()));
                }
                Request::Load { id, prompt, .. } => {
                    let letters = Speech::parse(&prompt).map_or(20, |speech| speech.text.len());
                    let audio = vec![SPEECH; letters * SAMPLES_PER_LETTER];
                    self.dialogue.on_loaded(id, Ok(audio.into()));
                    self.prompts.push(prompt);
                }
            }
        }

        let now = self.now;
        let output = &mut self.dialogue.output;
        output.send_packets(now, |_, packet| {
            if packet[12..].contains(&SPEECH) {
                self.packets.push(now);
            }
        });
        while let Some(message) = self.dialogue.poll_message() {
            self.received.push(message.parse().unwrap());
        }
    }

    /// Lets the caller send this PCMU.
    fn hear(&mut self, audio: &[u8]) {
        for frame in audio.as_chunks::<160>().0 {
            self.now += 20;
            let header = [0x8000_0000 | (self.now / 20), self.now * 8, 1];
            let header = header.map(|word| (word as u32).to_be_bytes());
            let packet = [header.as_flattened(), &frame[..]].concat();
            self.dialogue.on_packet(&packet, self.now);
            self.dialogue.on_tick(self.now);
            self.serve();
        }
    }

    fn pass(&mut self, ms: usize) {
        self.hear(&vec![SILENCE; ms * 8]);
    }

    fn send(&mut self, message: &Value) -> bool {
        let result = self.dialogue.on_message(&message.to_string(), self.now);
        self.serve();
        result.is_ok()
    }

    fn say(&mut self, token: &str, last: bool) -> bool {
        self.send(&json!({"type": "text", "token": token, "last": last}))
    }

    fn spoken(&self) -> Vec<&str> {
        let speech = self.prompts.iter().filter_map(|one| Speech::parse(one));
        speech.map(|speech| speech.text).collect()
    }

    fn messages(&self, kind: &str) -> Vec<&Value> {
        let all = self.received.iter();
        all.filter(|message| message["type"] == kind).collect()
    }
}

#[test]
fn speech_starts_with_the_first_clause_and_continues_by_sentence() {
    let mut call = Call::new(|_| {});
    for token in [
        "Well", ", it", " costs", " 3", ".", "5", " euros", ",", " sir",
    ] {
        call.say(token, false);
    }
    assert_eq!(call.spoken(), ["Well,"]);
    call.pass(20);
    assert!(!call.packets.is_empty());

    call.say(". Anything", false);
    call.say(" else", true);
    assert_eq!(
        call.spoken(),
        ["Well,", "it costs 3.5 euros, sir.", "Anything else"]
    );
}

#[test]
fn text_is_spoken_although_the_bot_never_ends_its_turn() {
    let mut call = Call::new(|_| {});
    call.say("One moment", false);
    call.pass(900);
    assert!(call.prompts.is_empty());
    call.pass(200);
    assert_eq!(call.spoken(), ["One moment"]);
}

#[test]
fn interruption_stops_the_speech_and_reports_what_was_heard() {
    let mut call = Call::new(|_| {});
    let started_at = call.now;
    call.say("Here is a list. ", false);
    call.say(&"aaaa bbbb ".repeat(12), false);
    call.say(". More", false);
    call.pass(1_500);
    call.hear(WORD);

    let (stopped_at, report) = (
        call.packets[call.packets.len() - 1],
        call.messages("interrupt"),
    );
    assert!(stopped_at < started_at + 1_500 + 400, "{stopped_at}");
    let ms = report[0]["durationUntilInterruptMs"].as_u64().unwrap();
    assert_eq!(ms, call.packets.len() as u64 * 20);
    let heard = report[0]["utteranceUntilInterrupt"].as_str().unwrap();
    assert!(
        heard.starts_with("Here is a list. aaaa bbbb aaaa"),
        "{heard}"
    );
    assert!(heard.len().abs_diff(ms as usize / 50) <= 4, "{heard}");

    // The rest of the interrupted turn is dropped, and the next one is spoken.
    call.say(" of it.", true);
    call.pass(1_500);
    assert_eq!(call.packets.last(), Some(&stopped_at));
    assert_eq!(call.messages("prompt")[0]["voicePrompt"], "Sales.");
    call.say("Certainly.", true);
    assert_eq!(call.spoken().last(), Some(&"Certainly."));
}

#[test]
fn speech_continues_after_an_interruption_without_words() {
    let mut call = Call::new(|_| {});
    call.transcript = "";
    call.say("Yes. This sentence is interrupted by a noise. And", false);
    call.pass(1_000);
    call.hear(WORD);
    call.say(" this follows.", true);
    let before = call.prompts.len();
    call.pass(6_000);

    assert_eq!(
        ["interrupt", "prompt"].map(|kind| call.messages(kind).len()),
        [1, 0]
    );
    let expected = [
        "This sentence is interrupted by a noise.",
        "And this follows.",
    ];
    assert_eq!(call.spoken()[before..], expected);
}

#[test]
fn input_during_protected_speech_is_reported_only_on_request() {
    for (reported_while_speaking, expected) in [(Inputs::None, 0), (Inputs::Any, 1)] {
        let mut call = Call::new(|options| {
            options.greeting = "word ".repeat(20);
            options.reported_while_speaking = reported_while_speaking;
        });
        call.dialogue.on_digit('5');
        call.hear(WORD);
        call.pass(5_000);

        assert_eq!(call.packets.len(), (99 * SAMPLES_PER_LETTER).div_ceil(160));
        let counts = ["interrupt", "dtmf", "prompt"].map(|kind| call.messages(kind).len());
        assert_eq!(counts, [0, expected, expected]);
    }
}

#[test]
fn next_turn_replaces_only_a_preemptible_one() {
    for (preemptible, seconds) in [(true, 1..2), (false, 3..4)] {
        let mut call = Call::new(|_| {});
        let url = "https://example.com/wait.wav";
        call.send(&json!({"type": "play", "source": url, "loop": 3, "preemptible": preemptible}));
        call.pass(1_000);
        call.say("Done.", true);
        call.pass(5_000);
        assert!(seconds.contains(&(call.packets.len() / 50)));
    }
}

#[test]
fn language_changes_the_voice_and_outlasts_the_host() {
    let mut call = Call::new(|options| {
        options.voices.insert("de-DE".into(), "anna".into());
    });
    let language = "de-DE";
    call.send(&json!({"type": "language", "ttsLanguage": language, "transcriptionLanguage": "fr"}));
    call.say("Hallo.", true);
    call.pass(2_000);
    call.hear(WORD);
    call.pass(1_000);

    assert_eq!(call.prompts, [Speech::prompt("Hallo.", "anna", language)]);
    assert_eq!(call.messages("prompt")[0]["lang"], "fr");
    let languages = &call.dialogue.progress().languages;
    assert_eq!(languages.tts.as_deref(), Some(language));
}

#[test]
fn end_hands_over_and_lets_the_last_words_play() {
    let mut call = Call::new(|_| {});
    call.say("Goodbye", false);
    call.send(&json!({"type": "end", "handoffData": "{\"to\":7}"}));
    call.say("Too late.", true);

    assert_eq!(call.dialogue.outcome(), Some(StreamPhase::Closed));
    assert_eq!(
        call.dialogue.progress().handoff.as_deref(),
        Some("{\"to\":7}")
    );
    assert_eq!(call.spoken(), ["Goodbye"]);
    assert!(call.dialogue.speaker.is_busy());
}

#[test]
fn utterance_without_a_connection_follows_the_next_setup() {
    let mut call = Call::new(|_| {});
    call.dialogue.on_disconnected();
    call.hear(WORD);
    call.pass(1_000);
    call.connect();
    call.pass(20);

    let kinds = Vec::from_iter(call.received.iter().map(|message| &message["type"]));
    assert_eq!(kinds, ["setup", "setup", "prompt"]);
}

#[test]
fn new_host_loses_only_the_utterance_that_has_begun_and_reports_it() {
    for (silence_ms, expected) in [(0, [0, 1]), (400, [1, 0])] {
        let mut call = Call::new(|_| {});
        call.dialogue.endpointer.settle();
        call.pass(silence_ms);
        call.hear(WORD);
        call.pass(1_500);
        assert_eq!(
            ["prompt", "error"].map(|kind| call.messages(kind).len()),
            expected
        );
    }
}

#[test]
fn invalid_messages_get_errors_and_ten_in_a_row_end_the_conversation() {
    let invalid = [
        json!("text"),
        json!({"type": "sing"}),
        json!({"type": "text"}),
        json!({"type": "text", "token": 1}),
        json!({"type": "text", "token": "a", "lang": "not a tag"}),
        json!({"type": "play", "source": "file:///etc/hosts"}),
        json!({"type": "sendDigits", "digits": "12x"}),
        json!({"type": "language"}),
        json!({"type": "end", "handoffData": "x".repeat(9_000)}),
    ];
    let mut call = Call::new(|_| {});
    for _ in 0..2 {
        assert!(call.say("", true));
        assert!(!invalid.iter().any(|message| call.send(message)));
        assert_eq!(call.dialogue.outcome(), None);
    }

    let errors = call.messages("error");
    assert_eq!(errors.len(), 2 * invalid.len());
    assert!(errors.iter().all(|one| one.to_string().contains("64107")));
    call.send(&invalid[0]);
    assert!(matches!(
        call.dialogue.outcome(),
        Some(StreamPhase::Failed(_))
    ));
}

#[test]
fn flood_of_tokens_gets_one_error_and_few_requests() {
    let mut call = Call::new(|_| {});
    let accepted = (0..10_000).filter(|_| call.say("Here is more text. ", false));
    assert!((1_700..1_800).contains(&accepted.count()));
    assert_eq!((call.messages("error").len(), call.prompts.len()), (1, 3));
}
