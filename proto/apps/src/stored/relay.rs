//! The encoding of the states of relayed calls, and of their requests to the media engine.

use std::fmt;
use std::hash::Hasher as _;

use callring_base::extension::{ExtensionError, Extensions, Suffix, Tag, last_section};
use serde::{Deserialize, Deserializer, Serialize, Serializer, de, ser};
use serde_bytes::ByteBuf;

use super::{encode, get, set};
use crate::b2bua::auto_relay::{AutoRelayed, MediaPath, MediaState};
use crate::b2bua::relay_queue::Relayed;
use crate::media::relay_session::{CallSide, RelayContext, RelayRequest, RelayedSdp};

impl Serialize for Relayed {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let fields = (
            &self.b2bua,
            &self.sessions,
            &self.offers,
            &self.second_session_legs,
            &self.deferred,
            &self.queue,
            self.callee_offered,
            &self.outstanding,
            self.request_number,
            self.engine_failures,
            &self.retired,
            self.paused,
        );
        match &self.context {
            Some(_) => (fields, &self.context).serialize(serializer),
            None => fields.serialize(serializer),
        }
    }
}

impl<'de> Deserialize<'de> for Relayed {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let (
            b2bua,
            sessions,
            offers,
            second_session_legs,
            deferred,
            queue,
            callee_offered,
            outstanding,
            request_number,
            engine_failures,
            retired,
            paused,
            ContextSection(context),
        ) = Deserialize::deserialize(deserializer)?;

        Ok(Self {
            b2bua,
            sessions,
            offers,
            second_session_legs,
            deferred,
            queue,
            callee_offered,
            outstanding,
            request_number,
            engine_failures,
            retired,
            paused,
            context,
        })
    }
}

/// [`Relayed::context`]. The state may end before it.
struct ContextSection(Option<RelayContext>);

impl<'de> Deserialize<'de> for ContextSection {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let mut contexts = last_section(deserializer)?.unwrap_or_default();
        match contexts.len() {
            0 | 1 => Ok(Self(contexts.pop())),
            _ => Err(de::Error::custom("invalid relay context")),
        }
    }
}

/// The tags of the fields of a [`MediaState`].
const PATH: Tag = 1;
const RELAYED: Tag = 2;

/// The state of the B2BUA, followed by tagged fields. A member that runs the B2BUA alone ignores
/// them, and continues the call with direct media.
impl Serialize for AutoRelayed {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        if self.media.path == MediaPath::OnDemand {
            return self.b2bua.serialize(serializer);
        }

        let path = postcard::to_vec(&self.media.path).map_err(ser::Error::custom)?;
        let mut fields = vec![(PATH, ByteBuf::from(path))];
        if let Some(relayed) = &self.media.relayed {
            let relayed = postcard::to_vec(relayed).map_err(ser::Error::custom)?;
            fields.push((RELAYED, relayed.into()));
        }
        (&self.b2bua, fields).serialize(serializer)
    }
}

impl<'de> Deserialize<'de> for AutoRelayed {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let (b2bua, media) = Deserialize::deserialize(deserializer)?;
        Ok(Self { b2bua, media })
    }
}

impl<'de> Deserialize<'de> for MediaState {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let fields: Option<Vec<(Tag, ByteBuf)>> = last_section(deserializer)?;

        let mut media = Self::default();
        for (tag, bytes) in fields.into_iter().flatten() {
            match tag {
                PATH => media.path = postcard::from_bytes(&bytes).map_err(de::Error::custom)?,
                RELAYED => {
                    media.relayed = Some(postcard::from_bytes(&bytes).map_err(de::Error::custom)?);
                }
                _ => {}
            }
        }
        Ok(media)
    }
}

/// The tags of the fields of a [`RelayContext`] that its positional layout lacks.
const IS_OPTIONAL: Tag = 1;
const INSERTS_DIGITS: Tag = 10;
const TONE: Tag = 11;

impl RelayRequest {
    /// Encodes a task's payload: the request, the context, and tagged fields.
    pub(crate) fn encode(&self, context: &RelayContext) -> Vec<u8> {
        let mut fields = Extensions::default();
        set(&mut fields, IS_OPTIONAL, &context.is_optional);
        set(&mut fields, INSERTS_DIGITS, &context.inserts_digits);
        set(&mut fields, TONE, &context.tone);
        encode(&(self, context), &fields)
    }

