//! Loads the unconverted audio of a prompt: a built-in tone, a file in `sounds`, a URL, or speech
//! from `tts_url`.

use std::io::Read as _;
use std::path::{Component, Path};
use std::time::Duration;

use bytes::Bytes;
use callring_apps::media_commands::{BEEP, RINGING, SAY_PREFIX, Speech};
use callring_proto::app::BoxError;
use callring_runtime::http::{HttpError, Retries, RetryOn, Url, describe_response};
use callring_runtime::util::{Bulkhead, BulkheadLimits, Bulkheads, DirectoryThreads};
use callring_twiml::Target;
use callring_webhooks::audio::pcm::{RATE, tone, wav};
use callring_webhooks::config::RemoteConfig;
use callring_webhooks::speech::synthesis::synthesise;
use callring_webhooks::{WebhookClient, basic_authorization};
use hyper::Response;
use hyper::header::{CACHE_CONTROL, ETAG, LOCATION};
use tokio::time::{Instant, timeout};

pub(super) const PROMPT_MAX: usize = 16 << 20;
const LOAD_TIMEOUT: Duration = Duration::from_secs(10);
/// The limits on the requests of one application to one server.
const REQUEST_LIMITS: BulkheadLimits = BulkheadLimits {
    running: 32,
    waiting: 512,
    hangs_after: Duration::from_secs(5),
};
/// The limits on the requests for the parts of one application's conversations. Each call has up to
/// two open, and their audio is short.
const CONVERSATION_LIMITS: BulkheadLimits = BulkheadLimits {
    running: 256,
    ..REQUEST_LIMITS
};
const CONVERSATION_PART_MAX: usize = 4 << 20;
const REDIRECTS_MAX: usize = 10;
const SILENCE_PREFIX: &str = "tone:silence:";

/// The unconverted audio of a prompt.
#[derive(Debug, Default)]
pub(super) struct Source {
    /// It is `None` if the server has confirmed the known entity tag.
    pub(super) file: Option<Bytes>,
    pub(super) etag: Option<String>,
    /// For how long its server lets it be reused, if that has a limit.
    pub(super) max_age: Option<Duration>,
}

impl From<Bytes> for Source {
    fn from(file: Bytes) -> Self {
        Self {
            file: Some(file),
            ..Self::default()
        }
    }
}

/// Returns for how long a shared cache may reuse a response (RFC 9111 5.2.2).
fn max_age(response: &Response<Bytes>) -> Option<Duration> {
    let values = response.headers().get_all(CACHE_CONTROL).iter();
    let directives = values.flat_map(|value| value.to_str().unwrap_or_default().split(','));
    let limits = directives.filter_map(|directive| {
        let directive = directive.trim().to_ascii_lowercase();
        match directive.split_once('=').unwrap_or((&directive, "")) {
            ("no-cache" | "no-store" | "private", _) => Some(0),
            ("max-age" | "s-maxage", seconds) => {
                Some(seconds.trim_matches('"').parse().unwrap_or(0))
            }
            _ => None,
        }
    });
    limits.min().map(Duration::from_secs)
}

/// Separates the login (`USER:PASSWORD`) from a URL, if it has one. Only a TwiML application may
/// use logins.
fn parse_url(app: &RemoteConfig, name: &str) -> Result<(Url, Option<String>), &'static str> {
    // The name has no base URL, and is requested with GET.
    if app.twiml.is_some()
        && let Ok(target) = Target::resolve("", name, true)
        && let (url, Some(login)) = target.split_login()
    {
        return Ok((url.parse()?, Some(login)));
    }
    Ok((name.parse()?, None))
}

/// Limits the concurrent requests separately for each application and server, so that a server that
/// hangs delays only its own prompts.
pub(super) struct RequestLimits {
    prompts: Bulkheads,
    conversations: Bulkheads,
}

impl Default for RequestLimits {
    fn default() -> Self {
        Self {
            prompts: Bulkheads::new(REQUEST_LIMITS),
            conversations: Bulkheads::new(CONVERSATION_LIMITS),
        }
    }
}

impl RequestLimits {
    fn of(&self, app: &RemoteConfig, server: &str) -> Bulkhead {
        self.prompts.of(&format!("{} {server}", app.settings.name))
    }
}

