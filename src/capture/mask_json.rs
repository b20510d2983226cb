//! Removes personal data from the JSON payloads and task results in a capture, so that the file can
//! be shared. The payloads are the responses of webhooks, applications and media servers, the
//! requests that originate calls, and signals.
//!
//! The simulator must still be able to replay the capture. Command names, durations and statuses
//! are therefore kept, because callring acts on them. Application state is removed, because a
//! replay contacts no application. A value is masked according to its JSON key. Most keys are those
//! of an application's commands, which docs/applications.md describes.
//!
//! Some text, such as a stream's URL, a prompt's name or DTMF digits, is replaced by a placeholder.
//! Other text is masked in one of three ways. The pseudonyms depend on the capture's random key.
//!
//! | Function            | Input                   | Possible result         |
//! |---------------------|-------------------------|-------------------------|
//! | [`blank`]           | `Hello Jenny`           | `xxxxx xxxxx`           |
//! | [`Mask::mask_user`] | `8675309`               | `2041776`               |
//! | [`Mask::mask_sip`]  | `sip:8675309@192.0.2.1` | `sip:2041776@192.0.2.1` |

use callring_apps::b2bua::media_relay;
use callring_apps::media_commands::{self, MediaResponse, StepResult, StreamPhase, StreamReport};
use callring_apps::remote::task_payloads::{self, DeliveryOutcome, DeliveryResult};
use callring_apps::speech::SpeechStage;
use callring_proto::app::TaskError;
use callring_proto::base::ids::CallId;
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::{Map, Value};

use super::event::Text;
use super::mask::{Mask, blank, is_among, prefix_len};
use super::sip::mask_sdp_line;

/// The JSON keys that callring defines, whose names are kept. Any other name may be personal data.
/// In all lists of keys in this file, spaces separate the names.
const PROTOCOL_KEYS: &str = "answer app as body call collect dial do dtmf early_media end first_s \
    from from_name hangup hangup_after_s has_changed headers hold id join keep leg listen max \
    max_s media media_key media_lost media_stream method n name next_s on_lost parameters play \
    reason record refuse reinvite reject request ring ring_s ring_timeout_s say secret signal_id \
    silence_s state status stop stream tell timer to transfer type url version what barge_in \
    channels digits error hints language next_offset pause_s prompts scope speech text transcribe \
    voice bot coach conference connect_first cut_prompt end_on_exit if_version music muted \
    pass_digits pause_recording resume_recording shared start_on_entry tone ttl_s value \
    conversation detect events greeting greeting_interruptible interruptible message_end \
    preemptible report_while_speaking speech_s stt_language tts_language voices agents enqueue \
    max_wait_s priority strategy wrap_up_s";
/// Keys whose string values are protocol keywords or come from the configuration.
const SAFE_STRING_KEYS: &str = "app end if_version language listen media method on_lost scope \
    type what events greeting_interruptible interruptible report_while_speaking stt_language \
    tts_language strategy";
/// Keys whose numbers are not personal data, in addition to the `_s` durations.
const SAFE_NUMBER_KEYS: &str = "channels max media_key media_stream n priority refuse status timer";

/// Masks the result of a task that ran `function`. The tasks for remote applications and media
/// servers return postcard values, which are decoded, masked and encoded again.
pub(super) fn mask_outcome(mask: &mut Mask, function: &str, outcome: &mut Result<Text, TaskError>) {
    match outcome {
        Ok(payload) if function == task_payloads::DELIVER_EVENT => {
            recode(payload, |delivery| mask_delivery(mask, delivery));
        }
        Ok(payload) if function == media_commands::MEDIA_STEP || function == media_relay::TASK => {
            mask_media_result(payload);
        }
        Ok(payload) => mask_payload(mask, payload),
        Err(TaskError::Failed(reason)) => "masked".clone_into(reason),
        Err(_) => {}
    }
}

