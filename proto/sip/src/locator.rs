//! Locators: the encrypted routing information in local tags and Via branches (SIP.md S2.2, S2.3).
//!
//! Any node of the cluster may receive a message, and must find its call. Every local tag and
//! branch is therefore a *sealed* token: it is encrypted and authenticated with the cluster key,
//! and bound to the Call-ID of its leg. It contains the *call key*, which is the cluster's own ID
//! for the call ([`CallId`], not the SIP Call-ID), and a hint at the owner. Any member can open a
//! token without a lookup. An observer can neither identify a node nor correlate the two legs of a
//! B2BUA call. A token that is forged, or was made for another dialog or purpose, fails to open.
//!
//! ```text
//! plaintext   call key 16 | owner hint 2 | random 5                big-endian, 23 bytes
//! AES-SIV     associated data: [purpose, head], leg's Call-ID      RFC 5297, 32-byte key
//! token       head 1 | SIV 16 | ciphertext 23                      40 bytes
//!             head = format version << 4 | key id
//! text        base32, lower-case, no padding: 64 characters; read in any case
//! tag         text                                                 64 characters
//! branch      "z9hG4bK" text                                       71 characters
//! ```
//!
//! A digest nonce uses the same format, with the two fields of [`Nonce`] in place of the call key.
//! No Call-ID is in its associated data, so it is still recognised as ours in another call.
//!
//! [`Sealer::seal_secret`] encrypts data of any length with the same key, in a layout of its own.
//!
//! Stateless final responses use a different To tag (RFC 3261 8.2.7): the digit `0`, which does not
//! occur in base32, followed by a keyed hash of the request.

use std::fmt;
use std::hash::Hasher as _;

use aes_siv::KeyInit as _;
use aes_siv::siv::Aes128Siv;
use callring_base::ids::{CallId, NodeId};
use callring_base::rng::Rng;
use data_encoding::BASE32_NOPAD_NOCASE as BASE32;
use rand::Rng as _;
use siphasher::sip::SipHasher24;
use siphasher::sip128::{Hasher128 as _, SipHasher24 as SipHasher24x128};

use super::transaction::key::{COOKIE, id_of_branch};

/// The length of a sealed tag.
pub const TAG_CHARS: usize = 64;
/// The length of a sealed branch.
pub const BRANCH_CHARS: usize = TAG_CHARS + COOKIE.len();
/// The length of the To tag of a stateless response.
pub const STATELESS_TAG_CHARS: usize = 27;

/// The version of the token's format.
const FORMAT: u8 = 1;
const KEY_ID_MAX: u8 = 0x0f;
const CALL_BYTES: usize = 16;
const HINT_BYTES: usize = 2;
const RANDOM_BYTES: usize = 5;
const PLAIN_BYTES: usize = CALL_BYTES + HINT_BYTES + RANDOM_BYTES;
const SIV_BYTES: usize = 16;
const TOKEN_BYTES: usize = 1 + SIV_BYTES + PLAIN_BYTES;
/// The prefix of a stateless tag. It is not in the base32 alphabet, so no sealed tag starts with
/// it.
const STATELESS_PREFIX: char = '0';

/// The Call-ID in the associated data of a digest nonce, which is not bound to a leg.
const NO_CALL_ID: &[u8] = b"";

/// The purpose byte that distinguishes sealed data from tags and branches.
const SECRET_PURPOSE: u8 = b's';
/// The length of the random salt in sealed data.
pub const SALT_BYTES: usize = 16;

/// The contents of a sealed tag or branch.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Locator {
    /// The call to which the dialog or transaction belongs.
    pub call: CallId,
    /// The [`owner_hint`] of the call's owner when the token was made. It is only a hint: the owner
    /// may have changed, and two nodes can have the same value.
    pub hint: u16,
}

/// The contents of a sealed digest nonce (RFC 7616 3.3).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Nonce {
    /// The nonce epoch in which it was issued: a counter that all members advance together.
    pub epoch: u32,
    /// A [`Sealer::fingerprint`] of the Call-ID and source IP for which it is valid, shortened to
    /// 64 bits.
    pub scope: u64,
}

