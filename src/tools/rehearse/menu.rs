//! A rehearsal's stateless IVR application, which runs as its own process. Its prompts are tones,
//! and each DTMF digit selects the next one. The tone therefore shows whether the digit count
//! survived and each digit was processed once.

use std::io;
use std::net::SocketAddr;
use std::path::Path;

use axum::Json;
use callring_webhooks::audio::pcm::{self, RATE};
use serde_json::{Value, json};

use crate::tools::tones::{self, NOTES};

/// Returns the frequency that a caller receives after `keys` digits.
pub(super) const fn tone(keys: usize) -> u32 {
    NOTES[keys % NOTES.len()]
}

/// Returns the response to a webhook event.
fn respond(event: &Value) -> Value {
    let keys = event["state"]["keys"].as_u64().unwrap_or(0) as usize % NOTES.len();
    let keys = keys + event["digits"].as_str().map_or(0, str::len);
    let play = json!({"play": format!("{}.wav", tone(keys))});
    let collect = json!({"collect": {"max": 1, "first_s": 1}});

    match event["event"].as_str() {
        Some("incoming") => json!({"state": {"keys": 0}, "do": [{"answer": {}}, play, collect]}),
        Some("digits") => json!({"state": {"keys": keys}, "do": [play, collect]}),
        _ => json!({}),
    }
}

/// Serves webhook requests until the process is killed.
pub(crate) fn serve(at: SocketAddr) -> io::Result<()> {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()?;
    let handler = async |Json(event): Json<Value>| Json(respond(&event));
    let router = axum::Router::new().route("/", axum::routing::post(handler));
    runtime.block_on(async { axum::serve(tokio::net::TcpListener::bind(at).await?, router).await })
}

/// Writes the prompts below `dir` and returns the nodes' configuration for the application.
pub(super) fn install(dir: &Path, at: SocketAddr) -> io::Result<String> {
    let sounds = dir.join("sounds");
    std::fs::create_dir(&sounds)?;
    for hz in NOTES {
        std::fs::write(
            sounds.join(format!("{hz}.wav")),
            pcm::wav(&tones::tone(hz, RATE).repeat(30)),
        )?;
    }

    Ok(format!(
        "[app]\nkind = \"menu\"\n[app.menu]\nurl = [\"http://{at}/\"]\nsounds = {sounds:?}\n"
    ))
}
