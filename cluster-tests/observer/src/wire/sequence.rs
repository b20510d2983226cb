//! Checks the numbers that the cluster increments: CSeq, RSeq and the version of an SDP.

use std::collections::HashMap;

use callring_sip::{HeaderName, Message, Method};

use super::Finding;
use super::trace::Sender::{Cluster, Endpoint};
use super::trace::{Entry, Trace};
use crate::report::Check;

/// `is_in_order` is true if the trace has the requests in the order in which the owner sent them.
pub(super) fn check(trace: &Trace, is_in_order: bool, findings: &mut Vec<Finding>) {
    check_cseqs(trace, is_in_order, findings);
    check_rseqs(trace, findings);
    check_sdp_versions(trace, findings);
}

/// A value for each dialog. A dialog starts with the value of the request that created it.
struct PerDialog<'a, T>(HashMap<[Option<&'a str>; 2], T>);

impl<'a, T: Copy> PerDialog<'a, T> {
    fn new() -> Self {
        Self(HashMap::new())
    }

    fn get(&self, entry: &'a Entry) -> Option<T> {
        let local_tag = entry.tag_of(Cluster);
        let own = self.0.get(&[local_tag, entry.tag_of(Endpoint)]);
        own.or_else(|| self.0.get(&[local_tag, None])).copied()
    }

    fn set(&mut self, entry: &'a Entry, value: T) {
        let tags = [entry.tag_of(Cluster), entry.tag_of(Endpoint)];
        self.0.insert(tags, value);
    }
}

/// Checks that each new request has a higher CSeq number than the last (RFC 3261 12.2.1.1).
fn check_cseqs(trace: &Trace, is_in_order: bool, findings: &mut Vec<Finding>) {
    let mut last_requests = PerDialog::<&Message>::new();
    for request in trace.new_requests(Cluster) {
        let message = &request.message;
        let last = last_requests.get(request);
        match message.method() {
            Method::Cancel => continue,
            // The first ACK has the number of the INVITE that created this dialog.
            Method::Ack if last.is_some_and(|last| last.to_tag().is_some()) => continue,
            _ => last_requests.set(request, message),
        }

        let Some(last) = last else { continue };
        // `Check::CSeqNotRising` judges the numbers of requests that may have been reordered.
        let is_too_low = if is_in_order {
            message.cseq_number() <= last.cseq_number()
        } else {
            message.cseq_number() == last.cseq_number()
        };
        if is_too_low && *message.method() != Method::Ack && !is_failover(last, message) {
            let problem = format!("was sent after CSeq {}", last.cseq_number());
            // The BYE for a dialog whose state is lost always has the same number.
            let is_same_bye = [last, message].map(Message::method) == [&Method::Bye; 2]
                && message.cseq_number() == last.cseq_number();
            let check = if is_same_bye {
                Check::SecondBye
            } else {
                Check::CSeqReused
            };
            findings.push(request.finding(check, problem));
        }
    }
}

/// Whether an initial request repeats `previous` apart from Via and Contact (RFC 3263 4.3).
fn is_failover(previous: &Message, request: &Message) -> bool {
    fn stable_fields(message: &Message) -> impl Iterator<Item = (&str, &str)> {
        message
            .fields()
            .filter(|field| !matches!(field.name, HeaderName::Via | HeaderName::Contact))
            .map(|field| (field.name_text, field.value))
    }

    request.to_tag().is_none() && stable_fields(previous).eq(stable_fields(request))
}

/// Checks that the RSeq numbers of an INVITE are consecutive, and that each keeps its status code
/// (RFC 3262 3, 4).
fn check_rseqs(trace: &Trace, findings: &mut Vec<Finding>) {
    let mut last_by_invite: HashMap<u32, (u32, u16)> = HashMap::new();
    for entry in trace.sent_by(Cluster) {
        let message = &entry.message;
        let (Some(rseq), Some(status)) = (message.header(HeaderName::RSeq), message.status())
        else {
            continue;
        };
        let Ok(rseq) = rseq.parse::<u32>() else {
            findings.push(entry.finding(Check::RSeqWrong, "has an RSeq that is no number"));
            continue;
        };

        let last = last_by_invite.insert(message.cseq_number(), (rseq, status));
        let Some((last_rseq, last_status)) = last else {
            continue;
        };
        let is_retransmission = rseq == last_rseq && status == last_status;
        if !is_retransmission && rseq != last_rseq + 1 {
            let problem = format!("has RSeq {rseq} after a {last_status} with RSeq {last_rseq}");
            findings.push(entry.finding(Check::RSeqWrong, problem));
        }
    }
}

/// Checks that the `o=` version rises by one if the SDP changes, and otherwise stays (RFC 3264 8).
fn check_sdp_versions(trace: &Trace, findings: &mut Vec<Finding>) {
    let mut last_sdps = PerDialog::<(u64, &[u8])>::new();
    for entry in trace.new_messages(Cluster) {
        let body = entry.message.body();
        let Some(version) = sdp_version(body) else {
            continue;
        };
        let Ok(version) = version.parse::<u64>() else {
            let problem = "has an o= version that is no number";
            findings.push(entry.finding(Check::SdpVersionWrong, problem));
            continue;
        };

        if let Some((last_version, last_body)) = last_sdps.get(entry) {
            let expected = last_version + u64::from(body != last_body);
            if version != expected {
                let problem = format!("has the o= version {version} instead of {expected}");
                findings.push(entry.finding(Check::SdpVersionWrong, problem));
            }
        }
        last_sdps.set(entry, (version, body));
    }
}

fn sdp_version(body: &[u8]) -> Option<&str> {
    let text = str::from_utf8(body).ok()?;
    let origin = text.lines().find_map(|line| line.strip_prefix("o="))?;
    origin.split(' ').nth(2)
}
