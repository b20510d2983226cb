//! The conversation that two legs carry: what each side was told of the other one's media, and what
//! has to be said so that both know the truth. One side may have heard an announcement's
//! description, or answered early, or been changed while the other rang.
//!
//! It knows descriptions and by which request a side can be told; no legs, no calls, no clock.
//!
//! | the caller was told what the callee says | the callee was told what the caller says | then |
//! |---|---|---|
//! | yes | yes | nothing |
//! | no | either | the caller is told, by UPDATE if it takes that, or by re-INVITE |
//! | yes | no | the callee is told, likewise |
//! | twice something else, or a refusal | | one is asked for an offer, the other answers it |
//!
//! A side that has an offer open is told after that.

use callring_sip::Method;
use callring_sip::dialog::origin::says_the_same;
use serde::{Deserialize, Serialize};

/// Times that a side is told by itself. A phone that answers with something new each time (keys,
/// say) never agrees so.
const TELLS_MAX: u8 = 2;

/// One side of the conversation.
#[derive(Clone, Copy, Debug)]
pub(super) struct Side<'a> {
    /// The description that it gave last.
    pub says: &'a [u8],
    /// What it was told of the other side last.
    pub told: &'a [u8],
    /// By which request it can be told something now; none while it has an offer open.
    pub by: Option<&'a Method>,
}

/// Which side.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Which {
    /// Who has called.
    Caller,
    /// Who is called.
    Callee,
}

/// What is to be done for both to know the truth.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Step {
    /// Both do; or one of them can't be told now, and something will be heard of it.
    Rest,
    /// This side is told so, by such a request.
    Tell(Which, Method),
    /// They agree anew.
    Anew,
}

/// How the two get to know of each other.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Conversation {
    /// The request that tells one of them; 0 if none is under way.
    pub mark: u32,
    /// Times that a side was told since a phone has changed something.
    tells: u8,
    /// They would not have it: both keep what they have.
    over: bool,
}

impl Conversation {
    /// A phone has asked for a change: what was in vain may work now.
    pub(super) fn changed(&mut self) {
        (self.tells, self.over) = (0, false);
    }

    /// What has to be said now.
    pub(super) fn step(&self, caller: Side<'_>, callee: Side<'_>) -> Step {
        let lacks = |side: Side<'_>, other: Side<'_>| {
            !other.says.is_empty() && !says_the_same(side.told, other.says)
        };
        let (which, side) = match (lacks(caller, callee), lacks(callee, caller)) {
            (true, _) => (Which::Caller, caller),
            (false, true) => (Which::Callee, callee),
            (false, false) => return Step::Rest,
        };
        match side
            .by
            .filter(|_| caller.by.is_some() && callee.by.is_some())
        {
            _ if self.over || self.mark != 0 => Step::Rest,
            None => Step::Rest,
            Some(_) if self.tells >= TELLS_MAX => Step::Anew,
            Some(by) => Step::Tell(which, by.clone()),
        }
    }

    /// A side is being told, by the request of this mark.
    pub(super) fn tells(&mut self, mark: u32) {
        self.mark = mark;
        self.tells = self.tells.saturating_add(1);
    }

    /// What it has said to that. `later`: it may be told another time, or in another way. Who would
    /// not have the other's description is asked for one of its own.
    pub(super) fn told(&mut self, accepted: bool, later: bool) {
        self.mark = 0;
        if !accepted && !later {
            self.tells = TELLS_MAX;
        }
    }

    /// They agree anew, or have tried to.
    pub(super) fn anew(&mut self) {
        self.over = true;
    }
}

