//! An index that narrows a routing table down to the routes that may match a request.
//!
//! A route is filed under literal text that one of its patterns requires, such as the digits of a
//! number. If it has no such text, or shares it with many routes, it is filed under one whole
//! pattern in a [`PatternSet`]. A lookup yields the routes whose text or pattern occurs in the
//! request, and those without a pattern, in the order of the table.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, BinaryHeap};

use super::literals::{RequiredText, parse, required_texts};
use super::matching::{MatchInput, header_values};
use super::pattern_set::{FiledPattern, PatternSet};
use super::route::Route;

/// The longest key, in bytes. It bounds the work for each byte of a URI.
const KEY_MAX: usize = 64;
/// Up to this many routes are tested one by one, which needs no automaton.
const SCANNED_MAX: usize = 8;

/// The part of a request to which a pattern applies.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Subject {
    /// The URI at this position in [`MatchInput::uris`].
    Uri(usize),
    /// The header field with this name, in lower case.
    Header(String),
}

/// The routes that are filed under one subject.
#[derive(Debug, Default)]
struct SubjectIndex {
    texts: Trie,
    pattern_sets: Vec<PatternSet>,
}

/// The index of a routing table.
#[derive(Debug, Default)]
pub(super) struct RouteIndex {
    subjects: BTreeMap<Subject, SubjectIndex>,
    /// The positions of the routes that are candidates for every request.
    unindexed: Vec<usize>,
}

impl RouteIndex {
    /// Indexes the routes for which `is_included` is true.
    pub(super) fn new(routes: &[Route], is_included: fn(&Route) -> bool) -> Self {
        let included = routes
            .iter()
            .enumerate()
            .filter(|(_, route)| is_included(route));
        let conditions: BTreeMap<usize, Vec<Condition<'_>>> = included
            .map(|(position, route)| (position, Condition::all_of(route)))
            .collect();
        let uses = Uses::count(conditions.values().flatten());

        let lacks_rare_text = |conditions: &[Condition<'_>]| {
            let rarest = uses.rarest_text(conditions);
            rarest.is_none_or(|text| text.uses > SCANNED_MAX)
        };
        let without_rare_text = conditions.values().filter(|all| lacks_rare_text(all));
        let needs_pattern_sets = without_rare_text.count() > SCANNED_MAX;

        let mut index = Self::default();
        let mut patterns: BTreeMap<&Subject, BTreeMap<&str, Vec<usize>>> = BTreeMap::new();
        for (&position, conditions) in &conditions {
            if needs_pattern_sets
                && lacks_rare_text(conditions)
                && let Some(rarest) = uses.rarest_pattern(conditions)
            {
                let of_subject = patterns.entry(&rarest.subject).or_default();
                of_subject.entry(rarest.pattern).or_default().push(position);
            } else if let Some(rarest) = uses.rarest_text(conditions) {
                let subject = index.subjects.entry(rarest.subject.clone()).or_default();
                for text in rarest.alternatives {
                    subject.texts.insert(key(text), position);
                }
            } else {
                index.unindexed.push(position);
            }
        }

        for (subject, patterns) in patterns {
            index.add_patterns(subject, patterns);
        }
        index.unindexed.sort_unstable();
        index
    }

    fn add_patterns(&mut self, subject: &Subject, patterns: BTreeMap<&str, Vec<usize>>) {
        let mut filed = Vec::new();
        for (pattern, routes) in patterns {
            match parse(pattern) {
                Some(syntax) => filed.push(FiledPattern { syntax, routes }),
                None => self.unindexed.extend(routes),
            }
        }

        let subject = self.subjects.entry(subject.clone()).or_default();
        subject.pattern_sets = PatternSet::split(filed);
    }

