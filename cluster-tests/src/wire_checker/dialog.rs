//! Checks dialog rules: tags, retransmissions, ACK and BYE (RFC 3261 8.2.6.2, 12.2, 13.2.2.4, 15).

use std::collections::HashMap;

use callring::demo::capture::Direction::{self, Received, Sent};
use callring::proto::sip::Method;

use super::parsed_capture::{CallTrace, TraceEntry};
use super::{Rule, Violation};

pub(super) fn check(trace: &CallTrace, out: &mut Vec<Violation>) {
    check_tags(trace, out);
    for direction in [Sent, Received] {
        check_retransmissions(trace, direction, out);
        check_acks(trace, direction, out);
    }
    check_termination(trace, out);
}

/// Checks that each side keeps the tag from the first message that carries it.
fn check_tags(trace: &CallTrace, out: &mut Vec<Violation>) {
    let (mut ours, mut theirs): (Option<&str>, Option<&str>) = (None, None);
    for entry in &trace.entries {
        let (from, to) = (entry.message.from_tag(), entry.message.to_tag());
        let from_us = entry.is_request(Sent) || entry.status(Received).is_some();
        let (our_tag, their_tag) = if from_us { (from, to) } else { (to, from) };
        for (known, tag) in [(&mut ours, our_tag), (&mut theirs, their_tag)] {
            let Some(tag) = tag else { continue };
            match known {
                Some(known) if !known.eq_ignore_ascii_case(tag) => out.push(trace.violation(
                    Rule::TagChanged,
                    entry,
                    format!("{} has tag {tag}, the dialog had {known}", entry.name()),
                )),
                Some(_) => {}
                None => *known = Some(tag),
            }
        }
    }
}

fn check_retransmissions(trace: &CallTrace, direction: Direction, out: &mut Vec<Violation>) {
    let mut first: HashMap<(&str, &Method), &TraceEntry> = HashMap::new();
    for entry in &trace.entries {
        if !entry.is_request(direction) {
            continue;
        }
        let known = first.entry(entry.transaction()).or_insert(entry);
        if known.message.bytes() != entry.message.bytes() {
            let text = format!("{} came again, but not the same", entry.name());
            out.push(trace.violation(Rule::RetransmitDiffers, entry, text));
        }
    }
}

fn check_acks(trace: &CallTrace, direction: Direction, out: &mut Vec<Violation>) {
    if direction == Sent && !trace.has_setup() {
        return;
    }
    let mut invites = Vec::new();
    for entry in trace
        .entries
        .iter()
        .filter(|entry| entry.is_request(direction))
    {
        let number = entry.message.cseq_number();
        match entry.message.method() {
            Method::Invite => invites.push(number),
            Method::Ack if !invites.contains(&number) => out.push(trace.violation(
                Rule::AckCSeq,
                entry,
                format!("{}, the INVITEs had {invites:?}", entry.name()),
            )),
            _ => {}
        }
    }
}

/// Checks for new requests after the call has ended.
fn check_termination(trace: &CallTrace, out: &mut Vec<Violation>) {
    let mut ended: Option<&'static str> = None;
    let mut known = Vec::new();
    for entry in &trace.entries {
        let method = entry.message.method();
        if entry.is_request(Received) {
            if !known.contains(&entry.transaction()) {
                known.push(entry.transaction());
                if let Some(reason) = ended {
                    after_end(trace, entry, reason, out);
                }
            }
            continue;
        }
        if *method == Method::Bye && matches!(entry.status(Received), Some(200..300)) {
            ended = ended.or(Some("our BYE was answered"));
        }
        if *method == Method::Bye && entry.status(Sent).is_some_and(|status| status >= 200) {
            ended = Some("its BYE was answered");
        }
    }
}

fn after_end(trace: &CallTrace, entry: &TraceEntry, reason: &str, out: &mut Vec<Violation>) {
    let rule = match entry.message.method() {
        Method::Ack | Method::Cancel => return,
        Method::Bye => Rule::SecondBye,
        _ => Rule::AfterEnd,
    };
    out.push(trace.violation(rule, entry, format!("{} after {reason}", entry.name())));
}
