//! After a snapshot was restored: finds each volume where it is now, or restores it from its backup.
//!
//! A node that does not respond keeps its volumes, unless the snapshot was restored on a new machine.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use coracle_apimachinery::client::Key;
use coracle_controllers::local_path::Site;
use futures::FutureExt;
use futures::future::join_all;
use tokio::time::{Instant, sleep};

use crate::cluster::{Failure, Outcome, listed};
use crate::node::probe;
use crate::record::{Choice, Claim, Restore, Source};
use crate::run::{INTERVAL, Run};
use crate::switch::Content;
use crate::volume::Volume;

const SERVER_LABEL: &str = "node-role.kubernetes.io/control-plane";
/// On a new machine, former servers are lost unless they respond within this time.
const SERVER_WAIT: Duration = Duration::from_secs(10);
/// Until a lost node is NotReady and gets no new pods.
const NOT_READY_TIMEOUT: Duration = Duration::from_secs(300);

/// The nodes once they had their time to return.
struct Census {
    present: Vec<String>,
    absent: Vec<String>,
}

impl Run {
    pub async fn recover(&self, is_new_machine: bool, wait: Duration) -> Outcome {
        let cluster = &self.cluster;
        let has_repository = cluster.settings.is_enabled() || cluster.stored_access().await?.is_some();
        let census = self.census(is_new_machine, wait).await;
        let gives_up = is_new_machine && has_repository;
        let (mut successors, mut failures) = (BTreeMap::new(), Vec::new());
        for Volume { claim, .. } in cluster.all_volumes() {
            if let Err(failure) = Box::pin(self.recover_one(&claim, &census, gives_up, &mut successors)).await {
                self.result(format!("{claim} has no data: {failure}"));
                failures.push(claim);
            }
        }
        if gives_up {
            self.replace_pods(&census.absent).await?;
        }
        match failures.len() {
            0 => Ok(()),
            count => Err(Failure::Refused(format!(
                "{count} of the volumes were not restored: {}",
                listed(failures.iter().take(10))
            ))),
        }
    }

    async fn census(&self, is_new_machine: bool, wait: Duration) -> Census {
        let (cluster, begun) = (&self.cluster, Instant::now());
        loop {
            let all = cluster.node_names();
            let responds =
                async |node: &String| !matches!(cluster.inspect(node, probe()).await, Err(Failure::Interrupted(_)));
            let responses = join_all(all.iter().map(responds)).await;
            let of = |wanted: bool| {
                all.iter().zip(&responses).filter(|(_, it)| **it == wanted).map(|(node, _)| node.clone()).collect()
            };
            let census = Census { present: of(true), absent: of(false) };
            let is_awaited = |node: &&String| {
                let is_server =
                    cluster.nodes.get(&Key::new("", node)).is_some_and(|node| node.labels.get(SERVER_LABEL).is_some());
                let is_replaced = is_new_machine && is_server && **node != cluster.situation.node;
                begun.elapsed() < if is_replaced { wait.min(SERVER_WAIT) } else { wait }
            };
            let awaited: Vec<_> = census.absent.iter().filter(is_awaited).collect();
            match awaited[..] {
                [] if census.present.iter().any(|node| cluster.is_ready(node)) => return census,
                [] => self.progress("Waiting for a node".to_owned()),
                _ => self.progress(format!(
                    "Waiting up to {} s for the nodes {}",
                    wait.as_secs(),
                    listed(awaited.iter().take(10))
                )),
            }
            sleep(INTERVAL).await;
        }
    }

