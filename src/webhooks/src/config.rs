//! Parses and validates the `[app.NAME]` tables of remote applications, without opening the files
//! that they name. A *remote application* gets a call's events by webhook, or through workers.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use callring_apps::remote::{Settings, check_commands};
use callring_runtime::config_reader::{Section, Sourced, Validator, allowed_url, pattern};
use callring_runtime::http::Url;
use regex_lite::Regex;
use serde_json::{Value, json};

use crate::BotUrl;
use crate::agent;
use crate::conference::{RawRoom, RoomConfig};
use crate::dial_to_lint;
use crate::http_client_config::HttpConfig;
use crate::speech::config::{RawSpeech, SpeechConfig};
use crate::stream_config::{RawStreams, StreamConfig};
use crate::twiml::config::{RawTwiml, TIMEOUT_MS, TwimlConfig};

/// The maximum number of remote applications. `URLS_MAX` limits the URLs of each.
const APPS_MAX: usize = 256;
const URLS_MAX: usize = 16;
/// The longest application name, which is stored in every record.
const NAME_BYTES_MAX: usize = 32;
/// The names of the built-in applications.
pub const BUILT_IN: [&str; 3] = ["answer", "b2bua", "relay"];
/// The defaults of the numeric keys. A TwiML application has another default for `timeout_ms`.
const TIMEOUT_MS_DEFAULT: u64 = 3_000;
const PATIENCE_S_DEFAULT: u64 = 20;
const MAX_ASKED_DEFAULT: u64 = 256;
const LEGLESS_S_DEFAULT: u64 = 86_400;
/// The maximums of the numeric keys.
const TIMEOUT_MS_MAX: u64 = 30_000;
const PATIENCE_S_MAX: u64 = 3_600;
const MAX_ASKED_MAX: u64 = 65_536;
const LEGLESS_S_MAX: u64 = 30 * 86_400;

/// An `[app.NAME]`, validated.
#[derive(Clone, Debug)]
pub struct RemoteConfig {
    /// The settings that govern its calls.
    pub settings: Settings,
    /// The webhook URLs, tried in order; empty if the application's workers connect to the node.
    pub urls: Vec<Url>,
    /// A file with the secret that signs requests.
    pub secret_file: Option<PathBuf>,
    /// The directory of the prompts that `play` names.
    pub sounds: Option<PathBuf>,
    /// The maximum number of requests in flight on one member.
    pub max_asked: usize,
    /// The URL that receives the `over` event (the CDR) instead of the application.
    pub cdr: Option<Url>,
    /// The URL that receives recordings.
    pub recordings: Option<Url>,
    /// The URL that turns the text of a `say` command into audio.
    pub tts_url: Option<Url>,
    /// The CA certificates to trust instead of the system's.
    pub ca: Option<PathBuf>,
    /// Whether plain HTTP to other machines is allowed.
    pub allow_plain: bool,
    /// The default of `cut_prompt` in `dial` commands.
    pub cuts_prompts: bool,
    /// Whether an event is sent again after its handler has failed.
    pub retries_errors: bool,
    /// The peers whose parties have an agent's right to transfer a call, or `*`.
    pub refer_from: Vec<String>,
    /// The node's settings for outgoing HTTP requests.
    pub http: Arc<HttpConfig>,
    pub streams: StreamConfig,
    pub speech: SpeechConfig,
    pub(crate) room: Option<RoomConfig>,
    pub twiml: Option<TwimlConfig>,
}

impl RemoteConfig {
    /// Returns whether the node's built-in agent responds to the application's events. That is the
    /// case with `stream` or `conference`, and neither `url` nor `twiml_url`.
    pub fn is_agent(&self) -> bool {
        self.urls.is_empty()
            && self.twiml.is_none()
            && (!self.streams.urls.is_empty() || self.room.is_some())
    }

