//! Parses and validates the settings of a TwiML application in `[app.NAME]`.

use callring_proto::base::ids::NodeId;
use callring_runtime::config_reader::{Section, Sourced, Validator, allowed_url};
use callring_runtime::http::Url;
use callring_twiml::{PhoneNumber, Settings};

use super::numbers::{RawNumbers, RawUrls, UrlChecker};
use super::storage::config::{RawStorage, StorageConfig};
use crate::config::{NodeFeatures, RemoteConfig};

/// The default `timeout_ms`, which is Twilio's.
pub(crate) const TIMEOUT_MS: u64 = 15_000;

/// The settings of a TwiML application, validated.
#[derive(Clone, Debug)]
pub struct TwimlConfig {
    pub settings: Settings,
    /// The application's URLs that the settings name.
    pub urls: Vec<Url>,
    /// The origin to which REST API requests are forwarded if callring lacks their resource.
    pub upstream: Option<String>,
    /// The origins of the web pages that may use the REST API, or `*`.
    pub cors_origins: Vec<String>,
    /// Whether a member that takes a call over repeats a request that the previous owner may have
    /// sent.
    pub(super) repeats_after_takeover: bool,
    pub(super) storage: Option<StorageConfig>,
}

/// The settings of [`TwimlConfig`] as written.
#[derive(Clone, Debug)]
pub(crate) struct RawTwiml {
    urls: RawUrls,
    numbers: RawNumbers,
    account_sid: Option<Sourced<String>>,
    public_url: Option<Sourced<String>>,
    upstream_url: Option<Sourced<String>>,
    on_takeover: Option<Sourced<String>>,
    storage: RawStorage,
    cors_origins: Vec<Sourced<String>>,
}

/// Returns the `AccountSid` of an application that sets none.
pub fn default_account_sid(app: &str) -> String {
    format!("AC{:032x}", NodeId::of(app).0)
}

/// Returns the origin of an HTTP URL that has nothing else, as a browser writes it.
fn origin_of(text: &str) -> Option<String> {
    let url = url::Url::parse(text).ok()?;
    let origin = url.origin().ascii_serialization();
    (url.scheme().starts_with("http") && url.as_str() == format!("{origin}/")).then_some(origin)
}

impl RawTwiml {
    pub(crate) fn read(app: &mut Section<'_, '_>) -> Self {
        Self {
            urls: RawUrls::read(app),
            numbers: RawNumbers::read(app),
            account_sid: app.string("account_sid"),
            public_url: app.string("public_url"),
            upstream_url: app.string("upstream_url"),
            on_takeover: app.string("on_takeover"),
            storage: RawStorage::read(app),
            cors_origins: app.strings("cors_origins"),
        }
    }

    pub(crate) const fn url(&self) -> Option<&Sourced<String>> {
        self.urls.voice.as_ref()
    }

    /// Reports each TwiML setting as an error. It is called for an application without `twiml_url`.
    fn reject_all(&self, check: &mut Validator) {
        let own = [
            &self.account_sid,
            &self.public_url,
            &self.upstream_url,
            &self.on_takeover,
        ];
        let all = self
            .urls
            .given()
            .chain(self.numbers.given())
            .chain(own.into_iter().flatten())
            .chain(self.storage.given())
            .chain(self.cors_origins.first());

        for given in all {
            check.error(given, "this setting needs `twiml_url`");
        }
    }

    fn cors_origins(&self, check: &mut Validator) -> Vec<String> {
        let mut origins = Vec::new();
        for given in &self.cors_origins {
            match origin_of(&given.value) {
                _ if given.value == "*" => origins.push(given.value.clone()),
                Some(origin) => origins.push(origin),
                None => check.error(
                    given,
                    "expected an origin such as https://example.com, or \"*\"",
                ),
            }
        }
        origins
    }

    fn upstream(&self, check: &mut Validator, app: &RemoteConfig) -> Option<String> {
        let given = self.upstream_url.as_ref()?;
        allowed_url(given, app.allow_plain, &mut check.problems)?;

        let origin = origin_of(&given.value);
        if origin.is_none() {
            check.error(
                given,
                "expected a URL without a path, such as https://api.twilio.com",
            );
        }
        if app.secret_file.is_none() {
            check.error(
                given,
                "this setting needs the account's auth token in `secret_file`",
            );
        }

        origin
    }

    fn account_sid(&self, check: &mut Validator, app: &str) -> String {
        let Some(given) = &self.account_sid else {
            return default_account_sid(app);
        };

        let is_valid =
            |rest: &str| rest.len() == 32 && rest.bytes().all(|byte| byte.is_ascii_alphanumeric());
        if !given.value.strip_prefix("AC").is_some_and(is_valid) {
            check.error(given, "expected AC and 32 hexadecimal digits");
        }
        given.value.clone()
    }

    /// Returns the URL at which the application reaches the REST API, if that is known.
    fn api_url(&self, check: &mut Validator, listener: Option<&str>) -> String {
        let public = self.public_url.as_ref();
        if let Some(given) = public {
            // Plain HTTP is allowed in this URL, whatever `allow_plain` is.
            allowed_url(given, true, &mut check.problems);
        }

        let local =
            listener.filter(|address| address.starts_with("127.") || address.starts_with("[::1]"));
        let url = public
            .map(|given| given.value.trim_end_matches('/').to_owned())
            .or(local.map(|address| format!("http://{address}")));

        if let Some(given) = &self.storage.place
            && url.is_none()
        {
            check.error(
                given,
                "recordings need `public_url`, at which the application reaches an [api] listener",
            );
        }
        url.unwrap_or_default()
    }

    /// Validates the settings. `app` has the application's other settings.
    pub(crate) fn validate(
        &self,
        check: &mut Validator,
        app: &RemoteConfig,
        node: NodeFeatures<'_>,
    ) -> Option<TwimlConfig> {
        if self.url().is_none() {
            self.reject_all(check);
            return None;
        }

        let mut checker = UrlChecker {
            check,
            allow_plain: app.allow_plain,
            urls: Vec::new(),
        };
        let defaults = self.urls.validate(&mut checker, PhoneNumber::default());
        let numbers = self.numbers.numbers(&mut checker, &defaults);
        let urls = checker.urls;

        let settings = Settings {
            name: app.settings.name.to_owned(),
            account_sid: self.account_sid(check, app.settings.name),
            voice: defaults.voice,
            fallback: defaults.fallback,
            status: defaults.status,
            api_url: self.api_url(check, node.api),
            domain: None,
            has_storage: self.storage.place.is_some(),
            has_recogniser: app.speech.has_recogniser(),
            numbers,
            plan: self.numbers.plan(check),
            hold: app.settings.hold.clone(),
        };
        let on_takeover = [("repeat", true), ("fallback", false)];
        Some(TwimlConfig {
            settings,
            urls,
            upstream: self.upstream(check, app),
            cors_origins: self.cors_origins(check),
            repeats_after_takeover: check.choice(self.on_takeover.as_ref(), &on_takeover, true),
            storage: self.storage.validate(check, app.allow_plain),
        })
    }
}
