//! Statistics of a call load, computed from the user agents alone. Each call and request is counted
//! once, and anomalies are listed.

use std::collections::BTreeMap;
use std::fmt;
use std::time::{Duration, Instant};

use callring::tools::percentiles::Latencies;
use callring::tools::phone::{Agent, Call, CallState, ClientTransaction, End, Outcome};
use callring_proto::sip::Method;

use super::{CallLoad, SentRequest};

/// The outcomes of all calls of a load.
#[derive(Clone, Debug, Default)]
pub struct LoadStats {
    /// Initial INVITEs sent.
    pub placed: usize,
    /// Calls that received a 2xx.
    pub answered: usize,
    /// Rejected calls, by status code.
    pub rejected: BTreeMap<u16, usize>,
    /// For each rejected call, when its INVITE was sent and how long the rejection took.
    pub rejections: Vec<(Instant, Duration)>,
    /// Calls without a final response after 64*T1.
    pub unreachable: usize,
    /// Calls that still await a final response.
    pub pending: usize,
    /// Calls that are established.
    pub held: usize,
    /// Ended by our BYE.
    pub ended_here: usize,
    /// Ended by the cluster's BYE.
    pub ended_there: usize,
    /// The Call-IDs of answered calls in which a request was later rejected as unknown or timed
    /// out.
    pub lost: Vec<String>,
    /// The Call-IDs of calls that received more than one BYE transaction.
    pub double_byes: Vec<String>,
    /// The number of retransmitted BYEs received.
    pub bye_retransmits: u32,
    /// Failed in-dialog requests, by method and status code. Status 0 means no response within
    /// 64*T1.
    pub unexpected: BTreeMap<(String, u16), usize>,
    /// Latency from INVITE to 2xx.
    pub setup: RequestStats,
    /// Latency from BYE to 200.
    pub byes: RequestStats,
    /// Latency from INFO to 200.
    pub infos: RequestStats,
    /// Call durations, from the 2xx to the cluster's BYE.
    pub durations: Vec<Duration>,
}

/// Latencies and failure counts of a set of requests.
#[derive(Clone, Debug, Default)]
pub struct RequestStats {
    /// The time from first transmission to final response.
    pub latencies: Latencies,
    /// Requests that were retransmitted.
    pub retransmitted: usize,
    /// Requests that received no 2xx.
    pub failed: usize,
}

impl fmt::Display for RequestStats {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self {
            latencies,
            retransmitted,
            failed,
        } = self;
        let count = latencies.count();
        write!(
            f,
            "{latencies} of {count}; {retransmitted} repeated, {failed} failed"
        )
    }
}

impl RequestStats {
    fn of<'a>(exchanges: impl Iterator<Item = &'a ClientTransaction> + Clone) -> Self {
        let succeeded =
            |exchange: &ClientTransaction| exchange.status().is_some_and(|status| status < 300);

        Self {
            latencies: exchanges
                .clone()
                .filter_map(ClientTransaction::took)
                .collect(),
            retransmitted: exchanges
                .clone()
                .filter(|exchange| exchange.transmissions > 1)
                .count(),
            failed: exchanges
                .filter(|exchange| exchange.outcome.is_some() && !succeeded(exchange))
                .count(),
        }
    }
}

impl CallLoad {
    /// Returns the statistics of all calls so far.
    #[must_use]
    pub fn stats(&self) -> LoadStats {
        let mut stats = LoadStats::default();
        let mut exchanges = Vec::new();
        for phone in self.phones() {
            let epoch = phone.epoch();
            phone.look(|agent| {
                for call in agent.calls() {
                    stats.count(call);
                }
                exchanges.extend(agent.exchanges().iter().cloned());

                for exchange in agent.exchanges() {
                    let is_rejected = exchange.status().is_some_and(|status| status >= 300);
                    if exchange.cseq == 1 && is_rejected {
                        let sent = epoch + exchange.sent_at;
                        let latency = exchange.took().unwrap_or_default();
                        stats.rejections.push((sent, latency));
                    }
                }
                stats.count_unexpected(agent);
            });
        }

        let completed = |method: Method| {
            exchanges
                .iter()
                .filter(move |exchange| exchange.method == method && exchange.outcome.is_some())
        };
        let is_initial = |exchange: &&ClientTransaction| exchange.cseq == 1;
        let is_in_dialog = |exchange: &&ClientTransaction| exchange.cseq != 1;

        stats.setup = RequestStats::of(completed(Method::Invite).filter(is_initial));
        stats.byes = RequestStats::of(completed(Method::Bye).filter(is_in_dialog));
        stats.infos = RequestStats::of(completed(Method::Info).filter(is_in_dialog));
        stats
    }

    /// Returns the statistics of these requests. Those still pending count as failed.
    #[must_use]
    pub fn request_stats(&self, requests: &[SentRequest]) -> RequestStats {
        let exchanges: Vec<ClientTransaction> = requests
            .iter()
            .map(|request| self.phones()[request.phone].exchange(request.exchange))
            .collect();

        let mut stats = RequestStats::of(exchanges.iter());
        let unanswered = exchanges
            .iter()
            .filter(|exchange| exchange.outcome.is_none());
        stats.failed += unanswered.count();
        stats
    }

