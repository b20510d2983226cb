//! A cheap way for a task to let the other tasks of its thread go first.

use std::future::poll_fn;
use std::task::Poll;

/// Moves the task to the end of its thread's run queue. Unlike [`tokio::task::yield_now`], it does
/// not make the runtime poll its sockets, which costs a system call.
pub(crate) async fn requeue() {
    let mut has_yielded = false;
    poll_fn(|cx| {
        if std::mem::replace(&mut has_yielded, true) {
            return Poll::Ready(());
        }
        cx.waker().wake_by_ref();
        Poll::Pending
    })
    .await;
}
