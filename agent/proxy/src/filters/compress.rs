//! Compresses responses part by part, so that streams stay live.

use std::io::{self, Write};
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use coracle_routes::filter::{Compression, Encoding};
use flate2::write::GzEncoder;
use http::header::{
    ACCEPT_ENCODING, ACCEPT_RANGES, CONTENT_ENCODING, CONTENT_LENGTH, CONTENT_RANGE, CONTENT_TYPE, VARY,
};
use http::{HeaderMap, HeaderValue, Method};
use http_body::{Body, Frame};

use crate::headers;
use crate::memory::Share;
use crate::record::Record;
use crate::response::Response;
use crate::upstream::{Failure, Outgoing};

/// Low levels, because the threads that serve do the work.
const GZIP_LEVEL: u32 = 2;
const ZSTD_LEVEL: i32 = 1;
/// Bytes of an encoder's state at these levels.
const GZIP_MEMORY: usize = 512 << 10;
const ZSTD_MEMORY: usize = 1536 << 10;

type Polled = Poll<Option<Result<Frame<Bytes>, Failure>>>;

pub(crate) struct Encoder {
    /// `None` after the end.
    codec: Option<Codec>,
    trailers: Option<Frame<Bytes>>,
    /// Other connections get a turn after each part.
    must_yield: bool,
    _share: Share,
}

enum Codec {
    Gzip(Box<GzEncoder<Vec<u8>>>),
    Zstd(zstd::stream::write::Encoder<'static, Vec<u8>>),
}

/// The encoding with the client's highest weight, and among equals the first of the Middleware.
pub(super) fn negotiate(settings: &Compression, request: &Outgoing) -> Option<Encoding> {
    if request.method == Method::HEAD
        || headers::is_grpc(&request.headers)
        || has_type(&request.headers, &settings.excluded)
    {
        return None;
    }
    if !request.headers.contains_key(ACCEPT_ENCODING) {
        return settings.default;
    }
    let weight = |wanted: &str| {
        headers::list(&request.headers, &ACCEPT_ENCODING).find_map(|member| {
            let rest = std::str::from_utf8(member).ok()?.strip_prefix(wanted)?.trim_start();
            if rest.is_empty() { Some(1.0) } else { rest.strip_prefix(';')?.trim().strip_prefix("q=")?.parse().ok() }
        })
    };
    let mut best = (0.0_f64, None);
    for &encoding in settings.default.iter().filter(|_| weight("*").is_some()).chain(&settings.encodings) {
        let weight = weight(encoding.name()).or_else(|| weight("*")).unwrap_or_default();
        if weight > best.0 {
            best = (weight, Some(encoding));
        }
    }
    best.1.filter(|_| weight("identity").unwrap_or_default() <= best.0)
}

/// Without room for the encoder, the response stays as it is.
pub(super) fn apply(settings: &Compression, encoding: Encoding, response: &mut Response, record: &Record) {
    response.headers_mut().append(VARY, HeaderValue::from_static("Accept-Encoding"));
    let (headers, body, mut share) = (response.headers(), response.body(), Share::new(record));
    let is_suitable = body.is_from_backend()
        && body.encoder.is_none()
        && body.size_hint().exact().is_none_or(|length| length >= settings.min_size)
        && !matches!(response.status().as_u16(), 204 | 206 | 304)
        && !(headers.contains_key(CONTENT_ENCODING) || headers.contains_key(CONTENT_RANGE))
        && !has_type(headers, &settings.excluded)
        && (settings.included.is_empty() || has_type(headers, &settings.included));
    let codec = match encoding {
        Encoding::Gzip if is_suitable && share.grow(GZIP_MEMORY) => {
            Some(Codec::Gzip(Box::new(GzEncoder::new(Vec::new(), flate2::Compression::new(GZIP_LEVEL)))))
        }
        Encoding::Zstd if is_suitable && share.grow(ZSTD_MEMORY) => {
            zstd::stream::write::Encoder::new(Vec::new(), ZSTD_LEVEL).ok().map(Codec::Zstd)
        }
        _ => None,
    };
    if codec.is_some() {
        response.body_mut().encoder =
            Some(Box::new(Encoder { codec, trailers: None, must_yield: false, _share: share }));
        let headers = response.headers_mut();
        headers.remove(CONTENT_LENGTH);
        headers.remove(ACCEPT_RANGES);
        headers.insert(CONTENT_ENCODING, HeaderValue::from_static(encoding.name()));
    }
}

impl Encoder {
    pub(crate) fn poll_frame(
        &mut self,
        cx: &mut Context<'_>,
        source: &mut dyn FnMut(&mut Context<'_>) -> Polled,
    ) -> Polled {
        let Some(codec) = &mut self.codec else { return Poll::Ready(self.trailers.take().map(Ok)) };
        if std::mem::take(&mut self.must_yield) {
            cx.waker().wake_by_ref();
            return Poll::Pending;
        }
        let frame = ready!(source(cx)).transpose()?;
        let data = frame.as_ref().and_then(Frame::data_ref);
        let encoded = codec.encode(data).map_err(Failure::Compression)?;
        if data.is_none() {
            (self.codec, self.trailers) = (None, frame);
        }
        self.must_yield = true;
        Poll::Ready(Some(Ok(Frame::data(encoded.into()))))
    }
}

impl Codec {
    /// `None` ends the stream.
    fn encode(&mut self, data: Option<&Bytes>) -> io::Result<Vec<u8>> {
        let write = |to: &mut dyn Write, data: &[u8]| to.write_all(data).and_then(|()| to.flush());
        match (&mut *self, data) {
            (Self::Gzip(gzip), Some(data)) => write(gzip, data)?,
            (Self::Zstd(zstd), Some(data)) => write(zstd, data)?,
            (Self::Gzip(gzip), None) => gzip.try_finish()?,
            (Self::Zstd(zstd), None) => zstd.do_finish()?,
        }
        Ok(std::mem::take(match self {
            Self::Gzip(gzip) => gzip.get_mut(),
            Self::Zstd(zstd) => zstd.get_mut(),
        }))
    }
}

pub(super) fn has_type(headers: &HeaderMap, types: &[impl AsRef<str>]) -> bool {
    let own = headers.get(CONTENT_TYPE).and_then(|value| value.to_str().ok()?.split(';').next());
    own.is_some_and(|own| types.iter().any(|listed| listed.as_ref().eq_ignore_ascii_case(own.trim())))
}
