//! Why a request to the API did not do what was asked.

use serde::Deserialize;

use crate::body::BoxError;
use crate::reading::Unreadable;

/// Result of a request to the API.
pub type ApiResult<T> = Result<T, ApiError>;

/// Why a request to the API did not do what was asked.
#[derive(Debug, thiserror::Error)]
pub enum ApiError {
    /// The server answered with a failure.
    #[error("{}", .0.message)]
    Status(Box<Failure>),
    /// The request could not be built or sent, or its answer not be read to the end.
    #[error("request to the API server")]
    Transport(#[source] BoxError),
    /// An object could not be written as JSON, or an answer is not what was expected.
    #[error("converting an API object")]
    Json(#[from] serde_json::Error),
}

/// `metav1.Status` of a failed request, as it arrived.
#[derive(Clone, Debug, Default, Deserialize, PartialEq, Eq)]
#[serde(default)]
pub struct Failure {
    /// HTTP status.
    pub code: u16,
    /// `metav1.StatusReason`, e.g. `NotFound`; empty when the server gave none.
    pub reason: String,
    /// The text for people; never empty.
    pub message: String,
    details: Option<Details>,
    metadata: Option<ListMeta>,
}

#[derive(Clone, Debug, Default, Deserialize, PartialEq, Eq)]
struct ListMeta {
    #[serde(rename = "continue")]
    token: Option<String>,
}

#[derive(Clone, Debug, Default, Deserialize, PartialEq, Eq)]
#[serde(default, rename_all = "camelCase")]
struct Details {
    retry_after_seconds: Option<u64>,
    causes: Option<Vec<Cause>>,
}

#[derive(Clone, Debug, Default, Deserialize, PartialEq, Eq)]
#[serde(default)]
struct Cause {
    reason: String,
}

/// Bytes of an answer that is no `Status` which are shown.
const TEXT_MAX: usize = 1024;

impl Failure {
    /// Reads the body of an answer with this HTTP status.
    #[must_use]
    pub fn parse(code: u16, body: &[u8]) -> Failure {
        let mut failure: Failure = serde_json::from_slice(body).unwrap_or_default();
        failure.code = code;
        if failure.message.is_empty() {
            let text = String::from_utf8_lossy(&body[..body.len().min(TEXT_MAX)]);
            let text = if text.starts_with('{') { "" } else { text.trim() };
            failure.message = match text {
                "" => format!("the API server returned {code}"),
                text => format!("the API server returned {code}: {text}"),
            };
        }
        failure
    }
}

impl From<Box<Unreadable>> for ApiError {
    fn from(object: Box<Unreadable>) -> Self {
        Self::Json(serde::de::Error::custom(object))
    }
}

impl ApiError {
    /// The cause of a refusal at the limit of a namespace's footprint, and the reason of its event.
    pub const NAMESPACE_FULL: &str = "NamespaceFull";

    pub(crate) fn transport(cause: impl Into<BoxError>) -> ApiError {
        ApiError::Transport(cause.into())
    }

    fn failure(&self) -> Option<&Failure> {
        match self {
            ApiError::Status(failure) => Some(failure),
            ApiError::Transport(_) | ApiError::Json(_) => None,
        }
    }

    /// HTTP status, when there was an answer.
    #[must_use]
    pub fn code(&self) -> Option<u16> {
        self.failure().map(|failure| failure.code)
    }

    /// `reason` of the Status, or nothing.
    #[must_use]
    pub fn reason(&self) -> &str {
        self.failure().map_or("", |failure| &failure.reason)
    }

    /// Seconds that the server wants the caller to wait before the next attempt.
    #[must_use]
    pub fn retry_after(&self) -> Option<u64> {
        self.failure()?.details.as_ref()?.retry_after_seconds
    }

    /// After a continue token has expired: the token that goes on at the same key in the newest state.
    #[must_use]
    pub fn continue_token(&self) -> Option<&str> {
        self.failure()?.metadata.as_ref()?.token.as_deref()
    }

    /// The object (or its namespace) does not exist.
    #[must_use]
    pub fn is_not_found(&self) -> bool {
        self.code() == Some(404)
    }

    /// Someone else wrote the object first, or it is another one of the same name.
    #[must_use]
    pub fn is_conflict(&self) -> bool {
        self.code() == Some(409) && self.reason() != "AlreadyExists"
    }

    /// An object of that name exists.
    #[must_use]
    pub fn is_already_exists(&self) -> bool {
        self.code() == Some(409) && self.reason() == "AlreadyExists"
    }

    /// The revision asked for is compacted away.
    #[must_use]
    pub fn is_gone(&self) -> bool {
        self.code() == Some(410)
    }

    /// The object is refused as it is; trying again does not help.
    #[must_use]
    pub fn is_invalid(&self) -> bool {
        self.code() == Some(422)
    }

    /// Nobody who can decide has answered: no connection, a server without its cluster, or one that does not know us
    /// (a certificate that has ended).
    #[must_use]
    pub fn is_no_answer(&self) -> bool {
        match self {
            ApiError::Status(failure) => matches!(failure.code, 401 | 429 | 500..),
            ApiError::Transport(_) => true,
            ApiError::Json(_) => false,
        }
    }

    /// Nothing can be created because the namespace is being deleted.
    #[must_use]
    pub fn is_namespace_terminating(&self) -> bool {
        self.is_forbidden_by("NamespaceTerminating")
    }

    /// The namespace has reached the limit of its footprint.
    #[must_use]
    pub fn is_namespace_full(&self) -> bool {
        self.is_forbidden_by(Self::NAMESPACE_FULL)
    }

    fn is_forbidden_by(&self, reason: &str) -> bool {
        let Some(failure) = self.failure().filter(|failure| failure.code == 403) else { return false };
        let mut causes = failure.details.iter().flat_map(|details| details.causes.iter().flatten());
        causes.any(|cause| cause.reason == reason)
    }
}

/// Turns "it does not exist" into `None`.
///
/// # Errors
/// Every other failure.
pub fn optional<T>(result: ApiResult<T>) -> ApiResult<Option<T>> {
    match result {
        Ok(value) => Ok(Some(value)),
        Err(error) if error.is_not_found() => Ok(None),
        Err(error) => Err(error),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn error(code: u16, body: &str) -> ApiError {
        ApiError::Status(Box::new(Failure::parse(code, body.as_bytes())))
    }

    #[test]
    fn answers_are_told_apart_by_code_reason_and_causes() {
        let exists = error(409, r#"{"reason":"AlreadyExists","message":"pods \"a\" already exists"}"#);
        assert!(exists.is_already_exists() && !exists.is_conflict());
        assert!(error(409, r#"{"reason":"Conflict"}"#).is_conflict());
        let ending = r#"{"details":{"causes":[{"reason":"NamespaceTerminating","message":"x"}]}}"#;
        assert!(error(403, ending).is_namespace_terminating() && !error(409, ending).is_namespace_terminating());
        assert_eq!(error(429, r#"{"details":{"retryAfterSeconds":3}}"#).retry_after(), Some(3));
    }

    #[test]
    fn an_answer_that_is_no_status_is_quoted() {
        assert_eq!(error(502, "bad gateway\n").to_string(), "the API server returned 502: bad gateway");
        assert_eq!(error(500, "{}").to_string(), "the API server returned 500");
        assert_eq!(error(500, "").to_string(), "the API server returned 500");
    }
}
