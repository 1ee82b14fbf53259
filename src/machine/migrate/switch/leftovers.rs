//! The files that `--finish` removes. They are listed by name, so volumes, snapshots with the token that decrypts them,
//! configuration, the kubeconfig and anything unknown stay.

use std::path::{Path, PathBuf};

use super::files::{self, FileError};
use crate::installation::Installation;

/// What k3s writes into its data directory: each line has a directory and names in it. A final `*` matches any ending.
const GENERATED: &str = "\
server/db state.db state.db-shm state.db-wal etcd etcd-tmp
server/manifests ccm.yaml coredns.yaml local-storage.yaml metrics-server rolebindings.yaml runtimes.yaml traefik.yaml
server/static/charts traefik-*
server/etc cloud-config.yaml egress-selector-config.yaml
server/tls client-admin.* client-auth-proxy.* client-ca.* client-controller.* client-k3s-* client-kube* client-scheduler.*
server/tls client-supervisor.* dynamic-cert.json etcd kube-controller-manager kube-scheduler request-header-ca.* server-ca.*
server/tls service.* serving-kube* temporary-certs
server cred kine.sock
agent/etc/containerd config.toml
agent/etc/cni/net.d 10-flannel.conflist
agent/etc/kubelet.conf.d 00-k3s-defaults.conf
agent/etc crictl.yaml flannel k3s-agent-load-balancer.json k3s-api-server-agent-load-balancer.json
agent containerd client-ca.crt client-k3s-controller.* client-kube* server-ca.crt serving-kubelet.*
agent k3scontroller.kubeconfig kubelet.kubeconfig kubeproxy.kubeconfig";

/// The manifest of the Gateway API that k3s writes since 1.37. Before, a file of this name is the user's.
pub fn gateway_manifest(data_dir: &Path) -> Option<PathBuf> {
    let path = data_dir.join("server/manifests/gateway-api-crd.yaml");
    coracle_schema::text::read(&path).ok()?.contains("/static/charts/gateway-api-crd-").then_some(path)
}

/// Removes k3s, except for paths that hold one of `volumes`. Returns notes on what stays.
pub fn remove(k3s: &Installation, has_flannel: bool, volumes: &[PathBuf]) -> Result<Vec<String>, FileError> {
    let mut notes = Vec::new();
    let mut paths = k3s.scripts.clone();
    if is_packaged(&k3s.binary) || is_packaged(&k3s.service.file) {
        notes.push(format!("{} belongs to a package, whose removal may delete volumes", k3s.binary.display()));
    } else {
        paths.extend([k3s.service.file.clone(), k3s.service.file.with_extension("service.env")]);
        remove_binary(&k3s.binary, &mut notes)?;
        // Other CNI plug-ins keep their programs among k3s's. As kubectl, the binary unpacks itself again.
        if has_flannel {
            paths.push(k3s.data_dir.join("data"));
        }
    }
    paths.extend(GENERATED.lines().flat_map(|line| matching(&k3s.data_dir, line)));
    if let Some(manifest) = gateway_manifest(&k3s.data_dir) {
        paths.extend(matching(&k3s.data_dir, "server/static/charts gateway-api-crd-*"));
        paths.push(manifest);
    }
    let resolve = |path: &PathBuf| [path.canonicalize().unwrap_or_else(|_| path.clone()), path.clone()];
    let volumes: Vec<_> = volumes.iter().chain([&k3s.storage_dir, &k3s.kubeconfig]).flat_map(resolve).collect();
    for path in paths {
        if resolve(&path).iter().any(|path| volumes.iter().any(|volume| volume.starts_with(path))) {
            notes.push(format!("kept {}, which is in use", path.display()));
        } else if let Err(error) = files::remove(&path) {
            // A separate disk for containerd or etcd must not keep the migration from ending.
            notes.push(format!("failed to {}", coracle_apimachinery::error_chain::explain(&error)));
        }
        for directory in path.ancestors().skip(1).take_while(|directory| directory.starts_with(&k3s.data_dir)) {
            if !volumes.iter().any(|volume| volume == directory) {
                let _ = std::fs::remove_dir(directory);
            }
        }
    }
    Ok(notes)
}

fn is_packaged(path: &Path) -> bool {
    ["/usr", "/lib", "/bin"].iter().any(|root| path.starts_with(root)) && !path.starts_with("/usr/local")
}

/// If it is the machine's kubectl, it stays under that name.
fn remove_binary(binary: &Path, notes: &mut Vec<String>) -> Result<(), FileError> {
    let is_link =
        |link: &Path| link.is_symlink() && binary.exists() && link.canonicalize().ok() == binary.canonicalize().ok();
    for link in ["crictl", "ctr"].map(|name| binary.with_file_name(name)).iter().filter(|link| is_link(link)) {
        files::remove(link)?;
    }
    let kubectl = binary.with_file_name("kubectl");
    if !is_link(&kubectl) {
        return files::remove(binary);
    }
    files::rename(binary, &kubectl)?;
    notes.push(format!(
        "{0} is still k3s's; once `coracle kubectl` can download its own, `ln -sf coracle {0}` replaces it",
        kubectl.display()
    ));
    Ok(())
}

fn matching(data_dir: &Path, line: &str) -> Vec<PathBuf> {
    let (directory, patterns) = line.split_once(' ').unwrap_or_default();
    let mut paths = files::entries(&data_dir.join(directory));
    paths.retain(|path| {
        let name = path.file_name().unwrap_or_default().to_string_lossy();
        patterns.split(' ').any(|pattern| pattern.strip_suffix('*').map_or(name == pattern, |it| name.starts_with(it)))
    });
    paths
}
