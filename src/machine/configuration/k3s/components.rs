//! Flags of upstream's components, as `kubelet-arg` and its like pass them. A name that ends in `*` is a prefix; the first row that
//! fits counts. A flag without a row is unsupported.

use super::{Class, Meaning, NO_EQUIVALENT, Row, TUNING, flag, moot, unsupported};

const METRICS: &str = "the metrics ports are fixed";
const LOOPBACK: &str = "127.0.0.1 ::1";

/// What all components have.
const COMMON: &[Row] = &[
    moot(
        "v vmodule log-* logging logging-format logtostderr alsologtostderr stderrthreshold",
        "--verbose, --log, --log-format and CORACLE_LOG control the log",
    ),
    unsupported(
        "profiling contention-profiling enable-profiling* enable-debug-flags-handler",
        "there are no Go profiles",
    )
    .unless("false"),
    moot("kube-api-qps kube-api-burst kube-api-content-type leader-elect*", TUNING),
    moot("tls-cipher-suites", "Coracle offers only AEAD ciphers with forward secrecy, and the list is fixed"),
    unsupported("tls-min-version", "Coracle accepts TLS 1.2 and 1.3").unless("VersionTLS10 VersionTLS11 VersionTLS12"),
    unsupported("cloud-provider", "only external providers exist; see docs/clouds.md").unless("external"),
    unsupported("cloud-config", "give it to the provider's cloud controller manager"),
    unsupported("feature-gates", "feature gates are fixed; see docs/compatibility.md").unless(
        "+AnonymousAuthConfigurableEndpoints +AnyVolumeDataSource +CRDValidationRatcheting +ClusterTrustBundle \
         +ClusterTrustBundleProjection +ComponentStatusz +ConstrainedImpersonation +ContainerRestartRules \
         +CronJobTimeZone +CustomCPUCFSQuotaPeriod +CustomResourceFieldSelectors +DRAConsumableCapacity \
         +DRADeviceBindingConditions +DRADeviceTaintRules +DRADeviceTaints +DRAExtendedResource \
         +DRAPartitionableDevices +DevicePluginCDIDevices +DevicePlugins +DynamicResourceAllocation +EnvFiles \
         +EphemeralContainers +ExecProbeTimeout +GRPCContainerProbe +GracefulNodeShutdown +HPAConfigurableTolerance \
         +HPAContainerMetrics +HPAScaleToZero +HostnameOverride +IPv6DualStack +ImageVolume \
         +ImageMaximumGCAge +KubeletCrashLoopBackOffMax +SystemdWatchdog \
         +InPlacePodLevelResourcesVerticalScaling +InPlacePodVerticalScaling +InPlacePodVerticalScalingInitContainers \
         +JobBackoffLimitPerIndex +JobPodFailurePolicy +JobPodReplacementPolicy +JobSuccessPolicy \
         +KubeletCredentialProviders +KubeletPodResources +ManifestBasedAdmissionControlConfig \
         +MatchLabelKeysInPodAffinity +MatchLabelKeysInPodTopologySpread +MaxUnavailableStatefulSet +MemoryQoS \
         +MixedProtocolLBService +MutablePodResourcesForSuspendedJobs +MutableSchedulingDirectivesForSuspendedJobs \
         +MutatingAdmissionPolicy +NFTablesProxyMode +NativeHistograms +NodeDeclaredFeatures +NodeLogQuery +NodeSwap \
         +PodCertificateRequest +PodDeletionCost +PodLevelResources +PodLifecycleSleepAction +PodSchedulingReadiness \
         +PodSecurity +PodsAPI +ProcMountType +ReadWriteOncePod +RecursiveReadOnlyMounts \
         +RelaxedServiceNameValidation +ResourceHealthStatus +RestartAllContainersOnContainerExits \
         +RotateKubeletServerCertificate +SeccompDefault +ServerSideApply +ServiceInternalTrafficPolicy \
         +ServiceTrafficDistribution +SidecarContainers +StatefulSetAutoDeletePVC +StorageVersionMigrator \
         +StructuredAuthenticationConfiguration +StructuredAuthorizationConfiguration +SupplementalGroupsPolicy \
         +TTLAfterFinished +UserNamespacesSupport +ValidatingAdmissionPolicy +WatchList -AllAlpha -EventedPLEG \
         -KubeletInUserNamespace -MemoryQoS -NodeLogQuery",
    ),
];

