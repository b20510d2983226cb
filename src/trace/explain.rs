//! Explains trace entries in English sentences, for `callring why` and OTLP spans.
//!
//! A sentence has no subject, because the name of the member that recorded the entry is printed
//! before it.

use callring_proto::app::{Reason, RedialStage};
use callring_proto::base::cdr::TransferKind;
use callring_proto::base::sort::DynSort as _;
use callring_proto::io::{CallEvent, Step};

use super::entry::{End, Entry, EntryKind, LegEnd};

/// Describes an entry. Returns `None` for a SIP message.
#[must_use]
pub fn sentence(entry: &Entry) -> Option<String> {
    match &entry.what {
        EntryKind::Message(_) => None,
        // `silent` names the previous owner, which had stopped responding. Here it has the same
        // name as the node that has taken the call over.
        EntryKind::Step(step)
            if let Step::TookOver {
                silent: Some(owner),
                epoch,
                version,
                ..
            } = &**step
                && **owner == *entry.member =>
        {
            Some(format!(
                "became the call's owner again (epoch {epoch}, version {version})."
            ))
        }
        EntryKind::Step(step) => Some(describe_step(step)),
        EntryKind::Event(event) => Some(describe_event(event)),
        EntryKind::End(end) => Some(describe_end(end)),
    }
}

/// Formats a duration in microseconds for display.
#[must_use]
pub fn span(micros: u64) -> String {
    let seconds = micros / 1_000_000;
    match micros {
        0..1_000_000 => format!("{}.{} ms", micros / 1_000, micros / 100 % 10),
        1_000_000..120_000_000 => format!("{seconds}.{} s", micros / 100_000 % 10),
        _ => format!("{} min {} s", seconds / 60, seconds % 60),
    }
}

fn describe_step(step: &Step) -> String {
    match step {
        Step::Started { app } => format!("began the call (application {app})."),
        // The call's INVITE reservation was granted, so the INVITE has no other call (SIP.md S3.1).
        Step::Reserved { after_us } => {
            format!("waited {} for the duplicate INVITE check.", span(*after_us))
        }
        Step::Released {
            what,
            held_us,
            version,
            copies,
        } if !copies.is_empty() => format!(
            "delayed {what} by {} for replication to {} (version {version}).",
            span(*held_us),
            copies.join(" and ")
        ),
        // `copies` is empty, so no other member had the call's state when the output was sent.
        Step::Released { what, held_us, .. } => format!(
            "released {what} after {}, without a replica.",
            span(*held_us)
        ),
        Step::Dropped { what } => {
            format!("discarded {what} unsent, because the call had a new owner.")
        }
        Step::TookOver {
            epoch,
            version,
            silent,
            stored,
            asked: pending,
        } => {
            let how = match silent {
                _ if *stored => "restored the call from a store after a full outage".into(),
                Some(owner) => {
                    format!("took the call over from {owner}, which had stopped responding")
                }
                None => "received the call in a handover".to_owned(),
            };
            let pending = if *pending {
                ", with a message pending"
            } else {
                ""
            };
            format!("{how}{pending} (epoch {epoch}, version {version}).")
        }
        Step::Missed { remote, what } if what == "ACK" => format!(
            "timed out waiting for the ACK from {remote}; check that it can reach the address in \
             callring's Contact header."
        ),
        Step::Missed { remote, .. } => {
            format!("ended the session with {remote}: the session timer expired.")
        }
        Step::Reason { remote, text } => format!("received a Reason header from {remote}: {text}"),
        Step::Yielded => "passed the call to its new owner.".into(),
        Step::HangupRequested => "received an external hangup command; see the audit log.".into(),
        Step::FlowLost => "detected the loss of an endpoint's connection.".into(),
        Step::Redial {
            number,
            stage,
            server,
        } => describe_redial(*number, *stage, *server),
        Step::Event(event) => describe_event(event),
        Step::Note { text } => format!("{text}."),
        Step::Rejected(request) => format!("rejected a request: {}.", request.text),
        Step::Dialled { call_ids: [_, new] } => format!("started a leg with Call-ID {new}."),
        Step::AppFault { app, error } => format!("reported a fault of {app}: {error}."),
        Step::TaskAbandoned { function, error } => format!("gave up the task {function}: {error}."),
        Step::Warning { text } => format!("logged a warning: {text}."),
        Step::InvalidResponse { error } => format!("received an invalid response: {error}."),
    }
}

