//! One request to many nodes, for what only they keep.

use std::time::Duration;

use coracle_apimachinery::status::Status;
use coracle_common::endpoint::{CallError, Endpoint};
use coracle_common::routes::Route;
use coracle_storage::objects::Metadata;
use futures::StreamExt;
use serde::de::DeserializeOwned;
use tokio::time::{Instant, timeout_at};

use crate::ApiServer;

/// It bounds the responses that are in memory at once.
const PARALLEL_REQUESTS: usize = 16;
const RESPONSE_BYTES_MAX: usize = 16 << 20;
/// How long a node may send nothing of its response, which takes longer than that as a whole on a thin link.
const SILENCE_TIMEOUT: Duration = Duration::from_secs(3);
/// How long all nodes together may take. The caller gets the responses of the others before its own request times out.
const TOTAL_TIMEOUT: Duration = Duration::from_secs(20);

/// The names of all nodes.
pub(super) fn all_nodes(server: &ApiServer) -> Result<Vec<String>, Status> {
    let nodes = server.authorizer().objects().scan("", "nodes", "").project(|node: Metadata| Some(node.metadata.name));
    Ok(nodes.map_err(Status::internal)?.skip_unreadable())
}

/// Passes the response of each node to `receive`. Returns the nodes that have given none, in order.
pub(super) async fn fan_out<T: DeserializeOwned>(
    server: &ApiServer,
    nodes: Vec<String>,
    route: Route,
    query: &str,
    mut receive: impl FnMut(&str, T),
) -> Vec<String> {
    let deadline = Instant::now() + TOTAL_TIMEOUT;
    // A node responds to a change only when its disk has finished.
    let silence = if route.method == "POST" { TOTAL_TIMEOUT } else { SILENCE_TIMEOUT };
    let requests = futures::stream::iter(nodes).map(|node: String| async move {
        let endpoint =
            Endpoint::new(route).query(query).following_link(silence, TOTAL_TIMEOUT).limit(RESPONSE_BYTES_MAX);
        let response = timeout_at(deadline, endpoint.send(server.links().to(&node))).await;
        (node, response.unwrap_or(Err(CallError::Timeout(TOTAL_TIMEOUT))))
    });
    let mut responses = requests.buffer_unordered(PARALLEL_REQUESTS);
    let mut missing = Vec::new();
    while let Some((node, response)) = responses.next().await {
        match response {
            Ok(response) => receive(&node, response),
            Err(error) => {
                tracing::debug!(node, path = route.path, %error, "a node is missing from a response");
                missing.push(node);
            }
        }
    }
    missing.sort();
    missing
}

#[cfg(test)]
mod tests {
    use coracle_common::link::{NodeLink, node_link};
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    use super::*;
    use crate::testing::Harness;

    /// A node that pauses before each byte of its response.
    fn trickling(json: &'static str, pause: Duration) -> NodeLink {
        let (link, mut listener) = node_link();
        coracle_tasks::spawn(async move {
            let mut stream = listener.accept().await.unwrap();
            assert!(stream.read(&mut [0; 1024]).await.unwrap() > 0);
            let head = format!("HTTP/1.1 200 OK\r\ncontent-length: {}\r\n\r\n", json.len());
            stream.write_all(head.as_bytes()).await.unwrap();
            for byte in json.bytes() {
                tokio::time::sleep(pause).await;
                let _ = stream.write_u8(byte).await;
            }
        });
        link
    }

    #[tokio::test(start_paused = true)]
    async fn a_slow_response_is_awaited_but_neither_a_stalled_nor_an_endless_one() {
        let api = Harness::new();
        let nodes = [("slow", "12345", 2), ("stalled", "1", 4), ("endless", "123456789012345", 2)];
        let _registrations = nodes
            .map(|(name, json, pause)| api.server.links().register(name, trickling(json, Duration::from_secs(pause))));
        let names = ["slow", "stalled", "endless", "absent"].map(str::to_owned).to_vec();
        let mut received = Vec::new();
        let missing = fan_out(&api.server, names, coracle_common::routes::NODE_HISTORY, "", |_, number: u64| {
            received.push(number)
        })
        .await;
        assert_eq!(received, [12345]);
        assert_eq!(missing, ["absent", "endless", "stalled"]);
    }
}