    /// Returns the WebSocket URLs for a `stream` command: those `given` in the command, or else the
    /// configured ones.
    pub fn stream_urls(&self, given: &[String]) -> Result<Vec<BotUrl>, String> {
        let parse = |index: usize, url: &str| {
            BotUrl::parse(url, self.allow_plain).map_err(|reason| format!("url[{index}]: {reason}"))
        };

        match (given, &*self.streams.urls) {
            ([], []) => Err("the command has no `url`, and the application has no `stream`".into()),
            ([], configured) => Ok(configured.to_vec()),
            _ => given
                .iter()
                .enumerate()
                .map(|(index, url)| parse(index, url))
                .collect(),
        }
    }
}

/// The node's other settings that remote applications depend on.
#[derive(Clone, Copy)]
pub struct NodeFeatures<'a> {
    /// The address of the API listener.
    pub api: Option<&'a str>,
    pub has_media: bool,
    /// The names of the peers.
    pub peers: &'a [&'a str],
}

/// An `[app.NAME]` as written.
#[derive(Clone, Debug)]
pub struct RawRemote {
    pub name: Sourced<String>,
    urls: Vec<Sourced<String>>,
    timeout_ms: Option<Sourced<u64>>,
    patience_s: Option<Sourced<u64>>,
    max_asked: Option<Sourced<u64>>,
    legless_s: Option<Sourced<u64>>,
    secret_file: Option<Sourced<String>>,
    sounds: Option<Sourced<String>>,
    ca: Option<Sourced<String>>,
    cdr: Option<Sourced<String>>,
    recordings: Option<Sourced<String>>,
    tts_url: Option<Sourced<String>>,
    fallback: Option<Sourced<Value>>,
    hold: Option<Sourced<String>>,
    dial_to: Vec<Sourced<String>>,
    allow_plain: Option<Sourced<bool>>,
    cut_prompts: Option<Sourced<bool>>,
    retry_errors: Option<Sourced<bool>>,
    refer_from: Vec<Sourced<String>>,
    streams: RawStreams,
    speech: RawSpeech,
    room: RawRoom,
    twiml: RawTwiml,
}

impl RawRemote {
    /// Reads the table `[app.NAME]`.
    pub fn read(name: String, mut app: Section<'_, '_>) -> Self {
        let place = app.place();
        let raw = Self {
            name: Sourced { value: name, place },
            urls: app.strings("url"),
            timeout_ms: app.number("timeout_ms"),
            patience_s: app.number("patience_s"),
            max_asked: app.number("max_asked"),
            legless_s: app.number("legless_s"),
            secret_file: app.string("secret_file"),
            sounds: app.string("sounds"),
            ca: app.string("ca"),
            cdr: app.string("cdr"),
            recordings: app.string("recordings"),
            tts_url: app.string("tts_url"),
            fallback: app.json("fallback"),
            hold: app.string("hold"),
            dial_to: app.strings("dial_to"),
            allow_plain: app.boolean("allow_plain"),
            cut_prompts: app.boolean("cut_prompts"),
            retry_errors: app.boolean("retry_errors"),
            refer_from: app.strings("refer_from"),
            streams: RawStreams::read(&mut app),
            speech: RawSpeech::read(&mut app),
            room: RawRoom::read(&mut app),
            twiml: RawTwiml::read(&mut app),
        };
        app.finish();
        raw
    }

    fn default_timeout_ms(&self) -> u64 {
        match self.twiml.url() {
            Some(_) => TIMEOUT_MS,
            None => TIMEOUT_MS_DEFAULT,
        }
    }

    /// Returns whether only workers can respond to the application's events.
    fn needs_workers(&self) -> bool {
        self.urls.is_empty()
            && self.streams.urls.is_empty()
            && self.room.options.is_none()
            && self.twiml.url().is_none()
    }

