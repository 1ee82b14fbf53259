//! `object_store`'s requests over our HTTP client, so that they use our resolver, certificate rules and proxies.

use std::time::Duration;

use coracle_http::pool::{HttpClient, SendError, SendErrorKind};
use http_body_util::{BodyExt, LengthLimitError, Limited};
use object_store::ClientOptions;
use object_store::client::{HttpConnector, HttpError, HttpErrorKind, HttpRequest, HttpResponse, HttpService};

/// The largest response, in bytes: a part of a download, or a page of a listing.
pub(super) const MAX_RESPONSE: usize = 8 << 20;
/// Characters of a field of an error document that are shown.
const MAX_MESSAGE: usize = 300;

/// Reads every response completely, so that a broken transfer is retried like any other failure.
#[derive(Clone)]
pub(super) struct Transport {
    pub(super) client: HttpClient,
    pub(super) timeout: Duration,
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
        tokio::time::timeout(self.timeout, self.exchange(request)).await.unwrap_or_else(|_| {
            let text =
                format!("the request took more than {:?}; on a slow link, raise snapshot-s3-timeout", self.timeout);
            Err(error(HttpErrorKind::Timeout, text))
        })
    }
}

impl Transport {
    async fn exchange(&self, request: HttpRequest) -> Result<HttpResponse, HttpError> {
        let (parts, body) = request.into_parts();
        let request = http::Request::from_parts(parts, body.collect().await?.to_bytes().into());
        let (parts, body) = self.client.send(request).await.map_err(send_error)?.into_parts();
        let mut body = match Limited::new(body, MAX_RESPONSE).collect().await {
            Ok(body) => body.to_bytes(),
            Err(cause) if cause.is::<LengthLimitError>() => {
                return Err(error(HttpErrorKind::Decode, format!("the response exceeds {MAX_RESPONSE} bytes")));
            }
            Err(cause) => {
                return Err(error(HttpErrorKind::Interrupted, format!("the response was interrupted: {cause}")));
            }
        };
        if parts.status == http::StatusCode::RANGE_NOT_SATISFIABLE {
            body = "the object is empty or truncated".into();
        } else if !parts.status.is_success() {
            body = summary(&String::from_utf8_lossy(&body)).into();
        }
        Ok(HttpResponse::from_parts(parts, body.into()))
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

/// Code and message of an error document. Its other fields may quote the request, including the session token.
fn summary(document: &str) -> String {
    let field = |name: &str| {
        let (_, rest) = document.split_once(&format!("<{name}>"))?;
        Some(rest.chars().take_while(|c| *c != '<').take(MAX_MESSAGE).collect::<String>())
    };
    let fields: Vec<String> = ["Code", "Message"].into_iter().filter_map(field).collect();
    if fields.is_empty() { "the response is not an S3 error document".to_owned() } else { fields.join(": ") }
}
