//! gzip for large responses and for watch lists.
//!
//! A body is one gzip member, made of slices that are deflated independently. So a response that waits for its client holds no
//! compressor, and every slice can be decoded as soon as it arrives.

use crate::routing::call::Call;
use crate::routing::metering::Meter;
use bytes::Bytes;
use coracle_apimachinery::body::{Body, BoxError};
use coracle_apimachinery::client::PREFER_GZIP;
use coracle_apimachinery::status::Status;
use coracle_storage::heavy;
use flate2::{Compress, Compression, Crc, FlushCompress};
use futures::StreamExt;
use http::{HeaderMap, HeaderValue, Response, header};
use http_body::Body as _;
use http_body_util::BodyExt;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

/// A response in one piece is compressed when it is longer; upstream's threshold.
const THRESHOLD: u64 = 128 * 1024;
/// Bytes that are deflated in one step, in about a millisecond.
const SLICE: usize = 128 * 1024;
/// A shorter slice is not worth setting up a compressor.
const SLICE_MIN: usize = 2 * 1024;
/// Deflate, without a name or a time (RFC 1952).
const HEADER: [u8; 10] = [0x1f, 0x8b, 8, 0, 0, 0, 0, 0, 0, 0xff];
/// The final block, stored and empty (RFC 1951).
const LAST_BLOCK: [u8; 5] = [1, 0, 0, 0xff, 0xff];

/// The extension of a response that [`encode`] compresses. Until then, the audit log can read the body.
#[derive(Clone)]
pub struct Compressible {
    meter: Meter,
    is_thorough: bool,
    is_stopped: Arc<AtomicBool>,
}

impl Compressible {
    /// None when the client does not accept gzip.
    pub fn of(call: &Call<'_>) -> Option<Compressible> {
        accepts_gzip(call.headers).then(|| Compressible {
            meter: Meter::of(call),
            is_thorough: prefers_gzip(call),
            is_stopped: Arc::default(),
        })
    }

    /// Sends the rest in stored blocks. After its initial events a watch shares its lines with all others, and compressing them would
    /// cost time for each watcher.
    pub fn stop(&self) {
        self.is_stopped.store(true, Ordering::Relaxed);
    }
}

/// Whether the caller gets small responses compressed too, and all at a higher level.
fn prefers_gzip(call: &Call<'_>) -> bool {
    call.headers.get(header::ACCEPT_ENCODING).is_some_and(|value| value == PREFER_GZIP)
        && call.identity.user().as_node().is_some()
}

fn accepts_gzip(headers: &HeaderMap) -> bool {
    let accepted = headers.get(header::ACCEPT_ENCODING).and_then(|value| value.to_str().ok());
    accepted.is_some_and(|accepted| accepted.split(',').any(|coding| coding.trim() == "gzip"))
}

/// Marks the response of a verb if it is large. A list is streamed only when it has several pieces.
pub fn mark(call: &Call<'_>, response: &mut Response<Body>) {
    let threshold = if prefers_gzip(call) { SLICE_MIN as u64 } else { THRESHOLD };
    let is_large = match response.body().size_hint().exact() {
        Some(length) => length > threshold,
        None => call.info.verb == "list",
    };
    if is_large && let Some(compressible) = Compressible::of(call) {
        response.extensions_mut().insert(compressible);
    }
}

/// Compresses a marked response while it is sent.
pub fn encode(mut response: Response<Body>) -> Response<Body> {
    let Some(compressible) = response.extensions_mut().remove::<Compressible>() else { return response };
    response.headers_mut().insert(header::CONTENT_ENCODING, HeaderValue::from_static("gzip"));
    response.headers_mut().append(header::VARY, HeaderValue::from_static("Accept-Encoding"));
    response.map(|body| {
        let encoder = Encoder { body: Some(body), rest: Bytes::new(), crc: Crc::new(), compressible };
        let blocks = futures::stream::try_unfold(encoder, |mut encoder| async move {
            let block = encoder.next().await?;
            Ok::<_, BoxError>(block.map(|block| (block, encoder)))
        });
        Body::stream(futures::stream::iter([Ok(Bytes::from_static(&HEADER))]).chain(blocks))
    })
}

struct Encoder {
    /// None after its end.
    body: Option<Body>,
    /// Of the current frame.
    rest: Bytes,
    crc: Crc,
    compressible: Compressible,
}

impl Encoder {
    /// The blocks of the next slice, then the trailer.
    async fn next(&mut self) -> Result<Option<Bytes>, BoxError> {
        while self.rest.is_empty() {
            let Some(body) = &mut self.body else { return Ok(None) };
            let Some(frame) = body.frame().await.transpose()? else {
                self.body = None;
                let trailer =
                    [&LAST_BLOCK[..], &self.crc.sum().to_le_bytes(), &self.crc.amount().to_le_bytes()].concat();
                return Ok(Some(trailer.into()));
            };
            self.rest = frame.into_data().unwrap_or_default();
        }
        let slice = self.rest.split_to(self.rest.len().min(SLICE));
        self.crc.update(&slice);
        let meter = self.compressible.meter;
        let mut blocks = None;
        if slice.len() >= SLICE_MIN && !self.compressible.is_stopped.load(Ordering::Relaxed) {
            let level = if self.compressible.is_thorough { Compression::default() } else { Compression::fast() };
            let cost = slice.len().min(heavy::LONG);
            let work = async { Ok::<_, Status>(heavy::run(cost, pin!(async { deflate(&slice, level) })).await) };
            blocks = meter.part(Box::pin(work)).await.map_err(|status| BoxError::from(status.to_string()))?;
        }
        Ok(Some(meter.backlog.hold(blocks.unwrap_or_else(|| store(&slice)).into())))
    }
}

