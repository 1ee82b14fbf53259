//! Bodies in memory, within the [shares](crate::shares) of their owner.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use coracle_apimachinery::body::{Body, CollectError};
use coracle_apimachinery::status::Status;
use hyper::body::Body as _;

use crate::shares::{Owner, Resource, SMALL_BODY, Share};

const BODY_TIMEOUT: Duration = Duration::from_secs(60);

/// Takes no share, so `limit` must be small.
pub(crate) async fn collect(body: Body, limit: usize) -> Result<Bytes, Status> {
    match tokio::time::timeout(BODY_TIMEOUT, body.collect(limit)).await {
        Ok(Ok(bytes)) => Ok(bytes),
        Ok(Err(error @ CollectError::TooLarge { .. })) => Err(Status::too_large(error)),
        Ok(Err(error)) => Err(Status::bad_request(error.to_string())),
        Err(_) => Err(Status::bad_request("the request body timed out")),
    }
}

/// Reads a request's body once there is room for it.
pub(crate) async fn receive(owner: &Arc<Owner>, body: Body, limit: usize) -> Result<(Bytes, Option<Share>), Status> {
    let size = body.size_hint().upper().map_or(limit, |declared| declared.min(limit as u64) as usize);
    let share = if size > SMALL_BODY { Some(owner.wait_for(Resource::RequestBytes, size).await?) } else { None };
    Ok((collect(body, limit).await?, share))
}

/// A response's body, which keeps its share until the browser has read it.
pub(crate) fn hold(owner: &Arc<Owner>, bytes: Vec<u8>) -> Result<Body, Status> {
    if bytes.len() <= SMALL_BODY {
        return Ok(bytes.into());
    }
    let share = owner.take(Resource::ResponseBytes, bytes.len())?;
    // Copies, because a slice in the connection's queue would keep the whole body.
    let starts = (0..bytes.len()).step_by(SMALL_BODY);
    let pieces =
        starts.map(move |start| Ok(Bytes::copy_from_slice(&bytes[start..bytes.len().min(start + SMALL_BODY)])));
    Ok(Body::stream(futures::stream::iter(pieces)).holding(share))
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;
    use crate::shares::Owners;

    #[tokio::test]
    async fn large_requests_wait_for_room_and_small_ones_pass() {
        let owner = Owners::default().of("a");
        let request =
            |size: usize| receive(&owner, vec![0_u8; size].into(), 6 << 20).now_or_never().map(Result::unwrap);
        let held = [request(6 << 20).unwrap(), request(6 << 20).unwrap()];
        assert!(request(SMALL_BODY + 1).is_none() && request(SMALL_BODY).is_some());
        drop(held);
        assert!(request(6 << 20).is_some());
    }

    #[tokio::test]
    async fn a_response_counts_until_it_is_read() {
        let (owner, text) = (Owners::default().of("a"), b"0123456789".repeat(1_000_000));
        let unread = hold(&owner, text.clone()).unwrap();
        assert_eq!(hold(&owner, text.clone()).err().unwrap().code(), 429);
        assert!(unread.collect(usize::MAX).await.unwrap() == text);
        assert!(hold(&owner, text).is_ok());
    }
}
