//! Calls that begin by an order from outside. Two doors; the shards do it.

use bytes::Bytes;
use callring_proto::app::BeginError;
use callring_proto::base::ids::CallId;
use callring_proto::io::{Answer, Ask};

use super::Node;

impl Node {
    /// Begins a call with an INVITE of ours, as the application reads the order
    /// ([`App::begin`](callring_proto::app::App::begin)). When this returns, as many members hold
    /// its record as the policy asks for, and the INVITE is on its way; what becomes of it is the
    /// application's to hear.
    ///
    /// # Errors
    /// [`BeginError`]: why there is no call, or why it is not sure that there is one.
    pub async fn begin(&self, order: impl Into<Bytes>) -> Result<CallId, BeginError> {
        let order = order.into();
        let answers = self.ask(Ask::Begin { order }).await;
        match answers.into_iter().next() {
            Some(Answer::Begun(begun)) => begun,
            _ => Err(BeginError::Mute),
        }
    }

    /// Begins the one call that the application `app` has for `id`, without a leg
    /// ([`App::check_order`](callring_proto::app::App::check_order)), and says whether it is new.
    /// Whoever asks again, at any member, at once or until an hour after its end, is given the same
    /// call. When this returns well, as many members hold its record as the policy asks for.
    ///
    /// # Errors
    /// [`BeginError::Order`]: the application does not take the order. After any other there may be
    /// a call or none: ask again with the same `id`.
    pub async fn begin_once(
        &self,
        app: &str,
        id: &str,
        order: impl Into<Bytes>,
    ) -> Result<(CallId, bool), BeginError> {
        let answers = self.running.begin_once(app, id, order.into()).await;
        match answers.into_iter().next() {
            Some(Answer::BegunOnce(begun)) => begun,
            _ => Err(BeginError::Mute),
        }
    }
}
