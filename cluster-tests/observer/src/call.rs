//! A call as its endpoints experienced it: the dialogs of its legs, and how each began and ended.

use std::collections::{BTreeMap, HashMap};
use std::fmt::Write;
use std::time::Duration;

use callring_sip::Method;

use crate::event::{Cdr, Fault, Tap};
use crate::faults::{Faults, Period};
use crate::leg::{Leg, Transaction, Transmissions};

/// Why an endpoint regards a dialog as ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum EndCause {
    /// The endpoint sent BYE.
    HungUp,
    /// The endpoint accepted a BYE.
    ByeReceived,
    /// A request got 408 or 481, or timed out (RFC 3261 12.2.1.2).
    Lost,
    /// The initial INVITE failed with this status.
    Rejected(u16),
    /// The test made the endpoint fail.
    EndpointFailed,
}

/// One dialog, or an INVITE that created none.
#[derive(Debug)]
pub(crate) struct Dialog<'a> {
    pub(crate) is_caller: bool,
    /// The latest initial INVITE. It is `None` if the dialog began before the observation.
    pub(crate) invite: Option<&'a Transaction>,
    /// The other transactions, in the order in which they began.
    pub(crate) transactions: Vec<&'a Transaction>,
    pub(crate) answered: Option<Duration>,
    pub(crate) end: Option<(Duration, EndCause)>,
}

impl<'a> Dialog<'a> {
    fn new(
        leg: &Leg,
        invite: Option<&'a Transaction>,
        transactions: Vec<&'a Transaction>,
        now: Duration,
    ) -> Self {
        let is_caller = invite.is_none_or(|invite| invite.from_endpoint);
        let answered = match invite {
            // A caller whose INVITE has timed out takes no later answer.
            Some(invite)
                if is_caller && invite.result(now).is_some_and(|(_, status)| status >= 300) =>
            {
                None
            }
            Some(invite) => invite.succeeded(),
            None => transactions.first().map(|first| first.request.sent),
        };

        let rejection = invite.filter(|_| answered.is_none()).and_then(|invite| {
            let sent = invite.outcome().map(|(at, response)| (at, response.status));
            let (at, status) = if is_caller { invite.result(now) } else { sent }?;
            Some((at, EndCause::Rejected(status)))
        });

        // An endpoint that was only unreachable keeps its dialog, which the cluster may use again.
        let is_used_after = |at: Duration| {
            transactions.iter().any(|transaction| {
                transaction.request.sent > at
                    && !matches!(
                        transaction.method,
                        Method::Bye | Method::Cancel | Method::Options
                    )
                    && transaction.succeeded().is_some()
            })
        };
        let failure = leg.failures.iter().copied().find(|at| !is_used_after(*at));
        let failure = failure.map(|at| (at, EndCause::EndpointFailed));

        // A BYE that follows a failed request at once is not the cause of the end.
        let end = transactions
            .iter()
            .filter_map(|transaction| end_by(transaction, now))
            .filter(|(at, _)| answered.is_some_and(|answered| answered <= *at))
            .chain(rejection)
            .chain(failure)
            .min_by_key(|(at, cause)| (*at, *cause != EndCause::Lost));

        Self {
            is_caller,
            invite,
            transactions,
            answered,
            end,
        }
    }

    pub(crate) fn ended(&self) -> Option<Duration> {
        self.end.map(|(at, _)| at)
    }

    /// When the dialog ended, if it ended for this cause.
    pub(crate) fn ended_by(&self, cause: EndCause) -> Option<Duration> {
        self.end
            .filter(|(_, actual)| *actual == cause)
            .map(|(at, _)| at)
    }

    /// When the cluster first acknowledged the answer of a callee.
    pub(crate) fn acknowledged(&self) -> Option<Duration> {
        let acks = self.requests(false, Method::Ack);
        let first = acks.map(|ack| ack.request.sent).min();
        first.filter(|_| self.answered.is_some())
    }

