//! exec, attach and port-forward: the runtime returns a URL, at which it serves the streams.
//!
//! They are SPDY streams, since over the WebSocket of containerd 1.x a client cannot close standard input.

use std::io;

use bytes::Bytes;
use coracle_kubelet::server::spdy::{Output, Stream, client};
use coracle_runtime::{
    AttachRequest, BoxRead, BoxWrite, ExecRequest, PortConnection, RuntimeError, RuntimeResult, StreamServer,
    StreamSession, TerminalSize,
};
use futures::future::BoxFuture;
use prost::Message;
use serde_json::{Value, json};
use tokio::io::AsyncReadExt;
use tokio::sync::mpsc;
use tokio::task::JoinSet;

use super::endpoint::QUERY_TIMEOUT;
use super::messages::{self as wire, Text};
use super::{Remote, convert, failed};

const CHUNK: usize = 32 << 10;
/// The longest message on an error stream.
const MAX_STATUS: u64 = 64 << 10;

/// Which streams a session has.
#[derive(Clone, Copy)]
struct Wanted {
    stdin: bool,
    stdout: bool,
    stderr: bool,
    tty: bool,
}

impl Remote {
    /// Opens a stream for each list of headers. The connection ends when the returned tasks are dropped.
    async fn open(
        &self,
        (method, request): (&'static str, &impl Message),
        protocol: &'static str,
        headers: &[Vec<(&str, &str)>],
    ) -> RuntimeResult<(Vec<Stream>, JoinSet<()>)> {
        let Text { value: url } = self.endpoint.query(method, request).await?;
        let opened = tokio::time::timeout(QUERY_TIMEOUT, Box::pin(client::open(&url, protocol, headers))).await;
        let opened = opened.unwrap_or_else(|late| Err(late.into()));
        let (streams, connection) = opened.map_err(failed("connect to the runtime's streaming server"))?;
        let mut tasks = JoinSet::new();
        tasks.spawn(coracle_tasks::boxed(connection));
        Ok((streams, tasks))
    }

    async fn session(&self, call: (&'static str, &impl Message), wanted: Wanted) -> RuntimeResult<StreamSession> {
        let Wanted { stdin, stdout, stderr, tty } = wanted;
        let kinds = [("error", true), ("stdin", stdin), ("stdout", stdout), ("stderr", stderr), ("resize", tty)];
        let headers: Vec<_> =
            kinds.iter().filter(|(_, has)| *has).map(|(kind, _)| vec![("streamtype", *kind)]).collect();
        let (streams, mut tasks) = self.open(call, "v4.channel.k8s.io", &headers).await?;
        let mut streams = streams.into_iter();
        let [status, stdin, stdout, stderr, terminal] = kinds.map(|(_, has)| has.then(|| streams.next()).flatten());
        let (resize, sizes) = mpsc::channel(4);
        if let Some(stream) = terminal {
            tasks.spawn(coracle_tasks::boxed(send_sizes(sizes, stream.output)));
        }
        let stdin = stdin.map(|stream| writer(stream.output, &mut tasks));
        let exit = Box::pin(async move {
            let mut text = Vec::new();
            if let Some(status) = status {
                let _ = reader(status.input, ()).take(MAX_STATUS).read_to_end(&mut text).await;
            }
            // The status follows all output, which is in the queues by now.
            drop(tasks);
            exit_code(&text)
        });
        let [stdout, stderr] = [stdout, stderr].map(|stream| stream.map(|stream| reader(stream.input, ())));
        Ok(StreamSession { stdin, stdout, stderr, resize, exit })
    }
}

/// What arrives on a stream; `owned` lives as long as the reader.
fn reader(mut input: mpsc::Receiver<Bytes>, owned: impl Send + 'static) -> BoxRead {
    Box::pin(tokio_util::io::StreamReader::new(futures::stream::poll_fn(move |context| {
        let _ = &owned;
        input.poll_recv(context).map(|piece| piece.map(Ok::<_, io::Error>))
    })))
}

fn writer(output: Output, tasks: &mut JoinSet<()>) -> BoxWrite {
    let (writer, mut written) = tokio::io::duplex(CHUNK);
    tasks.spawn(coracle_tasks::boxed(async move {
        let mut buffer = vec![0; CHUNK];
        while let Ok(length @ 1..) = written.read(&mut buffer).await {
            if output.send(&buffer[..length]).await.is_err() {
                return;
            }
        }
        output.finish().await;
    }));
    Box::pin(writer)
}

async fn send_sizes(mut sizes: mpsc::Receiver<TerminalSize>, output: Output) {
    while let Some(size) = sizes.recv().await {
        let _ = output.send(json!({"Width": size.width, "Height": size.height}).to_string().as_bytes()).await;
    }
}

/// From the `Status` object that ends a session.
fn exit_code(text: &[u8]) -> RuntimeResult<i32> {
    let status: Value = serde_json::from_slice(text).unwrap_or_default();
    if status["status"] == "Success" {
        return Ok(0);
    }
    let mut causes = status["details"]["causes"].as_array().into_iter().flatten();
    let code =
        causes.find(|cause| cause["reason"] == "ExitCode").and_then(|cause| cause["message"].as_str()?.parse().ok());
    let message = status["message"].as_str().unwrap_or("the container runtime ended the session without a status");
    code.ok_or_else(|| RuntimeError::WrongState(message.to_owned()))
}

impl StreamServer for Remote {
    fn exec<'a>(&'a self, request: &'a ExecRequest) -> BoxFuture<'a, RuntimeResult<StreamSession>> {
        let ExecRequest { container_id, command, tty, stdin, stdout, stderr } = request.clone();
        let stderr = stderr && !tty;
        let request = wire::ExecRequest { container_id, cmd: command, tty, stdin, stdout, stderr };
        Box::pin(async move { self.session(("Exec", &request), Wanted { stdin, stdout, stderr, tty }).await })
    }

    fn attach<'a>(&'a self, request: &'a AttachRequest) -> BoxFuture<'a, RuntimeResult<StreamSession>> {
        Box::pin(async move {
            let has = self.container(&request.container_id).await?.annotations;
            let tty = has.contains_key(convert::TTY);
            let (stdin, stdout, stderr) =
                (request.stdin && has.contains_key(convert::STDIN), request.stdout, request.stderr && !tty);
            let request =
                wire::AttachRequest { container_id: request.container_id.clone(), stdin, tty, stdout, stderr };
            self.session(("Attach", &request), Wanted { stdin, stdout, stderr, tty }).await
        })
    }

    fn port_forward<'a>(&'a self, sandbox_id: &'a str, port: u16) -> BoxFuture<'a, RuntimeResult<PortConnection>> {
        Box::pin(async move {
            let number = port.to_string();
            let headers =
                ["error", "data"].map(|kind| vec![("streamtype", kind), ("port", &*number), ("requestid", "0")]);
            let (streams, mut tasks) =
                self.open(("PortForward", &Text::from(sandbox_id)), "portforward.k8s.io", &headers).await?;
            let streams = <[Stream; 2]>::try_from(streams).map_err(|_| self.endpoint.invalid("PortForward", "streams"));
            let [Stream { input: mut errors, .. }, data] = streams?;
            tasks.spawn(coracle_tasks::boxed(async move {
                while let Some(text) = errors.recv().await {
                    tracing::debug!(port, error = %String::from_utf8_lossy(&text), "the runtime failed to forward a port");
                }
            }));
            let writer = writer(data.output, &mut tasks);
            Ok(tokio::io::join(reader(data.input, tasks), writer))
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_status_with_a_code_is_an_exit() {
        assert_eq!(exit_code(br#"{"status":"Success"}"#).unwrap(), 0);
        assert_eq!(exit_code(br#"{"details":{"causes":[{"reason":"ExitCode","message":"3"}]}}"#).unwrap(), 3);
        assert_eq!(exit_code(br#"{"status":"Failure","message":"no"}"#).unwrap_err().to_string(), "no");
        assert!(exit_code(b"").is_err() && exit_code(b"[1]").is_err());
    }
}
