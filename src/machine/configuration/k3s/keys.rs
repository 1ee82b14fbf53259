//! Flags and configuration keys of k3s that are no flags of `coracle`. A name that ends in `=` takes a value; the others are switches.

use super::{Meaning, Row, flag, misleading, moot, unsupported};

/// Why a setting in the file of an agent has no effect.
pub const SERVERS_ONLY: &str = "only servers use it";
const RUNTIME: &str =
    "Coracle runs containers with its built-in runtime, or with the one at --container-runtime-endpoint";

const fn switch(names: &'static str, ours: &'static str, value: &'static str) -> Row {
    Row::new(names, Meaning::Switch(ours, value))
}

/// Keys that apply to every machine.
pub(super) const NODE: &[Row] = &[
    flag("cluster-secret=", "token"),
    switch("debug", "verbose", "1"),
    switch("disable-kube-proxy", "disable", "kube-proxy"),
    switch("disable-network-policy", "disable", "network-policy"),
    Row::new("kube-proxy-arg=", Meaning::Component),
    moot("disable-selinux", "it is off unless --selinux is given"),
    moot("disable-apiserver-lb", "agents connect to the servers directly"),
    moot("pause-image=", "pods need no pause container"),
    moot("prefer-bundled-bin", "Coracle bundles no programs"),
    moot("protect-kernel-defaults", "Coracle does not set the kernel parameters that it protects"),
    moot("v= vmodule=", "--verbose and CORACLE_LOG set the log level"),
    moot("enable-pprof", "Coracle is not written in Go"),
    unsupported("snapshotter=", "images are always mounted with overlayfs").unless("overlayfs"),
    unsupported("flannel-conf= flannel-cni-conf=", "the pod network is built in; see --flannel-backend"),
    misleading("docker", RUNTIME),
    misleading("rootless", "Coracle runs as root"),
    misleading(
        "vpn-auth= vpn-auth-file=",
        "Coracle does not join a VPN, so traffic between nodes would bypass it; start the VPN yourself and select its interface with --flannel-iface",
    ),
];

/// Keys that an agent ignores.
pub(super) const SERVER: &[Row] = &[
    flag("kube-controller-arg=", "kube-controller-manager-arg"),
    flag("no-deploy=", "disable"),
    switch("etcd-disable-snapshots", "snapshot-schedule-cron", ""),
    switch("no-flannel", "flannel-backend", "none"),
    Row::new("kube-scheduler-arg=", Meaning::Component),
    // Flags of `coracle server` that the command line of an agent may have, too.
    moot("bind-address= etcd-snapshot-name= kube-controller-manager-arg= write-kubeconfig-group=", SERVERS_ONLY),
    moot(
        "etcd-s3 etcd-s3-access-key= etcd-s3-bucket= etcd-s3-bucket-lookup-type= etcd-s3-config-secret= \
         etcd-s3-endpoint= etcd-s3-endpoint-ca= etcd-s3-folder= etcd-s3-insecure etcd-s3-proxy= etcd-s3-region= \
         etcd-s3-retention= etcd-s3-secret-key= etcd-s3-session-token= etcd-s3-skip-ssl-verify etcd-s3-timeout=",
        SERVERS_ONLY,
    ),
    moot("disable-helm-controller etcd-expose-metrics helm-job-image=", SERVERS_ONLY),
    moot("cluster-init", "every cluster can grow: other servers join with --server"),
    moot("datastore-cafile= datastore-certfile= datastore-keyfile= kine-tls", "there is no external datastore"),
    moot("etcd-arg=", "the store is built in and needs no tuning"),
    moot("supervisor-metrics", "these metrics are in /metrics of the API"),
    moot("etcd-snapshot-compress", "snapshots are always compressed"),
    moot("etcd-snapshot-reconcile-interval=", "`coracle snapshot list` reads the directory directly"),
    unsupported("etcd-snapshot-restrictions=", "Coracle does not restrict the options of `coracle snapshot`"),
    flag("apiserver-port=", "lb-server-port").unless("0"),
    moot("apiserver-bind-address=", "the local port of the API is on 127.0.0.1"),
    moot(
        "disable-cloud-controller kube-cloud-controller-arg= kube-cloud-controller-manager-arg=",
        "Coracle has no cloud controller of its own",
    ),
    unsupported("helm-controller-arg=", "the only setting of the Helm controller is --helm-job-image"),
    moot("egress-selector-mode=", "servers reach nodes over the nodes' own connections"),
    moot("flannel-ipv6-masq", "outbound pod traffic is always masqueraded, for IPv4 and IPv6"),
    moot("secrets-encryption-provider=", "Secrets are encrypted with AES-256-GCM"),
    moot("servicelb-namespace=", "load balancers need no pods"),
    unsupported("advertise-port= supervisor-port=", "everything is served and advertised on --https-listen-port")
        .unless("0"),
    unsupported("embedded-registry", "nodes do not share images; each pulls its own"),
    unsupported("flannel-external-ip", "nodes reach each other at --node-ip"),
    unsupported("tls-san-security", "names requested by clients are never added to the certificate; list them in --tls-san")
        .unless("true"),
    misleading(
        "datastore-endpoint=",
        "Coracle has a built-in store, so servers that share a database would each create a separate cluster; join them with --server",
    )
    .unless("sqlite:"),
    misleading(
        "disable-apiserver disable-controller-manager disable-etcd disable-scheduler",
        "every server runs the store, the API, the controllers and the scheduler",
    ),
];

/// A key of k3s.
#[derive(Debug, Clone, Copy)]
pub struct Key {
    pub name: &'static str,
    pub takes_value: bool,
    pub is_for_servers: bool,
    pub row: &'static Row,
}

/// Every key.
pub fn all() -> impl Iterator<Item = Key> {
    let rows = NODE.iter().map(|row| (row, false)).chain(SERVER.iter().map(|row| (row, true)));
    rows.flat_map(|(row, is_for_servers)| {
        row.names.split_whitespace().map(move |name| Key {
            name: name.trim_end_matches('='),
            takes_value: name.ends_with('='),
            is_for_servers,
            row,
        })
    })
}

/// The key of this name.
pub fn find(name: &str) -> Option<Key> {
    all().find(|key| key.name == name)
}