impl Nonce {
    /// Packs the nonce into a [`Locator`], which is the plaintext of a token. The result does not
    /// identify a call.
    fn to_payload(self) -> Locator {
        let call = CallId {
            position: self.scope,
            nonce: self.epoch.into(),
        };
        Locator { call, hint: 0 }
    }

    /// The inverse of [`Self::to_payload`].
    fn from_payload(payload: Locator) -> Option<Self> {
        Some(Self {
            epoch: u32::try_from(payload.call.nonce).ok()?,
            scope: payload.call.position,
        })
    }
}

/// The owner hint for `node`: the low 16 bits of its ID.
#[must_use]
pub fn owner_hint(node: NodeId) -> u16 {
    u16::try_from(node.0 & u64::from(u16::MAX)).unwrap_or_default()
}

/// An AES-SIV key and its ID.
#[derive(Clone, PartialEq, Eq)]
pub struct SealKey {
    /// The key ID that tokens carry, from 0 to 15.
    pub id: u8,
    /// 256 bits from a CSPRNG.
    pub key: [u8; 32],
}

impl SealKey {
    /// The first byte of everything that this key seals: the format version and the key ID.
    const fn head(&self) -> u8 {
        (FORMAT << 4) | self.id
    }
}

impl fmt::Debug for SealKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "SealKey #{} (secret)", self.id)
    }
}

/// The cluster secrets for locators. They must be the same on all members.
#[derive(Clone, PartialEq, Eq)]
pub struct SealKeys {
    /// The key that seals new tokens and opens them.
    pub current: SealKey,
    /// A key that only opens tokens. To rotate keys, first set the new key here on every member,
    /// then swap the two everywhere, and drop the old key once its last dialog has ended.
    pub previous: Option<SealKey>,
    /// The key that hashes a Call-ID to a position on the cluster's consistent hash ring. It never
    /// rotates, since live calls would move.
    pub position_secret: [u8; 16],
    /// The key for the To tags of stateless responses. It can be changed at any time.
    pub stateless_secret: [u8; 16],
}

impl fmt::Debug for SealKeys {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SealKeys")
            .field("current", &self.current)
            .field("previous", &self.previous)
            .finish_non_exhaustive()
    }
}

/// An invalid key configuration.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum BadSealKeys {
    /// A key ID does not fit in four bits.
    #[error("key id {0} is above 15")]
    IdTooLarge(u8),
    /// Both keys have the same ID, so a token could not identify its key.
    #[error("the current and the previous key both have id {0}")]
    SameId(u8),
}

/// Seals and opens a cluster's tags, branches and nonces.
#[derive(Clone, Debug)]
pub struct Sealer {
    keys: SealKeys,
}

/// The use of a token. A token sealed for one purpose never opens for another.
#[derive(Clone, Copy)]
enum Purpose {
    Tag,
    Branch,
    Nonce,
}

impl Purpose {
    const fn byte(self) -> u8 {
        match self {
            Self::Tag => b't',
            Self::Branch => b'b',
            Self::Nonce => b'n',
        }
    }
}

impl Sealer {
    /// Creates a sealer.
    ///
    /// # Errors
    /// If a key ID is above 15, or both keys have the same ID.
    pub fn new(keys: SealKeys) -> Result<Self, BadSealKeys> {
        let current = keys.current.id;
        let previous = keys.previous.as_ref().map(|key| key.id);
        if let Some(id) = [current]
            .into_iter()
            .chain(previous)
            .find(|id| *id > KEY_ID_MAX)
        {
            return Err(BadSealKeys::IdTooLarge(id));
        }
        if previous == Some(current) {
            return Err(BadSealKeys::SameId(current));
        }

        Ok(Self { keys })
    }

    /// The position on the consistent hash ring of a call whose first leg has this Call-ID. It
    /// determines which members store the call (SIP.md S2.1).
    #[must_use]
    pub fn position(&self, call_id: &[u8]) -> u64 {
        let mut hash = SipHasher24::new_with_key(&self.keys.position_secret);
        hash.write(call_id);
        hash.finish()
    }

