//! Parses durations with a unit, such as `"30s"` or `"1h30m"`, for keys that end in `_s` or `_ms`.

const NANOS_PER_MS: u128 = 1_000_000;
/// The spellings of each unit, and its length in milliseconds.
const UNITS: [(&[&str], u128); 5] = [
    (&["ms", "msec", "millisecond", "milliseconds"], 1),
    (&["s", "sec", "secs", "second", "seconds"], 1_000),
    (&["m", "min", "mins", "minute", "minutes"], 60_000),
    (&["h", "hr", "hour", "hours"], 3_600_000),
    (&["d", "day", "days"], 86_400_000),
];

/// The unit in which a key counts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum TimeUnit {
    Seconds,
    Milliseconds,
}

impl TimeUnit {
    /// Returns the unit that the name of a key or an inline table ends in.
    pub(super) fn of(key: &str) -> Option<Self> {
        match key.rsplit_once('_')?.1 {
            "s" => Some(Self::Seconds),
            "ms" => Some(Self::Milliseconds),
            _ => None,
        }
    }

    /// Describes the values of a key with this unit.
    pub(super) fn expected(self) -> String {
        let (name, example) = match self {
            Self::Seconds => ("seconds", "\"30s\" or \"5m\""),
            Self::Milliseconds => ("milliseconds", "\"500ms\" or \"2s\""),
        };
        format!("a whole number of {name}, or a duration such as {example}")
    }

    /// Converts a duration to this unit. A plain number already has it. Returns `None` if the text
    /// is invalid or would be rounded.
    pub(super) fn count(self, text: &str) -> Option<u64> {
        if let Ok(count) = text.trim().parse() {
            return Some(count);
        }

        let unit = match self {
            Self::Seconds => 1_000 * NANOS_PER_MS,
            Self::Milliseconds => NANOS_PER_MS,
        };
        let nanos = nanos(text).filter(|nanos| nanos.is_multiple_of(unit))?;
        u64::try_from(nanos / unit).ok()
    }
}

/// Converts a duration such as `"5m"` to seconds. The error describes the valid values.
pub fn parse_seconds(text: &str) -> Result<u64, String> {
    let unit = TimeUnit::Seconds;
    unit.count(text)
        .ok_or_else(|| format!("expected {}", unit.expected()))
}

/// Parses one or more pairs of a decimal number and a unit, and returns their sum in nanoseconds.
pub(super) fn nanos(text: &str) -> Option<u128> {
    let mut rest = text.trim();
    let mut sum = 0_u128;
    loop {
        let number = take_while(&mut rest, |c| c.is_ascii_digit() || c == '.');
        let unit = take_while(&mut rest, |c| c.is_ascii_alphabetic()).to_ascii_lowercase();
        let (_, millis) = UNITS.iter().find(|(names, _)| names.contains(&&*unit))?;

        let (whole, fraction) = number.split_once('.').unwrap_or((number, ""));
        let digits = u128::from(format!("{whole}{fraction}").parse::<u64>().ok()?);
        // A millisecond has 10^6 nanoseconds, so a fraction may have up to six digits.
        let scale = 10_u128.pow(6_u32.checked_sub(fraction.len().try_into().ok()?)?);
        sum = sum.checked_add(digits * scale * millis)?;

        if rest.is_empty() {
            return Some(sum);
        }
    }
}

/// Removes the matching prefix and the spaces after it, and returns that prefix.
fn take_while<'a>(rest: &mut &'a str, matches: fn(char) -> bool) -> &'a str {
    let (prefix, after) = rest.split_at(rest.find(|c| !matches(c)).unwrap_or(rest.len()));
    *rest = after.trim_start();
    prefix
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_are_converted_exactly_or_rejected() {
        for (text, seconds, millis) in [
            ("30s", Some(30), Some(30_000)),
            ("30", Some(30), Some(30)),
            (" 5 Minutes ", Some(300), Some(300_000)),
            ("1h30m", Some(5_400), Some(5_400_000)),
            ("0.5d", Some(43_200), Some(43_200_000)),
            ("1.5s", None, Some(1_500)),
            ("2000ms", Some(2), Some(2_000)),
            ("0.5ms", None, None),
        ] {
            assert_eq!(TimeUnit::Seconds.count(text), seconds, "{text}");
            assert_eq!(TimeUnit::Milliseconds.count(text), millis, "{text}");
        }
        let huge = format!("{}d", u64::MAX);
        for text in [
            "", "s", "-1s", "1m30", "1,5s", "1.2.3s", "1y", "00:30", &huge,
        ] {
            assert_eq!(TimeUnit::Seconds.count(text), None, "{text}");
        }
    }
}
