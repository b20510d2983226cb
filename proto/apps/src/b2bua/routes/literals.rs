//! Finds the literal text that every match of a regular expression must contain.
//!
//! The analysis is conservative: it ignores anchors and case, and treats what it cannot enumerate
//! as arbitrary text. The route index uses it to rule routes out, never to accept one.

use std::iter::Peekable;
use std::str::Chars;

/// The largest number of alternatives in one `Run`.
const ALTERNATIVES_MAX: usize = 32;

/// Alternative strings in lower case, one of which occurs in every match.
pub(super) type Run = Vec<String>;

/// Returns the runs of a valid pattern, none of which has an empty alternative.
pub(super) fn required_runs(pattern: &str) -> Vec<Run> {
    let pattern = pattern.strip_prefix("(?i)").unwrap_or(pattern);
    let Some(Runs(mut runs)) = Parser(pattern.chars().peekable()).alternation() else {
        return Vec::new();
    };
    runs.retain(|run| !run.iter().any(String::is_empty));
    runs
}

/// The runs of a subexpression, in order. A match starts with the first and ends with the last. If
/// there is only one, it lists all matches.
struct Runs(Vec<Run>);

impl Runs {
    fn empty() -> Self {
        Self(vec![vec![String::new()]])
    }

    fn arbitrary() -> Self {
        Self::empty().then_arbitrary()
    }

    fn one_of(letters: &[char]) -> Self {
        let lower = |letter: &char| letter.to_ascii_lowercase().to_string();
        Self(vec![letters.iter().map(lower).collect()])
    }

    fn then_arbitrary(mut self) -> Self {
        self.0.push(vec![String::new()]);
        self
    }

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

    fn or(self, other: &Self) -> Self {
        let union = |runs: [Option<&Run>; 2]| -> Option<Run> {
            let mut all = Run::new();
            for text in runs.into_iter().flatten().flatten() {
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

/// A recursive descent parser. Its methods return `None` for syntax that they do not know. The
/// regular expression engine has already limited the depth of nesting.
struct Parser<'p>(Peekable<Chars<'p>>);

impl Parser<'_> {
    fn take(&mut self, letter: char) -> bool {
        self.0.next_if_eq(&letter).is_some()
    }

    fn skip_past(&mut self, end: char) -> Option<()> {
        self.0.find(|letter| *letter == end).map(drop)
    }

    fn alternation(&mut self) -> Option<Runs> {
        let mut runs = self.sequence()?;
        while self.take('|') {
            runs = runs.or(&self.sequence()?);
        }
        Some(runs)
    }

    fn sequence(&mut self) -> Option<Runs> {
        let mut runs = Runs::empty();
        while let Some(letter) = self.0.next_if(|letter| !"|)".contains(*letter)) {
            let mut atom = self.atom(letter)?;
            // The `?` of a lazy quantifier is read as "optional", which only admits more text.
            while let Some(quantifier) = self.0.next_if(|letter| "?*+{".contains(*letter)) {
                atom = match quantifier {
                    '?' => atom.or(&Runs::empty()),
                    '+' => atom.then_arbitrary(),
                    '*' => Runs::arbitrary(),
                    _ => self.skip_past('}').map(|()| Runs::arbitrary())?,
                };
            }
            runs = runs.then(atom);
        }
        Some(runs)
    }

    fn atom(&mut self, letter: char) -> Option<Runs> {
        Some(match letter {
            '^' | '$' => Runs::empty(),
            '.' => Runs::arbitrary(),
            '(' => self.group()?,
            '[' => self.class()?,
            '\\' => match self.0.next()? {
                letter if "dDwWsSbBAz<>".contains(letter) => Runs::arbitrary(),
                letter if letter.is_ascii_punctuation() => Runs::one_of(&[letter]),
                _ => return None,
            },
            letter => Runs::one_of(&[letter]),
        })
    }

    fn group(&mut self) -> Option<Runs> {
        if self.take('?') {
            match self.0.next()? {
                ':' => {}
                'P' | '<' => self.skip_past('>')?,
                _ => return None, // Flags change the meaning of what follows.
            }
        }
        let runs = self.alternation()?;
        self.take(')').then_some(runs)
    }

    /// Enumerates a class of digits and other characters of telephone numbers.
    fn class(&mut self) -> Option<Runs> {
        let mut is_listed = !self.take('^');
        let mut letters = Vec::new();
        if self.0.peek() == Some(&']') {
            return None;
        }
        loop {
            match self.0.next()? {
                ']' if is_listed && letters.len() <= 10 => return Some(Runs::one_of(&letters)),
                ']' => return Some(Runs::arbitrary()),
                '[' => return None,
                '\\' => self.0.next().map(|_| is_listed = false)?,
                first @ '0'..='9' if self.take('-') => match self.0.next_if(char::is_ascii_digit) {
                    Some(last) => letters.extend(first..=last),
                    None => is_listed = false,
                },
                letter @ ('0'..='9' | '+' | '*' | '#') => letters.push(letter),
                _ => is_listed = false,
            }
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
            (r"(?x) 1 2", ""),
            (r"\x41", ""),
        ] {
            let runs: Vec<_> = required_runs(pattern)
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
            let runs = required_runs(pattern.as_str());
            for _ in 0..runs.len().min(1) * 30 {
                let text = draw(&letters, 6);
                let Some(found) = pattern.find(&text) else {
                    continue;
                };
                let found = found.as_str().to_ascii_lowercase();
                let occurs = |run: &Run| run.iter().any(|one| found.contains(one));
                assert!(runs.iter().all(occurs), "{pattern} {text} {runs:?}");
                checked += 1;
            }
        }
        assert!(checked > 5_000, "{checked}");
    }
}
