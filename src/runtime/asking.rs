//! Questions and orders to the shards of this node, and how long their answers are waited for.

use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use callring_proto::base::ids::CallId;
use callring_proto::io::{Answer, Ask, SEARCH_TIMEOUT};
use callring_proto::shard::{order_once, unregister};
use tokio::sync::oneshot;

use super::Running;
use super::shard_loop::LocalInput;

/// How long shards are waited for.
const ASK_TIMEOUT: Duration = Duration::from_millis(1_500);

/// The same for what is to be done and not only told: longer than a shard waits for members.
const DEED_TIMEOUT: Duration = Duration::from_secs(6);

impl Running {
    pub(crate) async fn ask(&self, request: Ask) -> Vec<Answer> {
        let shards = u16::try_from(self.ports.len()).unwrap_or(u16::MAX);
        let shard = match &request {
            Ask::Call(key) | Ask::Signal { key, .. } | Ask::BeginOnce { key, .. } => {
                Some(usize::from(key.shard(shards)))
            }
            Ask::Begin { .. } => {
                let turn = self.turn.fetch_add(1, Ordering::Relaxed);
                turn.checked_rem(self.ports.len())
            }
            Ask::Ban { .. } => Some(0),
            Ask::Summary | Ask::Calls(_) | Ask::Users(_) | Ask::Sources(_) => None,
        };
        let patience = match &request {
            Ask::Signal { .. } | Ask::Begin { .. } | Ask::BeginOnce { .. } => DEED_TIMEOUT,
            Ask::Call(_) | Ask::Summary | Ask::Sources(_) | Ask::Ban { .. } => ASK_TIMEOUT,
            Ask::Calls(_) | Ask::Users(_) => SEARCH_TIMEOUT,
        };
        let ports = match shard {
            Some(shard) => self.ports.get(shard..=shard).unwrap_or_default(),
            None => &self.ports,
        };
        let mut answers = Vec::with_capacity(ports.len());
        let mut waiting = Vec::with_capacity(ports.len());
        for port in ports {
            let (reply, answer) = oneshot::channel();
            if port
                .local
                .try_send(LocalInput::Ask(request.clone(), reply))
                .is_ok()
            {
                waiting.push(answer);
            }
        }
        let deadline = tokio::time::sleep(patience);
        tokio::pin!(deadline);
        for answer in waiting {
            tokio::select! {
                answer = answer => answers.extend(answer),
                () = &mut deadline => break,
            }
        }
        answers
    }

    /// Takes a user's phones away, or the one that registered this URI.
    pub(crate) async fn unregister(&self, user: &str, uri: Option<&str>) -> Vec<Answer> {
        let ask = unregister(&self.sealer.borrow(), user, uri);
        self.ask(ask).await
    }

    pub(crate) async fn begin_once(&self, app: &str, id: &str, order: Bytes) -> Vec<Answer> {
        let ask = order_once(&self.sealer.borrow(), app, id, order);
        self.ask(ask).await
    }

    pub(crate) fn call_of(&self, call_id: &str, tag: &str) -> Option<CallId> {
        let locator = self.sealer.borrow().open_tag(call_id.as_bytes(), tag)?;
        Some(locator.call)
    }
}
