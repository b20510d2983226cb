//! The admin routes that list the registered users of the whole cluster, and remove bindings.

use axum::extract::State;
use axum::routing::{get, post};
use axum::{Json, Router};
use callring_proto::app::SignalError;
use callring_proto::base::ids::NodeId;
use callring_proto::cluster::view::View;
use callring_proto::io::{UserFilter, UserSummary};
use callring_proto::sip::registrar::proxied::{bare_user, is_proxied};
use callring_runtime::http::server::{JsonResult, Params, conflict, not_found};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

pub(crate) use super::listing::RegistrarCluster;
use super::listing::{MergedUsers, USERS_MAX, merge};
use super::subscriptions;

/// A registered contact (a binding, RFC 3261 10).
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Contact {
    /// The Contact URI.
    pub uri: String,
    /// The UA's instance id, if it sent one (RFC 5626).
    pub instance: Option<String>,
    /// The `reg-id`, which distinguishes the flows of one instance.
    pub reg_id: Option<u32>,
    /// The q-value, from 0 to 1. Higher values are called first.
    pub q: f64,
    /// Seconds until the binding expires.
    pub expires_s: u32,
    /// The member that it registered with.
    pub member: String,
    /// `udp`, `tcp`, `tls`, `ws` or `wss`.
    pub transport: String,
    /// The source address of its REGISTER.
    pub remote: String,
    /// Whether it can be called. A UA whose connection is lost must register again.
    pub reachable: bool,
    /// The proxies in its Path header (RFC 3327).
    pub path: Vec<String>,
    /// Its User-Agent header.
    pub user_agent: String,
}

/// One user of `callring registrations`.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Registration {
    /// The address of record: `sip:alice@example.com`.
    pub aor: String,
    /// The member that owns the user's bindings, which are replicated together as one record.
    pub owner: String,
    /// Members that hold replicas.
    pub replicas: Vec<String>,
    /// The number of ownership changes, plus one.
    pub epoch: u32,
    /// The number of replicated changes.
    pub version: u64,
    /// The user's bindings, most preferred first.
    pub contacts: Vec<Contact>,
}

/// The response to `GET /v1/registrations`.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct RegistrationsResponse {
    /// The users, sorted by address of record.
    pub registrations: Vec<Registration>,
    /// Whether the limit truncated the list.
    pub more: bool,
    /// Live members that did not respond in time.
    pub unreachable: Vec<String>,
}

pub(crate) fn routes<C: RegistrarCluster>() -> Router<C> {
    Router::new()
        .route("/v1/registrations", get(registrations::<C>))
        .route("/v1/subscriptions", get(subscriptions::list::<C>))
        .route("/v1/unregister", post(unregister::<C>))
}

fn registration_row(view: &View, user: UserSummary) -> Registration {
    let contacts = user.bindings.into_iter().map(|binding| Contact {
        uri: binding.uri,
        instance: binding.instance,
        reg_id: binding.reg_id,
        q: f64::from(binding.weight) / 1_000.0,
        expires_s: binding.expires_s,
        member: view.name(binding.member).to_string(),
        transport: binding.transport,
        remote: binding.remote.to_string(),
        reachable: binding.is_reachable,
        path: binding.routes,
        user_agent: binding.agent,
    });

    Registration {
        aor: format!("sip:{}", user.user),
        owner: view.name(user.owner.node).to_string(),
        replicas: user
            .replicas
            .iter()
            .map(|member| view.name(member.node).to_string())
            .collect(),
        epoch: user.epoch,
        version: user.version,
        contacts: contacts.collect(),
    }
}

/// Merges the members' users into one list.
pub(crate) async fn list(
    cluster: &impl RegistrarCluster,
    filter: UserFilter,
) -> RegistrationsResponse {
    let limit = filter.limit;
    let replies = cluster.users(filter).await;
    let MergedUsers { users, more } = merge(replies.by_node.into_values(), limit);

    let row = |user| registration_row(&replies.view, user);
    RegistrationsResponse {
        registrations: users.into_iter().map(row).collect(),
        more,
        unreachable: replies.unreachable,
    }
}

async fn registrations<C: RegistrarCluster>(
    State(cluster): State<C>,
    mut params: Params,
) -> JsonResult<RegistrationsResponse> {
    let filter = UserFilter {
        limit: params.limit(USERS_MAX)?,
        user: params.take("user"),
        search: params.take("search"),
        member: params.take("member").map(|name| NodeId::of(&name)),
        ..UserFilter::default()
    };
    params.finish()?;

    Ok(Json(list(&cluster, filter).await))
}

/// Removes one binding of a user, or all of them.
async fn unregister<C: RegistrarCluster>(
    State(cluster): State<C>,
    mut params: Params,
) -> JsonResult<Value> {
    let user = params.require("user", "user=NAME@DOMAIN")?;
    let uri = params.take("contact");
    if uri.is_none() {
        // A misspelt `contact` parameter, such as `uri`, must not be ignored: that would remove all
        // of the user's bindings.
        params.forbid_unknown_in_query()?;
    }
    params.finish()?;

    let mut result = cluster.unregister(&user, uri.as_deref()).await;
    if result == Err(SignalError::NoCall) {
        // `NoCall` means that no record has this name. The user may still be registered through
        // callring at a PBX. The name of that record also contains the name of the PBX's
        // `[[peer]]`, which the request omits, so the record has to be searched for.
        let filter = UserFilter {
            limit: USERS_MAX,
            user: Some(user.clone()),
            ..UserFilter::default()
        };
        let found = list(&cluster, filter).await;
        for registration in found.registrations {
            let name = registration.aor.trim_start_matches("sip:");
            if is_proxied(name) && bare_user(name) == user {
                result = cluster.unregister(name, uri.as_deref()).await.or(result);
            }
        }

        // "Not registered" is certain only if no unreachable member can have the user.
        if result == Err(SignalError::NoCall) {
            cluster.check_complete(&found.unreachable).await?;
        }
    }

    match result {
        Ok(()) => Ok(Json(json!({ "aor": format!("sip:{user}") }))),
        Err(SignalError::NoCall) => Err(not_found(match uri {
            Some(uri) => format!("{user} has not registered {uri}"),
            None => format!("{user} is not registered"),
        })),
        Err(reason) => Err(conflict(reason)),
    }
}
