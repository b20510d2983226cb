//! What the members drew then and draw now is not the same: tags, branches, nonces, Call-IDs, keys
//! of calls. So what phones and applications say again is put into the words of now, and what was
//! proven by a password is proven anew.

use std::collections::{HashMap, HashSet};
use std::io::Write as _;

use bytes::Bytes;
use callring_proto::base::ids::CallId;
use callring_proto::sip::Message;
use callring_proto::sip::digest::Hash;
use callring_proto::sip::locator::Sealer;

/// Everybody's, in a replay.
pub(super) const PASSWORD: &str = "replay";
/// So many of the highest bits of a call's position are as they were: it has the same holders then.
const AIMED_BITS: u32 = 16;
/// Header fields that name another dialog.
const NAMING: [&str; 5] = ["join", "r", "refer-to", "replaces", "target-dialog"];

/// See the file's head.
#[derive(Debug, Default)]
pub(super) struct Words {
    words: HashMap<String, String>,
    call_ids: HashMap<String, String>,
    /// The values of that.
    taken: HashSet<String>,
    /// Keys of calls, which applications may give each other.
    keys: HashMap<Vec<u8>, String>,
}

/// The parameters of a challenge or of a proof, without their quotes.
pub(super) fn parameters(value: &str) -> HashMap<String, &str> {
    let value = value.trim().split_once(' ').unwrap_or_default().1;
    let pairs = value.split(',').filter_map(|pair| pair.split_once('='));
    let pairs = pairs.map(|(name, value)| (name.trim(), value.trim().trim_matches('"')));
    pairs
        .map(|(name, value)| (name.to_ascii_lowercase(), value))
        .collect()
}

/// What a request shows of a password.
pub(super) fn proof(request: &Message) -> Option<&str> {
    let names = ["Authorization", "Proxy-Authorization"];
    names
        .into_iter()
        .find_map(|name| request.header_named(name))
}

/// The hash that a proof was made by.
pub(super) fn hash_of(proof: &HashMap<String, &str>) -> Hash {
    match proof.get("algorithm") {
        Some(name) if name.eq_ignore_ascii_case(Hash::Sha256.as_str()) => Hash::Sha256,
        _ => Hash::Md5,
    }
}

impl Words {
    /// Notes what one has become.
    pub(super) fn learn(&mut self, then: Option<&str>, now: Option<&str>) {
        if let Some((then, now)) = then.zip(now) {
            self.words.insert(then.to_ascii_lowercase(), now.to_owned());
        }
    }

    pub(super) fn knows(&self, then: &str) -> bool {
        self.words.contains_key(&then.to_ascii_lowercase())
    }

    pub(super) fn learn_call_id(&mut self, then: &str, now: &str) {
        self.call_ids.insert(then.to_owned(), now.to_owned());
        self.taken.insert(now.to_owned());
    }

    /// Whether two Call-IDs are, or may become, those of one leg.
    pub(super) fn may_be(&self, then: &str, now: &str) -> bool {
        let known = self.call_ids.get(then);
        known.map_or_else(|| !self.taken.contains(now), |known| known == now)
    }

    /// Finds a Call-ID for a phone's that lies where that one did, if it is `aimed`. Its position.
    pub(super) fn place(&mut self, sealer: &Sealer, then: &str, aimed: Option<u64>) -> u64 {
        let mut now = then.as_bytes().to_vec();
        let is_off =
            |position: u64| aimed.is_some_and(|at| (at ^ position).leading_zeros() < AIMED_BITS);
        for count in 0_u32.. {
            if !is_off(sealer.position(&now)) {
                break;
            }
            now.clear();
            write!(now, "{count:x}x{then}").expect("a vector takes everything");
        }
        self.learn_call_id(then, &String::from_utf8_lossy(&now));
        sealer.position(&now)
    }

    pub(super) fn learn_key(&mut self, then: &str, now: CallId) {
        self.keys.insert(then.into(), now.to_string());
    }

