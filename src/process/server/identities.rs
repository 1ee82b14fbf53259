//! In-process clients: every loop under its own user, with RBAC and audit as for anyone.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use coracle_apimachinery::body::{Body, BoxError};
use coracle_apimachinery::client::{Backoff, Client};
use coracle_apiserver::{ApiServer, client};
use coracle_auth::Identity;
use http::{Request, Response, StatusCode};
use tower::Service;

/// Delays before a request that the API has no capacity for is sent again.
const RETRY_DELAY: (Duration, Duration) = (Duration::from_millis(20), Duration::from_secs(2));
/// How often it is sent in all, which takes some seconds.
const ATTEMPTS: usize = 9;

/// A client for a user name.
pub type ClientFor = Arc<dyn Fn(&str) -> Client + Send + Sync>;

/// Clients of this API by user name.
pub fn client_for(api: &ApiServer) -> ClientFor {
    let api = api.clone();
    Arc::new(move |user| {
        let metrics = match user {
            coracle_scheduler::USER => &coracle_scheduler::metrics::API_REQUESTS,
            _ => &coracle_controller_runtime::metrics::API_REQUESTS,
        };
        client(&api, Identity::task(user)).with_metrics(metrics)
    })
}

/// A client of the server itself for what it makes at its start: hundreds of objects, of which none should be made anew because
/// the API was too busy for another.
pub fn at_start(api: &ApiServer) -> Client {
    let (api, identity) = (api.clone(), Identity::apiserver());
    let service = tower::service_fn(move |request: Request<Body>| {
        let (mut api, identity) = (api.clone(), identity.clone());
        send_again(request, move |mut request| {
            request.extensions_mut().insert(identity.clone());
            api.call(request)
        })
    });
    Client::new(service).with_user_agent("kube-apiserver")
}

/// Sends a request until it is answered with something else than 429 or 503, or [`ATTEMPTS`] times.
async fn send_again<F: Future<Output = Result<Response<Body>, Infallible>>>(
    request: Request<Body>,
    mut send: impl FnMut(Request<Body>) -> F,
) -> Result<Response<Body>, BoxError> {
    let (parts, body) = request.into_parts();
    let bytes = body.collect(usize::MAX).await?;
    let mut retry = Backoff::new(RETRY_DELAY.0, RETRY_DELAY.1);
    for _ in 1..ATTEMPTS {
        let response = send(Request::from_parts(parts.clone(), Body::full(bytes.clone()))).await?;
        if !matches!(response.status(), StatusCode::TOO_MANY_REQUESTS | StatusCode::SERVICE_UNAVAILABLE) {
            return Ok(response);
        }
        tokio::time::sleep(retry.delay()).await;
    }
    Ok(send(Request::from_parts(parts, Body::full(bytes))).await?)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::future::ready;

    #[tokio::test(start_paused = true)]
    async fn a_request_that_finds_the_api_busy_is_sent_again_for_a_while() {
        for (busy, expected) in [(2, (StatusCode::CREATED, 3)), (100, (StatusCode::SERVICE_UNAVAILABLE, ATTEMPTS))] {
            let mut sent = 0;
            let answer = send_again(Request::post("/x").body(Body::full("{}")).unwrap(), |_| {
                sent += 1;
                let status = if sent > busy { StatusCode::CREATED } else { StatusCode::SERVICE_UNAVAILABLE };
                ready(Ok(Response::builder().status(status).body(Body::empty()).unwrap()))
            });
            let status = answer.await.unwrap().status();
            assert_eq!((status, sent), expected);
        }
    }
}
