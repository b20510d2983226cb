//! Pseudonymises names, numbers and identifiers while preserving their format: length, digits,
//! letters and equality.
//!
//! Hosts and known SIP keywords are kept. Anything not known to be harmless is masked, by replacing
//! each letter and digit through a keyed permutation, so equal values stay equal.
//!
//! A *replay*, which runs the capture in the simulator, must route each call as the original did,
//! so a masked user must match the same route patterns as the real one. That takes two passes over
//! the capture. The learning pass collects the URIs in which each user occurs. The second pass
//! masks the user, but leaves a byte unmasked if masking it would change the result of a pattern
//! for one of these URIs.

use std::collections::{BTreeSet, HashMap};
use std::hash::Hasher as _;
use std::net::Ipv4Addr;

use regex_lite::Regex;
use siphasher::sip128::{Hasher128 as _, SipHasher13};

/// Keywords that contain no personal data.
const SAFE_WORDS: &str = "alias anonymous deactivated digest early giveup gr invalid ip keep lr \
    noresource ob only phone probation rejected rport timeout urn uuid";
/// Parameters whose values contain no personal data.
const SAFE_PARAMETERS: &str = "algorithm boundary cause charset duration expires handling lr maddr nc q \
    qop realm received refresher reg-id retry-after rport stale transport";
const SCHEMES: &str = "registered sip sips tel";
/// The branch's magic cookie (RFC 3261 8.1.1.7).
const BRANCH_COOKIE: &[u8] = b"z9hG4bK";
/// The longest parameter name. Anything longer is more likely to be user data.
const NAME_BYTES_MAX: usize = 24;
/// The shortest word in a pattern that may be a secret token.
const TOKEN_BYTES_MIN: usize = 6;
/// The maximum number of URIs per user that are tested against the route patterns.
const CONTEXTS_MAX: usize = 16;
/// Longer values are masked regardless of routes, because each byte costs a match against every
/// pattern.
const MATCH_PRESERVING_BYTES_MAX: usize = 256;
/// The length of a percent-escape, such as `%3B`.
const ESCAPE_BYTES: usize = 3;

/// Whether `word` is in the space-separated `list`, ignoring case.
pub(super) fn is_among(list: &str, word: &[u8]) -> bool {
    list.split_ascii_whitespace()
        .any(|listed| listed.as_bytes().eq_ignore_ascii_case(word))
}

/// Returns the length of the prefix whose bytes satisfy `fits`.
pub(super) fn prefix_len(text: &[u8], fits: impl Fn(u8) -> bool) -> usize {
    text.iter().take_while(|byte| fits(**byte)).count()
}

/// Overwrites everything except whitespace with `x`.
pub(super) fn blank(text: &mut [u8]) {
    for byte in text.iter_mut().filter(|byte| !byte.is_ascii_whitespace()) {
        *byte = b'x';
    }
}

/// The configuration's regular expressions: on URIs, and on header fields by name.
#[derive(Debug, Default)]
pub(super) struct Patterns {
    pub(super) uris: Vec<Regex>,
    /// The name of each header field, and the text of its pattern.
    pub(super) fields: Vec<(String, String)>,
}

/// A route's pattern for a header field.
#[derive(Debug)]
struct FieldPattern {
    name: String,
    original: Regex,
    /// The pattern as it appears in the capture's configuration.
    masked: Regex,
}

/// The text before and after a user in one URI.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct UriContext {
    before: String,
    after: String,
}

#[derive(Debug)]
enum Pass {
    /// URIs are collected, and users stay unmasked.
    Learning,
    /// Users are masked. The map caches the masked form of each.
    Masking(HashMap<Vec<u8>, Vec<u8>>),
}

/// A keyed, format-preserving pseudonymiser for SIP text.
#[derive(Debug)]
pub(super) struct Mask {
    /// The secret that selects the permutations.
    key: [u8; 16],
    /// The patterns on URIs, whose results masking must preserve.
    uris: Vec<Regex>,
    /// The patterns on header fields, whose results masking must preserve.
    fields: Vec<FieldPattern>,
    /// For each user, the URIs in which the learning pass has seen it.
    contexts: HashMap<Vec<u8>, BTreeSet<UriContext>>,
    pass: Pass,
}