    /// Decodes a task's payload, which may end before the context.
    ///
    /// # Errors
    /// If the payload is damaged.
    pub fn decode(payload: &[u8]) -> Result<(Self, RelayContext), ExtensionError> {
        let (request, mut suffix) = Suffix::split(payload)?;
        let mut context: RelayContext = suffix.section()?.unwrap_or_default();
        let fields = suffix.finish()?;
        context.is_optional = get(&fields, IS_OPTIONAL)?;
        context.inserts_digits = get(&fields, INSERTS_DIGITS)?;
        context.tone = get(&fields, TONE)?;
        Ok((request, context))
    }
}

/// Begins the line for [`RelayedSdp::required_protocol`].
const PROTOCOL_LINE: &str = "a=callring-protocol:";

/// Returns the line for [`RelayedSdp::to_ipv6`].
const fn family_line(is_ipv6: bool) -> &'static str {
    match is_ipv6 {
        true => "a=callring-recipient:IP6\r\n",
        false => "a=callring-recipient:IP4\r\n",
    }
}

/// The description of a [`RelayedSdp`] as it is stored. The layout has no fields for the required
/// protocol and the address family, so they are its last two lines.
struct StoredDescription<'a>(&'a RelayedSdp);

impl fmt::Display for StoredDescription<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0.description)?;
        if let Some(protocol) = &self.0.required_protocol {
            write!(f, "{PROTOCOL_LINE}{protocol}\r\n")?;
        }
        f.write_str(self.0.to_ipv6.map_or("", family_line))
    }
}

impl Serialize for StoredDescription<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(self)
    }
}

impl Serialize for RelayedSdp {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        (self.by, StoredDescription(self), self.to_browser).serialize(serializer)
    }
}

impl<'de> Deserialize<'de> for RelayedSdp {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let (by, mut description, to_browser) = Deserialize::deserialize(deserializer)?;
        let to_ipv6 = take_family_line(&mut description);
        let required_protocol = take_protocol_line(&mut description);

        Ok(Self {
            by,
            description,
            to_browser,
            required_protocol,
            to_ipv6,
        })
    }
}

/// Removes a [`family_line`] from the end of `text`, and returns whether it names IPv6.
fn take_family_line(text: &mut String) -> Option<bool> {
    let is_ipv6 = [false, true]
        .into_iter()
        .find(|is_ipv6| text.ends_with(family_line(*is_ipv6)))?;
    text.truncate(text.len() - family_line(is_ipv6).len());
    Some(is_ipv6)
}

/// Removes a [`PROTOCOL_LINE`] from the end of `text`, and returns its value.
fn take_protocol_line(text: &mut String) -> Option<String> {
    let lines = text.strip_suffix("\r\n")?;
    let start = lines.rfind('\n').map_or(0, |index| index + 1);
    let protocol = lines[start..].strip_prefix(PROTOCOL_LINE)?.to_owned();
    text.truncate(start);
    Some(protocol)
}