fn describe_event(event: &CallEvent) -> String {
    let party = |is_outgoing: &bool| if *is_outgoing { "callee" } else { "caller" };
    match event {
        CallEvent::Routed { route } => format!("matched route {route}."),
        CallEvent::Dialled { target, peer, .. } => match peer {
            Some(peer) => format!("dialled {target} at peer {peer}."),
            None => format!("dialled {target}."),
        },
        CallEvent::Skipped { target, peer } => {
            format!("did not dial {target}, because peer {peer} is down or at a limit.")
        }
        CallEvent::Response { remote, status, .. } => {
            let callee = remote.map_or_else(|| "the callee".to_owned(), |at| at.to_string());
            match status {
                Some(status) => format!("received {status} from {callee}."),
                None => format!("received no final response from {callee} in time."),
            }
        }
        CallEvent::Answered => "answered the caller.".to_owned(),
        CallEvent::Hold {
            is_outgoing,
            is_held: true,
            ..
        } => format!("was put on hold by the {}.", party(is_outgoing)),
        CallEvent::Hold { is_outgoing, .. } => {
            format!("was taken off hold by the {}.", party(is_outgoing))
        }
        CallEvent::Transfer {
            method,
            by,
            to,
            status,
        } => describe_transfer(*method, &format!("by {by} to {to}"), *status),
        CallEvent::HungUp { is_outgoing, .. } => {
            format!("received a BYE from the {}.", party(is_outgoing))
        }
        CallEvent::Webhook {
            event,
            commands,
            took_ms,
        } => {
            let commands = match &commands[..] {
                [] => "no command".to_owned(),
                names => names.join(", "),
            };
            format!("sent `{event}` to the application, which took {took_ms} ms: {commands}.")
        }
        CallEvent::Prompt { name: Some(name) } => format!("played {name}."),
        CallEvent::Prompt { name: None } => "played spoken text.".to_owned(),
        CallEvent::EngineLost {
            engine,
            is_draining: true,
        } => format!("began to move the audio from the draining media engine {engine}."),
        CallEvent::EngineLost { engine, .. } => {
            format!("lost the audio at the media engine {engine}, and began to restore it.")
        }
        CallEvent::Error { text, .. } => format!("reported that {text}"),
        CallEvent::MediaNamed { name, .. } => format!("named the leg {name}."),
    }
}

fn describe_transfer(kind: TransferKind, parties: &str, status: u16) -> String {
    let transfer = match kind {
        TransferKind::Forward => "a forwarding",
        TransferKind::Attended => "an attended transfer",
        _ => "a blind transfer",
    };
    match status {
        ..300 | 302 => format!("executed {transfer} {parties}."),
        _ => format!("ended {transfer} {parties} with {status}."),
    }
}

fn describe_redial(number: u8, stage: RedialStage, server: Option<std::net::SocketAddr>) -> String {
    let server = server.map_or_else(|| "the server".to_owned(), |address| address.to_string());
    match stage {
        RedialStage::Started => format!("lost the leg to {server}, and started redial {number}."),
        RedialStage::Connected => format!("connected redial {number} to {server}."),
        RedialStage::Failed => format!(
            "gave up redial {number}: every target was down, drained, full or did not answer, or \
             the call had too many redials."
        ),
        RedialStage::Cancelled => format!("cancelled redial {number} because of a hang-up."),
    }
}

