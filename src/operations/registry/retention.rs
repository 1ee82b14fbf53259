//! Which manifests are kept.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use coracle_apimachinery::ordering::Gather;
use coracle_storage::objects::Objects;
use coracle_store::Store;
use jiff::Timestamp;

use crate::catalog::{Catalog, Manifest, ManifestKey};
use crate::error::{Error, Result};
use crate::names::Digest;

/// How long a manifest stays after it was pushed or lost its tag, and how long the files of an unfinished push stay.
const RETENTION: Duration = Duration::from_secs(24 * 3600);
/// How long the parts of an unfinished push are protected even when room is short.
const PUSH_GRACE: Duration = Duration::from_secs(600);

/// The kinds whose objects can start a pod with an image, now or after a rollback.
pub const USERS: [(&str, &str); 10] = [
    ("", "pods"),
    ("", "podtemplates"),
    ("", "replicationcontrollers"),
    ("apps", "controllerrevisions"),
    ("apps", "daemonsets"),
    ("apps", "deployments"),
    ("apps", "replicasets"),
    ("apps", "statefulsets"),
    ("batch", "cronjobs"),
    ("batch", "jobs"),
];

/// A borrowed [`ManifestKey`].
type Key<'a> = (&'a String, &'a Digest);
/// For each manifest, some others of its repository.
type Edges<'a> = BTreeMap<Key<'a>, Vec<&'a Digest>>;

/// What a collection gives up early because the room is needed. Each step includes the previous ones.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Urgency {
    Routine,
    Trash,
    /// Unused images that have lost their tags.
    Untagged,
    /// The parts of pushes that seem abandoned.
    Unfinished,
}

impl Urgency {
    /// The steps that a push tries, until it fits.
    pub const STEPS: [Self; 3] = [Self::Trash, Self::Untagged, Self::Unfinished];

    /// How long the parts of an unfinished push are protected.
    pub fn grace(self) -> Duration {
        if self == Self::Unfinished { PUSH_GRACE } else { RETENTION }
    }

    fn protects(self, manifest: &Manifest, now: Timestamp) -> bool {
        if manifest.is_settled && self >= Self::Untagged {
            return false;
        }
        Duration::from_secs(now.as_second().abs_diff(manifest.changed)) < self.grace()
    }
}

/// Which manifests keep which others: an index keeps its children, and a subject its referrers.
pub struct Graph<'a> {
    catalog: &'a Catalog,
    dependants: Edges<'a>,
}

impl<'a> Graph<'a> {
    pub fn new(catalog: &'a Catalog) -> Self {
        let mut dependants = Edges::new();
        for ((repository, digest), manifest) in &catalog.manifests {
            dependants
                .entry((repository, digest))
                .or_default()
                .extend(manifest.references.children.iter().map(|it| &it.digest));
            if let Some(referrer) = &manifest.references.referrer {
                dependants.entry((repository, &referrer.subject)).or_default().push(digest);
            }
        }
        Self { catalog, dependants }
    }

    /// The files of a manifest and of all that it keeps.
    pub fn files_of(&self, key: &'a ManifestKey) -> BTreeSet<Digest> {
        let mut files = BTreeSet::new();
        for (repository, digest) in reachable(vec![(&key.0, &key.1)], &self.dependants) {
            let manifest = self.catalog.manifests.get(&(repository.clone(), digest.clone()));
            files.extend(manifest.into_iter().flat_map(|it| &it.references.blobs).map(|blob| blob.digest.clone()));
            files.insert(digest.clone());
        }
        files
    }

    /// A manifest and those that only it keeps.
    pub fn parts_of(mut self, key: &'a ManifestKey) -> BTreeSet<ManifestKey> {
        let own = (&key.0, &key.1);
        let parts = reachable(vec![own], &self.dependants);
        self.dependants.remove(&own);
        let others = self.catalog.manifests.keys().map(|key| (&key.0, &key.1)).filter(|key| !parts.contains(key));
        let kept = reachable(tagged(self.catalog).chain(others).collect(), &self.dependants);
        let gone = parts.into_iter().filter(|part| *part == own || !kept.contains(part));
        gone.map(|(repository, digest)| (repository.clone(), digest.clone())).gather()
    }
}

/// The manifests that have no tag, are not `used` or recent, and do not belong to one that is kept.
pub fn unneeded(catalog: &Catalog, used: &BTreeSet<Digest>, urgency: Urgency, now: Timestamp) -> Vec<ManifestKey> {
    let needed = catalog.manifests.iter().filter(|(key, it)| used.contains(&key.1) || urgency.protects(it, now));
    let roots = tagged(catalog).chain(needed.map(|(key, _)| (&key.0, &key.1))).collect();
    let kept = reachable(roots, &Graph::new(catalog).dependants);
    catalog.manifests.keys().filter(|key| !kept.contains(&(&key.0, &key.1))).cloned().collect()
}

fn tagged(catalog: &Catalog) -> impl Iterator<Item = Key<'_>> {
    catalog.tags.iter().map(|(key, tag)| (&key.0, &tag.digest))
}

/// The manifests that need one of these files, themselves or through a child.
pub fn containing<'a>(catalog: &'a Catalog, files: &BTreeSet<Digest>) -> BTreeSet<Key<'a>> {
    let (mut roots, mut parents) = (Vec::new(), Edges::new());
    for ((repository, digest), manifest) in &catalog.manifests {
        if files.contains(digest) || manifest.references.blobs.iter().any(|blob| files.contains(&blob.digest)) {
            roots.push((repository, digest));
        }
        for child in &manifest.references.children {
            parents.entry((repository, &child.digest)).or_default().push(digest);
        }
    }
    reachable(roots, &parents)
}

fn reachable<'a>(mut pending: Vec<Key<'a>>, edges: &Edges<'a>) -> BTreeSet<Key<'a>> {
    let mut reached = BTreeSet::new();
    while let Some(key) = pending.pop() {
        if reached.insert(key) {
            pending.extend(edges.get(&key).into_iter().flatten().map(|digest| (key.0, *digest)));
        }
    }
    reached
}

/// The digests that follow `prefix` in an object.
pub fn digests_after<'a>(json: &'a [u8], prefix: &'a str) -> impl Iterator<Item = Digest> + 'a {
    const LENGTH: usize = "sha256:".len() + 64;
    memchr::memmem::find_iter(json, prefix).filter_map(move |start| {
        let text = std::str::from_utf8(json[start + prefix.len()..].get(..LENGTH)?).ok()?;
        Digest::from_hex(text.strip_prefix("sha256:")?)
    })
}

/// Those of the `candidates` that occur in a pod or a workload of any namespace, under any registry's name. This blocks.
pub fn find_used(store: &Store, candidates: &BTreeSet<Digest>) -> Result<BTreeSet<Digest>> {
    let mut used = BTreeSet::new();
    let objects = Objects::new(store.clone()).pinned()?;
    for (group, plural) in USERS {
        let read = objects.scan(group, plural, "").raw(|item| {
            used.extend(digests_after(item.json, "@").filter(|digest| candidates.contains(digest)));
            Ok(())
        });
        coracle_storage::objects::required(read).map_err(Error::Api)?;
    }
    Ok(used)
}
