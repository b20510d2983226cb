//! Runs a shard's DNS queries off its thread and returns the results to it.

use std::sync::Arc;

use callring_proto::base::dns::{Question, Reply};
use callring_proto::io::Input;
use tokio::runtime::Handle;
use tokio::sync::Semaphore;

use super::{LocalInput, ShardInbox};
use crate::dns::Dns;
use crate::stats::NodeCounters;
use crate::util::HandleExt as _;

/// The maximum number of concurrent queries per shard. Further queries fail immediately.
const QUERIES_MAX: usize = 512;

/// Executes the DNS queries of one shard.
#[derive(Clone, Debug)]
pub(crate) struct DnsRunner {
    dns: Dns,
    runtime: Handle,
    permits: Arc<Semaphore>,
    counters: Arc<NodeCounters>,
}

impl DnsRunner {
    /// Creates a runner that uses the current tokio runtime.
    pub(crate) fn new(counters: Arc<NodeCounters>) -> Self {
        Self {
            dns: Dns::of_machine(),
            runtime: Handle::current(),
            permits: Arc::new(Semaphore::new(QUERIES_MAX)),
            counters,
        }
    }

    /// Starts a query. The result is sent to `inbox`.
    pub(crate) fn query(&self, query: Question, inbox: &ShardInbox) {
        let permit = Arc::clone(&self.permits).try_acquire_owned();
        let runner = self.clone();
        let local = inbox.local.clone();
        self.runtime.spawn_boxed(async move {
            let reply = match permit {
                Ok(_permit) => runner.dns.query(&query).await,
                Err(_) => Reply::Failed,
            };

            let counters = &runner.counters;
            match &reply {
                Reply::Answer { answer, .. } if answer.is_empty() => counters.dns_none.increment(),
                Reply::Answer { .. } => counters.dns_answered.increment(),
                Reply::Failed => counters.dns_failed.increment(),
            }

            let input = Input::Resolved {
                question: query,
                reply,
            };
            // This fails if the node is stopping.
            let _ = local.send(LocalInput::Input(input)).await;
        });
    }
}
