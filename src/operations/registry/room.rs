//! The quota of a namespace, and the registry's dealings with the owner of its disk.

use std::collections::HashMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use coracle_common::room::{self, Amount, Consumer, Grant, Item, Kind, Purpose};
use futures::FutureExt;
use futures::future::BoxFuture;
use parking_lot::Mutex;

use crate::Registry;
use crate::error::{Error, Result};
use crate::files::Folder;
use crate::names::Space;
use crate::retention::Urgency;

/// The bytes that a namespace may store, unless the administrator sets another limit.
const DEFAULT_QUOTA: u64 = 20 << 30;
/// The files of one namespace on one server.
pub const MAX_FILES: usize = 20_000;
/// How long a survey waits for a majority, without which only the trash can go.
const BARRIER_TIMEOUT: Duration = Duration::from_secs(2);

/// What the folders of a namespace hold, including unfinished files and the trash.
#[derive(Clone, Copy, Debug, Default)]
pub struct Usage {
    pub bytes: u64,
    pub files: usize,
}

/// The usage of the namespaces that have written since it was last measured.
pub type Usages = Mutex<HashMap<Space, Usage>>;

/// Which limits a write must respect.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Limits {
    QuotaAndDisk,
    /// A copy of what another server has accepted must succeed also after the quota was lowered.
    Disk,
}

impl Registry {
    pub(crate) fn quota(&self, space: &Space) -> Result<u64> {
        let own = self.host.configured_limit(&format!("{}.images", space.namespace()))?;
        Ok(own.or(self.host.configured_limit("_others.images")?).unwrap_or(DEFAULT_QUOTA))
    }

    /// Reads the folders of a namespace, which blocks.
    pub(crate) fn measure(&self, space: &Space) -> Result<Usage> {
        let mut usage = Usage::default();
        for folder in Folder::ALL {
            for entry in self.files.entries(space, folder)? {
                usage.bytes += entry.size;
                usage.files += 1;
            }
        }
        Ok(usage)
    }

    /// Grants `more` if it fits now, which blocks.
    pub(crate) fn check_room(&self, space: &Space, more: Usage, limits: Limits) -> Result<Grant> {
        if limits == Limits::QuotaAndDisk {
            self.check_quota(space, more)?;
        }
        Ok(Purpose::Push.try_grant(&self.files.root, Amount::of_bytes(more.bytes))?)
    }

    fn check_quota(&self, space: &Space, more: Usage) -> Result<()> {
        let known = self.usage.lock().get(space).copied();
        let usage = known.map_or_else(|| self.measure(space), Ok)?;
        let usage = *self.usage.lock().entry(space.clone()).or_insert(usage);
        let quota = self.quota(space)?;
        if usage.bytes.saturating_add(more.bytes) > quota {
            return Err(Error::OverQuota { namespace: space.namespace().to_owned(), quota });
        }
        if usage.files + more.files > MAX_FILES {
            return Err(Error::TooMany { what: "layers and other files", limit: MAX_FILES });
        }
        Ok(())
    }

    /// Counts what has been written.
    pub(crate) fn charge(&self, space: &Space, more: Usage) {
        if let Some(usage) = self.usage.lock().get_mut(space) {
            usage.bytes += more.bytes;
            usage.files += more.files;
        }
    }

    /// Refuses what cannot fit even after reclaiming. Nothing is removed, and nothing is promised to a client that may never send it.
    pub(crate) async fn check_fit(self: &Arc<Self>, space: &Space, more: Usage, limits: Limits) -> Result<()> {
        if limits == Limits::QuotaAndDisk && self.recheck_quota(space, more).await.is_err() {
            let check = self.inspect(space, move |this, space, catalog| {
                let unneeded = this.unneeded_size(space, &catalog, Urgency::Unfinished)?.bytes;
                let reclaimable = unneeded + this.files.size(space, Folder::Trash)?;
                let quota = this.quota(space)?;
                if this.measure(space)?.bytes.saturating_sub(reclaimable).saturating_add(more.bytes) > quota {
                    return Err(Error::OverQuota { namespace: space.namespace().to_owned(), quota });
                }
                Ok(())
            });
            check.await?;
        }
        Ok(Purpose::Push.check_possible(&self.files.root, Amount::of_bytes(more.bytes)).boxed().await?)
    }

