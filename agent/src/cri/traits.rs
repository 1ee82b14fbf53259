//! What a runtime reports about itself.

use std::path::PathBuf;

use coracle_common::grpc::Code;
use coracle_runtime::cgroup::slices;
use coracle_runtime::{RuntimeResult, RuntimeStatus};
use serde_json::Value;

use super::endpoint::Endpoint;
use super::messages::{RuntimeConfigResponse, SYSTEMD, StatusRequest, StatusResponse};

/// The folders of CNI for a runtime that does not report its own, as CRI-O.
const CNI_CONF_DIR: &str = "/etc/cni/net.d";
const CNI_BIN_DIR: &str = "/opt/cni/bin";

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Traits {
    pub status: RuntimeStatus,
    /// The runtime has systemd create cgroups, so their parent must be a slice.
    pub uses_systemd: bool,
    pub cni_conf_dir: PathBuf,
    pub cni_bin_dirs: Vec<PathBuf>,
    /// containerd 1.6 does not pin it.
    pub sandbox_image: String,
    /// Fields that a runtime without the feature would silently ignore.
    pub has_recursive_read_only: bool,
    pub has_groups_policy: bool,
}

impl Traits {
    pub(super) async fn read(endpoint: &Endpoint) -> RuntimeResult<Self> {
        let mut traits = Self::of(&endpoint.query("Status", &StatusRequest { verbose: true }).await?);
        match endpoint.query("RuntimeConfig", &()).await {
            Ok(RuntimeConfigResponse { linux: Some(driver) }) => traits.uses_systemd = driver.value == SYSTEMD,
            Err(error) if error.cause.code() != Some(Code::Unimplemented) => return Err(error.into()),
            _ => {}
        }
        Ok(traits)
    }

    fn of(response: &StatusResponse) -> Self {
        // containerd's configuration.
        let config: Value =
            response.info.get("config").and_then(|text| serde_json::from_str(text).ok()).unwrap_or_default();
        let folder = |value: &Value| value.as_str().map(PathBuf::from).filter(|path| path.is_absolute());
        let (cni, runtimes) = (&config["cni"], &config["containerd"]);
        let bin_dirs = cni["binDirs"].as_array().into_iter().flatten().chain([&cni["binDir"]]);
        let bin_dirs: Vec<PathBuf> = bin_dirs.filter_map(folder).collect();
        let default = &runtimes["runtimes"][runtimes["defaultRuntimeName"].as_str().unwrap_or_default()];
        let handlers = &response.runtime_handlers;
        Self {
            status: status(response),
            uses_systemd: default["options"]["SystemdCgroup"] == true,
            cni_conf_dir: folder(&cni["confDir"]).unwrap_or_else(|| CNI_CONF_DIR.into()),
            cni_bin_dirs: if bin_dirs.is_empty() { vec![CNI_BIN_DIR.into()] } else { bin_dirs },
            sandbox_image: config["sandboxImage"].as_str().unwrap_or_default().to_owned(),
            has_recursive_read_only: handlers
                .iter()
                .flat_map(|one| &one.features)
                .any(|has| has.recursive_read_only_mounts),
            has_groups_policy: response.features.as_ref().is_some_and(|has| has.supplemental_groups_policy),
        }
    }

    /// Where a cgroup of the instance is.
    pub(super) fn cgroup_path(&self, cgroup: &str) -> String {
        if self.uses_systemd { slices::path(cgroup) } else { cgroup.to_owned() }
    }
}

fn status(response: &StatusResponse) -> RuntimeStatus {
    let conditions = response.status.iter().flat_map(|status| &status.conditions);
    let problem = |kind: &str| match conditions.clone().find(|condition| condition.kind == kind) {
        Some(condition) => (!condition.status).then(|| condition.message.clone()),
        None => Some(format!("the runtime does not report the condition {kind}")),
    };
    let (runtime, network) = (problem("RuntimeReady"), problem("NetworkReady"));
    let names = response.runtime_handlers.iter().map(|handler| handler.name.clone());
    RuntimeStatus {
        runtime_ready: runtime.is_none(),
        network_ready: network.is_none(),
        message: runtime.or(network).unwrap_or_default(),
        no_user_namespaces: Some("they need the built-in runtime".to_owned()),
        handlers: names.filter(|name| !name.is_empty()).collect(),
    }
}

#[cfg(test)]
mod tests {
    use coracle_common::grpc::{self, Call, Reply};

    use super::*;
    use crate::cri::messages::EnumValue;

    #[test]
    fn containerds_configuration_names_the_folders_and_the_cgroup_driver() {
        let config = r#"{"cni": {"binDir": "", "binDirs": ["/a", "relative"], "confDir": "/c"},
            "containerd": {"defaultRuntimeName": "r", "runtimes": {"r": {"options": {"SystemdCgroup": true}}}}}"#;
        let info = [("config".to_owned(), config.to_owned())].into();
        let traits = Traits::of(&StatusResponse { info, ..StatusResponse::default() });
        assert_eq!((&traits.cni_bin_dirs, &traits.cni_conf_dir), (&vec!["/a".into()], &"/c".into()));
        assert_eq!(traits.cgroup_path("top-1/pods/a-b"), "top_1.slice/top_1-pods.slice/top_1-pods-a_b.slice");
    }

    #[test]
    fn an_empty_response_is_not_ready() {
        let traits = Traits::of(&StatusResponse::default());
        assert!(!traits.status.runtime_ready && traits.status.message.ends_with("RuntimeReady"));
        assert_eq!((traits.cgroup_path("a-1/b"), traits.cni_conf_dir), ("a-1/b".to_owned(), CNI_CONF_DIR.into()));
    }

    #[tokio::test]
    async fn the_cgroup_driver_is_the_one_that_the_runtime_reports() {
        for driver in [Some(SYSTEMD), Some(SYSTEMD + 1), None] {
            let folder = tempfile::tempdir().unwrap();
            let socket = folder.path().join("cri.sock");
            tokio::spawn(grpc::serve(grpc::listen(&socket).unwrap(), move |call: Call| async move {
                match driver {
                    _ if call.path.ends_with("/Status") => Ok(Reply::one(&StatusResponse::default())),
                    Some(value) => Ok(Reply::one(&RuntimeConfigResponse { linux: Some(EnumValue { value }) })),
                    None => Err(call.unimplemented()),
                }
            }));
            let traits = Traits::read(&Endpoint::runtime(socket)).await.unwrap();
            assert_eq!(traits.uses_systemd, driver == Some(SYSTEMD));
        }
    }
}
