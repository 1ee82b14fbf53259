//! The stable codes of the rules. `docs/findings.md` has a row for each.

macro_rules! codes {
    ($($name:ident $text:literal,)*) => {
        /// A kind of fault. The order is that of a report: causes before what they may break.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
        pub enum Code {
            $($name,)*
        }

        impl Code {
            pub const ALL: &[Code] = &[$(Code::$name,)*];

            /// The value of `code` in a finding.
            #[must_use]
            pub fn as_str(self) -> &'static str {
                match self {
                    $(Code::$name => $text,)*
                }
            }
        }
    };
}

codes! {
    NodeUnreachable "node-unreachable",
    NodeNotReady "node-not-ready",
    NodePressure "node-pressure",
    NodeCordoned "node-cordoned",
    NodeNotMigrated "node-not-migrated",
    MigrationUnfinished "migration-unfinished",
    WebhookUnavailable "webhook-unavailable",
    ApiServiceUnavailable "api-service-unavailable",
    DnsDenied "dns-denied",
    StorageClassMissing "storage-class-missing",
    ClaimMissing "claim-missing",
    ClaimPending "claim-pending",
    ClaimLost "claim-lost",
    ClaimResizeFailing "claim-resize-failing",
    VolumeFailed "volume-failed",
    QuotaExceeded "quota-exceeded",
    ServiceAccountMissing "service-account-missing",
    PodsRefused "pods-refused",
    Unschedulable "unschedulable",
    SecretMissing "secret-missing",
    ConfigMapMissing "configmap-missing",
    KeyMissing "key-missing",
    ImageUnavailable "image-unavailable",
    MountFailing "mount-failing",
    ContainerConfigInvalid "container-config-invalid",
    ContainerCannotStart "container-cannot-start",
    OutOfMemory "out-of-memory",
    LivenessProbeFailing "liveness-probe-failing",
    CrashLoop "crash-loop",
    InitContainerStuck "init-container-stuck",
    PodNotStarting "pod-not-starting",
    ReadinessProbeFailing "readiness-probe-failing",
    PodNotReady "pod-not-ready",
    PodEvicted "pod-evicted",
    PodFailed "pod-failed",
    JobFailed "job-failed",
    JobUnfinished "job-unfinished",
    CronJobFailing "cronjob-failing",
    CronJobNotRunning "cronjob-not-running",
    RolloutStalled "rollout-stalled",
    RolloutPaused "rollout-paused",
    SelectorMismatch "selector-mismatch",
    TargetPortMismatch "target-port-mismatch",
    NoEndpoints "no-endpoints",
    ExternalNameInvalid "external-name-invalid",
    LoadBalancerPending "load-balancer-pending",
    TrafficDenied "traffic-denied",
    IngressClassMissing "ingress-class-missing",
    GatewayClassMissing "gateway-class-missing",
    GatewayMissing "gateway-missing",
    ServiceMissing "service-missing",
    ServicePortMissing "service-port-missing",
    RouteRejected "route-rejected",
    RouteWithoutAddress "route-without-address",
    NoRoute "no-route",
    AutoscalerTargetMissing "autoscaler-target-missing",
    AutoscalerConflict "autoscaler-conflict",
    AutoscalerMetricMissing "autoscaler-metric-missing",
    AutoscalerAtMaximum "autoscaler-at-maximum",
    DisruptionBudgetBlocks "disruption-budget-blocks",
    SelectsNoPod "selects-no-pod",
    ResourceNotReady "resource-not-ready",
    DeletionStuck "deletion-stuck",
}
