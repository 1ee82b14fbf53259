//! `/coracle/evidence`: what this node has observed about applications.

use std::sync::Arc;
use std::time::Duration;

use coracle_common::evidence::volume::NodeVolume;
use coracle_common::evidence::{Collected, MACHINE_BYTES, Source};
use coracle_volumes::VolumeHost;
use coracle_volumes::sizes::Sizes;
use http::{Method, Request, Response, StatusCode};
use http_body_util::{BodyExt, Limited};
use hyper::body::Incoming;

use super::{Body, Refusal, answer};

/// How long each source may take. It is well below the time for which a server waits.
const SOURCE_TIMEOUT: Duration = Duration::from_secs(1);

/// Responds with the evidence of the sources. One that is too slow is left out.
/// A `POST` lists the volumes that the node should have, and gets their state too.
///
/// # Errors
/// That list is invalid.
pub async fn respond(
    sources: &[Source],
    host: &VolumeHost,
    namespace: Option<&str>,
    request: Request<Incoming>,
) -> Result<Response<Body>, Refusal> {
    let mut sources = sources.to_vec();
    if request.method() == Method::POST {
        let body = Limited::new(request.into_body(), MACHINE_BYTES).collect().await;
        let body = body.map_err(|error| Refusal::bad_request(error.to_string()))?.to_bytes();
        let expected: Vec<NodeVolume> =
            serde_json::from_slice(&body).map_err(|error| Refusal::bad_request(error.to_string()))?;
        let host = host.clone();
        sources.push(Arc::new(move |_| {
            let (host, expected) = (host.clone(), expected.clone());
            Box::pin(async move { Sizes::global().check(&host, expected).await })
        }));
    }
    let request = |source: &Source| tokio::time::timeout(SOURCE_TIMEOUT, source(namespace.map(str::to_owned)));
    let mut collected = Collected::default();
    for mut evidence in futures::future::join_all(sources.iter().map(request)).await.into_iter().flatten() {
        evidence.restrict(namespace);
        collected.add(evidence);
    }
    Ok(answer(StatusCode::OK, "application/json", collected.into_evidence().encode(MACHINE_BYTES)))
}
