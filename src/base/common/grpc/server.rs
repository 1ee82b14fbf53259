//! A server on a Unix socket. The permissions of the socket are its only authentication, as in the kubelet.

use std::convert::Infallible;
use std::fs;
use std::io;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use coracle_apimachinery::body::Body;
use coracle_http::server::{self, Service};
use futures::future::BoxFuture;
use http::{HeaderMap, HeaderValue, Request, Response, header};
use http_body::Frame;
use http_body_util::{BodyExt, Limited};
use hyper::body::Incoming;
use percent_encoding::{AsciiSet, CONTROLS, utf8_percent_encode};
use prost::Message;
use tokio::net::UnixListener;
use tokio::sync::mpsc;
use tokio::task::JoinSet;

use super::{CONTENT_TYPE, Code, GrpcError, PREFIX, SMALL, authority, frame, transport, unframe};

/// Further clients wait in the listener's backlog.
const MAX_CONNECTIONS: usize = 256;
const MAX_CALLS_PER_CONNECTION: u32 = 16;
/// After a failed `accept`, as when no file descriptor is left.
const RETRY_DELAY: Duration = Duration::from_secs(1);
const ESCAPED: &AsciiSet = &CONTROLS.add(b'%');

/// A request of at most [`SMALL`] bytes.
pub struct Call {
    /// `/SERVICE/METHOD`
    pub path: String,
    message: Bytes,
}

impl Call {
    /// Decodes the request.
    ///
    /// # Errors
    /// It is not an `M`.
    pub fn message<M: Message + Default>(&self) -> Result<M, GrpcError> {
        M::decode(self.message.clone()).map_err(|error| GrpcError::status(Code::InvalidArgument, error.to_string()))
    }

    /// The response to a method that is not served.
    #[must_use]
    pub fn unimplemented(&self) -> GrpcError {
        GrpcError::status(Code::Unimplemented, format!("unknown method {}", self.path))
    }
}

type Messages = Box<dyn FnMut(&mut Context<'_>) -> Poll<Option<Bytes>> + Send>;

/// The messages of a response, and the status that follows them.
pub struct Reply {
    messages: Messages,
    trailers: Option<HeaderMap>,
}

impl Reply {
    /// The response of a unary call.
    pub fn one(message: &impl Message) -> Self {
        let mut message = Some(frame(message));
        Self::new(Box::new(move |_| Poll::Ready(message.take())), 0, "")
    }

    /// The responses of a server-streaming call, until every sender is dropped.
    #[must_use]
    pub fn stream<M: Message + 'static>(mut messages: mpsc::Receiver<M>) -> Self {
        Self::new(Box::new(move |context| messages.poll_recv(context).map(|next| next.as_ref().map(frame))), 0, "")
    }

    fn error(error: GrpcError) -> Self {
        let (code, message) = match error {
            GrpcError::Status { code, message } => (code, message),
            GrpcError::Transport(message) => (Code::Internal, message),
        };
        Self::new(Box::new(|_| Poll::Ready(None)), code as u16, &message)
    }

    fn new(messages: Messages, status: u16, text: &str) -> Self {
        let mut trailers = HeaderMap::new();
        trailers.insert("grpc-status", status.into());
        if let Ok(text) = HeaderValue::try_from(utf8_percent_encode(text, ESCAPED).to_string()) {
            trailers.insert("grpc-message", text);
        }
        Self { messages, trailers: Some(trailers) }
    }
}

impl http_body::Body for Reply {
    type Data = Bytes;
    type Error = Infallible;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Infallible>>> {
        let message = ready!((self.messages)(context)).map(Frame::data);
        Poll::Ready(message.or_else(|| self.trailers.take().map(Frame::trailers)).map(Ok))
    }
}

/// Listens at `path`, for the owner only, in place of the socket of an earlier process.
///
/// # Errors
/// The folder is missing, or the path is too long for a socket.
pub fn listen(path: &Path) -> io::Result<UnixListener> {
    let _ = fs::remove_file(path);
    let listener = UnixListener::bind(path)?;
    fs::set_permissions(path, fs::Permissions::from_mode(0o600))?;
    Ok(listener)
}

/// Passes every call to `handler`. Never returns; dropping the future closes all connections.
pub async fn serve<H, F>(listener: UnixListener, handler: H)
where
    H: Fn(Call) -> F + Send + Sync + 'static,
    F: Future<Output = Result<Reply, GrpcError>> + Send + 'static,
{
    accept(listener, Arc::new(move |call| Box::pin(handler(call)))).await;
}

type Handler = Arc<dyn Fn(Call) -> BoxFuture<'static, Result<Reply, GrpcError>> + Send + Sync>;

async fn accept(listener: UnixListener, handler: Handler) {
    let (mut connections, mut options) = (JoinSet::new(), server::http2_options());
    options.max_concurrent_streams(MAX_CALLS_PER_CONNECTION);
    loop {
        let accepted = tokio::select! {
            Some(_) = connections.join_next() => continue,
            accepted = listener.accept(), if connections.len() < MAX_CONNECTIONS => accepted,
        };
        let Ok((stream, _)) = accepted else {
            tokio::time::sleep(RETRY_DELAY).await;
            continue;
        };
        let handler = handler.clone();
        let service = Service::new(move |request| {
            let handler = handler.clone();
            async move {
                let reply = async { handler(read(request).await?).await }.await;
                let mut response = Response::new(Body::new(reply.unwrap_or_else(Reply::error)));
                response.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static(CONTENT_TYPE));
                response
            }
        });
        connections.spawn(server::http2(&options, Box::new(authority::mask(stream)), service));
    }
}

async fn read(request: Request<Incoming>) -> Result<Call, GrpcError> {
    let path = request.uri().path().to_owned();
    let body = Limited::new(request.into_body(), PREFIX + SMALL).collect().await.map_err(transport)?;
    let message = unframe(&mut BytesMut::from(body.to_bytes()), SMALL)?;
    Ok(Call { path, message: message.ok_or_else(|| transport("a request without a complete message"))? })
}
