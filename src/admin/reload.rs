//! Reloads this node or all members, and records the results that `callring status` reports.
//!
//! The process supplies the callback that reads the files. This module calls it on a blocking
//! thread. Each member reloads from its own files, so a reload of the cluster may succeed on only
//! some of them.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use axum::Json;
use axum::extract::State;
use callring_proto::base::sort::DynSort as _;
use callring_runtime::http::server::{JsonResult, Params, conflict};
use callring_runtime::node::Node;
use callring_runtime::util::{blocking, locked};

use super::api::{Certificate, ClusterReloaded, Reloaded};
use super::fan_out::{FanOut, MemberQuery, MemberReply, content_of};
use super::service::{AdminHandler, Reload};

/// The files that a reload reads.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum ReloadScope {
    /// The configuration file and all files that it names, on request.
    Configuration,
    /// Only the certificates, secrets and users, automatically when they change.
    WatchedFiles,
}

impl ReloadScope {
    /// Returns the words that follow "could not reload" in the status.
    pub(super) const fn description(self) -> &'static str {
        match self {
            Self::Configuration => "its configuration",
            Self::WatchedFiles => "its certificates, secrets or users",
        }
    }
}

/// How this node reloads, and the results of its reloads.
#[derive(Default)]
pub(crate) struct ReloadState {
    /// `None` if the node does not support reloading.
    pub(super) reload: Option<Reload>,
    /// The scope of the last failed reload. It is cleared when a reload succeeds that reads at
    /// least the same files.
    pub(super) failed: Option<ReloadScope>,
    /// The changed settings that take effect only after a restart.
    pub(super) restart_pending: Vec<String>,
    /// A keyed hash of the password in use for each peer.
    pub(crate) passwords: BTreeMap<String, u64>,
}

pub(crate) type SharedReloadState = Arc<Mutex<ReloadState>>;

impl FanOut {
    /// Reloads the configuration, certificates and users, and blocks meanwhile. Records the result
    /// for `callring status`.
    pub(super) fn reload(&self) -> Result<Reloaded, String> {
        let Some(reload) = locked(&self.reloads).reload.clone() else {
            return Err("this node does not support reloading".to_owned());
        };

        let outcome = reload();
        locked(&self.reloads).failed = outcome.is_err().then_some(ReloadScope::Configuration);
        let outcome = outcome?;

        locked(&self.reloads)
            .restart_pending
            .clone_from(&outcome.restart);
        if let Some(settings) = outcome.settings {
            *locked(&self.settings) = settings;
        }

        let view = self.node_api.view();
        let streams = self.node_api.node().map(Node::stream_stats);
        let certificates = streams
            .unwrap_or_default()
            .certificates
            .into_iter()
            .map(|(name, expires_in_s)| Certificate { name, expires_in_s })
            .collect();
        Ok(Reloaded {
            name: view.name(view.me.node).to_string(),
            certificates,
            users: outcome.users,
            files: outcome.files,
            changed: outcome.changed,
            restart: outcome.restart,
        })
    }

    /// Runs [`Self::reload`] on a blocking thread, and waits for its result.
    pub(super) async fn reload_in_background(&self) -> Result<Reloaded, String> {
        let fan_out = self.clone();
        blocking(move || fan_out.reload()).await
    }
}

/// `POST /v1/reload`
pub(super) async fn this_node(
    handler: State<AdminHandler>,
    params: Params,
) -> JsonResult<Reloaded> {
    params.forbid("all", "/v1/members/reload reloads all members")?;
    let reloaded = handler.fan_out.reload_in_background().await;
    reloaded.map(Json).map_err(conflict)
}

/// `POST /v1/members/reload`
pub(super) async fn all_members(handler: State<AdminHandler>) -> Json<ClusterReloaded> {
    let replies = handler.fan_out.query_all(MemberQuery::Reload).await;
    let replies = replies.select(content_of!(MemberReply::Reloaded));

    let mut response = ClusterReloaded {
        unreachable: replies.unreachable,
        ..ClusterReloaded::default()
    };
    for (node, result) in replies.by_node {
        match result {
            Ok(reloaded) => response.reloaded.push(reloaded),
            Err(error) => {
                let name = replies.view.name(node).to_string();
                response.failed.insert(name, error);
            }
        }
    }

    response
        .reloaded
        .dyn_sort_by(|left, right| left.name.cmp(&right.name));
    Json(response)
}