/// Decodes, changes and re-encodes a postcard value. Undecodable input is dropped.
fn recode<T: Serialize + DeserializeOwned>(payload: &mut Text, change: impl FnOnce(&mut T)) {
    let encoded = postcard::from_bytes(&payload.bytes())
        .ok()
        .and_then(|mut decoded| {
            change(&mut decoded);
            postcard::to_vec(&decoded).ok()
        });
    *payload = Text::of(&encoded.unwrap_or_default());
}

/// Masks the result of delivering an event to a remote application.
fn mask_delivery(mask: &mut Mask, delivery: &mut DeliveryResult) {
    match &mut delivery.outcome {
        DeliveryOutcome::Answered(body) => {
            let masked = mask_json_or_blank(mask, std::mem::take(body).into_bytes());
            *body = String::from_utf8_lossy(&masked).into_owned();
        }
        DeliveryOutcome::Bug(reason) => "masked".clone_into(reason),
        DeliveryOutcome::Later(_) | DeliveryOutcome::Overloaded => {}
    }
}

/// Masks the result of a command to a media server. Of the report on an audio stream, only the
/// progress of speech recognition, of a conversation and of machine detection is kept, without any
/// text. Undecodable input is dropped.
fn mask_media_result(payload: &mut Text) {
    let masked = MediaResponse::decode(&payload.bytes()).map(|(mut response, report)| {
        mask_media_response(&mut response);
        let mut kept = StreamReport::default();
        kept.speech = report.speech;
        if let Some(SpeechStage::Done(transcript)) = &mut kept.speech {
            edit_bytes(&mut transcript.text, blank);
        }
        kept.detection = report.detection;
        kept.conversation = report.conversation;
        if let Some(handoff) = kept
            .conversation
            .as_mut()
            .and_then(|kept| kept.handoff.as_mut())
        {
            edit_bytes(handoff, blank);
        }
        response.encode(kept)
    });
    *payload = Text::of(&masked.unwrap_or_default());
}

fn mask_media_response(response: &mut MediaResponse) {
    let mask_sdp = |text: &mut String| {
        edit_bytes(text, |bytes| {
            bytes
                .split_mut(|byte| *byte == b'\n')
                .for_each(mask_sdp_line);
        });
    };

    match &mut response.result {
        StepResult::Described(text) => mask_sdp(text),
        StepResult::Moved(descriptions) => {
            descriptions.iter_mut().for_each(|(_, text)| mask_sdp(text));
        }
        StepResult::Recorded(text) | StepResult::Refused(text) => edit_bytes(text, blank),
        StepResult::Stream(status) => {
            edit_bytes(&mut status.url, blank);
            if let StreamPhase::Failed(text) = &mut status.phase {
                edit_bytes(text, blank);
            }
        }
        StepResult::Nothing | StepResult::Plays(_) | StepResult::Silent(_) | StepResult::Lost => {}
    }

    // The memo is opaque session state, which only the media server's driver reads. All that is
    // kept is whether it was empty.
    response.memo = vec![0; response.memo.len().min(1)];
}

/// Masks JSON text. Of any other text only the length is kept.
pub(super) fn mask_payload(mask: &mut Mask, text: &mut Text) {
    *text = Text::of(&mask_json_or_blank(mask, text.bytes().to_vec()));
}

fn mask_json_or_blank(mask: &mut Mask, mut bytes: Vec<u8>) -> Vec<u8> {
    if let Ok(mut json) = serde_json::from_slice::<Value>(&bytes) {
        mask_value(mask, "", &mut json);
        bytes = json.to_string().into_bytes();
    } else {
        blank(&mut bytes);
    }
    bytes
}

/// Applies a byte-level change to a string.
pub(super) fn edit_bytes(text: &mut String, change: impl FnOnce(&mut [u8])) {
    let mut bytes = std::mem::take(text).into_bytes();
    change(&mut bytes);
    *text = String::from_utf8_lossy(&bytes).into_owned();
}

