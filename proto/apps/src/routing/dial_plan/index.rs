//! An index that narrows a routing table down to the routes that may match a request.
//!
//! Each route is filed under literal text that one of its URI patterns requires, such as the digits
//! of a number. A lookup finds all such text in the request's URIs, and yields those routes, and
//! the routes without literal text, in the order of the table.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, BinaryHeap};

use super::literals::{RequiredText, required_texts};
use super::route::Route;

/// The longest key, in bytes. It bounds the work for each byte of a URI.
const KEY_MAX: usize = 64;

/// The index of a routing table.
#[derive(Debug, Default)]
pub(super) struct RouteIndex {
    /// One trie each for the Request-URI, To and From. Its keys are the texts that routes require
    /// in that URI.
    tries: [Trie; 3],
    /// The positions of the routes that have no key.
    unindexed: Vec<usize>,
}

impl RouteIndex {
    /// Indexes the routes for which `is_included` is true.
    pub(super) fn new(routes: &[Route], is_included: fn(&Route) -> bool) -> Self {
        let mut index = Self::default();

        // Count how often each key occurs for each URI.
        let included = routes
            .iter()
            .enumerate()
            .filter(|(_, route)| is_included(route));
        let texts_by_route: BTreeMap<usize, Vec<UriText>> = included
            .map(|(position, route)| (position, required_texts_of(route)))
            .collect();
        let mut uses: BTreeMap<(usize, &[u8]), usize> = BTreeMap::new();
        for UriText { uri, alternatives } in texts_by_route.values().flatten() {
            for text in alternatives {
                *uses.entry((*uri, key(text))).or_default() += 1;
            }
        }

        for (&position, texts) in &texts_by_route {
            // File the route under the text that the fewest routes share. Among those, prefer a
            // long one, which is least likely to occur in a URI.
            let best = texts.iter().min_by_key(|UriText { uri, alternatives }| {
                let shared = alternatives
                    .iter()
                    .map(|text| uses.get(&(*uri, key(text))))
                    .max();
                (shared, Reverse(alternatives.iter().map(String::len).min()))
            });

            if let Some(best) = best
                && let Some(trie) = index.tries.get_mut(best.uri)
            {
                for text in &best.alternatives {
                    trie.insert(key(text), position);
                }
            } else {
                index.unindexed.push(position);
            }
        }

        index
    }

    /// Returns the positions of the routes that may match these URIs, in ascending order.
    pub(super) fn candidates(&self, uris: &[String; 3]) -> impl Iterator<Item = usize> {
        let lists = self
            .tries
            .iter()
            .zip(uris)
            .flat_map(|(trie, uri)| trie.find_in(uri.as_bytes()))
            .chain([self.unindexed.as_slice()]);

        // The lists are merged lazily, because the caller stops at the first match.
        let mut heads: BinaryHeap<_> = lists.filter_map(<[_]>::split_first).map(Reverse).collect();
        let mut previous = None;
        std::iter::from_fn(move || {
            loop {
                let Reverse((&position, rest)) = heads.pop()?;
                heads.extend(rest.split_first().map(Reverse));
                // A route with several alternatives may be in several lists.
                if previous.replace(position) != Some(position) {
                    return Some(position);
                }
            }
        })
    }
}

/// Text that a route's pattern requires in one of a request's URIs.
struct UriText {
    /// The position of that URI in `RouteIndex::tries`.
    uri: usize,
    alternatives: RequiredText,
}

/// Returns all texts that a route's URI patterns require.
fn required_texts_of(route: &Route) -> Vec<UriText> {
    let [request_uri, to, from, _] = route.matches.patterns();

    let mut texts = Vec::new();
    for (uri, pattern) in [request_uri, to, from].into_iter().enumerate() {
        if let Some(pattern) = pattern {
            let required = required_texts(pattern.as_str());
            texts.extend(
                required
                    .into_iter()
                    .map(|alternatives| UriText { uri, alternatives }),
            );
        }
    }
    texts
}

/// Returns the trie key for a text. A prefix suffices, since it occurs wherever the text does.
fn key(text: &str) -> &[u8] {
    text.as_bytes().get(..KEY_MAX).unwrap_or(text.as_bytes())
}

/// A prefix tree of lower-case keys. The first node is the root.
#[derive(Debug, Default)]
struct Trie {
    nodes: Vec<TrieNode>,
}

#[derive(Debug, Default)]
struct TrieNode {
    /// The next byte of a key, and the index of the node that it leads to.
    children: Vec<(u8, usize)>,
    /// The positions of the routes with this key, in ascending order.
    routes: Vec<usize>,
}

impl Trie {
    fn child(&self, node: usize, byte: u8) -> Option<usize> {
        let children = &self.nodes.get(node)?.children;
        children
            .iter()
            .find(|(edge, _)| *edge == byte)
            .map(|(_, child)| *child)
    }

