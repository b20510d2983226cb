//! Tells people from mailboxes and faxes.

use callring_stream::{Finding, MachineDetector, Thresholds};

use super::endpointer::{hiss, packet, silence, tones, word};

/// Returns the first result for this audio, and when it came. Silence follows the audio.
fn detect(parts: &[Vec<i16>]) -> (Finding, u64) {
    let mut detector = MachineDetector::new(Thresholds {
        speech_ms: 4_500,
        pause_ms: 1_200,
        silence_ms: 5_000,
    });

    let audio = [parts.concat(), silence(10_000)].concat();
    let mut findings = audio
        .as_chunks::<160>()
        .0
        .iter()
        .zip(1..)
        .map(|(frame, slot)| {
            let now = u64::from(slot) * 20;
            detector.on_packet(&packet(slot, frame.iter().copied()), 96, now);
            (detector.on_tick(now), now)
        });
    let is_final = |finding| !matches!(finding, Finding::Undecided | Finding::Greeting);
    findings.find(|(finding, _)| is_final(*finding)).unwrap()
}

fn words(count: usize) -> Vec<i16> {
    [word(), silence(60)].concat().repeat(count)
}

fn tone(hz: f64, ms: usize) -> Vec<i16> {
    tones([hz, 0.0], ms * 8, 8e3)
}

#[test]
fn person_speaks_briefly_also_after_a_delay_or_a_switchboard() {
    let ringback = [tone(425.0, 1_000), silence(4_000)].concat().repeat(2);
    for lead in [silence(0), silence(3_000), ringback] {
        assert_eq!(detect(&[lead, words(2)]).0, Finding::Person);
    }

    let repeated_hello = [word(), silence(900)].concat().repeat(4);
    assert_eq!(detect(&[repeated_hello]).0, Finding::Person);
}

#[test]
fn mailbox_ends_with_its_beep_whatever_its_greeting() {
    for (count, hz, ms) in [(2, 850.0, 200), (20, 440.0, 500), (20, 1_400.0, 150)] {
        let greeting = [silence(300), words(count), silence(700), tone(hz, ms)];
        let (finding, at) = detect(&greeting);
        let end = greeting.concat().len() as u64 / 8;
        assert_eq!(finding, Finding::Beep, "{hz} Hz");
        assert!((end - 20..end + 200).contains(&at), "{at} {end}");
    }
    assert_eq!(detect(&[words(20)]).0, Finding::GreetingEnded);
}

#[test]
fn fax_and_silence_are_no_mailboxes() {
    assert_eq!(
        detect(&[silence(500), tone(2_100.0, 3_000)]).0,
        Finding::Fax
    );
    assert_eq!(detect(&[hiss(9_000)]).0, Finding::Silence);
}

#[test]
fn tone_before_any_speech_is_the_beep_only_if_silence_follows() {
    let chime = || [silence(300), tone(950.0, 330), silence(300)].concat();
    assert_eq!(detect(&[chime()]).0, Finding::Beep);
    assert_eq!(detect(&[chime(), words(2)]).0, Finding::Person);
    assert_eq!(detect(&[chime(), words(20)]).0, Finding::GreetingEnded);
}
