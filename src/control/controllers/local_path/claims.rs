//! Provisions the volumes of claims.

use std::time::{Duration, Instant};

use coracle_apimachinery::client::resource::{NODES, PERSISTENT_VOLUME_CLAIMS, PERSISTENT_VOLUMES};
use coracle_apimachinery::client::{Key, PatchKind};
use coracle_apimachinery::quantity;
use coracle_apimachinery::volume::backup_source;
use coracle_controller_runtime::{EventType, Next, ReconcileError};
use coracle_volume_types::replicated::COPIES;
use http::Method;
use k8s_openapi::api::core::v1::{Node, PersistentVolumeClaim};
use k8s_openapi::api::storage::v1::StorageClass;
use serde::Deserialize;
use serde_json::json;

use super::clone::Source;
use super::config::{Config, entry};
use super::copies::{UNUSED, access_refusal, is_replicated, unapproved_node};
use super::placement::{Site, config_data};
use super::volume::{refusal, requested_size, volume_for, volume_name};
use super::withheld::is_withheld;
use super::{NAME, Provisioner, cause, script};
use crate::binding::{SELECTED_NODE, class_of};
use crate::volume::PROVISIONER;

/// When a refused claim is tried again, because the ConfigMap is not watched.
const CONFIG_INTERVAL: Duration = Duration::from_secs(300);
/// When a clone or a withheld claim is tried again.
const SOURCE_INTERVAL: Duration = Duration::from_secs(10);

/// A node's answer about a folder that it has created.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Provisioned {
    path: String,
    /// A project quota enforces the claim's size.
    #[serde(default)]
    limited: bool,
    /// How long a copy has paused the pods of its source.
    pause_milliseconds: Option<u64>,
}

/// How far a node has come with a folder.
pub(super) enum Outcome {
    Made(Provisioned),
    /// When to repeat the request, and the progress.
    Later(Duration, String),
}

impl Provisioner {
    pub(super) async fn sync_claim(&self, key: &Key) -> Result<Next, ReconcileError> {
        let object = self.claims.get(key);
        self.cancel_copy(key, object.as_deref().filter(|claim| claim.deleting.is_none())).await;
        let Some(object) = object else { return Ok(Next::Done) };
        let claim: PersistentVolumeClaim = object.decode()?;
        self.record_choice(&object, &claim).await?;
        if object.deleting.is_some() {
            return Ok(Next::Done);
        }
        let chosen = claim.spec.as_ref().and_then(|spec| spec.volume_name.as_deref()).unwrap_or_default();
        if !chosen.is_empty() {
            return self.expand(&object, &claim, chosen).await;
        }
        let annotation = |name: &str| claim.metadata.annotations.as_ref().and_then(|all| all.get(name));
        // How the binder requests a volume, after it has found none that exists.
        let requested = PROVISIONER.iter().all(|name| annotation(name).is_some_and(|by| by == NAME));
        let made = self.volumes.get(&Key::new("", &volume_name(&claim))).is_some();
        let Some(class) = self.classes.get(&Key::new("", class_of(&claim))).filter(|_| requested && !made) else {
            return Ok(Next::Done);
        };
        let class: StorageClass = class.decode()?;
        if class.provisioner != NAME || backup_source(&claim).is_some() {
            return Ok(Next::Done);
        }
        if is_withheld(&self.api, key, &claim).await? {
            let message = "The cluster was restored, and the claim waits for the backups of its name";
            if self.repeats.is_due(&object.uid, message, Instant::now()) {
                let (kind, reason) = (EventType::Normal, "AwaitingBackup");
                self.events.record(&PERSISTENT_VOLUME_CLAIMS, &object, kind, reason, message.to_owned());
            }
            return Ok(Next::After(SOURCE_INTERVAL));
        }
        let is_polled = claim.spec.as_ref().is_some_and(|it| it.data_source.is_some() || it.data_source_ref.is_some());
        let report = |kind, reason, message: String| {
            if !is_polled || self.repeats.is_due(&object.uid, &message, Instant::now()) {
                self.events.record(&PERSISTENT_VOLUME_CLAIMS, &object, kind, reason, message);
            }
        };
        // Those of a clone are reported at its end.
        let mut warnings = Vec::new();
        let failed = |why: &str| {
            let message = format!("failed to provision volume with StorageClass {:?}: {why}", class_of(&claim));
            report(EventType::Warning, "ProvisioningFailed", message);
        };
        let data = config_data(&self.api).await.inspect_err(|error| failed(&cause(error)))?;
        let warn = |warnings: &mut Vec<_>| {
            warnings.drain(..).for_each(|(reason, message)| report(EventType::Warning, reason, message))
        };
        let config = Config::parse(&data, class_of(&claim)).inspect_err(|error| failed(&error.to_string()))?;
        if let Err(error) = is_replicated(&class, config.is_shared()) {
            failed(&error.to_string());
            return Ok(Next::After(CONFIG_INTERVAL));
        }
        let any = config.is_shared().then(|| self.ready_node("")).transpose()?;
        let source = match self.source_of(&claim) {
            Ok(source) => source,
            Err(error) => {
                failed(&cause(&error));
                return Ok(Next::After(SOURCE_INTERVAL));
            }
        };
        if let Some(Source { node, .. }) = &source
            && annotation(SELECTED_NODE) != Some(node)
        {
            // The scheduler then places the claim's pod there too.
            let patch = json!({"metadata": {"annotations": {SELECTED_NODE: node}}});
            self.api.patch(&PERSISTENT_VOLUME_CLAIMS, key, "", PatchKind::Merge, &patch).await?;
            return Ok(Next::Done);
        }
        let Some(node) = annotation(SELECTED_NODE).or(any.as_ref()) else {
            // A class that does not wait for the first pod; a later choice of a node comes as a change of the claim.
            failed("configuration error, no node was specified");
            return Ok(Next::After(CONFIG_INTERVAL));
        };
        if let Some(why) = access_refusal(&claim, &class).or_else(|| refusal(&claim, config.is_shared())) {
            failed(&why);
            return Ok(Next::After(CONFIG_INTERVAL));
        }
        // The replication controller reports why, and its approval comes as a change of the claim.
        if unapproved_node(&claim, &class).is_some() {
            return Ok(Next::Done);
        }
        if script::SETUP.is_custom(&data) {
            let message = "the setup script of local-path-config is not run: the directory gets mode 0777";
            warnings.push(("SetupIgnored", message.to_owned()));
        }
        if !is_polled {
            warn(&mut warnings);
            let message = format!("External provisioner is provisioning volume for claim \"{key}\"");
            report(EventType::Normal, "Provisioning", message);
        }
        match self.provision(&claim, &class, &config, node, source.as_ref()).await {
            Ok(Outcome::Later(interval, progress)) => {
                report(EventType::Normal, "Cloning", progress);
                Ok(Next::After(interval))
            }
            Ok(Outcome::Made(Provisioned { limited, pause_milliseconds, .. })) => {
                warn(&mut warnings);
                // The node rounds down, and reports none if no pod was paused.
                if let Some(pause) = pause_milliseconds.map(|pause| pause.max(1)) {
                    report(
                        EventType::Normal,
                        "Cloned",
                        format!("The pods of the dataSource were paused for {pause} ms"),
                    );
                }
                let is_enforced = limited || is_replicated(&class, false) == Ok(true);
                let note =
                    if is_enforced { "" } else { " (its size is not enforced: the file system has no project quotas)" };
                let message = format!("Successfully provisioned volume {}{note}", volume_name(&claim));
                report(EventType::Normal, "ProvisioningSucceeded", message);
                Ok(Next::Done)
            }
            Err(error) => {
                failed(&cause(&error));
                // A growing delay would outlast the node's lease on a copy.
                if source.is_some() { Ok(Next::After(SOURCE_INTERVAL)) } else { Err(error) }
            }
        }
    }