impl Mask {
    /// Creates a mask in its learning pass, in which it collects URIs. Users are not masked until
    /// [`Mask::stop_learning`].
    pub(super) fn new(key: [u8; 16], patterns: Patterns) -> Self {
        let mut mask = Self {
            key,
            uris: patterns.uris,
            fields: Vec::new(),
            contexts: HashMap::new(),
            pass: Pass::Learning,
        };

        for (name, plain) in patterns.fields {
            let mut masked = plain.clone().into_bytes();
            mask.mask_pattern(&mut masked);
            if let Ok(original) = Regex::new(&plain)
                && let Ok(masked) = Regex::new(&String::from_utf8_lossy(&masked))
            {
                mask.fields.push(FieldPattern {
                    name,
                    original,
                    masked,
                });
            }
        }

        mask
    }

    /// Masks a header pattern, which may contain a token. Long words are masked as they are in
    /// messages, and so are all words if the pattern is a plain literal.
    pub(super) fn mask_pattern(&self, pattern: &mut [u8]) {
        let is_literal =
            pattern.ends_with(b"$") && !pattern.iter().any(|byte| b"[{(".contains(byte));

        let mut at = 0;
        while let Some(&byte) = pattern.get(at) {
            let word_length = prefix_len(&pattern[at..], |byte| byte.is_ascii_alphanumeric());
            if is_literal || word_length >= TOKEN_BYTES_MIN {
                self.mask_word(&mut pattern[at..at + word_length]);
            }
            // A backslash and the character after it are regex syntax, such as `\d`.
            at += if byte == b'\\' { 2 } else { word_length.max(1) };
        }
    }

    /// Returns whether there are patterns on URIs. Otherwise the learning pass can be skipped.
    pub(super) fn has_uri_patterns(&self) -> bool {
        !self.uris.is_empty()
    }

    pub(super) fn stop_learning(&mut self) {
        self.pass = Pass::Masking(HashMap::new());
    }

    /// Replaces each letter and digit through a permutation that depends on the key and on all
    /// bytes after it. If a route strips a prefix from a number, the masked remainder is therefore
    /// still a suffix of the masked number.
    ///
    /// `domain` selects an independent set of permutations. Users have the domain 0, and any other
    /// word has its length. Otherwise the predictable counters in UAs' tags would reveal how the
    /// endings of numbers are masked.
    fn shuffle(&self, domain: usize, word: &mut [u8]) {
        let mut suffix_hash = SipHasher13::new_with_key(&self.key);
        suffix_hash.write_usize(domain);

        for byte in word.iter_mut().rev() {
            let random = suffix_hash.finish128().as_u128();
            suffix_hash.write_u8(byte.to_ascii_lowercase());
            *byte = match *byte {
                b'0'..=b'9' => b'0' + permute(*byte - b'0', 10, random),
                b'a'..=b'z' => b'a' + permute(*byte - b'a', 26, random),
                b'A'..=b'Z' => b'A' + permute(*byte - b'A', 26, random),
                0x80.. => b'x',
                other => other,
            };
        }
    }

    /// Like `shuffle`, but values that differ only in percent-encoding stay equal (RFC 3261
    /// 19.1.4).
    fn shuffle_escaped(&self, user: &[u8]) -> Vec<u8> {
        let mut masked = user.to_vec();

        // Decode the user, and note the offset at which each byte was written.
        let mut plain = Vec::new();
        let mut offsets = Vec::new();
        let mut at = 0;
        while let Some(&byte) = user.get(at) {
            let escaped = unescape(&user[at..]);
            plain.push(escaped.unwrap_or(byte));
            offsets.push(at);
            at += if escaped.is_some() { ESCAPE_BYTES } else { 1 };
        }

        if !is_among(SAFE_WORDS, &plain) {
            self.shuffle(0, &mut plain);
        }

        // Write each byte back in the form that it had, so that the length stays the same.
        for (byte, at) in plain.into_iter().zip(offsets) {
            match unescape(&user[at..]) {
                Some(_) => {
                    masked[at..at + ESCAPE_BYTES]
                        .copy_from_slice(format!("%{byte:02X}").as_bytes());
                }
                None => masked[at] = byte,
            }
        }

        masked
    }

