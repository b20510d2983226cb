//! Tests a request against the conditions of one route.
//!
//! The conditions are a caller, methods, and up to four regular expressions: for the Request-URI,
//! To, From and one header field. Patterns, URIs and captures are kept in arrays with that order,
//! so that one index refers to all three.

use callring_app::{Message, Method};
use callring_sip::header::HeaderName;
use callring_sip::uri::escaped_byte;
use callring_sip::{Field, Uri};
use regex_lite::{Captures, Regex};

use crate::common::header_uri;
use crate::routing::template::USER_UNRESERVED;

/// The names of a route's patterns, in the order of `Matches::patterns`.
pub(super) const PATTERN_NAMES: [&str; 4] = ["uri", "to", "from", "header"];

/// The captures of each of a route's patterns.
pub(super) type Groups<'m> = [Option<Captures<'m>>; 4];

/// The conditions of a route. `None` matches anything. Addresses are matched as URIs, without
/// display name, header parameters or unnecessary escapes.
#[derive(Clone, Debug, Default)]
pub struct Matches {
    /// The pattern for the Request-URI.
    pub uri: Option<Regex>,
    /// The pattern for the URI in To.
    pub to: Option<Regex>,
    /// The pattern for the URI in From.
    pub from: Option<Regex>,
    /// A header name and a pattern that one of its values must match.
    pub header: Option<(String, Regex)>,
    /// The peer that the request must come from.
    pub peer: Option<String>,
    /// The application that must have dialled the number.
    pub app: Option<String>,
    /// The trunks that the route leads to, whose own calls it does not match.
    pub excluded_peers: Vec<String>,
    /// The allowed methods. If empty, any method matches.
    pub methods: Vec<Method>,
}

/// The first condition of a route that a request does not meet.
#[derive(Clone, Copy, Debug)]
pub(super) enum Mismatch {
    Peer,
    ExcludedPeer,
    Application,
    Method,
    /// The pattern at this position in `Matches::patterns`.
    Pattern(usize),
}

/// A request and its normalised URIs, ready for pattern matching.
pub(super) struct MatchInput<'m> {
    pub(super) request: &'m Message,
    /// Request-URI, To, From.
    pub(super) uris: [String; 3],
    /// The calling peer.
    pub(super) peer: Option<&'m str>,
    pub(super) origin: Origin<'m>,
}

/// Where a request comes from, as far as that limits the routes that it may match.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Origin<'m> {
    /// A peer, an authenticated user or a source of an open table. No route is excluded.
    Admitted,
    /// An unknown source. It may use only the routes whose servers authenticate it.
    Unverified,
    /// The application of this name dials a number. It may use only the routes that have targets.
    Application(&'m str),
}

impl<'m> MatchInput<'m> {
    pub(super) fn new(request: &'m Message, peer: Option<&'m str>) -> Self {
        let [to, from] = ["To", "From"].map(|name| header_uri(request, name));
        let uris = [request.request_uri(), to, from].map(normalize_uri);
        Self {
            request,
            uris,
            peer,
            origin: Origin::Admitted,
        }
    }
}

/// Normalises a URI: removes unnecessary escapes and lowercases the scheme and host. Otherwise a
/// caller could bypass a barring rule by spelling a number differently (RFC 3261 19.1.4).
fn normalize_uri(text: &str) -> String {
    let Ok(uri) = Uri::parse(text) else {
        return text.to_owned();
    };

    let (scheme, rest) = text.split_once(':').unwrap_or_default();
    let scheme = scheme.to_ascii_lowercase();
    let (user, host) = match uri.user.and(rest.split_once('@')) {
        Some((user, host)) => (format!("{}@", unescaped(user)), host),
        None if uri.is_sip() => (String::new(), rest),
        None => return format!("{scheme}:{}", unescaped(rest)),
    };

    let (host_port, params) = host.split_at(host.find([';', '?']).unwrap_or(host.len()));
    format!("{scheme}:{user}{}{params}", host_port.to_ascii_lowercase())
}

/// Decodes the escapes of characters that need none in a user part.
fn unescaped(text: &str) -> String {
    let mut out = String::with_capacity(text.len());
    let mut rest = text;
    while let Some((before, escape)) = rest
        .find('%')
        .and_then(|index| rest.split_at_checked(index))
    {
        out.push_str(before);

        let byte = escaped_byte(escape.as_bytes()).map(|(byte, _)| byte);
        let plain =
            byte.filter(|byte| byte.is_ascii_alphanumeric() || USER_UNRESERVED.contains(byte));
        out.push(plain.map_or('%', char::from));
        // An escape has three bytes. If it is not decoded, only its `%` is consumed here, and its
        // digits are copied with the following text.
        let consumed = if plain.is_some() { 3 } else { 1 };
        rest = escape.get(consumed..).unwrap_or_default();
    }
    out + rest
}

impl Matches {
    /// Returns the patterns for the Request-URI, To, From and the header.
    pub(super) fn patterns(&self) -> [Option<&Regex>; 4] {
        let header = self.header.as_ref().map(|(_, pattern)| pattern);
        [
            self.uri.as_ref(),
            self.to.as_ref(),
            self.from.as_ref(),
            header,
        ]
    }

    /// Returns the captures of all patterns if the request meets every condition.
    pub(super) fn test<'m>(&self, input: &'m MatchInput<'m>) -> Result<Groups<'m>, Mismatch> {
        if self.peer.is_some() && self.peer.as_deref() != input.peer {
            return Err(Mismatch::Peer);
        }
        if self
            .excluded_peers
            .iter()
            .any(|peer| Some(peer.as_str()) == input.peer)
        {
            return Err(Mismatch::ExcludedPeer);
        }
        if self
            .app
            .as_ref()
            .is_some_and(|app| input.origin != Origin::Application(app))
        {
            return Err(Mismatch::Application);
        }
        if !self.methods.is_empty() && !self.methods.contains(input.request.method()) {
            return Err(Mismatch::Method);
        }

        let mut groups = Groups::default();
        for (index, (pattern, group)) in self.patterns().into_iter().zip(&mut groups).enumerate() {
            let Some(pattern) = pattern else { continue };
            // The fourth pattern has no URI, and applies to the header field.
            let found = match input.uris.get(index) {
                Some(uri) => pattern.captures(uri),
                None => self.header_captures(input.request),
            };
            *group = Some(found.ok_or(Mismatch::Pattern(index))?);
        }

        Ok(groups)
    }

    fn header_captures<'m>(&self, request: &'m Message) -> Option<Captures<'m>> {
        let (name, pattern) = self.header.as_ref()?;
        header_values(request, name).find_map(|value| pattern.captures(value))
    }
}

/// Returns the values of the header fields with this name, in its long or compact form.
pub(super) fn header_values<'m>(request: &'m Message, name: &str) -> impl Iterator<Item = &'m str> {
    let known = HeaderName::from_bytes(name.as_bytes());
    let is_named = move |field: &Field<'m>| match known {
        HeaderName::Other => field.name_text.eq_ignore_ascii_case(name),
        known => field.name == known,
    };
    request.fields().filter(is_named).map(|field| field.value)
}