    async fn provision(
        &self,
        claim: &PersistentVolumeClaim,
        class: &StorageClass,
        config: &Config,
        node: &str,
        source: Option<&Source>,
    ) -> Result<Outcome, ReconcileError> {
        let node: Node = match self.api.get(&NODES, &Key::new("", node)).await {
            Ok(node) => node,
            Err(error) if error.is_not_found() && source.is_none() => {
                // The scheduler chooses again.
                let (namespace, name) = (claim.metadata.namespace.as_deref(), claim.metadata.name.as_deref());
                let key = Key::new(namespace.unwrap_or_default(), name.unwrap_or_default());
                let patch = json!({"metadata": {"annotations": {SELECTED_NODE: null}}});
                self.api.patch(&PERSISTENT_VOLUME_CLAIMS, &key, "", PatchKind::Merge, &patch).await?;
                return Err(ReconcileError::NotYet(format!("node {node:?} does not exist")));
            }
            Err(error) => return Err(error.into()),
        };
        let name = node.metadata.name.as_deref().unwrap_or_default();
        let place = config.place(claim, class, name)?;
        // Only a pattern without variables is meant for several namespaces.
        let is_common = entry(&class.parameters, "pathPattern").is_some_and(|pattern| !pattern.contains("{{"));
        let namespace = claim.metadata.namespace.as_deref().filter(|_| !is_common);
        let check_free = || {
            if self
                .overlapping(&volume_name(claim), name, &place)
                .iter()
                .all(|other| source.is_none() && other.admits(namespace))
            {
                return Ok(());
            }
            Err(ReconcileError::NotYet(format!(
                "the directory {:?} overlaps with that of another volume",
                place.folder
            )))
        };
        check_free()?;
        // Before the node creates what no volume would refer to.
        volume_for(claim, class, &node, "").map_err(ReconcileError::NotYet)?;
        let bytes = requested_size(claim).map_or(0, quantity::value);
        let made = match source {
            Some(source) => match self.copy(claim, source, &place, bytes).await? {
                Outcome::Made(made) => made,
                later => return Ok(later),
            },
            None => serde_json::from_slice(
                &self.request(Method::POST, name, &place.target(&format!("bytes={bytes}"))).await?,
            )?,
        };
        let (base, folder) = (place.base.clone(), place.folder.clone());
        let site = Site { node: name.to_owned(), base, folder, is_shared: config.is_shared() };
        let mut volume = site.volume(claim, class, &node, &made.path, None)?;
        if volume["metadata"]["annotations"][COPIES].is_string() {
            volume["metadata"]["annotations"][UNUSED] = "true".into();
        }
        let _guard = self.creation.lock().await;
        check_free()?;
        match self.api.create(&PERSISTENT_VOLUMES, "", &volume).await {
            Err(error) if !error.is_already_exists() => Err(error.into()),
            _ => Ok(Outcome::Made(made)),
        }
    }
}
