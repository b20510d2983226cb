//! Parses and validates the `[app.NAME]` tables of remote applications, without opening the files
//! that they name.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use callring_apps::remote::{Settings, check_commands};
use regex_lite::Regex;
use serde_json::{Value, json};

use super::BotUrl;
use super::agent;
use super::conference::{RawRoom, RoomConfig};
use super::dial_to_lint;
use super::speech::config::{RawSpeech, SpeechConfig};
use super::stream_config::{RawStreams, StreamConfig};
use super::twiml::config::{RawTwiml, TIMEOUT_MS, TwimlConfig};
use crate::config_reader::{Section, Sourced, Validator, allowed_url, pattern};
use crate::http::Url;
use crate::http_client_config::HttpConfig;

/// The maximum number of remote applications. `URLS_MAX` limits the URLs of each.
const APPS_MAX: usize = 256;
const URLS_MAX: usize = 16;
/// The longest application name, which is stored in every record.
const NAME_BYTES_MAX: usize = 32;
/// The names of the built-in applications.
pub const BUILT_IN: [&str; 3] = ["answer", "b2bua", "relay"];
/// The numeric keys, each with its maximum and default.
const NUMBERS: [(&str, u64, u64); 4] = [
    ("timeout_ms", 30_000, 3_000),
    ("patience_s", 3_600, 20),
    ("max_asked", 65_536, 256),
    ("legless_s", 30 * 86_400, 86_400),
];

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
    /// The node's settings for outgoing HTTP requests.
    pub http: Arc<HttpConfig>,
    pub streams: StreamConfig,
    pub speech: SpeechConfig,
    pub(super) room: Option<RoomConfig>,
    pub twiml: Option<TwimlConfig>,
}

impl RemoteConfig {
    /// Returns whether the node responds to the application's events itself.
    pub fn is_agent(&self) -> bool {
        self.urls.is_empty()
            && self.twiml.is_none()
            && (!self.streams.urls.is_empty() || self.room.is_some())
    }

