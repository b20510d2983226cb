//! Telephone numbers: their syntax, their conversion to E.164, and the numbers of an account.
//!
//! An application that was written for Twilio expects numbers such as `+4930123456`, but trunks
//! often send them in national form. If the application has a [`NumberingPlan`], numbers are
//! converted by it. A [`PhoneNumber`] is one of the application's own, and has the URLs for its
//! incoming calls.

use serde_json::{Value, json};

use crate::interpreter::Settings;
use crate::sid::digest;
use crate::webhook::{API_VERSION, Target};

/// Numbers with fewer digits are extensions or short codes, and are never converted.
const SUBSCRIBER_DIGITS_MIN: usize = 8;
/// A number with this many digits and no prefix begins with its country code.
const INTERNATIONAL_DIGITS_MIN: usize = 11;
const DIGITS_MAX: usize = 15;
/// The fields that a number has no value for. Earlier SDKs fail if one is absent.
const NULL_FIELDS: &str = "address_sid bundle_sid date_created date_updated emergency_address_sid \
                           identity_sid sms_application_sid sms_fallback_method sms_fallback_url \
                           sms_method sms_url trunk_sid voice_application_sid";

/// Returns a telephone number without its punctuation, or `None` for any other text.
#[must_use]
pub fn plain_number(text: &str) -> Option<String> {
    // Some applications prepend a plus to a number that already has one.
    let plain = text
        .replace([' ', '-', '.', '(', ')'], "")
        .replacen("++", "+", 1);
    let digits = plain.strip_prefix('+').unwrap_or(&plain);
    (!digits.is_empty() && digits.bytes().all(|byte| byte.is_ascii_digit())).then_some(plain)
}

/// How numbers are dialled in one country.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NumberingPlan {
    /// Its country code, without `+`.
    pub country_code: String,
    /// What precedes a national number. It may be empty.
    pub national_prefix: String,
    /// What precedes a country code in place of `+`.
    pub international_prefix: String,
}

impl NumberingPlan {
    /// Returns the North American plan for the country code 1. For any other code, returns the
    /// prefixes that E.164 recommends: 0 for national and 00 for international numbers.
    #[must_use]
    pub fn usual(country_code: &str) -> Self {
        let (national, international) = match country_code {
            "1" => ("", "011"),
            _ => ("0", "00"),
        };
        Self {
            country_code: country_code.to_owned(),
            national_prefix: national.to_owned(),
            international_prefix: international.to_owned(),
        }
    }

    /// Converts a number without punctuation to E.164. Returns `None` if it is already in that
    /// form, is too short or too long, or has an unknown form.
    fn convert(&self, number: &str) -> Option<String> {
        if number.starts_with('+') || number.len() < SUBSCRIBER_DIGITS_MIN {
            return None;
        }

        let code = &self.country_code;
        let has_national_prefix = !self.national_prefix.is_empty();
        let is_short = number.len() < INTERNATIONAL_DIGITS_MIN;

        let digits = if let Some(rest) = number.strip_prefix(&self.international_prefix) {
            rest.to_owned()
        } else if has_national_prefix && let Some(rest) = number.strip_prefix(&self.national_prefix)
        {
            format!("{code}{rest}")
        } else if !has_national_prefix && (is_short || number.starts_with('0')) {
            // The number is national: it is too short to include a country code, or it starts with
            // 0, which no country code does.
            format!("{code}{number}")
        } else if !is_short || number.starts_with(code) {
            // It already starts with a country code.
            number.to_owned()
        } else {
            return None;
        };
        (digits.len() <= DIGITS_MAX).then(|| format!("+{digits}"))
    }
}

/// One of an account's numbers, with the URLs of its incoming calls.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PhoneNumber {
    /// The number, without punctuation.
    pub number: String,
    /// Its `friendly_name`.
    pub name: String,
    /// The first document.
    pub voice: Target,
    /// The document that replaces one that has failed.
    pub fallback: Option<Target>,
    /// The status callback.
    pub status: Option<Target>,
}

impl PhoneNumber {
    /// Returns whether it is this number, which a trunk may send without its `+`.
    #[must_use]
    pub fn is(&self, number: &str) -> bool {
        self.number.trim_start_matches('+') == number.trim_start_matches('+')
    }

    /// Returns its SID.
    #[must_use]
    pub fn sid(&self, account_sid: &str) -> String {
        format!(
            "PN{:016x}{:016x}",
            digest(account_sid),
            digest(&self.number)
        )
    }

    /// Returns its resource in `IncomingPhoneNumbers`.
    #[must_use]
    pub fn resource(&self, account_sid: &str) -> Value {
        let sid = self.sid(account_sid);
        let url = |target: Option<&Target>| target.map(|target| target.split_login().0);
        let method = |target: Option<&Target>| target.map_or("POST", Target::method);
        let voice = Some(&self.voice);
        let fallback = self.fallback.as_ref();
        let status = self.status.as_ref();

        let mut resource = json!({
            "sid": sid,
            "account_sid": account_sid,
            "api_version": API_VERSION,
            "phone_number": self.number,
            "friendly_name": self.name,
            "status": "in-use",
            "origin": "hosted",
            "capabilities": {"voice": true, "sms": false, "mms": false, "fax": false},
            "voice_url": url(voice),
            "voice_method": method(voice),
            "voice_fallback_url": url(fallback),
            "voice_fallback_method": method(fallback),
            "status_callback": url(status),
            "status_callback_method": method(status),
            "voice_receive_mode": "voice",
            "voice_caller_id_lookup": false,
            "address_requirements": "none",
            "emergency_status": "Inactive",
            "beta": false,
            "uri": format!("/{API_VERSION}/Accounts/{account_sid}/IncomingPhoneNumbers/{sid}.json"),
        });

        for name in NULL_FIELDS.split_whitespace() {
            resource[name] = Value::Null;
        }
        resource
    }
}

impl Settings {
    /// Returns a telephone number without punctuation, and in E.164 if the numbering plan can
    /// convert it. Returns `None` for text that is not a number.
    #[must_use]
    pub fn number(&self, text: &str) -> Option<String> {
        let plain = plain_number(text)?;
        let converted = self.plan.as_ref().and_then(|plan| plan.convert(&plain));
        converted.or(Some(plain))
    }

    /// Returns the account's entry for a number, if it has one.
    #[must_use]
    pub fn own_number(&self, number: &str) -> Option<&PhoneNumber> {
        self.numbers.iter().find(|own| own.is(number))
    }
}