const KUBELET: &[Row] = &[
    flag("hostname-override", "node-name"),
    flag("node-labels", "node-label"),
    flag("register-with-taints", "node-taint"),
    flag("root-dir", "kubelet-root-dir"),
    flag("address", "kubelet-bind-address"),
    moot(
        "port healthz-* anonymous-auth authentication* authorization* client-ca-file rotate-certificates \
         rotate-server-certificates server-tls-bootstrap tls-cert-file tls-private-key-file",
        "port 10250 is read-only, and always needs an authorized token",
    ),
    unsupported("read-only-port", "nothing is served without authentication").unless("0"),
    moot(
        "sync-frequency file-check-frequency http-check-frequency housekeeping-interval node-status-update-frequency \
         node-status-report-frequency runtime-request-timeout volume-stats-agg-period event-qps event-burst \
         event-record-qps registry-qps registry-pull-qps registry-burst serialize-image-pulls max-parallel-image-pulls \
         streaming-connection-idle-timeout container-log-max-workers container-log-monitor-interval max-open-files \
         image-pull-progress-deadline cpu-manager-reconcile-period",
        TUNING,
    ),
    moot(
        "cgroup-driver kubelet-cgroups runtime-cgroups kube-reserved-cgroup system-reserved-cgroup oom-score-adj",
        "Coracle manages its cgroups and processes itself",
    ),
    moot("make-iptables-util-chains hairpin-mode", "the pod network is built in"),
    moot("containerd containerd-namespace", "statistics need no socket of their own"),
    moot("pod-infra-container-image", "pods need no pause container"),
    moot("protect-kernel-defaults", "Coracle does not set the kernel parameters that it protects"),
    moot("volume-plugin-dir", "there are no FlexVolume drivers"),
    unsupported("fail-swap-on fail-cgroupv1", "Coracle starts on such machines").unless("false"),
    unsupported("merge-default-eviction-settings", "list every signal to monitor in eviction-hard").unless("false"),
    unsupported("enforce-node-allocatable", "only the total of all pods is limited").unless("pods"),
    unsupported("cgroups-per-qos cpu-cfs-quota register-node enable-controller-attach-detach", "it is always on")
        .unless("true"),
    unsupported(
        "cpu-manager-policy memory-manager-policy topology-manager-policy",
        "pods are not pinned to CPUs or memory",
    )
    .unless("none"),
    unsupported(
        "cluster-dns cluster-domain",
        "all nodes use the cluster's value; set the key with the same name on a server",
    ),
    unsupported("pod-manifest-path", "static pods are read from DATA/agent/pod-manifests"),
];

const API_SERVER: &[Row] = &[
    flag("service-cluster-ip-range", "service-cidr"),
    moot(
        "watch-cache* default-watch-cache-size delete-collection-workers goaway-chance etcd-compaction-interval \
         etcd-count-metric-poll-period http2-max-streams-per-connection storage-backend storage-media-type \
         etcd-healthcheck-timeout etcd-readycheck-timeout etcd-db-metric-poll-interval",
        TUNING,
    ),
    moot("kubelet-* enable-aggregator-routing", "servers reach nodes and pods over the nodes' own connections"),
    unsupported("allow-privileged", "use Pod Security to forbid privileged pods").unless("true"),
    unsupported("service-account-lookup enable-bootstrap-token-auth enable-priority-and-fairness", "it is always on")
        .unless("true"),
    unsupported("request-timeout", "request timeouts are fixed").unless("60s 1m 1m0s"),
    unsupported("encryption-provider-config*", "Secrets are encrypted by --secrets-encryption and --kms-endpoint"),
    unsupported(
        "service-account-key-file service-account-signing-key-file client-ca-file tls-cert-file tls-private-key-file",
        "the cluster manages its own keys; see `coracle certificate`",
    ),
    unsupported("runtime-config", "the served API versions are fixed").unless(
        "+admissionregistration.k8s.io/v1beta1 +admissionregistration.k8s.io/v1 +resource.k8s.io/v1 +api/ga -api/alpha",
    ),
    unsupported("secure-port", "set https-listen-port instead"),
];

