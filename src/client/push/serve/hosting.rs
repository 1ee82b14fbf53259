//! The ConfigMap `kube-public/local-registry-hosting` (KEP-1755).
//!
//! Tilt pushes to `host`, and puts `hostFromContainerRuntime` into the pods' image names. It accepts a path in both.

use coracle_apimachinery::client::error::optional;
use coracle_apimachinery::client::resource::CONFIG_MAPS;
use coracle_apimachinery::client::{ApiError, ApiResult, Client};
use coracle_common::cluster_images::DOMAIN;
use serde::Deserialize;
use serde_json::json;

use crate::name::Namespace;
use crate::remote::Remote;

const NAMESPACE: &str = "kube-public";
const NAME: &str = "local-registry-hosting";
const KEY: &str = "localRegistryHosting.v1";
/// The value of the label `app.kubernetes.io/managed-by`.
const MANAGER: &str = "coracle-images-serve";

/// Why the registry is not announced.
#[derive(Debug, thiserror::Error)]
pub enum HostingError {
    #[error("write the ConfigMap {NAMESPACE}/{NAME}")]
    Api(#[from] ApiError),
    #[error(
        "the ConfigMap {NAMESPACE}/{NAME} belongs to another tool; omit --configmap, or remove it with \
         `kubectl delete configmap -n {NAMESPACE} {NAME}`"
    )]
    Foreign,
}

/// The ConfigMap as this process wrote it.
pub struct Hosting {
    client: Client,
    written: Metadata,
    /// Whether it has replaced that of another `coracle images serve`, which is still running or was killed.
    pub has_replaced: bool,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct ConfigMap {
    metadata: Metadata,
    data: Data,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Metadata {
    uid: String,
    resource_version: String,
    labels: Labels,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Labels {
    #[serde(rename = "app.kubernetes.io/managed-by")]
    manager: String,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Data {
    #[serde(rename = "localRegistryHosting.v1")]
    hosting: String,
}

impl Hosting {
    /// # Errors
    /// Another tool has written the ConfigMap, or the user may not write it.
    pub async fn announce(remote: &Remote, namespace: &Namespace, port: u16) -> Result<Hosting, HostingError> {
        let client = remote.client();
        let existing: Option<ConfigMap> = optional(client.get(&CONFIG_MAPS.object(NAMESPACE, NAME)).await)?;
        if let Some(existing) = &existing {
            // `kubectl apply` of another tool keeps the label.
            if existing.metadata.labels.manager != MANAGER || !existing.data.hosting.contains(DOMAIN) {
                return Err(HostingError::Foreign);
            }
            // With a new UID, the process that wrote it does not remove the replacement.
            delete(&client, &existing.metadata).await?;
        }
        let hosting =
            format!("host: \"localhost:{port}\"\nhostFromContainerRuntime: \"{DOMAIN}/{}\"\n", namespace.as_str());
        let object = json!({
            "apiVersion": "v1",
            "kind": "ConfigMap",
            "metadata": { "name": NAME, "labels": { "app.kubernetes.io/managed-by": MANAGER } },
            "data": { KEY: hosting },
        });
        let written: ConfigMap = client.create(&CONFIG_MAPS.collection(NAMESPACE), &object).await?;
        Ok(Hosting { client, written: written.metadata, has_replaced: existing.is_some() })
    }

    /// Removes the ConfigMap, unless somebody has changed it.
    ///
    /// # Errors
    /// The cluster is unreachable or refuses.
    pub async fn withdraw(self) -> ApiResult<()> {
        delete(&self.client, &self.written).await
    }
}

async fn delete(client: &Client, seen: &Metadata) -> ApiResult<()> {
    let preconditions = json!({ "uid": seen.uid, "resourceVersion": seen.resource_version });
    let options = json!({ "apiVersion": "v1", "kind": "DeleteOptions", "preconditions": preconditions });
    match client.delete(&CONFIG_MAPS.object(NAMESPACE, NAME), &options).await {
        Err(error) if matches!(error.code(), Some(404 | 409)) => Ok(()),
        outcome => outcome,
    }
}
