//! Implements the cluster operations of the registrar, media, capture, trace and PKI modules.
//!
//! Each of those modules declares a trait with the operations that it needs, so that it does not
//! depend on the admin handler. Most operations send one [`MemberQuery`] and unwrap the replies.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use callring_media::admin::MediaCluster;
use callring_media::engine::EngineReport;
use callring_media::stream::Streams;
use callring_proto::app::SignalError;
use callring_proto::base::ids::{CallId, NodeId};
use callring_proto::cluster::view::View;
use callring_proto::io::{CallFilter, TraceRules, UserFilter, UserSummary};
use callring_runtime::http::server::HttpError;
use callring_runtime::node::replies::Replies;
use callring_runtime::pki::CredentialBundle;
use callring_runtime::pki::issuer::{IssuerCluster, SecretFile};
use callring_runtime::service_errors::CallError;

use super::fan_out::{MemberQuery, MemberReply, content_of};
use super::record_list;
use super::service::AdminHandler;
use crate::capture::admin::CaptureCluster;
use crate::capture::{Batch, Poll};
use crate::registrar::admin::RegistrarCluster;
use crate::trace::cluster::{MemberEntries, TraceCluster};
use crate::trace::{Bucket, CallSearch, Entry, EntryQuery, Failure, TraceFilter};

/// The time limit for a member's reply to the issuer, which is the node that has the CA's private
/// key and distributes new keys.
const ISSUER_TIMEOUT: Duration = Duration::from_secs(2);

#[async_trait]
impl RegistrarCluster for AdminHandler {
    async fn users(&self, filter: UserFilter) -> Replies<Vec<UserSummary>> {
        let query = |listing_owners| {
            MemberQuery::Users(UserFilter {
                listing_owners,
                ..filter.clone()
            })
        };
        let pick = content_of!(MemberReply::Users);
        let mut replies = record_list::collect(&self.fan_out, query, pick).await;
        // Release 0.1.2 ignores `search`.
        for users in replies.by_node.values_mut() {
            users.retain(|user| filter.search.is_none() || filter.matches(&user.user));
        }
        replies
    }

    async fn check_complete(&self, unreachable: &[String]) -> Result<(), HttpError> {
        self.check_coverage(unreachable).await
    }

    async fn unregister(&self, user: &str, uri: Option<&str>) -> Result<(), SignalError> {
        self.fan_out.node_api.unregister(user, uri).await
    }
}

#[async_trait]
impl MediaCluster for AdminHandler {
    fn view(&self) -> Arc<View> {
        self.fan_out.node_api.view()
    }

    fn streams(&self) -> Option<&Arc<Streams>> {
        self.fan_out.streams.as_ref()
    }

    fn merge(&self, remote: &[EngineReport]) -> Vec<EngineReport> {
        self.fan_out.merge_media_reports(remote)
    }

    async fn exchange_all(&self) -> Replies<Vec<EngineReport>> {
        let query = MemberQuery::Media(self.merge(&[]));
        let replies = self.fan_out.query_all(query).await;
        replies.select(content_of!(MemberReply::Media))
    }

    async fn exchange(&self, member: NodeId, time_limit: Duration) -> Option<Vec<EngineReport>> {
        let query = MemberQuery::Media(self.merge(&[]));
        let reply = self.fan_out.query_one(member, &query, time_limit).await;
        reply.ok().and_then(content_of!(MemberReply::Media))
    }
}

#[async_trait]
impl CaptureCluster for AdminHandler {
    async fn poll(&self, poll: Poll) -> Result<Vec<Batch>, String> {
        let replies = self.fan_out.query_all(MemberQuery::Capture(poll)).await;
        if let Some(MemberReply::Error(reason)) = replies.own() {
            return Err(reason.clone());
        }

        Ok(replies
            .by_node
            .into_values()
            .filter_map(content_of!(MemberReply::Batch))
            .collect())
    }
}

#[async_trait]
impl TraceCluster for AdminHandler {
    fn view(&self) -> Arc<View> {
        self.fan_out.node_api.view()
    }

