//! The placeholders in a route's templates: capture groups of its patterns, and variables.
//!
//! The configuration check and the expansion resolve a name with the same function.

use callring_app::Source;
use callring_sip::{Scheme, Uri};

use super::matching::{Groups, MatchInput, Matches, PATTERN_NAMES};
use crate::routing::template;
use crate::routing::template::{AddressTemplate, Value};

/// What a placeholder refers to.
#[derive(Clone, Copy, Debug)]
enum Placeholder {
    /// A capture group of the pattern at this position in `Matches::patterns`.
    Group { pattern: usize, number: usize },
    /// The user part of the URI at this position in `MatchInput::uris`.
    UserPart(usize),
    /// The display name in From.
    DisplayName,
    /// The name of the authenticated user.
    User,
    /// The caller's IP address.
    Source,
}

/// The variables. A named group takes precedence over a variable of the same name.
const VARIABLES: [(&str, Placeholder); 6] = [
    ("uri.user", Placeholder::UserPart(0)),
    ("to.user", Placeholder::UserPart(1)),
    ("from.user", Placeholder::UserPart(2)),
    ("from.name", Placeholder::DisplayName),
    ("user", Placeholder::User),
    ("source", Placeholder::Source),
];

impl Matches {
    fn resolve(&self, name: &str) -> Option<Placeholder> {
        self.group(name).or_else(|| {
            let (_, placeholder) = VARIABLES.iter().find(|(variable, _)| *variable == name)?;
            Some(*placeholder)
        })
    }

    /// Resolves `1` in the first pattern, `from.1` in the named pattern, and a group's name in the
    /// first pattern that has it.
    fn group(&self, name: &str) -> Option<Placeholder> {
        let (pattern_name, name) = match name.split_once('.') {
            Some((pattern_name, group)) => (Some(pattern_name), group),
            None => (None, name),
        };
        // The route's patterns with their positions, or only the one that the placeholder names.
        let mut candidates = PATTERN_NAMES
            .into_iter()
            .zip(self.patterns())
            .enumerate()
            .filter(|(_, (key, _))| pattern_name.is_none_or(|wanted| wanted == *key))
            .filter_map(|(index, (_, pattern))| Some((index, pattern?)));

        if let Ok(number) = name.parse() {
            let (index, pattern) = candidates.next()?;
            let exists = number < pattern.captures_len();
            return exists.then_some(Placeholder::Group {
                pattern: index,
                number,
            });
        }

        candidates.find_map(|(index, pattern)| {
            let number = pattern
                .capture_names()
                .position(|group| group == Some(name))?;
            Some(Placeholder::Group {
                pattern: index,
                number,
            })
        })
    }

    /// Returns whether the route has any regular expression.
    #[must_use]
    pub fn has_pattern(&self) -> bool {
        self.patterns().iter().any(Option::is_some)
    }

    /// Returns whether the caller can influence a template other than by authenticating.
    pub(super) fn uses_caller_text(&self, template: &str) -> bool {
        let is_verified = |name| matches!(self.resolve(name), Some(Placeholder::User));
        !template::placeholders(template).all(is_verified)
    }

    /// Checks that every placeholder in a template is a group of these patterns or a variable.
    ///
    /// # Errors
    /// A description of the first mistake, with its remedy.
    pub fn check_template(&self, template: &str) -> Result<(), String> {
        let unknown = template::placeholders(template).find(|name| self.resolve(name).is_none());
        if let Some(name) = unknown {
            return Err(self.describe_unknown(name));
        }

        // Detect the group syntax of other tools, which would otherwise be sent as literal text.
        let plain = template.replace("$$", "").replace("\\\\", "");
        let escaped = plain
            .split('\\')
            .skip(1)
            .filter_map(|rest| rest.chars().next())
            .find(|c| "$0123456789".contains(*c));
        match escaped {
            Some('$') => Err("a backslash does not escape `$`; write $$ for a dollar sign".into()),
            Some(digit) => Err(format!("`\\{digit}` is not a group; write ${digit}")),
            None if template::with_sample_values(&plain).contains("${") => {
                Err("`${` needs a name and a closing `}`, e.g. ${1}".into())
            }
            None if plain.contains("$(") => {
                Err("`$(` is not a group; write $1 or ${1}, or $$ for a dollar sign".into())
            }
            None => Ok(()),
        }
    }

