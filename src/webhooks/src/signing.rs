//! Signs webhook requests, with `Callring-Signature` and with the headers of Standard Webhooks.
//! Secrets are never printed.

use std::sync::Arc;

use callring_runtime::http::server::tokens::TOKEN_CHARS_MIN;
use callring_runtime::pki;
use data_encoding::{BASE64, BASE64_NOPAD, HEXLOWER};
use ring::hmac::{Context, HMAC_SHA1_FOR_LEGACY_USE_ONLY, HMAC_SHA256, Key, Tag};
use subtle::ConstantTimeEq as _;

use crate::config::RemoteConfig;

/// Marks a secret in the form of Standard Webhooks. The rest is the key in Base64.
const STANDARD_PREFIX: &str = "whsec_";

/// The signing secrets: none, one, or two during a rotation.
#[derive(Clone, Default)]
pub(crate) struct Secrets(Arc<[Secret]>);

struct Secret {
    /// The key for `Callring-Signature`. It is the text of the secret, without Base64 decoding.
    text: Key,
    /// The key for `webhook-signature`.
    standard: Key,
    /// The key for `X-Twilio-Signature`.
    twilio: Key,
    /// The secret as written, which is also the password of the REST API.
    line: String,
}

impl Secret {
    fn new(line: &str) -> Self {
        let encoded = line
            .strip_prefix(STANDARD_PREFIX)
            .map(|text| text.trim_end_matches('=').as_bytes());

        // The libraries of Standard Webhooks ignore unused bits in the last character.
        let mut lenient = BASE64_NOPAD.specification();
        lenient.check_trailing_bits = false;
        let decoded = encoded.and_then(|text| lenient.encoding().ok()?.decode(text).ok());
        let decoded = decoded.filter(|key| !key.is_empty());

        if encoded.is_some() && decoded.is_none() {
            tracing::warn!(
                "a secret in `secret_file` begins with whsec_, but the rest is not Base64; \
                 Standard Webhooks libraries will reject its signatures"
            );
        }

        Self {
            line: line.to_owned(),
            twilio: Key::new(HMAC_SHA1_FOR_LEGACY_USE_ONLY, line.as_bytes()),
            text: Key::new(HMAC_SHA256, line.as_bytes()),
            standard: Key::new(HMAC_SHA256, decoded.as_deref().unwrap_or(line.as_bytes())),
        }
    }
}

fn mac(key: &Key, head: &str, body: &[u8]) -> Tag {
    let mut context = Context::with_key(key);
    context.update(head.as_bytes());
    context.update(body);
    context.sign()
}

/// Returns a warning if the secret of a TwiML application is short enough to guess.
pub fn auth_token_warning(config: &RemoteConfig) -> Option<String> {
    let path = config.twiml.as_ref().and(config.secret_file.as_ref())?;
    let Secrets(secrets) = Secrets::read(config).ok()?;
    let is_short = |secret: &Secret| secret.line.chars().count() < TOKEN_CHARS_MIN;
    secrets.iter().any(is_short).then(|| {
        format!(
            "{}: the auth token of [app.{}] is shorter than {TOKEN_CHARS_MIN} characters, and a \
             client that guesses it can place calls; create one with `openssl rand -hex 16`",
            path.display(),
            config.settings.name
        )
    })
}

impl Secrets {
    pub(crate) fn read(config: &RemoteConfig) -> Result<Self, String> {
        let Some(path) = &config.secret_file else {
            return Ok(Self::default());
        };
        let text = pki::secret(path).map_err(|error| error.to_string())?;

        let lines: Vec<_> = text
            .lines()
            .map(str::trim)
            .filter(|line| !line.is_empty())
            .collect();
        if !(1..=2).contains(&lines.len()) {
            return Err(format!(
                "{}: expected one or two secrets, one per line",
                path.display()
            ));
        }

        Ok(Self(lines.into_iter().map(Secret::new).collect()))
    }

    /// Returns the header that Twilio's libraries verify. It uses only the first secret.
    pub(crate) fn sign_as_twilio(&self, text: &str) -> Option<(String, String)> {
        let tag = mac(&self.0.first()?.twilio, text, b"");
        Some(("x-twilio-signature".into(), BASE64.encode(tag.as_ref())))
    }

    /// Returns whether `password` is one of the secrets, or `None` if there is none.
    pub(crate) fn contains(&self, password: &[u8]) -> Option<bool> {
        // All secrets are compared, so that the time does not show which one matches.
        self.0
            .iter()
            .map(|secret| bool::from(secret.line.as_bytes().ct_eq(password)))
            .reduce(|found, is_equal| found | is_equal)
    }

    /// Returns a hash of `text` that requires the first secret, or `None` if there is no secret.
    pub(crate) fn keyed_hash(&self, text: &str) -> Option<u64> {
        let tag = mac(&self.0.first()?.text, "sid.", text.as_bytes());
        tag.as_ref().first_chunk().copied().map(u64::from_be_bytes)
    }

    /// Returns the signature headers of a request at this Unix time; none if there is no secret.
    /// `id` is the request's idempotency key, which has no dot. Without one, the ID is random.
    pub(crate) fn sign(&self, id: Option<&str>, time: u64, body: &[u8]) -> Vec<(String, String)> {
        let Some(mut signer) = self.signer(id, time) else {
            return Vec::new();
        };
        signer.update(body);
        signer.finish()
    }

    /// Like [`Self::sign`] for a body that arrives in chunks. Returns `None` if there is no secret.
    pub(crate) fn signer(&self, id: Option<&str>, time: u64) -> Option<Signer> {
        if self.0.is_empty() {
            return None;
        }

        let random = || format!("{:016x}", getrandom::u64().unwrap_or(time));
        let id = id.map_or_else(|| random() + &random(), str::to_owned);
        let start = |key: &Key, head: String| {
            let mut context = Context::with_key(key);
            context.update(head.as_bytes());
            context
        };
        let contexts = self.0.iter().map(|secret| {
            [
                start(&secret.text, format!("{time}.")),
                start(&secret.standard, format!("{id}.{time}.")),
            ]
        });

        Some(Signer {
            contexts: contexts.collect(),
            id,
            time,
        })
    }
}

/// The signatures of a request whose body is being read.
pub(crate) struct Signer {
    id: String,
    time: u64,
    /// For each secret, the MAC of `Callring-Signature` and that of `webhook-signature`.
    contexts: Vec<[Context; 2]>,
}

impl Signer {
    pub(crate) fn update(&mut self, chunk: &[u8]) {
        for context in self.contexts.iter_mut().flatten() {
            context.update(chunk);
        }
    }

    /// Returns the signature headers.
    pub(crate) fn finish(self) -> Vec<(String, String)> {
        let Self { id, time, contexts } = self;
        let mut callring_parts = vec![format!("t={time}")];
        let mut standard = Vec::new();
        for [callring_mac, standard_mac] in contexts {
            callring_parts.push(format!(
                "v1={}",
                HEXLOWER.encode(callring_mac.sign().as_ref())
            ));
            standard.push(format!(
                "v1,{}",
                BASE64.encode(standard_mac.sign().as_ref())
            ));
        }

        vec![
            ("callring-signature".into(), callring_parts.join(", ")),
            ("webhook-id".into(), id),
            ("webhook-timestamp".into(), time.to_string()),
            ("webhook-signature".into(), standard.join(" ")),
        ]
    }
}
