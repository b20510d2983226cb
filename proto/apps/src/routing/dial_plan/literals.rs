//! Finds the literal text that every match of a regular expression must contain.
//!
//! The analysis is conservative: it ignores anchors and case, and treats what it cannot enumerate
//! as arbitrary text. The route index uses it to rule routes out, never to accept one.
//!
//! For example, `^sip:(110|112)\d*@` requires two texts: one of `sip:110` and `sip:112`, and then
//! `@`. They are built bottom-up from the syntax tree. A concatenation joins adjacent texts, an
//! alternation unites them, and an unbounded repetition starts a new one.

use regex_syntax::ParserBuilder;
use regex_syntax::hir::{Class, Hir, HirKind};

/// The largest number of alternatives in one `RequiredText`.
const ALTERNATIVES_MAX: usize = 32;
/// A class with more characters, such as all digits, would rule out few routes.
const CLASS_MAX: usize = 9;

/// Alternative strings in lower case, one of which occurs in every match.
pub(super) type RequiredText = Vec<String>;

/// Parses a pattern. That fails for a few valid ones, such as a class with a non-ASCII character.
pub(super) fn parse(pattern: &str) -> Option<Hir> {
    // Like the engine, the parser knows classes and case only in ASCII.
    let mut parser = ParserBuilder::new().unicode(false).utf8(false).build();
    parser.parse(pattern).ok()
}

/// Returns the texts that a valid pattern requires. Those with an empty alternative require
/// nothing, and are left out.
pub(super) fn required_texts(pattern: &str) -> Vec<RequiredText> {
    let Some(TextSequence(mut texts)) = parse(pattern).map(|hir| TextSequence::of(&hir)) else {
        return Vec::new();
    };
    texts.retain(|text| !text.iter().any(String::is_empty));
    texts
}

/// The texts that a subexpression requires, in order, with arbitrary text between them. A match
/// starts with the first and ends with the last. If there is only one, it lists all matches.
struct TextSequence(Vec<RequiredText>);

impl TextSequence {
    fn empty() -> Self {
        Self(vec![vec![String::new()]])
    }

    fn arbitrary() -> Self {
        Self::empty().then_arbitrary()
    }

    /// Analyses a subexpression. The recursion is bounded, because the parser limits the nesting.
    fn of(hir: &Hir) -> Self {
        match hir.kind() {
            HirKind::Empty | HirKind::Look(_) => Self::empty(),
            HirKind::Literal(literal) => Self::literal(&literal.0),
            HirKind::Class(Class::Bytes(class)) => {
                let bytes = class.iter().flat_map(|range| range.start()..=range.end());
                match Vec::from_iter(bytes) {
                    bytes if bytes.len() > CLASS_MAX => Self::arbitrary(),
                    bytes => Self::any_of(bytes.chunks(1).map(Self::literal)),
                }
            }
            HirKind::Class(Class::Unicode(class)) => {
                let letters = class.iter().flat_map(|range| range.start()..=range.end());
                match String::from_iter(letters.take(CLASS_MAX + 1)) {
                    text if text.len() > CLASS_MAX || !text.is_ascii() => Self::arbitrary(),
                    text => Self::any_of(text.as_bytes().chunks(1).map(Self::literal)),
                }
            }
            HirKind::Repetition(repetition) => match (repetition.min, repetition.max) {
                (0, Some(1)) => Self::of(&repetition.sub).or(&Self::empty()),
                (0, _) => Self::arbitrary(),
                _ => Self::of(&repetition.sub).then_arbitrary(),
            },
            HirKind::Capture(group) => Self::of(&group.sub),
            HirKind::Concat(parts) => parts.iter().map(Self::of).fold(Self::empty(), Self::then),
            HirKind::Alternation(parts) => Self::any_of(parts.iter().map(Self::of)),
        }
    }

    fn literal(bytes: &[u8]) -> Self {
        match str::from_utf8(bytes) {
            Ok(text) if text.is_ascii() => Self(vec![vec![text.to_ascii_lowercase()]]),
            _ => Self::arbitrary(),
        }
    }

    fn any_of(alternatives: impl Iterator<Item = Self>) -> Self {
        let union = alternatives.reduce(|union, next| union.or(&next));
        union.unwrap_or_else(Self::arbitrary)
    }

