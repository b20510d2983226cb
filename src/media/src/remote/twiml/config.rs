//! Parses and validates the settings of a TwiML application in `[app.NAME]`.

use std::path::PathBuf;

use callring_proto::base::ids::NodeId;
use callring_twiml::{Settings, Target};

use crate::config_reader::{Section, Sourced, Validator, allowed_url};
use crate::http::Url;
use crate::remote::config::NodeFeatures;

/// The default `timeout_ms`, which is Twilio's.
pub(in crate::remote) const TIMEOUT_MS: u64 = 15_000;

/// Where recordings and ended calls are kept.
#[derive(Clone, Debug)]
pub(crate) enum StorageConfig {
    Directory(PathBuf),
    S3(Bucket),
}

/// A bucket of an S3-compatible store.
#[derive(Clone, Debug)]
pub(crate) struct Bucket {
    /// The scheme and the authority.
    pub(super) origin: String,
    pub(super) name: String,
    /// The start of all keys. It is empty, or ends with a slash.
    pub(super) prefix: String,
    pub(super) region: String,
    pub(super) key_file: PathBuf,
}

/// The settings of such an application, validated.
#[derive(Clone, Debug)]
pub struct TwimlConfig {
    pub settings: Settings,
    /// The URLs that the settings name.
    pub urls: Vec<Url>,
    /// The peers whose parties may transfer a call, or `*`.
    pub refer_from: Vec<String>,
    /// Whether a request that a previous owner may have sent is sent again.
    pub(super) repeats: bool,
    pub(super) storage: Option<StorageConfig>,
}

/// The same settings as written.
#[derive(Clone, Debug)]
pub(in crate::remote) struct RawTwiml {
    url: Option<Sourced<String>>,
    fallback_url: Option<Sourced<String>>,
    status_callback: Option<Sourced<String>>,
    method: Option<Sourced<String>>,
    account_sid: Option<Sourced<String>>,
    public_url: Option<Sourced<String>>,
    on_takeover: Option<Sourced<String>>,
    storage: Option<Sourced<String>>,
    storage_key_file: Option<Sourced<String>>,
    storage_region: Option<Sourced<String>>,
    refer_from: Vec<Sourced<String>>,
}

/// Returns the `AccountSid` of an application that sets none.
pub fn default_account_sid(app: &str) -> String {
    format!("AC{:032x}", NodeId::of(app).0)
}

/// Returns whether the setting is the second of its two choices.
fn is_second(
    check: &mut Validator,
    given: Option<&Sourced<String>>,
    [first, second]: [&str; 2],
) -> bool {
    if let Some(given) = given.filter(|one| one.value != first && one.value != second) {
        check.error(given, format!("expected {first:?} or {second:?}"));
    }
    given.is_some_and(|one| one.value == second)
}

impl RawTwiml {
    pub(in crate::remote) fn read(app: &mut Section<'_, '_>) -> Self {
        Self {
            url: app.string("twiml_url"),
            fallback_url: app.string("twiml_fallback_url"),
            status_callback: app.string("status_callback"),
            method: app.string("twiml_method"),
            account_sid: app.string("account_sid"),
            public_url: app.string("public_url"),
            on_takeover: app.string("on_takeover"),
            storage: app.string("storage"),
            storage_key_file: app.string("storage_key_file"),
            storage_region: app.string("storage_region"),
            refer_from: app.strings("refer_from"),
        }
    }

    pub(in crate::remote) const fn url(&self) -> Option<&Sourced<String>> {
        self.url.as_ref()
    }

    /// Reports each setting, for an application without `twiml_url`.
    fn reject_all(&self, check: &mut Validator) {
        let settings = [
            &self.fallback_url,
            &self.status_callback,
            &self.method,
            &self.account_sid,
            &self.public_url,
            &self.on_takeover,
            &self.storage,
            &self.storage_key_file,
            &self.storage_region,
        ];
        for given in settings
            .into_iter()
            .flatten()
            .chain(self.refer_from.first())
        {
            check.error(given, "this setting needs `twiml_url`");
        }
    }