fn describe_end(end: &End) -> String {
    let roles: &[&str] = match end.legs.len() {
        1 => &["the endpoint"],
        _ => &["the caller", "the callee"],
    };

    // If a callee rejects callring's credentials, its status is replaced with 500. That leg is not
    // described, because the 500 would misstate the callee's response.
    let is_replaced = |leg: &LegEnd| {
        end.reason == Some(Reason::PeerAuthFailed) && leg.why == "rejected" && leg.status == 500
    };
    // A call that an application has placed has a placeholder until it starts a leg.
    let was_started = |leg: &LegEnd| !leg.remote.ip().is_unspecified();
    let mut legs: Vec<_> = end
        .legs
        .iter()
        .zip(roles)
        .filter(|(leg, _)| !is_replaced(leg) && was_started(leg))
        .map(|(leg, role)| describe_leg(leg, role))
        .collect();
    // The cause comes before its consequence.
    legs.dyn_sort_by_key(|leg| leg.is_ended_by_callring);
    let legs: Vec<String> = legs.into_iter().map(|leg| leg.text).collect();

    let lasted = span(end.duration_ms.saturating_mul(1_000));
    let Some((reason, ended_by)) = end.reason.zip(end.ended_by) else {
        return format!("ended the call after {lasted}: {}.", legs.join("; "));
    };

    let codes = format!("reason {}, ended by {}", reason.code(), ended_by.code());
    let text = end.text.as_deref().unwrap_or(reason.text());
    match (&end.method, end.legs.first()) {
        (Some(method), Some(LegEnd { remote, status, .. })) => {
            format!("rejected {method} from {remote} with {status} ({codes}): {text}.")
        }
        _ if legs.is_empty() => format!("ended the call after {lasted} ({codes}): {text}."),
        _ if reason == Reason::Hangup => {
            format!(
                "ended the call after {lasted} ({codes}): {}.",
                legs.join("; ")
            )
        }
        _ => format!(
            "ended the call after {lasted} ({codes}): {text}; {}.",
            legs.join("; ")
        ),
    }
}

/// How a leg ended.
struct LegDescription {
    is_ended_by_callring: bool,
    text: String,
}

fn describe_leg(leg: &LegEnd, role: &str) -> LegDescription {
    let party = format!("{role} at {}", leg.remote);
    let status = leg.status;
    let by_callring = |text| LegDescription {
        is_ended_by_callring: true,
        text,
    };
    let by_remote = |text| LegDescription {
        is_ended_by_callring: false,
        text,
    };

    // `why` is the text of an `EndCause`, as the entry's JSON has it.
    match leg.why.as_str() {
        "the peer hung up" => by_remote(format!("{party} hung up")),
        "hung up" => by_callring(format!("{party} was sent a BYE")),
        "cancelled" => by_remote(format!("{party} cancelled the call")),
        "refused" => by_callring(format!("{party} was rejected with {status}")),
        "rejected" if matches!(status, 0 | 408) => {
            by_remote(format!("{party} sent no response, or 408"))
        }
        "rejected" if status == 487 => by_callring(format!("{party} was sent a CANCEL")),
        "rejected" => by_remote(format!("{party} responded with {status}")),
        "the peer lost it" => by_remote(format!(
            "{party} lost the dialog (481, 408 or timeout on an in-dialog request)"
        )),
        "expired" => by_remote(format!("{party} did not refresh its subscription")),
        other => by_remote(format!("{party}: {other}")),
    }
}

#[cfg(test)]
mod tests {
    use callring_proto::app::EndCause;

    use super::*;

    /// Every cause that the core reports has a description, and the leg that caused the end comes
    /// first.
    #[test]
    fn call_end_names_its_cause_first() {
        let describe = |legs: [(EndCause, u16); 2]| {
            let leg = |(cause, status): (EndCause, u16)| LegEnd {
                remote: ([10, 0, 0, 1], 5060).into(),
                status,
                why: cause.as_str().to_owned(),
            };
            let legs = legs.map(leg).into();
            describe_end(&End {
                legs,
                ..End::default()
            })
            .replace(" at 10.0.0.1:5060", "")
        };
        let bye = (EndCause::OwnBye, 200);
        for (legs, expected) in [
            (
                [bye, (EndCause::PeerBye, 200)],
                "the callee hung up; the caller was sent a BYE",
            ),
            ([bye, (EndCause::Lost, 200)], ": the callee lost the dialog"),
            (
                [(EndCause::Expired, 200), bye],
                ": the caller did not refresh",
            ),
            (
                [(EndCause::Refused, 486), (EndCause::Rejected, 486)],
                "486; the caller was rejected with 486",
            ),
            (
                [(EndCause::Cancelled, 487), (EndCause::Rejected, 487)],
                ": the caller cancelled",
            ),
        ] {
            assert!(describe(legs).contains(expected), "{}", describe(legs));
        }
    }
}
