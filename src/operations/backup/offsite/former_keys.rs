//! The keys from before a CA rotation. The only copy of an absent node's image may still be under one of them.
//!
//! Such a key may have been stolen. It always opens a file whose checksum is known, but its indexes count only until a point under
//! the present key has listed the images. The store records that, so no change at the destination makes them count again.

use std::sync::Arc;

use anyhow::Context;
use bytes::Bytes;
use coracle_store::{Op, Txn};

use super::Offsite;
use super::files::Files;
use super::keys::Keys;
use super::storage::Storage;

/// The secrets that this server has known, one in each line, in the data directory. A server of 08d1eb75 records none in the store
/// when it rotates the CA, and drops those that are there.
const KNOWN: &str = "server/backup-keys";
const MAX_KNOWN: usize = 32;
/// Its value is the ID of the key whose points have superseded those of all earlier keys.
const SUPERSEDING: &str = "/coracle/backup-key";

impl Offsite {
    /// The present key comes first.
    pub(super) fn under_every_key(&self, storage: &Arc<dyn Storage>) -> anyhow::Result<Vec<Files>> {
        let cluster = self.server()?.identity()?.context("this server has not received the cluster's state yet")?;
        let files =
            |secret: &String| Ok(Files { storage: storage.clone(), keys: Arc::new(Keys::new(&cluster.uid, secret)?) });
        self.known_secrets()?.iter().map(files).collect()
    }

    fn known_secrets(&self) -> anyhow::Result<Vec<String>> {
        let mut all = self.server()?.keys()?.backup_secrets();
        for secret in std::fs::read_to_string(self.contents.data_dir.join(KNOWN)).unwrap_or_default().lines() {
            if all.len() < MAX_KNOWN && !all.iter().any(|it| it == secret) {
                all.push(secret.to_owned());
            }
        }
        Ok(all)
    }

    /// As [`Offsite::under_every_key`], without the keys whose indexes no longer count.
    pub(super) fn under_current_keys(&self, storage: &Arc<dyn Storage>) -> anyhow::Result<Vec<Files>> {
        let (mut all, superseding) = (self.under_every_key(storage)?, self.superseding()?);
        if let Some(at) = all.iter().position(|files| superseding == files.keys.id) {
            all.truncate(at + 1);
        }
        Ok(all)
    }

    fn superseding(&self) -> anyhow::Result<Bytes> {
        Ok(self.server()?.node.store().get(SUPERSEDING.as_bytes())?.map(|row| row.value).unwrap_or_default())
    }

    /// Records that a point with the images of the nodes has been written with these keys.
    pub(super) async fn note_listed_images(&self, files: &Files) -> anyhow::Result<()> {
        let (secrets, path) = (self.known_secrets()?, self.contents.data_dir.join(KNOWN));
        let text = secrets.join("\n");
        if std::fs::read_to_string(&path).ok().as_ref() != Some(&text) {
            coracle_tasks::spawn_blocking(move || coracle_common::files::write_durably(&path, text.as_bytes(), 0o600))
                .await??;
        }
        // The snapshot may be older than a rotation that another server has already recorded.
        let (node, present) = (&self.server()?.node, self.files(files.storage.clone())?.keys);
        if secrets.len() > 1 && present.id == files.keys.id && node.has_majority() && self.superseding()? != present.id
        {
            let put = Op::Put { key: SUPERSEDING.into(), value: present.id.clone().into(), lease: 0 };
            node.txn(Txn { then: vec![put], ..Txn::default() }).await?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::path::PathBuf;
    use std::time::SystemTime;

    use coracle_auth::pki::{ClusterKey, ClusterKeys, JoinSecrets, record};
    use coracle_storage::objects;

    use super::super::contents::Contents;
    use super::super::destination::Destination;
    use super::super::folder::Folder;
    use super::super::index::{File, Index};
    use super::super::options::Options;
    use super::*;
    use crate::Server;

    async fn start(dir: &std::path::Path) -> Offsite {
        let node = coracle_raft::Node::start(coracle_raft::Options::new(dir.join("server/db"))).await.unwrap();
        let cluster_key = Arc::new(ClusterKey::load_or_create(&dir.join("server/cluster.key")).unwrap());
        record::create(dir, &node, &cluster_key, &JoinSecrets::default(), false, SystemTime::now()).await.unwrap();
        let key = objects::prefix("", "namespaces", "") + "kube-system";
        let value = r#"{"metadata":{"uid":"aaaaaaaa","creationTimestamp":"2026-01-01T00:00:00Z"}}"#;
        let put = Op::Put { key: key.into(), value: value.into(), lease: 0 };
        node.txn(Txn { then: vec![put], ..Txn::default() }).await.unwrap();
        let folder = dir.join("nas");
        std::fs::create_dir(&folder).unwrap();
        Folder(folder.clone()).prepare(false).await.unwrap();
        let options = Options { destination: Some(Destination::Folder(folder)), ..Options::default() };
        Offsite::of_server(Server { name: "s1".into(), node, cluster_key }, options, Options::default(), PathBuf::new())
            .with_contents(Contents { data_dir: dir.to_owned(), ..Contents::default() })
    }

    /// Writes a point that lists one image, and has its name.
    async fn take(offsite: &Offsite, name: &str) -> Files {
        let files = offsite.files(offsite.storage().unwrap()).unwrap();
        let index = Index { files: vec![File::of_node(name, "", 0, "")], ..Index::default() };
        files.store(name, &index, &offsite.contents, &[]).await.unwrap();
        files.storage.write(name, vec![1]).await.unwrap();
        offsite.note_listed_images(&files).await.unwrap();
        files
    }

    #[tokio::test]
    async fn a_former_key_lists_images_only_until_the_present_one_has_listed_them() {
        let dir = tempfile::tempdir().unwrap();
        let offsite = start(dir.path()).await;
        let listed = async || offsite.node_files().await.unwrap().into_iter().map(|it| it.name).collect::<Vec<_>>();
        take(&offsite, "old").await;

        // Like a rotation by 08d1eb75, this records no former secret.
        let server = offsite.server().unwrap();
        let replace_ca = |keys: &mut ClusterKeys| {
            keys.server_ca = ClusterKeys::generate(SystemTime::now())?.server_ca;
            Ok(())
        };
        record::change(&server.node, &server.cluster_key, replace_ca).await.unwrap();
        assert_eq!(listed().await, ["old"]);

        let files = take(&offsite, "new").await;
        assert_eq!(listed().await, ["new"]);
        files.storage.write(&files.index_name("new"), vec![0; 100]).await.unwrap();
        assert_eq!(listed().await, [""; 0], "a damaged index is no error");
        files.storage.delete(&files.index_name("new")).await.unwrap();
        assert_eq!(listed().await, [""; 0]);
        record::change(&server.node, &server.cluster_key, replace_ca).await.unwrap();
        assert_eq!(listed().await, [""; 0], "a further rotation does not bring the first key back");
    }
}
