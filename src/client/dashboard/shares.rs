//! What requests hold, bounded for the dashboard and for each owner of sessions, so that one owner leaves room for the others.

use std::collections::HashMap;
use std::sync::{Arc, Weak};

use coracle_apimachinery::status::Status;
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// Bodies up to this size, in bytes, are bounded by the number of connections, and take no share.
pub(crate) const SMALL_BODY: usize = 64 << 10;

/// An index of [`LIMITS`].
#[derive(Clone, Copy)]
pub(crate) enum Resource {
    RequestBytes,
    ResponseBytes,
    /// Documents that are being parsed or compared, which takes many times their size.
    Conversions,
    Streams,
    Shells,
    /// Snapshots of the cluster that are being gathered or diagnosed.
    Diagnoses,
}

struct Limit {
    unit: &'static str,
    own: usize,
    total: usize,
}

const LIMITS: [Limit; 6] = [
    Limit { unit: "bytes of requests", own: 12 << 20, total: 48 << 20 },
    Limit { unit: "bytes of unread responses", own: 16 << 20, total: 64 << 20 },
    Limit { unit: "conversions", own: 1, total: 2 },
    Limit { unit: "watches and logs", own: 512, total: 2048 },
    Limit { unit: "shells", own: 16, total: 64 },
    Limit { unit: "diagnoses", own: 1, total: 4 },
];

type Semaphores = [Arc<Semaphore>; LIMITS.len()];

pub(crate) struct Owners {
    total: Semaphores,
    known: Mutex<HashMap<String, Weak<Owner>>>,
}

/// A user, or all service accounts of a namespace, since a tenant can create any number of those.
pub(crate) struct Owner {
    pub(crate) name: String,
    own: Semaphores,
    total: Semaphores,
}

/// Dropping it returns the amount.
pub(crate) struct Share {
    /// Signing out and in again must not reset the owner's limits.
    _owner: Arc<Owner>,
    _permits: [OwnedSemaphorePermit; 2],
}

impl Default for Owners {
    fn default() -> Self {
        Owners { total: LIMITS.map(|limit| Arc::new(Semaphore::new(limit.total))), known: Mutex::default() }
    }
}

impl Owners {
    pub(crate) fn of(&self, user: &str) -> Arc<Owner> {
        let account = user.rsplit_once(':').filter(|_| user.starts_with("system:serviceaccount:"));
        let name = account.map_or(user, |(namespace, _)| namespace);
        let mut known = self.known.lock();
        known.retain(|_, owner| owner.strong_count() > 0);
        if let Some(owner) = known.get(name).and_then(Weak::upgrade) {
            return owner;
        }
        let own = LIMITS.map(|limit| Arc::new(Semaphore::new(limit.own)));
        let owner = Arc::new(Owner { name: name.to_owned(), own, total: self.total.clone() });
        known.insert(name.to_owned(), Arc::downgrade(&owner));
        owner
    }
}

impl Owner {
    /// Waits in the owner's queue first, so the common queue holds at most one limit of each owner.
    pub(crate) async fn wait_for(self: &Arc<Self>, resource: Resource, amount: usize) -> Result<Share, Status> {
        let (index, amount) = (resource as usize, permits(resource, amount)?);
        let own = self.own[index].clone().acquire_many_owned(amount).await.map_err(Status::internal)?;
        let total = self.total[index].clone().acquire_many_owned(amount).await.map_err(Status::internal)?;
        Ok(Share { _owner: self.clone(), _permits: [own, total] })
    }

    /// Refuses with 429 instead of waiting.
    pub(crate) fn take(self: &Arc<Self>, resource: Resource, amount: usize) -> Result<Share, Status> {
        let (index, amount) = (resource as usize, permits(resource, amount)?);
        let Limit { unit, own, total } = LIMITS[index];
        let take = |semaphores: &Semaphores, holder: &str, most: usize| {
            let refusal =
                |_| Status::too_many_requests(format!("{holder} has at most {most} {unit}; close some tabs"), 1);
            semaphores[index].clone().try_acquire_many_owned(amount).map_err(refusal)
        };
        let permits = [take(&self.own, "a user", own)?, take(&self.total, "the dashboard", total)?];
        Ok(Share { _owner: self.clone(), _permits: permits })
    }
}

fn permits(resource: Resource, amount: usize) -> Result<u32, Status> {
    let Limit { unit, own, .. } = LIMITS[resource as usize];
    let permits = u32::try_from(amount).ok().filter(|_| amount <= own);
    permits.ok_or_else(|| Status::too_large(format!("{amount} {unit} exceed the limit of {own}; use kubectl")))
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;

    #[test]
    fn the_service_accounts_of_a_namespace_share_one_limit() {
        let owners = Owners::default();
        let shells = |user: &str, count| owners.of(user).take(Resource::Shells, count).map_err(|error| error.code());
        let held = shells("system:serviceaccount:team:a", 16).unwrap();
        assert_eq!(shells("system:serviceaccount:team:b", 1).err(), Some(429));
        let _others = ["system:serviceaccount:shop:a", "oidc:jane", "oidc:joe"].map(|user| shells(user, 16).unwrap());
        assert_eq!(shells("ann", 1).err(), Some(429));
        drop(held);
        assert_eq!([shells("ann", 16).err(), shells("ann", 17).err()], [None, Some(413)]);
    }

    #[test]
    fn a_queue_of_one_owner_delays_no_other() {
        let owners = Owners::default();
        let (busy, other) = (owners.of("a"), owners.of("b"));
        let running = busy.take(Resource::Conversions, 1).unwrap();
        let mut queued = Box::pin(busy.wait_for(Resource::Conversions, 1));
        assert!(queued.as_mut().now_or_never().is_none());
        assert!(other.wait_for(Resource::Conversions, 1).now_or_never().is_some());
        drop(running);
        assert!(queued.now_or_never().is_some());
    }
}
