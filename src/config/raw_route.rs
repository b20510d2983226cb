//! Reads a `[[route]]` table, without validating it.

use callring_runtime::config_reader::{Place, Problem, Section, Sourced};

/// A `[[route]]` as written.
#[derive(Clone, Debug)]
pub(super) struct RawRoute {
    pub(super) place: Place,
    pub(super) name: Option<Sourced<String>>,
    pub(super) matches: RawMatch,
    pub(super) to: Vec<Sourced<String>>,
    pub(super) from: Option<Sourced<String>>,
    pub(super) to_header: Option<Sourced<String>>,
    pub(super) balance: Option<Sourced<String>>,
    pub(super) on_lost: Option<Sourced<String>>,
    pub(super) hold: Option<Sourced<String>>,
    pub(super) weights: Vec<Sourced<u64>>,
    pub(super) headers: RawHeaders,
    pub(super) ring_timeout_s: Option<Sourced<u64>>,
    pub(super) url: Option<Sourced<String>>,
    pub(super) url_timeout_ms: Option<Sourced<u64>>,
    pub(super) app: Option<Sourced<String>>,
    pub(super) media: Option<Sourced<String>>,
    pub(super) when: Option<Sourced<String>>,
    pub(super) redirects: Option<Sourced<String>>,
    pub(super) label: Option<Sourced<String>>,
    pub(super) affinity: Option<Sourced<String>>,
    pub(super) options: RawRouteOptions,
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
        self.app.is_some() || self.url.is_some() || !self.to.is_empty()
    }
}

pub(super) fn read_route(mut route: Section<'_, '_>) -> RawRoute {
    let raw = RawRoute {
        label: route.string("label"),
        affinity: route.string("affinity"),
        matches: route.table("match").map(RawMatch::read).unwrap_or_default(),
        place: route.place(),
        name: route.string("name"),
        to: route.strings("to"),
        from: route.string("from"),
        to_header: route.string("to_header"),
        balance: route.string("balance"),
        on_lost: route.string("on_lost"),
        hold: route.string("hold"),
        weights: route.numbers("weights"),
        headers: route
            .table("headers")
            .map(RawHeaders::read)
            .unwrap_or_default(),
        ring_timeout_s: route.number("ring_timeout_s"),
        url: route.string("url"),
        url_timeout_ms: route.number("url_timeout_ms"),
        app: route.string("app"),
        media: route.string("media"),
        when: route.string("when"),
        redirects: route.string("redirects"),
        options: read_options(&mut route),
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

/// The keys for failover, transfers and the phones of a PBX, as written.
#[derive(Clone, Debug)]
pub(super) struct RawRouteOptions {
    pub(super) emergency: Option<Sourced<bool>>,
    pub(super) retry_on: Option<Vec<Sourced<String>>>,
    pub(super) retry_after_ringing: Option<Sourced<bool>>,
    pub(super) progress_timeout_s: Option<Sourced<u64>>,
    pub(super) transfers: Option<Sourced<String>>,
    pub(super) auth: Option<Sourced<String>>,
    pub(super) permit: Vec<Sourced<String>>,
    pub(super) hash_on: Option<Sourced<String>>,
}

fn read_options(route: &mut Section<'_, '_>) -> RawRouteOptions {
    RawRouteOptions {
        emergency: route.boolean("emergency"),
        retry_on: route.numbers_or_strings("retry_on"),
        retry_after_ringing: route.boolean("retry_after_ringing"),
        progress_timeout_s: route.number("progress_timeout_s"),
        transfers: route.string("transfers"),
        auth: route.string("auth"),
        permit: route.strings("permit"),
        hash_on: route.string("hash_on"),
    }
}
