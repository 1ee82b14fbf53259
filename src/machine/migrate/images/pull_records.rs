//! The kubelet's records of the Secrets with which images were pulled (KEP-2535). It writes them by default since 1.35.

use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::path::Path;

use coracle_apimachinery::json;
use coracle_image_format::archive::digest_of;
use coracle_image_format::{ImageError, Reference};
use coracle_images::{ImageStore, SecretRef};
use serde::Deserialize;

/// Below the kubelet's root. A file is named by the digest of the image's id.
const FOLDER: &str = "image_manager/pulled";

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct ImagePulledRecord {
    /// By repository, as pods have spelled it.
    credential_mapping: BTreeMap<String, ImagePullCredentials>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct ImagePullCredentials {
    kubernetes_secrets: Vec<SecretRef>,
    node_pods_accessible: bool,
}

/// Keeps a private image private. As in the kubelet, an unreadable record makes every pod pull it.
pub(super) fn apply(kubelet_root: &Path, store: &ImageStore, id: &str) -> Result<(), ImageError> {
    let path = kubelet_root.join(FOLDER).join(digest_of(id.as_bytes()).replace(':', "-"));
    let record: ImagePulledRecord = match std::fs::read(path) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(()),
        content => json::from_slice(&content.unwrap_or_default()).unwrap_or_default(),
    };
    if record.credential_mapping.values().any(|credentials| credentials.node_pods_accessible) {
        return Ok(());
    }
    let mut secrets = BTreeMap::<String, Vec<SecretRef>>::new();
    for (repository, credentials) in record.credential_mapping {
        let name = Reference::parse(&repository).map_or(repository, |reference| reference.name);
        secrets.entry(name).or_default().extend(credentials.kubernetes_secrets);
    }
    store.restrict(id, &secrets)
}

#[cfg(test)]
mod tests {
    use coracle_image_format::archive::ArchivedImage;
    use coracle_images::registry::Credentials;
    use coracle_images::{PullCredentials, PullPolicy};
    use sha2::{Digest, Sha256};

    use super::*;

    #[test]
    fn an_image_stays_reserved_for_the_secrets_that_have_pulled_it() {
        let private = r#"{"credentialMapping": {"shop/web": {"kubernetesSecrets":
            [{"uid": "1", "namespace": "shop", "name": "hub", "credentialHash": "ab"}]}}}"#;
        let public = r#"{"credentialMapping": {"shop/web": {"nodePodsAccessible": true}}}"#;
        for (record, expected) in
            [(None, [true; 2]), (Some(public), [true; 2]), (Some(private), [true, false]), (Some("{"), [false; 2])]
        {
            let root = tempfile::tempdir().unwrap();
            let store = ImageStore::open(&root.path().join("store"), true).unwrap();
            let config = br#"{"os": "linux", "config": {}, "rootfs": {"type": "layers", "diff_ids": []}}"#.to_vec();
            let names = vec!["docker.io/shop/web:1".to_owned()];
            let id = store.inherit(ArchivedImage { names, digests: vec![], config, layers: vec![] }, None).unwrap().id;
            if let Some(record) = record {
                let name = format!("image_manager/pulled/sha256-{}", hex::encode(Sha256::digest(&id)));
                coracle_common::files::write(&root.path().join(name), record.as_bytes(), 0o600).unwrap();
            }
            apply(root.path(), &store, &id).unwrap();
            let is_usable_in = |namespace: &str| {
                let secret = SecretRef { namespace: namespace.into(), name: "hub".into(), uid: "1".into() };
                let credentials = Credentials { username: "u".into(), secret: "p".into() };
                store.resolve("shop/web:1", PullPolicy::Never, &[PullCredentials { credentials, secret }]).is_ok()
            };
            assert_eq!(["shop", "blog"].map(is_usable_in), expected, "{record:?}");
        }
    }
}
