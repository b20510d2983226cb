//! Waits for the prompts that are slow to load. One task waits for all of them, so that the call's
//! media steps continue meanwhile.
//!
//! A `Play` step does not wait for such a prompt, and the leg's `Party::loading_playback` is set.
//! The task returns when one of the prompts is ready or has failed. That field is then cleared. The
//! `Play` step is due again if the prompt is ready, and the playback fails if it is not.

use std::time::Duration;

use callring_app::{Task, TaskOutcome};

use super::legs::Legs;
use super::party::Party;
use super::task_payloads::LOAD_TASK;
use crate::media::commands::{LOAD_PROMPT, PromptLoad};

/// The runtime gives a prompt up before this time, and returns the cause.
const TIMEOUT: Duration = Duration::from_secs(20);

/// Returns the number of the party's playback and the name of its prompt, if that is loading.
fn loading_prompt(party: &Party) -> Option<(u32, String)> {
    if !party.is_loading() {
        return None;
    }
    party.playing.as_ref()?.due()
}

/// Makes the task wait for exactly the prompts that are loading. `running` has the numbers of the
/// playbacks that it has waited for so far. Returns those that it waits for now.
pub(super) fn reconcile(legs: &mut Legs<'_>, running: &[u32]) -> Vec<u32> {
    for party in legs.parties.iter_mut().filter(|party| !party.is_loading()) {
        party.loading_playback = None;
    }

    let (numbers, prompts): (Vec<_>, Vec<_>) =
        legs.parties.iter().filter_map(loading_prompt).unzip();
    if numbers == running {
        return numbers;
    }

    if numbers.is_empty() {
        legs.call.cancel_task(LOAD_TASK);
    } else {
        let load: PromptLoad = (legs.settings.name.to_owned(), prompts);
        let payload = postcard::to_vec(&load).expect("writing to a Vec cannot fail");
        let task = Task::new(LOAD_PROMPT, payload).timeout(TIMEOUT);
        legs.call.run_task(LOAD_TASK, task);
    }
    numbers
}

/// The prompt whose loading has ended the task.
struct LoadedPrompt {
    name: String,
    /// The error is why it cannot be played.
    result: Result<(), String>,
}

/// Decodes the task's outcome. Returns `None` if the task itself has failed, or if the playback
/// that it reports is no longer waiting.
fn loaded_prompt(legs: &Legs<'_>, numbers: &[u32], outcome: TaskOutcome) -> Option<LoadedPrompt> {
    let bytes = outcome.ok()?;
    let (position, result): (usize, Result<(), String>) = postcard::from_bytes(&bytes).ok()?;
    let loaded_number = *numbers.get(position)?;

    let mut waiting = legs.parties.iter().filter_map(loading_prompt);
    let (_, name) = waiting.find(|(number, _)| *number == loaded_number)?;
    Some(LoadedPrompt { name, result })
}

/// Handles the end of the task that has waited for the playbacks with these `numbers`. The result
/// applies to every party that waits for the same prompt. If the task has no usable result, all
/// prompts are tried again.
pub(super) fn on_outcome(legs: &mut Legs<'_>, numbers: &[u32], outcome: TaskOutcome) {
    let loaded = loaded_prompt(legs, numbers, outcome);

    for party_id in legs.parties.ids() {
        let Some((number, name)) = loading_prompt(&legs.parties[party_id]) else {
            continue;
        };

        if let Some(loaded) = &loaded {
            if loaded.name != name {
                continue;
            }
            if let Err(reason) = &loaded.result {
                legs.warn_in_log_only(reason, "a media operation failed");
                legs.ivr().on_prompt_started(party_id, number, Err(reason));
            }
        }
        legs.parties[party_id].loading_playback = None;
    }
}
