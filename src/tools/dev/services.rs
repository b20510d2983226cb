//! The HTTP server of `callring dev`, and what it serves to the nodes: speech, music, users and a
//! place for recordings.

use std::io::{self, ErrorKind, Write as _};
use std::net::TcpListener;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::Arc;

use axum::body::Bytes;
use axum::extract::{DefaultBodyLimit, Request};
use axum::http::{HeaderMap, StatusCode};
use axum::middleware::map_request;
use axum::routing::{get, post};
use axum::{Json, Router};
use callring_proto::sip::digest::Hash;
use callring_runtime::http::server::HttpError;
use callring_runtime::http::server::guard::check_origin;
use callring_runtime::util::spawn_blocking;
use callring_webhooks::audio::pcm::{self, RATE};
use callring_webhooks::speech::is_twilio_voice;
use serde::Deserialize;
use serde_json::{Value, json};

use super::journal::Journal;
use crate::admin::{Access, Tokens};

/// The domain and the password of all phones. No DNS server has a name below `test` (RFC 6761).
pub(super) const DOMAIN: &str = "dev.test";
pub(super) const PASSWORD: &str = "dev";
pub(super) const ESPEAK_MISSING: &str =
    "`say` needs espeak-ng, which is not in PATH; on Debian and Ubuntu: apt install espeak-ng";
/// The largest recording that is accepted, which is enough for four hours in two channels.
const RECORDING_BYTES_MAX: usize = 512 << 20;

#[derive(Deserialize)]
struct Speech {
    text: String,
    voice: Option<String>,
    language: Option<String>,
}

/// Whether `name` consists of ASCII letters, digits and the characters in `others`.
fn is_plain(name: &str, others: &str) -> bool {
    name.chars()
        .all(|character| character.is_ascii_alphanumeric() || others.contains(character))
}

/// Runs espeak-ng on the text, and returns a WAV file.
fn synthesise(speech: &Speech) -> io::Result<Vec<u8>> {
    let voice = speech
        .voice
        .as_ref()
        .filter(|name| !is_twilio_voice(name))
        .or(speech.language.as_ref())
        .map_or("en", String::as_str);
    // espeak-ng would open any other name as a path.
    if !is_plain(voice, "-_+") {
        return Err(io::Error::other(
            "expected a language of `espeak-ng --voices`, such as en-us",
        ));
    }

    let mut command = Command::new("espeak-ng");
    command.args(["-v", voice, "-b", "1", "--stdin", "--stdout"]);
    command.stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut child = command
        .stdin(Stdio::piped())
        .spawn()
        .map_err(|error| match error.kind() {
            ErrorKind::NotFound => io::Error::other(ESPEAK_MISSING),
            _ => error,
        })?;

    if let Some(mut input) = child.stdin.take() {
        // espeak-ng would read [[...]] as phonemes, so the brackets are separated. If the write
        // fails because it has exited, its exit status reports the cause below.
        let _ = input.write_all(speech.text.replace('[', "[ ").as_bytes());
    }

    let output = child.wait_with_output()?;
    if !output.status.success() {
        let errors = String::from_utf8_lossy(&output.stderr);
        return Err(io::Error::other(format!("espeak-ng: {}", errors.trim())));
    }
    Ok(output.stdout)
}

/// Saves a recording that a node has posted, and returns the empty body of the response.
fn save(dir: &Path, headers: &HeaderMap, audio: &[u8], journal: &Journal) -> io::Result<Vec<u8>> {
    let header = |name| headers.get(name)?.to_str().ok();
    let name = header("idempotency-key")
        .zip(header("callring-recording"))
        .map(|(key, name)| format!("{key}-{name}.wav"))
        .filter(|name| is_plain(name, "-_.%"));
    let path = dir.join(name.ok_or(ErrorKind::InvalidFilename)?);

    std::fs::create_dir_all(dir)
        .and_then(|()| std::fs::write(&path, audio))
        .map_err(|error| io::Error::other(format!("{}: {error}", path.display())))?;
    journal.add("saved", &path.display().to_string());
    Ok(Vec::new())
}

/// Runs blocking `work`, and returns its result as the response.
async fn respond(
    work: impl FnOnce() -> io::Result<Vec<u8>> + Send + 'static,
) -> Result<Vec<u8>, (StatusCode, String)> {
    let result = spawn_blocking(work)
        .await
        .map_err(io::Error::other)
        .flatten();
    result.map_err(|error| (StatusCode::INTERNAL_SERVER_ERROR, error.to_string()))
}

/// Returns the hold music: broken chords whose notes fade.
fn music() -> Vec<u8> {
    const CHORDS: [[u32; 4]; 4] = [
        [523, 659, 784, 659],
        [440, 523, 659, 523],
        [349, 440, 523, 440],
        [392, 494, 587, 494],
    ];
    /// The number of samples in a note, which lasts 0.4 s.
    const NOTE: u32 = RATE * 2 / 5;

    let note = |hz: &u32| {
        let fade =
            |(sample, remaining)| (f32::from(sample) * remaining as f32 / NOTE as f32) as i16;
        pcm::tone(*hz, NOTE)
            .into_iter()
            .zip((0..NOTE).rev())
            .map(fade)
    };

    pcm::wav(&Vec::from_iter(CHORDS.as_flattened().iter().flat_map(note)))
}

pub(super) fn ha1(user: &str) -> String {
    Hash::Md5.secret(user, DOMAIN, PASSWORD)
}

/// Responds to the registrar's lookup: each user exists.
async fn user(Json(query): Json<Value>) -> Json<Value> {
    Json(json!({"ha1": ha1(query["user"].as_str().unwrap_or_default())}))
}

pub(super) fn routes(recordings: PathBuf, journal: Arc<Journal>) -> Router {
    let speak = |Json(speech): Json<Speech>| respond(move || synthesise(&speech));
    let store = move |headers: HeaderMap, audio: Bytes| {
        respond(move || save(&recordings, &headers, &audio, &journal))
    };
    let store = post(store).layer(DefaultBodyLimit::max(RECORDING_BYTES_MAX));

    Router::new()
        .route("/speech", post(speak))
        .route("/music.wav", get(Bytes::from(music())))
        .route("/users", post(user))
        .route("/recordings", store)
}

/// Rejects the requests that a browser sends for the pages of other sites.
async fn refuse_other_origins(mut request: Request) -> Result<Request, HttpError> {
    // Another site may link to the page, which holds no data.
    if request.uri().path() == "/" {
        request.headers_mut().remove("sec-fetch-site");
    }
    check_origin(&Access::new("", Tokens::default()), request.headers())?;
    Ok(request)
}

/// Serves the routes until the process exits.
pub(super) fn start(listener: TcpListener, routes: Router) -> io::Result<()> {
    listener.set_nonblocking(true)?;
    let router = routes.layer(map_request(refuse_other_origins));
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()?;
    let serve = async { axum::serve(tokio::net::TcpListener::from_std(listener)?, router).await };

    let thread = std::thread::Builder::new().name("services".into());
    thread.spawn(move || runtime.block_on(serve))?;
    Ok(())
}
