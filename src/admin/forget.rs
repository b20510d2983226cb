//! `POST /v1/members/forget`: removes a dead member from every member's majority.

use axum::extract::{Query, State};
use axum::http::StatusCode;
use axum::response::{IntoResponse as _, Json, Response};
use callring_proto::base::ids::NodeId;
use callring_proto::base::shown::Shown;

use super::desk::Desk;
use super::gather::{Gather, Question, Reply};
use super::server::{Failure, Parameters, bad, nothing_left};

impl Gather {
    pub(super) async fn forget(&self, name: &str) -> Reply {
        match self.door.node() {
            Some(node) if node.forget_member(name).await => Reply::Done,
            // A member that has never known it has nothing to forget.
            _ if self.door.view().node(NodeId::of(name)).is_none() => Reply::Done,
            _ => Reply::Error(format!("{} is not down", Shown(name))),
        }
    }
}

/// Responds with the members. Its `unreachable` names those that have not forgotten the member.
pub(super) async fn forget(
    State(desk): State<Desk>,
    query: Parameters,
) -> Result<Response, Failure> {
    let Query(mut query) = query.map_err(|error| bad(error.body_text()))?;
    let name = query
        .remove("name")
        .ok_or_else(|| bad("the parameter name is missing"))?;
    nothing_left(&query)?;
    let (view, shown) = (desk.gather.door.view(), Shown(&name));
    match view.node(NodeId::of(&name)) {
        None => {
            let text = format!("there is no member {shown}; `callring members` lists them");
            return Err(Failure(StatusCode::NOT_FOUND, text));
        }
        Some(member) if member.state.is_live() => {
            let text = format!(
                "{shown} is not down; stop it with `callring leave`, or wait until it is declared down"
            );
            return Err(Failure(StatusCode::CONFLICT, text));
        }
        Some(_) => {}
    }
    let replies = desk.gather.ask_all(&view, Question::Forget(name)).await;
    let mut members = desk.members().await;
    members.unreachable = replies.unreachable;
    Ok(Json(members).into_response())
}
