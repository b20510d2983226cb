//! Parses and validates a TwiML application's URLs for incoming calls, its phone numbers and its
//! numbering plan.

use callring_runtime::config_reader::{Section, Sourced, Validator, allowed_url};
use callring_runtime::http::Url;
use callring_twiml::{NumberingPlan, PhoneNumber, Target, plain_number};

/// The most numbers of one application.
const NUMBERS_MAX: usize = 1_000;

/// The settings that both the application and each of its numbers can have.
#[derive(Clone, Debug)]
pub(super) struct RawUrls {
    pub(super) voice: Option<Sourced<String>>,
    fallback: Option<Sourced<String>>,
    status: Option<Sourced<String>>,
    method: Option<Sourced<String>>,
}

/// An `[[app.NAME.number]]` as written.
#[derive(Clone, Debug)]
struct RawNumber {
    /// The value of `phone_number`, or an empty string if the table lacks that key.
    number: Sourced<String>,
    name: Option<Sourced<String>>,
    urls: RawUrls,
}

/// The application's settings that concern numbers.
#[derive(Clone, Debug)]
pub(super) struct RawNumbers {
    numbers: Vec<RawNumber>,
    country_code: Option<Sourced<String>>,
    national_prefix: Option<Sourced<String>>,
    international_prefix: Option<Sourced<String>>,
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

impl RawUrls {
    pub(super) fn read(section: &mut Section<'_, '_>) -> Self {
        Self {
            voice: section.string("twiml_url"),
            fallback: section.string("twiml_fallback_url"),
            status: section.string("status_callback"),
            method: section.string("twiml_method"),
        }
    }

    pub(super) fn given(&self) -> impl Iterator<Item = &Sourced<String>> {
        [&self.voice, &self.fallback, &self.status, &self.method]
            .into_iter()
            .flatten()
    }

    /// Returns `defaults`, overridden by the settings that are given here.
    pub(super) fn validate(
        &self,
        checker: &mut UrlChecker<'_>,
        defaults: PhoneNumber,
    ) -> PhoneNumber {
        let methods = [("POST", false), ("GET", true)];
        let is_get = checker
            .check
            .choice(self.method.as_ref(), &methods, defaults.voice.is_get);

        let mut target = |given: &Option<_>, default: Option<Target>| {
            let default = default.map(|target| Target { is_get, ..target });
            checker.target(given.as_ref(), is_get).or(default)
        };
        PhoneNumber {
            voice: target(&self.voice, Some(defaults.voice)).unwrap_or_default(),
            fallback: target(&self.fallback, defaults.fallback),
            status: target(&self.status, defaults.status),
            ..defaults
        }
    }
}

impl RawNumbers {
    pub(super) fn read(app: &mut Section<'_, '_>) -> Self {
        let read = |mut table: Section<'_, '_>| {
            let missing = Sourced::new(String::new(), table.place());
            let number = RawNumber {
                number: table.string("phone_number").unwrap_or(missing),
                name: table.string("friendly_name"),
                urls: RawUrls::read(&mut table),
            };
            table.finish();
            number
        };
        Self {
            numbers: app.tables("number").into_iter().map(read).collect(),
            country_code: app.string("country_code"),
            national_prefix: app.string("national_prefix"),
            international_prefix: app.string("international_prefix"),
        }
    }

    pub(super) fn given(&self) -> impl Iterator<Item = &Sourced<String>> {
        let plan = [
            &self.country_code,
            &self.national_prefix,
            &self.international_prefix,
        ];
        let first = self.numbers.first().map(|raw| &raw.number);
        plan.into_iter().flatten().chain(first)
    }

    pub(super) fn plan(&self, check: &mut Validator) -> Option<NumberingPlan> {
        let Some(code) = &self.country_code else {
            for given in self
                .national_prefix
                .iter()
                .chain(&self.international_prefix)
            {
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

        let mut plan =
            NumberingPlan::usual(&digits(code, code.value.trim_start_matches('+'), 1, 3));
        if let Some(given) = &self.national_prefix {
            plan.national_prefix = digits(given, &given.value, 0, 4);
        }
        if let Some(given) = &self.international_prefix {
            plan.international_prefix = digits(given, &given.value, 1, 5);
        }
        Some(plan)
    }

    /// Returns the numbers. Those without URLs of their own have the application's `defaults`.
    pub(super) fn numbers(
        &self,
        checker: &mut UrlChecker<'_>,
        defaults: &PhoneNumber,
    ) -> Vec<PhoneNumber> {
        if let Some(excess) = self.numbers.get(NUMBERS_MAX) {
            let text = format!("too many numbers; the limit is {NUMBERS_MAX}");
            checker.check.error(&excess.number, text);
        }

        let mut all = Vec::<PhoneNumber>::new();
        for raw in self.numbers.iter().take(NUMBERS_MAX) {
            let mut phone_number = raw.urls.validate(checker, defaults.clone());
            let Some(number) = plain_number(&raw.number.value) else {
                let text = "expected a `phone_number` such as \"+4930123456\"";
                checker.check.error(&raw.number, text);
                continue;
            };

            if all.iter().any(|other| other.is(&number)) {
                checker
                    .check
                    .error(&raw.number, "the application has this number already");
            }

            phone_number.name = raw
                .name
                .as_ref()
                .map_or(&number, |name| &name.value)
                .clone();
            phone_number.number = number;
            all.push(phone_number);
        }
        all
    }
}
