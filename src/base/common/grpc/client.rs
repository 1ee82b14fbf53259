//! Unary and server-streaming calls. `limit` is the size of the largest acceptable response message, in bytes.

use std::marker::PhantomData;
use std::path::Path;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use coracle_http::Io;
use coracle_http::client::{self, ConnectionGuard};
use http::{HeaderMap, Request, StatusCode, header};
use http_body_util::BodyExt;
use hyper::body::Incoming;
use percent_encoding::percent_decode;
use prost::Message;
use tokio::net::UnixStream;

use super::{CONTENT_TYPE, Code, GrpcError, frame, transport, unframe};

/// Bytes of headers from a pod, and of the part of an error text that is kept.
const MAX_HEADERS: u32 = 16 << 10;
/// Error texts are headers, and a plug-in may put the output of a program there.
const MAX_PLUGIN_HEADERS: u32 = 4 << 20;

/// Further headers of a request.
pub type Metadata = &'static [(&'static str, &'static str)];

/// Sends one message to `http://HOST/SERVICE/METHOD` and returns the response. The caller sets the timeout.
///
/// # Errors
/// See [`GrpcError`].
pub async fn call<R: Message + Default>(
    stream: Io,
    url: &str,
    user_agent: &str,
    request: &impl Message,
    limit: usize,
) -> Result<R, GrpcError> {
    decode(
        Box::pin(Exchange::start(stream, url, user_agent, &[], frame(request), limit, MAX_HEADERS))
            .await?
            .only()
            .await?,
    )
}

/// Calls a method at a Unix socket. `()` stands for a message without fields, or one whose fields are not needed.
///
/// # Errors
/// See [`GrpcError`]; a timeout is one of transport.
pub async fn call_unix<R: Message + Default>(
    socket: &Path,
    service: &str,
    method: &str,
    request: &impl Message,
    timeout: Duration,
    limit: usize,
) -> Result<R, GrpcError> {
    call_unix_with(socket, service, method, &[], request, timeout, limit).await
}

/// As [`call_unix`], with metadata.
///
/// # Errors
/// See [`GrpcError`].
pub async fn call_unix_with<R: Message + Default>(
    socket: &Path,
    service: &str,
    method: &str,
    metadata: Metadata,
    request: &impl Message,
    timeout: Duration,
    limit: usize,
) -> Result<R, GrpcError> {
    let exchange =
        async { Exchange::start_unix(socket, service, method, metadata, frame(request), limit).await?.only().await };
    let late = |_| transport(format!("no response within {timeout:?}"));
    decode(Box::pin(tokio::time::timeout(timeout, exchange)).await.map_err(late)??)
}

/// Calls a server-streaming method at a Unix socket. Returns when the peer has sent headers, which most servers send only
/// with their first message. There is no timeout.
///
/// # Errors
/// See [`GrpcError`].
pub async fn stream_unix<R>(
    socket: &Path,
    service: &str,
    method: &str,
    request: &impl Message,
    limit: usize,
) -> Result<Streaming<R>, GrpcError> {
    let exchange = Box::pin(Exchange::start_unix(socket, service, method, &[], frame(request), limit)).await?;
    Ok(Streaming { exchange, message: PhantomData })
}

/// As [`stream_unix`], over any connection.
///
/// # Errors
/// See [`GrpcError`].
pub async fn stream<R>(io: Io, url: &str, request: &impl Message, limit: usize) -> Result<Streaming<R>, GrpcError> {
    let exchange = Box::pin(Exchange::start(io, url, "coracle", &[], frame(request), limit, MAX_HEADERS)).await?;
    Ok(Streaming { exchange, message: PhantomData })
}

/// The responses of a server-streaming call. Dropping it cancels the call.
pub struct Streaming<R> {
    exchange: Exchange,
    message: PhantomData<fn() -> R>,
}

