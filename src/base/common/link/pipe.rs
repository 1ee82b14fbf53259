//! The own agent of a server: in-memory streams inside one process.
//!
//! [`Pipe`] is the API server's end (clone it freely), [`NodeLinkListener`] the agent's. Each connection carries
//! HTTP/1.1 with upgrades, so exec, attach and port-forward work as they would over TCP.

use std::convert::Infallible;
use std::future::Future;

use bytes::Bytes;
use coracle_apimachinery::body::{Body, BoxError};
use coracle_http::client::{self, Http1Options};
use coracle_http::server;
use http::{Request, Response};
use hyper::body::Incoming;
use tokio::io::DuplexStream;
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;
use tower::{Service, ServiceExt};

use super::{NodeLink, NodeLinkError};

/// Bytes in flight per direction and connection.
const PIPE_BYTES: usize = 64 * 1024;
/// Connections that wait to be accepted before [`Pipe::connect`] waits too.
const BACKLOG: usize = 16;

/// Makes both ends.
#[must_use]
pub fn node_link() -> (NodeLink, NodeLinkListener) {
    let (sender, receiver) = mpsc::channel(BACKLOG);
    (NodeLink::Pipe(Pipe { sender }), NodeLinkListener { receiver })
}

/// The end that calls.
#[derive(Debug, Clone)]
pub struct Pipe {
    sender: mpsc::Sender<DuplexStream>,
}

impl Pipe {
    /// A raw connection to the node's HTTP service.
    ///
    /// # Errors
    /// [`NodeLinkError::Closed`] when no agent listens.
    pub async fn connect(&self) -> Result<DuplexStream, NodeLinkError> {
        let (ours, theirs) = tokio::io::duplex(PIPE_BYTES);
        self.sender.send(theirs).await.map_err(|_| NodeLinkError::Closed)?;
        Ok(ours)
    }

    /// Sends one request on a connection of its own, which lives until both bodies or the upgraded stream are dropped.
    pub(super) async fn send(&self, request: Request<Body>) -> Result<Response<Incoming>, NodeLinkError> {
        let stream = self.connect().await?;
        let (mut sender, _) =
            client::http1(Http1Options::new(), Box::new(stream)).await.map_err(NodeLinkError::Http)?;
        sender.send_request(request).await.map_err(NodeLinkError::Http)
    }
}

/// The end that answers.
#[derive(Debug)]
pub struct NodeLinkListener {
    receiver: mpsc::Receiver<DuplexStream>,
}

impl NodeLinkListener {
    /// The next connection, or `None` once every [`Pipe`] is gone.
    pub async fn accept(&mut self) -> Option<DuplexStream> {
        self.receiver.recv().await
    }

    /// Serves `service` on every connection until `shutdown`; open connections end with their streams.
    pub async fn serve<S, B>(&mut self, service: S, shutdown: CancellationToken)
    where
        S: Service<Request<Incoming>, Response = Response<B>, Error = Infallible> + Clone + Send + 'static,
        S::Future: Future<Output = Result<Response<B>, Infallible>> + Send,
        B: http_body::Body<Data = Bytes> + Send + 'static,
        B::Error: Into<BoxError>,
    {
        loop {
            let stream = tokio::select! {
                stream = self.accept() => match stream { Some(stream) => stream, None => return },
                () = shutdown.cancelled() => return,
            };
            let (service, shutdown) = (service.clone(), shutdown.clone());
            let service = server::Service::new(move |request| {
                let response = service.clone().oneshot(request);
                async move {
                    let Ok(response) = response.await;
                    response.map(Body::new)
                }
            });
            let connection = server::http1(&server::http1_options(None), Box::new(stream), service);
            coracle_tasks::spawn(async move {
                tokio::select! {
                    result = connection => if let Err(error) = result {
                        tracing::debug!(%error, "node link connection ended");
                    },
                    () = shutdown.cancelled() => {}
                }
            });
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use http_body_util::{BodyExt, Empty, Full};
    use hyper_util::rt::TokioIo;
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    #[tokio::test]
    async fn a_request_crosses_the_link_and_may_upgrade() {
        let (link, listener) = node_link();
        let shutdown = CancellationToken::new();
        let service = tower::service_fn(|mut request: Request<Incoming>| async move {
            if request.uri().path() != "/exec" {
                return Ok::<_, Infallible>(Response::new(Full::new(Bytes::from("ok"))));
            }
            tokio::spawn(async move {
                let mut stream = TokioIo::new(hyper::upgrade::on(&mut request).await.unwrap());
                let mut byte = [0; 1];
                stream.read_exact(&mut byte).await.unwrap();
                stream.write_all(&[byte[0] + 1]).await.unwrap();
            });
            let mut response = Response::new(Full::new(Bytes::new()));
            *response.status_mut() = http::StatusCode::SWITCHING_PROTOCOLS;
            response.headers_mut().insert("connection", "upgrade".parse().unwrap());
            response.headers_mut().insert("upgrade", "test".parse().unwrap());
            Ok(response)
        });
        let (mut listener, stop) = (listener, shutdown.clone());
        let server = tokio::spawn(async move { listener.serve(service, stop).await });

        let plain = link.send(Request::get("http://node/healthz").body(Empty::<Bytes>::new()).unwrap()).await.unwrap();
        assert_eq!(plain.into_body().collect().await.unwrap().to_bytes(), "ok");

        let request = Request::get("http://node/exec")
            .header("connection", "upgrade")
            .header("upgrade", "test")
            .body(Empty::<Bytes>::new())
            .unwrap();
        let mut response = link.send(request).await.unwrap();
        assert_eq!(response.status(), 101);
        let mut stream = TokioIo::new(hyper::upgrade::on(&mut response).await.unwrap());
        stream.write_all(&[41]).await.unwrap();
        let mut byte = [0; 1];
        stream.read_exact(&mut byte).await.unwrap();
        assert_eq!(byte[0], 42);

        shutdown.cancel();
        server.await.unwrap();
        let late = link.send(Request::get("http://node/healthz").body(Empty::<Bytes>::new()).unwrap()).await;
        assert!(matches!(late, Err(NodeLinkError::Closed)));
    }
}