    /// Returns the defaults of the keys that are not set.
    pub fn defaults(&self) -> impl Iterator<Item = (&'static str, Value)> {
        let numbers = [
            ("timeout_ms", &self.timeout_ms, self.default_timeout_ms()),
            ("patience_s", &self.patience_s, PATIENCE_S_DEFAULT),
            ("max_asked", &self.max_asked, MAX_ASKED_DEFAULT),
            ("legless_s", &self.legless_s, LEGLESS_S_DEFAULT),
        ];
        let flags = [
            ("allow_plain", &self.allow_plain, false),
            ("cut_prompts", &self.cut_prompts, false),
            ("retry_errors", &self.retry_errors, true),
        ];

        let numbers = numbers
            .into_iter()
            .filter(|(_, given, _)| given.is_none())
            .map(|(key, _, default)| (key, json!(default)));
        let flags = flags
            .into_iter()
            .filter(|(_, given, _)| given.is_none())
            .map(|(key, _, default)| (key, json!(default)));
        numbers
            .chain(flags)
            .chain(self.streams.defaults())
            .chain(self.speech.defaults())
    }
}

pub fn validate(
    check: &mut Validator,
    tables: &[RawRemote],
    node: NodeFeatures<'_>,
) -> Vec<RemoteConfig> {
    if let Some(excess) = tables.get(APPS_MAX) {
        let text = format!("too many applications; the limit is {APPS_MAX}");
        check.error(&excess.name, text);
    }

    for raw in tables {
        if raw.needs_workers() && node.api.is_none() {
            let text = "the application has no `url`, and workers cannot connect to this node; \
                        set `listen` in [api] on at least one member";
            check.warn(&raw.name, text);
        }
    }

    let mut all = Vec::new();
    let mut accounts = BTreeSet::new();
    for raw in tables {
        let config = validate_app(check, raw, node);
        if let Some(twiml) = &config.twiml
            && !accounts.insert(twiml.settings.account_sid.clone())
        {
            check.error(
                &raw.name,
                "another application has the same `account_sid`; to give one account several \
                 numbers, add [[app.NAME.number]] tables to that",
            );
        }
        all.push(config);
    }
    all
}

/// Checks and completes the other settings of an application with this `twiml_url`.
fn adapt_to_twiml(check: &mut Validator, url: &Sourced<String>, config: &mut RemoteConfig) {
    if !config.urls.is_empty() {
        config.twiml = None;
        return check.warn(url, "an application with `url` ignores this");
    }

    if config.room.is_some() || config.recordings.is_some() {
        check.warn(
            url,
            "a TwiML application ignores `conference` and `recordings`",
        );
    }
    if !config.settings.media || config.tts_url.is_none() {
        check.warn(
            url,
            "<Say> needs `tts_url`, and all prompts need a [[media]] table",
        );
    }

    config
        .speech
        .stt_language
        .get_or_insert_with(|| "en".to_owned());
    let settings = &mut config.settings;
    settings.recordings = config
        .twiml
        .as_ref()
        .is_some_and(|twiml| twiml.settings.has_storage);

    // The `fallback` commands start when `patience` has passed. That must not happen while a
    // request is still within its `timeout`.
    settings.patience = settings
        .patience
        .max(settings.timeout + Duration::from_secs(5));
}

