//! `GET /v1/subscriptions`: lists the subscriptions that endpoints have at a PBX.

use axum::Json;
use axum::extract::State;
use callring_proto::io::{UserFilter, UserSummary};
use callring_runtime::http::server::{JsonResult, Params};
use serde::{Deserialize, Serialize};

use super::listing::{MergedUsers, RegistrarCluster, USERS_MAX, merge};

/// A subscription that callring has passed to a server.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Subscription {
    /// The subscriber: `sip:alice@example.com`.
    pub aor: String,
    /// The address that it watches.
    pub resource: String,
    /// The event package, such as `dialog` or `message-summary`.
    pub event: String,
    /// The address of the server that has accepted it.
    pub server: String,
    /// Seconds until it expires.
    pub expires_s: u32,
    /// The member that owns the subscription's replicated state.
    pub owner: String,
}

/// The response to `GET /v1/subscriptions`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SubscriptionsResponse {
    /// The subscriptions, sorted by subscriber.
    pub subscriptions: Vec<Subscription>,
    /// Whether the limit truncated the list.
    pub more: bool,
    /// Live members that did not respond in time.
    pub unreachable: Vec<String>,
}

pub(super) async fn list<C: RegistrarCluster>(
    State(cluster): State<C>,
    mut params: Params,
) -> JsonResult<SubscriptionsResponse> {
    let filter = UserFilter {
        limit: params.limit(USERS_MAX)?,
        user: params.take("user"),
        search: params.take("search"),
        member: None,
        subscriptions: true,
        listing_owners: None,
    };
    params.finish()?;

    let limit = filter.limit;
    let replies = cluster.users(filter).await;
    let MergedUsers { users, more } = merge(replies.by_node.into_values(), limit);

    let row = |entry: UserSummary| {
        entry.subscription.map(|subscription| Subscription {
            aor: format!("sip:{}", entry.user),
            resource: subscription.resource,
            event: subscription.event,
            server: subscription.server.to_string(),
            expires_s: subscription.expires_s,
            owner: replies.view.name(entry.owner.node).to_string(),
        })
    };
    Ok(Json(SubscriptionsResponse {
        subscriptions: users.into_iter().filter_map(row).collect(),
        more,
        unreachable: replies.unreachable,
    }))
}
