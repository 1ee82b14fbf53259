//! `object_store`'s requests over our HTTP client, so that they use our resolver, certificate rules and proxies.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use coracle_apimachinery::body::Body;
use coracle_http::pool::{self, HttpClient, SendError, SendErrorKind};
use http_body_util::{BodyExt, LengthLimitError, Limited};
use object_store::ClientOptions;
use object_store::client::{HttpConnector, HttpError, HttpErrorKind, HttpRequest, HttpResponse, HttpService};

use super::signer::Signer;
use super::{index, response};

/// The largest response other than an index, in bytes: a part of a download, or a page of a listing.
const MAX_RESPONSE: usize = 8 << 20;
/// Repetitions of a request: with the service's time, and with the bucket's region.
const MAX_CORRECTIONS: usize = 2;

/// Reads every response completely, so that a broken transfer is retried like any other failure.
#[derive(Clone)]
pub(super) struct Transport {
    pub(super) client: HttpClient,
    pub(super) timeout: Duration,
    /// Absent for the instance metadata service.
    pub(super) signer: Option<Arc<Signer>>,
}

impl std::fmt::Debug for Transport {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Transport")
    }
}

impl HttpConnector for Transport {
    fn connect(&self, _: &ClientOptions) -> object_store::Result<object_store::client::HttpClient> {
        Ok(object_store::client::HttpClient::new(self.clone()))
    }
}

#[async_trait::async_trait]
impl HttpService for Transport {
    async fn call(&self, request: HttpRequest) -> Result<HttpResponse, HttpError> {
        self.exchange(request).await
    }
}

impl Transport {
    async fn exchange(&self, request: HttpRequest) -> Result<HttpResponse, HttpError> {
        let (request, content) = request.into_parts();
        let (content, mut corrections) = (content.collect().await?.to_bytes(), 0);
        let is_listing = request.uri.query().is_some_and(|query| query.contains("list-type="));
        loop {
            let (mut parts, body) = self.send(request.clone(), content.clone()).await?;
            let is_object = request.method == http::Method::GET && !is_listing && parts.status.is_success();
            let document = String::from_utf8_lossy(if is_object { &[] } else { &body });
            // S3 may send 200 before it knows the result.
            let has_failed = !parts.status.is_success() || document.contains("<Error>");
            let observe = |signer: &Arc<Signer>| signer.observe(&parts.headers, has_failed.then_some(&*document));
            if self.signer.as_ref().is_some_and(observe) && has_failed && corrections < MAX_CORRECTIONS {
                corrections += 1;
                continue;
            }
            let body: Bytes = if has_failed {
                let (status, text) = response::failure(parts.status, &document);
                parts.status = status;
                text.into()
            } else if is_listing {
                let text = "the response is not a complete ListObjectsV2 result; check snapshot-s3-endpoint";
                response::listing(&document).ok_or_else(|| error(HttpErrorKind::Decode, text.to_owned()))?.into()
            } else {
                body.clone()
            };
            return Ok(HttpResponse::from_parts(parts, body.into()));
        }
    }

    async fn send(
        &self,
        mut request: http::request::Parts,
        content: Bytes,
    ) -> Result<(http::response::Parts, Bytes), HttpError> {
        if let Some(signer) = &self.signer {
            let signed = signer.sign(&mut request, &content).await;
            signed
                .map_err(|cause| error(HttpErrorKind::Unknown, format!("sign the request: {}", cause.root_cause())))?;
        }
        let mut request = http::Request::from_parts(request, Body::from(content));
        let stalled = pool::stalled(&mut request, self.timeout);
        tokio::select! {
            response = self.transfer(request) => response,
            () = stalled => {
                let timeout = self.timeout;
                let text = format!("the request made no progress for {timeout:?}; for a slow service, raise snapshot-s3-timeout");
                Err(error(HttpErrorKind::Timeout, text))
            }
        }
    }

    async fn transfer(&self, request: http::Request<Body>) -> Result<(http::response::Parts, Bytes), HttpError> {
        let limit = if request.uri().path().ends_with(index::SUFFIX) { index::MAX_SIZE } else { MAX_RESPONSE };
        let (parts, body) = self.client.send(request).await.map_err(send_error)?.into_parts();
        match Limited::new(body, limit).collect().await {
            Ok(body) => Ok((parts, body.to_bytes())),
            Err(cause) if cause.is::<LengthLimitError>() => {
                Err(error(HttpErrorKind::Decode, format!("the response exceeds {limit} bytes")))
            }
            Err(cause) => Err(error(HttpErrorKind::Interrupted, format!("the response was interrupted: {cause}"))),
        }
    }
}

fn error(kind: HttpErrorKind, text: String) -> HttpError {
    HttpError::new_boxed(kind, text.into())
}

fn send_error(cause: SendError) -> HttpError {
    let (kind, remedy) = match cause.kind {
        SendErrorKind::Connect | SendErrorKind::Handshake => (HttpErrorKind::Connect, ""),
        SendErrorKind::Interrupted => (HttpErrorKind::Interrupted, ""),
        SendErrorKind::Invalid => (HttpErrorKind::Unknown, ""),
        SendErrorKind::Certificate => (HttpErrorKind::Unknown, "; for a private CA, set snapshot-s3-endpoint-ca"),
        SendErrorKind::NotTls => (HttpErrorKind::Unknown, "; for plain HTTP, set snapshot-s3-insecure"),
    };
    error(kind, format!("{cause}{remedy}"))
}
