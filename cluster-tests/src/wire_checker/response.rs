//! Checks responses to the user agent's requests: copied header fields, source and destination, and
//! one final response per transaction (RFC 3261 8.2.6, 17.2, 18.2; RFC 3581 4).

use std::collections::HashMap;
use std::net::SocketAddr;

use callring::demo::capture::Direction::{Received, Sent};
use callring::proto::sip::{Field, HeaderName, Message, Method};

use super::parsed_capture::{CallTrace, ParsedCapture, TraceEntry};
use super::{Rule, Violation};

pub(super) fn check(parsed: &ParsedCapture<'_>, trace: &CallTrace, out: &mut Vec<Violation>) {
    let mut sent: HashMap<(&str, &Method), Vec<&TraceEntry>> = HashMap::new();
    let mut finals: HashMap<(&str, &Method), &TraceEntry> = HashMap::new();
    for entry in &trace.entries {
        if entry.is_request(Sent) {
            sent.entry(entry.transaction()).or_default().push(entry);
        }
        // A node that has lost the others probes for contact (`PROTOCOL.md` rule 36).
        let is_probe =
            *entry.message.method() == Method::Options && entry.message.to_tag().is_none();
        if entry.is_request(Received)
            && !is_probe
            && !trace.entries.iter().any(|entry| entry.is_request(Sent))
        {
            out.push(trace.violation(Rule::Stray, entry, entry.name()));
        }
        let Some(status) = entry.status(Received) else {
            continue;
        };
        if status > 100 && entry.message.to_tag().is_none() {
            out.push(trace.violation(Rule::ToTagMissing, entry, entry.name()));
        }
        let Some(requests) = sent.get(&entry.transaction()) else {
            // Without the setup, the request may have come from an earlier user agent on this
            // address.
            if trace.has_setup() {
                let text = format!("{} answers nothing that was sent", entry.name());
                out.push(trace.violation(Rule::Stray, entry, text));
            }
            continue;
        };
        check_path(parsed, trace, requests, entry, out);
        check_copied_fields(trace, requests[0], entry, out);
        if status >= 200 {
            let first = finals.entry(entry.transaction()).or_insert(entry);
            let was_down = |at| parsed.was_down(entry.remote, at);
            let has_restarted = !was_down(requests[0].at) && was_down(entry.at);
            if !same_final(first, entry, has_restarted) {
                let text = format!("{}, after {}", entry.name(), first.name());
                out.push(trace.violation(Rule::TwoFinals, entry, text));
            }
        }
    }
}

fn check_path(
    parsed: &ParsedCapture<'_>,
    trace: &CallTrace,
    requests: &[&TraceEntry],
    response: &TraceEntry,
    out: &mut Vec<Violation>,
) {
    let from = response.remote;
    let straight = requests
        .iter()
        .any(|request| request.remote == from && request.local == response.local);
    // If the request went to a node that has died, the call's new owner may respond.
    let orphaned = requests
        .iter()
        .any(|request| parsed.was_down(request.remote, response.at));
    let to_source = requests
        .iter()
        .any(|request| request.local == response.local);
    if !(straight || (orphaned && to_source)) {
        let sent: Vec<SocketAddr> = requests.iter().map(|request| request.remote).collect();
        let text = format!("{} from {from}, asked was {sent:?}", response.name());
        out.push(trace.violation(Rule::ResponsePath, response, text));
    }
}

fn check_copied_fields(
    trace: &CallTrace,
    request: &TraceEntry,
    response: &TraceEntry,
    out: &mut Vec<Violation>,
) {
    let (sent, got) = (&request.message, &response.message);
    let mut broken = |rule, what: &str| {
        let text = format!("{what} of {} is not that of the request", response.name());
        out.push(trace.violation(rule, response, text));
    };
    for name in [HeaderName::From, HeaderName::CallId, HeaderName::CSeq] {
        if sent.header(name) != got.header(name) {
            broken(Rule::NotCopied, name.as_str());
        }
    }
    let to = |message: &Message| {
        message
            .header(HeaderName::To)
            .unwrap_or_default()
            .to_owned()
    };
    let expected = match (sent.to_tag(), got.to_tag()) {
        (None, Some(tag)) => format!("{};tag={tag}", to(sent)),
        _ => to(sent),
    };
    if to(got) != expected {
        broken(Rule::NotCopied, "To");
    }
    let below = |message: &Message| {
        let vias = message.values(HeaderName::Via).skip(1);
        vias.map(str::to_owned).collect::<Vec<_>>()
    };
    if below(sent) != below(got) {
        broken(Rule::NotCopied, "Via");
    }
    let (Ok(sent), Ok(got)) = (sent.top_via(), got.top_via()) else {
        broken(Rule::NotCopied, "Via");
        return;
    };
    if (sent.host, sent.port, sent.branch) != (got.host, got.port, got.branch) {
        broken(Rule::NotCopied, "Via");
    }
    // RFC 3581 4: `rport` in the request requires both `rport` and `received`.
    let marked = got.rport == Some(Some(request.local.port()))
        && got.received_ip() == Some(request.local.ip());
    if sent.rport.is_some() && !marked {
        broken(Rule::RportMissing, "rport or received");
    }
}

fn same_final(first: &TraceEntry, again: &TraceEntry, has_restarted: bool) -> bool {
    if first.remote == again.remote && !has_restarted {
        return first.message.bytes() == again.message.bytes();
    }
    let fields = |message: &Message| {
        let all = message.fields();
        let kept = all.filter(|field: &Field<'_>| field.name != HeaderName::Contact);
        kept.map(|field| (field.name_text.to_owned(), field.value.to_owned()))
            .collect::<Vec<_>>()
    };
    let (a, b) = (&first.message, &again.message);
    (a.status(), a.reason(), a.body()) == (b.status(), b.reason(), b.body())
        && fields(a) == fields(b)
}
