//! Loads the unconverted audio of a prompt: a built-in tone, a file in `sounds`, a URL, or speech
//! from `tts_url`.

use std::collections::HashMap;
use std::io::Read as _;
use std::path::{Component, Path};
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use bytes::Bytes;
use callring_apps::media_commands::{BEEP, RINGING, SAY_PREFIX, Speech};
use callring_proto::app::BoxError;
use callring_twiml::Target;
use hyper::Response;
use hyper::header::LOCATION;
use serde_json::json;
use tokio::sync::Semaphore;
use tokio::time::timeout;

use crate::http::{Url, describe_response};
use crate::media::locked;
use crate::media::pcm::{RATE, tone, wav};
use crate::remote::WebhookClient;
use crate::remote::config::RemoteConfig;
use crate::util::spawn_blocking;

pub(super) const PROMPT_MAX: usize = 16 << 20;
const LOAD_TIMEOUT: Duration = Duration::from_secs(10);
/// The limit on the concurrent requests of one application to one server.
const REQUESTS_MAX: usize = 32;
const REDIRECTS_MAX: usize = 10;
const SILENCE_PREFIX: &str = "tone:silence:";

/// Limits the concurrent requests separately for each application and server, so that a server that
/// hangs delays only its own prompts.
#[derive(Default)]
pub(super) struct RequestLimits(Mutex<HashMap<(&'static str, String), Weak<Semaphore>>>);

impl RequestLimits {
    fn of(&self, app: &'static str, server: String) -> Arc<Semaphore> {
        let (mut all, key) = (locked(&self.0), (app, server));
        if let Some(limit) = all.get(&key).and_then(Weak::upgrade) {
            return limit;
        }
        all.retain(|_, limit| limit.strong_count() > 0);
        let limit = Arc::new(Semaphore::new(REQUESTS_MAX));
        all.insert(key, Arc::downgrade(&limit));
        limit
    }
}

/// Returns the name of a prompt for messages. It has neither the text of `say` nor a URL's query,
/// because both may be private.
pub(in crate::media) fn display_name(app: &RemoteConfig, name: &str) -> String {
    if name.starts_with(SAY_PREFIX) {
        return (app.tts_url.as_ref()).map_or_else(|| "say".to_owned(), Url::to_string);
    }
    match name.parse::<Url>() {
        Ok(url) => url.to_string(),
        Err(_) if name.contains("://") => "an invalid URL".to_owned(),
        Err(_) => name.to_owned(),
    }
}

/// Loads a prompt. The error begins with its [`display_name`].
pub(super) async fn load(
    app: &RemoteConfig,
    client: (&WebhookClient, &RequestLimits),
    name: &str,
) -> Result<Bytes, String> {
    let error = match timeout(LOAD_TIMEOUT, fetch(app, client, name)).await {
        Ok(Ok(file)) => return Ok(file),
        Ok(Err(error)) => error.to_string(),
        Err(_) => format!("not loaded within {} s", LOAD_TIMEOUT.as_secs()),
    };
    let name = display_name(app, name);
    Err(match error.starts_with(&format!("{name} ")) {
        true => error,
        false => format!("{name}: {error}"),
    })
}

/// Loads a file that the configuration names. The error begins with its path.
pub(super) async fn load_file(path: &str) -> Result<Bytes, String> {
    let owned = Path::new(path).to_owned();
    let read = async { timeout(LOAD_TIMEOUT, spawn_blocking(move || read_file(&owned))).await?? };
    read.await.map_err(|error| format!("{path}: {error}"))
}

async fn fetch(
    app: &RemoteConfig,
    (client, limits): (&WebhookClient, &RequestLimits),
    name: &str,
) -> Result<Bytes, BoxError> {
    if name == RINGING {
        return Ok(ringing());
    }
    if name == BEEP {
        return Ok(wav(&tone(1_000, RATE / 2)).into());
    }
    if let Some(seconds) = name.strip_prefix(SILENCE_PREFIX) {
        let seconds = seconds.parse().ok().filter(|one| (1..=60).contains(one));
        let seconds: usize = seconds.ok_or("expected 1 to 60 seconds")?;
        return Ok(wav(&vec![0; seconds * RATE as usize]).into());
    }
    let text = Speech::parse(name);
    if text.is_none() && !name.contains("://") {
        let dir = app.sounds.clone();
        let dir = dir.ok_or("the application has no `sounds` directory")?;
        let name = name.to_owned();
        return spawn_blocking(move || read(&dir, &name)).await?;
    }
    let server = match text {
        Some(_) => SAY_PREFIX.to_owned(),
        None => name.parse::<Url>()?.host_and_port(),
    };
    let limit = limits.of(app.settings.name, server);
    let _permit = limit.acquire().await;
    let (url, response) = if let Some(text) = text {
        let url = app.tts_url.clone();
        let url = url.ok_or("the application has no `tts_url`")?;
        let headers = [
            ("content-type", "application/json"),
            ("accept", "audio/wav, audio/mpeg"),
        ];
        let body = json!(text).to_string().into();
        let response = client.post(&url, &headers, body, PROMPT_MAX).await?;
        (url, response)
    } else {
        // Only Twilio's applications expect that a redirect is followed.
        get(
            client,
            name,
            app.twiml.as_ref().map_or(0, |_| REDIRECTS_MAX),
        )
        .await?
    };
    match response.status().as_u16() {
        200 => Ok(response.into_body()),
        _ => Err(describe_response(&url, &response).into()),
    }
}

async fn get(
    client: &WebhookClient,
    name: &str,
    redirects: usize,
) -> Result<(Url, Response<Bytes>), BoxError> {
    let (mut name, mut left) = (name.to_owned(), redirects);
    loop {
        let url: Url = name.parse()?;
        let response = client.get(&url, PROMPT_MAX).await?;
        let location = response
            .headers()
            .get(LOCATION)
            .and_then(|one| one.to_str().ok());
        match location.filter(|_| left > 0 && response.status().is_redirection()) {
            Some(location) => {
                (name, left) = (Target::resolve(&name, location, true)?.url, left - 1);
            }
            None => return Ok((url, response)),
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

fn read(dir: &Path, name: &str) -> Result<Bytes, BoxError> {
    const OUTSIDE: &str = "not a file inside the `sounds` directory";
    if !Path::new(name)
        .components()
        .all(|part| matches!(part, Component::Normal(_)))
    {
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
    fn busy_server_leaves_the_permits_of_others() {
        let limits = RequestLimits::default();
        let busy = limits.of("a", "s".into());
        busy.forget_permits(REQUESTS_MAX);
        let left = |app, server: &str| limits.of(app, server.into()).available_permits();
        assert_eq!(
            [left("a", "s"), left("a", "t"), left("b", "s")],
            [0, 32, 32]
        );
        assert!(locked(&limits.0).len() <= 2);
    }

    #[test]
    fn prompt_names_cannot_escape_the_directory() {
        let top = std::env::temp_dir().join(format!("callring-sounds-{}", std::process::id()));
        let (dir, secret) = (top.join("sounds"), top.join("secret"));
        std::fs::create_dir_all(dir.join("en")).unwrap();
        std::fs::write(dir.join("en/a"), "a").unwrap();
        std::fs::write(&secret, "b").unwrap();
        std::os::unix::fs::symlink(&secret, dir.join("link")).unwrap();
        assert_eq!(read(&dir, "en/a").unwrap(), "a");
        for name in [
            "../secret",
            "link",
            secret.to_str().unwrap(),
            "en",
            "",
            "a\0",
        ] {
            assert!(read(&dir, name).is_err(), "{name}");
        }
        std::fs::remove_dir_all(top).unwrap();
    }
}
