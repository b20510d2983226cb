//! Responds to the events of an application that has `conference` and no `url`. It puts each caller
//! into a room, after an optional PIN, and hangs up when the caller is no longer in it.

mod pin_entry;
mod pin_limits;
#[cfg(test)]
mod tests;

use callring_apps::media_commands::BEEP;
use callring_apps::remote::check_commands;
use callring_proto::sip::Uri;
use callring_runtime::config_reader::Validator;
use callring_runtime::config_reader::keys::{Json, Key, Reload, Sharing, Text, declare_keys};
use serde_json::{Value, json};

use self::pin_entry::PinEntry;
pub(crate) use self::pin_entry::PinTally;
use crate::config::{RawRemote, RemoteConfig};

const PIN_DIGITS_MAX: usize = 32;
const SPOKEN_PROMPT: &str = "say:Please enter the PIN, and then press the hash key.";

declare_keys! {
    pub(crate) table "app.NAME" with reload(Reload::Rule);

    /// Without `url`, the application puts every call into a conference room. The keys are `name`,
    /// `muted`, `hold`, `coach`, `tone`, `music`, `start_on_entry`, `end_on_exit`, `max`, `record`,
    /// `pass_digits`, `play` and `bot`. Without `name`, the dialled user names the room. See
    /// docs/conferences.md. Default: none.
    const CONFERENCE: Key<Json> = Key::json("conference")
        .sharing(Sharing::Presence)
        .example(r#"{ name = "sales", tone = true }"#);

    /// The digits that a caller must enter before that room. Default: none.
    const PIN: Key<Text> = Key::text("pin", None).example(r#""4711""#);

    /// The prompt that asks for them. Default: a spoken request with `tts_url`, or else a beep.
    const PIN_PROMPT: Key<Text> = Key::text("pin_prompt", None).example(r#""pin.wav""#);
}

/// The room settings of an application with `conference`, validated.
#[derive(Clone)]
pub(crate) struct RoomConfig {
    app: &'static str,
    /// The arguments of the `conference` command.
    options: Value,
    pin: Option<String>,
    pin_prompt: String,
}

impl std::fmt::Debug for RoomConfig {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.options.fmt(f)
    }
}

/// Validates one command. The error has only the reason, without the place in the command.
pub(crate) fn check_command(command: &Value) -> Result<(), String> {
    let checked = check_commands(&json!([command]).to_string());
    checked.map_err(|reason| reason.splitn(3, ": ").last().unwrap_or_default().to_owned())
}

pub(crate) fn validate(
    check: &mut Validator,
    raw: &RawRemote,
    app: &RemoteConfig,
) -> Option<RoomConfig> {
    let Some(given) = CONFERENCE.given(raw) else {
        for given in PIN.given(raw).into_iter().chain(PIN_PROMPT.given(raw)) {
            check.error(given, "this setting needs `conference`");
        }
        return None;
    };

    let mut options = given.value.as_object().cloned();
    if let Some(options) = &mut options {
        options.entry("name").or_insert("room".into());
    }
    let valid = match options {
        None => Err(r#"expected a table, such as { name = "sales" } or {}"#.to_owned()),
        _ if !app.settings.media => {
            Err("a room needs a media engine; add a [[media]] table".into())
        }
        _ if given.value["record"] == true && app.recordings.is_none() => {
            Err("record needs `recordings`".into())
        }
        Some(options) => check_command(&json!({"conference": options})),
    };
    if let Err(reason) = valid {
        check.error(given, reason);
    }

    if app.urls.is_empty() && !app.streams.urls.is_empty() && given.value["bot"].is_null() {
        check.warn(
            given,
            "callers enter the room, and `stream` is unused; add `bot = {}`",
        );
    }
    if !app.urls.is_empty() {
        check.warn(
            given,
            "an application with `url` ignores this; use the `conference` command",
        );
        if let Some(pin) = PIN.given(raw) {
            check.warn(
                pin,
                "an application with `url` asks for no PIN; use the `collect` command",
            );
        }
    }

    let is_pin = |text: &str| {
        (1..=PIN_DIGITS_MAX).contains(&text.len()) && text.bytes().all(|byte| byte.is_ascii_digit())
    };
    if let Some(pin) = PIN.given(raw)
        && !is_pin(&pin.value)
    {
        check.error(pin, format!("expected 1 to {PIN_DIGITS_MAX} digits"));
    }
    if let Some(prompt) = PIN_PROMPT.given(raw)
        && let Err(reason) = check_command(&json!({"play": prompt.value}))
    {
        check.error(prompt, reason);
    }

    let default = app.tts_url.as_ref().map_or(BEEP, |_| SPOKEN_PROMPT);
    Some(RoomConfig {
        app: app.settings.name,
        options: given.value.clone(),
        pin: PIN.value_if_given(raw),
        pin_prompt: PIN_PROMPT
            .given(raw)
            .map_or(default, |prompt| &prompt.value)
            .to_owned(),
    })
}

/// The result of [`RoomConfig::respond`].
pub(crate) enum RoomResponse {
    /// The response, in the form that a webhook would send.
    Json(Value),
    /// The call needs its fallback, for this reason.
    Failed(String),
    /// The event does not concern the room.
    Unhandled,
}

/// Responds to the event that a caller is no longer in the room.
fn on_left(event: &Value) -> RoomResponse {
    if let Some(error) = event["error"].as_str() {
        return RoomResponse::Failed(error.to_owned());
    }

    match event["why"].as_str() {
        Some("full") => RoomResponse::Failed("the room is full".into()),
        Some("joined") => RoomResponse::Json(json!({})),
        _ => RoomResponse::Json(json!({"do": [{"hangup": {}}]})),
    }
}

impl RoomConfig {
    /// Responds to one event of a call.
    pub(crate) fn respond(&self, event: &Value, tally: &PinTally, now_s: u64) -> RoomResponse {
        let dialled = || Uri::parse(event["uri"].as_str()?).ok()?.user_text();
        // The room's name is the configured one. Otherwise it is the name that a PIN entry in
        // progress has stored, or else the user part of the dialled URI.
        let named = self.options["name"]
            .as_str()
            .or(event["state"]["room"].as_str());
        let room = named.map(str::to_owned).or_else(dialled);

        let mut options = self.options.clone();
        options["name"] = json!(room);
        let enter = json!({"conference": options});

        let (Some(kind), Some(legs)) = (event["event"].as_str(), event["legs"].as_object()) else {
            return RoomResponse::Unhandled;
        };
        let legs = legs.len();
        let is_arrival = matches!(kind, "incoming" | "answered");
        if is_arrival && legs == 1 && check_command(&enter).is_err() {
            return RoomResponse::Failed("expected a room's name of 1 to 64 bytes".into());
        }

        // A wrong PIN must be counted even if its caller has hung up, so a call without legs is
        // handled too. A second leg means that the `fallback` commands have taken over.
        if let Some(pin) = &self.pin
            && legs <= 1
        {
            let entry = PinEntry {
                app: self.app,
                pin,
                prompt: &self.pin_prompt,
                enter: &enter,
                tally,
                event,
                now_s,
            };
            if let Some(response) = entry.respond() {
                return RoomResponse::Json(response);
            }
        }

        if legs != 1 {
            return RoomResponse::Unhandled;
        }
        match kind {
            _ if is_arrival => RoomResponse::Json(json!({"do": [enter]})),
            "conference_left" => on_left(event),
            // The room continues without its bot.
            "streamed" => RoomResponse::Json(json!({})),
            _ => RoomResponse::Unhandled,
        }
    }
}
