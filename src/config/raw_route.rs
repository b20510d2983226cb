//! Reads a `[[route]]` table, without validating it.

use callring_runtime::config_reader::keys::GivenValues;
use callring_runtime::config_reader::{Place, Problem, Section, Sourced};

use super::keys::route::{APP, HEADERS, KEYS, MATCH, RETRY_ON, TO, URL};

/// A `[[route]]` as written.
#[derive(Clone, Debug)]
pub(super) struct RawRoute {
    pub(super) place: Place,
    given: GivenValues,
    pub(super) matches: RawMatch,
    pub(super) headers: RawHeaders,
    pub(super) retry_on: Option<Vec<Sourced<String>>>,
}

impl AsRef<GivenValues> for RawRoute {
    fn as_ref(&self) -> &GivenValues {
        &self.given
    }
}

impl RawRoute {
    /// Returns a problem of the route as a whole.
    pub(super) fn problem(&self, text: &str) -> Problem {
        Problem {
            place: self.place.clone(),
            text: text.to_owned(),
        }
    }

    /// Returns whether the route states where its calls go.
    pub(super) fn has_destination(&self) -> bool {
        APP.given(self).is_some() || URL.given(self).is_some() || !TO.given(self).is_empty()
    }
}

pub(super) fn read_route(mut route: Section<'_, '_>) -> RawRoute {
    let mut given = GivenValues::default();
    given.read(KEYS, &mut route);
    let matches = route.table(MATCH.name).map(RawMatch::read);
    let headers = route.table(HEADERS.name).map(RawHeaders::read);
    let raw = RawRoute {
        place: route.place(),
        given,
        matches: matches.unwrap_or_default(),
        headers: headers.unwrap_or_default(),
        retry_on: route.numbers_or_strings(RETRY_ON.name),
    };

    route.finish();
    raw
}

/// A route's `match` as written.
#[derive(Clone, Debug, Default)]
pub(super) struct RawMatch {
    pub(super) uri: Option<Sourced<String>>,
    pub(super) to: Option<Sourced<String>>,
    pub(super) from: Option<Sourced<String>>,
    pub(super) header: Option<Sourced<String>>,
    pub(super) methods: Vec<Sourced<String>>,
    pub(super) peer: Option<Sourced<String>>,
    pub(super) app: Option<Sourced<String>>,
}

impl RawMatch {
    fn read(mut table: Section<'_, '_>) -> Self {
        let raw = Self {
            uri: table.string("uri"),
            to: table.string("to"),
            from: table.string("from"),
            header: table.string("header"),
            methods: table.strings("method"),
            peer: table.string("peer"),
            app: table.string("app"),
        };

        table.finish();
        raw
    }

    /// Returns the patterns that are applied to a URI.
    pub(super) fn uri_patterns(&self) -> impl Iterator<Item = &Sourced<String>> {
        [&self.uri, &self.to, &self.from].into_iter().flatten()
    }
}

/// A route's `headers` as written.
#[derive(Clone, Debug, Default)]
pub(super) struct RawHeaders {
    pub(super) pass: Vec<Sourced<String>>,
    pub(super) drop: Vec<Sourced<String>>,
    pub(super) add: Vec<Sourced<String>>,
}

impl RawHeaders {
    fn read(mut table: Section<'_, '_>) -> Self {
        let raw = Self {
            pass: table.strings("pass"),
            drop: table.strings("drop"),
            add: table.strings("add"),
        };

        table.finish();
        raw
    }
}
