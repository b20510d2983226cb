//! Forwards the progress of a REFER that has been passed to the other leg (RFC 3515 2.4).
//!
//! An accepted REFER creates an implicit subscription on each of the two legs. The core maintains
//! both, and identifies each by the CSeq number of its REFER. This module pairs them in a
//! [`ForwardedRefer`], and repeats the status line of each NOTIFY on the leg from which the REFER
//! came.

use callring_app::{LegId, Message, Reply, RequestId};
use callring_sip::HeaderName;
use callring_sip::leg::{EVENTS as REFER_PACKAGE, package};

use super::state::{Call, ForwardedRefer, ReferProgress};

/// Returns whether a NOTIFY reports the progress of a REFER.
pub(super) fn is_refer_event(notify: &Message) -> bool {
    let event = notify.header(HeaderName::Event).unwrap_or_default();
    package(event).eq_ignore_ascii_case(REFER_PACKAGE)
}

fn parse_progress(notify: &Message) -> Option<ReferProgress> {
    let line = str::from_utf8(notify.body()).ok()?.lines().next()?.trim();
    let state = notify.header(HeaderName::SubscriptionState)?;
    let state = state.split(';').next().unwrap_or_default().trim();

    line.starts_with("SIP/2.0 ").then(|| ReferProgress {
        line: line.to_owned(),
        is_final: state.eq_ignore_ascii_case("terminated"),
    })
}

fn send_progress(call: &mut Call<'_>, cseq: u32, progress: &ReferProgress) {
    // The initial 100 Trying was sent when the REFER was accepted.
    if progress.is_final || progress.line != "SIP/2.0 100 Trying" {
        call.notify(cseq, &progress.line, progress.is_final);
    }
}

/// Records that the current leg's UA has accepted a forwarded REFER. The original REFER arrived on
/// the leg `from`, with CSeq `cseq`. `early_progress` is from a NOTIFY that overtook `response`.
pub(super) fn on_accepted(
    call: &mut Call<'_>,
    from: LegId,
    cseq: u32,
    response: &Message,
    early_progress: Option<ReferProgress>,
) {
    let has_ended = early_progress
        .as_ref()
        .is_some_and(|progress| progress.is_final);
    if !has_ended {
        call.state.accepted_refers.push(ForwardedRefer {
            from,
            received_cseq: cseq,
            to: call.leg(),
            sent_cseq: response.cseq_number(),
        });
    }

    if let Some(progress) = early_progress {
        send_progress(&mut call.at(from), cseq, &progress);
    }
}

/// Forwards the progress of a REFER to its sender.
pub(super) fn on_notify(call: &mut Call<'_>, id: RequestId, notify: &Message) {
    call.respond(id, Reply::new(200));
    let Some(progress) = parse_progress(notify) else {
        return;
    };

    // The `id` of the Event field is the CSeq number of the REFER. It may be missing for the first
    // REFER of a dialog.
    let leg = call.leg();
    let event = notify.header(HeaderName::Event).unwrap_or_default();
    let event_id = event
        .split(';')
        .skip(1)
        .find_map(|param| param.trim().strip_prefix("id=")?.parse::<u32>().ok());
    let found = call
        .state
        .accepted_refers
        .iter()
        .position(|refer| refer.to == leg && event_id.is_none_or(|id| id == refer.sent_cseq));

    let Some(index) = found else {
        // RFC 6665 4.1.2.2: the NOTIFY may arrive before the response to our REFER.
        let waiting = call
            .state
            .pending
            .iter_mut()
            .rfind(|request| request.refer_cseq.is_some() && request.from != leg);
        if let Some(waiting) = waiting {
            waiting.early_outcome = Some(progress);
        }
        return;
    };

    let ForwardedRefer {
        from,
        received_cseq,
        ..
    } = call.state.accepted_refers[index];
    if progress.is_final {
        call.state.accepted_refers.remove(index);
    }
    send_progress(&mut call.at(from), received_cseq, &progress);
}
