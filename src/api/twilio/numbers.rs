//! The resource `IncomingPhoneNumbers`, which shows the application's `[[app.NAME.number]]` tables.

use serde_json::Value;

use super::{AccountRequest, INVALID_PARAMETER, RestResult, TwilioError, dates};

/// A parameter of an update that corresponds to a setting.
struct NumberSetting {
    parameter: &'static str,
    /// The field of the resource that shows the value.
    field: &'static str,
    /// The key in `[[app.NAME.number]]`.
    key: &'static str,
}

const SETTINGS: [NumberSetting; 7] = [
    NumberSetting {
        parameter: "FriendlyName",
        field: "friendly_name",
        key: "friendly_name",
    },
    NumberSetting {
        parameter: "VoiceUrl",
        field: "voice_url",
        key: "twiml_url",
    },
    NumberSetting {
        parameter: "VoiceMethod",
        field: "voice_method",
        key: "twiml_method",
    },
    NumberSetting {
        parameter: "VoiceFallbackUrl",
        field: "voice_fallback_url",
        key: "twiml_fallback_url",
    },
    NumberSetting {
        parameter: "VoiceFallbackMethod",
        field: "voice_fallback_method",
        key: "twiml_method",
    },
    NumberSetting {
        parameter: "StatusCallback",
        field: "status_callback",
        key: "status_callback",
    },
    NumberSetting {
        parameter: "StatusCallbackMethod",
        field: "status_callback_method",
        key: "twiml_method",
    },
];

impl AccountRequest<'_> {
    fn numbers(&self) -> impl Iterator<Item = Value> {
        let settings = self.settings();
        settings
            .numbers
            .iter()
            .map(|number| number.resource(&settings.account_sid))
    }

    pub(super) async fn list_numbers(&self) -> RestResult {
        dates::reject_others(&self.form, &[])?;

        // As at Twilio, a part of the number suffices.
        let part = self.form.get("PhoneNumber").unwrap_or_default();
        let part = part.replace([' ', '-', '.', '(', ')'], "");
        let filter = self.filter_by(&[("FriendlyName", "friendly_name")]);
        let selects = |number: &Value| {
            number["phone_number"]
                .as_str()
                .is_some_and(|digits| digits.contains(&part))
                && filter.allows(number)
        };

        let numbers = self.numbers().filter(selects).collect();
        self.respond_page("incoming_phone_numbers", numbers).await
    }

    /// Returns a number. An update succeeds only if the settings already have its values.
    pub(super) fn serve_number(&self, method: &str, sid: &str) -> RestResult {
        let number = self.numbers().find(|number| number["sid"] == sid);
        let number = number.ok_or_else(|| self.not_found())?;

        if method == "POST" {
            self.check_unchanged(&number)?;
        }
        Ok(self.respond(number))
    }

    /// Rejects an update that has a parameter which differs from the number's settings.
    fn check_unchanged(&self, number: &Value) -> Result<(), TwilioError> {
        for (name, value) in &self.form.0 {
            let reason = match SETTINGS.iter().find(|setting| setting.parameter == name) {
                Some(setting) if number[setting.field].as_str().unwrap_or_default() == value => {
                    continue;
                }
                Some(setting) => {
                    format!("set `{}` in the number's [[app.NAME.number]]", setting.key)
                }
                None => "callring's numbers do not have it".to_owned(),
            };
            let message = format!("{name:.64} cannot be updated: {reason}");
            return Err(TwilioError::invalid(INVALID_PARAMETER, message));
        }
        Ok(())
    }
}