    /// Like `check_template`, for a template of From or To.
    ///
    /// # Errors
    /// As `check_template`, or if the template does not yield an address.
    pub fn check_address(&self, template: &str) -> Result<(), String> {
        self.check_template(template)?;

        let sample = AddressTemplate::parse(template);
        let sample = sample.and_then(|sample| sample.expand(&|_| Value::Captured("1")));
        sample.map(drop).map_err(|reason| {
            format!("not a valid address: {reason}; e.g. '\"Front desk\" <sip:$1@example.com>'")
        })
    }

    /// Explains why `name` is not a placeholder, and how to correct it.
    fn describe_unknown(&self, name: &str) -> String {
        let shown = name.escape_debug();
        let digits = name.bytes().take_while(u8::is_ascii_digit).count();
        let (number, rest) = name.split_at(digits);
        let mut patterns = PATTERN_NAMES.into_iter().zip(self.patterns());
        let capture = "capture the number with match = { uri = '^sip:([^@]+)@' } and write $1";

        if let Some((pattern_name, _)) = name.split_once('.')
            && let Some((_, pattern)) = patterns.clone().find(|(key, _)| *key == pattern_name)
        {
            return match pattern {
                Some(_) => {
                    format!("${{{shown}}}: the pattern `match.{pattern_name}` has no such group")
                }
                None => format!(
                    "${{{shown}}} needs a group, but `match` has no pattern `{pattern_name}`"
                ),
            };
        }

        if number.is_empty() {
            let known = VARIABLES.map(|(name, _)| format!("${{{name}}}")).join(", ");
            return format!("${{{shown}}} is not a group or a variable; {capture}, or use {known}");
        }
        if !rest.is_empty() {
            return format!(
                "${shown} is not a group; write ${{{number}}}{} if text follows group {number}",
                rest.escape_debug()
            );
        }

        // A bare number refers to the first pattern. Group 0 is the whole match, and is not
        // counted.
        match patterns.find_map(|(key, pattern)| Some((key, pattern?.captures_len() - 1))) {
            None => format!("${shown} needs a group, but `match` has no pattern; {capture}"),
            Some((key, count)) => format!(
                "${shown} needs group {shown} of `match.{key}`, which has {count}; a group is \
                 written in parentheses, and one of another pattern as in ${{from.1}}"
            ),
        }
    }
}

/// The values of the placeholders for one request and the route that it matches.
pub(super) struct Variables<'m> {
    pub(super) matches: &'m Matches,
    pub(super) groups: Groups<'m>,
    pub(super) input: &'m MatchInput<'m>,
    pub(super) source: Source<'m>,
}

impl<'m> Variables<'m> {
    pub(super) fn get(&self, name: &str) -> Value<'m> {
        match self.matches.resolve(name) {
            // An unknown name is an empty group if the route has patterns, and otherwise plain
            // text.
            None if self.matches.has_pattern() => Value::Captured(""),
            None => Value::Literal,
            Some(Placeholder::Group { pattern, number }) => {
                let group = self
                    .groups
                    .get(pattern)
                    .and_then(|captures| captures.as_ref()?.get(number));
                Value::Captured(group.map_or("", |group| group.as_str()))
            }
            Some(Placeholder::UserPart(index)) => {
                let user = self.input.uris.get(index).and_then(|uri| user_part(uri));
                Value::Decoded(user.unwrap_or_default())
            }
            Some(Placeholder::DisplayName) => Value::Decoded(self.display_name()),
            Some(Placeholder::User) => match self.source.user {
                Some(user) => {
                    let name = user.rsplit_once('@').map_or(user, |(name, _)| name);
                    Value::Decoded(name.to_owned())
                }
                None => Value::Missing("the caller has not authenticated as a user"),
            },
            Some(Placeholder::Source) => Value::Address(self.source.address.to_canonical()),
        }
    }

    /// Returns the display name in From, without quotes and escapes.
    fn display_name(&self) -> String {
        let request = self.input.request;
        let name = request.from().ok().and_then(|from| from.display);
        let name = name.unwrap_or_default();

        // A backslash in a name without quotes is not an escape.
        let is_quoted = request
            .header_named("From")
            .is_some_and(|from| from.starts_with('"'));
        if !is_quoted {
            return name.to_owned();
        }

        let mut letters = name.chars();
        let unescaped = std::iter::from_fn(|| match letters.next()? {
            '\\' => letters.next(),
            letter => Some(letter),
        });
        unescaped.collect()
    }
}

/// Returns the user of a SIP URI, or the number of a `tel:` URI.
fn user_part(uri: &str) -> Option<String> {
    let uri = Uri::parse(uri).ok()?;
    match uri.scheme {
        Scheme::Tel => Some(uri.opaque().to_owned()),
        _ => uri.user_text(),
    }
}