/// The answer to `offer` by what is known of a side that can't be asked now: `known` is what it
/// said last, and comes back as it is where it fits. None if it does not: other streams, or a codec
/// that was not offered.
pub(crate) fn answer_for(known: &[u8], offer: &[u8]) -> Option<String> {
    let (known, offer) = (str::from_utf8(known).ok()?, str::from_utf8(offer).ok()?);
    let (head, ours) = streams(known);
    let (_, theirs) = streams(offer);
    if ours.is_empty() || ours.len() != theirs.len() {
        return None;
    }
    let mut out = head.to_owned();
    for (own, asked) in ours.iter().zip(&theirs) {
        if !own.fits(asked) {
            return None;
        }
        out.push_str("\nm=");
        let direction = reply_to(asked.direction, own.direction);
        let refused = asked.port() == "0" && own.port() != "0";
        if direction == own.direction && !refused {
            out.push_str(own.text);
            continue;
        }
        let lines = own.text.lines().map(str::trim_end);
        let lines = lines.filter(|line| !DIRECTIONS.contains(line));
        let port = format!(" {} ", own.port());
        for (at, line) in lines.enumerate() {
            let line = match at {
                0 if refused => line.replacen(&port, " 0 ", 1),
                _ => line.to_owned(),
            };
            out.push_str(&line);
            out.push_str("\r\n");
        }
        out.push_str(direction);
        out.push('\r');
    }
    if !out.ends_with('\n') {
        out.push('\n');
    }
    Some(out)
}

/// Whether a side that was `told` one description of a media engine's need not be told the one that
/// it has `made` since. One may be an offer and the other an answer: they never say quite the same.
pub(super) fn suffices(told: &[u8], made: &str) -> bool {
    let told = String::from_utf8_lossy(told);
    let ((_, old), (_, new)) = (streams(&told), streams(made));
    let same = |(old, new): (&Stream<'_>, &Stream<'_>)| {
        new.port() == "0"
            || (old.port(), old.direction) == (new.port(), new.direction) && new.fits(old)
    };
    let known = |start: &&str| {
        let mut lines = made
            .lines()
            .filter(|line| line.starts_with(start))
            .peekable();
        lines.peek().is_none() || lines.any(|line| told.lines().any(|one| one == line))
    };
    old.len() == new.len()
        && old.iter().zip(&new).all(same)
        && ["c=", "a=ice-ufrag:", "a=fingerprint:", "a=crypto:"]
            .iter()
            .all(known)
}

/// Whether its sender takes no sound (RFC 3264 8.4).
pub(crate) fn holds(offer: &[u8]) -> bool {
    let (_, all) = streams(str::from_utf8(offer).unwrap_or_default());
    let audio = all.iter().find(|one| one.text.starts_with("audio "));
    audio.is_some_and(|one| matches!(one.direction, "a=sendonly" | "a=inactive"))
}

const DIRECTIONS: [&str; 4] = ["a=sendrecv", "a=sendonly", "a=recvonly", "a=inactive"];

/// One stream of a description.
struct Stream<'a> {
    /// From after `m=` to before the line end that the next one begins with.
    text: &'a str,
    direction: &'static str,
}

impl Stream<'_> {
    fn words(&self) -> impl Iterator<Item = &str> {
        self.text.lines().next().unwrap_or_default().split(' ')
    }

    fn port(&self) -> &str {
        self.words().nth(1).unwrap_or_default()
    }

    /// Whether it is of the offered kind, with a codec that was offered.
    fn fits(&self, offered: &Self) -> bool {
        let format = self.words().nth(3);
        let same = self.words().next() == offered.words().next();
        same && format.is_some_and(|format| offered.words().skip(3).any(|one| one == format))
    }
}

/// What stands before the streams of a description, and these.
fn streams(description: &str) -> (&str, Vec<Stream<'_>>) {
    let direction = |text: &str| {
        let mut lines = text.lines().map(str::trim_end); // the last one may lack its line feed
        lines.find_map(|line| DIRECTIONS.iter().find(|one| **one == line).copied())
    };
    let mut parts = description.split("\nm=");
    let head = parts.next().unwrap_or_default();
    let session = direction(head).unwrap_or(DIRECTIONS[0]);
    let stream = |text| Stream {
        text,
        direction: direction(text).unwrap_or(session),
    };
    (head, parts.map(stream).collect())
}