    /// Masks a user name or telephone number.
    pub(super) fn mask_user(&mut self, user: &mut [u8]) {
        let Pass::Masking(users) = &self.pass else {
            return;
        };
        if let Some(cached) = users.get(&*user) {
            return user.copy_from_slice(cached);
        }

        let mut masked = self.shuffle_escaped(user);

        // The result of each pattern for each URI of this user, with `user` in the user's place.
        let contexts = self.contexts.get(&*user);
        let match_results = |user: &[u8]| {
            let user = String::from_utf8_lossy(user);
            let mut results = Vec::new();
            for UriContext { before, after } in contexts.into_iter().flatten() {
                let uri = format!("{before}{user}{after}");
                results.extend(self.uris.iter().map(|pattern| pattern.is_match(&uri)));
            }
            results
        };
        preserve_matches(user, &match_results(user), &mut masked, match_results);

        if let Pass::Masking(users) = &mut self.pass {
            users.insert(user.to_vec(), masked.clone());
        }
        user.copy_from_slice(&masked);
    }

    /// Masks the value of a header field that a route may match on.
    pub(super) fn mask_header(&mut self, name: &[u8], value: &mut [u8]) {
        let plain = value.to_vec();
        self.mask_sip(value);

        let patterns = self
            .fields
            .iter()
            .filter(|pattern| pattern.name.as_bytes().eq_ignore_ascii_case(name));
        let is_match =
            |regex: &Regex, value: &[u8]| regex.is_match(String::from_utf8_lossy(value).trim());

        let original_results: Vec<bool> = patterns
            .clone()
            .map(|pattern| is_match(&pattern.original, &plain))
            .collect();
        preserve_matches(&plain, &original_results, value, |value| {
            patterns
                .clone()
                .map(|pattern| is_match(&pattern.masked, value))
                .collect()
        });
    }

    /// Masks arbitrary SIP text: URIs, parameters and identifiers.
    pub(super) fn mask_sip(&mut self, text: &mut [u8]) {
        let mut at = 0;
        let mut quoted = false;
        // Whether the last token, apart from white space, can be followed by a parameter.
        let mut after_separator = false;

        while let Some(&byte) = text.get(at) {
            let rest = &mut text[at..];
            let word_length = prefix_len(rest, |byte| byte.is_ascii_alphanumeric() || byte >= 0x80);
            let may_be_parameter = after_separator && !quoted;
            after_separator =
                matches!(byte, b';' | b',' | b'?' | b'&') || (after_separator && byte <= b' ');

            // Each branch masks one token, and evaluates to its length.
            at += if let Some(escape) = masked_escape(rest) {
                rest[..ESCAPE_BYTES].copy_from_slice(&escape);
                // An escaped semicolon separates parameters too.
                after_separator = escape.eq_ignore_ascii_case(b"%3B");
                ESCAPE_BYTES
            } else if may_be_parameter && let Some(length) = self.mask_parameter(rest) {
                length
            } else if word_length == 0 {
                quoted ^= byte == b'"';
                1
            } else if rest.get(word_length) == Some(&b':')
                && is_among(SCHEMES, &rest[..word_length])
            {
                self.mask_uri(rest, word_length + 1)
            } else {
                // The parameters of an Authorization header follow its scheme.
                after_separator = rest[..word_length].eq_ignore_ascii_case(b"digest");
                self.mask_word(&mut rest[..word_length]);
                word_length
            };
        }
    }

