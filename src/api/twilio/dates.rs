//! The filters of a list by date, such as `StartTime>`.

use std::ops::RangeInclusive;

use callring_twiml::{Form, Invalid};
use callring_webhooks::twiml::archive::Filter;
use time::OffsetDateTime;
use time::format_description::well_known::Rfc3339;

use super::INVALID_PARAMETER;

const DAY_S: u64 = 86_400;

/// The Unix times, in seconds, that a request allows for one field. `None` if it has no filter.
#[derive(Debug)]
pub(super) struct DateFilter(Option<RangeInclusive<u64>>);

/// Reads a date, which stands for its midnight, or a time. Both are in UTC unless they have a zone.
fn parse_time(text: &str) -> Option<u64> {
    let (day, rest) = text.split_at_checked("YYYY-MM-DD".len())?;
    // The clock follows one separator. A `+` that the client has not escaped arrives as a space.
    let clock = rest.get(1..).unwrap_or("00:00:00").replace(' ', "+");
    let parse = |zone| OffsetDateTime::parse(&format!("{day}T{clock}{zone}"), &Rfc3339).ok();
    let time = parse("").or_else(|| parse("Z"))?;
    Some(time.unix_timestamp().max(0) as u64)
}

impl DateFilter {
    /// Reads `NAME`, `NAME>` and `NAME<`. The last two include their time.
    pub(super) fn read(form: &Form, name: &str) -> Result<Self, Invalid> {
        let mut allowed = None::<RangeInclusive<u64>>;
        for (parameter, value) in form.0.iter().filter(|(_, value)| !value.is_empty()) {
            let Some(operator) = parameter.strip_prefix(name) else {
                continue;
            };

            let invalid = || {
                (
                    INVALID_PARAMETER,
                    format!("{parameter} must be YYYY-MM-DD or a time in ISO 8601"),
                )
            };
            let time = parse_time(value).ok_or_else(invalid)?;
            let range = match operator {
                // A parameter without an operator selects the whole day.
                "" => time / DAY_S * DAY_S..=time / DAY_S * DAY_S + DAY_S - 1,
                ">" | ">=" => time..=u64::MAX,
                "<" | "<=" => 0..=time,
                _ => return Err(unsupported(parameter)),
            };

            // Several parameters select the intersection of their ranges.
            let so_far = allowed.unwrap_or(0..=u64::MAX);
            allowed = Some(*so_far.start().max(range.start())..=*so_far.end().min(range.end()));
        }
        Ok(Self(allowed))
    }

    pub(super) fn earliest(&self) -> u64 {
        self.0.as_ref().map_or(0, |range| *range.start())
    }

    pub(super) fn latest(&self) -> u64 {
        self.0.as_ref().map_or(u64::MAX, |range| *range.end())
    }

    /// Adds the allowed times to `filter`, as a condition for `field`.
    pub(super) fn apply(&self, field: &'static str, filter: &mut Filter) {
        if let Some(times) = &self.0 {
            filter.require_time(field, times.clone());
        }
    }
}

fn unsupported(parameter: &str) -> Invalid {
    (
        INVALID_PARAMETER,
        format!("this list cannot be filtered by {parameter:.64}"),
    )
}

/// Rejects any filter by date that is not `supported`. Ignoring it would return too many resources,
/// and a program may delete what a list returns.
pub(super) fn reject_others(form: &Form, supported: &[&str]) -> Result<(), Invalid> {
    let is_date = |name: &str| name.contains("Date") || name.contains("Time");
    let is_supported = |name: &str| supported.iter().any(|prefix| name.starts_with(prefix));
    let unknown = form
        .0
        .iter()
        .find(|(name, _)| is_date(name) && !is_supported(name));
    match unknown {
        Some((name, _)) => Err(unsupported(name)),
        None => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn dates_and_times_select_their_ranges() {
        let read = |query: &str| DateFilter::read(&Form::parse(query.as_bytes()), "EndTime");
        for (query, expected) in [
            ("EndTime=1970-01-02", DAY_S..=2 * DAY_S - 1),
            ("EndTime=1970-01-02T10:00:00Z", DAY_S..=2 * DAY_S - 1),
            ("EndTime>=1970-01-02&EndTime<=1970-01-03", DAY_S..=2 * DAY_S),
            ("EndTime%3E=1970-01-01T01:00:05.250+01:00", 5..=u64::MAX),
            ("EndTime<=1970-01-01 00:01:00", 0..=60),
        ] {
            assert_eq!(read(query).unwrap().0, Some(expected), "{query}");
        }
        for query in [
            "EndTime=yesterday",
            "EndTime=1970-02-30",
            "EndTimeBefore=1970-01-01",
        ] {
            assert!(read(query).is_err(), "{query}");
        }
    }
}