    /// Returns the latency, send time and Call-ID of the `count` slowest requests.
    #[must_use]
    pub fn slowest(
        &self,
        requests: &[SentRequest],
        count: usize,
    ) -> Vec<(Duration, Duration, String)> {
        let mut all: Vec<_> = requests
            .iter()
            .map(|request| {
                let phone = &self.phones()[request.phone];
                let exchange = phone.exchange(request.exchange);
                let took = exchange.took().unwrap_or(Duration::MAX);
                (took, exchange.sent_at, phone.call(exchange.call).call_id)
            })
            .collect();

        all.sort_by_key(|(took, ..)| std::cmp::Reverse(*took));
        all.truncate(count);
        all
    }
}

impl LoadStats {
    fn count(&mut self, call: &Call) {
        self.placed += 1;
        self.answered += usize::from(call.was_answered());
        match call.state {
            CallState::Calling | CallState::Ringing => self.pending += 1,
            CallState::Answered => self.held += 1,
            CallState::Ended(End::Local) => self.ended_here += 1,
            CallState::Ended(End::Remote) => self.ended_there += 1,
            CallState::Ended(End::Refused(status)) => {
                *self.rejected.entry(status).or_default() += 1;
            }
            CallState::Ended(End::Unreachable) => self.unreachable += 1,
            CallState::Ended(End::Lost(_)) => self.lost.push(call.call_id.clone()),
        }

        let mut byes = 0;
        for bye in call.incoming_with(&Method::Bye) {
            byes += 1;
            self.bye_retransmits += bye.repeats;
            if let Some((answered, _)) = call.answered {
                self.durations.push(bye.at.saturating_sub(answered));
            }
        }
        if byes > 1 {
            self.double_byes.push(call.call_id.clone());
        }
    }

    fn count_unexpected(&mut self, agent: &Agent) {
        for exchange in agent.exchanges() {
            let status = match &exchange.outcome {
                Some(Outcome::Answered(response)) if response.status >= 300 => response.status,
                Some(Outcome::TimedOut(_)) => 0,
                Some(Outcome::Answered(_)) | None => continue,
            };
            if exchange.cseq > 1 && !was_overtaken(agent, exchange) {
                let key = (exchange.method.to_string(), status);
                *self.unexpected.entry(key).or_default() += 1;
            }
        }
    }
}

/// Returns whether a request received 481 because our own BYE, sent through another node, overtook
/// it.
fn was_overtaken(agent: &Agent, late: &ClientTransaction) -> bool {
    let Some(Outcome::Answered(response)) = &late.outcome else {
        return false;
    };
    response.status == 481
        && late.method != Method::Bye
        && agent.exchanges().iter().any(|bye| {
            bye.call == late.call
                && bye.method == Method::Bye
                && bye.status().is_some_and(|status| status < 300)
                && bye.cseq > late.cseq
                && bye.sent_at < response.at
        })
}

impl fmt::Display for LoadStats {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self {
            placed,
            answered,
            rejected,
            unreachable,
            pending,
            held,
            ended_here,
            ended_there,
            lost,
            double_byes,
            bye_retransmits,
            unexpected,
            ..
        } = self;
        let lost = lost.len();
        let double_byes = double_byes.len();

        write!(
            f,
            "{placed} calls, {answered} answered, {ended_here} ended by the phone, \
             {ended_there} by \
             the application, {held} held, {pending} pending; LOST {lost}, refused {rejected:?}, \
             unreachable {unreachable}, hung up twice {double_byes}, BYEs repeated \
             {bye_retransmits}, odd answers {unexpected:?}\nset-up {}",
            self.setup
        )?;

        for (name, times) in [("BYE", &self.byes), ("INFO", &self.infos)] {
            if times.latencies.count() + times.failed > 0 {
                write!(f, "\n{name} {times}")?;
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use callring::tools::phone::AdoptedDialog;
    use callring_proto::sip::{Message, ResponseBuilder};

    use super::*;

    /// Sends the requests, responds with the given statuses, and asserts the number of unexpected
    /// responses.
    fn check(steps: &[(Method, u16)], unexpected: usize) {
        let at = |ms| Duration::from_millis(ms);
        let node = "127.0.0.1:5060".parse().expect("an address");
        let mut agent = Agent::new("127.0.0.1:40000".parse().expect("an address"), "s");
        let dialog = AdoptedDialog {
            call_id: "one".into(),
            local: "<sip:a@127.0.0.1>;tag=a".into(),
            remote: "<sip:b@127.0.0.1>;tag=b".into(),
            target: "sip:b@127.0.0.1:5060".into(),
            cseq: 1,
        };
        let call = agent.adopt(at(0), dialog);
        let send = |agent: &mut Agent, method: &Method, now| {
            agent.request(now, call, method.clone(), node);
            let out = agent.poll_send().expect("a request");
            Message::parse(out.bytes).expect("a message")
        };
        // All requests are sent before the first response arrives. Responses arrive in reverse
        // order.
        let sent: Vec<_> = steps
            .iter()
            .map(|(method, status)| (send(&mut agent, method, at(1)), *status))
            .collect();
        for (request, status) in sent.iter().rev() {
            let response = ResponseBuilder::new(request, *status).build();
            agent.on_datagram(at(2), node, response.expect("a response"));
        }
        let mut stats = LoadStats::default();
        stats.count_unexpected(&agent);
        assert_eq!(
            stats.unexpected.values().sum::<usize>(),
            unexpected,
            "{steps:?}"
        );
    }

    #[test]
    fn a_481_is_unexpected_unless_overtaken_by_bye() {
        check(&[(Method::Info, 481)], 1);
        check(&[(Method::Info, 481), (Method::Bye, 200)], 0);
        check(&[(Method::Info, 481), (Method::Bye, 481)], 2);
        check(&[(Method::Info, 500), (Method::Bye, 200)], 1);
    }
}
