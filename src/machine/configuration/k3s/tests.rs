use clap::CommandFactory;

use super::{Class, Meaning, components, keys};
use crate::configuration::flags::Start;

/// The flags of `k3s server` and `k3s agent`, with hidden and removed ones.
const K3S: &str = "advertise-address advertise-port agent-token agent-token-file airgap-extra-registry alsologtostderr \
    apiserver-bind-address apiserver-port bind-address cluster-cidr cluster-dns cluster-domain cluster-init cluster-reset \
    cluster-reset-restore-path cluster-secret config container-runtime-endpoint data-dir datastore-cafile datastore-certfile \
    datastore-endpoint datastore-keyfile debug default-local-storage-path default-runtime disable disable-agent \
    disable-apiserver disable-apiserver-lb disable-cloud-controller disable-controller-manager \
    disable-default-registry-endpoint disable-etcd disable-helm-controller disable-kube-proxy disable-network-policy \
    disable-scheduler disable-selinux docker egress-selector-mode embedded-registry enable-pprof etcd-arg \
    etcd-disable-snapshots etcd-expose-metrics etcd-s3 etcd-s3-access-key etcd-s3-bucket etcd-s3-bucket-lookup-type \
    etcd-s3-config-secret etcd-s3-endpoint etcd-s3-endpoint-ca etcd-s3-folder etcd-s3-insecure etcd-s3-proxy etcd-s3-region \
    etcd-s3-retention etcd-s3-secret-key etcd-s3-session-token etcd-s3-skip-ssl-verify etcd-s3-timeout etcd-snapshot-compress \
    etcd-snapshot-dir etcd-snapshot-name etcd-snapshot-reconcile-interval etcd-snapshot-restrictions \
    etcd-snapshot-retention etcd-snapshot-schedule-cron \
    flannel-backend flannel-cni-conf flannel-conf flannel-external-ip flannel-iface flannel-ipv6-masq helm-controller-arg \
    helm-job-image https-listen-port image-credential-provider-bin-dir image-credential-provider-config \
    image-service-endpoint kine-tls kube-apiserver-arg kube-cloud-controller-arg kube-cloud-controller-manager-arg \
    kube-controller-arg kube-controller-manager-arg kube-proxy-arg kube-scheduler-arg kubelet-arg lb-server-port log no-deploy \
    no-flannel node-external-dns node-external-ip node-internal-dns node-ip node-label node-name node-taint nonroot-devices \
    pause-image prefer-bundled-bin private-registry protect-kernel-defaults resolv-conf rootless secrets-encryption \
    secrets-encryption-provider selinux server service-cidr service-node-port-range servicelb-namespace snapshotter \
    supervisor-metrics supervisor-port system-default-registry tls-san tls-san-security token token-file v vmodule vpn-auth \
    vpn-auth-file with-node-id write-kubeconfig write-kubeconfig-group write-kubeconfig-mode write-kubeconfig-name";

fn is_flag(name: &str) -> bool {
    static COMMAND: std::sync::LazyLock<clap::Command> = std::sync::LazyLock::new(Start::command);
    let mut flags = COMMAND.find_subcommand("server").unwrap().get_arguments();
    flags.any(|flag| flag.get_long() == Some(name) || flag.get_all_aliases().unwrap_or_default().contains(&name))
}

#[test]
fn every_key_of_k3s_has_a_class() {
    let all: Vec<&str> = K3S.split_whitespace().collect();
    let missing: Vec<_> = all.iter().filter(|name| !is_flag(name) && keys::find(name).is_none()).collect();
    assert!(missing.is_empty(), "{missing:?}");
    for key in keys::all() {
        assert!(all.contains(&key.name), "{} is no key of k3s", key.name);
        assert_eq!(keys::all().filter(|other| other.name == key.name).count(), 1, "{}", key.name);
    }
}