const CONTROLLER_MANAGER: &[Row] = &[
    flag("legacy-service-account-token-clean-up-period", "legacy-service-account-token-clean-up-period"),
    flag("node-cidr-mask-size", "node-cidr-mask-size"),
    flag("node-cidr-mask-size-ipv4", "node-cidr-mask-size-ipv4"),
    flag("node-cidr-mask-size-ipv6", "node-cidr-mask-size-ipv6"),
    moot("concurrent-* min-resync-period attach-detach-reconcile-sync-period pvclaimbinder-sync-period", TUNING),
    moot("pod-eviction-timeout", "Kubernetes has removed it; see default-unreachable-toleration-seconds"),
    moot("flex-volume-plugin-dir", "there are no FlexVolume drivers"),
    unsupported("allocate-node-cidrs use-service-account-credentials", "it is always on").unless("true"),
    unsupported("configure-cloud-routes", "routes are the job of the provider's cloud controller manager")
        .unless("false"),
    flag("bind-address", "controller-manager-bind-address").unless(LOOPBACK),
    unsupported("secure-port", METRICS).unless("10257"),
    unsupported("horizontal-pod-autoscaler-*", "set spec.behavior of the HorizontalPodAutoscaler instead"),
];

const SCHEDULER: &[Row] = &[
    flag("bind-address", "scheduler-bind-address").unless(LOOPBACK),
    unsupported("secure-port", METRICS).unless("10259"),
    unsupported("config", "the scheduler has the default profile only"),
];

const PROXY: &[Row] = &[
    moot("proxy-mode ipvs-strict-arp", "Services are programmed with nftables"),
    moot("iptables-sync-period iptables-min-sync-period ipvs-sync-period ipvs-min-sync-period", TUNING),
    unsupported("ipvs-scheduler", "connections are spread evenly over the endpoints").unless("rr"),
    flag("metrics-bind-address", "service-proxy-metrics-address"),
    unsupported("healthz-bind-address", "the service proxy has no health port").unless("127.0.0.1 127.0.0.1:10256"),
    unsupported("nodeport-addresses", "node ports are open on all addresses").unless("0.0.0.0/0 ::/0"),
    unsupported("conntrack-*", "set the sysctl net.netfilter.nf_conntrack_* on the host").unless("0 0s"),
];

/// A component whose flags a key passes.
pub struct Component {
    pub key: &'static str,
    /// Our flags under these headings of `--help` are the component's flags of the same name.
    headings: &'static [&'static str],
    pub(super) rows: &'static [Row],
}

/// Every component.
pub const ALL: [Component; 5] = [
    Component { key: "kubelet-arg", headings: &["Node"], rows: KUBELET },
    Component {
        key: "kube-apiserver-arg",
        headings: &["Access", "Admission", "Audit", "Listener", "Network", "Storage"],
        rows: API_SERVER,
    },
    Component { key: "kube-controller-manager-arg", headings: &["Controllers"], rows: CONTROLLER_MANAGER },
    Component { key: "kube-scheduler-arg", headings: &[], rows: SCHEDULER },
    Component { key: "kube-proxy-arg", headings: &[], rows: PROXY },
];

impl Component {
    /// The flag of `ours` that has the same name and meaning.
    pub fn own_flag<'a>(&self, name: &str, ours: &'a clap::Command) -> Option<&'a clap::Arg> {
        let flag = ours.get_arguments().find(|flag| flag.get_long() == Some(name) && !name.ends_with("-arg"))?;
        flag.get_help_heading().is_some_and(|heading| self.headings.contains(&heading)).then_some(flag)
    }

    /// What any other flag comes to.
    pub fn meaning(&self, name: &str, value: &str) -> Meaning {
        let fits = |known: &str| known.strip_suffix('*').map_or(known == name, |prefix| name.starts_with(prefix));
        let row = self.rows.iter().chain(COMMON).find(|row| row.names.split_whitespace().any(fits));
        row.map_or(Meaning::NoEffect(Class::Unsupported, NO_EQUIVALENT), |row| row.meaning(value))
    }
}
