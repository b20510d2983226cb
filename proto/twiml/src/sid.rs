//! Twilio's identifiers (SIDs), which are two letters and 32 hexadecimal digits.
//!
//! No table maps SIDs to objects. The digits encode the object, so any node can resolve a SID.
//!
//! | Prefix | Digits |
//! |---|---|
//! | `CA` | The call key, XOR the leg's number |
//! | `CA` of a *late* leg | 20 of the call key, 8 of a marker, and 4 of the leg's number |
//! | `CF` | 16 of the conference's ID, and 16 of a hash of the room's name |
//! | `QU` | A hash of the account's SID and the queue's name |
//! | `RE` | 16 of a hash of the call's or conference's SID, and 16 that identify the recording |
//! | `TR` | Those of the transcribed recording |
//!
//! The call of one of the first 64 legs is found by trying each number. That would take too long
//! for a later leg, so its SID and those of its recordings state the number.

use std::fmt;
use std::hash::Hasher as _;

use siphasher::sip::SipHasher24;

use crate::recording::REST_API;

/// The name of a call's first leg, whose number is 0.
pub(crate) const FIRST_LEG: &str = "caller";

/// The highest number of a leg that is not late.
pub const EARLY_LEGS_MAX: u16 = 63;
/// The digits that precede the number in a late leg's SID.
const LATE_MARKER: &str = "ca111e65";
/// The hexadecimal digits of a late leg's number.
const NUMBER_DIGITS: usize = 4;
/// The longest name in the `conference` command.
const ROOM_BYTES_MAX: usize = 64;

const PREFIX_LEN: usize = 2;
const CONFERENCE_ID_DIGITS: usize = 16;
const OWNER_HASH_DIGITS: usize = 16;

/// Stands for [`REST_API`] in the name of a recording whose leg's number leaves no room for that.
const REST_API_SHORT: &str = "API";

/// The kind of REST resource that a SID identifies.
#[derive(Clone, Copy)]
pub(crate) enum SidKind {
    Call,
    Conference,
    Recording,
    Transcription,
}

impl SidKind {
    /// Reads the prefix of a SID. The digits are not checked.
    pub(crate) fn of(sid: &str) -> Option<Self> {
        match sid.get(..PREFIX_LEN)? {
            "CA" => Some(Self::Call),
            "CF" => Some(Self::Conference),
            "RE" => Some(Self::Recording),
            "TR" => Some(Self::Transcription),
            _ => None,
        }
    }
}

/// Returns a hash that is the same on every node. It has no secret key.
pub(crate) fn digest(text: &str) -> u64 {
    let mut hash = SipHasher24::new();
    hash.write(text.as_bytes());
    hash.finish()
}

/// Returns whether this is a SID with these two letters, and therefore a safe part of a path.
#[must_use]
pub fn is_sid(text: &str, kind: &str) -> bool {
    text.strip_prefix(kind)
        .is_some_and(|rest| rest.len() == 32 && rest.bytes().all(|byte| byte.is_ascii_hexdigit()))
}

/// Returns the name of the leg with this number.
#[must_use]
pub fn leg_name(number: u16) -> String {
    match number {
        0 => FIRST_LEG.to_owned(),
        _ => format!("dialled{number}"),
    }
}

/// Returns the number of the leg with this name.
#[must_use]
pub fn leg_number(name: &str) -> u16 {
    name.trim_start_matches("dialled").parse().unwrap_or(0)
}

/// Returns the `CallSid` of the leg with this number in the call with this key.
#[must_use]
pub fn call_sid(key: &str, leg: u16) -> String {
    let key = u128::from_str_radix(key, 16).unwrap_or(0);
    if leg <= EARLY_LEGS_MAX {
        return format!("CA{:032x}", key ^ u128::from(leg));
    }

    // Calls with the same Call-ID differ only in the second half of their keys, whose lowest bits
    // are always random.
    format!(
        "CA{:016x}{:04x}{LATE_MARKER}{leg:04x}",
        key >> 64,
        key & 0xffff
    )
}

/// Returns the number in the `CallSid` of a late leg.
#[must_use]
pub fn late_leg_number(sid: &str) -> Option<u16> {
    let (start, number) = sid.split_at_checked(sid.len().checked_sub(NUMBER_DIGITS)?)?;
    let number = u16::from_str_radix(number, 16).ok()?;
    (start.starts_with("CA") && start.ends_with(LATE_MARKER)).then_some(number)
}

/// Returns the name of the room for a conference's `FriendlyName`. A name that exceeds the 64 bytes
/// of a room name is shortened, and ends with a hash of the full name.
#[must_use]
pub fn room_name(friendly_name: &str) -> String {
    if friendly_name.len() <= ROOM_BYTES_MAX {
        return friendly_name.to_owned();
    }

    let suffix = format!("~{:016x}", digest(friendly_name));
    let kept = friendly_name.floor_char_boundary(ROOM_BYTES_MAX - suffix.len());
    format!("{}{suffix}", &friendly_name[..kept])
}

