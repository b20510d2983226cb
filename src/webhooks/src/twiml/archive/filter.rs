//! The conditions of a list. They are tested on fields as the [`index`](super::index) encodes them,
//! so a resource that does not match is never built.

use std::borrow::Cow;
use std::ops::RangeInclusive;

use serde_json::Value;

use super::index::{encode, encode_text};

/// Selects the resources that meet all of its conditions.
#[derive(Clone, Debug, Default)]
pub struct Filter {
    /// Fields, each with the encoded values that it may have.
    texts: Vec<(&'static str, Vec<String>)>,
    /// Dates, each with the Unix times that it may have.
    times: Vec<(&'static str, RangeInclusive<u64>)>,
}

impl Filter {
    /// Requires that a field has one of these values.
    pub fn require_text(&mut self, field: &'static str, values: &[&str]) {
        let encoded = values.iter().map(|value| encode_text(value));
        self.texts.push((field, encoded.collect()));
    }

    /// Requires that a date is one of these Unix times.
    pub fn require_time(&mut self, field: &'static str, times: RangeInclusive<u64>) {
        self.times.push((field, times));
    }

    pub(super) fn is_empty(&self) -> bool {
        self.texts.is_empty() && self.times.is_empty()
    }

    #[must_use]
    pub fn allows(&self, resource: &Value) -> bool {
        self.allows_encoded(&|field| encode(field, &resource[field]).into())
    }

    /// Tests a resource whose encoded fields `field_of` returns. A field that is null is empty.
    pub(super) fn allows_encoded<'a>(&self, field_of: &dyn Fn(&str) -> Cow<'a, str>) -> bool {
        let has_text = |(field, values): &(&str, Vec<String>)| {
            let text = field_of(field);
            !text.is_empty() && values.iter().any(|value| *value == text)
        };
        let has_time = |(field, times): &(&str, RangeInclusive<u64>)| {
            let mut time = field_of(field);
            // A resource that has not started or changed counts from its creation.
            if time.is_empty() && *field != "end_time" {
                time = field_of("date_created");
            }
            time.parse().is_ok_and(|time| times.contains(&time))
        };
        self.texts.iter().all(has_text) && self.times.iter().all(has_time)
    }
}