    /// The transactions with this sender and method.
    pub(crate) fn requests(
        &self,
        from_endpoint: bool,
        method: Method,
    ) -> impl Iterator<Item = &'a Transaction> {
        self.transactions
            .iter()
            .copied()
            .filter(move |transaction| {
                transaction.from_endpoint == from_endpoint && transaction.method == method
            })
    }

    pub(crate) const fn party(&self) -> &'static str {
        if self.is_caller { "caller" } else { "callee" }
    }
}

/// The end that one transaction causes in a confirmed dialog.
fn end_by(transaction: &Transaction, now: Duration) -> Option<(Duration, EndCause)> {
    match (transaction.from_endpoint, &transaction.method) {
        (true, Method::Bye) => Some((transaction.request.sent, EndCause::HungUp)),
        (false, Method::Bye) => Some((transaction.succeeded()?, EndCause::ByeReceived)),
        (false, _) | (true, Method::Ack | Method::Cancel | Method::Prack) => None,
        (true, _) => {
            let (at, status) = transaction.result(now)?;
            matches!(status, 408 | 481).then_some((at, EndCause::Lost))
        }
    }
}

/// Splits a leg into dialogs. A caller has one, which is the first that was answered. A callee has
/// one for each From tag with which an INVITE reached it.
fn dialogs_of(leg: &Leg, now: Duration) -> Vec<Dialog<'_>> {
    let mut by_tag: HashMap<&str, Vec<&Transaction>> = HashMap::new();
    let mut invites: BTreeMap<&str, &Transaction> = BTreeMap::new();
    for transaction in &leg.transactions {
        let tag = transaction.cluster_tag.as_str();
        if !transaction.is_initial {
            by_tag.entry(tag).or_default().push(transaction);
        } else if transaction.from_endpoint || transaction.request.received.is_some() {
            let known = invites.entry(tag).or_insert(transaction);
            if known.succeeded().is_none() {
                *known = transaction;
            }
        }
    }

    if !leg
        .transactions
        .iter()
        .any(|transaction| transaction.is_initial)
    {
        // Only a request of the endpoint with a To tag shows that it regards a dialog as confirmed.
        let first = leg
            .transactions
            .iter()
            .find(|transaction| transaction.from_endpoint && !transaction.cluster_tag.is_empty());
        let transactions = first.and_then(|first| by_tag.remove(first.cluster_tag.as_str()));
        return Vec::from_iter(transactions.map(|all| Dialog::new(leg, None, all, now)));
    }

    let dialogs = invites.into_iter().map(|(tag, invite)| {
        let answer = invite.outcome().filter(|_| invite.from_endpoint);
        let tag = answer.map_or(tag, |(_, response)| response.to_tag.as_str());
        let transactions = by_tag.remove(tag).unwrap_or_default();
        Dialog::new(leg, Some(invite), transactions, now)
    });
    dialogs.collect()
}

/// The legs of one call.
#[derive(Debug)]
pub(crate) struct Call<'a> {
    pub(crate) legs: Vec<&'a Leg>,
    pub(crate) dialogs: Vec<Dialog<'a>>,
    pub(crate) began: Duration,
    /// When an endpoint or the application first gave the cluster a reason to end the call.
    pub(crate) released: Option<Duration>,
    pub(crate) has_independent_legs: bool,
    /// When which node exchanged a message with an endpoint, in chronological order.
    contacts: Vec<(Duration, usize)>,
}

impl<'a> Call<'a> {
    /// Returns `None` if the legs have no dialog, as is the case for a registration.
    pub(crate) fn new(legs: Vec<&'a Leg>, now: Duration) -> Option<Self> {
        let dialogs: Vec<_> = legs.iter().flat_map(|leg| dialogs_of(leg, now)).collect();
        if dialogs.is_empty() {
            return None;
        }

        let transactions = || legs.iter().flat_map(|leg| &leg.transactions);
        let began = transactions()
            .map(|transaction| transaction.request.sent)
            .min()?;

        let cancels = transactions().filter(|transaction| {
            transaction.from_endpoint && transaction.method == Method::Cancel
        });
        let has_independent_legs = legs.iter().any(|leg| leg.is_independent);
        let deciding = dialogs
            .iter()
            .filter(|dialog| dialog.is_caller || !has_independent_legs);
        let hangups = deciding.filter_map(|dialog| {
            let failed = dialog.ended_by(EndCause::EndpointFailed);
            dialog.ended_by(EndCause::HungUp).or(failed)
        });
        let released = cancels
            .map(|cancel| cancel.request.sent)
            .chain(hangups)
            .chain(legs.iter().filter_map(|leg| leg.hangup_requested))
            .min();

        let mut contacts: Vec<_> = legs.iter().flat_map(|leg| leg.contacts()).collect();
        contacts.sort_unstable();
        Some(Self {
            legs,
            dialogs,
            began,
            released,
            has_independent_legs,
            contacts,
        })
    }