/// Returns whether [`room_name`] may have shortened this name.
#[must_use]
pub fn is_shortened(room: &str) -> bool {
    // The cut moves back to a character boundary, so a shortened name can be a few bytes short.
    room.len() > ROOM_BYTES_MAX - size_of::<char>() && room.contains('~')
}

/// Returns the `ConferenceSid` of a room with this `conference_id`.
#[must_use]
pub fn conference_sid(room: &str, id: &str) -> String {
    format!("CF{id}{:016x}", digest(&room_name(room)))
}

/// Returns the conference ID that [`conference_sid`] has put into a SID.
pub(crate) fn conference_id_of(sid: &str) -> Option<u64> {
    let digits = sid.get(PREFIX_LEN..PREFIX_LEN + CONFERENCE_ID_DIGITS)?;
    u64::from_str_radix(digits, 16).ok()
}

/// Returns the `QueueSid` of an account's queue with this name.
#[must_use]
pub fn queue_sid(account_sid: &str, name: &str) -> String {
    let [high, low] = [0, 1].map(|half| digest(&format!("{half} {account_sid} {name}")));
    format!("QU{high:016x}{low:016x}")
}

/// Returns the prefix that the SIDs of all recordings of the call or conference `owner_sid` share.
#[must_use]
pub fn recording_prefix(owner_sid: &str) -> String {
    match late_leg_number(owner_sid) {
        Some(leg) => format!("RE{:012x}{leg:04x}", digest(owner_sid) >> 16),
        None => format!("RE{:016x}", digest(owner_sid)),
    }
}

/// Returns the numbers that the leg of the recording with this SID can have.
pub fn recorded_leg_numbers(recording_sid: &str) -> impl Iterator<Item = u16> {
    let end = PREFIX_LEN + OWNER_HASH_DIGITS;
    let digits = recording_sid.get(end - NUMBER_DIGITS..end);
    let late = digits.and_then(|digits| u16::from_str_radix(digits, 16).ok());
    (0..=EARLY_LEGS_MAX).chain(late)
}

/// The audio of a leg that a recording has.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Track {
    /// What its endpoint sends and receives.
    #[default]
    Both,
    /// What its endpoint sends.
    Inbound,
    /// What its endpoint receives.
    Outbound,
}

impl Track {
    /// Reads a value of `RecordingTrack`, or its abbreviation.
    pub(crate) fn of(text: &str) -> Self {
        match text {
            "inbound" | "in" => Self::Inbound,
            "outbound" | "out" => Self::Outbound,
            _ => Self::Both,
        }
    }

    /// Returns the value of `RecordingTrack`.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Both => "both",
            Self::Inbound => "inbound",
            Self::Outbound => "outbound",
        }
    }
}

/// The name of a recording in a `record` command, which describes the recording to its upload.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RecordingName {
    /// Its `RecordingSid`.
    pub sid: String,
    /// The number of its leg.
    pub leg: u16,
    /// Its `RecordingSource`.
    pub source: String,
    /// Its audio.
    pub track: Track,
}

impl RecordingName {
    /// Reads a name that [`fmt::Display`] has written.
    #[must_use]
    pub fn parse(name: &str) -> Option<Self> {
        let mut words = name.split(' ');
        Some(Self {
            sid: words.next().filter(|sid| is_sid(sid, "RE"))?.to_owned(),
            leg: words.next()?.parse().ok()?,
            source: match words.next()? {
                REST_API_SHORT => REST_API.to_owned(),
                source => source.to_owned(),
            },
            track: Track::of(words.next().unwrap_or_default()),
        })
    }
}

impl fmt::Display for RecordingName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // A name has at most 64 bytes, so its parts are abbreviated.
        let track = match self.track {
            Track::Both => "",
            Track::Inbound => " in",
            Track::Outbound => " out",
        };
        let source = match &*self.source {
            REST_API if self.leg > 999 => REST_API_SHORT,
            source => source,
        };
        write!(f, "{} {} {source}{track}", self.sid, self.leg)
    }
}

/// Returns the `RecordingSid` of one recording of the call or conference `owner_sid`.
#[must_use]
pub fn recording_sid(owner_sid: &str, number: u64) -> String {
    format!("{}{number:016x}", recording_prefix(owner_sid))
}

/// Returns the `TranscriptionSid` of a recording, which has at most one transcription.
#[must_use]
pub fn transcription_sid(recording_sid: &str) -> String {
    recording_sid.replacen("RE", "TR", 1)
}
