//! Parses and validates the settings of a TwiML application in `[app.NAME]`.

use callring_proto::base::ids::NodeId;
use callring_runtime::config_reader::{Validator, allowed_url};
use callring_runtime::http::Url;
use callring_twiml::Settings;

use super::numbers::{self, UrlChecker};
use super::storage::config::StorageConfig;
use super::{keys, storage};
use crate::config::{NodeFeatures, RawRemote, RemoteConfig};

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

/// Reports each TwiML setting as an error. It is called for an application without `twiml_url`.
fn reject_all(check: &mut Validator, raw: &RawRemote) {
    let first_number = raw.numbers.first().map(numbers::phone_number);
    let all = [
        keys::TWIML_FALLBACK_URL.given(raw),
        keys::STATUS_CALLBACK.given(raw),
        keys::TWIML_METHOD.given(raw),
        keys::COUNTRY_CODE.given(raw),
        keys::NATIONAL_PREFIX.given(raw),
        keys::INTERNATIONAL_PREFIX.given(raw),
        first_number.as_ref(),
        keys::ACCOUNT_SID.given(raw),
        keys::PUBLIC_URL.given(raw),
        keys::UPSTREAM_URL.given(raw),
        keys::ON_TAKEOVER.given(raw),
        keys::STORAGE.given(raw),
        keys::STORAGE_KEY_FILE.given(raw),
        keys::STORAGE_REGION.given(raw),
        keys::CORS_ORIGINS.given(raw).first(),
    ];

    for given in all.into_iter().flatten() {
        check.error(given, "this setting needs `twiml_url`");
    }
}

fn cors_origins(check: &mut Validator, raw: &RawRemote) -> Vec<String> {
    let mut origins = Vec::new();
    for given in keys::CORS_ORIGINS.given(raw) {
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

fn upstream(check: &mut Validator, raw: &RawRemote, app: &RemoteConfig) -> Option<String> {
    let given = keys::UPSTREAM_URL.given(raw)?;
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

fn account_sid(check: &mut Validator, raw: &RawRemote, app: &str) -> String {
    let Some(given) = keys::ACCOUNT_SID.given(raw) else {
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
fn api_url(check: &mut Validator, raw: &RawRemote, listener: Option<&str>) -> String {
    let public = keys::PUBLIC_URL.given(raw);
    if let Some(given) = public {
        // Plain HTTP is allowed in this URL, whatever `allow_plain` is.
        allowed_url(given, true, &mut check.problems);
    }

    let local =
        listener.filter(|address| address.starts_with("127.") || address.starts_with("[::1]"));
    let url = public
        .map(|given| given.value.trim_end_matches('/').to_owned())
        .or(local.map(|address| format!("http://{address}")));

    if let Some(given) = keys::STORAGE.given(raw)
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
    check: &mut Validator,
    raw: &RawRemote,
    app: &RemoteConfig,
    node: NodeFeatures<'_>,
) -> Option<TwimlConfig> {
    if keys::TWIML_URL.given(raw).is_none() {
        reject_all(check, raw);
        return None;
    }

    let mut checker = UrlChecker {
        check,
        allow_plain: app.allow_plain,
        urls: Vec::new(),
    };
    let defaults = numbers::defaults(&mut checker, raw);
    let numbers = numbers::validate(&mut checker, &raw.numbers, &defaults);
    let urls = checker.urls;

    let settings = Settings {
        name: app.settings.name.to_owned(),
        account_sid: account_sid(check, raw, app.settings.name),
        voice: defaults.voice,
        fallback: defaults.fallback,
        status: defaults.status,
        api_url: api_url(check, raw, node.api),
        domain: None,
        has_storage: keys::STORAGE.given(raw).is_some(),
        has_recogniser: app.speech.has_recogniser(),
        numbers,
        plan: numbers::plan(check, raw),
        hold: app.settings.hold.clone(),
    };
    Some(TwimlConfig {
        settings,
        urls,
        upstream: upstream(check, raw, app),
        cors_origins: cors_origins(check, raw),
        repeats_after_takeover: keys::ON_TAKEOVER.value(check, raw),
        storage: storage::config::validate(check, raw, app.allow_plain),
    })
}