    pub(crate) fn caller(&self) -> Option<&Dialog<'a>> {
        self.dialogs.iter().find(|dialog| dialog.is_caller)
    }

    /// The dialogs that must end together.
    pub(crate) fn coupled(&self) -> impl Iterator<Item = &Dialog<'a>> {
        self.dialogs
            .iter()
            .filter(|dialog| dialog.is_caller || !self.has_independent_legs)
    }

    pub(crate) fn callees(&self) -> impl Iterator<Item = &Dialog<'a>> {
        self.coupled().filter(|dialog| !dialog.is_caller)
    }

    /// The answered callee that stayed longest. Any other was a duplicate or was replaced.
    pub(crate) fn callee(&self) -> Option<&Dialog<'a>> {
        let answered = self.callees().filter(|dialog| dialog.answered.is_some());
        answered.max_by_key(|dialog| dialog.ended().unwrap_or(Duration::MAX))
    }

    /// The dialogs of the caller and of [`Call::callee`].
    pub(crate) fn parties(&self) -> impl Iterator<Item = &Dialog<'a>> {
        self.caller().into_iter().chain(self.callee())
    }

    /// When the first party was answered. That is the caller, unless an application placed the
    /// call.
    pub(crate) fn answered(&self) -> Option<Duration> {
        self.parties().next()?.answered
    }

    /// When the last dialog ended, or `None` if one has not.
    pub(crate) fn ended(&self) -> Option<Duration> {
        self.dialogs
            .iter()
            .map(Dialog::ended)
            .try_fold(Duration::ZERO, |last, end| Some(last.max(end?)))
    }

    pub(crate) fn is_released_by(&self, at: Duration) -> bool {
        self.released.is_some_and(|released| released <= at)
    }

    pub(crate) fn has_failed_endpoint(&self) -> bool {
        self.legs.iter().any(|leg| !leg.failures.is_empty())
    }

    pub(crate) fn cdrs(&self) -> impl Iterator<Item = &'a (Duration, Cdr)> {
        self.legs.iter().flat_map(|leg| &leg.cdrs)
    }

    /// Whether `period` is a partition in which two sides exchanged messages with the endpoints.
    pub(crate) fn was_served_by_both_sides(&self, period: &Period) -> bool {
        if !matches!(period.fault, Fault::Split(_)) {
            return false;
        }

        let first = self.contacts.partition_point(|(at, _)| *at < period.began);
        let contacts = self.contacts[first..].iter();
        // Until the nodes have reconnected, only a new request counts for a node that was
        // unplugged, not what it sends.
        let contacts = contacts.take_while(|(at, _)| *at <= period.reconnected());
        let contacts =
            contacts.filter(|(at, node)| *at <= period.ended || period.reached.contains(node));

        let requests = self.legs.iter().flat_map(|leg| &leg.transactions);
        let late = requests.filter(|transaction| {
            let span = period.ended..=period.reconnected();
            transaction.from_endpoint
                && transaction.method != Method::Ack
                && span.contains(&transaction.request.sent)
        });

        let nodes = contacts.map(|(_, node)| *node);
        let nodes = nodes.chain(late.filter_map(|transaction| transaction.request.node));
        let mut sides = nodes.filter_map(|node| period.side_of(node));
        let side = sides.next();
        sides.any(|other| Some(other) != side)
    }

    /// Whether an endpoint's response or ACK reached another side of the partition `period` than
    /// the one that was waiting for it.
    pub(crate) fn has_reply_at_other_side(&self, period: &Period) -> bool {
        let crosses = |sent: &Transmissions, reply: &Transmissions| {
            let side = |node: Option<usize>| period.side_of(node?);
            let span = period.began..=period.ended;
            let differ = |one, other| side(one).zip(side(other)).is_some_and(|(a, b)| a != b);
            reply.received.is_some_and(|at| span.contains(&at))
                && (differ(sent.node, reply.node) || differ(sent.last_node, reply.last_node))
        };

        self.legs.iter().any(|leg| {
            let acks = || {
                leg.transactions
                    .iter()
                    .filter(|transaction| transaction.method == Method::Ack)
            };
            leg.transactions.iter().any(|transaction| {
                transaction.responses.iter().any(|response| {
                    if !transaction.from_endpoint {
                        return crosses(&transaction.request, &response.times);
                    }
                    acks().any(|ack| {
                        ack.from_endpoint
                            && ack.cseq == transaction.cseq
                            && crosses(&response.times, &ack.request)
                    })
                })
            })
        })
    }

    /// Formats the messages, CDRs and faults of the call, one per line.
    pub(crate) fn history(&self, faults: &Faults) -> String {
        let mut lines: Vec<(Duration, String)> = Vec::new();
        for (number, leg) in ('A'..).zip(&self.legs) {
            lines.push((self.began, format!("leg {number} is {}", leg.call_id)));
            describe_leg(number, leg, &mut lines);
        }

        let last = lines.iter().map(|(at, _)| *at).max().unwrap_or_default();
        for period in faults.affecting(self.began, last) {
            lines.push((period.began, format!("FAULT {:?}", period.fault)));
            if period.ended != Duration::MAX {
                lines.push((period.ended, format!("END OF {:?}", period.fault)));
            }
        }

        lines.sort_by_key(|(at, _)| *at);
        let mut text = String::new();
        for (at, line) in &lines {
            let _ = writeln!(text, "  {:9.3} {line}", at.as_secs_f64());
        }
        text
    }
}

