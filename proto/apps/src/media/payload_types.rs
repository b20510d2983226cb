//! Handles answers that give a codec another payload type than the offer did (RFC 3264 6.1). Each
//! UA then sends with the other's number. rtpengine accepts only numbers that are in both the offer
//! and the answer, so for a relayed call it is given both numbers in both.

use std::collections::BTreeMap;

use callring_sip::sdp::description::{Description, Stream};

/// The audio codecs that need no `a=rtpmap` line (RFC 3551 6).
const STATIC: [(&str, &str); 6] = [
    ("0", "PCMU/8000"),
    ("3", "GSM/8000"),
    ("8", "PCMA/8000"),
    ("9", "G722/8000"),
    ("13", "CN/8000"),
    ("18", "G729/8000"),
];
/// A payload type has seven bits.
const FORMATS_MAX: usize = 128;

/// Returns the payload type that an attribute line describes.
fn format_of(line: &str) -> Option<&str> {
    ["a=rtpmap:", "a=fmtp:", "a=rtcp-fb:"]
        .into_iter()
        .find_map(|name| line.strip_prefix(name))?
        .split(' ')
        .next()
}

/// Returns the stream's payload types with their encoding names.
fn encodings(stream: &Stream) -> Vec<(&str, &str)> {
    let mut names = BTreeMap::from(STATIC);
    let lines = stream.lines.iter();
    names.extend(lines.filter_map(|line| line.strip_prefix("a=rtpmap:")?.split_once(' ')));

    let formats = stream.formats.iter().take(FORMATS_MAX).map(String::as_str);
    formats
        .filter_map(|number| Some((number, names.get(number)?.trim_end_matches("/1"))))
        .collect()
}

/// A codec that has different payload types in an offer and its answer.
struct Renumbering<'a> {
    offered: &'a str,
    answered: &'a str,
}

/// Returns the codecs on whose numbers the offer and the answer differ.
fn renumbered<'a>(offer: &'a Stream, answer: &'a Stream) -> Vec<Renumbering<'a>> {
    let offered = encodings(offer);

    let mut pairs = Vec::new();
    for (answered, name) in encodings(answer) {
        let numbers = offered
            .iter()
            .filter(|(_, other)| other.eq_ignore_ascii_case(name))
            .map(|(number, _)| *number);
        if answer.is_enabled() && numbers.clone().all(|number| number != answered) {
            pairs.extend(numbers.map(|offered| Renumbering { offered, answered }));
        }
    }

    pairs.truncate(FORMATS_MAX);
    pairs
}

fn has_format(stream: &Stream, number: &str) -> bool {
    stream.formats.iter().any(|format| format == number)
}

/// Gives `to` the definition of a payload type that `from` has.
fn copy_format(from: &Stream, number: &str, to: &mut Stream) {
    if !has_format(to, number) {
        to.formats.push(number.to_owned());
    }

    let describes = |line: &&String| format_of(line) == Some(number);
    to.lines.retain(|line| !describes(&line));
    to.lines
        .extend(from.lines.iter().filter(describes).cloned());
}

/// Makes both streams list both numbers of each renumbered codec. A number with two meanings gets
/// that of the offer, which is harmless because the engine does not decode relayed media.
pub(crate) fn unify(offer: &mut Stream, answer: &mut Stream) {
    let offered = offer.clone();
    let answered = answer.clone();

    for numbers in renumbered(&offered, &answered) {
        copy_format(&offered, numbers.offered, answer);
        if has_format(&offered, numbers.answered) {
            copy_format(&offered, numbers.answered, answer);
        } else {
            copy_format(&answered, numbers.answered, offer);
        }
    }
}

/// Undoes [`unify`] in the answer that the engine has `rewritten`.
pub(crate) fn restore(offer: &Stream, answer: &Stream, rewritten: &mut Stream) {
    if renumbered(offer, answer).is_empty() {
        return;
    }

    let accepted = std::mem::take(&mut rewritten.formats);
    rewritten
        .lines
        .retain(|line| format_of(line).is_none_or(|format| format == "*"));

    for number in answer.formats.iter().take(FORMATS_MAX) {
        if accepted.contains(number) {
            copy_format(answer, number, rewritten);
        }
    }
}

/// Returns our `offer` with the payload types of its `answer`, or `None` if they agree already. An
/// engine that decodes the media needs the same numbers in both directions.
pub(crate) fn renumbered_offer(offer: &[u8], answer: &[u8]) -> Option<String> {
    let mut offer = Description::parse(offer);
    let answer = Description::parse(answer).arranged_like(&offer);

    let mut streams = offer.streams.iter_mut().zip(&answer.streams);
    let (ours, theirs) = streams.find(|(ours, theirs)| !renumbered(ours, theirs).is_empty())?;

    let offered = ours.clone();
    unify(ours, &mut theirs.clone());
    restore(&offered, theirs, ours);
    Some(offer.to_string())
}
