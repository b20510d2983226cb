//! Translates captured identifiers to those of the replay. Members generate different tags,
//! branches, nonces, Call-IDs and call keys in each run, so input from user agents and applications
//! is rewritten and its digest credentials are recomputed.

use std::collections::{HashMap, HashSet};
use std::io::Write as _;

use bytes::Bytes;
use callring_proto::base::ids::CallId;
use callring_proto::sip::Message;
use callring_proto::sip::digest::Hash;
use callring_proto::sip::locator::Sealer;

/// The password of every user in a replay.
pub(super) const PASSWORD: &str = "replay";
/// The number of leading bits of a call's ring position to preserve, so that it keeps its replica
/// set.
const POSITION_BITS: u32 = 16;
/// Header fields that refer to another dialog.
const DIALOG_FIELDS: [&str; 5] = ["join", "r", "refer-to", "replaces", "target-dialog"];

/// A map from captured identifiers to their counterparts in the replay.
#[derive(Debug, Default)]
pub(super) struct IdMap {
    tokens: HashMap<String, String>,
    call_ids: HashMap<String, String>,
    /// The values of `call_ids`.
    taken: HashSet<String>,
    /// Call keys, which applications may pass to each other.
    keys: HashMap<Vec<u8>, String>,
}

/// Parses the parameters of a digest challenge or of credentials, removing their quotes.
pub(super) fn parameters(value: &str) -> HashMap<String, &str> {
    let value = value.trim().split_once(' ').unwrap_or_default().1;
    value
        .split(',')
        .filter_map(|pair| pair.split_once('='))
        .map(|(name, value)| {
            (
                name.trim().to_ascii_lowercase(),
                value.trim().trim_matches('"'),
            )
        })
        .collect()
}

/// Returns the digest credentials of a request.
pub(super) fn credentials_of(request: &Message) -> Option<&str> {
    let names = ["Authorization", "Proxy-Authorization"];
    names
        .into_iter()
        .find_map(|name| request.header_named(name))
}

/// Returns the hash algorithm that the credentials name.
pub(super) fn hash_of(params: &HashMap<String, &str>) -> Hash {
    match params.get("algorithm") {
        Some(name) if name.eq_ignore_ascii_case(Hash::Sha256.as_str()) => Hash::Sha256,
        _ => Hash::Md5,
    }
}

impl IdMap {
    /// Records the replay's counterpart of a captured tag, branch or nonce.
    pub(super) fn learn(&mut self, captured: Option<&str>, replayed: Option<&str>) {
        if let Some((captured, replayed)) = captured.zip(replayed) {
            self.tokens
                .insert(captured.to_ascii_lowercase(), replayed.to_owned());
        }
    }

    pub(super) fn contains(&self, captured: &str) -> bool {
        self.tokens.contains_key(&captured.to_ascii_lowercase())
    }

    pub(super) fn learn_call_id(&mut self, captured: &str, replayed: &str) {
        self.call_ids
            .insert(captured.to_owned(), replayed.to_owned());
        self.taken.insert(replayed.to_owned());
    }

    /// Returns whether two Call-IDs are mapped to each other, or are both still unmapped.
    pub(super) fn may_match(&self, captured: &str, replayed: &str) -> bool {
        let known = self.call_ids.get(captured);
        known.map_or_else(|| !self.taken.contains(replayed), |known| known == replayed)
    }

    /// Chooses the replay's Call-ID for a user agent's captured one, and returns its ring position.
    /// If `near` is given, searches for a Call-ID that hashes close to that position.
    pub(super) fn choose_call_id(
        &mut self,
        sealer: &Sealer,
        captured: &str,
        near: Option<u64>,
    ) -> u64 {
        let mut replayed = captured.as_bytes().to_vec();
        let is_too_far =
            |position: u64| near.is_some_and(|at| (at ^ position).leading_zeros() < POSITION_BITS);
        for count in 0_u32.. {
            if !is_too_far(sealer.position(&replayed)) {
                break;
            }
            replayed.clear();
            write!(replayed, "{count:x}x{captured}").expect("writing to a Vec cannot fail");
        }

        self.learn_call_id(captured, &String::from_utf8_lossy(&replayed));
        sealer.position(&replayed)
    }

    pub(super) fn learn_key(&mut self, captured: &str, replayed: CallId) {
        self.keys.insert(captured.into(), replayed.to_string());
    }