    fn refer_from(&self, check: &mut Validator, peers: &[&str]) -> Vec<String> {
        for given in &self.refer_from {
            if given.value != "*" && !peers.contains(&&*given.value) {
                check.error(given, "expected the name of a [[peer]], or \"*\"");
            }
        }
        Vec::from_iter(self.refer_from.iter().map(|given| given.value.clone()))
    }

    fn storage(&self, check: &mut Validator, allow_plain: bool) -> Option<StorageConfig> {
        let (storage, key_file, region) =
            (&self.storage, &self.storage_key_file, &self.storage_region);
        let Some(given) = storage.as_ref().filter(|one| one.value.contains("://")) else {
            for given in key_file.iter().chain(region) {
                check.error(given, "this setting needs the URL of a bucket in `storage`");
            }
            return Some(StorageConfig::Directory(
                storage.as_ref()?.value.clone().into(),
            ));
        };
        allowed_url(given, allow_plain, &mut check.problems)?;
        let parts = Vec::from_iter(given.value.split('/').filter(|one| !one.is_empty()));
        let is_plain = |part: &&str| {
            part.bytes()
                .all(|one| one.is_ascii_alphanumeric() || b"-_.".contains(&one))
        };
        let ([scheme, authority, name, rest @ ..], true) =
            (&parts[..], parts.iter().skip(2).all(is_plain))
        else {
            check.error(given, "expected https://HOST/BUCKET or https://HOST/BUCKET/PREFIX, of letters, digits and -_.");
            return None;
        };
        if key_file.is_none() {
            check.error(given, "a bucket needs `storage_key_file`");
        }
        Some(StorageConfig::S3(Bucket {
            origin: format!("{scheme}//{authority}"),
            name: (*name).to_owned(),
            prefix: rest.iter().flat_map(|part| [part, "/"]).collect(),
            region: region
                .as_ref()
                .map_or("us-east-1", |one| &one.value)
                .to_owned(),
            key_file: key_file.as_ref()?.value.clone().into(),
        }))
    }

    pub(in crate::remote) fn validate(
        &self,
        check: &mut Validator,
        (name, allow_plain): (&str, bool),
        node: NodeFeatures<'_>,
    ) -> Option<TwimlConfig> {
        if self.url.is_none() {
            self.reject_all(check);
            return None;
        }

        let account = self.account_sid.as_ref();
        let public = self.public_url.as_ref();
        let storage = self.storage.as_ref();
        let (is_get, mut urls) = (
            is_second(check, self.method.as_ref(), ["POST", "GET"]),
            Vec::new(),
        );
        let targets = [&self.url, &self.fallback_url, &self.status_callback];
        let [voice, fallback, status] = targets.map(Option::as_ref).map(|given| {
            urls.push(allowed_url(given?, allow_plain, &mut check.problems)?);
            Some(Target {
                url: given?.value.clone(),
                is_get,
            })
        });
        let is_sid = |sid: &str| {
            sid.strip_prefix("AC").is_some_and(|rest| {
                rest.len() == 32 && rest.bytes().all(|one| one.is_ascii_alphanumeric())
            })
        };
        if let Some(given) = account.filter(|one| !is_sid(&one.value)) {
            check.error(given, "expected AC and 32 hexadecimal digits");
        }
        public.and_then(|given| allowed_url(given, true, &mut check.problems));
        let local = node
            .api
            .filter(|at| at.starts_with("127.") || at.starts_with("[::1]"))
            .map(|at| format!("http://{at}"));
        let api_url = public
            .map(|one| one.value.trim_end_matches('/').to_owned())
            .or(local);
        if let Some(given) = storage.filter(|_| api_url.is_none()) {
            check.error(
                given,
                "recordings need `public_url`, at which the application reaches an [api] listener",
            );
        }
        let settings = Settings {
            name: name.to_owned(),
            account_sid: account.map_or_else(|| default_account_sid(name), |one| one.value.clone()),
            voice: voice.unwrap_or_default(),
            fallback,
            status,
            api_url: api_url.unwrap_or_default(),
            domain: None,
            has_storage: storage.is_some(),
        };
        let repeats = !is_second(check, self.on_takeover.as_ref(), ["repeat", "fallback"]);
        Some(TwimlConfig {
            settings,
            urls,
            refer_from: self.refer_from(check, node.peers),
            repeats,
            storage: self.storage(check, allow_plain),
        })
    }
}