/// Returns the name of a prompt for messages. It has neither the text of `say` nor a URL's query,
/// because both may be private.
pub(crate) fn display_name(app: &RemoteConfig, name: &str) -> String {
    if name.starts_with(SAY_PREFIX) {
        return app
            .tts_url
            .as_ref()
            .map_or_else(|| "say".to_owned(), Url::to_string);
    }
    match parse_url(app, name) {
        Ok((url, _)) => url.to_string(),
        Err(_) if name.contains("://") => "an invalid URL".to_owned(),
        Err(_) => name.to_owned(),
    }
}

/// Loads a prompt, unless it still has the entity tag `etag`. The error begins with its
/// [`display_name`].
pub(super) async fn load(
    app: &RemoteConfig,
    client: &WebhookClient,
    limits: &RequestLimits,
    name: &str,
    etag: Option<&str>,
) -> Result<Source, String> {
    let fetched = async {
        if name.contains("://") && Speech::parse(name).is_none() {
            download(app, client, limits, name, etag).await
        } else {
            load_non_url(app, client, limits, name)
                .await
                .map(Source::from)
        }
    };

    within_time_limit(app, name, fetched).await
}

/// Like [`load`], for a spoken prompt that is a part of a conversation.
pub(super) async fn load_conversation_part(
    app: &RemoteConfig,
    client: &WebhookClient,
    limits: &RequestLimits,
    name: &str,
) -> Result<Bytes, String> {
    let text = Speech::parse(name).expect("only speech is loaded once");
    let retries = Retries::within(LOAD_TIMEOUT);
    let audio = synthesise(app, client, text, CONVERSATION_PART_MAX, retries);
    let server = limits.conversations.of(app.settings.name);
    let fetched = async { server.run(Box::pin(audio)).await.map_err(HttpError::from)? };
    within_time_limit(app, name, fetched).await
}

/// Limits the time of a prompt's load, and begins an error with the prompt's [`display_name`].
async fn within_time_limit<T>(
    app: &RemoteConfig,
    name: &str,
    load: impl Future<Output = Result<T, BoxError>>,
) -> Result<T, String> {
    let error = match timeout(LOAD_TIMEOUT, load).await {
        Ok(Ok(file)) => return Ok(file),
        Ok(Err(error)) => error.to_string(),
        Err(_) => format!("not loaded within {} s", LOAD_TIMEOUT.as_secs()),
    };

    let name = display_name(app, name);
    Err(if error.starts_with(&format!("{name} ")) {
        error
    } else {
        format!("{name}: {error}")
    })
}

/// Loads a file that the configuration names, or the ringback tone. The error begins with its path.
pub(super) async fn load_file(path: &str) -> Result<Bytes, String> {
    if path == RINGING {
        return Ok(ringing());
    }

    let owned = Path::new(path).to_owned();
    let read = async {
        DirectoryThreads::of_file(&owned)
            .run(move || read_file(&owned))
            .await?
    };
    read.await.map_err(|error| format!("{path}: {error}"))
}

/// Loads a prompt that is not a URL.
async fn load_non_url(
    app: &RemoteConfig,
    client: &WebhookClient,
    limits: &RequestLimits,
    name: &str,
) -> Result<Bytes, BoxError> {
    if name == RINGING {
        return Ok(ringing());
    }
    if name == BEEP {
        return Ok(wav(&tone(1_000, RATE / 2)).into());
    }
    if let Some(seconds) = name.strip_prefix(SILENCE_PREFIX) {
        let seconds = seconds
            .parse()
            .ok()
            .filter(|seconds| (1..=60).contains(seconds));
        let seconds: usize = seconds.ok_or("expected 1 to 60 seconds")?;
        return Ok(wav(&vec![0; seconds * RATE as usize]).into());
    }

    let Some(text) = Speech::parse(name) else {
        let dir = app.sounds.clone();
        let dir = dir.ok_or("the application has no `sounds` directory")?;
        let name = name.to_owned();
        return DirectoryThreads::of(&dir)
            .run(move || read_inside_dir(&dir, &name))
            .await?;
    };

    let audio = synthesise(app, client, text, PROMPT_MAX, Retries::within(LOAD_TIMEOUT));
    let server = limits.of(app, SAY_PREFIX);
    server.run(Box::pin(audio)).await.map_err(HttpError::from)?
}

