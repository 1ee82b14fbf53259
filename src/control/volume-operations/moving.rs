//! Moves volumes to another node. The data passes through the leader, since nodes open no port to each other.

use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use coracle_apimachinery::defaults::NAMESPACE_PATH;
use coracle_apimachinery::migration;
use coracle_controller_runtime::EventType;
use coracle_volume_types::{Action, READ, Reply, WRITE};
use futures::{FutureExt, TryFutureExt};
use tokio::time::{Instant, sleep};

use crate::cluster::{Failure, Outcome, listed};
use crate::former::Scope;
use crate::node::{Workspace, unexpected};
use crate::pods::{Tie, claims_of, require_controllers};
use crate::record::Claim;
use crate::refusal::Refusal;
use crate::run::Run;
use crate::switch::{Content, Target};
use crate::volume::Volume;

/// Passes while the pods run.
const PASSES_MAX: usize = 4;
/// A pass that is this fast is followed by the stop.
const STOP_AIM: Duration = Duration::from_secs(2);
/// Files count as unchanged only if they are this much older than a pass.
const PASS_INTERVAL: Duration = Duration::from_secs(2);

/// One volume on its way.
struct Transfer {
    volume: Volume,
    target: Target,
    from: Workspace,
    to: Workspace,
}

impl Run {
    /// Moves the claims, or all of the node `from`, each with those that share its pods. Continues after a group has failed.
    pub async fn move_all(&self, named: &[Claim], from: Option<&str>, to: Option<&str>, force: bool) -> Outcome {
        let (cluster, mut left) = (&self.cluster, named.to_vec());
        let system = self
            .attempts(&|| cluster.api.client().get::<serde_json::Value>(NAMESPACE_PATH).map_err(Failure::Api).boxed())
            .await?;
        if system["metadata"]["annotations"][migration::FROM].is_string() {
            return Err(Failure::Refused(Refusal::MigrationOpen));
        }
        from.iter().chain(&to).try_for_each(|node| cluster.node(node).map(drop))?;
        let is_there = |it: &Volume| !it.site.is_shared && !it.is_host && Some(it.site.node.as_str()) == from;
        let mut has_volumes = false;
        for volume in cluster.all_volumes().filter(is_there) {
            has_volumes = true;
            match volume.record() {
                Some(_) => self.result(Refusal::Replicated(volume.claim).to_string()),
                None => left.push(volume.claim),
            }
        }
        if let Some(from) = from.filter(|_| !has_volumes) {
            self.result(format!("Node {from} has no volumes of claims"));
        }
        left.extend(self.left_behind());
        let mut failures = Vec::new();
        while let Some(first) = left.first().cloned() {
            let group = cluster.group(&first, Tie::Node, &|_| true);
            let claims = group.as_deref().map_or(vec![first], claims_of);
            left.retain(|claim| !claims.contains(claim));
            let _reservation = self.reserve(&claims).await;
            let moved = match group {
                Ok(_) => Box::pin(self.move_group(&claims, to, force)).await,
                Err(failure) => Err(failure),
            };
            failures.extend(moved.err().map(|failure| (claims.clone(), failure)));
        }
        if failures.is_empty() { Ok(()) } else { Err(Failure::Refused(Refusal::Groups(failures))) }
    }

    /// The claims that share a pod with a volume that an earlier leader has moved. They are no longer in that volume's group.
    fn left_behind(&self) -> Vec<Claim> {
        let mut claims = Vec::new();
        for moved in self.cluster.all_volumes().filter(|volume| self.has_switched(volume)) {
            let pods = self.cluster.pods_of(std::slice::from_ref(&moved.claim), Tie::Node).found;
            let others = pods.iter().flat_map(|pod| self.cluster.local_volumes(pod));
            claims.extend(others.filter(|other| other.site.node != moved.site.node).map(|other| other.claim));
        }
        claims
    }

    async fn move_group(&self, claims: &[Claim], to: Option<&str>, force: bool) -> Outcome {
        let attempt = || {
            async move {
                // The pods use the source again while the next attempt copies.
                self.end_holds().await?;
                Box::pin(self.move_once(claims, to, force)).await
            }
            .boxed()
        };
        let result = self.attempts(&attempt).await;
        self.is_switching.store(false, Ordering::Relaxed);
        self.attempts(&|| self.end_holds().boxed()).await?;
        let volumes = claims.iter().filter_map(|claim| self.cluster.volume(claim).ok());
        // The records of a volume that a failed restore holds show how far that restore came.
        for volume in volumes.filter(|volume| volume.holder().is_none()) {
            // Also done later.
            let _ = self.cluster.tidy(volume.name(), Scope::Due).await;
        }
        result
    }