    /// Returns the bots of a `stream` command with these URLs.
    pub(crate) fn stream_urls(&self, given: &[String]) -> Result<Vec<BotUrl>, String> {
        let parse = |(at, url): (_, &String)| {
            BotUrl::parse(url, self.allow_plain).map_err(|reason| format!("url[{at}]: {reason}"))
        };
        match (given, &*self.streams.urls) {
            ([], []) => Err("the command has no `url`, and the application has no `stream`".into()),
            ([], configured) => Ok(configured.to_vec()),
            _ => given.iter().enumerate().map(parse).collect(),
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
    /// In the order of [`NUMBERS`].
    numbers: [Option<Sourced<u64>>; 4],
    /// `secret_file`, `sounds`, `ca`.
    files: [Option<Sourced<String>>; 3],
    /// `cdr`, `recordings`, `tts_url`.
    other_urls: [Option<Sourced<String>>; 3],
    fallback: Option<Sourced<Value>>,
    hold: Option<Sourced<String>>,
    dial_to: Vec<Sourced<String>>,
    allow_plain: Option<Sourced<bool>>,
    cut_prompts: Option<Sourced<bool>>,
    retry_errors: Option<Sourced<bool>>,
    streams: RawStreams,
    speech: RawSpeech,
    room: RawRoom,
    twiml: RawTwiml,
}

impl RawRemote {
    pub fn read((value, mut app): (String, Section<'_, '_>)) -> Self {
        let place = app.place();
        let draft = Self {
            name: Sourced { value, place },
            urls: app.one_or_more("url"),
            numbers: NUMBERS.map(|(key, ..)| app.number(key)),
            files: ["secret_file", "sounds", "ca"].map(|key| app.string(key)),
            other_urls: ["cdr", "recordings", "tts_url"].map(|key| app.string(key)),
            fallback: app.json("fallback"),
            hold: app.string("hold"),
            dial_to: app.strings("dial_to"),
            allow_plain: app.boolean("allow_plain"),
            cut_prompts: app.boolean("cut_prompts"),
            retry_errors: app.boolean("retry_errors"),
            streams: RawStreams::read(&mut app),
            speech: RawSpeech::read(&mut app),
            room: RawRoom::read(&mut app),
            twiml: RawTwiml::read(&mut app),
        };
        app.finish();
        draft
    }

    /// Returns [`NUMBERS`] with this application's defaults.
    fn limits(&self) -> [(&'static str, u64, u64); 4] {
        let mut limits = NUMBERS;
        limits[0].2 = self.twiml.url().map_or(limits[0].2, |_| TIMEOUT_MS);
        limits
    }

    /// Returns the defaults of the keys that are not set.
    pub fn defaults(&self) -> impl Iterator<Item = (&'static str, Value)> {
        let numbers = self.limits().into_iter().zip(&self.numbers);
        let unset = numbers.filter(|(_, given)| given.is_none());
        let flags = [
            ("allow_plain", &self.allow_plain, false),
            ("cut_prompts", &self.cut_prompts, false),
            ("retry_errors", &self.retry_errors, true),
        ];
        let flags = flags.into_iter().filter(|(_, given, _)| given.is_none());
        unset
            .map(|((key, _, default), _)| (key, json!(default)))
            .chain(flags.map(|(key, _, default)| (key, json!(default))))
            .chain(self.streams.defaults())
            .chain(self.speech.defaults())
    }
}

pub fn validate(
    check: &mut Validator,
    drafts: &[RawRemote],
    node: NodeFeatures<'_>,
) -> Vec<RemoteConfig> {
    if let Some(over) = drafts.get(APPS_MAX) {
        let text = format!("too many applications; the limit is {APPS_MAX}");
        check.error(&over.name, text);
    }
    for draft in drafts
        .iter()
        .filter(|draft| {
            draft.urls.is_empty() && draft.streams.urls.is_empty() && node.api.is_none()
        })
        .filter(|draft| draft.room.options.is_none() && draft.twiml.url().is_none())
    {
        let text = "the application has no `url`, and workers cannot connect to this node; \
                    set `listen` in [api] on at least one member";
        check.warn(&draft.name, text);
    }
    let (mut all, mut accounts) = (Vec::new(), BTreeSet::new());
    for draft in drafts {
        let config = remote(check, draft, node);
        if config
            .twiml
            .as_ref()
            .is_some_and(|one| !accounts.insert(one.settings.account_sid.clone()))
        {
            check.error(
                &draft.name,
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
        .is_some_and(|one| one.settings.has_storage);
    // The fallback must not overtake a request that is still within its time.
    settings.patience = settings
        .patience
        .max(settings.timeout + Duration::from_secs(5));
}

fn remote(check: &mut Validator, draft: &RawRemote, node: NodeFeatures<'_>) -> RemoteConfig {
    let media = node.has_media;
    let [timeout_ms, patience_s, max_asked, legless_s]: [u64; 4] = std::array::from_fn(|index| {
        let (_, max, default) = draft.limits()[index];
        check.number(draft.numbers[index].as_ref(), 1, max, default)
    });
    if let Some(over) = draft.urls.get(URLS_MAX) {
        check.error(over, format!("too many URLs; the limit is {URLS_MAX}"));
    }
    let allow_plain = draft.allow_plain.as_ref().is_some_and(|given| given.value);
    let mut url = |given| allowed_url(given, allow_plain, &mut check.problems);
    let urls = draft.urls.iter().filter_map(&mut url).collect();
    let [cdr, recordings, tts_url] = draft
        .other_urls
        .each_ref()
        .map(|given| url(given.as_ref()?));
    let path = |given: &Option<Sourced<String>>| Some(PathBuf::from(&given.as_ref()?.value));
    let [secret_file, sounds, ca] = draft.files.each_ref().map(path);
    let compile = |given| dial_pattern(check, given);
    let dial_to = draft.dial_to.iter().filter_map(compile).collect();
    if let Some(given) = &draft.fallback
        && let Err(reason) = check_commands(&given.value.to_string())
    {
        check.error(given, reason);
    }
    let settings = Settings {
        name: app_name(check, &draft.name),
        timeout: Duration::from_millis(timeout_ms),
        patience: Duration::from_secs(patience_s),
        fallback: draft.fallback.as_ref().map(|given| given.value.to_string()),
        hold: draft.hold.as_ref().map(|given| given.value.clone()),
        legless: Duration::from_secs(legless_s),
        dial_to,
        media,
        recordings: recordings.is_some(),
    };
    let max_asked = usize::try_from(max_asked).unwrap_or(usize::MAX);
    let explicit_timeout = draft.numbers[0].as_ref().map(|_| settings.timeout);
    let mut config = RemoteConfig {
        settings,
        urls,
        secret_file,
        sounds,
        max_asked,
        cdr,
        recordings,
        tts_url,
        ca,
        allow_plain,
        cuts_prompts: draft.cut_prompts.as_ref().is_some_and(|given| given.value),
        retries_errors: draft.retry_errors.as_ref().is_none_or(|given| given.value),
        http: Arc::default(),
        streams: draft
            .streams
            .validate(check, allow_plain, media, explicit_timeout),
        speech: draft
            .speech
            .validate(check, allow_plain, draft.other_urls[2].as_ref()),
        room: None,
        twiml: None,
    };
    add_built_ins(check, draft, node, &mut config);
    config
}

/// Adds the settings with which the node responds to the application's events itself.
fn add_built_ins(
    check: &mut Validator,
    draft: &RawRemote,
    node: NodeFeatures<'_>,
    config: &mut RemoteConfig,
) {
    config.twiml = draft.twiml.validate(check, config, node);
    config.room = draft.room.validate(check, config);
    if let Some(url) = draft.twiml.url() {
        adapt_to_twiml(check, url, config);
    }
    if config.is_agent() || config.twiml.is_some() {
        config
            .settings
            .fallback
            .get_or_insert_with(|| agent::FALLBACK.into());
    }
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
    let fits = |byte: u8| byte.is_ascii_alphanumeric() || b"-_".contains(&byte);
    if !(1..=NAME_BYTES_MAX).contains(&name.len()) || !name.bytes().all(fits) {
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
