//! Collects the members' lists of users for the admin routes.

use async_trait::async_trait;
use callring_proto::app::SignalError;
use callring_proto::base::sort::DynSort as _;
use callring_proto::io::{UserFilter, UserSummary};
use callring_runtime::http::server::HttpError;
use callring_runtime::node::replies::{Replies, newest};

/// The maximum number of entries in one list.
pub(super) const USERS_MAX: usize = 10_000;

/// The cluster operations that the routes need.
#[async_trait]
pub(crate) trait RegistrarCluster: Clone + Send + Sync + 'static {
    /// Returns each member's matching users.
    async fn users(&self, filter: UserFilter) -> Replies<Vec<UserSummary>>;
    /// Fails with 503 if a list may lack the users of the `unreachable` members.
    async fn check_complete(&self, unreachable: &[String]) -> Result<(), HttpError>;
    /// Removes a user's binding for `uri`, or all of the user's bindings.
    async fn unregister(&self, user: &str, uri: Option<&str>) -> Result<(), SignalError>;
}

/// The users of all members.
pub(super) struct MergedUsers {
    /// The users, sorted by name.
    pub(super) users: Vec<UserSummary>,
    /// Whether the limit may have truncated the list.
    pub(super) more: bool,
}

/// Merges the members' lists, and keeps the first `limit` users. Both the owner and the replicas of
/// a user may list it, and the newest version is kept.
pub(super) fn merge(lists: impl Iterator<Item = Vec<UserSummary>>, limit: usize) -> MergedUsers {
    let lists: Vec<_> = lists.collect();
    let is_truncated = lists.iter().any(|users| users.len() >= limit);

    let recency = |user: &UserSummary| (user.key, (user.epoch, user.version));
    let mut users = newest(lists.into_iter().flatten(), recency);
    users.dyn_sort_by(|left, right| left.user.cmp(&right.user));

    let more = (is_truncated && users.len() >= limit) || users.len() > limit;
    users.truncate(limit);
    MergedUsers { users, more }
}
