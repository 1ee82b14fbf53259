//! The workloads whose pods run another digest of a pushed tag, and their restart.

use std::collections::BTreeSet;
use std::fmt;

use coracle_apimachinery::client::resource::{DAEMON_SETS, DEPLOYMENTS, PODS, REPLICA_SETS, STATEFUL_SETS};
use coracle_apimachinery::client::{ApiError, ApiResult, Client, PatchKind, Resource, Target};
use coracle_apimachinery::json;
use coracle_image_format::Reference;
use serde::Deserialize;

use crate::name::Name;
use crate::remote::Remote;

/// The annotation of a pod template that `kubectl rollout restart` sets.
const RESTARTED_AT: &str = "kubectl.kubernetes.io/restartedAt";

/// An image that is in the cluster now.
#[derive(Debug)]
pub struct Pushed {
    pub name: Name,
    /// The digests of its manifests and configurations. A pod's `imageID` may contain any of them.
    pub(crate) digests: Vec<String>,
    /// Whether its tag may have had another digest.
    pub may_have_moved: bool,
}

/// The owner of outdated pods, or a pod that has none.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Workload {
    pub namespace: String,
    kind: String,
    name: String,
    /// Other groups may have kinds of the same names.
    is_in_apps: bool,
}

/// Why a workload was not restarted.
#[derive(Debug, thiserror::Error)]
pub enum RestartError {
    #[error(transparent)]
    Api(#[from] ApiError),
    #[error("it is paused; run `kubectl rollout resume` first")]
    Paused,
    #[error("its update strategy is OnDelete, so its pods are replaced only when you delete them")]
    OnDelete,
    #[error("only Deployments, StatefulSets and DaemonSets can be restarted")]
    Kind,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Object {
    metadata: Metadata,
    spec: Spec,
    status: PodStatus,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Metadata {
    namespace: String,
    name: String,
    deletion_timestamp: Option<String>,
    owner_references: Vec<Owner>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Owner {
    api_version: String,
    kind: String,
    name: String,
    controller: bool,
}

/// The fields that are read of a pod or of a workload.
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Spec {
    containers: Vec<Container>,
    init_containers: Vec<Container>,
    paused: bool,
    update_strategy: UpdateStrategy,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct UpdateStrategy {
    r#type: String,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct PodStatus {
    phase: String,
    container_statuses: Vec<Container>,
    init_container_statuses: Vec<Container>,
}

/// A container in a pod's spec or status.
#[derive(Default, Deserialize)]
#[serde(default)]
struct Container {
    name: String,
    image: String,
    #[serde(rename = "imageID")]
    image_id: String,
}

/// The workloads of all namespaces if the user may list their pods, and otherwise those of the image's namespace.
///
/// # Errors
/// The pods cannot be listed.
pub async fn outdated(remote: &Remote, image: &Pushed) -> ApiResult<Vec<Workload>> {
    let client = remote.client();
    let owners = match scan(&client, "", image).await {
        Err(error) if error.code() == Some(403) => scan(&client, &image.name.namespace, image).await?,
        scanned => scanned?,
    };
    let mut workloads = BTreeSet::new();
    for owner in owners {
        workloads.insert(owner.or_deployment(&client).await);
    }
    Ok(workloads.into_iter().collect())
}

async fn scan(client: &Client, namespace: &str, image: &Pushed) -> ApiResult<BTreeSet<Workload>> {
    let name = image.name.to_string();
    let mut owners = BTreeSet::new();
    let visit = |pod: Object| {
        if pod.runs_other(&name, &image.digests) {
            owners.insert(pod.metadata.controller().unwrap_or_else(|| pod.metadata.as_bare_pod()));
        }
    };
    client.scan(Target::all(PODS.collection(namespace))).across_revisions().each(visit).await?.skip_unreadable();
    Ok(owners)
}

impl Object {
    /// Whether a pod uses the tag `name` with none of `digests`. A container that has not started has no image yet.
    fn runs_other(&self, name: &str, digests: &[String]) -> bool {
        if self.metadata.deletion_timestamp.is_some() || matches!(self.status.phase.as_str(), "Succeeded" | "Failed") {
            return false;
        }
        let follows_tag = |container: &&Container| {
            Reference::parse(&container.image)
                .is_ok_and(|it| it.digest.is_none() && it.tagged().as_deref() == Some(name))
        };
        let containers = self.spec.containers.iter().chain(&self.spec.init_containers);
        let names: BTreeSet<&String> = containers.filter(follows_tag).map(|container| &container.name).collect();
        let statuses = self.status.container_statuses.iter().chain(&self.status.init_container_statuses);
        let mut started = statuses.filter(|status| names.contains(&status.name) && !status.image_id.is_empty());
        started.any(|status| !digests.iter().any(|digest| status.image_id.ends_with(digest)))
    }
}

impl Metadata {
    /// A mirror pod counts as a bare pod, although its Node owns it.
    fn controller(&self) -> Option<Workload> {
        let owner = self.owner_references.iter().find(|owner| owner.controller && owner.kind != "Node")?;
        Some(Workload {
            namespace: self.namespace.clone(),
            kind: owner.kind.clone(),
            name: owner.name.clone(),
            is_in_apps: owner.api_version.starts_with("apps/"),
        })
    }

    fn as_bare_pod(&self) -> Workload {
        Workload {
            namespace: self.namespace.clone(),
            kind: "Pod".to_owned(),
            name: self.name.clone(),
            is_in_apps: false,
        }
    }
}

impl Workload {
    /// Whether `kubectl rollout restart` accepts it.
    pub fn can_restart(&self) -> bool {
        self.resource().is_some()
    }

    /// Does what `kubectl rollout restart` does.
    ///
    /// # Errors
    /// That would not replace its pods, or the cluster refuses.
    pub async fn restart(&self, remote: &Remote) -> Result<(), RestartError> {
        let path = self.resource().ok_or(RestartError::Kind)?.object(&self.namespace, &self.name);
        let client = remote.client();
        let Object { spec, .. } = client.get(&path).await?;
        if spec.paused {
            return Err(RestartError::Paused);
        }
        if spec.update_strategy.r#type == "OnDelete" {
            return Err(RestartError::OnDelete);
        }
        // With fractions of a second, so that two restarts in one second both change the template.
        let annotations = serde_json::json!({ RESTARTED_AT: jiff::Timestamp::now().to_string() });
        let patch = serde_json::json!({ "spec": { "template": { "metadata": { "annotations": annotations } } } });
        Ok(client.patch_minimal(&path, PatchKind::Merge, &patch).await?)
    }

    fn resource(&self) -> Option<&'static Resource> {
        [&DEPLOYMENTS, &STATEFUL_SETS, &DAEMON_SETS].into_iter().find(|resource| self.is_a(resource))
    }

    fn is_a(&self, resource: &Resource) -> bool {
        self.is_in_apps && self.kind == resource.kind
    }

    /// A ReplicaSet stands for its controller, unless it has none or cannot be read.
    async fn or_deployment(self, client: &Client) -> Workload {
        if !self.is_a(&REPLICA_SETS) {
            return self;
        }
        let read = client.get_metadata(&REPLICA_SETS.object(&self.namespace, &self.name)).await;
        let replica_set = read.ok().and_then(|bytes| json::from_slice::<Object>(&bytes).ok());
        replica_set.and_then(|it| it.metadata.controller()).unwrap_or(self)
    }
}

/// As kubectl takes it: `deployment/web`.
impl fmt::Display for Workload {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "{}/{}", self.kind.to_lowercase(), self.name)
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    const WEB: &str = "cluster.coracle.local/shop/web";

    fn is_outdated(image: &str, image_id: &str, change: impl FnOnce(&mut Value)) -> bool {
        let mut pod = json!({
            "metadata": {},
            "spec": { "containers": [{ "name": "other", "image": "busybox" }, { "name": "web", "image": image }] },
            "status": { "containerStatuses": [{ "name": "web", "imageID": image_id }, { "name": "other", "imageID": "x" }] },
        });
        change(&mut pod);
        serde_json::from_value::<Object>(pod).unwrap().runs_other(&format!("{WEB}:latest"), &["sha256:new".to_owned()])
    }

    #[test]
    fn only_a_live_pod_that_follows_the_tag_and_has_another_digest_is_outdated() {
        let old = format!("{WEB}@sha256:old");
        assert!(is_outdated(WEB, &old, |_| {}));
        assert!(is_outdated(&format!("{WEB}:latest"), &old, |_| {}));
        assert!(!is_outdated(WEB, &format!("{WEB}@sha256:new"), |_| {}));
        assert!(!is_outdated(WEB, "", |_| {}));
        assert!(!is_outdated(&format!("{WEB}:1"), &old, |_| {}));
        assert!(!is_outdated(&format!("{WEB}:latest@sha256:{}", "0".repeat(64)), &old, |_| {}));
        assert!(!is_outdated(WEB, &old, |pod| pod["status"]["phase"] = "Succeeded".into()));
        assert!(!is_outdated(WEB, &old, |pod| pod["metadata"]["deletionTimestamp"] = "2026-01-01T00:00:00Z".into()));
    }

    #[test]
    fn a_kind_of_another_group_is_not_restarted() {
        let owned_by = |api_version: &str| {
            let owner = json!({ "apiVersion": api_version, "kind": "StatefulSet", "name": "db", "controller": true });
            serde_json::from_value::<Metadata>(json!({ "ownerReferences": [owner] })).unwrap().controller().unwrap()
        };
        assert!(owned_by("apps/v1").can_restart());
        assert!(!owned_by("apps.kruise.io/v1beta1").can_restart());
    }
}
