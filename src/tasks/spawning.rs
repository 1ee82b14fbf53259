//! tokio compiles its task machinery for each type of future or closure, about 10 KiB each time. Boxed, they share one copy for
//! each type of result.

use futures::future::BoxFuture;
use tokio::task::JoinHandle;

/// [`tokio::spawn`] of the boxed future.
pub fn spawn<T: Send + 'static>(future: impl Future<Output = T> + Send + 'static) -> JoinHandle<T> {
    tokio::spawn(boxed(future))
}

/// [`tokio::task::spawn_blocking`] of the boxed closure.
pub fn spawn_blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> JoinHandle<T> {
    tokio::task::spawn_blocking::<Box<dyn FnOnce() -> T + Send>, T>(Box::new(work))
}

/// Erases the type of a future, for the `spawn` of a tracker, a set or a runtime.
pub fn boxed<'a, T>(future: impl Future<Output = T> + Send + 'a) -> BoxFuture<'a, T> {
    Box::pin(future)
}
