//! The namespace and service account of the Jobs. The account is a cluster administrator only while a Job is active.

use coracle_apimachinery::client::error::optional;
use coracle_apimachinery::client::resource::{NAMESPACES, SERVICE_ACCOUNTS};
use coracle_apimachinery::client::{ApiResult, Client};
use coracle_apimachinery::helm::JOB_NAMESPACE;
use serde_json::{Value, json};

pub const SERVICE_ACCOUNT: &str = "helm";
const BINDINGS: &str = "/apis/rbac.authorization.k8s.io/v1/clusterrolebindings";
const BINDING: &str = "system:coracle:helm";

/// Creates what is missing. An administrator's changes stay, such as the account's `imagePullSecrets`.
pub async fn grant(client: &Client) -> ApiResult<()> {
    // `bootstrap` and the security contexts of a chart may need more than the cluster's default level.
    let labels = json!({ "pod-security.kubernetes.io/enforce": "privileged" });
    let binding = json!({
        "metadata": { "name": BINDING },
        "roleRef": { "apiGroup": "rbac.authorization.k8s.io", "kind": "ClusterRole", "name": "cluster-admin" },
        "subjects": [{ "kind": "ServiceAccount", "namespace": JOB_NAMESPACE, "name": SERVICE_ACCOUNT }],
    });
    for (path, object) in [
        (NAMESPACES.collection(""), json!({ "metadata": { "name": JOB_NAMESPACE, "labels": labels } })),
        (SERVICE_ACCOUNTS.collection(JOB_NAMESPACE), json!({ "metadata": { "name": SERVICE_ACCOUNT } })),
        (BINDINGS.to_owned(), binding),
    ] {
        match client.create::<_, Value>(&path, &object).await {
            Err(error) if !error.is_already_exists() => return Err(error),
            _ => {}
        }
    }
    Ok(())
}

pub async fn revoke(client: &Client) -> ApiResult<()> {
    optional(client.delete(&format!("{BINDINGS}/{BINDING}"), &()).await).map(drop)
}
