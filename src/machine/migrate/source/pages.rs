//! The objects of a collection, with one page in memory.

use std::time::Duration;

use coracle_apimachinery::client::{ApiError, ApiResult, Backoff, Client, query_escape};
use coracle_apimachinery::json::{self, text, text_at};
use serde_json::Value;

use super::{Source, SourceError};

/// Objects in the first page, of which each may have a megabyte.
const LIMIT_MIN: usize = 20;
const LIMIT_MAX: usize = 500;
/// The size that later pages aim at.
const PAGE_BYTES: usize = 1 << 20;
const PAGE_TIMEOUT: Duration = Duration::from_secs(90);
/// Attempts at a page while the server sheds load or fills its cache.
const ATTEMPTS: usize = 6;
const RETRY_DELAY: (Duration, Duration) = (Duration::from_millis(200), Duration::from_secs(4));

pub(crate) struct Pages {
    client: Client,
    path: String,
    is_metadata: bool,
    limit: usize,
    /// None after the last page.
    token: Option<String>,
    objects: std::vec::IntoIter<Value>,
    /// That of the list.
    pub revision: u64,
}

impl Pages {
    pub fn of(source: &Source, path: &str) -> Pages {
        Pages {
            client: source.client().clone(),
            path: path.to_owned(),
            is_metadata: false,
            limit: LIMIT_MIN,
            token: Some(String::new()),
            objects: Vec::new().into_iter(),
            revision: 0,
        }
    }

    pub fn of_metadata(source: &Source, path: &str) -> Pages {
        Pages { is_metadata: true, ..Pages::of(source, path) }
    }

    pub async fn next(&mut self) -> Result<Option<Value>, SourceError> {
        loop {
            if let Some(object) = self.objects.next() {
                return Ok(Some(object));
            }
            let Some(token) = self.token.take() else { return Ok(None) };
            let read = self.read(&token).await;
            read.map_err(SourceError::at(&self.path))?;
        }
    }

    /// For a collection that may not exist.
    pub async fn next_if_served(&mut self) -> Result<Option<Value>, SourceError> {
        self.next().await.or_else(|error| if error.code() == Some(404) { Ok(None) } else { Err(error) })
    }

    async fn read(&mut self, token: &str) -> ApiResult<()> {
        let separator = if self.path.contains('?') { '&' } else { '?' };
        let path = format!("{}{separator}limit={}&continue={}", self.path, self.limit, query_escape(token));
        let (mut retry, mut response) = (Backoff::new(RETRY_DELAY.0, RETRY_DELAY.1), self.request(&path).await);
        for _ in 1..ATTEMPTS {
            if response.as_ref().is_err_and(|error| matches!(error.code(), Some(429 | 503))) {
                tokio::time::sleep(retry.delay()).await;
                response = self.request(&path).await;
            }
        }
        let bytes = response?;
        let mut list: Value = json::from_slice(&bytes)?;
        let mut objects = match list.get_mut("items").map(Value::take) {
            Some(Value::Array(objects)) if objects.iter().all(|object| object["metadata"].is_object()) => objects,
            Some(Value::Null) => Vec::new(),
            _ => return Err(ApiError::Transport("the response is not a list of objects".into())),
        };
        // Lists of built-in kinds name the type only once.
        for object in objects.iter_mut().filter(|object| object["kind"].is_null()) {
            object["apiVersion"] = list["apiVersion"].clone();
            object["kind"] = text(&list, "kind").strip_suffix("List").into();
        }
        self.limit = (PAGE_BYTES.saturating_mul(objects.len()) / bytes.len()).clamp(LIMIT_MIN, LIMIT_MAX);
        self.token = Some(text_at(&list, "/metadata/continue").to_owned()).filter(|token| !token.is_empty());
        self.revision = text_at(&list, "/metadata/resourceVersion").parse().unwrap_or(self.revision);
        self.objects = objects.into_iter();
        Ok(())
    }

    async fn request(&self, path: &str) -> ApiResult<bytes::Bytes> {
        let response = async {
            if self.is_metadata { self.client.list_metadata(path).await } else { self.client.get_bytes(path).await }
        };
        tokio::time::timeout(PAGE_TIMEOUT, response).await.map_err(|late| ApiError::Transport(late.into()))?
    }
}