/// Adds a line for each message that arrived, and for each transmission that did not.
fn describe_leg(number: char, leg: &Leg, lines: &mut Vec<(Duration, String)>) {
    let mut in_flight = HashMap::new();
    for entry in &leg.log {
        let transaction = &leg.transactions[entry.transaction];
        let path = match entry.tap {
            Tap::EndpointSent => "-> (not received)".to_owned(),
            Tap::NodeReceived(node) => format!("-> node {node}"),
            Tap::NodeSent(node) => format!("<- node {node} (not received)"),
            Tap::EndpointReceived(Some(node)) => format!("<- node {node}"),
            Tap::EndpointReceived(None) => "<-".to_owned(),
        };

        let status = entry.status.map(|status| format!("{status} to "));
        let Transaction { method, cseq, .. } = transaction;
        let text = format!(
            "{number} {path}: {}{method} {cseq}",
            status.unwrap_or_default()
        );

        let key = (entry.transaction, entry.status);
        if matches!(entry.tap, Tap::EndpointSent | Tap::NodeSent(_)) {
            in_flight.insert(key, lines.len());
        } else if let Some(line) = in_flight.remove(&key) {
            lines[line] = (entry.at, text);
            continue;
        }
        lines.push((entry.at, text));
    }

    for (at, cdr) in &leg.cdrs {
        let Cdr {
            id,
            revision,
            billable,
            ..
        } = cdr;
        let text = format!(
            "CDR {id} revision {revision}: {billable:?}, {}",
            cdr.outcome
        );
        lines.push((*at, text));
    }

    for (opened, closed) in &leg.connections {
        lines.push((*opened, "a bot connection opens".to_owned()));
        if let Some(at) = closed {
            lines.push((*at, "a bot connection closes".to_owned()));
        }
    }
    if let Some(at) = leg.hangup_requested {
        lines.push((at, "a hang-up is requested".to_owned()));
    }
    for at in &leg.failures {
        lines.push((*at, format!("the endpoint of {number} fails")));
    }
}
