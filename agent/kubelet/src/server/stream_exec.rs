//! Exec and attach over SPDY, as client-go's `NewSPDYExecutor` speaks it. The client opens one stream of each `streamtype` that its
//! query asks for and one for the outcome; the process starts when all are there.

use std::collections::HashMap;
use std::time::Duration;

use bytes::Bytes;
use futures::{StreamExt, stream};
use http::{Request, Response};
use hyper::body::Incoming;
use tokio::sync::mpsc;

use super::exec::{Input, STDERR, STDOUT, Session, Wanted};
use super::spdy::{self, Stream};
use super::{Body, Refusal};

/// The newest first.
const PROTOCOLS: [&str; 5] =
    ["v5.channel.k8s.io", "v4.channel.k8s.io", "v3.channel.k8s.io", "v2.channel.k8s.io", "channel.k8s.io"];
/// Those whose error stream carries a Status.
const WITH_STATUS: &[&str] = PROTOCOLS.split_at(2).0;
/// Those that tell a terminal's size.
const WITH_RESIZE: &[&str] = PROTOCOLS.split_at(3).0;
/// How long a client may take to open its streams, as with upstream's kubelet.
const STREAM_CREATION_TIMEOUT: Duration = Duration::from_secs(30);

/// Switches to SPDY and runs the session.
///
/// # Errors
/// 403 when the client speaks none of the protocols.
pub(super) fn answer(request: Request<Incoming>, asked: Wanted, session: Session) -> Result<Response<Body>, Refusal> {
    let (response, protocol, connection) = spdy::upgrade(request, &PROTOCOLS)?;
    let resizes = asked.tty && WITH_RESIZE.contains(&protocol);
    let types = [
        ("error", true),
        ("stdin", asked.stdin),
        ("stdout", asked.stdout),
        ("stderr", asked.stderr),
        ("resize", resizes),
    ];
    let expected = types.into_iter().filter_map(|(name, is_asked)| is_asked.then_some(name)).collect();
    coracle_tasks::spawn(async move {
        let Some(connection) = connection.await else { return };
        let (sender, opened) = mpsc::channel(1);
        let work = async {
            let Ok(Some(streams)) = tokio::time::timeout(STREAM_CREATION_TIMEOUT, accept(opened, expected)).await
            else {
                return tracing::debug!("an exec client did not open the streams that it requested");
            };
            run(streams, session, WITH_STATUS.contains(&protocol)).await;
            // The client closes the connection when it has read everything.
            std::future::pending::<()>().await;
        };
        tokio::select! {
            ended = spdy::serve(connection, sender) => if let Err(error) = ended {
                tracing::debug!(%error, "exec connection ended");
            },
            () = work => {}
        }
    });
    Ok(response)
}

/// The expected streams by type; `None` when the client has gone. Others are closed.
async fn accept(
    mut opened: mpsc::Receiver<Stream>,
    expected: Vec<&'static str>,
) -> Option<HashMap<&'static str, Stream>> {
    let mut streams = HashMap::new();
    while streams.len() < expected.len() {
        let stream = opened.recv().await?;
        if let Some(name) = expected.iter().find(|name| stream.header("streamtype") == Some(**name)) {
            streams.insert(*name, stream);
        }
    }
    Some(streams)
}

async fn run(streams: HashMap<&'static str, Stream>, session: Session, status: bool) {
    let (mut inputs, mut outputs) = (HashMap::new(), HashMap::new());
    for (name, Stream { input, output, .. }) in streams {
        inputs.insert(name, stream::unfold(input, async |mut input| Some((input.recv().await?, input))).boxed());
        outputs.insert(name, output);
    }
    let mut sent_on = |name: &str| inputs.remove(name).unwrap_or_else(|| stream::empty().boxed());
    let stdin = sent_on("stdin").map(Input::Stdin).chain(stream::iter([Input::StdinClosed]));
    // Only the end of the connection means that the client has gone.
    let input = stream::select(stdin, sent_on("resize").map(Input::Resize)).chain(stream::pending());
    drop(inputs);
    let send = |channel: u8, data: Bytes| {
        let output = outputs.get(match channel {
            STDOUT => "stdout",
            STDERR => "stderr",
            _ => "error",
        });
        async move {
            match output {
                Some(output) => output.send(&data).await.is_ok(),
                None => true,
            }
        }
    };
    session.start().await.run(input.boxed(), send, status).await;
    for output in outputs.into_values() {
        output.finish().await;
    }
}
