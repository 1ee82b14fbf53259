//! The pods that CNI plug-ins have attached, from libcni's cache. It needs neither the API nor the runtime.

use std::io;
use std::path::{Path, PathBuf};

use coracle_network::Protocol;
use coracle_network::cni::Inherited;
use coracle_network::ipam::Attachment;
use coracle_network::migration::FormerPod;
use coracle_network::names::POD_LINK;
use coracle_network::proxy::machine::Port;
use ipnet::IpNet;
use k8s_openapi::ByteString;
use serde::Deserialize;
use serde_json::{Map, Value};
use sha2::{Digest, Sha512};

use super::Error;

/// Of containerd, and of cri-dockerd.
const FOLDERS: [&str; 2] = ["results", "cache/results"];

/// One link of a pod's sandbox.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Sandbox {
    #[serde(skip)]
    pub file: PathBuf,
    pub container_id: String,
    network_name: String,
    cni_args: Vec<(String, String)>,
    if_name: String,
    config: ByteString,
    #[serde(default)]
    capability_args: Map<String, Value>,
    result: Value,
}

#[derive(Deserialize)]
struct Assignment {
    #[serde(default)]
    ips: Vec<Ip>,
}

#[derive(Deserialize)]
struct Ip {
    address: String,
}

/// A host port. containerd capitalizes the keys.
#[derive(Deserialize)]
pub(super) struct PortMapping {
    #[serde(rename = "hostPort", alias = "HostPort")]
    host_port: u16,
    #[serde(alias = "Protocol")]
    pub protocol: String,
    #[serde(default, rename = "hostIP", alias = "HostIP")]
    pub host_ip: String,
}

impl PortMapping {
    pub fn port(&self) -> Option<Port> {
        Some((Protocol::deserialize(&Value::from(self.protocol.to_uppercase())).ok()?, self.host_port))
    }
}

impl Sandbox {
    pub fn ports(&self) -> Vec<PortMapping> {
        self.capability_args.get("portMappings").and_then(|all| Vec::deserialize(all).ok()).unwrap_or_default()
    }

    fn argument(&self, name: &str) -> Option<&str> {
        self.cni_args.iter().find(|(key, _)| key == name).map(|(_, value)| value.as_str())
    }

    /// Podman passes the same arguments, with its container's name as both namespace and name, and no uid.
    fn is_of_kubernetes(&self) -> bool {
        let namespace = self.argument("K8S_POD_NAMESPACE");
        self.argument("K8S_POD_UID").is_some() || namespace.is_some() && namespace != self.argument("K8S_POD_NAME")
    }

    /// Its pod, if the link has an address in each of the ranges.
    pub fn pod(&self, ranges: &[IpNet]) -> Option<FormerPod> {
        let assignment = Assignment::deserialize(&self.result).ok()?;
        let all = assignment.ips.iter().filter_map(|ip| Some(ip.address.parse::<IpNet>().ok()?.addr()));
        Some(FormerPod {
            uid: self.argument("K8S_POD_UID").filter(|uid| is_file_name(uid))?.to_owned(),
            namespace: self.argument("K8S_POD_NAMESPACE")?.to_owned(),
            name: self.argument("K8S_POD_NAME")?.to_owned(),
            ips: ranges.iter().map(|range| all.clone().find(|ip| range.contains(ip))).collect::<Option<_>>()?,
        })
    }

    /// What DEL needs, if this is the pod's first link. Meta plug-ins release the further ones with it.
    pub fn inherited(&self) -> Option<Inherited<'_>> {
        let FormerPod { uid, namespace, name, .. } = self.pod(&[])?;
        (self.if_name == POD_LINK && is_file_name(&self.container_id)).then(|| Inherited {
            origin: &self.file,
            id: self.container_id.clone(),
            pod: Attachment { uid, namespace, name, ..Attachment::default() },
            config: &self.config.0,
            capabilities: self.capability_args.clone(),
            result: self.result.clone(),
        })
    }

    /// The link in which the plug-in `bandwidth` queues what the pod sends.
    pub fn queue_link(&self) -> String {
        format!("bwp{:.12}", hex::encode(Sha512::digest(format!("{}{}", self.network_name, self.container_id))))
    }
}

fn is_file_name(id: &str) -> bool {
    !id.is_empty() && id.chars().all(|it| it.is_ascii_alphanumeric() || it == '-')
}

/// Oldest first. Files of other programs, and those that a power cut has emptied, are left out.
pub(super) fn read(cni_dir: &Path) -> Result<Vec<Sandbox>, Error> {
    let mut found = std::collections::BTreeMap::new();
    for folder in FOLDERS.map(|name| cni_dir.join(name)) {
        let entries = match std::fs::read_dir(&folder) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
            entries => entries.map_err(|error| Error::File(folder, error))?,
        };
        found.extend(entries.flatten().filter_map(|entry| {
            let sandbox: Sandbox = serde_json::from_slice(&std::fs::read(entry.path()).ok()?).ok()?;
            Some(((entry.metadata().ok()?.modified().ok()?, entry.path()), Sandbox { file: entry.path(), ..sandbox }))
        }));
    }
    Ok(found.into_values().filter(Sandbox::is_of_kubernetes).collect())
}
