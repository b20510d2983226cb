//! What entries say, in sentences. Pure.

use callring_proto::io::Step;

use super::entry::{End, Entry, LegEnd, What};

/// What has happened, for people; none for a message.
#[must_use]
pub fn sentence(entry: &Entry) -> Option<String> {
    match &entry.what {
        What::Message(_) => None,
        What::Step(step) => Some(of_step(step)),
        What::End(end) => Some(of_end(end)),
    }
}

/// Microseconds as people read them.
#[must_use]
pub fn span(micros: u64) -> String {
    let seconds = micros / 1_000_000;
    match micros {
        0..1_000_000 => format!("{}.{} ms", micros / 1_000, micros / 100 % 10),
        1_000_000..120_000_000 => format!("{seconds}.{} s", micros / 100_000 % 10),
        _ => format!("{} min {} s", seconds / 60, seconds % 60),
    }
}

fn of_step(step: &Step) -> String {
    match step {
        Step::Born { app } => format!("began the call, for the application {app}."),
        Step::Stood { after_us } => format!(
            "waited {} for the word that no other member had the same INVITE.",
            span(*after_us)
        ),
        Step::Released {
            what,
            held_us,
            version,
            copies,
        } if !copies.is_empty() => format!(
            "held {what} for {}, until {} had version {version}.",
            span(*held_us),
            copies.join(" and ")
        ),
        Step::Released { what, held_us, .. } => format!(
            "let {what} out after {}, while no other member had a copy.",
            span(*held_us)
        ),
        Step::Dropped { what } => format!("never sent {what}: the call had another owner by then."),
        Step::TookOver {
            epoch,
            version,
            silent,
            stored,
            asked,
        } => {
            let how = match silent {
                _ if *stored => "took the call out of a store, after all members were down".into(),
                Some(owner) => format!("took the call over from {owner}, which had fallen silent"),
                None => "was handed the call by its owner".to_owned(),
            };
            let asked = if *asked {
                ", while a message waited"
            } else {
                ""
            };
            format!("{how}{asked} (epoch {epoch}, version {version}).")
        }
        Step::Missed { remote, what } if what == "ACK" => format!(
            "gave up waiting for the ACK from {remote}: does it reach the address in our Contact?"
        ),
        Step::Missed { remote, .. } => {
            format!("found the session with {remote} run out: nobody had refreshed it.")
        }
        Step::Reason { remote, text } => format!("was given a Reason by {remote}: {text}"),
        Step::Yielded => "gave the call up to its next owner.".into(),
        Step::ToldToHangUp => "was told from outside to hang up: its log says by whom.".into(),
        Step::FlowLost => "heard that the connection of one of the phones was gone.".into(),
    }
}

fn of_end(end: &End) -> String {
    let roles: &[&str] = match end.legs.len() {
        1 => &["the phone"],
        _ => &["the caller", "the callee"],
    };
    let legs = end.legs.iter().zip(roles);
    let mut legs: Vec<_> = legs.map(|(leg, role)| of_leg(leg, role)).collect();
    legs.sort_by_key(|(is_ours, _)| *is_ours); // the cause before what followed from it
    let legs: Vec<String> = legs.into_iter().map(|(_, text)| text).collect();
    let lasted = span(end.duration_ms.saturating_mul(1_000));
    format!("ended the call after {lasted}: {}.", legs.join("; "))
}

/// Whether the leg was ended by us, and how it went.
fn of_leg(leg: &LegEnd, role: &str) -> (bool, String) {
    let (who, status) = (format!("{role} at {}", leg.remote), leg.status);
    match leg.why.as_str() {
        "the peer hung up" => (false, format!("{who} hung up")),
        "hung up" => (true, format!("{who} was sent a BYE")),
        "cancelled" => (false, format!("{who} gave up before it was answered")),
        "refused" => (true, format!("{who} was told {status}")),
        "rejected" if matches!(status, 0 | 408) => (false, format!("{who} did not answer in time")),
        "rejected" if status == 487 => (true, format!("{who} was sent a CANCEL")),
        "rejected" => (false, format!("{who} answered {status}")),
        "the peer lost it" => (
            false,
            format!("{who} no longer knew the call (481), or did not answer in it (408)"),
        ),
        "expired" => (false, format!("{who} did not refresh in time")),
        other => (false, format!("{who}: {other}")),
    }
}

#[cfg(test)]
mod tests {
    use callring_proto::app::Cause;

    use super::*;

    /// Goal: the words of the core are all understood here, and the cause is told first.
    #[test]
    fn an_end_names_who_has_caused_it() {
        let told = |legs: [(Cause, u16); 2]| {
            let leg = |(cause, status): (Cause, u16)| LegEnd {
                remote: ([10, 0, 0, 1], 5060).into(),
                status,
                why: cause.as_str().to_owned(),
            };
            let legs = legs.map(leg).into();
            of_end(&End {
                legs,
                ..End::default()
            })
            .replace(" at 10.0.0.1:5060", "")
        };
        let bye = (Cause::OwnBye, 200);
        for (legs, expected) in [
            (
                [bye, (Cause::PeerBye, 200)],
                "the callee hung up; the caller was sent a BYE",
            ),
            (
                [bye, (Cause::Lost, 200)],
                ": the callee no longer knew the call",
            ),
            ([(Cause::Expired, 200), bye], ": the caller did not refresh"),
            (
                [(Cause::Refused, 486), (Cause::Rejected, 486)],
                "486; the caller was told 486",
            ),
            (
                [(Cause::Cancelled, 487), (Cause::Rejected, 487)],
                ": the caller gave up",
            ),
        ] {
            assert!(told(legs).contains(expected), "{}", told(legs));
        }
    }
}
