//! Flags and configuration keys that k3s has and `coracle` has no flag for: what stands for them here, or why they change nothing.

use Meaning::{Flag, Nothing, Switch};

/// What a flag of k3s comes to.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Meaning {
    /// When it is on, this flag of ours.
    Switch(&'static str),
    /// This flag of ours, with the same value.
    Flag(&'static str),
    /// It has no effect; why.
    Nothing(&'static str),
}

const STORE: &str = "Coracle keeps the state itself, in DATA/server/db, and replicates it between servers";
const ONE_PORT: &str = "everything is served on --https-listen-port";
const S3: &str = "snapshots stay in --snapshot-dir: copy them elsewhere from there";
const RUNTIME: &str = "the container runtime is part of Coracle";
const PART: &str = "it is part of every server";
const LOGS: &str = "logs go to standard error; --verbose and CORACLE_LOG choose how much";
const NETWORK: &str = "the pod network is part of Coracle; --flannel-backend chooses how nodes reach each other";
const COMPONENT: &str =
    "the component is part of Coracle and takes no flags of upstream's; for Prometheus see --metrics-bind-address";
const NO_HELM: &str = "there is no Helm controller: install charts with helm";

/// Name, whether k3s wants a value after it, and what it comes to.
const FLAGS: [(&str, bool, Meaning); 74] = [
    ("advertise-port", true, Nothing(ONE_PORT)),
    (
        "airgap-extra-registry",
        true,
        Nothing("import images under the names that pods use, see `coracle images import`"),
    ),
    ("alsologtostderr", false, Nothing(LOGS)),
    ("apiserver-bind-address", true, Nothing(ONE_PORT)),
    ("apiserver-port", true, Nothing(ONE_PORT)),
    ("cluster-init", false, Nothing("every cluster can grow: other servers join with --server")),
    ("cluster-secret", true, Flag("token")),
    ("container-runtime-endpoint", true, Nothing(RUNTIME)),
    ("datastore-cafile", true, Nothing(STORE)),
    ("datastore-certfile", true, Nothing(STORE)),
    ("datastore-endpoint", true, Nothing(STORE)),
    ("datastore-keyfile", true, Nothing(STORE)),
    ("debug", false, Switch("--verbose")),
    ("default-runtime", true, Nothing(RUNTIME)),
    ("disable-apiserver", false, Nothing(PART)),
    ("disable-cloud-controller", false, Nothing("Coracle has no cloud controller")),
    ("disable-controller-manager", false, Nothing(PART)),
    ("disable-etcd", false, Nothing(STORE)),
    ("disable-helm-controller", false, Nothing(NO_HELM)),
    ("disable-kube-proxy", false, Switch("--disable=kube-proxy")),
    ("disable-network-policy", false, Switch("--disable=network-policy")),
    ("disable-scheduler", false, Nothing(PART)),
    ("disable-selinux", false, Nothing("it is off unless --selinux is given")),
    ("docker", false, Nothing(RUNTIME)),
    ("egress-selector-mode", true, Nothing("servers reach nodes over the nodes' own connections")),
    ("embedded-registry", false, Nothing("nodes do not share images")),
    ("enable-pprof", false, Nothing("there are no profiles of Go")),
    ("etcd-arg", true, Nothing(STORE)),
    ("etcd-disable-snapshots", false, Switch("--snapshot-schedule-cron=")),
    ("etcd-expose-metrics", false, Nothing("the store's metrics are in /metrics of the API")),
    ("etcd-s3", false, Nothing(S3)),
    ("etcd-s3-access-key", true, Nothing(S3)),
    ("etcd-s3-bucket", true, Nothing(S3)),
    ("etcd-s3-config-secret", true, Nothing(S3)),
    ("etcd-s3-endpoint", true, Nothing(S3)),
    ("etcd-s3-endpoint-ca", true, Nothing(S3)),
    ("etcd-s3-folder", true, Nothing(S3)),
    ("etcd-s3-insecure", false, Nothing(S3)),
    ("etcd-s3-proxy", true, Nothing(S3)),
    ("etcd-s3-region", true, Nothing(S3)),
    ("etcd-s3-secret-key", true, Nothing(S3)),
    ("etcd-s3-session-token", true, Nothing(S3)),
    ("etcd-s3-skip-ssl-verify", false, Nothing(S3)),
    ("etcd-s3-timeout", true, Nothing(S3)),
    ("etcd-snapshot-compress", false, Nothing("snapshots are compressed")),
    ("etcd-snapshot-name", true, Nothing("snapshots are named for their time")),
    ("etcd-snapshot-reconcile-interval", true, Nothing("`coracle snapshot list` reads the folder itself")),
    ("flannel-cni-conf", true, Nothing(NETWORK)),
    ("flannel-conf", true, Nothing(NETWORK)),
    ("flannel-external-ip", false, Nothing("nodes reach each other at --node-ip")),
    ("flannel-ipv6-masq", false, Nothing("pods reach the outside under the node's address in both families")),
    ("helm-job-image", true, Nothing(NO_HELM)),
    ("kine-tls", false, Nothing(STORE)),
    ("kube-cloud-controller-manager-arg", true, Nothing("Coracle has no cloud controller")),
    ("kube-controller-manager-arg", true, Nothing(COMPONENT)),
    ("kube-proxy-arg", true, Nothing(COMPONENT)),
    ("kube-scheduler-arg", true, Nothing(COMPONENT)),
    ("lb-server-port", true, Nothing("agents reach the servers without a port of their own")),
    ("log", true, Nothing(LOGS)),
    ("no-flannel", false, Switch("--flannel-backend=none")),
    ("pause-image", true, Nothing("pods need no pause container")),
    ("prefer-bundled-bin", false, Nothing("Coracle calls no programs of the host")),
    (
        "protect-kernel-defaults",
        false,
        Nothing("the kernel's settings stay as they are but for forwarding and connection tracking"),
    ),
    ("rootless", false, Nothing("Coracle runs as root")),
    ("secrets-encryption-provider", true, Nothing("Secrets are encrypted with AES-256-GCM")),
    ("servicelb-namespace", true, Nothing("there are no pods for load balancers")),
    ("snapshotter", true, Nothing(RUNTIME)),
    ("supervisor-metrics", false, Nothing("see /metrics of the API")),
    ("supervisor-port", true, Nothing(ONE_PORT)),
    ("tls-san-security", false, Nothing("the certificate has the names of --tls-san and no others")),
    ("v", true, Nothing(LOGS)),
    ("vmodule", true, Nothing(LOGS)),
    ("with-node-id", false, Nothing("a node's name belongs to the machine that had it first")),
    ("write-kubeconfig-group", true, Nothing("the file belongs to root; see --write-kubeconfig-mode")),
];

/// Whether k3s wants a value after this flag, and what it comes to here. `None`: k3s has no such flag, or it is one of ours.
pub fn find(name: &str) -> Option<(bool, Meaning)> {
    FLAGS.iter().find(|(known, ..)| *known == name).map(|(_, takes_value, meaning)| (*takes_value, *meaning))
}

/// The flag of ours that a flag of upstream's kubelet, API server or controller manager stands for, if there is one.
pub fn of_component(component: &str, name: &str, flags: &clap::Command) -> Option<String> {
    if (component == "kube-controller-manager-arg") != name.starts_with("node-cidr-mask-size") {
        return None;
    }
    let headings: &[&str] =
        if component == "kubelet-arg" { &["Node"] } else { &["Access", "Admission", "Audit", "Listener", "Network"] };
    let name = match name {
        "hostname-override" => "node-name",
        "node-labels" => "node-label",
        "register-with-taints" => "node-taint",
        "root-dir" => "kubelet-root-dir",
        "service-cluster-ip-range" => "service-cidr",
        name => name,
    };
    let flag = flags.get_arguments().find(|flag| flag.get_long() == Some(name))?;
    flag.get_help_heading().filter(|heading| headings.contains(heading)).map(|_| name.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cli::args::Cli;
    use clap::CommandFactory;

    #[test]
    fn what_stands_for_a_flag_is_a_flag() {
        let command = Cli::command();
        let server = command.find_subcommand("server").unwrap();
        let exists = |name: &str| server.get_arguments().any(|flag| flag.get_long() == Some(name));
        assert!(FLAGS.is_sorted_by_key(|(name, ..)| name));
        for (name, _, meaning) in FLAGS {
            match meaning {
                Flag(flag) => assert!(exists(flag), "{name}"),
                Switch(flag) => assert!(exists(flag[2..].split('=').next().unwrap()), "{name}"),
                Nothing(_) => {}
            }
        }
    }

    #[test]
    fn flags_of_components_are_ours_where_they_mean_the_same() {
        let command = Cli::command();
        let server = command.find_subcommand("server").unwrap();
        for (component, name, expected) in [
            ("kubelet-arg", "max-pods", Some("max-pods")),
            ("kubelet-arg", "node-labels", Some("node-label")),
            ("kubelet-arg", "config", None),
            ("kube-apiserver-arg", "audit-log-path", Some("audit-log-path")),
            ("kube-apiserver-arg", "audit-log-batch-buffer-size", Some("audit-log-batch-buffer-size")),
            ("kube-apiserver-arg", "max-requests-inflight", Some("max-requests-inflight")),
            ("kube-apiserver-arg", "feature-gates", None),
            ("kube-controller-manager-arg", "node-cidr-mask-size-ipv6", Some("node-cidr-mask-size-ipv6")),
            ("kube-controller-manager-arg", "bind-address", None),
        ] {
            assert_eq!(of_component(component, name, server).as_deref(), expected, "{component} {name}");
        }
    }
}
