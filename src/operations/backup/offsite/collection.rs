//! Deletes the indexes of copies that are gone, and the files that no remaining index lists.
//!
//! Servers share the files without a lock, and their clocks may be wrong. An upload writes its index and then looks for markers; a
//! collection writes a marker and then reads the indexes. At least one of them therefore sees the other: either the collection spares
//! the upload's files, or the upload waits for the collection to end before it looks at which files exist.
//!
//! A server does not collect while it uploads to the same place, so its own markers and uncommitted indexes are left from a crash.

use std::collections::HashSet;
use std::time::Duration;

use jiff::{SignedDuration, Timestamp};
use tokio::time::Instant;

use super::files::{Files, Present, parse_piece};
use super::name::{CopyName, Owner};
use super::signer::sha256;
use super::storage::Object;

const MARKER: &str = ".collecting";
/// A collection begins no deletion later than this after its marker. The next one continues.
const TIME_LIMIT: Duration = Duration::from_secs(60);
/// A marker that an upload has seen for this long belongs to a server that has died.
const MARKER_TIMEOUT: Duration = Duration::from_secs(180);
/// The same for a marker that is this much older than the upload's index, by the storage's clock.
const MARKER_LIFETIME: SignedDuration = SignedDuration::from_hours(1);
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// How long another server's upload may take from its index to its copy.
const UPLOAD_LIFETIME: SignedDuration = SignedDuration::from_hours(7 * 24);

/// An object in the folder of the points that belongs to a copy.
pub(super) struct Companion<'a> {
    pub(super) copy: &'a str,
    /// The key of an index. The sealed token has none.
    pub(super) key: Option<&'a str>,
}

impl Companion<'_> {
    pub(super) fn parse(name: &str) -> Option<Companion<'_>> {
        match name.rsplit('/').next()?.rsplit_once('.')? {
            (copy, "token") => Some(Companion { copy, key: None }),
            (rest, "index") => rest.rsplit_once('.').map(|(copy, key)| Companion { copy, key: Some(key) }),
            _ => None,
        }
    }
}

impl Files {
    /// The name of a server is not enough: a restored clone has it too, and the destination may also be the directory of snapshots.
    pub(super) fn marker_prefix(&self, server: &str, owner: Option<&Owner>) -> String {
        let author = format!("{server}/{}", owner.map_or("", |owner| owner.id.as_str()));
        format!("{}{}-", self.points_folder(), &sha256(author.as_bytes())[..16])
    }

    /// Returns when every collection that may have missed the index of this copy has ended.
    pub(super) async fn await_collections(&self, copy: &str, server: &str) -> anyhow::Result<()> {
        let own = self.marker_prefix(server, CopyName::parse(copy).map(|name| name.owner).as_ref());
        let (folder, index, deadline) = (self.points_folder(), self.index_name(copy), Instant::now() + MARKER_TIMEOUT);
        let mut markers = self.storage.objects(&folder).await?;
        let now = markers.iter().find(|object| object.name == index).map(|object| object.stored).unwrap_or_default();
        markers.retain(|object| object.name.ends_with(MARKER));
        let may_run = |it: &Object| !it.name.starts_with(&own) && now.duration_since(it.stored) < MARKER_LIFETIME;
        while markers.iter().any(may_run) && Instant::now() < deadline {
            tokio::time::sleep(POLL_INTERVAL).await;
            let listed = self.storage.objects(&folder).await?;
            markers.retain(|marker| listed.iter().any(|object| object.name == marker.name));
        }
        for marker in markers {
            // A key that may not delete leaves it until it is too old to count.
            drop(self.storage.delete(&marker.name).await);
        }
        Ok(())
    }

    /// `owner` is that of this server's copies.
    pub(super) async fn collect(&self, server: &str, owner: Option<&Owner>) -> anyhow::Result<()> {
        // Most collections find nothing, and need no marker.
        if self.garbage(owner).await?.is_empty() {
            return Ok(());
        }
        let marker = format!("{}{:016x}{MARKER}", self.marker_prefix(server, owner), rand::random::<u64>());
        let deadline = Instant::now() + TIME_LIMIT;
        self.storage.write(&marker, vec![0]).await?;
        // After an error the marker stays, because the deletion may still be under way.
        for name in self.garbage(owner).await? {
            if Instant::now() > deadline {
                break;
            }
            self.storage.delete(&name).await?;
        }
        self.storage.delete(&marker).await
    }

    /// Deletes the indexes that are obsolete, and returns the pieces that no other lists.
    async fn garbage(&self, owner: Option<&Owner>) -> anyhow::Result<Vec<String>> {
        // In this order, the index of every listed piece is seen, and the copy of every index that has one by then.
        let pieces = self.storage.objects(&self.files_folder()).await?;
        let companions = self.storage.objects(&self.points_folder()).await?;
        let copies: HashSet<String> = self.storage.objects("").await?.into_iter().map(|object| object.name).collect();
        // A copy whose index could not be written still needs the files of its predecessors.
        let own = copies.iter().filter_map(|name| CopyName::parse(name)).filter(|name| Some(&name.owner) == owner);
        let is_indexed = |copy: &String| {
            companions.iter().filter_map(|it| Companion::parse(&it.name)).any(|it| it.key.is_some() && it.copy == copy)
        };
        if own.max().is_some_and(|newest| !is_indexed(&newest.to_string())) {
            return Ok(Vec::new());
        }
        let now = self.storage.service_time(Timestamp::now());
        let newest = companions.iter().map(|object| object.stored).max().unwrap_or_default().min(now);
        let (mut kept, mut other_keys) = (Vec::new(), HashSet::new());
        for object in &companions {
            let Some(Companion { copy, key }) = Companion::parse(&object.name) else { continue };
            let is_uploading = CopyName::parse(copy).is_some_and(|name| Some(&name.owner) != owner)
                && newest.duration_since(object.stored) < UPLOAD_LIFETIME;
            if !copies.contains(copy) && !is_uploading {
                self.storage.delete(&object.name).await?;
            } else if key == Some(self.keys.id.as_str()) {
                kept.push(copy);
            } else {
                // This server cannot read the index, so all files under that key stay.
                other_keys.extend(key);
            }
        }
        // This comes last, so that a key that may not read still deletes the obsolete indexes.
        let (mut needed, mut unsent) = (HashSet::new(), HashSet::new());
        let present: Present = pieces.into_iter().map(|object| (object.name, object.size)).collect();
        for copy in kept {
            for file in self.read_index(copy).await?.unwrap_or_default().files {
                let content = |part| self.keys.content(&file, part);
                needed.extend(file.parts.iter().map(content));
                unsent.extend(file.parts.iter().filter(|part| !self.has(&present, &file, part)).map(content));
            }
        }
        let is_garbage = |name: &String| match parse_piece(name) {
            Some((key, content)) if key == self.keys.id => !needed.contains(content),
            // What has not been sent again since a CA rotation may be the only copy.
            Some((key, content)) => !other_keys.contains(key) && !unsent.contains(content),
            None => false,
        };
        Ok(present.into_keys().filter(is_garbage).collect())
    }
}
