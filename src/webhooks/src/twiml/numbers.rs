//! Parses and validates a TwiML application's URLs for incoming calls, its phone numbers and its
//! numbering plan.

use callring_runtime::config_reader::keys::{GivenValues, Key, Reload, Text, declare_keys};
use callring_runtime::config_reader::{Sourced, Validator, allowed_url};
use callring_runtime::http::Url;
use callring_twiml::{NumberingPlan, PhoneNumber, Target, plain_number};

use super::keys;
use crate::config::RawRemote;

/// The most numbers of one application.
const NUMBERS_MAX: usize = 1_000;

declare_keys! {
    pub(crate) table "app.NAME.number"
        with reload(Reload::Rule), listed_as_written();

    /// The number. Required.
    const PHONE_NUMBER: Key<Text> = Key::text("phone_number", None).example(r#""+4930123456""#);

    /// Its name in the REST API. Default: the number.
    const FRIENDLY_NAME: Key<Text> = Key::text("friendly_name", None).example(r#""Staff line""#);

    /// The first document of its incoming calls. Default: that of the application.
    const TWIML_URL: Key<Text> =
        Key::text("twiml_url", None).example(r#""https://shop.example.com/staff""#);

    /// The document that replaces one that has failed. Default: that of the application.
    const TWIML_FALLBACK_URL: Key<Text> =
        Key::text("twiml_fallback_url", None).example(r#""https://shop.example.com/sorry""#);

    /// The URL that gets the end of each of its incoming calls. Default: that of the application.
    const STATUS_CALLBACK: Key<Text> =
        Key::text("status_callback", None).example(r#""https://shop.example.com/status""#);

    /// The method for these three URLs. Default: that of the application.
    const TWIML_METHOD: Key<Text> = Key::text("twiml_method", None).example(r#""POST""#);
}

/// Validates the URLs of one application, and collects them without their passwords.
pub(super) struct UrlChecker<'a> {
    pub(super) check: &'a mut Validator,
    pub(super) allow_plain: bool,
    pub(super) urls: Vec<Url>,
}

impl UrlChecker<'_> {
    fn target(&mut self, given: Option<&Sourced<String>>, is_get: bool) -> Option<Target> {
        let given = given?;
        let target = Target {
            url: given.value.clone(),
            is_get,
        };
        let bare = match target.split_login() {
            (url, Some(_)) => &Sourced::new(url, given.place.clone()),
            (_, None) => given,
        };

        let url = allowed_url(bare, self.allow_plain, &mut self.check.problems)?;
        if !self.urls.contains(&url) {
            self.urls.push(url);
        }
        Some(target)
    }
}

/// Returns the application's URLs, which are the defaults of its numbers.
pub(super) fn defaults(checker: &mut UrlChecker<'_>, raw: &RawRemote) -> PhoneNumber {
    let is_get = keys::TWIML_METHOD.value(checker.check, raw);
    let mut target = |key: &Key<Text>| checker.target(key.given(raw), is_get);
    let without_url = Target {
        is_get,
        ..Target::default()
    };

    PhoneNumber {
        voice: target(&keys::TWIML_URL).unwrap_or(without_url),
        fallback: target(&keys::TWIML_FALLBACK_URL),
        status: target(&keys::STATUS_CALLBACK),
        ..PhoneNumber::default()
    }
}

/// Returns `defaults`, overridden by the URLs and the method that a number's table gives.
fn with_own_urls(
    checker: &mut UrlChecker<'_>,
    table: &GivenValues,
    defaults: PhoneNumber,
) -> PhoneNumber {
    let method = TWIML_METHOD.given(table);
    let is_get = checker
        .check
        .choice(method, &keys::METHODS, defaults.voice.is_get);

    let mut target = |key: &Key<Text>, default: Option<Target>| {
        let default = default.map(|target| Target { is_get, ..target });
        checker.target(key.given(table), is_get).or(default)
    };
    PhoneNumber {
        voice: target(&TWIML_URL, Some(defaults.voice)).unwrap_or_default(),
        fallback: target(&TWIML_FALLBACK_URL, defaults.fallback),
        status: target(&STATUS_CALLBACK, defaults.status),
        ..defaults
    }
}

/// Returns a table's `phone_number`, or an empty string at the table's start if it has none.
pub(super) fn phone_number(table: &Sourced<GivenValues>) -> Sourced<String> {
    let given = PHONE_NUMBER.given(table).cloned();
    given.unwrap_or_else(|| Sourced::new(String::new(), table.place.clone()))
}

pub(super) fn plan(check: &mut Validator, raw: &RawRemote) -> Option<NumberingPlan> {
    let Some(code) = keys::COUNTRY_CODE.given(raw) else {
        let prefixes = [
            keys::NATIONAL_PREFIX.given(raw),
            keys::INTERNATIONAL_PREFIX.given(raw),
        ];
        for given in prefixes.into_iter().flatten() {
            check.error(given, "this setting needs `country_code`");
        }
        return None;
    };

    let mut digits = |given: &Sourced<String>, text: &str, min: usize, max: usize| {
        let is_number = text.bytes().all(|byte| byte.is_ascii_digit());
        if !is_number || !(min..=max).contains(&text.len()) {
            check.error(given, format!("expected {min} to {max} digits"));
        }
        text.to_owned()
    };

    let mut plan = NumberingPlan::usual(&digits(code, code.value.trim_start_matches('+'), 1, 3));
    if let Some(given) = keys::NATIONAL_PREFIX.given(raw) {
        plan.national_prefix = digits(given, &given.value, 0, 4);
    }
    if let Some(given) = keys::INTERNATIONAL_PREFIX.given(raw) {
        plan.international_prefix = digits(given, &given.value, 1, 5);
    }
    Some(plan)
}

/// Returns the numbers. Those without URLs of their own have the application's `defaults`.
pub(super) fn validate(
    checker: &mut UrlChecker<'_>,
    tables: &[Sourced<GivenValues>],
    defaults: &PhoneNumber,
) -> Vec<PhoneNumber> {
    if let Some(excess) = tables.get(NUMBERS_MAX) {
        let text = format!("too many numbers; the limit is {NUMBERS_MAX}");
        checker.check.error(&phone_number(excess), text);
    }

    let mut all = Vec::<PhoneNumber>::new();
    for table in tables.iter().take(NUMBERS_MAX) {
        let given = phone_number(table);
        let mut phone_number = with_own_urls(checker, &table.value, defaults.clone());
        let Some(number) = plain_number(&given.value) else {
            let text = "expected a `phone_number` such as \"+4930123456\"";
            checker.check.error(&given, text);
            continue;
        };

        if all.iter().any(|other| other.is(&number)) {
            checker
                .check
                .error(&given, "the application has this number already");
        }

        phone_number.name = FRIENDLY_NAME
            .value_if_given(table)
            .unwrap_or_else(|| number.clone());
        phone_number.number = number;
        all.push(phone_number);
    }
    all
}