    /// A keyed hash of `parts`, such as a transaction key. It is the same on every member and
    /// unpredictable to outsiders (SIP.md S3.1). Each part is length-prefixed.
    #[must_use]
    pub fn fingerprint(&self, parts: &[&[u8]]) -> u128 {
        hash_parts(&self.keys.position_secret, parts)
    }

    /// Creates a local tag of [`TAG_CHARS`] characters for the leg with this Call-ID.
    pub fn seal_tag(&self, leg_call_id: &[u8], locator: Locator, rng: &mut Rng) -> Box<str> {
        self.seal(Purpose::Tag, leg_call_id, locator, rng)
            .into_boxed_str()
    }

    /// Opens a local tag with at most one decryption. Returns `None` if the tag is not ours or was
    /// made for another Call-ID; the request then gets 481, or is dropped if it is an ACK (SIP.md
    /// S2.3).
    #[must_use]
    pub fn open_tag(&self, leg_call_id: &[u8], tag: &str) -> Option<Locator> {
        self.open(Purpose::Tag, leg_call_id, tag)
    }

    /// Creates a branch of [`BRANCH_CHARS`] characters for a request on the leg with this Call-ID.
    pub fn seal_branch(&self, leg_call_id: &[u8], locator: Locator, rng: &mut Rng) -> Box<str> {
        let token = self.seal(Purpose::Branch, leg_call_id, locator, rng);
        format!("{COOKIE}{token}").into_boxed_str()
    }

    /// Opens a branch with at most one decryption. Returns `None` in the same cases as
    /// [`Sealer::open_tag`]; the response is then dropped as stray.
    #[must_use]
    pub fn open_branch(&self, leg_call_id: &[u8], branch: &str) -> Option<Locator> {
        self.open(Purpose::Branch, leg_call_id, id_of_branch(branch)?)
    }

    /// Creates a unique digest nonce of [`TAG_CHARS`] characters.
    pub(crate) fn seal_nonce(&self, nonce: Nonce, rng: &mut Rng) -> Box<str> {
        let token = self.seal(Purpose::Nonce, NO_CALL_ID, nonce.to_payload(), rng);
        token.into_boxed_str()
    }

    /// Opens a digest nonce. Returns `None` if this cluster did not issue it.
    #[must_use]
    pub(crate) fn open_nonce(&self, text: &str) -> Option<Nonce> {
        Nonce::from_payload(self.open(Purpose::Nonce, NO_CALL_ID, text)?)
    }

    /// The To tag of a stateless final response (RFC 3261 8.2.7). Every member computes the same
    /// tag for each retransmission of the request.
    ///
    /// `parts` identify the request and are length-prefixed. So that the ACK can be recognised,
    /// pass only fields that it repeats: top Via branch and sent-by, From tag, Call-ID, CSeq
    /// number.
    #[must_use]
    pub fn stateless_tag(&self, parts: &[&[u8]]) -> Box<str> {
        let digest = hash_parts(&self.keys.stateless_secret, parts).to_be_bytes();
        format!("{STATELESS_PREFIX}{}", to_text(&digest)).into_boxed_str()
    }

    /// Whether `tag` equals [`Sealer::stateless_tag`] for these parts, ignoring case. If so, an ACK
    /// with this tag acknowledges such a response.
    ///
    /// This is false for a genuine ACK if the secret has changed, or if the client does not repeat
    /// its Via (RFC 2543). ACKs are therefore absorbed on [`is_stateless_tag`] alone, which is safe
    /// because an ACK gets no response and no dialog has such a tag.
    #[must_use]
    pub fn is_stateless_tag_of(&self, parts: &[&[u8]], tag: &str) -> bool {
        is_stateless_tag(tag) && self.stateless_tag(parts).eq_ignore_ascii_case(tag)
    }