    fn insert(&mut self, key: &[u8], position: usize) {
        if self.nodes.is_empty() {
            self.nodes.push(TrieNode::default());
        }

        let mut node = 0;
        for &byte in key {
            node = match self.child(node, byte) {
                Some(child) => child,
                None => self.add_child(node, byte),
            };
        }
        self.nodes[node].routes.push(position);
    }

    fn add_child(&mut self, node: usize, byte: u8) -> usize {
        let child = self.nodes.len();
        self.nodes[node].children.push((byte, child));
        self.nodes.push(TrieNode::default());
        child
    }

    /// Returns the routes of each distinct key that occurs in `text`.
    fn find_in(&self, text: &[u8]) -> impl Iterator<Item = &[usize]> {
        let mut found = BTreeSet::new();
        for start in 0..text.len() {
            let path = text[start..].iter().scan(0, |node, byte| {
                *node = self.child(*node, byte.to_ascii_lowercase())?;
                Some(*node)
            });
            found.extend(path.filter(|node| !self.nodes[*node].routes.is_empty()));
        }

        found
            .into_iter()
            .map(|node| self.nodes[node].routes.as_slice())
    }
}

#[cfg(test)]
mod tests {
    use callring_app::Message;
    use regex_lite::Regex;

    use super::super::matching::MatchInput;
    use super::super::{DialPlan, Matches, RoutingConfig};
    use super::*;

    /// Builds an open table from patterns for the Request-URI and From, separated by a space.
    fn table(patterns: impl Iterator<Item = String>) -> RoutingConfig {
        let route = |text: String| {
            let mut patterns = text.split(' ').map(|pattern| Regex::new(pattern).unwrap());
            Route {
                matches: Matches {
                    uri: patterns.next(),
                    from: patterns.next(),
                    ..Matches::default()
                },
                ..Route::default()
            }
        };
        RoutingConfig {
            routes: patterns.map(route).collect(),
            open: true,
            ..RoutingConfig::default()
        }
    }

    #[test]
    fn candidates_do_not_grow_with_the_number_of_routes() {
        for pattern in [
            r"^sip:\+4930N@",
            r"^sips?:(?:\+|00)4930(N\d*)@carrier\.example\.com",
            r"^sip:.*N@",
            r"^sip:(\+\d+)@ ^sip:N@",
        ] {
            let counts = [10, 10_000].map(|size| {
                let numbers = (0..size).map(|number| (10_000 + number).to_string());
                let routes = table(numbers.map(|number| pattern.replace('N', &number)));
                let last = 10_000 + size - 1;
                let uri = format!("sip:+4930{last}@carrier.example.com");
                let uris = [uri.clone(), uri, format!("sip:{last}@h")];
                let found: Vec<usize> = RouteIndex::new(&routes.routes, |_| true)
                    .candidates(&uris)
                    .collect();
                assert!(found.contains(&(size - 1)), "{pattern}");
                found.len()
            });
            assert_eq!(counts, [1, 1], "{pattern}");
        }
    }

    #[test]
    fn index_finds_the_same_first_match_as_a_scan() {
        let patterns = r"^sip:12@ ^sip:1(\d+)2@ 21 ^sip:(11|2\d)@ ^sip:\d{3}@ ^sip:2 (?i)^sip:A
                         ^sip:A1 ^sip:1[12]?@ \d\d\d\d ^sip:1|a@";
        let mut patterns: Vec<&str> = patterns.split_whitespace().collect();
        let letters = ["", "1", "2", "a", "A"];
        for _ in 0..patterns.len() {
            patterns.rotate_left(1);
            let dial_plan =
                DialPlan::new(table(patterns.iter().map(|pattern| (*pattern).to_owned())));
            for number in 1..5_usize.pow(4) {
                let user = [1, 5, 25, 125]
                    .map(|unit| letters[number / unit % 5])
                    .concat();
                let invite = format!(
                    "INVITE sip:{user}@h SIP/2.0\r\nVia: SIP/2.0/UDP h;branch=z9hG4bK1\r\n\
                     From: <sip:a@h>;tag=a\r\nTo: <sip:b@h>\r\nCall-ID: c\r\nCSeq: 1 INVITE\r\n\r\n"
                );
                let invite = Message::parse(invite.into()).unwrap();
                let source = std::net::IpAddr::from([192, 0, 2, 1]).into();
                let indexed = dial_plan.matching_route(&invite, source);
                let input = MatchInput::new(&invite, None);
                let mut routes = dial_plan.config.routes.iter();
                let scanned = routes.position(|route| route.matches.test(&input).is_ok());
                assert_eq!(
                    indexed.map(|found| found.position),
                    scanned,
                    "{user} {patterns:?}"
                );
            }
        }
    }
}
