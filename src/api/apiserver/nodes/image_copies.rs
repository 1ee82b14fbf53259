//! The nodes' copies of pushed images that the cluster has removed.

use coracle_apimachinery::client::query_escape;
use coracle_apimachinery::status::Status;
use coracle_common::cluster_images::{Copies, KeptCopy};
use coracle_common::routes;

use super::fan_out::{all_nodes, fan_out};
use crate::ApiServer;

/// The copies of one node that are reported.
const KEPT_MAX: usize = 500;

/// Makes every node delete its copies now, instead of at its next poll. A purge also deletes the namespace's unfinished pulls.
///
/// # Errors
/// The nodes cannot be listed.
pub async fn remove(server: &ApiServer, namespace: &str, is_purge: bool) -> Result<Copies, Status> {
    let query = format!("namespace={}&purge={is_purge}", query_escape(namespace));
    let mut copies = Copies::default();
    let receive = |node: &str, kept: Vec<KeptCopy>| {
        copies.nodes += 1;
        copies.kept.extend(kept.into_iter().take(KEPT_MAX).map(|copy| KeptCopy { node: node.to_owned(), ..copy }));
    };
    let missing_nodes = fan_out(server, all_nodes(server)?, routes::NODE_REMOVED_IMAGES, &query, receive).await;
    Ok(Copies { missing_nodes, ..copies })
}