    /// `successors`: the node that gets the volumes of each lost one, so that those of one pod stay together.
    async fn recover_one(
        &self,
        claim: &Claim,
        census: &Census,
        gives_up: bool,
        successors: &mut BTreeMap<String, String>,
    ) -> Outcome {
        let (cluster, volume) = (&self.cluster, self.cluster.volume(claim)?);
        let own = if volume.site.is_shared {
            cluster.any_node(&[&volume.site.node]).await?
        } else {
            volume.site.node.clone()
        };
        let is_present = match cluster.inspect(&own, volume.place()).await {
            Ok(found) if found.exists => return Ok(()),
            Ok(_) => true,
            Err(Failure::OldNode(_)) => return Ok(()),
            Err(failure) if census.present.contains(&own) => return Err(failure),
            Err(_) => false,
        };
        if self.has_switched(&volume) || self.attempts(&|| self.follow_move(claim, &census.present).boxed()).await? {
            return Ok(());
        }
        let node = match successors.get(&own) {
            _ if is_present => own.clone(),
            _ if !gives_up => {
                self.result(format!("{claim} stays on node {own}, which does not respond"));
                return Ok(());
            }
            Some(node) => node.clone(),
            None => {
                let chosen = cluster.choose_node(&cluster.users(std::slice::from_ref(claim)), &own).await?;
                let node = if let Some(node) = chosen { node } else { cluster.any_node(&[]).await? };
                successors.entry(own).or_insert(node).clone()
            }
        };
        let source = Source::Backup(Choice::Newest);
        self.restore(
            &Restore { claims: vec![claim.clone()], source, node: Some(node), new_claim: None, force: true },
            true,
        )
        .await
    }

    /// Finds a volume that was moved after the snapshot. Only a folder with the uid in its name cannot be another's.
    async fn follow_move(&self, claim: &Claim, nodes: &[String]) -> Outcome<bool> {
        let (cluster, claims) = (&self.cluster, std::slice::from_ref(claim));
        let _reservation = self.reserve(claims).await;
        let volume = cluster.volume(claim)?;
        if volume.site.is_shared || !volume.site.folder.contains(volume.name()) {
            return Ok(false);
        }
        let mut found = Vec::new();
        for node in nodes {
            // A copy that waited to be set aside was outdated already.
            let is_outdated = volume
                .former_copies()
                .iter()
                .any(|copy| copy.node == *node && copy.folder.is_some() && copy.expires != Some(copy.since));
            let Ok(Site { base, .. }) =
                Site::new(&cluster.api, &volume.request, &cluster.class(&volume.request), node).await
            else {
                continue;
            };
            let place = coracle_volume_types::Place { base: base.clone(), folder: volume.site.folder.clone() };
            if !is_outdated && cluster.inspect(node, place).await.is_ok_and(|found| found.exists) {
                found.push((node, base));
            }
        }
        let (node, base) = match &found[..] {
            [] => return Ok(false),
            [one] => one,
            _ => {
                return Err(Failure::Refused(format!(
                    "the nodes {} each have a copy",
                    listed(found.iter().map(|(node, _)| node))
                )));
            }
        };
        let (target, old) = (self.target(&volume, node, Some(base)).await?, &volume.site.node);
        self.hold(claims).await?;
        Box::pin(self.switch(&volume, &target, &Content::Found)).await?;
        cluster
            .stop(claims, (!nodes.contains(old)).then_some(old), &|user| user.object.node.as_deref() == Some(node))
            .await?;
        self.end_holds(claims).await?;
        self.result(format!("{claim} was found on node {node}"));
        Ok(true)
    }

    /// While most nodes are lost, the node controller evicts nothing. Pods that must run at most once stay, unless on a server.
    async fn replace_pods(&self, lost: &[String]) -> Outcome {
        let (cluster, begun) = (&self.cluster, Instant::now());
        let mut left = BTreeSet::from_iter(lost);
        while let Some(&node) = left.iter().find(|node| !cluster.is_ready(node)).or(left.first()) {
            if cluster.is_ready(node) && begun.elapsed() < NOT_READY_TIMEOUT && !cluster.responds(node).await {
                self.progress(format!("Waiting to replace the pods of node {node}"));
                sleep(INTERVAL).await;
                continue;
            }
            left.remove(node);
            let is_server =
                cluster.nodes.get(&Key::new("", node)).is_some_and(|node| node.labels.get(SERVER_LABEL).is_some());
            let pods: Vec<_> = cluster.pods.read().on_node(node).cloned().collect();
            let is_lost = !cluster.responds(node).await;
            for pod in pods.iter().filter(|pod| is_lost && !pod.is_finished()) {
                if pod
                    .controller()
                    .is_some_and(|owner| owner.kind == "ReplicaSet" || (is_server && owner.kind == "StatefulSet"))
                {
                    cluster.delete_pod(&pod.key, &pod.uid, 0).await?;
                }
            }
        }
        Ok(())
    }
}