    async fn move_once(&self, claims: &[Claim], to: Option<&str>, force: bool) -> Outcome {
        let cluster = &self.cluster;
        let mut volumes = claims.iter().map(|claim| cluster.volume(claim)).collect::<Outcome<Vec<_>>>()?;
        self.require_free(&volumes)?;
        let users = cluster.users(claims);
        let node = match to.map(str::to_owned).or_else(|| self.followed_node(claims)) {
            Some(node) => node,
            None => {
                let chosen = cluster.choose_node(claims, &volumes.first().ok_or_else(unexpected)?.site.node).await?;
                chosen.ok_or(Failure::Refused(Refusal::NoOtherNode))?
            }
        };
        for volume in volumes.extract_if(.., |volume| volume.site.node == node || self.has_switched(volume)) {
            self.result(format!("{} is on node {} already", volume.claim, volume.site.node));
        }
        if volumes.is_empty() {
            return Ok(());
        }
        if let Some(volume) = volumes.iter().find(|volume| volume.is_host) {
            return Err(volume.immovable());
        }
        if let Some(volume) = volumes.iter().find(|volume| volume.record().is_some()) {
            return Err(Refusal::Replicated(volume.claim.clone()).into());
        }
        if !force {
            require_controllers(users.iter())?;
            if let Some(why) = cluster.obstacle(claims, &node).await? {
                return Err(Failure::Refused(Refusal::NotAdmitted(why)));
            }
        }
        let mut all = Vec::new();
        for volume in volumes {
            // After a restore of the cluster's state, it may have moved there already.
            let is_missing = cluster.inspect(&volume.site.node, volume.place()).await.is_ok_and(|found| !found.exists);
            if !(is_missing
                && Box::pin(self.follow_move(&volume.claim, std::slice::from_ref(&node), to.is_some())).await?)
            {
                all.push(self.begin(volume, &node).await?);
            }
        }
        if all.is_empty() {
            return Ok(());
        }
        self.copy_ahead(&all, !users.is_empty()).await?;
        self.progress(format!("Stopping the pods of {}", listed(claims)));
        let stopped = Instant::now();
        self.hold(claims).await?;
        cluster.stop(claims, None, &|_| false).await?;
        for transfer in &all {
            self.progress(format!("Copying the last changes of {}", transfer.volume.claim));
            self.last_pass(transfer).await?;
        }
        self.is_switching.store(true, Ordering::Relaxed);
        for Transfer { volume, target, to, .. } in all {
            Box::pin(self.switch(&volume, &target, &Content::Prepared { workspace: to, is_same: true })).await?;
            let message = format!("moved from node {} to node {node}", volume.site.node);
            cluster.event(&volume.claim, EventType::Normal, "Moved", format!("The volume has {message}"));
            let pause = format!("; its pods were stopped for {:.1} s", stopped.elapsed().as_secs_f64());
            self.result(format!("{} has {message}{}", volume.claim, if users.is_empty() { "" } else { &pause }));
        }
        Ok(())
    }

    async fn begin(&self, volume: Volume, node: &str) -> Outcome<Transfer> {
        let (claim, source) = (&volume.claim, &volume.site.node);
        if volume.site.is_shared {
            return Err(Failure::Refused(Refusal::Shared(claim.clone())));
        }
        if !self.cluster.is_ready(source) {
            return Err(Failure::Refused(Refusal::SourceNotReady {
                claim: claim.clone(),
                from: source.clone(),
                to: node.to_owned(),
            }));
        }
        let (target, from) = (self.target(&volume, node, None).await?, self.open(source, Vec::new()).await?);
        let size = self.cluster.survey(&from, vec![volume.place()]).await?.iter().map(|survey| survey.bytes).sum();
        let to = self.open(node, vec![target.blank(&volume, size)]).await?;
        Ok(Transfer { volume, target, from, to })
    }

    async fn copy_ahead(&self, all: &[Transfer], is_used: bool) -> Outcome {
        for pass in 1..=PASSES_MAX {
            let begun = Instant::now();
            for transfer in all {
                let changes = if pass == 1 { "" } else { "the changes of " };
                self.progress(format!("Copying {changes}{} to node {}", transfer.volume.claim, transfer.to.node));
                self.pass(transfer, false).await?;
            }
            if !is_used || begun.elapsed() < STOP_AIM {
                break;
            }
            sleep(PASS_INTERVAL.saturating_sub(begun.elapsed())).await;
        }
        Ok(())
    }

    /// The last pass. The receiver has verified the content of each file; here both nodes compare what they have.
    async fn last_pass(&self, transfer: &Transfer) -> Outcome {
        let (cluster, place) = (&self.cluster, transfer.volume.place());
        self.pass(transfer, true).await?;
        let sent = cluster.work(&transfer.from, Action::Digest { place: Some(place) });
        match futures::try_join!(sent, cluster.work(&transfer.to, Action::Digest { place: None }))? {
            (Reply::Digest(sent), Reply::Digest(received)) if sent == received => Ok(()),
            _ => Err(Failure::Refused(Refusal::CopyDiffers(transfer.volume.claim.clone()))),
        }
    }

    async fn pass(&self, Transfer { volume, from, to, .. }: &Transfer, is_last: bool) -> Outcome {
        let cluster = &self.cluster;
        let (reading, writing) = (format!("{READ}?workspace={}", from.name), format!("{WRITE}?workspace={}", to.name));
        let read = || cluster.send(&from.node, &reading, Bytes::new());
        let relay = async {
            let mut part = read().await?;
            while part.first() == Some(&0) {
                part = futures::try_join!(read(), cluster.send(&to.node, &writing, part))?.0;
            }
            cluster.send(&to.node, &writing, part).await
        };
        let send = cluster.work(from, Action::Send { place: volume.place(), is_last });
        futures::try_join!(send.boxed(), cluster.work(to, Action::Receive).boxed(), relay.boxed()).map(drop)
    }
}