impl<R: Message + Default> Streaming<R> {
    /// The next response; `None` after the peer has ended the call with OK. Cancel safe.
    ///
    /// # Errors
    /// See [`GrpcError`].
    pub async fn next(&mut self) -> Result<Option<R>, GrpcError> {
        self.exchange.next().await?.map(decode).transpose()
    }
}

fn decode<R: Message + Default>(message: Bytes) -> Result<R, GrpcError> {
    R::decode(message).map_err(transport)
}

/// A call whose request was sent. It is not generic, so that its code exists once.
struct Exchange {
    http_status: StatusCode,
    /// The trailers; until they arrive the headers, which hold the status of a response without messages.
    status: HeaderMap,
    body: Incoming,
    buffer: BytesMut,
    limit: usize,
    _connection: ConnectionGuard,
}

impl Exchange {
    async fn start(
        stream: Io,
        url: &str,
        user_agent: &str,
        metadata: Metadata,
        request: Bytes,
        limit: usize,
        max_headers: u32,
    ) -> Result<Self, GrpcError> {
        let mut head = Request::post(url);
        for (name, value) in metadata {
            head = head.header(*name, *value);
        }
        let request = head
            .header(header::CONTENT_TYPE, CONTENT_TYPE)
            .header(header::USER_AGENT, user_agent)
            .header(header::TE, "trailers")
            .body(request.into());
        let mut options = client::http2_options(coracle_http::Executor::default());
        options.max_header_list_size(max_headers);
        let (mut sender, driver) = client::http2(options, stream).await.map_err(transport)?;
        let connection = ConnectionGuard::new(tokio::spawn(driver));
        let response = sender.send_request(request.map_err(transport)?).await.map_err(transport)?;
        let (head, body) = response.into_parts();
        let (http_status, status) = (head.status, head.headers);
        Ok(Self { http_status, status, body, buffer: BytesMut::new(), limit, _connection: connection })
    }

    async fn start_unix(
        socket: &Path,
        service: &str,
        method: &str,
        metadata: Metadata,
        request: Bytes,
        limit: usize,
    ) -> Result<Self, GrpcError> {
        let stream = UnixStream::connect(socket).await;
        let stream = stream.map_err(|error| transport(format!("connect to {}: {error}", socket.display())))?;
        Self::start(
            Box::new(stream),
            &format!("http://localhost/{service}/{method}"),
            "coracle",
            metadata,
            request,
            limit,
            MAX_PLUGIN_HEADERS,
        )
        .await
    }

    async fn next(&mut self) -> Result<Option<Bytes>, GrpcError> {
        while self.http_status == StatusCode::OK {
            if let Some(message) = unframe(&mut self.buffer, self.limit)? {
                return Ok(Some(message));
            }
            let Some(frame) = self.body.frame().await else { break };
            match frame.map_err(transport)?.into_data() {
                Ok(data) => self.buffer.extend_from_slice(&data),
                Err(trailers) => self.status = trailers.into_trailers().unwrap_or_default(),
            }
        }
        self.outcome().map(|()| None)
    }

    /// The one response of a unary call.
    async fn only(mut self) -> Result<Bytes, GrpcError> {
        let message = self.next().await?.ok_or_else(|| transport("a response without a message"))?;
        match self.next().await? {
            None => Ok(message),
            Some(_) => Err(transport("more than one message in a response")),
        }
    }

    fn outcome(&self) -> Result<(), GrpcError> {
        let number = self.status.get("grpc-status").and_then(|number| number.to_str().ok()?.parse().ok());
        let Some(number) = number else {
            return Err(transport(format!("a response with HTTP status {} and no gRPC status", self.http_status)));
        };
        match Code::from_number(number) {
            Some(code) => {
                let message = self.status.get("grpc-message").map(|text| text.as_bytes()).unwrap_or_default();
                let message = message.get(..MAX_HEADERS as usize).unwrap_or(message);
                Err(GrpcError::status(code, percent_decode(message).decode_utf8_lossy()))
            }
            None if self.buffer.is_empty() => Ok(()),
            None => Err(transport("the response ends within a message")),
        }
    }
}