    /// Returns the positions of the routes that may match a request, in ascending order.
    pub(super) fn candidates(&self, input: &MatchInput<'_>) -> impl Iterator<Item = usize> {
        // The lists are merged lazily, because the caller stops at the first match.
        let mut heads = BinaryHeap::from_iter(self.unindexed.split_first().map(Reverse));
        for (subject, index) in &self.subjects {
            let mut search = |text: &str| {
                let by_text = index.texts.find_in(text.as_bytes());
                let by_pattern = index.pattern_sets.iter().flat_map(|set| set.find_in(text));
                let lists = by_text.chain(by_pattern);
                heads.extend(lists.filter_map(<[_]>::split_first).map(Reverse));
            };
            match subject {
                Subject::Uri(uri) => search(&input.uris[*uri]),
                Subject::Header(name) => header_values(input.request, name).for_each(search),
            }
        }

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

/// One pattern of a route.
struct Condition<'r> {
    subject: Subject,
    pattern: &'r str,
    texts: Vec<RequiredText>,
}

impl<'r> Condition<'r> {
    fn all_of(route: &'r Route) -> Vec<Self> {
        let [request_uri, to, from, _] = route.matches.patterns();
        let uris = [request_uri, to, from].into_iter().enumerate();
        let uris = uris.filter_map(|(uri, pattern)| Some((Subject::Uri(uri), pattern?)));
        let header = route.matches.header.as_ref();
        let header =
            header.map(|(name, pattern)| (Subject::Header(name.to_ascii_lowercase()), pattern));

        uris.chain(header)
            .map(|(subject, pattern)| Self {
                subject,
                pattern: pattern.as_str(),
                texts: required_texts(pattern.as_str()),
            })
            .collect()
    }
}

/// A text under which a route can be filed.
struct Text<'c> {
    subject: &'c Subject,
    alternatives: &'c RequiredText,
    /// The most routes that share one of the alternatives.
    uses: usize,
}

/// How often each key and each pattern occurs in a table.
#[derive(Default)]
struct Uses<'c> {
    keys: BTreeMap<(&'c Subject, &'c [u8]), usize>,
    patterns: BTreeMap<(&'c Subject, &'c str), usize>,
}

impl<'c> Uses<'c> {
    fn count(conditions: impl Iterator<Item = &'c Condition<'c>>) -> Self {
        let mut uses = Self::default();
        for condition in conditions {
            let subject = &condition.subject;
            *uses
                .patterns
                .entry((subject, condition.pattern))
                .or_default() += 1;
            for text in condition.texts.iter().flatten() {
                *uses.keys.entry((subject, key(text))).or_default() += 1;
            }
        }
        uses
    }

