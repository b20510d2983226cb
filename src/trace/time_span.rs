//! Parses a time as people write it, such as `14:03`, `2027-01-05T14:03+01:00` or `2h`.

use std::ops::Range;

use time::{Date, Month, Time, UtcDateTime};

const SECOND_US: i64 = 1_000_000;
const MINUTE_S: i64 = 60;
const HOUR_S: i64 = 3_600;
const DAY_S: i64 = 86_400;
const UNITS: [(char, i64); 5] = [
    ('s', 1),
    ('m', MINUTE_S),
    ('h', HOUR_S),
    ('d', DAY_S),
    ('w', 7 * DAY_S),
];

/// Returns the microseconds since 1970 that a text covers: a whole day, minute or second. A time
/// without an offset is in UTC. One without a date is the first such time from `since_us` on, or
/// else the latest.
pub(super) fn parse(
    text: &str,
    now_us: u64,
    since_us: Option<u64>,
) -> Result<Range<u64>, &'static str> {
    let text = text.trim();
    let in_seconds = |us: u64| us.cast_signed() / SECOND_US;
    let now_s = in_seconds(now_us);
    let latest_s = since_us.map_or(now_s, |since_us| in_seconds(since_us) + DAY_S - 1);
    let seconds = time_ago(text, now_s).or_else(|| date_and_time(text, now_s, latest_s));

    let micros = |seconds: i64| u64::try_from(seconds * SECOND_US).ok();
    seconds
        .and_then(|seconds| Some(micros(seconds.start)?..micros(seconds.end)?))
        .ok_or("expected a time such as 14:03, 2027-01-05 14:03:20+01:00, or 2h for two hours ago")
}

fn time_ago(text: &str, now_s: i64) -> Option<Range<i64>> {
    let seconds_of = |term: &str| {
        UNITS.into_iter().find_map(|(letter, unit_s)| {
            let count: u32 = term.strip_suffix(letter)?.trim().parse().ok()?;
            Some(i64::from(count) * unit_s)
        })
    };
    let mut terms = text.split_inclusive(char::is_alphabetic).map(seconds_of);
    let first_s = terms.next()??;
    let ago_s = terms.try_fold(first_s, |sum, term| sum.checked_add(term?))?;

    let start = (now_s - ago_s).max(0);
    Some(start..start + 1)
}

fn date_and_time(text: &str, now_s: i64, latest_s: i64) -> Option<Range<i64>> {
    if !text.contains(':') {
        let start = midnight(text, now_s)?;
        return Some(start..start + DAY_S);
    }

    let (start, length) = match text.split_once(['T', ' ']) {
        Some((date, time)) if !date.contains(':') => {
            let (since_midnight, length) = time_of_day(time)?;
            (midnight(date, now_s)? + since_midnight, length)
        }
        _ => {
            let (since_midnight, length) = time_of_day(text)?;
            (
                latest_s - (latest_s - since_midnight).rem_euclid(DAY_S),
                length,
            )
        }
    };
    Some(start..start + length)
}

/// Returns the start of a date in UTC, in seconds since 1970.
fn midnight(text: &str, now_s: i64) -> Option<i64> {
    let today_s = now_s - now_s.rem_euclid(DAY_S);
    match text {
        "today" => return Some(today_s),
        "yesterday" => return Some(today_s - DAY_S),
        _ => {}
    }

    let (year, rest) = text.split_once('-')?;
    let (month, day) = rest.split_once('-')?;
    let month = Month::try_from(month.parse::<u8>().ok()?).ok()?;
    let date = Date::from_calendar_date(year.parse().ok()?, month, day.parse().ok()?).ok()?;
    Some(UtcDateTime::new(date, Time::MIDNIGHT).unix_timestamp())
}

/// Returns the seconds from midnight in UTC, and the precision in seconds.
fn time_of_day(text: &str) -> Option<(i64, i64)> {
    let (local, offset_s) = match (text.split_once('+'), text.split_once('-')) {
        (Some((local, offset)), _) => (local, offset_seconds(offset)?),
        (_, Some((local, offset))) => (local, -offset_seconds(offset)?),
        _ => (text.trim_end_matches('Z'), 0),
    };
    let (seconds, precision) = clock(local)?;
    Some((seconds - offset_s, precision))
}

/// Parses `HH`, `HH:MM` or `HHMM`.
fn offset_seconds(text: &str) -> Option<i64> {
    let (seconds, _) = match text.split_at_checked(2) {
        Some((hours, minutes)) if text.len() == 4 && !text.contains(':') => {
            clock(&format!("{hours}:{minutes}"))
        }
        _ => clock(text),
    }?;
    Some(seconds)
}

/// Parses `HH`, `HH:MM` or `HH:MM:SS`, and ignores a fraction of the second.
fn clock(text: &str) -> Option<(i64, i64)> {
    let whole = text.split_once('.').map_or(text, |(whole, _)| whole);
    let mut units = [(HOUR_S, 24), (MINUTE_S, 60), (1, 60)].into_iter();
    whole.trim().split(':').try_fold((0, 0), |(sum, _), field| {
        let (unit_s, limit) = units.next()?;
        let count = field.parse::<u8>().ok().filter(|count| *count < limit)?;
        Some((sum + i64::from(count) * unit_s, unit_s))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// 2027-01-15 08:00:00 UTC.
    const NOW_S: i64 = 1_800_000_000;

    /// Returns the start in seconds from now, and the length.
    fn span(text: &str) -> Option<(i64, u64)> {
        let span = parse(text, (NOW_S * SECOND_US).cast_unsigned(), None).ok()?;
        let start_s = span.start.cast_signed() / SECOND_US;
        Some((start_s - NOW_S, (span.end - span.start) / 1_000_000))
    }

    #[test]
    fn time_covers_its_smallest_unit() {
        for (text, expected) in [
            ("7:58", (-120, 60)),
            ("08:01", (60 - DAY_S, 60)),
            ("08:58+01:00", (-120, 60)),
            ("02:58 -05", (-120, 60)),
            ("2027-01-15", (-8 * HOUR_S, 86_400)),
            ("2027-01-15 07:59:30", (-30, 1)),
            ("2027-01-15T07:59:30.118Z", (-30, 1)),
            ("2027-01-16T00:00+02:00", (14 * HOUR_S, 60)),
            ("90m", (-5_400, 1)),
            ("1h30m", (-5_400, 1)),
            ("1w", (-7 * DAY_S, 1)),
            ("08:58+0100", (-120, 60)),
            ("today", (-8 * HOUR_S, 86_400)),
            ("yesterday 08:00", (-DAY_S, 60)),
        ] {
            assert_eq!(span(text), Some(expected), "{text}");
        }
    }

    #[test]
    fn end_of_a_range_follows_its_start() {
        let now_us = (NOW_S * SECOND_US).cast_unsigned();
        let since = parse("07:00", now_us, None).unwrap().start;
        let until = parse("09:00", now_us, Some(since)).unwrap().start;
        assert_eq!(until - since, (2 * HOUR_S * SECOND_US).cast_unsigned());
    }

    #[test]
    fn other_text_is_rejected() {
        for text in [
            "",
            "14",
            "25:00",
            "1:2:3:4",
            "2027-02-30",
            "1969-01-01",
            "é",
        ] {
            assert_eq!(span(text), None, "{text}");
        }
    }
}
