//! The version of the cluster's API, from a header of the responses that the node receives anyway.
//!
//! It is known before the caller sees the first response, and a rise arrives with the next renewal of the lease at the latest.
//! Servers of earlier releases send no header, which stands for the emulated version.

use coracle_apimachinery::failover::LEASE_NAMESPACE;
use coracle_apimachinery::kubernetes::{self, EMULATED_MINOR, MINOR, SERVED_HEADER};
use http::request::Parts;
use http::{Method, Response};

/// Follows a response. `before` is the served version when its request was sent.
pub(super) fn follow<B>(before: u32, request: &Parts, response: &Response<B>) {
    if let Some(minor) = changed(before, request, response) {
        kubernetes::set_served(minor);
    }
}

/// A lower version counts only from a server that has just applied a write. Others may lag, but that one has been restored.
fn changed<B>(before: u32, request: &Parts, response: &Response<B>) -> Option<u32> {
    let reported = response.headers().get(SERVED_HEADER).and_then(|value| value.to_str().ok()?.parse::<u32>().ok());
    let minor = if reported >= Some(MINOR) { MINOR } else { EMULATED_MINOR };
    let has_renewed = || {
        request.method == Method::PATCH
            && response.status().is_success()
            && request.uri.path().contains(LEASE_NAMESPACE)
    };
    (minor > before || (minor < before && has_renewed())).then_some(minor)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn after(before: u32, method: Method, code: u16, reported: Option<u32>) -> Option<u32> {
        let path = format!("/apis/coordination.k8s.io/v1/namespaces/{LEASE_NAMESPACE}/leases/n");
        let (request, ()) = http::Request::builder().method(method).uri(path).body(()).unwrap().into_parts();
        let mut response = Response::builder().status(code).body(()).unwrap();
        if let Some(minor) = reported {
            response.headers_mut().insert(SERVED_HEADER, minor.into());
        }
        changed(before, &request, &response)
    }

    #[test]
    fn any_response_raises_the_version_and_only_a_renewal_lowers_it() {
        assert_eq!(after(EMULATED_MINOR, Method::GET, 200, None), None);
        assert_eq!(after(EMULATED_MINOR, Method::PATCH, 200, Some(EMULATED_MINOR)), None);
        assert_eq!(after(EMULATED_MINOR, Method::GET, 404, Some(MINOR)), Some(MINOR));
        assert_eq!(after(EMULATED_MINOR, Method::GET, 200, Some(MINOR + 2)), Some(MINOR));
        assert_eq!(after(MINOR, Method::GET, 200, Some(EMULATED_MINOR)), None);
        assert_eq!(after(MINOR, Method::PATCH, 503, Some(EMULATED_MINOR)), None);
        assert_eq!(after(MINOR, Method::PATCH, 200, Some(EMULATED_MINOR)), Some(EMULATED_MINOR));
        assert_eq!(after(MINOR, Method::GET, 200, None), None);
        assert_eq!(after(MINOR, Method::PATCH, 200, None), Some(EMULATED_MINOR), "restored with the previous release");
    }
}
