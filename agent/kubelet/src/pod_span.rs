//! The span that names a pod in the log entries of its worker and of the tasks that the worker starts.

use coracle_common::pod::containers;
use k8s_openapi::api::core::v1::Pod;
use tokio::task::JoinHandle;
use tracing::Span;

/// A root span: a worker outlives the operation that starts it.
pub fn new(pod: &Pod) -> Span {
    tracing::info_span!(
        parent: None,
        "pod",
        name = %format_args!("{}/{}", containers::namespace(pod), containers::name(pod)),
        uid = %containers::uid(pod),
    )
}

/// Like [`tokio::task::spawn_blocking`], but `work` runs in the caller's span.
pub fn spawn_blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> JoinHandle<T> {
    let span = Span::current();
    coracle_tasks::spawn_blocking(move || span.in_scope(work))
}

#[cfg(test)]
mod tests {
    use serde_json::json;
    use tracing::subscriber::NoSubscriber;
    use tracing::{Dispatch, Instrument as _, dispatcher};

    use super::*;

    #[tokio::test]
    async fn entries_of_a_worker_and_its_blocking_work_name_the_pod() {
        // With only one dispatcher, `tracing` lets the thread of another test disable the span for the whole process.
        let _second = Dispatch::new(NoSubscriber::default());
        let file = tempfile::NamedTempFile::new().unwrap();
        let log =
            Dispatch::new(tracing_subscriber::fmt().with_writer(file.reopen().unwrap()).with_ansi(false).finish());
        let _default = dispatcher::set_default(&log);
        let pod: Pod =
            serde_json::from_value(json!({"metadata": {"namespace": "shop", "name": "web", "uid": "u1"}})).unwrap();
        let worker = async move {
            tracing::warn!("in the worker");
            spawn_blocking(move || dispatcher::with_default(&log, || tracing::warn!("in a thread"))).await.unwrap();
        };
        worker.instrument(new(&pod)).await;
        let written = std::fs::read_to_string(file.path()).unwrap();
        assert_eq!(written.matches("pod{name=shop/web uid=u1}").count(), 2, "{written}");
    }
}
