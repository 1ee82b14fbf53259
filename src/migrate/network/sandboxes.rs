//! The pods that CNI plug-ins have attached, from libcni's cache. It needs neither the API nor the runtime.

use std::io;
use std::path::Path;

use coracle_network::migration::FormerPod;
use ipnet::IpNet;
use serde::Deserialize;
use sha2::{Digest, Sha512};

use super::Error;

/// Of containerd, and of cri-dockerd.
const FOLDERS: [&str; 2] = ["results", "cache/results"];

/// One link of a pod's sandbox.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Sandbox {
    pub container_id: String,
    network_name: String,
    cni_args: Vec<(String, String)>,
    result: Assignment,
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

impl Sandbox {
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
        let all = self.result.ips.iter().filter_map(|ip| Some(ip.address.parse::<IpNet>().ok()?.addr()));
        let is_file_name =
            |uid: &&str| !uid.is_empty() && uid.chars().all(|it| it.is_ascii_alphanumeric() || it == '-');
        Some(FormerPod {
            uid: self.argument("K8S_POD_UID").filter(is_file_name)?.to_owned(),
            namespace: self.argument("K8S_POD_NAMESPACE")?.to_owned(),
            name: self.argument("K8S_POD_NAME")?.to_owned(),
            ips: ranges.iter().map(|range| all.clone().find(|ip| range.contains(ip))).collect::<Option<_>>()?,
        })
    }

    /// The link in which the plug-in `bandwidth` queues what the pod sends.
    pub fn queue_link(&self) -> String {
        format!("bwp{:.12x}", Sha512::digest(format!("{}{}", self.network_name, self.container_id)))
    }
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
            Some(((entry.metadata().ok()?.modified().ok()?, entry.path()), sandbox))
        }));
    }
    Ok(found.into_values().filter(Sandbox::is_of_kubernetes).collect())
}
