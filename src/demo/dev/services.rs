//! The HTTP server of `callring dev`, which synthesises speech and saves recordings.

use std::io::{self, ErrorKind, Write as _};
use std::net::{Ipv4Addr, SocketAddr, TcpListener};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use axum::body::Bytes;
use axum::extract::DefaultBodyLimit;
use axum::http::{HeaderMap, StatusCode};
use axum::routing::post;
use axum::{Json, Router};
use serde::Deserialize;

use crate::demo::output::Printer;
use crate::remote::speech::is_twilio_voice;
use crate::util::spawn_blocking;

pub(super) const ESPEAK_MISSING: &str =
    "`say` needs espeak-ng, which is not in PATH; on Debian and Ubuntu: apt install espeak-ng";
/// Four hours in two channels.
const RECORDING_BYTES_MAX: usize = 512 << 20;

#[derive(Deserialize)]
struct Speech {
    text: String,
    voice: Option<String>,
    language: Option<String>,
}

fn is_plain(name: &str, others: &str) -> bool {
    name.chars()
        .all(|one| one.is_ascii_alphanumeric() || others.contains(one))
}

/// Returns a WAV file.
fn synthesise(speech: &Speech) -> io::Result<Vec<u8>> {
    let voice = speech
        .voice
        .as_ref()
        .filter(|name| !is_twilio_voice(name))
        .or(speech.language.as_ref());
    let voice = voice.map_or("en", String::as_str);
    // espeak-ng would open any other name as a path.
    if !is_plain(voice, "-_+") {
        return Err(io::Error::other(
            "expected a language of `espeak-ng --voices`, such as en-us",
        ));
    }
    let mut command = Command::new("espeak-ng");
    command.args(["-v", voice, "-b", "1", "--stdin", "--stdout"]);
    command.stdout(Stdio::piped()).stderr(Stdio::piped());
    let child = command.stdin(Stdio::piped()).spawn();
    let mut child = child.map_err(|error| match error.kind() {
        ErrorKind::NotFound => io::Error::other(ESPEAK_MISSING),
        _ => error,
    })?;
    if let Some(mut input) = child.stdin.take() {
        // It would read [[...]] as phonemes. If it has exited, its status has the cause.
        let _ = input.write_all(speech.text.replace('[', "[ ").as_bytes());
    }
    let output = child.wait_with_output()?;
    let errors = String::from_utf8_lossy(&output.stderr);
    match output.status.success() {
        true => Ok(output.stdout),
        false => Err(io::Error::other(format!("espeak-ng: {}", errors.trim()))),
    }
}

fn save(dir: &Path, headers: &HeaderMap, audio: &[u8]) -> io::Result<Vec<u8>> {
    let header = |name| headers.get(name)?.to_str().ok();
    let parts = header("idempotency-key").zip(header("callring-recording"));
    let name = parts.map(|(part, name)| format!("{part}-{name}.wav"));
    let name = name.filter(|name| is_plain(name, "-_.%"));
    let path = dir.join(name.ok_or(ErrorKind::InvalidFilename)?);
    let saved = std::fs::create_dir_all(dir).and_then(|()| std::fs::write(&path, audio));
    saved.map_err(|error| io::Error::other(format!("{}: {error}", path.display())))?;
    Printer::new().print("saved", &path.display().to_string());
    Ok(Vec::new())
}

async fn respond(
    work: impl FnOnce() -> io::Result<Vec<u8>> + Send + 'static,
) -> Result<Vec<u8>, (StatusCode, String)> {
    let result = spawn_blocking(work)
        .await
        .map_err(io::Error::other)
        .flatten();
    result.map_err(|error| (StatusCode::INTERNAL_SERVER_ERROR, error.to_string()))
}

/// Serves `/speech` and `/recordings` on loopback until the process exits.
pub(super) fn start(recordings: PathBuf) -> io::Result<SocketAddr> {
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?;
    listener.set_nonblocking(true)?;
    let address = listener.local_addr()?;
    let speak = |Json(speech): Json<Speech>| respond(move || synthesise(&speech));
    let store = move |headers: HeaderMap, audio: Bytes| {
        respond(move || save(&recordings, &headers, &audio))
    };
    let store = post(store).layer(DefaultBodyLimit::max(RECORDING_BYTES_MAX));
    let router = Router::new().route("/speech", post(speak));
    let router = router.route("/recordings", store);
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()?;
    let serve = async { axum::serve(tokio::net::TcpListener::from_std(listener)?, router).await };
    let thread = std::thread::Builder::new().name("services".into());
    thread.spawn(move || runtime.block_on(serve))?;
    Ok(address)
}
