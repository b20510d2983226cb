//! The encoding of the B2BUA's [`State`]: positional fields, followed by a [`Tail`].

use std::fmt;

use callring_base::extension::Extensions;
use serde::de::{self, SeqAccess, Visitor};
use serde::ser::SerializeTuple as _;
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use serde_bytes::ByteBuf;

use super::{get, set};
use crate::b2bua::state::{RedialState, State};

/// Implements the encoding and the decoding from one list of the fields. The decoder does not
/// compile if a field of [`State`] is missing from it.
macro_rules! state_layout {
    (positional: [$($field:ident),*], tagged: [$($tag:literal => $tagged:ident),*]) => {
        /// The number of positional fields, and one for the tail.
        const ELEMENTS: usize = [$(stringify!($field)),*].len() + 1;

        impl Serialize for State {
            fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
                let mut fields = Extensions::default();
                $(set(&mut fields, $tag, &self.$tagged);)*

                let mut tuple = serializer.serialize_tuple(ELEMENTS)?;
                $(tuple.serialize_element(&self.$field)?;)*
                tuple.serialize_element(&Tail::of(self, &fields))?;
                tuple.end()
            }
        }

        fn read_state<'de, A: SeqAccess<'de>>(mut input: A) -> Result<State, A::Error> {
            $(let $field = next(&mut input)?;)*
            let tail: Tail<Box<RedialState>> = next(&mut input)?;
            let (expects_third_party, redial, bytes) = tail.into_parts();
            let fields = Extensions::decode(&bytes).map_err(de::Error::custom)?;

            Ok(State {
                $($field,)*
                expects_third_party,
                redial,
                $($tagged: get(&fields, $tag).map_err(de::Error::custom)?,)*
            })
        }
    };
}

state_layout! {
    positional: [
        caller, callee, answered, targets, current_target, takeover_retries, ring_ms, best_failure,
        pending, header_policy, is_looped_back, accepted_refers, mark, checked_mark, adoptions,
        renegotiation, sdp_sync, redirect_history, lookups, replaces, forking, parties
    ],
    tagged: [
        1 => failover, 2 => has_rung, 3 => executes_transfers, 4 => transfers, 5 => forwards,
        6 => users, 7 => replaced_user, 8 => transfer, 9 => internal_target, 10 => replacement,
        11 => codecs, 15 => passes_transfers, 16 => is_rerouted, 17 => referred_leg,
        20 => rings_again, 21 => is_emergency, 22 => max_duration, 30 => early_media,
        31 => ringback, 32 => converted_digits
    ]
}

impl<'de> Deserialize<'de> for State {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_tuple(ELEMENTS, StateVisitor)
    }
}

struct StateVisitor;

impl<'de> Visitor<'de> for StateVisitor {
    type Value = State;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("the state of a B2BUA call")
    }

    fn visit_seq<A: SeqAccess<'de>>(self, input: A) -> Result<State, A::Error> {
        read_state(input)
    }
}

fn next<'de, A: SeqAccess<'de>, T: Deserialize<'de>>(input: &mut A) -> Result<T, A::Error> {
    input
        .next_element()?
        .ok_or_else(|| de::Error::custom("truncated state"))
}

/// The end of the layout. The `bool` in each variant is [`State::expects_third_party`], and the
/// first two variants have the encoding of that `bool` alone. The bytes are the tagged fields.
#[derive(Serialize, Deserialize)]
enum Tail<Redial> {
    False,
    True,
    WithRedial(bool, Redial),
    Extended(bool, Option<Redial>, ByteBuf),
}

impl<'a> Tail<&'a RedialState> {
    /// Returns the first variant that can hold the values.
    fn of(state: &'a State, fields: &Extensions) -> Self {
        let expects_third_party = state.expects_third_party;
        let redial = state.redial.as_deref();
        if !fields.is_empty() {
            return Self::Extended(expects_third_party, redial, fields.encode().into());
        }

        match redial {
            Some(redial) => Self::WithRedial(expects_third_party, redial),
            None if expects_third_party => Self::True,
            None => Self::False,
        }
    }
}

impl<Redial> Tail<Redial> {
    /// Returns the fields of [`Tail::Extended`].
    fn into_parts(self) -> (bool, Option<Redial>, ByteBuf) {
        match self {
            Self::False => (false, None, ByteBuf::new()),
            Self::True => (true, None, ByteBuf::new()),
            Self::WithRedial(expects_third_party, redial) => {
                (expects_third_party, Some(redial), ByteBuf::new())
            }
            Self::Extended(expects_third_party, redial, bytes) => {
                (expects_third_party, redial, bytes)
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use postcard::{from_bytes, to_vec};

    use super::*;

    #[test]
    fn tail_is_a_bool_until_a_tagged_field_is_set() {
        let mut state = State::default();
        let plain = to_vec(&state).unwrap();
        let (tail, positional) = plain.split_last().unwrap();
        assert_eq!(*tail, 0);

        state.expects_third_party = true;
        assert_eq!(to_vec(&state).unwrap(), [positional, &[1]].concat());

        state.transfers = 7;
        let extended = to_vec(&state).unwrap();
        assert_eq!(extended, [positional, &[3, 1, 0, 4, 1, 4, 1, 7]].concat());
        assert_eq!(from_bytes(&extended), Ok(state));
        for cut in 0..extended.len() {
            assert!(
                from_bytes::<State>(&extended[..cut]).is_err(),
                "{cut} bytes"
            );
        }
    }
}