/// Blocks that end at a byte boundary; none if the compressor needs more room than incompressible data does.
fn deflate(slice: &[u8], level: Compression) -> Option<Vec<u8>> {
    let mut compressor = Compress::new(level, false);
    let mut blocks = Vec::with_capacity(slice.len() + slice.len() / 4);
    compressor.compress_vec(slice, &mut blocks, FlushCompress::Sync).ok()?;
    let is_complete = compressor.total_in() == slice.len() as u64 && blocks.len() < blocks.capacity();
    blocks.shrink_to_fit();
    is_complete.then_some(blocks)
}

/// Stored blocks. The empty one at the end makes Go's reader return what it has.
fn store(slice: &[u8]) -> Vec<u8> {
    let mut blocks = Vec::with_capacity(slice.len() + 32);
    for chunk in slice.chunks(usize::from(u16::MAX)).chain([&[][..]]) {
        let length = chunk.len() as u16;
        blocks.push(0);
        blocks.extend_from_slice(&length.to_le_bytes());
        blocks.extend_from_slice(&(!length).to_le_bytes());
        blocks.extend_from_slice(chunk);
    }
    blocks
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::Harness;
    use coracle_auth::Identity;
    use serde_json::json;
    use std::io::{Read, Write};

    const MAPS: &str = "/api/v1/namespaces/default/configmaps";
    const GZIP: [(&str, &str); 1] = [("accept-encoding", "br, gzip")];

    async fn with_maps() -> Harness {
        let h = Harness::new();
        for (name, length) in [("a", 300_000), ("b", 70_000), ("small", 10)] {
            let map = json!({"metadata": {"name": name}, "data": {"k": "x".repeat(length)}});
            assert_eq!(h.post(MAPS, map).await.0, 201);
        }
        h
    }

    #[tokio::test]
    async fn large_responses_are_one_gzip_member_for_clients_that_accept_it() {
        let h = with_maps().await;
        for (path, is_compressed) in [("", true), ("/a", true), ("/b", false), ("?watch=1", false)] {
            let url = format!("{MAPS}{path}");
            let response = encode(h.raw("GET", &url, &GZIP, String::new()).await);
            assert_eq!(response.headers().contains_key(header::CONTENT_ENCODING), is_compressed, "{path}");
            if is_compressed {
                let plain = encode(h.raw("GET", &url, &[], String::new()).await);
                let plain = Body::collect(plain.into_body(), usize::MAX).await.unwrap();
                let compressed = Body::collect(response.into_body(), plain.len() / 10).await.unwrap();
                let mut decoded = Vec::new();
                flate2::read::GzDecoder::new(&compressed[..]).read_to_end(&mut decoded).unwrap();
                assert!(decoded == plain, "{path}");
            }
        }
    }

    #[tokio::test]
    async fn small_responses_are_compressed_only_for_a_node_that_prefers_it() {
        let h = Harness::new();
        let node = json!({"metadata": {"name": "one", "annotations": {"a": "x".repeat(2 * SLICE_MIN)}}});
        assert_eq!(h.post("/api/v1/nodes", node).await.0, 201);
        for (caller, accepted, is_compressed) in [
            (Identity::node("one"), PREFER_GZIP, true),
            (Identity::node("one"), "gzip", false),
            (Identity::apiserver(), PREFER_GZIP, false),
        ] {
            let headers = [("accept-encoding", accepted)];
            let response = encode(h.raw_as(&caller, "GET", "/api/v1/nodes/one", &headers, String::new()).await);
            assert_eq!(response.status(), 200);
            assert_eq!(response.headers().contains_key(header::CONTENT_ENCODING), is_compressed, "{accepted}");
        }
    }

    #[tokio::test]
    async fn every_event_of_a_compressed_watch_list_can_be_read_at_once() {
        let h = with_maps().await;
        let query = "watch=1&sendInitialEvents=true&allowWatchBookmarks=true&resourceVersionMatch=NotOlderThan";
        let mut body = encode(h.raw("GET", &format!("{MAPS}?{query}"), &GZIP, String::new()).await).into_body();
        let mut decoder = flate2::write::GzDecoder::new(Vec::new());
        for awaited in ["initial-events-end", "later"] {
            while !String::from_utf8_lossy(decoder.get_ref()).contains(awaited) {
                decoder.write_all(&body.frame().await.unwrap().unwrap().into_data().unwrap()).unwrap();
                decoder.flush().unwrap();
            }
            h.post(MAPS, json!({"metadata": {"name": "later"}})).await;
        }
    }
}
