//! A pod's claims are prepared before its sandbox is created, and unprepared when the last pod that shares them has stopped.
//!
//! The checkpoint names a claim before any driver is called for it and until every driver has undone it. So after a crash a call may
//! be repeated, which drivers must allow, but none is left out.

use std::collections::{BTreeMap, BTreeSet};
use std::io;

use coracle_apimachinery::client::Key;
use coracle_apimachinery::client::resource::RESOURCE_CLAIMS;
use coracle_apimachinery::device_claim::{self, PodClaim};
use coracle_apimachinery::ordering::Gather;
use coracle_common::files;
use coracle_common::pod::containers;
use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::api::resource::v1::ResourceClaim;
use tokio::sync::OwnedMutexGuard;

use super::DraError;
use super::checkpoint::{self, Devices, Held};
use super::protocol::Claim;
use crate::VolumeHost;

/// Has the drivers prepare all claims of a pod, whether a container names them or not.
///
/// # Errors
/// The pod may not use a claim, or a driver is missing or has failed.
pub async fn prepare(host: &VolumeHost, pod: &Pod) -> Result<(), DraError> {
    let (entries, uid, dra) = (device_claim::all_claims(pod), containers::uid(pod), &host.dra);
    if entries.is_empty() {
        return Ok(());
    }
    // A reservation lasts as long as its pod, so a new sandbox needs no server.
    let mut held = dra.held_by(uid);
    if held.is_empty() {
        for entry in &entries {
            held.push(fetch(host, pod, entry).await?);
        }
    }
    let _guards = lock(host, &held).await;
    check_namesakes(host, &held)?;
    let batches = by_driver(held.iter().filter(|held| !dra.state.lock().prepared.contains_key(&held.claim.uid)));
    // Before the checkpoint, so that a pod whose driver never came can be deleted.
    let mut drivers = Vec::new();
    for name in batches.keys() {
        drivers.push(dra.driver(name).await?);
    }
    save(host, uid, &held)?;
    let mut prepared: BTreeMap<String, Devices> = BTreeMap::new();
    for (driver, claims) in drivers.iter().zip(batches.values()) {
        for (claim, devices) in driver.prepare(claims).await? {
            prepared.entry(claim).or_default().insert(driver.name.clone(), devices);
        }
    }
    {
        let mut state = dra.state.lock();
        state.prepared.extend(prepared);
        for held in &mut held {
            held.devices = state.prepared.get(&held.claim.uid).cloned().unwrap_or_default();
        }
    }
    save(host, uid, &held)
}

/// Releases the claims of a pod in which nothing runs any more.
///
/// # Errors
/// A driver is missing or has failed; the pod still holds all its claims.
pub async fn unprepare(host: &VolumeHost, uid: &str) -> Result<(), DraError> {
    let (dra, held) = (&host.dra, host.dra.held_by(uid));
    if held.is_empty() {
        return Ok(());
    }
    let _guards = lock(host, &held).await;
    let batches = {
        let state = &mut *dra.state.lock();
        let others = state.pods.iter().filter(|(other, _)| *other != uid).flat_map(|(_, held)| held);
        let shared: BTreeSet<&String> = others.map(|held| &held.claim.uid).gather();
        let unused: Vec<&Held> = held.iter().filter(|held| !shared.contains(&held.claim.uid)).collect();
        state.prepared.retain(|claim, _| !unused.iter().any(|held| held.claim.uid == *claim));
        by_driver(unused.into_iter())
    };
    // One driver's failure does not keep the devices of the others.
    let mut result = Ok(());
    for (name, claims) in &batches {
        result = result.and(async { dra.driver(name).await?.unprepare(claims).await }.await);
    }
    result?;
    match std::fs::remove_file(host.pods_dir.join(uid).join(checkpoint::FILE)) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(DraError::Checkpoint(error)),
        _ => dra.state.lock().pods.remove(uid),
    };
    Ok(())
}

async fn fetch(host: &VolumeHost, pod: &Pod, entry: &PodClaim) -> Result<Held, DraError> {
    let (pod_key, uid) = (Key::new(containers::namespace(pod), containers::name(pod)), containers::uid(pod));
    let key = entry.key(&pod_key)?;
    let (namespace, name) = (key.namespace().to_owned(), key.name().to_owned());
    let found = host.api.get::<ResourceClaim>(&RESOURCE_CLAIMS.object(&namespace, &name)).await;
    let found = found.map_err(|error| DraError::Fetch { claim: name.clone(), error: Box::new(error) })?;
    entry.check_owner(&pod_key, uid, &found)?;
    let claim = Claim { namespace, name, uid: found.metadata.uid.clone().unwrap_or_default() };
    let Some(allocation) = device_claim::allocation(&found).filter(|_| device_claim::is_reserved_for(&found, uid))
    else {
        return Err(DraError::NotReserved { pod: format!("{} ({uid})", pod_key.name()), claim });
    };
    let devices = device_claim::devices(allocation).iter().map(|device| (device.driver.clone(), Vec::new())).collect();
    Ok(Held { entry: entry.entry.clone(), claim, devices })
}

/// In the order of the names, so that pods that share several claims cannot deadlock.
async fn lock(host: &VolumeHost, held: &[Held]) -> Vec<OwnedMutexGuard<()>> {
    let names: BTreeSet<String> =
        held.iter().map(|held| format!("ResourceClaim {}/{}", held.claim.namespace, held.claim.name)).gather();
    let mut guards = Vec::new();
    for name in names {
        guards.push(host.lock(&name).lock_owned().await);
    }
    guards
}

/// Drivers may identify a claim by its name.
fn check_namesakes(host: &VolumeHost, held: &[Held]) -> Result<(), DraError> {
    let state = host.dra.state.lock();
    let is_namesake = |a: &Claim, b: &Claim| (&a.namespace, &a.name) == (&b.namespace, &b.name) && a.uid != b.uid;
    let old = state.pods.values().flatten().find(|other| held.iter().any(|own| is_namesake(&own.claim, &other.claim)));
    old.map_or(Ok(()), |old| Err(DraError::Namesake(old.claim.clone())))
}

fn by_driver<'a>(held: impl Iterator<Item = &'a Held>) -> BTreeMap<String, Vec<Claim>> {
    let mut batches: BTreeMap<String, Vec<Claim>> = BTreeMap::new();
    for held in held {
        for driver in held.devices.keys() {
            let claims = batches.entry(driver.clone()).or_default();
            if !claims.contains(&held.claim) {
                claims.push(held.claim.clone());
            }
        }
    }
    batches
}

/// Does not yield, so that a cancelled preparation cannot leave file and memory apart.
fn save(host: &VolumeHost, uid: &str, held: &[Held]) -> Result<(), DraError> {
    if host.dra.held_by(uid) != held {
        let json = serde_json::to_vec(held).map_err(|error| DraError::Checkpoint(error.into()))?;
        let path = host.pods_dir.join(uid).join(checkpoint::FILE);
        files::write_durably(&path, &json, 0o600).map_err(DraError::Checkpoint)?;
        host.dra.state.lock().pods.insert(uid.to_owned(), held.to_vec());
    }
    Ok(())
}
