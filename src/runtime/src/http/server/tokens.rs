//! Bearer tokens and their rights, for the admin interface, which operators use, and for the API,
//! which remote applications use. A token is never printed, logged or quoted in an error.

use std::fmt;

use subtle::ConstantTimeEq as _;

/// Shorter tokens can be guessed; 16 characters of base64 are 96 bits.
pub const TOKEN_CHARS_MIN: usize = 16;
/// The maximum number of tokens in a file. More clients than this need something other than a file.
const TOKENS_MAX: usize = 64;
/// The name given to an unnamed token.
const DEFAULT_NAME: &str = "admin";
/// The name of the token that the node generates.
const GENERATED_NAME: &str = "read";

/// The accepted tokens. The default has none, and stands for a listener without a token file.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct Tokens {
    list: Vec<Token>,
    /// Whether they come from the operator's token file, which may be empty.
    is_configured: bool,
}

/// A bearer token and its rights.
#[derive(Clone, PartialEq, Eq)]
pub struct Token {
    /// The client's name, for the log.
    pub name: String,
    secret: String,
    /// Whether the token may only read from the admin interface, as suits Prometheus. The API
    /// ignores this flag, and checks `app` and `rights` instead.
    pub read_only: bool,
    /// The application that an API token and its `rights` apply to. It is empty for a token of the
    /// admin interface.
    pub app: String,
    /// What an API token may do. It is empty for a token of the admin interface.
    pub rights: Vec<Right>,
}

/// A permission of an API token.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Right {
    /// May receive the application's events and respond to them.
    Work,
    /// May originate calls.
    Call,
    /// May send signals to calls.
    Signal,
    /// May read the state of calls.
    Read,
}

impl Right {
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Work => "work",
            Self::Call => "call",
            Self::Signal => "signal",
            Self::Read => "read",
        }
    }

    fn parse(word: &str) -> Option<Self> {
        let all = [Self::Work, Self::Call, Self::Signal, Self::Read];
        all.into_iter().find(|right| right.as_str() == word)
    }
}

impl Token {
    /// Creates a token with all rights of the admin interface.
    fn new(name: &str, secret: &str) -> Self {
        Self {
            name: name.to_owned(),
            secret: secret.to_owned(),
            read_only: false,
            app: String::new(),
            rights: Vec::new(),
        }
    }
}

impl Tokens {
    /// Parses the admin interface's token file. Each line is `TOKEN`, `NAME TOKEN` or
    /// `NAME TOKEN read`. Empty lines and lines that begin with `#` are ignored.
    ///
    /// # Errors
    /// If a line is invalid. The message gives its number, but not its content.
    pub fn parse(text: &str) -> Result<Self, String> {
        let shape = "`[NAME] TOKEN` or `NAME TOKEN read`";
        Self::parse_lines(text, shape, |words| match words {
            [secret] => Some(Token::new(DEFAULT_NAME, secret)),
            [name, secret] => Some(Token::new(name, secret)),
            [name, secret, "read"] => Some(Token {
                read_only: true,
                ..Token::new(name, secret)
            }),
            _ => None,
        })
    }

    /// Parses the file of the read-only token that the node has generated.
    pub fn parse_generated(text: &str) -> Result<Self, String> {
        let tokens = Self::parse_lines(text, "`TOKEN`", |words| match words {
            [secret] => Some(Token {
                read_only: true,
                ..Token::new(GENERATED_NAME, secret)
            }),
            _ => None,
        })?;
        Ok(Self {
            is_configured: false,
            ..tokens
        })
    }

    /// Parses an API token file, whose lines are `NAME TOKEN APP RIGHTS`.
    pub fn parse_api(text: &str) -> Result<Self, String> {
        let shape = "`NAME TOKEN APP RIGHTS`, where RIGHTS is a subset of work,call,signal,read";
        Self::parse_lines(text, shape, |words| {
            let [name, secret, app, rights] = *words else {
                return None;
            };
            Some(Token {
                app: app.to_owned(),
                rights: rights.split(',').map(Right::parse).collect::<Option<_>>()?,
                // Only the admin interface checks this flag. It does not restrict `rights`.
                read_only: true,
                ..Token::new(name, secret)
            })
        })
    }

