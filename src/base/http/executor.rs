//! The one executor type.

use futures::FutureExt;
use tokio_util::sync::CancellationToken;

/// Spawns the tasks of an HTTP/2 connection on the current runtime.
#[derive(Clone, Debug, Default)]
pub struct Executor(Option<CancellationToken>);

impl Executor {
    /// Its tasks, and with them the connection and all its streams, end when `scope` is cancelled.
    pub fn scoped(scope: CancellationToken) -> Self {
        Self(Some(scope))
    }
}

impl<F: Future<Output = ()> + Send + 'static> hyper::rt::Executor<F> for Executor {
    fn execute(&self, task: F) {
        match &self.0 {
            None => drop(tokio::spawn(task)),
            Some(scope) => drop(tokio::spawn(scope.clone().run_until_cancelled_owned(task.boxed()))),
        }
    }
}