async fn download(
    app: &RemoteConfig,
    client: &WebhookClient,
    limits: &RequestLimits,
    name: &str,
    etag: Option<&str>,
) -> Result<Source, BoxError> {
    let deadline = Instant::now() + LOAD_TIMEOUT;

    // Only TwiML applications expect that a redirect is followed.
    let redirects_max = if app.twiml.is_some() {
        REDIRECTS_MAX
    } else {
        0
    };
    let mut name = name.to_owned();
    let mut redirects = 0;
    let mut shortest_max_age = None;
    loop {
        let (url, login) = parse_url(app, &name)?;
        let authorization = login.as_deref().map(basic_authorization);
        // An entity tag belongs to one URL, and a redirect can lead to another each time.
        let is_redirected = redirects > 0;
        let etag = if is_redirected { None } else { etag };
        let headers = [
            ("authorization", authorization.as_deref()),
            ("if-none-match", etag),
        ];
        let headers = headers
            .into_iter()
            .filter_map(|(name, value)| Some((name, value?)));
        let headers = Vec::from_iter(headers);

        let retries = Retries::within(deadline.saturating_duration_since(Instant::now()));
        let sent = retries.send(RetryOn::ServerErrors, || {
            client.get_with(&url, &headers, PROMPT_MAX)
        });
        let server = limits.of(app, &url.host_and_port());
        let response = server.run(sent).await.map_err(HttpError::from)??;

        // The strictest limit along the chain of redirects applies.
        shortest_max_age = shortest_max_age.into_iter().chain(max_age(&response)).min();
        let header = |name| response.headers().get(name)?.to_str().ok();
        let source = Source {
            file: None,
            etag: if is_redirected {
                None
            } else {
                header(ETAG).map(str::to_owned)
            },
            max_age: shortest_max_age,
        };

        match (response.status().as_u16(), header(LOCATION)) {
            (200, _) => {
                return Ok(Source {
                    file: Some(response.into_body()),
                    ..source
                });
            }
            (304, _) if etag.is_some() => return Ok(source),
            (300..400, Some(location)) if redirects < redirects_max => {
                name = Target::resolve(&name, location, true)?.url;
                redirects += 1;
            }
            _ => return Err(describe_response(&url, &response).into()),
        }
    }
}

/// Generates the European ringback tone: 425 Hz for one second in five, long enough to outlast a
/// takeover.
fn ringing() -> Bytes {
    let mut samples = tone(425, RATE);
    samples.resize(samples.len() * 5, 0);
    wav(&samples.repeat(4)).into()
}

/// Reads a file in `dir`. Neither `..` nor a symbolic link may lead out of that directory.
fn read_inside_dir(dir: &Path, name: &str) -> Result<Bytes, BoxError> {
    const OUTSIDE: &str = "not a file inside the `sounds` directory";
    let is_plain = Path::new(name)
        .components()
        .all(|part| matches!(part, Component::Normal(_)));
    if !is_plain {
        return Err(OUTSIDE.into());
    }

    let unreadable = |error| format!("cannot read it in {}: {error}", dir.display());
    let path = dir.join(name).canonicalize().map_err(unreadable)?;
    if !path.starts_with(dir.canonicalize()?) || !path.is_file() {
        return Err(OUTSIDE.into());
    }
    read_file(&path)
}

fn read_file(path: &Path) -> Result<Bytes, BoxError> {
    let mut audio = Vec::new();
    std::fs::File::open(path)?
        .take(PROMPT_MAX as u64 + 1)
        .read_to_end(&mut audio)?;

    if audio.len() > PROMPT_MAX {
        return Err("the file is larger than 16 MiB".into());
    }
    Ok(audio.into_boxed_slice().into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn prompt_names_cannot_escape_the_directory() {
        let top = std::env::temp_dir().join(format!("callring-sounds-{}", std::process::id()));
        let (dir, secret) = (top.join("sounds"), top.join("secret"));
        std::fs::create_dir_all(dir.join("en")).unwrap();
        std::fs::write(dir.join("en/a"), "a").unwrap();
        std::fs::write(&secret, "b").unwrap();
        std::os::unix::fs::symlink(&secret, dir.join("link")).unwrap();
        assert_eq!(read_inside_dir(&dir, "en/a").unwrap(), "a");
        for name in [
            "../secret",
            "link",
            secret.to_str().unwrap(),
            "en",
            "",
            "a\0",
        ] {
            assert!(read_inside_dir(&dir, name).is_err(), "{name}");
        }
        std::fs::remove_dir_all(top).unwrap();
    }
}