    /// Returns the text of a route that the fewest routes share. Among those it prefers a long one,
    /// which is least likely to occur in a request.
    fn rarest_text<'a>(&self, conditions: &'a [Condition<'a>]) -> Option<Text<'a>> {
        let mut texts = Vec::new();
        for Condition {
            subject,
            texts: required,
            ..
        } in conditions
        {
            for alternatives in required {
                let uses = alternatives
                    .iter()
                    .map(|text| self.keys[&(subject, key(text))]);
                texts.push(Text {
                    subject,
                    alternatives,
                    uses: uses.max().unwrap_or(0),
                });
            }
        }

        let shortest = |text: &Text<'_>| text.alternatives.iter().map(String::len).min();
        texts
            .into_iter()
            .min_by_key(|text| (text.uses, Reverse(shortest(text))))
    }

    /// Returns the pattern of a route that the fewest routes share.
    fn rarest_pattern<'a>(&self, conditions: &'a [Condition<'a>]) -> Option<&'a Condition<'a>> {
        let uses =
            |condition: &&Condition<'_>| self.patterns[&(&condition.subject, condition.pattern)];
        conditions.iter().min_by_key(uses)
    }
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
    use callring_app::{Choose as _, Message};
    use rand::rngs::Xoshiro256PlusPlus;
    use rand::{RngExt as _, SeedableRng as _};
    use regex_lite::Regex;

    use super::super::{DialPlan, Matches, RoutingConfig};
    use super::*;

    /// Builds a route from patterns for the Request-URI, From and Subject, separated by spaces. An
    /// empty one is left out. Returns `None` if one is invalid.
    fn route(text: &str) -> Option<Route> {
        let mut patterns = Vec::new();
        for pattern in text.split(' ') {
            let regex = Regex::new(pattern).ok()?;
            patterns.push((!pattern.is_empty()).then_some(regex));
        }

        let mut patterns = patterns.into_iter();
        let mut next = || patterns.next().flatten();
        let matches = Matches {
            uri: next(),
            from: next(),
            header: next().map(|pattern| ("Subject".to_owned(), pattern)),
            ..Matches::default()
        };
        Some(Route {
            matches,
            ..Route::default()
        })
    }

    fn invite(callee: &str, caller: &str, subjects: [&str; 2]) -> Message {
        let [first, second] = subjects;
        let invite = format!(
            "INVITE sip:{callee}@example.com SIP/2.0\r\nVia: SIP/2.0/UDP h;branch=z9hG4bK1\r\n\
             From: <sip:{caller}@h>;tag=a\r\nTo: <sip:b@h>\r\nCall-ID: c\r\nCSeq: 1 INVITE\r\n\
             Subject: {first}\r\ns: {second}\r\n\r\n"
        );
        Message::parse(invite.into()).unwrap()
    }

    #[test]
    fn candidates_do_not_grow_with_the_number_of_routes() {
        for pattern in [
            r"^sip:\+4930N@",
            r"^sips?:(?:\+|00)4930(N\d*)@example\.com",
            r"^sip:.*N@",
            r"^sip:(\+\d+)@ ^sip:N@",
            r"  ^tenant-N$",
        ] {
            let counts = [10, 10_000].map(|size| {
                let numbers = (0..size).map(|number| (10_000 + number).to_string());
                let routes = numbers.map(|number| route(&pattern.replace('N', &number)).unwrap());
                let index = RouteIndex::new(&Vec::from_iter(routes), |_| true);

                let last = (10_000 + size - 1).to_string();
                let subject = format!("tenant-{last}");
                let invite = invite(&format!("+4930{last}"), &last, ["other", &subject]);
                let found = Vec::from_iter(index.candidates(&MatchInput::new(&invite, None)));
                assert!(found.contains(&(size - 1)), "{pattern}");
                found.len()
            });
            assert_eq!(counts, [1, 1], "{pattern}");
        }
    }

    #[test]
    fn routes_without_distinct_text_are_not_tested_one_by_one() {
        for pattern in [r"^sip:[a-z]{A}\d{B}@", r"\b[a-z]{A}\d{B}\b"] {
            let lengths =
                (1..=20).flat_map(|letters| (1..=20).map(move |digits| [letters, digits]));
            let routes = lengths.map(|lengths| {
                let [letters, digits] = lengths.map(|length: u32| length.to_string());
                route(&pattern.replace('A', &letters).replace('B', &digits)).unwrap()
            });
            let index = RouteIndex::new(&Vec::from_iter(routes), |_| true);

            let invite = invite("ab123", "a", ["", ""]);
            let found = Vec::from_iter(index.candidates(&MatchInput::new(&invite, None)));
            assert_eq!(found, [22], "{pattern}");
        }
    }

    #[test]
    fn emergency_call_is_recognised_by_its_route() {
        let emergency = Route {
            is_emergency: true,
            ..route("^sip:(110|112)@").unwrap()
        };
        let dial_plan = DialPlan::new(RoutingConfig {
            routes: vec![route("^sip:115@").unwrap(), emergency],
            ..RoutingConfig::default()
        });

        let source = std::net::IpAddr::from([192, 0, 2, 1]).into();
        let verdicts = ["112", "115", "1120"]
            .map(|number| dial_plan.may_be_emergency(&invite(number, "a", ["", ""]), source));
        assert_eq!(verdicts, [true, false, false]);
    }

    fn draw(random: &mut Xoshiro256PlusPlus, pieces: &str, most: usize) -> String {
        let pieces = Vec::from_iter(pieces.split_whitespace());
        let length = random.random_range(1..=most);
        (0..length)
            .map(|_| pieces[random.random_range(0..pieces.len())])
            .collect()
    }

    fn random_route(random: &mut Xoshiro256PlusPlus) -> Option<Route> {
        let pieces = r"1 2 1 2 a A é \+ . . \d \D \w \W \s \b \B ^ ^sip: @ $ ( (?: (?i) (?m) (?s) ) )
                       | ? * + *? {2} {0,1} [12] [^1] [^a] [1-] []1] [aé] [^é] [A-Z] [[:^alpha:]]
                       \x31 \xE9 \< \> \A \z -";
        let patterns = [(); 3].map(|()| {
            let has_pattern = random.random_bool(0.5);
            let pattern = draw(random, pieces, 5);
            if has_pattern { pattern } else { String::new() }
        });
        route(&patterns.join(" "))
    }

    #[test]
    fn candidates_include_every_matching_route_in_the_order_of_the_table() {
        for seed in 0..150 {
            let random = &mut Xoshiro256PlusPlus::seed_from_u64(seed);
            let size = random.random_range(1..100);
            let routes = std::iter::repeat_with(|| random_route(random)).flatten();
            let routes = Vec::from_iter(routes.take(size));
            let index = RouteIndex::new(&routes, |_| true);

            for _ in 0..30 {
                let [callee, caller] = [(); 2].map(|()| draw(random, "1 2 1 2 a A + -", 5));
                let [first, second] = [(); 2].map(|()| draw(random, "1 2 1 2 a A + - ] é", 4));
                let invite = invite(&callee, &caller, [&first, &second]);
                let input = MatchInput::new(&invite, None);

                let is_match = |position: &usize| routes[*position].matches.test(&input).is_ok();
                let indexed = Vec::from_iter(index.candidates(&input).filter(is_match));
                let scanned = Vec::from_iter((0..size).filter(is_match));
                assert_eq!(indexed, scanned, "seed {seed}");
            }
        }
    }
}
