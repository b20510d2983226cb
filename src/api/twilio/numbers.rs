//! The resource `IncomingPhoneNumbers`, which shows the application's `[[app.NAME.number]]` tables.

use serde_json::Value;

use super::{Account, Failure, INVALID_PARAMETER, Outcome, dates};

/// The parameters of an update that have a setting, each with its field and that setting.
const SETTINGS: [[&str; 3]; 7] = [
    ["FriendlyName", "friendly_name", "friendly_name"],
    ["VoiceUrl", "voice_url", "twiml_url"],
    ["VoiceMethod", "voice_method", "twiml_method"],
    [
        "VoiceFallbackUrl",
        "voice_fallback_url",
        "twiml_fallback_url",
    ],
    [
        "VoiceFallbackMethod",
        "voice_fallback_method",
        "twiml_method",
    ],
    ["StatusCallback", "status_callback", "status_callback"],
    [
        "StatusCallbackMethod",
        "status_callback_method",
        "twiml_method",
    ],
];

impl Account<'_> {
    fn numbers(&self) -> impl Iterator<Item = Value> {
        let settings = self.settings();
        settings
            .numbers
            .iter()
            .map(|number| number.resource(&settings.account_sid))
    }

    pub(super) fn list_numbers(&self) -> Outcome {
        dates::reject_others(&self.form, &[])?;

        // As at Twilio, a part of the number suffices.
        let part = self.form.get("PhoneNumber").unwrap_or_default();
        let part = part.replace([' ', '-', '.', '(', ')'], "");
        let selects = |number: &Value| {
            number["phone_number"]
                .as_str()
                .is_some_and(|digits| digits.contains(&part))
                && self.selects(number, &[("FriendlyName", "friendly_name")])
        };

        self.respond_page(
            "incoming_phone_numbers",
            self.numbers().filter(selects).collect(),
        )
    }

    /// Returns a number. An update succeeds only if the settings already have its values.
    pub(super) fn number(&self, method: &str, sid: &str) -> Outcome {
        let number = self.numbers().find(|number| number["sid"] == sid);
        let number = number.ok_or_else(|| self.not_found())?;

        if method == "POST" {
            self.check_unchanged(&number)?;
        }
        Ok(self.respond(number))
    }

    /// Rejects an update that has a parameter which differs from the number's settings.
    fn check_unchanged(&self, number: &Value) -> Result<(), Failure> {
        for (name, value) in &self.form.0 {
            let reason = match SETTINGS.iter().find(|[parameter, ..]| parameter == name) {
                Some([_, field, _]) if number[field].as_str().unwrap_or_default() == value => {
                    continue;
                }
                Some([.., setting]) => {
                    format!("set `{setting}` in the number's [[app.NAME.number]]")
                }
                None => "callring's numbers do not have it".to_owned(),
            };
            let message = format!("{name:.64} cannot be updated: {reason}");
            return Err(Failure::invalid(INVALID_PARAMETER, message));
        }
        Ok(())
    }
}