    /// Masks a word unless it is a safe keyword. A branch keeps its magic cookie.
    fn mask_word(&self, word: &mut [u8]) {
        if !is_among(SAFE_WORDS, word) {
            let kept_length = if word.starts_with(BRANCH_COOKIE) {
                BRANCH_COOKIE.len()
            } else {
                0
            };
            self.shuffle(word.len(), &mut word[kept_length..]);
        }
    }

    /// Masks a parameter if one starts here, and returns the number of bytes consumed.
    fn mask_parameter(&mut self, text: &mut [u8]) -> Option<usize> {
        let name_length = prefix_len(text, |byte| {
            byte.is_ascii_alphabetic() || b"+-._".contains(&byte)
        });
        let (name, rest) = text.split_at_mut(name_length);
        // The name is followed by `=`, or by its escaped form.
        let is_escaped =
            masked_escape(rest).is_some_and(|escaped| escaped.eq_ignore_ascii_case(b"%3D"));
        let is_name = (1..=NAME_BYTES_MAX).contains(&name.len());
        let has_value = is_escaped || rest.starts_with(b"=");
        if !is_name || !has_value {
            return None;
        }
        if is_escaped {
            // The name is kept, and the caller masks the rest as ordinary text.
            return Some(name.len());
        }

        // `rest` starts with `=`. The consumed length includes that, and the quotes if there are
        // any.
        let (value, consumed) = match rest.get(1) {
            Some(b'"') => {
                let length = prefix_len(&rest[2..], |byte| byte != b'"');
                let consumed = rest.len().min(length + 3);
                (&mut rest[2..2 + length], consumed)
            }
            _ => {
                let length =
                    prefix_len(&rest[1..], |byte| byte > b' ' && !b";,?&>".contains(&byte));
                (&mut rest[1..=length], length + 1)
            }
        };

        if name.eq_ignore_ascii_case(b"username") {
            let user_length = prefix_len(value, |byte| byte != b'@');
            self.mask_user(&mut value[..user_length]);
        } else if is_among("response rspauth", name) {
            value.fill(b'0'); // It would allow offline password guessing.
        } else if !is_among(SAFE_PARAMETERS, name) {
            // Only `name=` is consumed, so that the caller masks the value as ordinary text.
            return Some(name.len() + 1);
        }
        Some(name.len() + consumed)
    }

    /// Masks the URI at the start of `text`, whose scheme and colon are `scheme_length` bytes long.
    /// Returns the number of bytes consumed, which excludes the parameters.
    fn mask_uri(&mut self, text: &mut [u8], scheme_length: usize) -> usize {
        let length = prefix_len(text, |byte| byte > b' ' && !b"<>\"".contains(&byte));
        let uri = &mut text[..length];
        let UriLayout {
            userinfo_length,
            consumed,
        } = UriLayout::of(uri, scheme_length);
        let Some(userinfo_length) = userinfo_length else {
            return consumed;
        };

        // A colon in the user information starts the password.
        let (before, rest) = uri.split_at_mut(scheme_length);
        let (user, after) =
            rest.split_at_mut(prefix_len(&rest[..userinfo_length], |byte| byte != b':'));
        if let Some(password) = after.get_mut(1..userinfo_length - user.len()) {
            blank(password);
        }

        if matches!(self.pass, Pass::Learning) {
            let contexts = self.contexts.entry(user.to_vec()).or_default();
            if contexts.len() < CONTEXTS_MAX {
                let [before, after] = [&*before, &*after].map(String::from_utf8_lossy);
                contexts.insert(UriContext {
                    before: before.into_owned(),
                    after: after.into_owned(),
                });
            }
        }

        self.mask_user(user);
        consumed
    }
}

/// The parts of a URI, found without parsing it, because it may be malformed.
struct UriLayout {
    /// The length of the user and password that follow the scheme; `None` if there is only a host.
    userinfo_length: Option<usize>,
    /// The length of the prefix that needs no masking other than that of the user and password.
    consumed: usize,
}