    /// Builds the text of a token with the current key. The random bytes make two tokens for the
    /// same locator look unrelated.
    fn seal(
        &self,
        purpose: Purpose,
        leg_call_id: &[u8],
        locator: Locator,
        rng: &mut Rng,
    ) -> String {
        let mut random = [0; RANDOM_BYTES];
        rng.fill_bytes(&mut random);

        let mut body = [0; PLAIN_BYTES];
        let plain = locator
            .call
            .to_bytes()
            .into_iter()
            .chain(locator.hint.to_be_bytes());
        for (slot, byte) in body.iter_mut().zip(plain.chain(random)) {
            *slot = byte;
        }

        let key = &self.keys.current;
        let head = key.head();
        #[expect(
            clippy::expect_used,
            reason = "RFC 5297 2.4 allows 126 headers, these are two"
        )]
        let siv = Aes128Siv::new(&key.key.into())
            .encrypt_inout_detached(
                [&[purpose.byte(), head][..], leg_call_id],
                body.as_mut_slice().into(),
            )
            .expect("two headers are few enough");

        let mut token = Vec::with_capacity(TOKEN_BYTES);
        token.push(head);
        token.extend_from_slice(&siv);
        token.extend_from_slice(&body);
        to_text(&token)
    }

    /// Decrypts the text of a token. Returns `None` if it is malformed, names an unknown key or
    /// format, or is not authentic for this purpose and Call-ID.
    fn open(&self, purpose: Purpose, leg_call_id: &[u8], text: &str) -> Option<Locator> {
        let token: [u8; TOKEN_BYTES] = from_text(text)?;
        let ([head], rest) = token.split_first_chunk::<1>()?;
        let (siv, rest) = rest.split_first_chunk::<SIV_BYTES>()?;
        let mut body = <[u8; PLAIN_BYTES]>::try_from(rest).ok()?;

        let key = self.key_for(*head)?;

        Aes128Siv::new(&key.key.into())
            .decrypt_inout_detached(
                [&[purpose.byte(), *head][..], leg_call_id],
                body.as_mut_slice().into(),
                &(*siv).into(),
            )
            .ok()?;

        let (call, rest) = body.split_first_chunk::<CALL_BYTES>()?;
        let (hint, _random) = rest.split_first_chunk::<HINT_BYTES>()?;
        Some(Locator {
            call: CallId::from_bytes(*call),
            hint: u16::from_be_bytes(*hint),
        })
    }

    /// Encrypts `plain` with the cluster key, so that only members can open it, with the same
    /// `context`. The layout is head 1 | salt 16 | SIV 16 | ciphertext. `salt` must be random, so
    /// that equal plaintexts look different.
    #[must_use]
    pub fn seal_secret(&self, context: &[u8], plain: &[u8], salt: [u8; SALT_BYTES]) -> Vec<u8> {
        let key = &self.keys.current;
        let head = key.head();
        let mut body = plain.to_vec();

        #[expect(
            clippy::expect_used,
            reason = "RFC 5297 2.4 allows 126 headers, these are three"
        )]
        let siv = Aes128Siv::new(&key.key.into())
            .encrypt_inout_detached(
                [&[SECRET_PURPOSE, head][..], context, &salt],
                body.as_mut_slice().into(),
            )
            .expect("three headers are few enough");

        [&[head][..], &salt, &siv, &body].concat()
    }

    /// Decrypts sealed data. Returns `None` if it is not authentic or was sealed with another
    /// context.
    #[must_use]
    pub fn open_secret(&self, context: &[u8], sealed: &[u8]) -> Option<Vec<u8>> {
        let ([head], rest) = sealed.split_first_chunk::<1>()?;
        let (salt, rest) = rest.split_first_chunk::<SALT_BYTES>()?;
        let (siv, body) = rest.split_first_chunk::<SIV_BYTES>()?;
        let mut body = body.to_vec();

        let key = self.key_for(*head)?;
        Aes128Siv::new(&key.key.into())
            .decrypt_inout_detached(
                [&[SECRET_PURPOSE, *head][..], context, salt],
                body.as_mut_slice().into(),
                &(*siv).into(),
            )
            .ok()?;
        Some(body)
    }

    /// The key that sealed data whose first byte is `head`.
    fn key_for(&self, head: u8) -> Option<&SealKey> {
        std::iter::once(&self.keys.current)
            .chain(&self.keys.previous)
            .find(|key| key.head() == head)
    }
}

