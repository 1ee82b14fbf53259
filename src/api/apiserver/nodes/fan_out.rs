//! One request to many nodes, for what only they keep.

use std::time::Duration;

use coracle_apimachinery::body::Body;
use coracle_apimachinery::status::Status;
use coracle_storage::objects::Metadata;
use futures::StreamExt;
use http::{HeaderMap, Method};
use http_body_util::BodyExt;
use serde::de::DeserializeOwned;
use tokio::time::{Instant, timeout_at};

use crate::ApiServer;
use crate::subresource::connect;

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

/// Passes the response of each node to `receive`. Returns the nodes that are silent or lack the path, in order.
pub(super) async fn fan_out<T: DeserializeOwned>(
    server: &ApiServer,
    nodes: Vec<String>,
    method: &Method,
    path: &str,
    mut receive: impl FnMut(&str, T),
) -> Vec<String> {
    let mut missing = Vec::new();
    let deadline = Instant::now() + TOTAL_TIMEOUT;
    let requests = futures::stream::iter(nodes).map(|node| request(server, node, method, path, deadline));
    let mut responses = requests.buffer_unordered(PARALLEL_REQUESTS);
    while let Some((node, response)) = responses.next().await {
        match response {
            Some(response) => receive(&node, response),
            None => missing.push(node),
        }
    }
    missing.sort();
    missing
}

async fn request<T: DeserializeOwned>(
    server: &ApiServer,
    node: String,
    method: &Method,
    path: &str,
    deadline: Instant,
) -> (String, Option<T>) {
    let json = timeout_at(deadline, fetch(server, &node, method, path)).await.ok().flatten();
    (node, json.and_then(|json| serde_json::from_slice(&json).ok()))
}

async fn fetch(server: &ApiServer, node: &str, method: &Method, path: &str) -> Option<Vec<u8>> {
    let link = server.links().get(node)?;
    let progress = link.progress();
    let sent = connect::send(&link, path, method.clone(), HeaderMap::new(), Body::empty());
    // A node responds to a change only when its disk has finished.
    let silence = if method == Method::GET { SILENCE_TIMEOUT } else { TOTAL_TIMEOUT };
    let response = progress.within(silence, sent).await?.ok()?;
    if !response.status().is_success() {
        return None;
    }
    let mut body = response.into_body();
    let mut json = Vec::new();
    while let Some(frame) = progress.within(SILENCE_TIMEOUT, body.frame()).await? {
        json.extend_from_slice(&frame.ok()?.into_data().unwrap_or_default());
        if json.len() > RESPONSE_BYTES_MAX {
            return None;
        }
    }
    Some(json)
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
        let missing = fan_out(&api.server, names, &Method::GET, "/", |_, number: u64| received.push(number)).await;
        assert_eq!(received, [12345]);
        assert_eq!(missing, ["absent", "endless", "stalled"]);
    }
}