impl RelayedSdp {
    /// Returns the hash under which a session caches the rewritten SDP. It ignores the `o=` line
    /// and the address family.
    pub(crate) fn fingerprint(&self) -> u64 {
        // The hashes in records of release 3bb3eee begin with 0 or 1, and must not match. That
        // release names forks differently on the engine, so its offers have to be repeated.
        let mut hasher = siphasher::sip::SipHasher13::new();
        hasher.write_u8(2 + u8::from(self.by == CallSide::Caller));

        let lines = self.description.split_inclusive('\n');
        for line in lines.filter(|line| !line.starts_with("o=")) {
            hasher.write(line.as_bytes());
        }
        if let Some(protocol) = &self.required_protocol {
            for part in [PROTOCOL_LINE, protocol, "\r\n"] {
                hasher.write(part.as_bytes());
            }
        }
        hasher.finish()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::b2bua::State;
    use crate::media::relay_session::RelayOp;

    #[test]
    fn context_is_an_optional_suffix_of_the_state() {
        let encoded = [None, Some(RelayContext::default())].map(|context| {
            let state = Relayed {
                context,
                ..Relayed::default()
            };
            let bytes = postcard::to_vec(&state).unwrap();
            assert_eq!(
                postcard::from_bytes::<Relayed>(&bytes).unwrap().context,
                state.context
            );
            bytes
        });
        assert!(encoded[1].starts_with(&encoded[0]));
    }

    #[test]
    fn released_state_is_read_unless_it_is_damaged() {
        let golden = include_bytes!("../../../tests/golden/46a28dd8/relay-state.bin");
        let read = postcard::from_bytes::<Relayed>;
        let mut state = Relayed::default();
        let original = postcard::to_vec(&state).unwrap().len();
        state.context = Some(RelayContext {
            profile: None,
            sibling: vec![7, 1],
            is_monitored: true,
            hold: Some("hold.wav".into()),
            ..RelayContext::default()
        });
        assert_eq!(postcard::to_vec(&state).unwrap(), golden);
        assert_eq!(read(golden).unwrap().context, state.context);
        for cut in original + 1..golden.len() {
            assert!(read(&golden[..cut]).is_err(), "{cut} bytes");
        }
        let mut damaged = golden.to_vec();
        damaged[original] = 2;
        assert!(postcard::from_bytes::<Relayed>(&damaged).is_err());
    }

    #[test]
    fn state_extends_that_of_the_b2bua() {
        let plain = postcard::to_vec(&State::default()).unwrap();
        let mut state: AutoRelayed = postcard::from_bytes(&plain).unwrap();
        assert_eq!(postcard::to_vec(&state).unwrap(), plain);

        let relayed = Relayed {
            request_number: 7,
            ..Relayed::default()
        };
        state.media = MediaState {
            path: MediaPath::Relayed,
            relayed: Some(Box::new(relayed)),
        };
        let extended = postcard::to_vec(&state).unwrap();
        assert_eq!(postcard::from_bytes(&extended), Ok(State::default()));

        let media = postcard::from_bytes::<AutoRelayed>(&extended)
            .unwrap()
            .media;
        assert_eq!(media.path, MediaPath::Relayed);
        assert_eq!(media.relayed.unwrap().request_number, 7);
        for cut in plain.len() + 1..extended.len() {
            assert!(postcard::from_bytes::<AutoRelayed>(&extended[..cut]).is_err());
        }
    }

    #[test]
    fn protocol_and_family_are_the_last_lines_of_the_description() {
        let sdp = RelayedSdp {
            by: CallSide::Caller,
            description: "v=0\r\n".into(),
            to_browser: false,
            required_protocol: Some("RTP/SAVP".into()),
            to_ipv6: Some(true),
        };
        let hashed = "v=0\r\na=callring-protocol:RTP/SAVP\r\n";
        let text = format!("{hashed}a=callring-recipient:IP6\r\n");
        let bytes = postcard::to_vec(&(CallSide::Caller, text, false)).unwrap();
        assert_eq!(postcard::to_vec(&sdp).unwrap(), bytes);
        assert_eq!(postcard::from_bytes(&bytes), Ok(sdp.clone()));

        let mut hasher = siphasher::sip::SipHasher13::new();
        hasher.write_u8(3);
        hasher.write(hashed.as_bytes());
        assert_eq!(sdp.fingerprint(), hasher.finish());
    }

    #[test]
    fn damaged_context_is_not_taken_for_an_absent_one() {
        let request = RelayRequest {
            memo: Vec::new(),
            number: 1,
            op: RelayOp::Attend,
        };
        let context = RelayContext {
            is_monitored: true,
            ..RelayContext::default()
        };
        let original = postcard::to_vec(&request).unwrap().len();
        let payload = request.encode(&context);
        let read = |length| RelayRequest::decode(&payload[..length]).map(|(_, context)| context);
        assert_eq!(read(payload.len()), Ok(context));
        assert_eq!(read(original), Ok(RelayContext::default()));
        for cut in original + 1..payload.len() {
            assert!(read(cut).is_err(), "{cut} bytes");
        }
    }
}