/// Whether `tag` has the format of a stateless response's To tag. This does not authenticate it. No
/// local dialog has such a tag, so an ACK with it is absorbed and any other request gets 481.
#[must_use]
pub fn is_stateless_tag(tag: &str) -> bool {
    tag.strip_prefix(STATELESS_PREFIX)
        .is_some_and(|text| from_text::<16>(text).is_some())
}

/// A keyed hash of `parts`. Each is prefixed with its length, so that moving a byte from one part
/// to the next changes the input.
fn hash_parts(secret: &[u8; 16], parts: &[&[u8]]) -> u128 {
    let mut hash = SipHasher24x128::new_with_key(secret);
    for part in parts {
        hash.write(&u64::try_from(part.len()).unwrap_or(u64::MAX).to_be_bytes());
        hash.write(part);
    }
    u128::from(hash.finish128())
}

/// Lower-case base32.
fn to_text(bytes: &[u8]) -> String {
    let mut text = BASE32.encode(bytes);
    text.make_ascii_lowercase();
    text
}

/// Decodes exactly `N` bytes of base32, ignoring case. The length is checked first to bound the
/// cost for hostile input.
fn from_text<const N: usize>(text: &str) -> Option<[u8; N]> {
    if text.len() != BASE32.encode_len(N) {
        return None;
    }

    let mut bytes = [0; N];
    let decoded_len = BASE32.decode_mut(text.as_bytes(), &mut bytes).ok()?;
    (decoded_len == N).then_some(bytes)
}

#[cfg(test)]
mod tests {
    use callring_base::rng::from_seed;

    use super::*;

    const LEG: &[u8] = b"a84b4c76e66710@pc33.example.com";
    const LOCATOR: Locator = Locator {
        call: CallId {
            position: 0x0123_4567_89ab_cdef,
            nonce: 42,
        },
        hint: 0xbeef,
    };

    fn key(id: u8) -> SealKey {
        SealKey {
            id,
            key: std::array::from_fn(|at| id ^ u8::try_from(at).unwrap()),
        }
    }

    fn keys(current: u8, previous: Option<u8>) -> SealKeys {
        SealKeys {
            current: key(current),
            previous: previous.map(key),
            position_secret: [7; 16],
            stateless_secret: [8; 16],
        }
    }

    fn sealer(current: u8, previous: Option<u8>) -> Sealer {
        Sealer::new(keys(current, previous)).unwrap()
    }

    fn rng() -> Rng {
        from_seed([9; 32])
    }

    #[test]
    fn tokens_round_trip_ignoring_case() {
        let (sealer, mut rng) = (sealer(3, None), rng());
        let tag = sealer.seal_tag(LEG, LOCATOR, &mut rng);
        let branch = sealer.seal_branch(LEG, LOCATOR, &mut rng);
        assert_eq!((tag.len(), branch.len()), (TAG_CHARS, BRANCH_CHARS));
        const { assert!(TAG_CHARS <= 64 && BRANCH_CHARS <= 80) };
        let plain = |c: char| c.is_ascii_lowercase() || ('2'..='7').contains(&c);
        assert!(tag.chars().all(plain), "{tag}");
        for text in [tag.to_string(), tag.to_ascii_uppercase()] {
            assert_eq!(sealer.open_tag(LEG, &text), Some(LOCATOR));
        }
        for text in [branch.to_string(), branch.to_ascii_uppercase()] {
            assert_eq!(sealer.open_branch(LEG, &text), Some(LOCATOR));
        }
    }

