//! `coracle volume replicate` and `promote`. Each annotates the PersistentVolume, and follows the leader's work.

use std::time::{Duration, Instant};

use anyhow::{Context, bail, ensure};
use coracle_apimachinery::client::resource::{EVENTS, NODES, PERSISTENT_VOLUME_CLAIMS, PERSISTENT_VOLUMES, PODS};
use coracle_apimachinery::volume::{HELD_BY, claim_names};
use coracle_apimachinery::{conditions, json};
use coracle_server::admin::endpoints;
use coracle_volume_operations::record::{Claim, Restore};
use coracle_volume_operations::replicated::{self, IMPORT_FAILED, NOT_EXPORTED, describe, replicas};
use coracle_volume_operations::volume::Volume;
use coracle_volume_types::conversion::{DEFERRED, TWO};
use coracle_volume_types::replicated::{COPIES, Health, OVERVIEW_PATH, Overview, PROMOTE};
use http::Method;
use k8s_openapi::api::core::v1::{Event, Node, PersistentVolume, Pod};

use super::follow::{OUTAGE_TIMEOUT, Session, unless};
use super::list::quantity;
use crate::cli::terminal;

const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// How long a state may last that only a person may be able to end.
const STALL_TIMEOUT: Duration = Duration::from_secs(120);
/// An event is written a moment after the change that it explains.
const EVENT_DELAY: Duration = Duration::from_secs(2);
/// The leader's writes of the status can overtake that of a command.
const WRITE_ATTEMPTS: usize = 20;
const VOTERS_MIN: usize = 3;
/// Nodes whose obstacles a refusal names.
const NAMED_MAX: usize = 5;
const MIB: u64 = 1 << 20;

impl Session {
    /// Converts a volume in either direction, and returns the result for people.
    pub(super) fn replicate(&self, claim: &Claim, is_wanted: bool, is_confirmed: bool) -> anyhow::Result<String> {
        let volume = self.volume(claim)?;
        let earlier_failure = self.export_failure(&volume)?;
        // The leader has put a deferred conversion off, and retries it at once without that mark.
        if volume.wants_copies() != is_wanted || annotation(&self.current(&volume)?, DEFERRED).is_some() {
            let has_copies = volume.record().is_some_and(|record| record.seed.is_none());
            if is_wanted && !has_copies {
                self.require_replicable(&volume)?;
            } else if !is_wanted && has_copies {
                self.require_exportable(&volume)?;
            }
            // Otherwise this only withdraws a conversion.
            if has_copies != is_wanted {
                self.require_controllers(claim)?;
                let consequence = format!("The pods of {claim} stop until all its data is copied.");
                terminal::consent_if_attended(is_confirmed, &consequence)?;
                eprintln!("{consequence} The conversion continues if this command ends.");
            }
            self.annotate(&volume, &[(COPIES, is_wanted.then_some(TWO)), (DEFERRED, None)], &|now| {
                let holder = annotation(now, HELD_BY);
                holder.map_or(Ok(()), |name| bail!("the operation {name} holds the volume; wait for it, or cancel it"))
            })?;
        }
        let last = self.await_volume(&volume, &|now| {
            if is_wanted && annotation(now, DEFERRED).is_some_and(|why| why == IMPORT_FAILED) {
                let detail = replicated::status(now).map(|status| status.detail).unwrap_or_default();
                bail!("{claim} is not replicated: {}", terminal::escape(detail));
            }
            if annotation(now, COPIES).is_some() == is_wanted {
                return Ok(is_converted(now, is_wanted));
            }
            std::thread::sleep(EVENT_DELAY);
            let failure = self.export_failure(&volume)?.filter(|event| Some(event) != earlier_failure.as_ref());
            let message = failure.and_then(|event| event.message);
            bail!("{}", terminal::escape(message.as_deref().unwrap_or("the conversion was withdrawn")))
        })?;
        let Some(record) = replicated::record(&last) else {
            return Ok(format!("{claim} is a plain directory on node {}.", self.volume(claim)?.site.node));
        };
        let nodes: Vec<_> = replicas(&record).map(|replica| replica.node.as_str()).collect();
        Ok(format!("{claim} is replicated on the nodes {}.", nodes.join(" and ")))
    }