    /// Grants `more`, if necessary after removing what nothing needs. For its quota, a namespace gives up only its own files.
    pub(crate) async fn make_room(self: &Arc<Self>, space: &Space, more: Usage, limits: Limits) -> Result<Grant> {
        if limits == Limits::QuotaAndDisk && self.recheck_quota(space, more).await.is_err() {
            self.check_fit(space, more, limits).await?;
            for urgency in Urgency::STEPS {
                self.reclaim(space, urgency).await?;
                if self.recheck_quota(space, more).await.is_ok() {
                    break;
                }
            }
            self.recheck_quota(space, more).await?;
        }
        Ok(Purpose::Push.grant(&self.files.root, Amount::of_bytes(more.bytes)).boxed().await?)
    }

    /// Measures again before it refuses, because the running count includes files that replaced equal ones.
    async fn recheck_quota(self: &Arc<Self>, space: &Space, more: Usage) -> Result<()> {
        let space = space.clone();
        self.blocking(move |this| {
            this.check_quota(&space, more).or_else(|_| {
                this.usage.lock().remove(&space);
                this.check_quota(&space, more)
            })
        })
        .await
    }

    /// What a namespace could give up. Images that a workload names are counted too, and are spared by the removal.
    async fn items_of(self: &Arc<Self>, space: &Space) -> Result<Vec<Item<'static>>> {
        let sizes = self.inspect(space, |this, space, catalog| {
            let trash = this.unlisted_trash(space, &catalog)?;
            let trash = Amount { bytes: trash.iter().map(|entry| entry.size).sum(), inodes: trash.len() as u64 };
            let untagged = this.unneeded_size(space, &catalog, Urgency::Untagged)?;
            Ok([trash, untagged, this.unneeded_size(space, &catalog, Urgency::Unfinished)?.minus(untagged)])
        });
        let kinds = [Kind::RemovedImage, Kind::SupersededImage, Kind::AbandonedPush];
        let mut items = Vec::new();
        for ((urgency, kind), size) in Urgency::STEPS.into_iter().zip(kinds).zip(sizes.await?) {
            let (this, space) = (self.clone(), space.clone());
            let removal = async move {
                let removed = match urgency {
                    Urgency::Trash => this.empty_trash(&space).await,
                    _ => this.reclaim(&space, urgency).await,
                };
                if let Err(error) = removed {
                    let namespace = space.namespace();
                    tracing::warn!(namespace, error = error.explain(), "failed to remove unneeded pushed images");
                }
            };
            if size != Amount::default() {
                items.push(Item::new(kind, size, removal));
            }
        }
        Ok(items)
    }
}

impl Consumer for Registry {
    fn items(self: Arc<Self>, disk: PathBuf, _: Kind) -> BoxFuture<'static, Vec<Item<'static>>> {
        async move {
            let spaces = self.blocking(move |this| {
                Ok(if room::frees_space_for(&this.files.root, &disk) { this.files.spaces()? } else { Vec::new() })
            });
            let mut items = Vec::new();
            for space in spaces.await.unwrap_or_default() {
                match self.items_of(&space).await {
                    Ok(own) => items.extend(own),
                    Err(error) => {
                        tracing::warn!(
                            namespace = space.namespace(),
                            error = error.explain(),
                            "failed to measure pushed images"
                        );
                    }
                }
            }
            let needs_majority = items.iter().any(|item| item.kind != Kind::RemovedImage);
            if needs_majority
                && !matches!(tokio::time::timeout(BARRIER_TIMEOUT, self.backend.barrier()).await, Ok(Ok(_)))
            {
                items.retain(|item| item.kind == Kind::RemovedImage);
            }
            items
        }
        .boxed()
    }
}
