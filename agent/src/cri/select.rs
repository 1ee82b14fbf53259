//! Chooses the node's runtime at the start, and clears the other one: no pod may run in both.

use std::sync::Arc;

use coracle_common::findings::{Code, Finding};
use coracle_common::instance::Instance;
use coracle_common::overlay::OverlayBackend;
use coracle_images::registry::Registries;
use coracle_kubelet::AgentConfig;
use coracle_kubelet::status::container_status::RUNTIME_NAME;
use coracle_network::PodNetwork;
use coracle_runtime::{
    Embedded, PodSandboxFilter, PodSandboxManager, Runtime, RuntimeResult, StatsProvider, StreamServer,
};

use super::images::RemoteImages;
use super::{Options, Remote, leave};

/// All that the kubelet needs of a runtime.
pub(crate) trait NodeRuntime: Runtime + StreamServer + StatsProvider {}

impl<T: Runtime + StreamServer + StatsProvider> NodeRuntime for T {}

/// A CRI runtime and its images.
#[derive(Clone)]
pub(crate) struct External {
    pub runtime: Arc<Remote>,
    pub images: Arc<RemoteImages>,
}

impl External {
    /// `None` if the node uses the built-in runtime.
    pub(crate) async fn select(
        config: &AgentConfig,
        embedded: &Embedded,
        network: &Arc<dyn PodNetwork>,
        registries: &Arc<Registries>,
    ) -> RuntimeResult<Option<Self>> {
        let (instance, agent_dir, choice) = (Instance::of(&config.data_dir), config.agent_dir(), &config.runtime);
        let has_built_in_network = config.backend != OverlayBackend::None;
        let next = choice.endpoint.as_deref().map(|socket| leave::Next { socket, has_built_in_network });
        leave::leave(&instance, &agent_dir, next).await?;
        let Some(socket) = choice.endpoint.clone() else { return Ok(None) };
        let image_socket = choice.image_endpoint.clone().unwrap_or_else(|| socket.clone());
        let options = Options {
            socket,
            instance,
            agent_dir,
            network: has_built_in_network.then(|| network.clone()),
            default_handler: choice.handlers.default.clone(),
            logs: config.logs.clone(),
            findings: config.findings.clone(),
            embedded: embedded.clone(),
        };
        let runtime = Remote::start(options).await?;
        // Only now: with a mistyped endpoint the pods keep running.
        for sandbox in embedded.list_pod_sandboxes(&PodSandboxFilter::default()).await? {
            embedded.remove_pod_sandbox(&sandbox.id).await?;
        }
        RUNTIME_NAME.get_or_init(|| runtime.version.runtime_name.clone());
        config.findings.set(Code::RuntimeIgnoresFiles, ignored_files(config));
        let ignored = ignored_prefix(choice.id_prefix.as_deref(), &runtime.version.runtime_name);
        config.findings.set(Code::RuntimeIgnoresIdPrefix, ignored);
        let images = RemoteImages::new(runtime.clone(), image_socket, registries.clone(), config.images.collection);
        Ok(Some(Self { runtime, images: Arc::new(images) }))
    }

    /// Never returns.
    pub(crate) async fn run(self) {
        Box::pin(self.runtime.run_tasks()).await;
    }
}

/// Files that only the built-in runtime reads.
fn ignored_files(config: &AgentConfig) -> Option<Finding> {
    let (registries, archives) = (&config.images.registries.config_file, config.agent_dir().join("images"));
    let has_archives = std::fs::read_dir(&archives).is_ok_and(|mut entries| entries.next().is_some());
    let present = [(registries, registries.exists()), (&archives, has_archives)];
    let names: Vec<_> =
        present.iter().filter(|(_, exists)| *exists).map(|(path, _)| path.display().to_string()).collect();
    let what = format!("with --container-runtime-endpoint, these have no effect: {}", names.join(", "));
    let remedy =
        "configure registries and import archives in the runtime itself, remove the files, and restart the node";
    (!names.is_empty()).then(|| Finding::new(what, remedy))
}

/// Tools choose the runtime's socket by the prefix, so a CRI runtime always appears under its own name.
fn ignored_prefix(wanted: Option<&str>, runtime: &str) -> Option<Finding> {
    let wanted = wanted.filter(|wanted| *wanted != runtime)?;
    let what =
        format!("--container-id-prefix {wanted} has no effect: the ids of this CRI runtime begin with {runtime}://");
    Some(Finding::new(what, "remove the setting, and restart the node"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_prefix_that_is_not_the_name_of_the_runtime_is_reported() {
        assert!(ignored_prefix(Some("containerd"), "cri-o").is_some());
        assert!(ignored_prefix(Some("containerd"), "containerd").is_none());
        assert!(ignored_prefix(None, "cri-o").is_none());
    }
}