    /// Continues with the copy of a node, and returns the result for people.
    pub(super) fn promote(&self, claim: &Claim, node: &str, is_confirmed: bool) -> anyhow::Result<String> {
        let volume = self.volume(claim)?;
        let record = volume.record().with_context(|| format!("{claim} has no replicated copies"))?;
        let (chosen, others): (Vec<_>, Vec<_>) = replicas(&record).partition(|replica| replica.node == node);
        let others = Vec::from_iter(others.iter().map(|replica| replica.node.as_str())).join(" or ");
        let chosen =
            *chosen.first().with_context(|| format!("--node {node:?} has no copy of {claim}: expected {others}"))?;
        let success = format!("{claim} uses its copy on node {node}.");
        if record.primary.node == node && volume.replication().is_some_and(|status| serves(status.health)) {
            return Ok(success);
        }
        // Also after the question, during which the other node may have returned.
        let require_undecided = |now: &PersistentVolume| {
            let health = replicated::status(now).map(|status| status.health);
            let state = health.map_or("unknown", describe);
            ensure!(health == Some(Health::Undecided), "{claim} awaits no decision: its state is {state:?}");
            let is_listed = replicated::record(now).is_some_and(|record| replicas(&record).any(|it| it == chosen));
            ensure!(is_listed, "the copy on node {node} was replaced meanwhile");
            Ok(())
        };
        require_undecided(&self.current(&volume)?)?;
        terminal::consent(
            is_confirmed,
            &format!("The copy on node {node} may be out of date. {claim} will lose all writes that this copy lacks."),
        )?;
        self.annotate(&volume, &[(PROMOTE, Some(node))], &require_undecided)?;
        let followed = self.await_volume(&volume, &|now| {
            let health = replicated::status(now).filter(|_| annotation(now, PROMOTE).is_none()).map(|it| it.health);
            if health == Some(Health::Undecided) {
                ensure!(self.responds(node), "node {node} does not respond or is not ready; bringing it back loses nothing");
                bail!("the copy on node {node} is missing or incomplete; use the other one, or `coracle volume restore {claim}`");
            }
            Ok(health.is_some_and(serves))
        });
        if followed.is_err() {
            // The choice must not take effect long after its command has failed.
            self.annotate(&volume, &[(PROMOTE, None)], &|_| Ok(())).context("withdraw the choice")?;
        }
        let primary = replicated::record(&followed?).map(|record| record.primary);
        ensure!(primary.as_ref() == Some(chosen), "the choice was not used, because another copy of {claim} serves");
        if others.is_empty() {
            return Ok(success);
        }
        Ok(format!(
            "{success} The copy on node {others} is kept like a deleted volume, for a day after that machine returns."
        ))
    }

    /// Names the restored claims whose copies are not filled yet. The restore has succeeded, so a failure here is left out.
    pub(super) fn note_filling(&self, restore: &Restore) {
        for Claim { namespace, name } in &restore.claims {
            let claim =
                Claim { namespace: namespace.clone(), name: restore.new_claim.as_ref().unwrap_or(name).clone() };
            if self
                .volume(&claim)
                .is_ok_and(|it| it.wants_copies() && it.record().is_none_or(|record| record.seed.is_some()))
            {
                eprintln!(
                    "The pods of {claim} start when its new copies are filled; `coracle volume ls` shows the state."
                );
            }
        }
    }

    fn responds(&self, node: &str) -> bool {
        let found = self.client.call::<Node>(Method::GET, &NODES.object("", node), &());
        let status = found.ok().and_then(|it| it.status).unwrap_or_default();
        conditions::is_true(&status.conditions, "Ready") && self.overview(node).is_ok()
    }

