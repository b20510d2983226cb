//! `GET /v1/duties`: lists the periodic tasks, trunk registrations and OPTIONS pings, each with the
//! member that runs it.

use axum::Json;
use axum::extract::State;
use callring_proto::io::DutySummary;

use super::api::{DutiesResponse, Duty};
use super::service::AdminHandler;

fn duty_row(member: &str, duty: &DutySummary) -> Duty {
    Duty {
        name: format!("{}:{}", duty.kind.as_str(), duty.name),
        owner: duty.is_owned().then(|| member.to_owned()),
        epoch: duty.epoch,
        number: duty.number,
        state: duty.state.as_str().to_owned(),
        last: duty.last_s,
        left_s: duty.left_s,
        next_s: duty.next_s,
        error: duty.error.clone(),
    }
}

/// Lists one row for each member that runs a duty, and one for each task without an owner.
pub(super) async fn list(State(handler): State<AdminHandler>) -> Json<DutiesResponse> {
    let replies = handler.fan_out.summaries().await;
    let mut duties = Vec::new();
    for (node, report) in &replies.by_node {
        let member = replies.view.name(*node);
        duties.extend(
            report
                .summary
                .duties
                .iter()
                .map(|duty| duty_row(&member, duty)),
        );
    }

    // Owned rows sort first, so an unowned task is listed only if no member reports that it owns
    // it.
    duties.sort_by_cached_key(|duty| (duty.name.clone(), duty.owner.is_none()));
    duties.dedup_by(|next, first| next.name == first.name && next.owner.is_none());

    Json(DutiesResponse {
        duties,
        unreachable: replies.into_unreachable(),
    })
}
