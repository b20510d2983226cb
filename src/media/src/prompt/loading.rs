//! Loads prompts in the background, so that no step waits for a slow server.
//!
//! A step waits only [`STEP_WAIT`] for its prompt. If that is not enough, the load continues and
//! the call waits for it in a separate task, [`await_any`]. A step also starts loading the prompts
//! that follow its own.

use std::sync::Arc;
use std::time::Duration;

use callring_apps::media_commands::{PromptLoad, SAY_PREFIX, StepOptions};
use callring_proto::app::{BoxError, TaskRun};
use callring_proto::base::ids::CallId;
use callring_runtime::util::spawn;
use callring_webhooks::{RemoteApp, RemoteApps};
use tokio::sync::mpsc;
use tokio::time::timeout;

use super::cache::{Prompt, PromptCache};
use super::{AudioFile, display_name};

/// For how long a step waits. That suffices for most files, and saves the call another task.
const STEP_WAIT: Duration = Duration::from_millis(30);

/// Starts the loads, which continue if the receiver is dropped. Each result has its name's index.
fn start_loads<'a>(
    cache: &Arc<PromptCache>,
    app: &Arc<RemoteApp>,
    call: CallId,
    names: impl Iterator<Item = &'a str>,
) -> mpsc::UnboundedReceiver<(usize, Result<Prompt, String>)> {
    let (sender, results) = mpsc::unbounded_channel();
    for (index, name) in names.map(str::to_owned).enumerate() {
        let cache = cache.clone();
        let app = app.clone();
        let sender = sender.clone();
        spawn(async move { drop(sender.send((index, cache.load(&app, call, &name).await))) });
    }
    results
}

/// Loads spoken prompts one after the other. A speech server that has several requests delays the
/// first, for which the caller waits.
fn start_syntheses(cache: Arc<PromptCache>, app: Arc<RemoteApp>, call: CallId, names: Vec<String>) {
    spawn(async move {
        for name in names {
            // The call meets the error when it plays this prompt, and then plays no later one.
            if cache.load(&app, call, &name).await.is_err() {
                break;
            }
        }
    });
}

/// Returns a prompt when it is loaded.
pub(crate) async fn audio(
    cache: Arc<PromptCache>,
    app: Arc<RemoteApp>,
    call: CallId,
    name: String,
) -> Result<AudioFile, String> {
    cache.load_for_playing(&app, call, &name).await
}

/// The state of the prompt that a step must play.
pub(crate) enum StepPrompt {
    Ready(AudioFile),
    /// The load continues in the background.
    Loading,
}

/// Returns the prompt of a step, and starts loading those after it.
pub(crate) async fn for_step(
    cache: &Arc<PromptCache>,
    app: &Arc<RemoteApp>,
    call: CallId,
    name: &str,
    options: &StepOptions,
) -> Result<StepPrompt, String> {
    let upcoming = options.upcoming.as_deref();
    let prompt = match (cache.get_if_loaded(app, call, name), upcoming) {
        (Some(prompt), _) => Some(prompt),
        // A step without `upcoming` comes from a call that an earlier release has stored. That call
        // expects the step to wait for the load.
        (None, None) => Some(cache.load(app, call, name).await?),
        (None, Some(_)) => {
            let mut results = start_loads(cache, app, call, std::iter::once(name));
            let loaded = timeout(STEP_WAIT, results.recv()).await.ok().flatten();
            loaded.map(|(_, result)| result).transpose()?
        }
    };

    let upcoming = upcoming.unwrap_or_default().iter().map(String::as_str);
    if let Some(prompt) = &prompt {
        cache.on_playing(app, call, name);
        let duration = Duration::from_millis(prompt.audio.duration_ms().into());
        for next in upcoming.clone() {
            cache.reserve(app, call, next, duration);
        }
    }

    let missing = upcoming.filter(|next| cache.get_if_loaded(app, call, next).is_none());
    let is_spoken = |name: &&str| name.starts_with(SAY_PREFIX);
    let (spoken, files): (Vec<_>, Vec<_>) = missing.partition(is_spoken);
    start_loads(cache, app, call, files.into_iter());
    if !spoken.is_empty() {
        let current = Some(name).filter(|name| is_spoken(name) && prompt.is_none());
        let names = current.into_iter().chain(spoken).map(str::to_owned);
        start_syntheses(cache.clone(), app.clone(), call, names.collect());
    }

    Ok(match prompt {
        Some(prompt) => StepPrompt::Ready(prompt.audio),
        None => StepPrompt::Loading,
    })
}

/// Runs the task [`LOAD_PROMPT`](callring_apps::media_commands::LOAD_PROMPT). It returns the index
/// and the result of the first of its prompts whose load ends.
pub(crate) async fn await_any(
    cache: Arc<PromptCache>,
    apps: Arc<RemoteApps>,
    run: TaskRun,
) -> Result<Vec<u8>, BoxError> {
    let (app, names): PromptLoad = postcard::from_bytes(&run.task.payload)?;
    let app = &apps.app(&app).ok_or("no such application on this node")?;

    let mut results = start_loads(&cache, app, run.key, names.iter().map(String::as_str));
    let (index, result) = results.recv().await.ok_or("no prompt is loading")?;
    if let Err(reason) = &result {
        app.prompt_failed(run.key, &display_name(&app.config, &names[index]), reason);
    }

    Ok(postcard::to_vec(&(index, result.map(drop)))?)
}