    fn volume(&self, claim: &Claim) -> anyhow::Result<Volume> {
        let found = self.volumes(Some(&claim.namespace))?.into_iter().find(|volume| volume.claim == *claim);
        if let Some(volume) = found.filter(|volume| !volume.is_host && !volume.site.is_shared) {
            return Ok(volume);
        }
        let path = PERSISTENT_VOLUME_CLAIMS.object(&claim.namespace, &claim.name);
        let request = unless(404, self.client.call::<serde_json::Value>(Method::GET, &path, &()))?;
        let request = request.with_context(|| format!("the claim {claim} does not exist"))?;
        ensure!(request["status"]["phase"] != "Pending", "the claim {claim} is Pending, and has no volume yet");
        bail!("the claim {claim} has no local-path or replicated volume of one node")
    }

    fn current(&self, volume: &Volume) -> anyhow::Result<PersistentVolume> {
        self.client.call(Method::GET, &PERSISTENT_VOLUMES.object("", volume.name()), &())
    }

    /// Refuses what the leader would wait for in vain.
    fn require_replicable(&self, volume: &Volume) -> anyhow::Result<()> {
        let voters = self.client.invoke(endpoints::MEMBERS)?.iter().filter(|member| !member.learner).count();
        ensure!(
            voters >= VOTERS_MIN,
            "replication needs {VOTERS_MIN} servers, of which one may be a witness, but the cluster has {voters}"
        );
        let (claim, own, capacity) = (&volume.claim, &volume.site.node, volume.capacity());
        if let Some(used) = self.used_bytes(volume).filter(|used| *used >= room(capacity)) {
            bail!(
                "{claim} uses {}, but a file system of its size, {}, has room for only {}; raise the claim's request to {}Mi",
                quantity(used),
                quantity(capacity),
                quantity(room(capacity)),
                sufficient_size(used).div_ceil(MIB)
            );
        }
        self.require_room(own, capacity).with_context(|| format!("node {own} cannot hold a copy of {claim}"))?;
        let mut others = Vec::new();
        self.scan(&NODES, "", &mut |item| {
            let status = item.decode::<Node>()?.status.unwrap_or_default();
            if item.name != own && conditions::is_true(&status.conditions, "Ready") {
                others.push(item.name.to_owned());
            }
            Ok(())
        })?;
        let mut obstacles = Vec::new();
        for node in others {
            match self.require_room(&node, capacity) {
                Ok(()) => return Ok(()),
                Err(error) => obstacles.push(format!("{node}: {error:#}")),
            }
        }
        bail!(
            "no other node is ready and can hold a copy of {claim}{}",
            terminal::lines(obstacles.iter().take(NAMED_MAX))
        )
    }

    /// Refuses only a known lack of room, since this is also the way out for a node that is unfit for copies.
    fn require_exportable(&self, volume: &Volume) -> anyhow::Result<()> {
        let (claim, node) = (&volume.claim, &volume.site.node);
        if let (Some(used), Ok(Overview { obstacle: None, free_bytes, .. })) =
            (self.used_bytes(volume), self.overview(node))
        {
            ensure!(
                free_bytes >= used,
                "{claim} uses {}, but node {node} has room for a directory of only {}; make room first",
                quantity(used),
                quantity(free_bytes)
            );
        }
        Ok(())
    }

    /// The latest event with which the leader has withdrawn a conversion to a directory.
    fn export_failure(&self, volume: &Volume) -> anyhow::Result<Option<Event>> {
        let mut found = Vec::new();
        self.scan(&EVENTS, &volume.claim.namespace, &mut |item| {
            let event: Event = item.decode()?;
            let is_about_claim = event.involved_object.name.as_ref() == Some(&volume.claim.name);
            if event.reason.as_deref() == Some(NOT_EXPORTED) && is_about_claim {
                found.push(event);
            }
            Ok(())
        })?;
        Ok(found.into_iter().max_by_key(|event| event.last_timestamp.clone()))
    }

    fn used_bytes(&self, volume: &Volume) -> Option<u64> {
        self.evidence().volume_sizes.iter().find(|it| it.volume == volume.name()).and_then(|it| it.bytes)
    }

