//! Parses and validates the `[app.NAME]` tables of remote applications, without opening the files
//! that they name. A *remote application* gets a call's events by webhook, or through workers.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use callring_apps::remote::{Settings, check_commands};
use callring_proto::queues::ListedAgents;
use callring_runtime::config_reader::keys::{
    Boolean, GivenValues, Json, Key, Number, Reload, Sharing, Text, Texts, declare_keys,
};
use callring_runtime::config_reader::{Section, Sourced, Validator, allowed_url, pattern};
use callring_runtime::http::Url;
use regex_lite::Regex;
use serde_json::{Value, json};

use crate::BotUrl;
use crate::agent;
use crate::conference::{self, RoomConfig};
use crate::dial_to_lint;
use crate::http_client_config::HttpConfig;
use crate::queue::{self, QueueConfig};
use crate::speech::config::SpeechConfig;
use crate::stream_config::{self, StreamConfig};
use crate::twiml::config::TwimlConfig;
use crate::twiml::keys::TWIML_URL;
use crate::{speech, twiml};

/// The maximum number of remote applications. `URLS_MAX` limits the URLs of each.
const APPS_MAX: usize = 256;
const URLS_MAX: usize = 16;
/// The longest application name, which is stored in every record.
const NAME_BYTES_MAX: usize = 32;
/// The names of the built-in applications.
pub const BUILT_IN: [&str; 3] = ["answer", "b2bua", "relay"];

