//! Spawns tasks as boxed futures and closures.
//!
//! tokio compiles its task machinery once per future type and scheduler, about 4,000 lines of
//! LLVM IR for each `spawn` call. A boxed future has one type per output type.

use std::any::Any;
use std::pin::Pin;

use tokio::runtime::Handle;
use tokio::task::{AbortHandle, JoinError, JoinHandle, JoinSet};

/// Erases the type of a future.
fn boxed<'a, T>(
    future: impl Future<Output = T> + Send + 'a,
) -> Pin<Box<dyn Future<Output = T> + Send + 'a>> {
    Box::pin(future)
}

/// Like [`tokio::spawn`].
pub fn spawn<T: Send + 'static>(future: impl Future<Output = T> + Send + 'static) -> JoinHandle<T> {
    tokio::spawn(boxed(future))
}

/// Adds [`Handle::spawn`] for boxed futures.
pub trait HandleExt {
    fn spawn_boxed(&self, future: impl Future<Output = ()> + Send + 'static) -> JoinHandle<()>;
}

impl HandleExt for Handle {
    fn spawn_boxed(&self, future: impl Future<Output = ()> + Send + 'static) -> JoinHandle<()> {
        self.spawn(boxed(future))
    }
}

/// Adds [`JoinSet::spawn`] for boxed futures.
pub trait JoinSetExt<T> {
    fn spawn_boxed(&mut self, future: impl Future<Output = T> + Send + 'static) -> AbortHandle;
}

impl<T: Send + 'static> JoinSetExt<T> for JoinSet<T> {
    fn spawn_boxed(&mut self, future: impl Future<Output = T> + Send + 'static) -> AbortHandle {
        self.spawn(boxed(future))
    }
}

type AnyOutput = Box<dyn Any + Send>;

/// Like [`tokio::task::spawn_blocking`]: the work starts at once, and continues if the returned
/// future is dropped.
pub fn spawn_blocking<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> impl Future<Output = Result<T, JoinError>> {
    let task = spawn_erased(Box::new(move || Box::new(work())));
    async { Ok(*task.await?.downcast().expect("the work returns a T")) }
}

fn spawn_erased(work: Box<dyn FnOnce() -> AnyOutput + Send>) -> JoinHandle<AnyOutput> {
    tokio::task::spawn_blocking(work)
}

/// Like [`spawn_blocking`] for work that can fail, such as file I/O. Both its error and a panic are
/// returned as text.
#[cfg(feature = "server")]
pub async fn blocking<T: Send + 'static, E: ToString + Send + 'static>(
    work: impl FnOnce() -> Result<T, E> + Send + 'static,
) -> Result<T, String> {
    let result = spawn_blocking(work)
        .await
        .map_err(|error| error.to_string())?;
    result.map_err(|error| error.to_string())
}
