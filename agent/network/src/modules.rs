//! Kernel modules that pods rely on, as k3s loads them.
//!
//! The `iptables` of a VPN or service mesh sidecar runs `modprobe` for a missing table, and a container has neither the files
//! nor the right for that. `br_netfilter` is left to [CNI plug-ins](crate::cni): it subjects the machine's own bridges to its firewall.

use std::path::Path;
use std::process::Stdio;

use ipnet::IpNet;

/// For `iptables-legacy`, then for `iptables-nft`.
const FOR_PODS: [&str; 5] = ["iptable_nat", "iptable_filter", "nft_counter", "nft_compat", "nft_chain_nat"];
const FOR_IPV6_PODS: [&str; 2] = ["ip6table_nat", "ip6table_filter"];
const MODPROBE: &str = "modprobe";

/// Loads the modules in the background. Nothing of Coracle needs them, so one that the machine lacks is no fault.
pub(crate) fn load_for_pods(cluster_cidrs: &[IpNet]) {
    let missing = missing(Path::new("/"), cluster_cidrs);
    if missing.is_empty() {
        return;
    }
    let thread = std::thread::Builder::new().name("kernel-modules".into());
    if let Err(error) = thread.spawn(move || missing.into_iter().for_each(load)) {
        tracing::warn!(%error, "failed to start loading the kernel modules for iptables in pods");
    }
}

/// Blocks until `modprobe` has ended. Callers that need the module check for its effect.
pub(crate) fn load(module: &str) {
    let output = coracle_common::child::command(MODPROBE).arg(module).stdin(Stdio::null()).output();
    match output {
        Ok(output) if output.status.success() => {}
        Ok(output) => {
            let error = String::from_utf8_lossy(&output.stderr);
            tracing::debug!(module, error = error.trim(), "failed to load a kernel module");
        }
        Err(error) => tracing::debug!(module, %error, "failed to run modprobe"),
    }
}

/// The modules that the kernel below `root` has not loaded. A kernel that cannot load any has no `/proc/modules`.
fn missing(root: &Path, cluster_cidrs: &[IpNet]) -> Vec<&'static str> {
    if !root.join("proc/modules").exists() {
        return Vec::new();
    }
    let mut modules = FOR_PODS.to_vec();
    if cluster_cidrs.iter().any(|range| range.addr().is_ipv6()) {
        modules.extend(FOR_IPV6_PODS);
    }
    modules.retain(|module| !root.join("sys/module").join(module).exists());
    modules
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_modules_that_can_be_loaded_and_are_not_yet_are_requested() {
        let root = tempfile::tempdir().unwrap();
        let ranges: [IpNet; 2] = ["10.42.0.0/16", "fd42::/56"].map(|range| range.parse().unwrap());
        assert_eq!(missing(root.path(), &ranges), [""; 0], "a kernel without modules");

        for folder in ["proc", "sys/module/nft_counter", "sys/module/nft_compat", "sys/module/nft_chain_nat"] {
            std::fs::create_dir_all(root.path().join(folder)).unwrap();
        }
        std::fs::write(root.path().join("proc/modules"), "").unwrap();
        assert_eq!(missing(root.path(), &ranges[..1]), ["iptable_nat", "iptable_filter"]);
        assert_eq!(missing(root.path(), &ranges), ["iptable_nat", "iptable_filter", "ip6table_nat", "ip6table_filter"]);
    }
}
