//! A model of which audio stream a call uses, across takeovers and a partition (SIP.md S12).
//!
//! Both sides of the partition serve the call and reach the engine, and either may win. The bot
//! may close a connection that a newer one has replaced. Without a partition it may also end the
//! conversation, and its last audio then plays for some time.

use std::collections::HashSet;

use crate::invariant::Invariants;

/// A history with more streams than this moves the audio back and forth without end.
const STREAMS_MAX: usize = 7;

/// The rule switches.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Rules {
    /// The end of a stream counts only if the engine sends to that stream.
    pub(crate) verify_end: bool,
    /// The successor of an unfinished step replaces a stream to which the engine does not send.
    pub(crate) after_takeover: bool,
    /// So does an owner that has rejected another stream's token.
    pub(crate) after_rejection: bool,
    /// No other step does.
    pub(crate) only_then: bool,
    /// A host signals the call even while it receives RTP.
    pub(crate) periodic: bool,
    /// The record has the end of a conversation before its last audio has played.
    pub(crate) early_end: bool,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash)]
enum Phase {
    Open,
    /// The bot has ended the conversation.
    Ending,
    Closed,
    Dropped,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash)]
struct Record {
    stream: usize,
    reclaims: bool,
    has_ended: bool,
}

#[derive(Clone, PartialEq, Eq, Hash)]
struct State {
    /// The host's side and the phase of each stream. The engine sends to the last one.
    streams: Vec<(usize, Phase)>,
    /// The record of each side that has an owner.
    records: [Option<Record>; 2],
    may_split: bool,
    may_crash: bool,
    has_hung_up: bool,
    /// The number of streams when an owner first got the status of an ending stream.
    streams_at_end: Option<usize>,
}

impl State {
    fn is_split(&self) -> bool {
        self.records.iter().all(Option::is_some)
    }

    fn reaches(&self, side: usize, stream: usize) -> bool {
        let (host, phase) = self.streams[stream];
        phase != Phase::Dropped && (host == side || !self.is_split())
    }

    fn owners(&self) -> impl Iterator<Item = (usize, Record)> {
        (0..2).filter_map(|side| Some((side, self.records[side]?)))
    }

    fn with(&self, change: impl FnOnce(&mut Self)) -> Self {
        let mut next = self.clone();
        change(&mut next);
        next
    }
}

/// Explores all histories. Returns the number of states and the violated invariants.
pub(crate) fn search(rules: Rules) -> (usize, Invariants) {
    let record = Record {
        stream: 0,
        reclaims: false,
        has_ended: false,
    };
    let mut open = Vec::from([0, 1].map(|host| State {
        streams: vec![(host, Phase::Open)],
        records: [Some(record), None],
        may_split: true,
        may_crash: true,
        has_hung_up: false,
        streams_at_end: None,
    }));

    let mut seen = HashSet::new();
    let mut violated = Invariants::NONE;
    while let Some(state) = open.pop() {
        if state.has_hung_up {
            violated.add(Invariants::STALE_HANG_UP);
        } else if state
            .streams_at_end
            .is_some_and(|count| count < state.streams.len())
        {
            violated.add(Invariants::RESURRECTION);
        } else if state.streams.len() > STREAMS_MAX {
            violated.add(Invariants::STREAM_UNSETTLED);
        } else if seen.insert(state.clone()) {
            let steps = rules.steps(&state);
            let last = state.streams.len() - 1;
            let is_at_rest = !state.is_split() && steps.iter().all(|next| *next == state);
            let is_settled = state.owners().all(|(side, record)| {
                record.stream == last
                    && (0..=last).all(|at| state.reaches(side, at) == (at == last))
            });
            if is_at_rest && !is_settled && state.streams_at_end.is_none() {
                violated.add(Invariants::STREAM_UNSETTLED);
            }
            open.extend(steps.into_iter().chain(rules.faults(&state)));
        }
    }

    (seen.len(), violated)
}

impl Rules {
    /// Returns the states after each media step and each signal that the members will make.
    fn steps(self, state: &State) -> Vec<State> {
        let mut next = Vec::new();
        let last = state.streams.len() - 1;
        for (side, record) in state.owners() {
            next.push(state.with(|state| self.media_step(state, side, record)));
            let signals = |at: &usize| state.reaches(side, *at) && (*at != last || self.periodic);
            for rejected in (0..=last).filter(signals).filter(|at| *at != record.stream) {
                next.push(state.with(|state| {
                    let reclaims = record.reclaims || self.after_rejection;
                    state.records[side] = Some(Record { reclaims, ..record });
                    if rejected != last {
                        state.streams[rejected].1 = Phase::Dropped;
                    }
                }));
            }
        }

        next
    }

    /// Runs the owner's media step on `side`, starting from its `record`.
    fn media_step(self, state: &mut State, side: usize, record: Record) {
        let Record {
            mut stream,
            reclaims,
            mut has_ended,
        } = record;
        let is_attached = stream == state.streams.len() - 1;

        if has_ended {
            return;
        } else if !state.reaches(side, stream) || !is_attached && (reclaims || !self.only_then) {
            stream = state.streams.len();
            state.streams.push((side, Phase::Open));
        } else if state.streams[stream].1 == Phase::Closed {
            state.has_hung_up = is_attached || !self.verify_end;
        } else if state.streams[stream].1 == Phase::Ending && is_attached {
            has_ended = self.early_end;
            state.streams_at_end = Some(state.streams.len());
        }

        state.records[side] = Some(Record {
            stream,
            reclaims: false,
            has_ended,
        });
    }

    /// Returns the states after each event that may never happen.
    fn faults(self, state: &State) -> Vec<State> {
        let replaced =
            (0..state.streams.len() - 1).filter(|at| state.streams[*at].1 == Phase::Open);
        let close = |at: usize| state.with(|state| state.streams[at].1 = Phase::Closed);
        let mut next = Vec::from_iter(replaced.map(close));
        for (side, record) in state.owners() {
            let adopted = Some(Record {
                reclaims: self.after_takeover,
                ..record
            });
            if state.is_split() {
                next.push(state.with(|state| state.records[side] = None));
                continue;
            }

            let last = state.streams.len() - 1;
            if state.may_split && state.streams[last].1 == Phase::Open {
                next.push(state.with(|state| {
                    state.may_split = false;
                    state.streams[last].1 = Phase::Ending;
                }));
            }

            if state.may_crash && state.streams[last].1 == Phase::Ending {
                next.push(state.with(|state| {
                    state.may_crash = false;
                    state.streams[last].1 = Phase::Dropped;
                }));
            }

            if state.may_split {
                // A step may be unfinished at that moment.
                next.extend([Some(record), adopted].map(|record| {
                    state.with(|state| {
                        state.may_split = false;
                        state.records[1 - side] = record;
                    })
                }));
            }

            if state.may_crash && state.streams[last].1 != Phase::Ending {
                // The owner resumes the stream at itself, and dies before it commits the result.
                next.push(state.with(|state| {
                    state.streams.push((side, Phase::Dropped));
                    state.may_crash = false;
                    state.records[side] = adopted;
                }));
            }
        }

        next
    }
}
