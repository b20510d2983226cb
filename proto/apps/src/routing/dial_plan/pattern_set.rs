//! Matches a text against many regular expressions in one pass, with a lazy DFA.
//!
//! The route index uses it for the patterns that literal text does not tell apart. Its states are
//! built on demand in a cache of limited size, so no table makes the start slow.

use std::fmt;

use regex_automata::hybrid::dfa::{Cache, DFA};
use regex_automata::nfa::thompson::{Compiler, Config, WhichCaptures};
use regex_automata::util::pool::Pool;
use regex_automata::{Input, MatchKind};
use regex_syntax::hir::{Hir, Look};

/// The size of a thread's cache of states, unless the patterns themselves are larger.
const CACHE_BYTES: usize = 2 << 20;

type CreateCache = Box<dyn Fn() -> Cache + Send + Sync>;

/// A pattern, and the positions of the routes that are filed under it, in ascending order.
pub(super) struct FiledPattern {
    pub(super) syntax: Hir,
    pub(super) routes: Vec<usize>,
}

/// A set of patterns, each with its routes.
pub(super) struct PatternSet {
    /// `None` if the patterns are too large for the library. They then all count as matching.
    automaton: Option<Automaton>,
    /// The routes of each pattern.
    routes: Vec<Vec<usize>>,
}

impl PatternSet {
    /// Returns a set for the anchored patterns and one for the others, unless it would be empty.
    /// In a common set, every state would contain the start of every anchored pattern.
    pub(super) fn split(patterns: Vec<FiledPattern>) -> Vec<Self> {
        let is_anchored = |pattern: &FiledPattern| {
            let assertions = pattern.syntax.properties().look_set_prefix();
            assertions.contains(Look::Start)
        };
        let (anchored, others): (Vec<_>, Vec<_>) = patterns.into_iter().partition(is_anchored);

        let groups = [anchored, others].into_iter();
        groups
            .filter(|group| !group.is_empty())
            .map(Self::new)
            .collect()
    }

    fn new(patterns: Vec<FiledPattern>) -> Self {
        Self {
            automaton: Automaton::new(&patterns),
            routes: patterns.into_iter().map(|pattern| pattern.routes).collect(),
        }
    }

    /// Returns the routes of each pattern that may match `text`.
    pub(super) fn find_in(&self, text: &str) -> Vec<&[usize]> {
        // The automaton reads bytes and the routes' engine characters, which is the same in ASCII.
        let automaton = self.automaton.as_ref().filter(|_| text.is_ascii());
        match automaton.and_then(|automaton| automaton.matches(text)) {
            Some(matches) => matches
                .iter()
                .map(|pattern| self.routes[pattern.as_usize()].as_slice())
                .collect(),
            None => self.routes.iter().map(Vec::as_slice).collect(),
        }
    }
}

impl fmt::Debug for PatternSet {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} patterns", self.routes.len())
    }
}

struct Automaton {
    dfa: DFA,
    /// The shards share a dial plan, so each borrows a cache. It affects only the speed.
    caches: Pool<Cache, CreateCache>,
}

impl Automaton {
    fn new(patterns: &[FiledPattern]) -> Option<Self> {
        let syntax: Vec<&Hir> = patterns.iter().map(|pattern| &pattern.syntax).collect();
        let nfa = Compiler::new()
            .configure(
                Config::new()
                    .utf8(false)
                    .which_captures(WhichCaptures::None),
            )
            .build_many_from_hir(&syntax)
            .ok()?;

        let config = DFA::config()
            .match_kind(MatchKind::All)
            .cache_capacity(CACHE_BYTES.max(2 * nfa.memory_usage()))
            .skip_cache_capacity_check(true);
        let dfa = DFA::builder().configure(config).build_from_nfa(nfa).ok()?;

        let template = dfa.clone();
        let create_cache: CreateCache = Box::new(move || template.create_cache());
        Some(Self {
            dfa,
            caches: Pool::new(create_cache),
        })
    }

    fn matches(&self, text: &str) -> Option<regex_automata::PatternSet> {
        let mut matches = regex_automata::PatternSet::new(self.dfa.pattern_len());
        self.dfa
            .try_which_overlapping_matches(&mut self.caches.get(), &Input::new(text), &mut matches)
            .ok()?;
        Some(matches)
    }
}