    /// Parses each line with `read`. `shape` describes a valid line, for error messages.
    fn parse_lines(
        text: &str,
        shape: &str,
        read: fn(&[&str]) -> Option<Token>,
    ) -> Result<Self, String> {
        let lines = (1..).zip(text.lines().map(str::trim));
        let mut tokens: Vec<Token> = Vec::new();
        for (number, line) in lines.filter(|(_, line)| !line.is_empty() && !line.starts_with('#')) {
            let words: Vec<&str> = line.split_ascii_whitespace().collect();
            let token = read(&words).ok_or_else(|| format!("line {number}: expected {shape}"))?;
            let Token { name, secret, .. } = &token;
            if secret.len() < TOKEN_CHARS_MIN || !is_printable(secret) || !is_printable(name) {
                return Err(format!(
                    "line {number}: a token needs at least {TOKEN_CHARS_MIN} printable ASCII \
                     characters; generate one with `openssl rand -base64 32`"
                ));
            }
            tokens.push(token);
        }

        if tokens.len() > TOKENS_MAX {
            return Err(format!("contains more than {TOKENS_MAX} tokens"));
        }
        Ok(Self {
            list: tokens,
            is_configured: true,
        })
    }

    /// Whether the listener has a token file, even an empty one.
    #[must_use]
    pub const fn is_configured(&self) -> bool {
        self.is_configured
    }

    /// Returns the first token's secret, for a client that reads the same file.
    #[must_use]
    pub fn first(&self) -> Option<&str> {
        self.list.first().map(|token| token.secret.as_str())
    }

    /// Whether a token from before a reload still has `right`.
    pub fn still_grants(&self, token: &Token, right: Right) -> bool {
        self.find(token.secret.as_bytes())
            .is_some_and(|current| current.app == token.app && current.rights.contains(&right))
    }

    /// Looks a token up in constant time, which reveals at most the token's length.
    pub fn find(&self, presented: &[u8]) -> Option<&Token> {
        // Every token is compared, even after a match.
        self.list.iter().fold(None, |found, token| {
            let same = bool::from(token.secret.as_bytes().ct_eq(presented));
            if same { Some(token) } else { found }
        })
    }
}

impl fmt::Debug for Tokens {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let names = self.list.iter().map(|token| token.name.as_str());
        f.debug_list().entries(names).finish()
    }
}

fn is_printable(word: &str) -> bool {
    word.bytes().all(|byte| byte.is_ascii_graphic())
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECRET: &str = "0123456789abcdef0123";

    #[test]
    fn every_line_format_is_parsed() {
        let text = format!("# who\n\n{SECRET}\nann {SECRET}a\r\nprometheus {SECRET}b read\n");
        let tokens = Tokens::parse(&text).unwrap();
        assert_eq!(tokens.first(), Some(SECRET));
        let holder = |end: &str| {
            let presented = format!("{SECRET}{end}");
            let holder = tokens.find(presented.as_bytes());
            holder.map(|token| (token.name.as_str(), token.read_only))
        };
        assert_eq!(holder(""), Some(("admin", false)));
        assert_eq!(holder("a"), Some(("ann", false)));
        assert_eq!(holder("b"), Some(("prometheus", true)));
        assert_eq!(holder("c"), None);
        assert!(tokens.find(b"").is_none());
    }

    /// Neither an error message nor `Debug` output shows a token.
    #[test]
    fn tokens_stay_secret() {
        for bad in [
            "0123456789abcde",
            &format!("a {SECRET} write"),
            &format!("a {SECRET}\u{e4}"),
            &format!("a {SECRET} read more"),
        ] {
            let reason = Tokens::parse(bad).unwrap_err();
            assert!(!reason.contains("0123456789"), "{reason}");
        }
        let tokens = Tokens::parse(&format!("ann {SECRET}")).unwrap();
        assert_eq!(format!("{tokens:?}"), "[\"ann\"]");
    }
}