    #[test]
    fn nonce_and_tag_are_not_interchangeable() {
        let (sealer, mut rng) = (sealer(3, None), rng());
        let nonce = Nonce {
            epoch: u32::MAX,
            scope: 7,
        };
        let text = sealer.seal_nonce(nonce, &mut rng);
        assert_eq!(sealer.open_nonce(&text), Some(nonce));
        assert_ne!(
            text,
            sealer.seal_nonce(nonce, &mut rng),
            "nonces are unique"
        );
        assert_eq!(sealer.open_tag(b"", &text), None);
        assert_eq!(
            sealer.open_nonce(&sealer.seal_tag(b"", LOCATOR, &mut rng)),
            None
        );
    }

    // An observer must not be able to correlate two tags of one call.
    #[test]
    fn two_tags_of_one_call_share_only_the_head() {
        let (sealer, mut rng) = (sealer(3, None), rng());
        let first = sealer.seal_tag(LEG, LOCATOR, &mut rng);
        for leg in [LEG, b"another leg"] {
            let second = sealer.seal_tag(leg, LOCATOR, &mut rng);
            let equal = first
                .bytes()
                .zip(second.bytes())
                .filter(|(a, b)| a == b)
                .count();
            assert!(equal < TAG_CHARS / 4, "{first} {second}");
        }
    }

    #[test]
    fn another_call_id_purpose_or_key_does_not_open() {
        let (ours, mut rng) = (sealer(3, None), rng());
        let tag = ours.seal_tag(LEG, LOCATOR, &mut rng);
        let branch = ours.seal_branch(LEG, LOCATOR, &mut rng);
        assert_eq!(ours.open_tag(b"another leg", &tag), None);
        assert_eq!(ours.open_tag(&LEG.to_ascii_uppercase(), &tag), None);
        assert_eq!(ours.open_branch(b"another leg", &branch), None);
        assert_eq!(ours.open_tag(LEG, &branch), None);
        assert_eq!(ours.open_branch(LEG, &tag), None);
        assert_eq!(ours.open_tag(LEG, &branch[COOKIE.len()..]), None);
        assert_eq!(ours.open_branch(LEG, &format!("{COOKIE}{tag}")), None);
        assert_eq!(sealer(4, None).open_tag(LEG, &tag), None);
        let mut other_keys = keys(3, None);
        other_keys.current.key[31] ^= 1;
        assert_eq!(Sealer::new(other_keys).unwrap().open_tag(LEG, &tag), None);
    }

    #[test]
    fn changing_any_bit_or_character_invalidates_a_tag() {
        let sealer = sealer(3, Some(2));
        let tag = sealer.seal_tag(LEG, LOCATOR, &mut rng());
        let token: [u8; TOKEN_BYTES] = from_text(&tag).unwrap();
        for bit in 0..TOKEN_BYTES * 8 {
            let mut changed = token;
            changed[bit / 8] ^= 1 << (bit % 8);
            assert_eq!(sealer.open_tag(LEG, &to_text(&changed)), None, "bit {bit}");
        }
        for at in 0..tag.len() {
            let mut changed = tag.clone().into_string();
            let other = if &tag[at..=at] == "q" { "r" } else { "q" };
            changed.replace_range(at..=at, other);
            assert_eq!(sealer.open_tag(LEG, &changed), None, "character {at}");
        }
    }

    #[test]
    fn malformed_tokens_do_not_open() {
        let sealer = sealer(3, None);
        let tag = sealer.seal_tag(LEG, LOCATOR, &mut rng());
        let long = format!("{tag}{tag}");
        let marks = "é".repeat(TAG_CHARS / 2);
        for bad in [
            "",
            "a",
            "z9hG4bK",
            &tag[1..],
            &long,
            &marks,
            &"0".repeat(64),
            &"=".repeat(64),
        ] {
            assert_eq!(sealer.open_tag(LEG, bad), None, "{bad}");
            assert_eq!(sealer.open_branch(LEG, bad), None, "{bad}");
            assert_eq!(
                sealer.open_branch(LEG, &format!("{COOKIE}{bad}")),
                None,
                "{bad}"
            );
        }
    }

