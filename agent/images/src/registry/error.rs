//! Why a registry did not give what was requested.

use std::time::{Duration, SystemTime};

use coracle_common::pull_failure::PullFailure;
use http::header::RETRY_AFTER;
use http::{HeaderMap, StatusCode};
use serde_json::Value;

use super::transport::{Response, Scheme};

/// Largest description of an error that is read.
pub(super) const MAX_DESCRIPTION: u64 = 16 << 10;
/// How much of a registry's words is shown, in characters.
const SHOWN: usize = 300;
/// Errors of one pull that are shown.
const MAX_FAILURES: usize = 8;

/// Why an image or a part of it could not be had. Texts are shown to users of pods: no secrets, no bodies.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum RegistryError {
    /// `registries.yaml`, a file that it names or a proxy variable is not usable.
    #[error("{0}")]
    Config(String),
    /// The registry answered, and not with what was requested.
    #[error("unexpected status from {request}: {status}{message}")]
    Status { request: String, status: StatusCode, message: String, retry_after: Option<Duration> },
    /// No credentials were accepted.
    #[error("{reason}, repository does not exist or may require authorization: {0}", reason = PullFailure::Unauthorized)]
    Unauthorized(String),
    /// The token service issued no token.
    #[error("failed to authorize: {0}")]
    Token(Box<RegistryError>),
    /// There was no answer, or it broke off.
    #[error("{request}: {why}")]
    Transport { request: String, why: String, fault: Fault },
    /// The answer is not what it claims to be, or beyond all bounds.
    #[error("{0}")]
    Damaged(String),
    /// This node could not keep what came.
    #[error("{what}: {source}")]
    Io { what: String, source: std::io::Error },
}

/// How far an exchange got.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Fault {
    /// No connection, or none that can be trusted.
    Connect,
    /// The server does not speak TLS.
    NotTls,
    /// An established connection broke.
    Interrupted,
    /// The server accepted the connection and sent no response.
    Timeout,
}

impl RegistryError {
    /// The status of the response, if that is the error.
    pub fn status(&self) -> Option<StatusCode> {
        if let Self::Status { status, .. } = self { Some(*status) } else { None }
    }

    /// The registry does not have it.
    pub fn is_not_found(&self) -> bool {
        self.status() == Some(StatusCode::NOT_FOUND)
    }

    /// Trying again at once may help.
    pub fn is_passing(&self) -> bool {
        match self {
            Self::Transport { fault, .. } => matches!(fault, Fault::Interrupted | Fault::Timeout),
            Self::Status { status, .. } => matches!(status.as_u16(), 408 | 429 | 500 | 502..=599),
            Self::Token(cause) => cause.is_passing(),
            _ => false,
        }
    }

    /// The server did not respond in time.
    pub fn is_timeout(&self) -> bool {
        matches!(self, Self::Transport { fault: Fault::Timeout, .. })
    }

    /// How long the server wants no further request.
    pub(super) fn retry_after(&self) -> Option<Duration> {
        match self {
            Self::Status { retry_after, .. } => *retry_after,
            Self::Token(cause) => cause.retry_after(),
            _ => None,
        }
    }

    /// What HTTP to a TLS server ends in, or TLS to an HTTP server.
    pub(super) fn suggests_other_scheme(&self) -> bool {
        matches!(self, Self::Transport { fault: Fault::NotTls | Fault::Interrupted, .. })
            || self.status() == Some(StatusCode::BAD_REQUEST)
    }

    pub(super) fn interrupted(request: String, why: &str) -> Self {
        Self::Transport { request, why: why.to_owned(), fault: Fault::Interrupted }
    }

    /// Reads what the registry says about its refusal.
    pub(super) async fn refused(response: Response) -> Self {
        let (request, scheme, status) = (response.request.clone(), response.scheme, response.status());
        let retry_after = retry_after(response.headers(), SystemTime::now());
        let body = response.read_bounded(MAX_DESCRIPTION).await.unwrap_or_default();
        let message = match description(&body) {
            Some(text) => format!(" - Server message: {text}"),
            // What a server with TLS says to plain HTTP.
            None if status == StatusCode::BAD_REQUEST && scheme == Scheme::Http => {
                " - if the registry requires https, configure an https:// endpoint in registries.yaml".to_owned()
            }
            None => String::new(),
        };
        Self::Status { request, status, message, retry_after }
    }
}

/// The errors of all endpoints and credentials that were tried, in that order. A mirror's error is usually the one that its
/// administrator can fix, and the registry's the one that ended the pull.
#[derive(Debug, Default)]
pub struct Failures(Vec<RegistryError>);

impl Failures {
    /// Adds the error unless it repeats one.
    pub fn push(&mut self, error: RegistryError) {
        let text = error.to_string();
        if self.0.iter().all(|known| known.to_string() != text) {
            self.0.truncate(MAX_FAILURES - 1);
            self.0.push(error);
        }
    }

    /// Every endpoint responded that it does not have it.
    pub fn is_not_found(&self) -> bool {
        self.0.iter().all(RegistryError::is_not_found)
    }
}

impl From<Failures> for RegistryError {
    fn from(failures: Failures) -> Self {
        Self::Damaged(failures.to_string())
    }
}

impl std::fmt::Display for Failures {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.0.iter().map(ToString::to_string).collect::<Vec<_>>().join("; then "))
    }
}

/// How long to wait, as seconds or as a date (RFC 9110, 10.2.3).
fn retry_after(headers: &HeaderMap, now: SystemTime) -> Option<Duration> {
    let text = headers.get(RETRY_AFTER)?.to_str().ok()?;
    if let Ok(seconds) = text.parse() {
        return Some(Duration::from_secs(seconds));
    }
    let date = jiff::fmt::rfc2822::DateTimeParser::new().parse_timestamp(text).ok()?;
    SystemTime::from(date).duration_since(now).ok()
}

/// The first error of the distribution specification's list. Anything else might come from a server that is no registry
/// and that the user may not read.
fn description(body: &[u8]) -> Option<String> {
    let envelope: Value = serde_json::from_slice(body).ok()?;
    let first = &envelope["errors"][0];
    let code = first["code"].as_str()?.to_lowercase();
    let message = first["message"].as_str().filter(|message| !message.is_empty());
    let text = message.map_or_else(|| code.clone(), |message| format!("{code}: {message}"));
    Some(text.chars().filter(|letter| !letter.is_control()).take(SHOWN).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_words_of_a_registry_are_repeated() {
        let body = br#"{"errors":[{"code":"TOOMANYREQUESTS","message":"You have reached\nyour limit"}]}"#;
        assert_eq!(description(body).unwrap(), "toomanyrequests: You have reachedyour limit");
        assert_eq!(description(br#"{"errors":[{"code":"DENIED"}]}"#).unwrap(), "denied");
        assert!(description(b"root:x:0:0").is_none() && description(br#"{"errors":[]}"#).is_none());
        let long = format!(r#"{{"errors":[{{"code":"X","message":"{}"}}]}}"#, "a".repeat(9000));
        assert_eq!(description(long.as_bytes()).unwrap().len(), SHOWN);
    }

    #[test]
    fn retry_after_may_be_a_date() {
        let headers = HeaderMap::from_iter([(RETRY_AFTER, "Wed, 21 Oct 2015 07:28:00 GMT".parse().unwrap())]);
        let now = SystemTime::UNIX_EPOCH + Duration::from_secs(1_445_412_470);
        assert_eq!(retry_after(&headers, now), Some(Duration::from_secs(10)));
    }
}