    /// Replaces the call keys in an application's payload. The length is preserved, because the
    /// payload may be postcard.
    pub(super) fn replace_keys(&self, captured: &[u8]) -> Vec<u8> {
        let mut text = captured.to_vec();
        for token in text.split_mut(|byte| *byte == b'"') {
            if let Some(replayed) = self
                .keys
                .get(&*token)
                .filter(|replayed| replayed.len() == token.len())
            {
                token.copy_from_slice(replayed.as_bytes());
            }
        }
        text
    }

    /// Replaces every known token in `rest`.
    fn replace_tokens(&self, mut rest: &[u8]) -> Vec<u8> {
        let mut text = Vec::with_capacity(rest.len());
        while let Some(first) = rest.first() {
            let length = if *first == b'%' {
                3
            } else {
                rest.iter()
                    .take_while(|byte| byte.is_ascii_alphanumeric())
                    .count()
            };
            let (token, remainder) = rest.split_at(length.clamp(1, rest.len()));
            rest = remainder;

            let replayed = self
                .tokens
                .get(&*String::from_utf8_lossy(token).to_ascii_lowercase());
            text.extend_from_slice(replayed.map_or(token, |replayed| replayed.as_bytes()));
        }
        text
    }

    /// Rewrites a user agent's message. `change` receives each header's lower-case name and value,
    /// and may return a new value. If `is_authenticated`, the digest response is recomputed so that
    /// it is valid.
    pub(super) fn rewrite(
        &self,
        message: &Message,
        is_authenticated: bool,
        mut change: impl FnMut(&str, &str) -> Option<String>,
    ) -> Bytes {
        let bytes = message.bytes();
        let end = bytes.windows(4).position(|four| four == b"\r\n\r\n");
        let (head, body) = bytes.split_at(end.unwrap_or(bytes.len()));
        let head = String::from_utf8_lossy(head);

        let rewrite_line = |line: &str| {
            let (name, value) = line.split_once(':').unwrap_or((line, ""));
            let lower = name.trim().to_ascii_lowercase();
            let changed =
                change(&lower, value.trim()).or_else(|| self.replace_call_id(&lower, value.trim()));
            let line = changed.map_or_else(|| line.to_owned(), |value| format!("{name}: {value}"));
            let line = String::from_utf8_lossy(&self.replace_tokens(line.as_bytes())).into_owned();
            if is_authenticated && lower.ends_with("authorization") {
                recompute_digest(&line, message.method().as_str()).unwrap_or(line)
            } else {
                line
            }
        };

        let lines: Vec<String> = head.split("\r\n").map(rewrite_line).collect();
        [lines.join("\r\n").as_bytes(), body].concat().into()
    }

    /// Translates the Call-ID in a header value. Returns `None` if it contains no known one.
    fn replace_call_id(&self, name: &str, value: &str) -> Option<String> {
        if name == "call-id" || name == "i" {
            return self.call_ids.get(value).cloned();
        }
        if !DIALOG_FIELDS.contains(&name) {
            return None;
        }

        // The Call-ID either starts the value, or is escaped in a header of a URI.
        let escaped = |id: &str| format!("={}%3B", id.replace('@', "%40"));
        self.call_ids.iter().find_map(|(captured, replayed)| {
            if let Some(rest) = value.strip_prefix(captured.as_str())
                && rest.starts_with(';')
            {
                return Some(format!("{replayed}{rest}"));
            }
            let (before, after) = value.split_once(&escaped(captured))?;
            Some(format!("{before}{}{after}", escaped(replayed)))
        })
    }
}

/// Recomputes the `response` parameter of an authorization header line (RFC 7616 3.4.1).
fn recompute_digest(line: &str, method: &str) -> Option<String> {
    let params = parameters(line.split_once(':')?.1);
    let hash = hash_of(&params);
    let part = |name: &str| params.get(name).copied();

    let user = part("username")?.split('@').next()?;
    let secret = hash.secret(user, part("realm")?, PASSWORD);
    let ha2 = hash.of(&[method.as_bytes(), part("uri")?.as_bytes()]);

    let counted = ["nc", "cnonce", "qop"].into_iter().filter_map(part);
    let parts = [&*secret, part("nonce")?].into_iter().chain(counted);
    let parts: Vec<&[u8]> = parts.chain([&*ha2]).map(str::as_bytes).collect();
    Some(line.replacen(part("response")?, &hash.of(&parts), 1))
}