#[test]
fn what_stands_for_a_setting_is_a_flag() {
    for row in [keys::NODE, keys::SERVER, super::containerd::ROWS]
        .into_iter()
        .chain(components::ALL.map(|it| it.rows))
        .flatten()
    {
        if let Meaning::Flag(flag) | Meaning::Switch(flag, _) = row.meaning {
            assert!(is_flag(flag), "{flag}");
        }
    }
}

#[test]
fn the_manual_names_every_unsupported_key() {
    let manual = include_str!("../../../../docs/coming-from-k3s.md");
    for key in keys::all() {
        if matches!(key.row.meaning, Meaning::NoEffect(Class::Unsupported | Class::Misleading, _)) {
            assert!(manual.contains(&format!("`{}`", key.name)), "{}", key.name);
        }
    }
}

#[test]
fn flags_of_components_are_classed_by_name_and_value() {
    let command = Start::command();
    let server = command.find_subcommand("server").unwrap();
    for (key, name, value, expected) in [
        ("kubelet-arg", "max-pods", "1", "max-pods"),
        ("kubelet-arg", "node-labels", "a=b", "node-label"),
        ("kubelet-arg", "read-only-port", "0", "Moot"),
        ("kubelet-arg", "read-only-port", "10255", "Unsupported"),
        ("kubelet-arg", "fail-swap-on", "False", "Moot"),
        ("kubelet-arg", "feature-gates", "SidecarContainers=true, ImageVolume=true", "Moot"),
        ("kubelet-arg", "feature-gates", "SidecarContainers=true,Other=true", "Unsupported"),
        ("kubelet-arg", "feature-gates", "NodeSwap=True,EventedPLEG=false", "Moot"),
        ("kubelet-arg", "feature-gates", "ImageVolume=false", "Unsupported"),
        ("kube-apiserver-arg", "runtime-config", "admissionregistration.k8s.io/v1beta1", "Moot"),
        ("kube-apiserver-arg", "runtime-config", "api/alpha=true", "Unsupported"),
        ("kubelet-arg", "never-heard-of", "", "Unsupported"),
        ("kube-apiserver-arg", "audit-log-batch-buffer-size", "1", "audit-log-batch-buffer-size"),
        ("kube-apiserver-arg", "max-requests-inflight", "1", "max-requests-inflight"),
        ("kube-apiserver-arg", "service-account-issuer", "x", "service-account-issuer"),
        ("kube-apiserver-arg", "event-ttl", "1h", "event-ttl"),
        ("kube-apiserver-arg", "tls-min-version", "VersionTLS13", "Unsupported"),
        ("kube-controller-manager-arg", "node-cidr-mask-size-ipv6", "64", "node-cidr-mask-size-ipv6"),
        ("kube-controller-manager-arg", "node-monitor-grace-period", "20s", "node-monitor-grace-period"),
        ("kube-controller-manager-arg", "bind-address", "0.0.0.0", "controller-manager-bind-address"),
        ("kube-scheduler-arg", "bind-address", "127.0.0.1", "Moot"),
        ("kubelet-arg", "containerd", "/run/k3s/containerd/containerd.sock", "Moot"),
        ("kube-proxy-arg", "nodeport-addresses", "0.0.0.0/0", "Moot"),
        ("kube-proxy-arg", "nodeport-addresses", "10.0.0.0/8", "Unsupported"),
        ("kube-proxy-arg", "metrics-bind-address", "0.0.0.0", "service-proxy-metrics-address"),
    ] {
        let component = components::ALL.iter().find(|component| component.key == key).unwrap();
        let found = match (component.own_flag(name, server), component.meaning(name, value)) {
            (Some(flag), _) => flag.get_long().unwrap().to_owned(),
            (None, Meaning::Flag(flag)) => flag.to_owned(),
            (None, Meaning::NoEffect(class, _)) => format!("{class:?}"),
            (None, other) => panic!("{other:?}"),
        };
        assert_eq!(found, expected, "{key} {name}={value}");
    }
}