    /// Appends arbitrary text.
    fn then_arbitrary(mut self) -> Self {
        self.0.push(vec![String::new()]);
        self
    }

    /// Appends the texts of the next subexpression. The two adjacent ones are joined unless that
    /// would give too many alternatives.
    fn then(mut self, next: Self) -> Self {
        let mut next = next.0.into_iter().peekable();
        if let Some(last) = self.0.last_mut()
            && let Some(first) = next.next_if(|first| last.len() * first.len() <= ALTERNATIVES_MAX)
        {
            if let [only] = first.as_slice() {
                last.iter_mut().for_each(|head| head.push_str(only));
            } else {
                let joined = |head| first.iter().map(move |tail| format!("{head}{tail}"));
                *last = last.iter().flat_map(joined).collect();
            }
        }

        self.0.extend(next);
        self
    }

    /// Returns the texts of an alternation. Only the first and the last of each side are kept.
    fn or(self, other: &Self) -> Self {
        let union = |texts: [Option<&RequiredText>; 2]| -> Option<RequiredText> {
            let mut all = RequiredText::new();
            for text in texts.into_iter().flatten().flatten() {
                if !all.contains(text) {
                    all.push(text.clone());
                }
            }
            (all.len() <= ALTERNATIVES_MAX).then_some(all)
        };

        let first = union([self.0.first(), other.0.first()]);
        match first.zip(union([self.0.last(), other.0.last()])) {
            Some((first, _)) if self.0.len() == 1 && other.0.len() == 1 => Self(vec![first]),
            Some((first, last)) => Self(vec![first, last]),
            None => Self::arbitrary(),
        }
    }
}

#[cfg(test)]
mod tests {
    use rand::{RngExt as _, SeedableRng as _};
    use regex_lite::Regex;

    use super::*;

    #[test]
    fn number_patterns_yield_their_digits() {
        for (pattern, expected) in [
            (r"^sip:\+4930123@", "sip:+4930123@"),
            (r"^sip:\+?4930(2\d\d)@", "sip:+49302|sip:49302 @"),
            (r"^sip:(?:\+|00)49(?<n>\d+)", "sip:+49|sip:0049"),
            (r"^sip:(110|112)@", "sip:110@|sip:112@"),
            (r"^sip:49[1-3].*;User", "sip:491|sip:492|sip:493 ;user"),
            (r"(?i)^sip:.*555$", "sip: 555"),
            (r"^sip:(12\d+|13\d+)@", "sip:12|sip:13 @"),
            (r"^sip:1|.*", ""),
            (r"(?x) 1 2", "12"),
            (r"\x41", "a"),
        ] {
            let runs: Vec<_> = required_texts(pattern)
                .iter()
                .map(|run| run.join("|"))
                .collect();
            assert_eq!(runs.join(" "), expected, "{pattern}");
        }
    }

    #[test]
    fn every_match_of_a_random_pattern_contains_its_runs() {
        let pieces = r"1 2 1 2 a A \+ . \d \b ^ $ ( ( (?: (?<n> (?i) (?i: ) ) ) | | ? * + {2} {0,1}
                       [12] [^1] [1-2] [1-] [+-2] []1] [\]1] [a|(] [[:digit:]] \x31 \< ] } -";
        let pieces: Vec<&str> = pieces.split_whitespace().collect();
        let letters = ["1", "2", "1", "2", "a", "A", "+", "-", "]"];
        let mut random = rand::rngs::Xoshiro256PlusPlus::seed_from_u64(1);
        let mut draw = |from: &[&str], most: usize| -> String {
            let length = random.random_range(1..=most);
            (0..length)
                .map(|_| from[random.random_range(0..from.len())])
                .collect()
        };
        let mut checked = 0;
        for _ in 0..20_000 {
            let Ok(pattern) = Regex::new(&draw(&pieces, 8)) else {
                continue;
            };
            let runs = required_texts(pattern.as_str());
            for _ in 0..runs.len().min(1) * 30 {
                let text = draw(&letters, 6);
                let Some(found) = pattern.find(&text) else {
                    continue;
                };
                let found = found.as_str().to_ascii_lowercase();
                let occurs = |run: &RequiredText| run.iter().any(|text| found.contains(text));
                assert!(runs.iter().all(occurs), "{pattern} {text} {runs:?}");
                checked += 1;
            }
        }
        assert!(checked > 5_000, "{checked}");
    }
}
