//! Decodes a compressed response as it arrives.

use std::io::Write;

use bytes::Bytes;
use coracle_apimachinery::body::{Body, BoxError};
use flate2::write::GzDecoder;
use futures::StreamExt;
use http::{Response, header};
use http_body_util::BodyExt;

/// Only JSON documents are compressed, and their readers notice a missing end. A frame has at most 16 KiB before it is decoded.
pub(super) fn decode(mut response: Response<Body>) -> Response<Body> {
    if response.headers().get(header::CONTENT_ENCODING).is_none_or(|coding| coding != "gzip") {
        return response;
    }
    response.headers_mut().remove(header::CONTENT_ENCODING);
    let mut decoder = GzDecoder::new(Vec::new());
    let inflate = move |chunk: Result<Bytes, BoxError>| -> Result<Bytes, BoxError> {
        decoder.write_all(&chunk?)?;
        decoder.flush()?;
        Ok(std::mem::take(decoder.get_mut()).into())
    };
    response.map(|body| Body::stream(body.into_data_stream().map(inflate)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_response_that_is_split_anywhere_is_decoded() {
        let text = "a long list ".repeat(20_000);
        let mut encoder = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast());
        encoder.write_all(text.as_bytes()).unwrap();
        let compressed = encoder.finish().unwrap();
        for size in [1, 10, 700, compressed.len()] {
            let chunks: Vec<Bytes> = compressed.chunks(size).map(Bytes::copy_from_slice).collect();
            let body = Body::stream(futures::stream::iter(chunks).map(Ok));
            let response = Response::builder().header(header::CONTENT_ENCODING, "gzip").body(body).unwrap();
            let decoded = Body::collect(decode(response).into_body(), usize::MAX).await.unwrap();
            assert!(decoded == text, "{size}");
        }
    }
}
