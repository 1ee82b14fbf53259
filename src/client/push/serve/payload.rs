//! The body of a client's request, which may have to be sent to the cluster more than once.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use bytes::Bytes;
use coracle_apimachinery::body::{Body, BoxError, CollectError};
use coracle_common::cluster_images::{MAX_MANIFEST, Target, discard_body};
use http::StatusCode;
use http_body::{Body as _, Frame};
use parking_lot::Mutex;

use super::Rejection;

pub(super) enum Payload {
    Whole(Bytes),
    /// A blob. It can be sent again as long as nothing has been read from it.
    Stream(Arc<Mutex<Stream>>),
}

pub(super) struct Stream {
    /// It is absent after it has been discarded.
    body: Option<Body>,
    has_begun: bool,
    /// The only attempt that may read. The connection of an earlier one may not have closed yet.
    attempt: u64,
}

/// A [`Stream`] as the body of one attempt.
struct Reader {
    stream: Arc<Mutex<Stream>>,
    attempt: u64,
}

impl Payload {
    pub async fn new(body: Body, target: Target<'_>) -> Result<Payload, Rejection> {
        if matches!(target, Target::Uploads | Target::Upload(_)) && !body.is_end_stream() {
            let stream = Stream { body: Some(body), has_begun: false, attempt: 0 };
            return Ok(Payload::Stream(Arc::new(Mutex::new(stream))));
        }
        body.collect(MAX_MANIFEST).await.map(Payload::Whole).map_err(|error| match error {
            CollectError::TooLarge { limit } => {
                let message = format!("a manifest may have at most {} MiB", limit >> 20);
                Rejection::new(StatusCode::PAYLOAD_TOO_LARGE, "MANIFEST_INVALID", message)
            }
            CollectError::Read(_) => Rejection::new(StatusCode::BAD_REQUEST, "MANIFEST_INVALID", error.to_string()),
        })
    }

    pub fn body(&self) -> Body {
        match self {
            Payload::Whole(bytes) => Body::full(bytes.clone()),
            Payload::Stream(stream) => {
                let attempt = stream.lock().attempt;
                Body::new(Reader { stream: stream.clone(), attempt })
            }
        }
    }

    /// Takes the body from the last attempt, and returns whether it is complete for another.
    pub fn reclaim(&self) -> bool {
        let Payload::Stream(stream) = self else { return true };
        let mut stream = stream.lock();
        stream.attempt += 1;
        !stream.has_begun
    }

    /// Reads on in the background. Closing a connection with unread data resets it, and the client would miss the response.
    pub fn discard(self) {
        let Payload::Stream(stream) = self else { return };
        let body = stream.lock().body.take();
        discard_body(body.unwrap_or_default());
    }
}

impl http_body::Body for Reader {
    type Data = Bytes;
    type Error = BoxError;

    fn poll_frame(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, BoxError>>> {
        let Stream { body, has_begun, attempt } = &mut *self.stream.lock();
        let Some(body) = body.as_mut().filter(|_| *attempt == self.attempt) else {
            return Poll::Ready(Some(Err("the request was abandoned".into())));
        };
        let polled = Pin::new(body).poll_frame(context);
        *has_begun |= polled.is_ready();
        polled
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_stream_can_be_sent_again_only_until_it_is_read() {
        let payload = Payload::new(Body::full("layer"), Target::Upload("1")).await.unwrap();
        let abandoned = payload.body();
        assert!(payload.reclaim());
        assert!(abandoned.collect(5).await.is_err());
        assert_eq!(payload.body().collect(5).await.unwrap(), "layer");
        assert!(!payload.reclaim());
    }
}