impl UriLayout {
    /// Splits a URI whose scheme and colon are `scheme_length` bytes long.
    fn of(uri: &[u8], scheme_length: usize) -> Self {
        let length_before_at =
            prefix_len(&uri[scheme_length..], |byte| byte != b'@' && byte != b'?');
        let has_at_sign = uri.get(scheme_length + length_before_at) == Some(&b'@');

        let host_start = scheme_length + if has_at_sign { length_before_at + 1 } else { 0 };
        let host_length = prefix_len(&uri[host_start..], |byte| !b";?,".contains(&byte));
        let host_end = host_start + host_length;
        let looks_like_host = is_host(&uri[host_start..host_end]);

        if has_at_sign {
            // A host is kept. Anything else after the `@` is left to be masked as ordinary text.
            return Self {
                userinfo_length: Some(length_before_at),
                consumed: if looks_like_host {
                    host_end
                } else {
                    host_start
                },
            };
        }

        // Only a SIP URI can consist of a host. In any other, such as `tel:`, the text is the user.
        let is_only_host = uri[..3].eq_ignore_ascii_case(b"sip") && looks_like_host;
        Self {
            userinfo_length: (!is_only_host).then_some(host_length),
            consumed: host_end,
        }
    }
}

/// Whether this is an IP address or host name, with an optional port, rather than a telephone
/// number.
fn is_host(host: &[u8]) -> bool {
    let name = String::from_utf8_lossy(&host[..prefix_len(host, |byte| byte != b':')]);
    let is_plain = |byte: &u8| byte.is_ascii_alphanumeric() || b".-_:[]".contains(byte);
    let is_name =
        name.starts_with('[') || name.contains(|letter: char| letter.is_ascii_alphabetic());
    host.iter().all(is_plain) && (is_name || name.parse::<Ipv4Addr>().is_ok())
}

/// Decodes a percent-escape at the start of `text`.
fn unescape(text: &[u8]) -> Option<u8> {
    let &[b'%', high, low] = text.first_chunk()? else {
        return None;
    };
    u8::try_from(char::from(high).to_digit(16)? * 16 + char::from(low).to_digit(16)?).ok()
}

/// Returns the masked form of a percent-escape at the start of `text`. Letters, digits and
/// non-ASCII bytes become `%78`.
fn masked_escape(text: &[u8]) -> Option<[u8; 3]> {
    let is_punctuation =
        unescape(text).map(|byte| byte.is_ascii() && !byte.is_ascii_alphanumeric())?;
    Some(if is_punctuation {
        *text.first_chunk()?
    } else {
        *b"%78"
    })
}

/// Returns the position of `item` after a Fisher-Yates shuffle of `count` items, driven by
/// `random`.
fn permute(mut item: u8, count: u8, mut random: u128) -> u8 {
    for last in (1..count).rev() {
        let choices = u128::from(last) + 1;
        let other = u8::try_from(random % choices).expect("the remainder is at most `last`");
        random /= choices;
        if item == last {
            item = other;
        } else if item == other {
            item = last;
        }
    }
    item
}

/// Unmasks as few bytes as possible so that the patterns give the `original_results`. Unmasks
/// nothing if even the plain text would not give them. `match_results` applies all patterns to a
/// text.
fn preserve_matches(
    plain: &[u8],
    original_results: &[bool],
    masked: &mut [u8],
    match_results: impl Fn(&[u8]) -> Vec<bool>,
) {
    if plain.len() > MATCH_PRESERVING_BYTES_MAX
        || match_results(masked) == original_results
        || match_results(plain) != original_results
    {
        return;
    }

    // Start from the plain text and mask one byte at a time, undoing each step that changes a
    // result.
    let mut candidate = plain.to_vec();
    for at in (0..plain.len()).rev() {
        candidate[at] = masked[at];
        if candidate[at] != plain[at] && match_results(&candidate) != original_results {
            candidate[at] = plain[at];
        }
    }
    masked.copy_from_slice(&candidate);
}