declare_keys! {
    pub(crate) table "app.NAME" with reload(Reload::Rule);

    /// The webhook URL, or a list of up to 16 URLs that are tried in order. Default: none, so the
    /// application's workers must connect to `[api]`.
    const URL: Key<Texts> = Key::texts("url").example(r#"["http://127.0.0.1:9000/"]"#);

    /// The timeout of one delivery attempt, in milliseconds ({range}). Default: {default}.
    // A TwiML application has another default: see `RawRemote::default_of`.
    const TIMEOUT_MS: Key<Number> = Key::number("timeout_ms", 1..=30_000, || 3_000).shared();

    /// The time that an event waits for the application's response before `fallback` runs, in
    /// seconds ({range}). Default: {default}.
    const PATIENCE_S: Key<Number> = Key::number("patience_s", 1..=3_600, || 20).shared();

    /// The maximum number of concurrent requests from one member to the application ({range}). New
    /// calls get 503 while the same number of events is also queued. Default: {default}.
    const MAX_ASKED: Key<Number> = Key::number("max_asked", 1..=65_536, || 256);

    /// The maximum time that a call is kept without any leg, in seconds ({range}). Default:
    /// {default}.
    const LEGLESS_S: Key<Number> = Key::number("legless_s", 1..=30 * 86_400, || 86_400).shared();

    /// A file (mode 0600) with the secret that signs webhook requests. It has one line, or two
    /// during a rotation. The node reloads the file when it changes. Default: requests are not
    /// signed.
    const SECRET_FILE: Key<Text> =
        Key::text("secret_file", None).example(r#""/etc/callring/menu.secret""#);

    /// The directory of the prompts that `play` refers to. Every member needs the same files.
    /// Default: none.
    const SOUNDS: Key<Text> = Key::text("sounds", None).example(r#""/etc/callring/sounds""#);

    /// A PEM file of the CAs to trust for the application's HTTPS URLs. Default: the system's CAs.
    const CA: Key<Text> = Key::text("ca", None).example(r#""/etc/callring/menu-ca.pem""#);

    /// A URL that receives the `over` event, which is the call detail record (CDR). Default: the
    /// application receives it.
    const CDR: Key<Text> = Key::text("cdr", None).example(r#""https://billing.example.com/calls""#);

    /// A URL that receives finished recordings. See docs/media.md. Default: none.
    const RECORDINGS: Key<Text> = Key::text("recordings", None)
        .sharing(Sharing::Presence)
        .example(r#""https://archive.example.com/recordings""#);

    /// A URL that turns the text of a `say` command into audio. callring posts {"text": TEXT} and
    /// expects a WAV or MP3 file. Default: none.
    const TTS_URL: Key<Text> = Key::text("tts_url", None).example(r#""http://127.0.0.1:9100/""#);

    /// The commands to run when the application has not responded within `patience_s`. Default: an
    /// unanswered call gets 503, and an answered leg with nothing to do is hung up.
    const FALLBACK: Key<Json> =
        Key::json("fallback").shared().example(r#"[{ play = "sorry.wav" }, { hangup = {} }]"#);

    /// The music on hold, which also plays while a caller waits for the application or for a
    /// dialled leg. Default: none.
    const HOLD: Key<Text> = Key::text("hold", None).shared().example(r#""hold.wav""#);

    /// Regular expressions for the URIs that the application may dial; a target must match one.
    /// Required to originate calls through an `[api]` address other than loopback. Default: any
    /// target.
    const DIAL_TO: Key<Texts> =
        Key::texts("dial_to").shared().example(r"['^sip:[^@]+@10\.0\.0\.\d+$']");

    /// If true, the application's `http://` URLs may point to hosts other than loopback. Default:
    /// {default}.
    const ALLOW_PLAIN: Key<Boolean> = Key::boolean("allow_plain", false);

    /// Whether the answer to a `dial` with `join` cuts a prompt from the same response. The
    /// `cut_prompt` of a command overrides it. Default: {default}.
    const CUT_PROMPTS: Key<Boolean> = Key::boolean("cut_prompts", false).shared();

    /// Whether an event is sent again after the status 500, an invalid response or two broken
    /// connections. With false, it is skipped and `fallback` runs, which suits development.
    /// Default: {default}.
    const RETRY_ERRORS: Key<Boolean> = Key::boolean("retry_errors", true);

    /// The peers whose callers and callees may transfer a call with REFER like a user, or "*" for
    /// every party. Default: none. An outside party then transfers only to what `dial_to` allows,
    /// never to a public number, and in a TwiML application not at all.
    const REFER_FROM: Key<Texts> = Key::texts("refer_from").shared().example(r#"["carrier"]"#);
}

/// The keys of `[app.NAME]`, in the order in which `callring config show` lists their defaults. A
/// key that occurs twice is listed at its first place.
pub const APP_KEYS: &[&[&Key]] = &[
    KEYS,
    stream_config::KEYS,
    &[&speech::config::STT_CONFIDENCE],
    speech::config::KEYS,
    conference::KEYS,
    queue::KEYS,
    twiml::keys::KEYS,
];

/// The keys of `[[app.NAME.number]]`.
pub const NUMBER_KEYS: &[&Key] = twiml::numbers::KEYS;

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
    pub(crate) queue: Option<QueueConfig>,
    pub twiml: Option<TwimlConfig>,
}

impl RemoteConfig {
    /// Returns whether the node's built-in agent responds to the application's events. That is the
    /// case with `stream`, `conference` or `queue`, and neither `url` nor `twiml_url`.
    pub fn is_agent(&self) -> bool {
        self.urls.is_empty()
            && self.twiml.is_none()
            && (!self.streams.urls.is_empty() || self.room.is_some() || self.queue.is_some())
    }

    /// Returns the queue that the setting `queue` defines.
    pub fn listed_agents(&self) -> Option<&ListedAgents> {
        self.queue.as_ref().map(|queue| &queue.listed)
    }

    /// Returns the music of the queue that the node runs by itself.
    pub fn queue_music(&self) -> Option<&str> {
        let queue = self.queue.as_ref().filter(|_| self.is_agent())?;
        queue.responder.arguments["music"]
            .as_str()
            .filter(|music| !music.is_empty())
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
    given: GivenValues,
    /// The `[[app.NAME.number]]` tables.
    pub(crate) numbers: Vec<Sourced<GivenValues>>,
}

impl AsRef<GivenValues> for RawRemote {
    fn as_ref(&self) -> &GivenValues {
        &self.given
    }
}

impl RawRemote {
    /// Reads the table `[app.NAME]`.
    pub fn read(name: String, mut app: Section<'_, '_>) -> Self {
        let name = Sourced::new(name, app.place());
        let mut given = GivenValues::default();
        given.read(KEYS, &mut app);
        given.read(stream_config::KEYS, &mut app);
        given.read(speech::config::KEYS, &mut app);
        given.read(conference::KEYS, &mut app);
        given.read(queue::KEYS, &mut app);
        given.read(twiml::keys::KEYS, &mut app);
        let numbers = GivenValues::of_each(NUMBER_KEYS, app.tables(twiml::keys::NUMBER.name));
        app.finish();

        Self {
            name,
            given,
            numbers,
        }
    }

    /// Returns the default that `key` has in this application.
    pub fn default_of(&self, key: &Key) -> Value {
        if key.name == TIMEOUT_MS.name && self.is_twiml() {
            return json!(twiml::config::TIMEOUT_MS);
        }
        key.default()
    }

    fn is_twiml(&self) -> bool {
        TWIML_URL.given(self).is_some()
    }

    fn timeout(&self, check: &mut Validator) -> Duration {
        if self.is_twiml() && TIMEOUT_MS.given(self).is_none() {
            return Duration::from_millis(twiml::config::TIMEOUT_MS);
        }
        Duration::from_millis(TIMEOUT_MS.value(check, self))
    }

    /// Returns whether only workers can respond to the application's events.
    fn needs_workers(&self) -> bool {
        URL.given(self).is_empty()
            && stream_config::STREAM.given(self).is_empty()
            && conference::CONFERENCE.given(self).is_none()
            && queue::QUEUE.given(self).is_none()
            && !self.is_twiml()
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
    if !config.settings.media {
        check.warn(url, "all prompts need a [[media]] table");
    }
    if config.tts_url.is_none() {
        check.warn(url, "<Say> needs `tts_url`");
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
    let timeout = raw.timeout(check);
    let patience = Duration::from_secs(PATIENCE_S.value(check, raw));
    let max_asked = MAX_ASKED.value(check, raw);
    let legless = Duration::from_secs(LEGLESS_S.value(check, raw));

    if let Some(excess) = URL.given(raw).get(URLS_MAX) {
        check.error(excess, format!("too many URLs; the limit is {URLS_MAX}"));
    }
    let allow_plain = ALLOW_PLAIN.value(raw);
    let mut url = |given| allowed_url(given, allow_plain, &mut check.problems);
    let urls = URL.given(raw).iter().filter_map(&mut url).collect();
    let cdr = CDR.given(raw).and_then(&mut url);
    let recordings = RECORDINGS.given(raw).and_then(&mut url);
    let tts_url = TTS_URL.given(raw).and_then(&mut url);

    let compile = |given| dial_pattern(check, given);
    let dial_to = DIAL_TO.given(raw).iter().filter_map(compile).collect();
    if let Some(given) = FALLBACK.given(raw)
        && let Err(reason) = check_commands(&given.value.to_string())
    {
        check.error(given, reason);
    }

    let settings = Settings {
        name: app_name(check, &raw.name),
        timeout,
        patience,
        fallback: FALLBACK.given(raw).map(|given| given.value.to_string()),
        hold: HOLD.value_if_given(raw),
        legless,
        dial_to,
        media,
        recordings: recordings.is_some(),
    };

    let explicit_timeout = TIMEOUT_MS.given(raw).map(|_| settings.timeout);
    let mut config = RemoteConfig {
        settings,
        urls,
        secret_file: SECRET_FILE.path(raw),
        sounds: SOUNDS.path(raw),
        max_asked,
        cdr,
        recordings,
        tts_url,
        ca: CA.path(raw),
        allow_plain,
        cuts_prompts: CUT_PROMPTS.value(raw),
        retries_errors: RETRY_ERRORS.value(raw),
        refer_from: refer_from(check, REFER_FROM.given(raw), node.peers),
        http: Arc::default(),
        streams: stream_config::validate(check, raw, media, explicit_timeout),
        speech: speech::config::validate(check, raw),
        room: None,
        queue: None,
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
    config.twiml = twiml::config::validate(check, raw, config, node);
    config.room = conference::validate(check, raw, config);
    config.queue = queue::validate(check, raw, config);
    if let Some(url) = TWIML_URL.given(raw) {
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
