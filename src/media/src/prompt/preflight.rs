//! Checks that an application's configured prompts, and the files in `sounds`, can be played.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

use callring_apps::media_commands::SAY_PREFIX;
use callring_runtime::util::{Finding, Level, spawn_blocking};
use callring_webhooks::WebhookClient;
use callring_webhooks::config::RemoteConfig;
use callring_webhooks::speech::synthesis::TEST_TEXT;
use serde_json::Value;

use super::audio_file::AudioFile;
use super::source::{RequestLimits, display_name, load};

/// The limits of the search in `sounds`.
const FILES_MAX: usize = 1_000;
const DEPTH_MAX: usize = 8;
/// Formats that cannot be played are included, so that they get a warning.
const AUDIO_EXTENSIONS: &str = "wav mp3 aac aif aiff alaw au flac gsm m4a ogg opus sln ulaw wma";

/// Loads and converts each prompt as a call would. `subject` is the subject of the findings.
pub async fn check(subject: &str, app: &RemoteConfig, client: &WebhookClient) -> Vec<Finding> {
    let mut prompts = configured(app);

    let mut files = Vec::new();
    if let Some(dir) = &app.sounds {
        find_files(dir, Path::new(""), &mut files);
    }
    let is_limited = files.len() >= FILES_MAX;

    let configured_names: BTreeSet<String> = prompts.iter().map(|(_, name)| name.clone()).collect();
    files.retain(|name| !configured_names.contains(name));
    prompts.extend(files.into_iter().map(|name| ("sounds", name)));

    let mut findings = Vec::new();
    let mut playable = 0;
    for (setting, name) in prompts {
        let Err(error) = convert(app, client, &name).await else {
            playable += 1;
            continue;
        };

        // A server may be down for the moment, and a file in `sounds` may be unused.
        let is_remote = name.contains("://") || name.starts_with(SAY_PREFIX);
        let is_certain = setting != "sounds" && !is_remote;
        let level = if is_certain { Level::Fail } else { Level::Warn };
        let text = format!("a prompt in `{setting}` cannot be played: {error}");
        findings.push(Finding::new(level, subject, text));
    }

    if playable > 0 {
        let mut text = format!("playable prompts: {playable}");
        if is_limited {
            text += &format!("; only the first {FILES_MAX} files in `sounds` were checked");
        }
        findings.push(Finding::ok(subject, text));
    }
    findings
}

async fn convert(app: &RemoteConfig, client: &WebhookClient, name: &str) -> Result<(), String> {
    let source = load(app, client, &RequestLimits::default(), name, None).await?;
    let file = source.file.unwrap_or_default();
    let converted = spawn_blocking(move || AudioFile::convert(&file, &|| true).map(drop)).await;
    let converted = converted.map_err(|error| error.to_string()).flatten();
    converted.map_err(|error| format!("{}: {error}", display_name(app, name)))
}

/// Returns the prompts of `hold`, `queue` and `fallback`, and one that tries `tts_model`. Each has
/// the name of its setting.
fn configured(app: &RemoteConfig) -> Vec<(&'static str, String)> {
    let hold = app.settings.hold.iter();
    let mut prompts: Vec<_> = hold.map(|name| ("hold", name.clone())).collect();
    prompts.extend(app.queue_music().map(|name| ("queue", name.to_owned())));

    let fallback = app.settings.fallback.as_deref();
    let commands: Option<Vec<Value>> = fallback.and_then(|json| serde_json::from_str(json).ok());
    for command in commands.unwrap_or_default() {
        for (verb, prefix) in [("play", ""), ("say", SAY_PREFIX)] {
            let single = std::slice::from_ref(&command[verb]);
            let list = command[verb].as_array().map_or(single, Vec::as_slice);
            let names = list.iter().filter_map(Value::as_str);
            prompts.extend(names.map(|name| ("fallback", format!("{prefix}{name}"))));
        }
    }

    prompts.retain(|(_, name)| !name.starts_with("dtmf:"));
    if app.speech.tts_model.is_some() {
        prompts.push(("tts_model", format!("{SAY_PREFIX}{TEST_TEXT}")));
    }
    prompts
}

/// Adds the names of the audio files below `sounds/within`.
fn find_files(sounds: &Path, within: &Path, names: &mut Vec<String>) {
    let entries = fs::read_dir(sounds.join(within)).into_iter().flatten();
    let entries = entries.flatten().map(|entry| entry.file_name());
    // Hidden files include the metadata that macOS stores as `._NAME.wav`.
    let visible = entries.filter(|name| !name.as_encoded_bytes().starts_with(b"."));
    let paths: BTreeSet<PathBuf> = visible.map(|name| within.join(name)).collect();

    for path in paths {
        let extension = path.extension().unwrap_or_default().to_ascii_lowercase();
        if names.len() >= FILES_MAX {
            return;
        } else if AUDIO_EXTENSIONS.split(' ').any(|audio| extension == audio) {
            names.push(path.to_string_lossy().into_owned());
        } else if path.iter().count() < DEPTH_MAX {
            find_files(sounds, &path, names);
        }
    }
}
