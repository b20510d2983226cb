//! The list of recent failed calls and rejected requests, which `GET /v1/failures` returns.

use std::net::SocketAddr;

use callring_proto::app::{EndedBy, Reason};
use callring_proto::base::sort::DynSort as _;
use serde::{Deserialize, Serialize};

use super::entry::{Entry, EntryKind};

/// The response to `GET /v1/failures`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FailuresResponse {
    /// The failures, latest first.
    pub failures: Vec<Failure>,
    /// Members that did not respond, or are down.
    pub unreachable: Vec<String>,
}

/// A call that failed, or a request that was rejected.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Failure {
    /// The call key, for `callring why` and `callring trace`.
    pub key: String,
    /// Microseconds since 1970, by the member's clock.
    pub at_us: u64,
    /// The member that ended the call or rejected the request.
    pub member: String,
    /// Whether it is a call. Otherwise it is a request that did not start one.
    pub is_call: bool,
    /// The method of the request.
    pub method: String,
    /// The From URI.
    pub from: String,
    /// The To URI.
    pub to: String,
    /// The remote address of the request, or of the call's first leg.
    pub source: SocketAddr,
    /// The final status of the request.
    pub status: u16,
    /// The reason code.
    pub reason: Reason,
    /// The party that ended the call.
    pub ended_by: EndedBy,
    /// The reason in words.
    pub text: String,
}

impl Failure {
    /// Returns the failure that an entry reports, if any.
    pub(super) fn of(entry: &Entry) -> Option<Self> {
        let EntryKind::End(end) = &entry.what else {
            return None;
        };
        let reason = end.reason.filter(|reason| reason.is_failure())?;
        let first = end.legs.first()?;
        let [from, to] = end.parties.clone();

        Some(Self {
            key: entry.key.to_string(),
            at_us: entry.at_us,
            member: entry.member.to_string(),
            is_call: end.method.is_none(),
            method: end.method.as_deref().unwrap_or("INVITE").to_owned(),
            from,
            to,
            source: first.remote,
            status: first.status,
            reason,
            ended_by: end.ended_by?,
            text: end.text.as_deref().unwrap_or(reason.text()).to_owned(),
        })
    }
}

/// Keeps the latest `limit` calls and the latest `limit` requests, latest first. The limits are
/// separate, so that a scanner's requests do not hide the calls.
pub(super) fn latest(mut failures: Vec<Failure>, limit: usize) -> Vec<Failure> {
    failures.dyn_sort_by(|left, right| (right.at_us, &right.key).cmp(&(left.at_us, &left.key)));
    failures.dedup(); // A traced call's entries are also on a second member.

    let mut calls = 0;
    let mut requests = 0;
    failures.retain(|failure| {
        let count = if failure.is_call {
            &mut calls
        } else {
            &mut requests
        };
        *count += 1;
        *count <= limit
    });
    failures
}
