//! Reads a `[[route]]` table, without validating it.

use crate::config_reader::{Place, Problem, Section, Sourced};

/// The keys of a route's `headers`.
const HEADERS: [&str; 3] = ["pass", "drop", "add"];
/// A `[[route]]` as written.
#[derive(Clone, Debug)]
pub(super) struct RawRoute {
    pub(super) place: Place,
    pub(super) name: Option<Sourced<String>>,
    /// `uri`, `to`, `from`.
    pub(super) patterns: [Option<Sourced<String>>; 3],
    pub(super) header: Option<Sourced<String>>,
    pub(super) methods: Vec<Sourced<String>>,
    pub(super) peer: Option<Sourced<String>>,
    pub(super) to: Vec<Sourced<String>>,
    /// `balance`, `on_lost`, `hold`.
    pub(super) farm: [Option<Sourced<String>>; 3],
    /// `from`, `to_header`.
    pub(super) addresses: [Option<Sourced<String>>; 2],
    pub(super) weights: Vec<Sourced<u64>>,
    /// `pass`, `drop`, `add`.
    pub(super) headers: [Vec<Sourced<String>>; 3],
    pub(super) ring_timeout_s: Option<Sourced<u64>>,
    pub(super) url: Option<Sourced<String>>,
    pub(super) url_timeout_ms: Option<Sourced<u64>>,
    pub(super) app: Option<Sourced<String>>,
    pub(super) media: Option<Sourced<String>>,
    pub(super) when: Option<Sourced<String>>,
    pub(super) redirects: Option<Sourced<String>>,
    /// `label`, `affinity`.
    pub(super) placement: [Option<Sourced<String>>; 2],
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

    pub(super) fn name(&self) -> Option<String> {
        self.name.as_ref().map(|name| name.value.clone())
    }
}

pub(super) fn read_route(mut route: Section<'_, '_>) -> RawRoute {
    let placement = ["label", "affinity"].map(|key| route.string(key));
    let matches = ["uri", "to", "from", "header", "method", "peer"];
    let [uri, to, from, header, methods, peer] =
        route.nested("match", matches, |table, key| match key {
            "method" => table.one_or_more(key),
            _ => Vec::from_iter(table.string(key)),
        });
    let [uri, to, from, header, peer] = [uri, to, from, header, peer].map(|mut one| one.pop());
    let draft = RawRoute {
        place: route.place(),
        name: route.string("name"),
        placement,
        patterns: [uri, to, from],
        header,
        methods,
        peer,
        to: route.strings("to"),
        addresses: ["from", "to_header"].map(|key| route.string(key)),
        farm: ["balance", "on_lost", "hold"].map(|key| route.string(key)),
        weights: route.numbers("weights"),
        headers: route.nested("headers", HEADERS, Section::strings),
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
    draft
}

/// The keys for failover, transfers and the phones of a PBX, as written.
#[derive(Clone, Debug)]
pub(super) struct RawRouteOptions {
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
        retry_on: route.numbers_or_strings("retry_on"),
        retry_after_ringing: route.boolean("retry_after_ringing"),
        progress_timeout_s: route.number("progress_timeout_s"),
        transfers: route.string("transfers"),
        auth: route.string("auth"),
        permit: route.strings("permit"),
        hash_on: route.string("hash_on"),
    }
}
