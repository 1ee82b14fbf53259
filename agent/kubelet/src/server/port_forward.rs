//! `/portForward`: which pod, and in which of four ways.
//!
//! | the client asks for | it gets |
//! | --- | --- |
//! | `Upgrade: SPDY/3.1` with `portforward.k8s.io` | SPDY streams: kubectl up to 1.30 |
//! | WebSocket with `SPDY/3.1+portforward.k8s.io` | SPDY streams in the messages of a WebSocket: kubectl from 1.31 on |
//! | WebSocket with `v4.channel.k8s.io` | channels, the ports in the query |
//! | `Upgrade: tcp` | the bytes of one port, which the query names: servers without pods of their own |

use std::sync::Arc;

use coracle_common::pod::containers;
use coracle_common::query::Query;
use coracle_http::websocket::{self, Socket};
use coracle_runtime::{PodSandboxFilter, PodSandboxState};
use futures::{SinkExt, StreamExt};
use http::{HeaderValue, Request, Response, StatusCode, header};
use hyper::body::Incoming;
use hyper_util::rt::TokioIo;
use k8s_openapi::api::core::v1::Pod;
use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream};
use tokio_tungstenite::tungstenite::protocol::Message;

use super::channel;
use super::stream_forward::Target;
use super::{Body, Refusal, channel_forward, spdy, stream_forward};
use crate::context::Context;

/// The protocol on SPDY streams.
const STREAMS: &str = "portforward.k8s.io";
/// The same in a WebSocket.
const TUNNELLED: &str = "SPDY/3.1+portforward.k8s.io";
const TCP: &str = "tcp";
/// Bytes between the WebSocket and SPDY, per direction.
const PIPE: usize = 64 * 1024;
const CHUNK: usize = 32 * 1024;

/// Switches protocols and connects to the pod's ports.
///
/// # Errors
/// When the pod has no sandbox, or the client speaks something else.
pub async fn answer(
    context: Arc<Context>,
    request: Request<Incoming>,
    pod: &Pod,
    query: &Query,
) -> Result<Response<Body>, Refusal> {
    let sandbox = sandbox(&context, pod).await?;
    let name = format!("{}_{}", containers::name(pod), containers::namespace(pod));
    let target = Target { server: context.streams.clone(), sandbox, name, uid: containers::uid(pod).to_owned() };
    let wanted = request.headers().get(header::UPGRADE).map_or(&b""[..], HeaderValue::as_bytes);
    if spdy::is_wanted(request.headers()) {
        return streams(request, target);
    }
    if wanted.eq_ignore_ascii_case(TCP.as_bytes()) {
        return bytes(request, query, &target).await;
    }
    if websocket::offers(request.headers()).contains(&TUNNELLED) {
        let (response, socket) = channel::accept(request, Some(TUNNELLED))?;
        coracle_tasks::spawn(async move {
            match socket.await {
                Ok(socket) => tunnel(socket, target).await,
                Err(error) => tracing::debug!(%error, "failed to upgrade a port-forward connection"),
            }
        });
        return Ok(response);
    }
    channels(context, request, query, target)
}

async fn sandbox(context: &Context, pod: &Pod) -> Result<String, Refusal> {
    let filter = PodSandboxFilter {
        pod_uid: Some(containers::uid(pod).to_owned()),
        state: Some(PodSandboxState::Ready),
        ..PodSandboxFilter::default()
    };
    let sandboxes = context.runtime.list_pod_sandboxes(&filter).await.unwrap_or_default();
    let sandbox = sandboxes.into_iter().max_by_key(|sandbox| sandbox.metadata.attempt);
    let gone = || Refusal::not_found(format!("pod not found ({:?})", containers::uid(pod)));
    sandbox.map(|sandbox| sandbox.id).ok_or_else(gone)
}

/// One port on the bare connection.
async fn bytes(mut request: Request<Incoming>, query: &Query, target: &Target) -> Result<Response<Body>, Refusal> {
    let port = query.all("port").next().and_then(|port| port.parse().ok()).filter(|port| *port > 0);
    let port = port.ok_or_else(|| Refusal::bad_request("port must be between 1 and 65535"))?;
    let connection = target.server.port_forward(&target.sandbox, port).await;
    let mut connection = connection.map_err(|error| Refusal(StatusCode::BAD_GATEWAY, error.to_string()))?;
    let upgraded = hyper::upgrade::on(&mut request);
    coracle_tasks::spawn(async move {
        let Ok(upgraded) = upgraded.await else { return };
        if let Err(error) = tokio::io::copy_bidirectional(&mut TokioIo::new(upgraded), &mut connection).await {
            tracing::debug!(%error, "connection to a pod port closed");
        }
    });
    Ok(super::switching_to(TCP))
}

/// SPDY on the bare connection.
fn streams(request: Request<Incoming>, target: Target) -> Result<Response<Body>, Refusal> {
    let (response, _, connection) = spdy::upgrade(request, &[STREAMS])?;
    coracle_tasks::spawn(async move {
        if let Some(connection) = connection.await {
            stream_forward::forward(connection, target).await;
        }
    });
    Ok(response)
}

/// Unpacks SPDY from binary messages and packs it into such.
async fn tunnel(socket: Socket, target: Target) {
    let (ours, theirs) = tokio::io::duplex(PIPE);
    let work = async {
        stream_forward::forward(theirs, target).await;
    };
    tokio::join!(work, carry(socket, ours));
}

async fn carry(socket: Socket, pipe: DuplexStream) {
    let (mut sink, mut source) = socket.split();
    let (mut reader, mut writer) = tokio::io::split(pipe);
    let inward = async {
        while let Some(Ok(message)) = source.next().await {
            match message {
                Message::Binary(bytes) if writer.write_all(&bytes).await.is_err() => return,
                Message::Close(_) => return,
                _ => {}
            }
        }
    };
    let outward = async {
        let mut buffer = vec![0; CHUNK];
        while let Ok(read @ 1..) = reader.read(&mut buffer).await {
            if sink.send(Message::Binary(buffer[..read].to_vec().into())).await.is_err() {
                return;
            }
        }
        let _ = sink.send(websocket::goodbye()).await;
    };
    // Either end gone: dropping the pipe ends the other.
    tokio::select! {
        () = inward => {}
        () = outward => {}
    }
}

/// Channels of a WebSocket, one pair per port of the query.
fn channels(
    context: Arc<Context>,
    request: Request<Incoming>,
    query: &Query,
    target: Target,
) -> Result<Response<Body>, Refusal> {
    let named = query.all("ports").chain(query.all("port")).flat_map(|text| text.split(','));
    let ports: Result<Vec<u16>, _> = named.map(str::parse).collect();
    let ports = ports.map_err(|_| Refusal::bad_request("port must be between 1 and 65535"))?;
    if ports.is_empty() || ports.len() > 60 || ports.contains(&0) {
        return Err(Refusal::bad_request("query parameter \"port\" is required"));
    }
    let (response, protocol, socket) = channel::upgrade(request)?;
    coracle_tasks::spawn(async move {
        if let Ok(socket) = socket.await {
            channel_forward::forward(&context, socket, protocol, &target.sandbox, &ports).await;
        }
    });
    Ok(response)
}
