//! The JSON form of a CDR, which docs/cdr.md describes.

use std::net::SocketAddr;
use std::time::{Duration, SystemTime};

use callring_proto::app::{EndedBy, Reason};
use callring_proto::base::cdr::{RevisedCdr, TransferKind};
use callring_runtime::quality::{CallFacts, LegQuality, QualityLedger};
use serde::Serialize;
use time::OffsetDateTime;

/// One line of the file, or the body of one request.
#[derive(Debug, Serialize)]
pub(super) struct CdrRecord<'a> {
    id: &'a str,
    start_time: String,
    answer_time: Option<String>,
    end_time: String,
    billable_s: u32,
    billable_ms: u32,
    status: u16,
    reason: Reason,
    ended_by: EndedBy,
    from: Option<&'a str>,
    to: Option<&'a str>,
    request_uri: Option<&'a str>,
    call_id: Option<&'a str>,
    source: Option<SocketAddr>,
    source_peer: Option<&'a str>,
    user: Option<&'a str>,
    route: Option<&'a str>,
    out_from: Option<&'a str>,
    out_to: Option<&'a str>,
    out_uri: Option<&'a str>,
    out_call_id: Option<&'a str>,
    destination: Option<SocketAddr>,
    destination_peer: Option<&'a str>,
    app: &'a str,
    node: &'a str,
    takeovers: u32,
    lost_legs: Vec<LostLeg<'a>>,
    transfers: Vec<Transfer<'a>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    queued_ms: Option<u32>,
    partial: bool,
    revision: u32,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    quality: Vec<LegQuality>,
}

/// An outgoing leg whose server was lost, and that was redialled.
#[derive(Debug, Serialize)]
struct LostLeg<'a> {
    out_uri: Option<&'a str>,
    out_call_id: &'a str,
    destination: Option<SocketAddr>,
}

/// A transfer or a forwarding that callring has executed or rejected.
#[derive(Debug, Serialize)]
struct Transfer<'a> {
    kind: TransferKind,
    by: &'a str,
    to: &'a str,
    status: u16,
    time: String,
    out_uri: Option<&'a str>,
    out_call_id: Option<&'a str>,
    destination: Option<SocketAddr>,
    destination_peer: Option<&'a str>,
}

/// Formats a time as RFC 3339, in UTC with milliseconds.
fn timestamp(at: SystemTime) -> String {
    let at = OffsetDateTime::from(at);
    let (hour, minute, second, milli) = at.to_hms_milli();
    format!(
        "{}T{hour:02}:{minute:02}:{second:02}.{milli:03}Z",
        at.date()
    )
}

fn non_empty(text: &str) -> Option<&str> {
    Some(text).filter(|text| !text.is_empty())
}

