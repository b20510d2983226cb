//! Loads prompts in the background, so that no media step waits for a slow server.

use std::sync::Arc;
use std::time::Duration;

use callring_apps::media_commands::{PromptLoad, StepOptions};
use callring_proto::app::{BoxError, TaskRun};
use tokio::sync::mpsc;
use tokio::time::timeout;

use super::cache::{Prompt, PromptCache};
use super::{AudioFile, display_name};
use crate::remote::{RemoteApp, RemoteApps};
use crate::util::spawn;

/// For how long a step waits. That suffices for most files, and saves the call another task.
const STEP_WAIT: Duration = Duration::from_millis(30);

/// Starts the loads, which continue if the receiver is dropped. Each result has its name's index.
fn start<'a>(
    cache: &Arc<PromptCache>,
    app: &Arc<RemoteApp>,
    names: impl Iterator<Item = &'a str>,
) -> mpsc::UnboundedReceiver<(usize, Result<Prompt, String>)> {
    let (sender, results) = mpsc::unbounded_channel();
    for (index, name) in names.map(str::to_owned).enumerate() {
        let (cache, app, sender) = (cache.clone(), app.clone(), sender.clone());
        spawn(async move { drop(sender.send((index, cache.load(&app, &name).await))) });
    }
    results
}

/// Returns a prompt when it is loaded.
pub(in crate::media) async fn audio(
    cache: Arc<PromptCache>,
    app: Arc<RemoteApp>,
    name: String,
) -> Result<AudioFile, String> {
    Ok(cache.load(&app, &name).await?.audio)
}

/// Returns the prompt of a step, and loads those after it. Returns `None` if it is still loading.
pub(in crate::media) async fn for_step(
    cache: &Arc<PromptCache>,
    app: &Arc<RemoteApp>,
    name: &str,
    options: &StepOptions,
) -> Result<Option<AudioFile>, String> {
    let upcoming = options.upcoming.as_deref();
    let prompt = match (cache.get(app, name), upcoming) {
        (Some(prompt), _) => Some(prompt),
        // An earlier release has started the step, and expects it to wait.
        (None, None) => Some(cache.load(app, name).await?),
        (None, Some(_)) => {
            let mut results = start(cache, app, std::iter::once(name));
            let loaded = timeout(STEP_WAIT, results.recv()).await.ok().flatten();
            loaded.map(|(_, result)| result).transpose()?
        }
    };
    let upcoming = upcoming.unwrap_or_default();
    let missing = upcoming.iter().filter(|one| cache.get(app, one).is_none());
    let Some(prompt) = prompt else {
        start(cache, app, missing.map(String::as_str));
        return Ok(None);
    };
    let duration = Duration::from_millis(prompt.audio.duration_ms().into());
    for one in missing {
        cache.reserve(app, one);
        start(cache, app, std::iter::once(&**one));
    }
    cache.on_playing((app.config.settings.name, name), duration, upcoming);
    Ok(Some(prompt.audio))
}

/// Runs the task [`LOAD_PROMPT`](callring_apps::media_commands::LOAD_PROMPT).
pub(in crate::media) async fn await_any(
    cache: Arc<PromptCache>,
    apps: Arc<RemoteApps>,
    run: TaskRun,
) -> Result<Vec<u8>, BoxError> {
    let (app, names): PromptLoad = postcard::from_bytes(&run.task.payload)?;
    let app = apps.app(&app).ok_or("no such application on this node")?;
    let mut results = start(&cache, app, names.iter().map(String::as_str));
    let (index, result) = results.recv().await.ok_or("no prompt is loading")?;
    if let Err(reason) = &result {
        app.prompt_failed(run.key, &display_name(&app.config, &names[index]), reason);
    }
    Ok(postcard::to_stdvec(&(index, result.map(drop)))?)
}
