//! [`BridgedCall`], the hooks' handle on a call.

use std::time::Duration;

use bytes::Bytes;
use callring_app::{
    Call, Message, Reply, SharedName, SignalRejection, Source, Task, TaskId, TimerId,
};
use callring_base::ids::CallId;

use crate::routing::Plan;

/// What a hook has decided about the bridge.
#[derive(Debug, Default)]
pub(super) struct Decisions {
    pub(super) route: Option<Result<Plan, Reply>>,
    pub(super) max_duration: Option<Duration>,
}

/// The handle of a hook on its call. Its commands are executed after the hook has returned.
///
/// Timers and tasks may have any ID. They are separate from those of the B2BUA.
#[derive(Debug)]
pub struct BridgedCall<'a, S> {
    /// The state of the hooks, saved with the call after the event.
    pub state: &'a mut S,
    /// A handle on the caller's leg.
    pub(super) call: Call<'a, ()>,
    pub(super) decisions: &'a mut Decisions,
    pub(super) duration: Option<Duration>,
    pub(super) target: &'a str,
}

impl<'a, S> BridgedCall<'a, S> {
    /// Dials the targets of `plan`, and bridges the caller to the first that answers. Does nothing
    /// if the call has been routed or cancelled.
    pub fn connect(&mut self, plan: Plan) {
        self.decisions.route.get_or_insert(Ok(plan));
    }

    /// Rejects or redirects the call. A status below 300 is replaced by 500. Does nothing if the
    /// call has been routed or cancelled.
    pub fn reject(&mut self, reply: Reply) {
        self.decisions.route.get_or_insert(Err(reply));
    }

    /// Hangs up the call when `limit` has passed since its answer. This replaces an earlier limit,
    /// such as [`Plan::max_duration`].
    pub fn limit_duration(&mut self, limit: Duration) {
        self.decisions.max_duration = Some(limit);
    }

    /// Ends both legs.
    pub fn hang_up(&mut self) {
        self.call.hang_up_all();
    }

    /// Returns the time from the answer until now or until the hang-up, including time under
    /// previous owners. Returns `None` if the call has not been answered.
    #[must_use]
    pub const fn duration(&self) -> Option<Duration> {
        self.duration
    }

    /// Returns the target that is being dialled or has answered, if there is one.
    #[must_use]
    pub fn target(&self) -> Option<&'a str> {
        Some(self.target).filter(|target| !target.is_empty())
    }

    /// Returns the caller's INVITE, until it is cancelled or has its final response.
    #[must_use]
    pub fn invite(&self) -> Option<Message> {
        let (_, invite) = self.call.open_invite()?;
        invite.to_tag().is_none().then_some(invite)
    }

    /// Returns the caller's address, peer and authenticated user.
    #[must_use]
    pub fn source(&self) -> Source<'a> {
        self.call.source()
    }

    /// See [`Call::id`].
    #[must_use]
    pub fn id(&self) -> CallId {
        self.call.id()
    }

    /// See [`Call::set_timer`].
    pub fn set_timer(&mut self, id: TimerId, after: Duration) {
        self.call.set_timer(id, after);
    }

    /// See [`Call::cancel_timer`].
    pub fn cancel_timer(&mut self, id: TimerId) {
        self.call.cancel_timer(id);
    }

    /// See [`Call::run_task`].
    pub fn run_task(&mut self, id: TaskId, task: Task) {
        self.call.run_task(id, task);
    }

    /// See [`Call::cancel_task`].
    pub fn cancel_task(&mut self, id: TaskId) {
        self.call.cancel_task(id);
    }

    /// See [`Call::shared`].
    pub fn shared<'c>(&'c mut self, name: &'c str) -> SharedName<'c, 'a, ()> {
        self.call.shared(name)
    }

    /// See [`Call::signal`].
    pub fn signal(&mut self, call: CallId, body: impl Into<Bytes>) {
        self.call.signal(call, body);
    }

    /// See [`Call::reject_signal`].
    pub fn reject_signal(&mut self, reason: SignalRejection) {
        self.call.reject_signal(reason);
    }
}