/// Masks a name that an application chose. The default leg names, such as `caller` and `callee2`,
/// are kept.
fn mask_name(mask: &mut Mask, name: &mut [u8]) {
    let (word, number) = name.split_at(prefix_len(name, |byte| !byte.is_ascii_digit()));
    if !is_among("caller callee", word) || number.len() > 2 {
        mask.mask_user(name);
    }
}

/// Masks the value of `key`. The first arm that matches applies, and the items of an array are
/// treated like values of the same key.
pub(super) fn mask_value(mask: &mut Mask, key: &str, json: &mut Value) {
    let key_is = |list: &str| is_among(list, key.as_bytes());
    match json {
        Value::Null | Value::Bool(_) => {}
        // Free text keeps only its length and its white space.
        Value::String(text) if key_is("body error from_name greeting hints say text") => {
            edit_bytes(text, blank);
        }
        // An audio stream's parameters, voices and URL are replaced entirely.
        _ if key_is("parameters voices") => *json = serde_json::json!({}),
        Value::String(text) if key_is("url") => "wss://masked.invalid/".clone_into(text),
        // `w` is a pause between digits.
        Value::String(text) if key_is("dtmf") => *text = text.replace(|key| key != 'w', "0"),
        // This removes the application's state, the value of a shared record, and any `body` that
        // the arms above have not matched.
        _ if key_is("state value body") => *json = 0.into(),
        // Any number that is not known to be safe may be a PIN or a telephone number.
        Value::Number(_) if key_is(SAFE_NUMBER_KEYS) || is_duration_key(key) => {}
        Value::Number(_) => *json = 0.into(),
        // A call key contains no personal data.
        Value::String(text) if key_is("call") && text.parse::<CallId>().is_ok() => {}
        Value::String(_) if key_is(SAFE_STRING_KEYS) => {}
        Value::String(text) if key_is("as join keep leg name version") => {
            edit_bytes(text, |text| mask_name(mask, text));
        }
        // A list of prompts may spell out a number.
        Value::String(text) if key_is("play music") => "masked.wav".clone_into(text),
        // A received DTMF digit may be part of a PIN.
        Value::String(text) if key_is("media_key") => {
            *text = text.replace(|key| key != '#' && key != '*', "0");
        }
        // Without a colon, the text is a user or a number instead of a URI.
        Value::String(text) if key_is("to from") && !text.contains(':') => {
            edit_bytes(text, |text| mask.mask_user(text));
        }
        Value::String(text) => edit_bytes(text, |text| mask.mask_sip(text)),
        Value::Array(items) => items
            .iter_mut()
            .for_each(|item| mask_value(mask, key, item)),
        Value::Object(fields) => mask_object(mask, key, fields),
    }
}

fn is_duration_key(key: &str) -> bool {
    is_among(PROTOCOL_KEYS, key.as_bytes()) && key.ends_with("_s")
}

/// Masks the keys and values of the object that is the value of `key`.
fn mask_object(mask: &mut Mask, key: &str, fields: &mut Map<String, Value>) {
    // In `{"timer": {"NAME": 30}}` and `{"headers": {"NAME": "value"}}`, the inner key is a name
    // that does not indicate the kind of value. The outer key selects the masking instead.
    let has_timer_names = is_among("timer", key.as_bytes());
    let has_header_names = is_among("headers", key.as_bytes());

    for (mut field_key, mut field) in std::mem::take(fields) {
        let masking_key = if has_timer_names || has_header_names {
            key
        } else {
            &field_key
        };
        mask_value(mask, masking_key, &mut field);

        // The name of a header and a key that callring defines are kept. A timer's name is always
        // masked, because the application has chosen it.
        let is_protocol_key = !has_timer_names && is_among(PROTOCOL_KEYS, field_key.as_bytes());
        if !has_header_names && !is_protocol_key {
            edit_bytes(&mut field_key, |bytes| mask.mask_user(bytes));
        }
        fields.insert(field_key, field);
    }
}