/// RFC 3264 6.1: what is left of our direction where the offer's is `theirs`.
fn reply_to(theirs: &str, own: &str) -> &'static str {
    let [both, sends, receives, none] = DIRECTIONS;
    let we_send = (own == both || own == sends) && (theirs == both || theirs == receives);
    let we_hear = (own == both || own == receives) && (theirs == both || theirs == sends);
    match (we_send, we_hear) {
        (true, true) => both,
        (true, false) => sends,
        (false, true) => receives,
        (false, false) => none,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn described(text: &str) -> Vec<u8> {
        format!("v=0|o=- 7 1 IN IP4 h|s=-|{text}")
            .replace('|', "\r\n")
            .into()
    }

    fn side<'a>(says: &'a [u8], told: &'a [u8], by: Option<&'a Method>) -> Side<'a> {
        Side { says, told, by }
    }

    // Goal: the table above, cell by cell. Method: who was told what; what is done.
    #[test]
    fn whoever_does_not_know_the_truth_is_told() {
        let (old, new) = (described("m=audio 1|"), described("m=audio 2|"));
        let (update, invite) = (&Method::Update, &Method::Invite);
        let fresh = Conversation::default();
        let step = |one: &Conversation, caller, callee, by: [Option<&Method>; 2]| {
            let (from_callee, from_caller): (&[u8], &[u8]) = (caller, callee);
            let caller = side(&new, from_callee, by[0]);
            one.step(caller, side(&new, from_caller, by[1]))
        };
        let both = [Some(update), Some(invite)];
        assert_eq!(step(&fresh, &new, &new, both), Step::Rest);
        let caller = Step::Tell(Which::Caller, Method::Update);
        assert_eq!(step(&fresh, &old, &new, both), caller);
        assert_eq!(step(&fresh, &old, &old, both), caller);
        let callee = Step::Tell(Which::Callee, Method::Invite);
        assert_eq!(step(&fresh, &new, &old, both), callee);
        for busy in [[None, Some(invite)], [Some(invite), None]] {
            assert_eq!(
                step(&fresh, &old, &new, busy),
                Step::Rest,
                "an offer is open"
            );
        }
        let mut one = fresh.clone();
        for mark in 1..=u32::from(TELLS_MAX) {
            one.tells(mark);
            assert_eq!(step(&one, &old, &new, both), Step::Rest, "it is being told");
            one.told(true, false);
        }
        assert_eq!(step(&one, &old, &new, both), Step::Anew);
        one.anew();
        assert_eq!(step(&one, &old, &new, both), Step::Rest);
        one.changed();
        assert_eq!(step(&one, &old, &new, both), caller);
        one.tells(9);
        one.told(false, false);
        assert_eq!(
            step(&one, &old, &new, both),
            Step::Anew,
            "it would not have it"
        );
        let silent = side(b"", b"", Some(invite));
        assert_eq!(
            fresh.step(silent, silent),
            Step::Rest,
            "nobody described anything"
        );
    }

    // Method: what a side said last, what the other one offers, and the answer for it.
    #[test]
    fn who_cannot_be_asked_is_answered_for() {
        let answer = |known: &str, offer: &str| {
            let made = answer_for(&described(known), &described(offer))?;
            Some(
                made.replace("\r\n", "|")
                    .replace("v=0|o=- 7 1 IN IP4 h|s=-|", ""),
            )
        };
        let audio = "m=audio 4000 RTP/AVP 0 8|a=ptime:20|";
        let is = |text: &str| Some(text.to_owned());
        assert_eq!(answer(audio, "m=audio 9 RTP/AVP 8 0|"), is(audio));
        let held = format!("{audio}a=recvonly|");
        assert_eq!(answer(audio, "m=audio 9 RTP/AVP 0|a=sendonly|"), is(&held));
        assert_eq!(answer(audio, "a=sendonly|m=audio 9 RTP/AVP 0|"), is(&held));
        assert_eq!(
            answer(&held, "m=audio 9 RTP/AVP 0|a=recvonly|"),
            is(&format!("{audio}a=inactive|"))
        );
        assert_eq!(
            answer(audio, "m=audio 0 RTP/AVP 0|"),
            is("m=audio 0 RTP/AVP 0 8|a=ptime:20|a=sendrecv|")
        );
        for offer in [
            "m=audio 9 RTP/AVP 18|",
            "m=image 9 udptl t38|",
            "m=audio 9 RTP/AVP 0|m=video 9 RTP/AVP 96|",
            "",
        ] {
            assert_eq!(answer(audio, offer), None, "{offer}");
        }
        assert_eq!(answer("", "m=audio 9 RTP/AVP 0|"), None);
    }
}