    /// What an application has said, with the keys of now. Its length stays: it may be postcard.
    pub(super) fn keys(&self, then: &[u8]) -> Vec<u8> {
        let mut text = then.to_vec();
        for word in text.split_mut(|byte| *byte == b'"') {
            if let Some(now) = self.keys.get(&*word).filter(|now| now.len() == word.len()) {
                word.copy_from_slice(now.as_bytes());
            }
        }
        text
    }

    /// Any text, word by word.
    fn text(&self, mut rest: &[u8]) -> Vec<u8> {
        let mut text = Vec::with_capacity(rest.len());
        while let Some(first) = rest.first() {
            let word = rest.iter().take_while(|byte| byte.is_ascii_alphanumeric());
            let length = if *first == b'%' { 3 } else { word.count() };
            let word;
            (word, rest) = rest.split_at(length.clamp(1, rest.len()));
            let now = self
                .words
                .get(&*String::from_utf8_lossy(word).to_ascii_lowercase());
            text.extend_from_slice(now.map_or(word, |now| now.as_bytes()));
        }
        text
    }

    /// A message of a phone's. `change` may write a field anew, which it is given by its name in
    /// lower case and its value; with `is_proven` its proof of a password is right.
    pub(super) fn message(
        &self,
        (message, is_proven): (&Message, bool),
        mut change: impl FnMut(&str, &str) -> Option<String>,
    ) -> Bytes {
        let bytes = message.bytes();
        let end = bytes.windows(4).position(|four| four == b"\r\n\r\n");
        let (head, body) = bytes.split_at(end.unwrap_or(bytes.len()));
        let head = String::from_utf8_lossy(head);
        let line = |line: &str| {
            let (name, value) = line.split_once(':').unwrap_or((line, ""));
            let lower = name.trim().to_ascii_lowercase();
            let anew = change(&lower, value.trim()).or_else(|| self.field(&lower, value.trim()));
            let line = anew.map_or_else(|| line.to_owned(), |value| format!("{name}: {value}"));
            let line = String::from_utf8_lossy(&self.text(line.as_bytes())).into_owned();
            match is_proven && lower.ends_with("authorization") {
                true => prove(&line, message.method().as_str()).unwrap_or(line),
                false => line,
            }
        };
        let lines: Vec<String> = head.split("\r\n").map(line).collect();
        [lines.join("\r\n").as_bytes(), body].concat().into()
    }

    /// The value of a field with a Call-ID in it.
    fn field(&self, name: &str, value: &str) -> Option<String> {
        if name == "call-id" || name == "i" {
            return self.call_ids.get(value).cloned();
        }
        let escaped = |id: &str| format!("={}%3B", id.replace('@', "%40"));
        let mut all = self.call_ids.iter().take_while(|_| NAMING.contains(&name));
        all.find_map(|(then, now)| match value.strip_prefix(then.as_str()) {
            Some(rest) if rest.starts_with(';') => Some(format!("{now}{rest}")),
            _ => (value.split_once(&escaped(then)))
                .map(|(before, behind)| format!("{before}{}{behind}", escaped(now))),
        })
    }
}

/// A line with a proof, with the response that is right (RFC 7616 3.4.1).
fn prove(line: &str, method: &str) -> Option<String> {
    let said = parameters(line.split_once(':')?.1);
    let (hash, part) = (hash_of(&said), |name: &str| said.get(name).copied());
    let user = part("username")?.split('@').next()?;
    let secret = hash.secret(user, part("realm")?, PASSWORD);
    let asked = hash.of(&[method.as_bytes(), part("uri")?.as_bytes()]);
    let counted = ["nc", "cnonce", "qop"].into_iter().filter_map(part);
    let parts = [&*secret, part("nonce")?].into_iter().chain(counted);
    let parts: Vec<&[u8]> = parts.chain([&*asked]).map(str::as_bytes).collect();
    Some(line.replacen(part("response")?, &hash.of(&parts), 1))
}
