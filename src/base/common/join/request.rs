//! One JSON request over a pinned connection.

use std::time::Duration;

use coracle_http::Io;
use coracle_http::client::{self, Http1Options};
use http::{Request, StatusCode, header};
use http_body_util::{BodyExt, Limited};
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::pinned::PinnedConnection;
use super::token::Login;

/// The longest answer.
const MAX_ANSWER: usize = 1 << 20;
/// A server responds within 60 s, so this ends only the wait for one that has died.
pub(super) const TIMEOUT: Duration = Duration::from_secs(90);

/// Why there is no answer.
#[derive(Debug, thiserror::Error)]
pub enum RequestError {
    /// The exchange broke.
    #[error("exchange with the server")]
    Http(#[source] Box<dyn std::error::Error + Send + Sync>),
    /// The server said no; its own words.
    #[error("{message}")]
    Refused {
        /// HTTP status code.
        code: StatusCode,
        /// `Status.message`, or the text of the answer.
        message: String,
    },
    /// Not what was expected.
    #[error("invalid response from the server")]
    Answer(#[source] serde_json::Error),
}

/// POSTs `body` to `path`.
///
/// # Errors
/// See [`RequestError`].
pub async fn post<T: DeserializeOwned>(
    to: PinnedConnection,
    path: &str,
    login: &Login,
    body: &impl Serialize,
) -> Result<T, RequestError> {
    let response = tokio::time::timeout(TIMEOUT, send(to.stream, path, Some(login), body)).await;
    response.map_err(|elapsed| RequestError::Http(elapsed.into()))?
}

/// A `login` may only go over a pinned connection.
pub async fn send<T: DeserializeOwned>(
    stream: Io,
    path: &str,
    login: Option<&Login>,
    body: &impl Serialize,
) -> Result<T, RequestError> {
    let broke = |error: hyper::Error| RequestError::Http(error.into());
    let bytes = serde_json::to_vec(body).map_err(|error| RequestError::Http(error.into()))?;
    let mut request = Request::post(path);
    if let Some(login) = login {
        request = request.header(header::AUTHORIZATION, login.authorization());
    }
    let request = request
        .header(header::HOST, crate::join::protocol::SERVER_NAME)
        .header(header::CONTENT_TYPE, "application/json")
        .header(header::ACCEPT, "application/json")
        .body(bytes.into())
        .map_err(|error| RequestError::Http(error.into()))?;
    let (response, _connection) = client::http1_once(Http1Options::new(), stream, request).await.map_err(broke)?;
    let code = response.status();
    let bytes = Limited::new(response.into_body(), MAX_ANSWER).collect().await.map_err(RequestError::Http)?.to_bytes();
    if code.is_success() {
        return serde_json::from_slice(&bytes).map_err(RequestError::Answer);
    }
    Err(RequestError::Refused { code, message: crate::endpoint::message(&bytes) })
}