    #[test]
    fn both_keys_open_during_rotation() {
        let (before, after) = (sealer(3, Some(4)), sealer(4, Some(3)));
        let (old, new) = (
            before.seal_tag(LEG, LOCATOR, &mut rng()),
            after.seal_tag(LEG, LOCATOR, &mut rng()),
        );
        for member in [&before, &after] {
            assert_eq!(member.open_tag(LEG, &old), Some(LOCATOR));
            assert_eq!(member.open_tag(LEG, &new), Some(LOCATOR));
            assert_eq!(member.position(LEG), before.position(LEG));
        }
        assert_eq!(sealer(4, None).open_tag(LEG, &old), None);
    }

    #[test]
    fn invalid_keys_are_rejected_and_debug_hides_keys() {
        let refused = |current, previous| Sealer::new(keys(current, previous)).err();
        assert_eq!(refused(16, None), Some(BadSealKeys::IdTooLarge(16)));
        assert_eq!(refused(1, Some(99)), Some(BadSealKeys::IdTooLarge(99)));
        assert_eq!(refused(1, Some(1)), Some(BadSealKeys::SameId(1)));
        assert_eq!(refused(15, Some(0)), None);
        let printed = format!("{:?}", sealer(3, Some(4)));
        let known = "Sealer { keys: SealKeys { current: SealKey #3 (secret), \
                     previous: Some(SealKey #4 (secret)), .. } }";
        assert_eq!(printed, known);
    }

    // Tags outlive releases, so the format must not change unnoticed. Never remove these values.
    #[test]
    fn golden_tokens() {
        let (sealer, mut rng) = (sealer(3, None), rng());
        let tag = "cpzxd5ugqxan7r44pizxx3ph2jo4vfjryrhk7mcdhzxx2wgu7nnx7sawmuymo7b7";
        let branch = "z9hG4bKcnzqqet6jj7dskx2qblf3wbdzon3bmbfw5oocijbhhpxiky462s6huoypmlhzd74";
        assert_eq!(&*sealer.seal_tag(LEG, LOCATOR, &mut rng), tag);
        assert_eq!(&*sealer.seal_branch(LEG, LOCATOR, &mut rng), branch);
        assert_eq!(sealer.open_tag(LEG, tag), Some(LOCATOR));
        assert_eq!(sealer.open_branch(LEG, branch), Some(LOCATOR));
        assert_eq!(sealer.position(LEG), 0x21da_5935_4fcf_bc66);
        assert_eq!(
            &*sealer.stateless_tag(&[b"z9hG4bKx", LEG]),
            "0spprtwenznv5w2w5vibbxw5ce4"
        );
    }

    #[test]
    fn a_stateless_tag_is_a_function_of_the_request() {
        let sealer = sealer(3, None);
        let parts: &[&[u8]] = &[b"z9hG4bKx", LEG, b"1"];
        let tag = sealer.stateless_tag(parts);
        assert_eq!(tag, sealer.stateless_tag(parts));
        assert_eq!(tag.len(), STATELESS_TAG_CHARS);
        assert!(tag.chars().all(|c| c.is_ascii_alphanumeric()));
        for text in [tag.to_string(), tag.to_ascii_uppercase()] {
            assert!(is_stateless_tag(&text));
            assert!(sealer.is_stateless_tag_of(parts, &text));
        }
        let others: [&[&[u8]]; 3] = [
            &[b"z9hG4bKy", LEG, b"1"],
            &[b"z9hG4bKx", LEG],
            &[b"z9hG4b", b"Kx", LEG, b"1"],
        ];
        for other in others {
            assert!(!sealer.is_stateless_tag_of(other, &tag));
        }
        assert_eq!(sealer.open_tag(LEG, &tag), None);
        let sealed = sealer.seal_tag(LEG, LOCATOR, &mut rng());
        for no in [&*sealed, "", "0", &tag[1..], &format!("{tag}a"), "0é"] {
            assert!(!is_stateless_tag(no), "{no}");
        }
    }

    #[test]
    fn the_hint_is_the_low_bits_of_a_node() {
        assert_eq!(owner_hint(NodeId(0x1234_5678_9abc_def0)), 0xdef0);
    }
}