    fn overview(&self, node: &str) -> anyhow::Result<Overview> {
        self.client.call(Method::GET, &format!("{}/proxy{OVERVIEW_PATH}", NODES.object("", node)), &())
    }

    fn require_room(&self, node: &str, bytes: u64) -> anyhow::Result<()> {
        let Overview { obstacle, free_bytes, .. } = self.overview(node)?;
        if let Some(obstacle) = obstacle {
            bail!("{obstacle}");
        }
        ensure!(free_bytes >= bytes, "it has room for {}, not for {}", quantity(free_bytes), quantity(bytes));
        Ok(())
    }

    /// A conversion deletes the pods of the claim.
    fn require_controllers(&self, claim: &Claim) -> anyhow::Result<()> {
        let mut lost = None;
        self.client.scan(&PODS.collection(&claim.namespace), &mut |bytes| {
            let pod: Pod = json::from_slice(bytes)?;
            if is_irreplaceable(&pod, claim) {
                lost = pod.metadata.name;
            }
            Ok(())
        })?;
        lost.map_or(Ok(()), |name| {
            bail!("pod {name} uses {claim}, and belongs to a Job or to no controller: wait for its end, or delete it first")
        })
    }

    /// Sets or removes annotations of a version of the volume that passes the `check`.
    fn annotate(
        &self,
        volume: &Volume,
        changes: &[(&str, Option<&str>)],
        check: &dyn Fn(&PersistentVolume) -> anyhow::Result<()>,
    ) -> anyhow::Result<()> {
        for _ in 0..WRITE_ATTEMPTS {
            let mut now = self.current(volume)?;
            check(&now)?;
            let annotations = now.metadata.annotations.get_or_insert_default();
            for &(key, value) in changes {
                match value {
                    Some(value) => annotations.insert(key.to_owned(), value.to_owned()),
                    None => annotations.remove(key),
                };
            }
            let path = PERSISTENT_VOLUMES.object("", volume.name());
            if unless(409, self.client.send(Method::PUT, &path, &now))?.is_some() {
                return Ok(());
            }
        }
        bail!("the volume of {} keeps changing; repeat the command", volume.claim)
    }

    /// Shows the changes of its status until the volume `is_done`, and returns it.
    fn await_volume(
        &self,
        volume: &Volume,
        is_done: &dyn Fn(&PersistentVolume) -> anyhow::Result<bool>,
    ) -> anyhow::Result<PersistentVolume> {
        let (mut shown, mut changed, mut reached) = (String::new(), Instant::now(), Instant::now());
        loop {
            std::thread::sleep(POLL_INTERVAL);
            let now = match unless(404, self.current(volume)) {
                Ok(found) => found.with_context(|| format!("the volume of {} was deleted", volume.claim))?,
                Err(_) if reached.elapsed() < OUTAGE_TIMEOUT => continue,
                Err(error) => return Err(error),
            };
            reached = Instant::now();
            if is_done(&now)? {
                return Ok(now);
            }
            let (state, detail, is_copying) = match replicated::status(&now) {
                Some(status) => {
                    let is_converting = status.health == Health::Converting && status.detail.is_empty();
                    (describe(status.health), status.detail, is_converting || status.health == Health::Resyncing)
                }
                None => ("waiting for the leader", String::new(), false),
            };
            let line = format!("{}: {state}{}{detail}", volume.claim, if detail.is_empty() { "" } else { ": " });
            if line != shown {
                eprintln!("{}", terminal::escape(&line));
                (shown, changed) = (line, Instant::now());
            }
            ensure!(is_copying || changed.elapsed() < STALL_TIMEOUT, "{shown}; `coracle status` shows what to do");
        }
    }
}

fn annotation<'a>(volume: &'a PersistentVolume, key: &str) -> Option<&'a String> {
    volume.metadata.annotations.as_ref()?.get(key)
}

