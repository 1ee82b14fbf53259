//! Logs the requests that fail for a reason of the server's own (429 and 5xx), with the cause. `apiserver_request_total` counts
//! them by code.

use super::confidential::{WITHHELD, is_confidential_write};
use crate::routing::query::{self, Query};
use crate::routing::request::RequestInfo;
use coracle_apimachinery::body::Body;
use coracle_apimachinery::status::ServerFailure;
use http::{Method, Response, StatusCode, Uri};
use parking_lot::Mutex;
use std::collections::HashMap;
use std::time::{Duration, Instant};

/// Each status code is logged at most this often: an overload must not fill the disk.
const LOG_INTERVAL: Duration = Duration::from_secs(1);
/// Characters of path and cause that are logged; callers choose their length.
const TEXT_MAX: usize = 512;

/// For each status code, when it may be logged again and how many failures were left out since the last line.
#[derive(Default)]
pub struct FailureLog(Mutex<HashMap<StatusCode, (Instant, u64)>>);

impl FailureLog {
    /// Logs the response if it is such a failure.
    pub fn observe(&self, method: &Method, uri: &Uri, response: &Response<Body>) {
        let Some(ServerFailure(cause)) = response.extensions().get() else { return };
        let Some(suppressed) = self.admit(response.status(), Instant::now()) else { return };
        let cause = if may_quote_object(method, uri, response.status()) { WITHHELD } else { cause.as_str() };
        let [path, cause] = [uri.path(), cause].map(|text| text.chars().take(TEXT_MAX).collect::<String>());
        tracing::warn!(%method, path, code = response.status().as_u16(), cause, suppressed, "a request failed");
    }

    /// How many failures were left out before this one; `None` when it is left out itself.
    fn admit(&self, code: StatusCode, now: Instant) -> Option<u64> {
        let mut codes = self.0.lock();
        let (due, suppressed) = codes.entry(code).or_insert((now, 0));
        if now < *due {
            *suppressed += 1;
            return None;
        }
        *due = now + LOG_INTERVAL;
        Some(std::mem::take(suppressed))
    }
}

/// Applies that do not fit their kind, and patches of webhooks, fail with 500 and the offending value.
fn may_quote_object(method: &Method, uri: &Uri, code: StatusCode) -> bool {
    let path = query::decode(uri.path(), false).unwrap_or_default();
    code == StatusCode::INTERNAL_SERVER_ERROR
        && RequestInfo::new(method, &path, &Query::parse(uri.query()))
            .is_ok_and(|info| is_confidential_write(info.verb, info.group, info.resource, info.subresource))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_flood_of_one_code_is_counted_and_hides_no_other() {
        let (log, now) = (FailureLog::default(), Instant::now());
        let flood = [(); 3].map(|()| log.admit(StatusCode::TOO_MANY_REQUESTS, now));
        assert_eq!(flood, [Some(0), None, None]);
        assert_eq!(log.admit(StatusCode::SERVICE_UNAVAILABLE, now), Some(0));
        assert_eq!(log.admit(StatusCode::TOO_MANY_REQUESTS, now + LOG_INTERVAL), Some(2));
    }

    #[test]
    fn causes_that_may_quote_a_secret_are_not_logged() {
        for (method, path, code, expected) in [
            (Method::PATCH, "/api/v1/namespaces/a/secrets/s", 500, true),
            (Method::PATCH, "/api/v1/namespaces/a/%73ecrets/s", 500, true),
            (Method::POST, "/apis/authentication.k8s.io/v1/tokenreviews", 500, true),
            (Method::PATCH, "/api/v1/namespaces/a/secrets/s", 503, false),
            (Method::GET, "/api/v1/namespaces/a/secrets/s", 500, false),
            (Method::PATCH, "/api/v1/namespaces/secrets/pods/p", 500, false),
        ] {
            let code = StatusCode::from_u16(code).unwrap();
            assert_eq!(may_quote_object(&method, &Uri::from_static(path), code), expected, "{method} {path} {code}");
        }
    }
}
