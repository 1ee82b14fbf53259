//! The span that names a request in the log entries that it causes.

use coracle_apimachinery::body::Body;
use coracle_auth::Identity;
use futures::future::BoxFuture;
use http::Request;
use tracing::{Instrument as _, Span};

/// Characters of the path that are logged; clients choose its length.
const PATH_MAX: usize = 512;

/// Enabled at the debug level only. The query and the headers are left out, because they can hold credentials.
pub fn new(request: &Request<Body>) -> Span {
    tracing::debug_span!(
        "request",
        verb = %request.method(),
        path = %request.uri().path().chars().take(PATH_MAX).collect::<String>(),
        user = request.extensions().get::<Identity>().map(|identity| identity.user().name.as_str()),
    )
}

/// Runs `future` in `span`. A disabled span adds no allocation and no size to the future.
pub fn attach<T: 'static>(span: Span, future: BoxFuture<'static, T>) -> BoxFuture<'static, T> {
    if span.is_disabled() { future } else { Box::pin(future.instrument(span)) }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;
    use tracing::subscriber::NoSubscriber;
    use tracing::{Dispatch, Level};

    use super::*;

    fn log_of_request(level: Level) -> String {
        let request = Request::get("/api/v1/pods?token=secret").header("authorization", "Bearer secret");
        let request = request.extension(Identity::in_process("alice", &[])).body(Body::full(Vec::<u8>::new())).unwrap();
        let file = tempfile::NamedTempFile::new().unwrap();
        let log = tracing_subscriber::fmt().with_writer(file.reopen().unwrap()).with_ansi(false).with_max_level(level);
        tracing::subscriber::with_default(log.finish(), || {
            attach(new(&request), Box::pin(async { tracing::warn!("failed") })).now_or_never().unwrap();
        });
        std::fs::read_to_string(file.path()).unwrap()
    }

    #[test]
    fn entries_name_the_request_at_the_debug_level_without_credentials() {
        // With only one dispatcher, `tracing` lets the thread of another test disable the span for the whole process.
        let _second = Dispatch::new(NoSubscriber::default());
        let debug = log_of_request(Level::DEBUG);
        assert!(debug.contains(r#"request{verb=GET path=/api/v1/pods user="alice"}"#), "{debug}");
        assert!(!debug.contains("secret"), "{debug}");
        let info = log_of_request(Level::INFO);
        assert!(info.contains("failed") && !info.contains("alice"), "{info}");
    }
}