/// About what the ext4 of a copy leaves for files, after its journal, its inodes and the kernel's reserve.
fn room(capacity: u64) -> u64 {
    let size = capacity.max(16 * MIB);
    let journal = match size / MIB {
        0..128 => 4,
        128..1024 => 16,
        1024..2048 => 32,
        more => (more / 128).clamp(64, 1024),
    };
    size - journal * MIB - size / 64 - (size / 50).min(16 * MIB)
}

/// A capacity with [`room`] for the files, and some to spare.
fn sufficient_size(used: u64) -> u64 {
    used.saturating_add(used / 8 + 32 * MIB)
}

fn serves(health: Health) -> bool {
    matches!(health, Health::Replicated | Health::Resyncing | Health::OneCopy)
}

fn is_converted(volume: &PersistentVolume, is_wanted: bool) -> bool {
    let Some(record) = replicated::record(volume) else { return !is_wanted };
    is_wanted && record.seed.is_none() && replicated::status(volume).is_some_and(|it| it.health == Health::Replicated)
}

/// Whether the pod runs on the claim, and might not be created again.
fn is_irreplaceable(pod: &Pod, claim: &Claim) -> bool {
    let phase = pod.status.as_ref().and_then(|status| status.phase.as_deref());
    let is_active = !matches!(phase, Some("Succeeded" | "Failed")) && pod.metadata.deletion_timestamp.is_none();
    let controller = pod.metadata.owner_references.iter().flatten().find(|owner| owner.controller == Some(true));
    is_active && controller.is_none_or(|owner| owner.kind == "Job") && claim_names(pod).any(|name| name == claim.name)
}

#[cfg(test)]
mod tests {
    use coracle_volume_types::replicated::{RECORD, STATUS};
    use serde_json::{Value, from_value, json};

    use super::*;

    #[test]
    fn a_conversion_ends_with_two_current_copies_or_with_none() {
        let volume = |seed: Value, health: &str| -> PersistentVolume {
            let primary = json!({"node": "a", "id": "1"});
            let record = json!({"serial": 1, "incarnation": 1, "primary": primary, "standing": "both", "bytes": 1, "seed": seed});
            let status = json!({"health": health, "since": "", "detail": ""});
            from_value(json!({"metadata": {"annotations": {RECORD: record.to_string(), STATUS: status.to_string()}}}))
                .unwrap()
        };
        assert!(is_converted(&volume(Value::Null, "replicated"), true));
        assert!(!is_converted(&volume(Value::Null, "replicated"), false));
        assert!(!is_converted(&volume(Value::Null, "resyncing"), true));
        assert!(!is_converted(&volume(json!({"base": "/s", "folder": "f"}), "replicated"), true));
        assert!(!is_converted(&PersistentVolume::default(), true));
        assert!(is_converted(&PersistentVolume::default(), false));
    }

    #[test]
    fn the_advised_size_allows_for_the_file_system() {
        assert_eq!(room(42 * MIB) / MIB, 36);
        assert!((0..40_000).map(|count| count * MIB).all(|used| room(sufficient_size(used)) > used));
    }

    #[test]
    fn only_a_pod_that_would_not_return_prevents_a_conversion() {
        let prevents = |owner: Option<&str>, phase: &str, name: &str| {
            let owner = owner
                .map(|kind| json!({"apiVersion": "v1", "kind": kind, "name": "o", "uid": "u", "controller": true}));
            let spec =
                json!({"containers": [], "volumes": [{"name": "v", "persistentVolumeClaim": {"claimName": name}}]});
            let pod = json!({"metadata": {"ownerReferences": Vec::from_iter(owner)}, "spec": spec, "status": {"phase": phase}});
            is_irreplaceable(&from_value(pod).unwrap(), &Claim { namespace: "shop".into(), name: "data".into() })
        };
        assert!(prevents(None, "Running", "data"));
        assert!(prevents(Some("Job"), "Running", "data"));
        assert!(!prevents(Some("Job"), "Succeeded", "data"));
        assert!(!prevents(Some("StatefulSet"), "Running", "data"));
        assert!(!prevents(None, "Running", "other"));
    }
}