    async fn active_calls(&self, filter: CallFilter) -> BTreeMap<CallId, u64> {
        let calls = self.calls(filter).await.calls;
        calls
            .into_iter()
            .filter_map(|call| Some((call.key.parse().ok()?, call.age_s)))
            .collect()
    }

    async fn find(&self, filter: TraceFilter) -> Replies<Vec<(u64, u64)>> {
        let replies = self
            .fan_out
            .query_all(MemberQuery::FindTraces(filter))
            .await;
        replies.select(content_of!(MemberReply::FoundTraces))
    }

    async fn entries(&self, query: EntryQuery) -> Replies<MemberEntries> {
        let replies = self
            .fan_out
            .query_all(MemberQuery::TraceEntries(query))
            .await;
        replies.select(|reply| match reply {
            MemberReply::TraceEntries(entries, more, now_us) => Some(MemberEntries {
                entries,
                more,
                now_us,
            }),
            _ => None,
        })
    }

    async fn call_errors(&self, positions: Vec<u64>) -> Replies<Vec<(u64, CallError)>> {
        let query = MemberQuery::CallErrors(positions);
        let replies = self.fan_out.query_all(query).await;
        replies.select(content_of!(MemberReply::CallErrors))
    }

    async fn failures(&self, limit: usize) -> Replies<Vec<Failure>> {
        let replies = self.fan_out.query_all(MemberQuery::Failures(limit)).await;
        replies.select(content_of!(MemberReply::Failures))
    }

    async fn search(&self, search: CallSearch) -> Replies<Vec<Entry>> {
        let query = MemberQuery::History(Box::new(search));
        let replies = self.fan_out.query_all(query).await;
        replies.select(content_of!(MemberReply::History))
    }

    async fn activity(&self, since_us: u64, bucket_us: u64) -> Replies<Vec<Bucket>> {
        let query = MemberQuery::Activity {
            since_us,
            bucket_us,
        };
        let replies = self.fan_out.query_all(query).await;
        replies.select(content_of!(MemberReply::Activity))
    }

    async fn lease(&self, filter: TraceFilter, rules: TraceRules) -> Replies<bool> {
        let query = MemberQuery::FollowTrace(filter, rules);
        let replies = self.fan_out.query_all(query).await;
        replies.select(|reply| Some(matches!(reply, MemberReply::Done)))
    }

    async fn send_copies(&self, member: NodeId, entries: Vec<Entry>, time_limit: Duration) {
        let query = MemberQuery::StoreTraceEntries(entries);
        let _ = self.fan_out.query_one(member, &query, time_limit).await;
    }
}

#[async_trait]
impl IssuerCluster for AdminHandler {
    fn view(&self) -> Arc<View> {
        self.fan_out.node_api.view()
    }

    async fn install(&self, member: NodeId, bundle: CredentialBundle) -> Result<(), String> {
        let fan_out = &self.fan_out;
        let query = MemberQuery::InstallKeys(Box::new(bundle));
        let reply = match member == fan_out.node_api.view().me.node {
            true => fan_out.query_local(query).await,
            false => fan_out.query_one(member, &query, ISSUER_TIMEOUT).await?,
        };

        match reply {
            MemberReply::Error(reason) => Err(reason),
            _ => Ok(()),
        }
    }

    async fn cluster_key(&self, member: NodeId) -> Result<Option<SecretFile>, String> {
        let query = MemberQuery::ClusterKey;
        let reply = self.fan_out.query_one(member, &query, ISSUER_TIMEOUT).await;
        reply.map(content_of!(MemberReply::ClusterKey))
    }

    async fn drain(&self) {
        self.fan_out.node_api.set_draining(true).await;
    }

    async fn call_older_than(&self, age: Duration) -> (Option<String>, bool) {
        let filter = CallFilter {
            limit: 1,
            older_s: Some(age.as_secs()),
            ..CallFilter::default()
        };
        let mut found = self.calls(filter).await;

        let is_complete = self.unresponsive_shards().await == 0 && found.unreachable.is_empty();
        (found.calls.pop().map(|call| call.key), is_complete)
    }
}
