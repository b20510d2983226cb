//! The findings about trunks. They are never critical, because the cluster itself is intact and
//! scripts for rolling restarts wait for a verdict that is not critical.
//!
//! Two duties provide the data: the OPTIONS pings of a peer, and the registration with it.

use std::collections::BTreeMap;

use callring_proto::base::escape::Escaped;
use callring_proto::io::{DutyKind, DutyState, DutySummary};

use super::{Observations, Report};
use crate::admin::api::{Peer, PeerState};

/// For how many seconds the first REGISTER may be unanswered before that is reported. A member
/// starts a new registration whenever the duty moves to it.
const FIRST_RESPONSE_S: u64 = 2;

pub(super) fn check_trunks(observed: &Observations<'_>, report: &mut Report) {
    check_reachability(observed, report);
    check_registrations(observed, report);
}

fn check_reachability(observed: &Observations<'_>, report: &mut Report) {
    let ping_errors: BTreeMap<_, _> = observed
        .duties
        .iter()
        .filter(|duty| duty.kind == DutyKind::Options && duty.state == DutyState::Failed)
        .filter_map(|duty| Some((&duty.name, duty.error.as_ref()?)))
        .collect();

    for peer in observed.peers {
        if let Some((problem, text)) = reachability(peer, ping_errors.get(&peer.name).copied()) {
            report.degraded(problem, &peer.name, format!("trunk {} {text}", peer.name));
        }
    }
}

fn check_registrations(observed: &Observations<'_>, report: &mut Report) {
    // Two members may run a duty for a moment, and each trunk is reported once.
    let failures: BTreeMap<_, _> = observed
        .duties
        .iter()
        .filter(|duty| duty.kind == DutyKind::Register)
        .filter_map(|duty| Some((&duty.name, registration_failure(duty)?)))
        .collect();

    for (name, reason) in failures {
        let is_denied = ["401", "403", "404", "407"]
            .iter()
            .any(|status| reason.starts_with(status));
        let likely_causes = match is_denied {
            true => "its `register`, `login` and `password_file`",
            false => "its `register` and the network",
        };
        report.degraded(
            "trunk_unregistered",
            name,
            format!(
                "trunk {name} is not registered, so it may deliver no calls: {reason}. Check \
             {likely_causes}; `callring peers register` tries again now"
            ),
        );
    }
}

/// Describes why a monitored peer cannot be called at some or all of its addresses. Returns the
/// kind of problem and its text. `error` is set if the duty that pings the peer has failed.
fn reachability(peer: &Peer, error: Option<&String>) -> Option<(&'static str, String)> {
    let down = peer.down.join(", ");
    match peer.state {
        PeerState::Up => None,
        PeerState::Down => Some((
            "peer_down",
            format!(
                "is down: OPTIONS to {down} gets no response or 503, or a call got 503 with \
             Retry-After. Its calls go to the next target or fail with 503; the log has the cause"
            ),
        )),
        PeerState::Partly => Some((
            "server_down",
            format!(
                "is partly down: OPTIONS to {down} gets no response or 503, or a call got 503 with \
             Retry-After. Its calls use the other addresses"
            ),
        )),
        // A peer whose host name does not resolve has no address to ping.
        PeerState::Unmonitored => {
            let text = format!("is unreachable: {}; check its `address`", error?);
            Some(("peer_unresolved", text))
        }
    }
}

/// Returns why callring is not registered with a trunk, if that needs to be reported.
fn registration_failure(duty: &DutySummary) -> Option<String> {
    match (duty.state, &duty.error) {
        // The error contains the trunk's reason phrase.
        (DutyState::Failed, Some(error)) => Some(Escaped(error).to_string()),
        (DutyState::Tried, _) if duty.last_s >= Some(FIRST_RESPONSE_S) => {
            Some("REGISTER has no response yet".to_owned())
        }
        (DutyState::Done, _) if duty.left_s == Some(0) => {
            Some("the registration has expired before its refresh got a response".to_owned())
        }
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use callring_testkit::text::assert_starts_with;

    use super::*;
    use crate::admin::api::Verdict;

    /// Checks that there is one finding with this prefix, or none if it is empty.
    #[track_caller]
    fn check(state: PeerState, duties: &[DutySummary], prefix: &str) {
        let peer = Peer {
            name: "t".into(),
            state,
            calls: 0,
            max_calls: None,
            max_cps: None,
            answered_ms: None,
            up: Vec::new(),
            down: vec!["192.0.2.1:5060".into()],
        };
        let observed = Observations {
            peers: &[peer],
            duties,
            ..Observations::default()
        };
        let mut report = Report::default();
        check_trunks(&observed, &mut report);
        let found = report.finish();
        assert_eq!(found.len(), usize::from(!prefix.is_empty()));
        for finding in found {
            assert_eq!(
                (finding.verdict, &*finding.subject),
                (Verdict::Degraded, "t")
            );
            assert_starts_with(&finding.advice, prefix);
        }
    }

    fn failed(kind: DutyKind, error: &str) -> DutySummary {
        DutySummary {
            state: DutyState::Failed,
            error: Some(error.into()),
            ..DutySummary::new(kind, "t")
        }
    }

    #[test]
    fn unreachable_trunk_is_named() {
        check(PeerState::Up, &[], "");
        check(PeerState::Unmonitored, &[], "");
        check(
            PeerState::Down,
            &[],
            "trunk t is down: OPTIONS to 192.0.2.1",
        );
        check(PeerState::Partly, &[], "trunk t is partly down");
        let duties = [failed(DutyKind::Options, "no address")];
        check(
            PeerState::Unmonitored,
            &duties,
            "trunk t is unreachable: no address",
        );
    }

    #[test]
    fn unregistered_trunk_is_named_once() {
        let prefix = "trunk t is not registered, so it may deliver no calls: ";
        let duties = [(); 2].map(|()| failed(DutyKind::Register, "403 \x1b[2J"));
        check(PeerState::Up, &duties, &format!("{prefix}403 \\u{{1b}}"));
        for (state, last_s, left_s, expected) in [
            (DutyState::Tried, None, None, ""),
            (DutyState::Tried, Some(1), None, ""),
            (DutyState::Tried, Some(2), None, prefix),
            (DutyState::Done, Some(9), Some(1), ""),
            (DutyState::Done, Some(9), Some(0), prefix),
        ] {
            let duty = DutySummary {
                state,
                last_s,
                left_s,
                ..DutySummary::new(DutyKind::Register, "t")
            };
            check(PeerState::Up, &[duty], expected);
        }
    }
}