impl<'a> CdrRecord<'a> {
    /// Converts a CDR whose age was measured at `now`.
    pub(super) fn new(revised: &'a RevisedCdr, now: SystemTime, ledger: &QualityLedger) -> Self {
        let aged = &revised.aged;
        let cdr = &aged.cdr;
        let start = now.checked_sub(Duration::from_millis(aged.age_ms));
        let after = |ms: u32| timestamp(start.unwrap_or(now) + Duration::from_millis(ms.into()));
        let incoming = cdr.incoming.as_ref();
        let outgoing = cdr.outgoing.as_ref();
        let answered_ms = cdr.answered_ms.unwrap_or(cdr.ended_ms);
        let billable_ms = cdr.ended_ms.saturating_sub(answered_ms);

        let lost_legs = cdr.lost_legs.iter().map(|leg| LostLeg {
            out_uri: leg.uri.as_deref(),
            out_call_id: &leg.call_id,
            destination: leg.address,
        });
        let transfers = revised.transfers.iter().map(|transfer| {
            let leg = transfer.leg.as_ref();
            Transfer {
                kind: transfer.kind,
                by: &transfer.by,
                to: &transfer.to,
                status: transfer.status,
                time: after(transfer.at_ms),
                out_uri: leg.and_then(|leg| leg.uri.as_deref()),
                out_call_id: leg.and_then(|leg| non_empty(&leg.call_id)),
                destination: leg.and_then(|leg| leg.address),
                destination_peer: leg.and_then(|leg| leg.peer.as_deref()),
            }
        });

        let facts = CallFacts {
            is_answered: cdr.answered_ms.is_some(),
            caller_peer: incoming.and_then(|leg| leg.peer.as_deref()),
            // After a transfer, the callee's figures are those of several peers.
            callee_peer: outgoing
                .filter(|_| revised.transfers.is_empty())
                .and_then(|leg| leg.peer.as_deref()),
        };
        let quality = cdr.id.parse().map(|key| ledger.report(key, facts));

        Self {
            id: &cdr.id,
            start_time: after(0),
            answer_time: cdr.answered_ms.map(after),
            end_time: after(cdr.ended_ms),
            billable_s: billable_ms.saturating_add(500) / 1_000,
            billable_ms,
            status: cdr.status,
            reason: cdr.outcome.reason,
            ended_by: cdr.outcome.ended_by,
            from: incoming.and_then(|leg| non_empty(&leg.from)),
            to: incoming.and_then(|leg| non_empty(&leg.to)),
            request_uri: incoming.and_then(|leg| leg.uri.as_deref()),
            call_id: incoming.and_then(|leg| non_empty(&leg.call_id)),
            source: incoming.and_then(|leg| leg.address),
            source_peer: incoming.and_then(|leg| leg.peer.as_deref()),
            user: cdr.user.as_deref(),
            route: cdr.route.as_deref(),
            out_from: outgoing.and_then(|leg| non_empty(&leg.from)),
            out_to: outgoing.and_then(|leg| non_empty(&leg.to)),
            out_uri: outgoing.and_then(|leg| leg.uri.as_deref()),
            out_call_id: outgoing.and_then(|leg| non_empty(&leg.call_id)),
            destination: outgoing.and_then(|leg| leg.address),
            destination_peer: outgoing.and_then(|leg| leg.peer.as_deref()),
            app: &cdr.app,
            node: &cdr.node,
            takeovers: cdr.takeovers,
            lost_legs: lost_legs.collect(),
            transfers: transfers.collect(),
            queued_ms: revised.queued_ms,
            partial: cdr.partial,
            revision: revised.revision,
            quality: quality.unwrap_or_default(),
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn rendered() -> Value {
        let aged = json!({
            "age_ms": 70_000, "id": "k", "app": "b2bua", "status": 200, "node": "n1",
            "outcome": {"reason": "hangup", "ended_by": "callee"},
            "answered_ms": 2_250, "ended_ms": 63_750, "partial": false, "takeovers": 1,
        });
        let now = SystemTime::UNIX_EPOCH + Duration::from_secs(1_800_000_070);
        let revised = serde_json::from_value(aged).unwrap();
        json!(CdrRecord::new(&revised, now, &QualityLedger::default()))
    }

    #[test]
    fn times_count_back_from_the_delivery() {
        let cdr = rendered();
        assert_eq!(cdr["start_time"], "2027-01-15T08:00:00.000Z");
        assert_eq!(cdr["answer_time"], "2027-01-15T08:00:02.250Z");
        assert_eq!(cdr["end_time"], "2027-01-15T08:01:03.750Z");
        assert_eq!(cdr["billable_ms"], 61_500);
        assert_eq!(cdr["billable_s"], 62);
    }

    #[test]
    fn manual_describes_every_field_and_reason() {
        for field in rendered().as_object().unwrap().keys() {
            let page = include_str!("../../docs/cdr.md");
            assert!(page.contains(&format!("`{field}`")), "{field}");
        }
        for code in Reason::ALL.iter().map(|reason| reason.code()) {
            let page = include_str!("../../docs/cdr.md");
            assert!(page.contains(&format!("| `{code}` |")), "{code}");
        }
    }
}