fn validate_app(check: &mut Validator, raw: &RawRemote, node: NodeFeatures<'_>) -> RemoteConfig {
    let media = node.has_media;
    let mut number =
        |given: &Option<_>, max, default| -> u64 { check.number(given.as_ref(), 1, max, default) };
    let timeout_ms = number(&raw.timeout_ms, TIMEOUT_MS_MAX, raw.default_timeout_ms());
    let patience_s = number(&raw.patience_s, PATIENCE_S_MAX, PATIENCE_S_DEFAULT);
    let max_asked = number(&raw.max_asked, MAX_ASKED_MAX, MAX_ASKED_DEFAULT);
    let legless_s = number(&raw.legless_s, LEGLESS_S_MAX, LEGLESS_S_DEFAULT);

    if let Some(excess) = raw.urls.get(URLS_MAX) {
        check.error(excess, format!("too many URLs; the limit is {URLS_MAX}"));
    }
    let allow_plain = raw.allow_plain.as_ref().is_some_and(|given| given.value);
    let mut url = |given| allowed_url(given, allow_plain, &mut check.problems);
    let urls = raw.urls.iter().filter_map(&mut url).collect();
    let cdr = raw.cdr.as_ref().and_then(&mut url);
    let recordings = raw.recordings.as_ref().and_then(&mut url);
    let tts_url = raw.tts_url.as_ref().and_then(&mut url);

    let compile = |given| dial_pattern(check, given);
    let dial_to = raw.dial_to.iter().filter_map(compile).collect();
    if let Some(given) = &raw.fallback
        && let Err(reason) = check_commands(&given.value.to_string())
    {
        check.error(given, reason);
    }

    let settings = Settings {
        name: app_name(check, &raw.name),
        timeout: Duration::from_millis(timeout_ms),
        patience: Duration::from_secs(patience_s),
        fallback: raw.fallback.as_ref().map(|given| given.value.to_string()),
        hold: raw.hold.as_ref().map(|given| given.value.clone()),
        legless: Duration::from_secs(legless_s),
        dial_to,
        media,
        recordings: recordings.is_some(),
    };

    let max_asked = usize::try_from(max_asked).unwrap_or(usize::MAX);
    let explicit_timeout = raw.timeout_ms.as_ref().map(|_| settings.timeout);
    let path = |given: &Option<Sourced<String>>| Some(PathBuf::from(&given.as_ref()?.value));
    let mut config = RemoteConfig {
        settings,
        urls,
        secret_file: path(&raw.secret_file),
        sounds: path(&raw.sounds),
        max_asked,
        cdr,
        recordings,
        tts_url,
        ca: path(&raw.ca),
        allow_plain,
        cuts_prompts: raw.cut_prompts.as_ref().is_some_and(|given| given.value),
        retries_errors: raw.retry_errors.as_ref().is_none_or(|given| given.value),
        refer_from: refer_from(check, &raw.refer_from, node.peers),
        http: Arc::default(),
        streams: raw
            .streams
            .validate(check, allow_plain, media, explicit_timeout),
        speech: raw
            .speech
            .validate(check, allow_plain, raw.tts_url.as_ref()),
        room: None,
        twiml: None,
    };

    add_built_ins(check, raw, node, &mut config);
    config
}

/// Adds the settings with which the node responds to the application's events itself.
fn add_built_ins(
    check: &mut Validator,
    raw: &RawRemote,
    node: NodeFeatures<'_>,
    config: &mut RemoteConfig,
) {
    config.twiml = raw.twiml.validate(check, config, node);
    config.room = raw.room.validate(check, config);
    if let Some(url) = raw.twiml.url() {
        adapt_to_twiml(check, url, config);
    }

    if config.is_agent() || config.twiml.is_some() {
        config
            .settings
            .fallback
            .get_or_insert_with(|| agent::FALLBACK.into());
    }
}

fn refer_from(check: &mut Validator, names: &[Sourced<String>], peers: &[&str]) -> Vec<String> {
    for given in names {
        if given.value != "*" && !peers.contains(&&*given.value) {
            check.error(given, "expected the name of a [[peer]], or \"*\"");
        }
    }
    Sourced::values(names)
}

fn dial_pattern(check: &mut Validator, given: &Sourced<String>) -> Option<Regex> {
    let pattern = pattern(Some(given), &mut check.problems)?;
    if let Some(warning) = dial_to_lint::check(&pattern) {
        check.warn(given, warning);
    }
    Some(pattern)
}

fn app_name(check: &mut Validator, given: &Sourced<String>) -> &'static str {
    let name = &given.value;
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"-_".contains(&byte);
    if !(1..=NAME_BYTES_MAX).contains(&name.len()) || !name.bytes().all(is_allowed) {
        check.error(
            given,
            format!(
                "invalid application name; use 1 to {NAME_BYTES_MAX} letters, digits, hyphens \
             and underscores"
            ),
        );
    } else if BUILT_IN.contains(&name.as_str()) {
        let text = format!("\"{name}\" is the name of a built-in application; choose another name");
        check.error(given, text);
    }

    // Application names live as long as the process, so leaking them is acceptable.
    name.clone().leak()
}
