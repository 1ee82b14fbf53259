//! The codes of findings. `docs/findings.md` gives the meaning and the fix of each.
//!
//! Programs and alert rules match on the texts, so a released code keeps its text and its meaning.

use std::fmt;
use std::hash::{Hash, Hasher};
use std::ops::Deref;

use serde::{Deserialize, Deserializer, Serialize, Serializer};

const MAX_LENGTH: usize = 48;

macro_rules! codes {
    (rules { $($rule:ident $rule_text:literal,)* } others { $($other:ident $other_text:literal,)* }) => {
        /// A kind of fault. The rules for objects come first, in the order of a report: causes before what they may break.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
        pub enum Code {
            $($rule,)*
            $($other,)*
        }

        impl Code {
            /// Every code that this release can raise.
            pub const ALL: &[Code] = &[$(Code::$rule,)* $(Code::$other,)*];

            /// The value of `code` in a finding.
            #[must_use]
            pub fn as_str(self) -> &'static str {
                match self {
                    $(Code::$rule => $rule_text,)*
                    $(Code::$other => $other_text,)*
                }
            }

            /// Whether the rules for objects, in the crate `diagnosis`, own this code. A node may not publish it.
            #[must_use]
            pub fn is_of_rule(self) -> bool {
                matches!(self, $(Code::$rule)|*)
            }
        }
    };
}

codes! {
    rules {
        NodeUnreachable "node-unreachable",
        NodeNotReady "node-not-ready",
        NodePressure "node-pressure",
        NodeCordoned "node-cordoned",
        NodeNotMigrated "node-not-migrated",
        MigrationUnfinished "migration-unfinished",
        CollectorNeedsIdPrefix "collector-needs-id-prefix",
        WebhookUnavailable "webhook-unavailable",
        ApiServiceUnavailable "api-service-unavailable",
        DnsDenied "dns-denied",
        ConnectionDropped "connection-dropped",
        AddressUnused "address-unused",
        ApiKindUnknown "api-kind-unknown",
        ApiRequestRefused "api-request-refused",
        StorageClassMissing "storage-class-missing",
        ClaimMissing "claim-missing",
        ClaimPending "claim-pending",
        ClaimLost "claim-lost",
        VolumeMissing "volume-missing",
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
        ImageArchitecture "image-architecture",
        ServiceVariable "service-variable",
        SecretNewline "secret-newline",
        PodVolumeFull "pod-volume-full",
        OutOfMemory "out-of-memory",
        ProcessesKilled "processes-killed",
        CpuThrottled "cpu-throttled",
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
        ImageDigestsDiffer "image-digests-differ",
        SelectorMismatch "selector-mismatch",
        TargetPortMismatch "target-port-mismatch",
        NoEndpoints "no-endpoints",
        ExternalNameInvalid "external-name-invalid",
        LoadBalancerPending "load-balancer-pending",
        TrafficDenied "traffic-denied",
        RequestsFailing "requests-failing",
        ErrorsLogged "errors-logged",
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
    others {
        // Nodes
        AgentStopped "agent-stopped",
        LastRunFailed "last-run-failed",
        NodeStartFailed "node-start-failed",
        NodeNotRegistered "node-not-registered",
        NodeRegistrationRefused "node-registration-refused",
        NodeShuttingDown "node-shutting-down",
        NodeDisconnected "node-disconnected",
        PodsAwaitServer "pods-await-server",
        NoServerReady "no-server-ready",
        NodeName "node-name",
        NodeIp "node-ip",
        RestartBlocked "restart-blocked",
        ShutdownHooksUnavailable "shutdown-hooks-unavailable",
        LocalApiPortUnavailable "local-api-port-unavailable",
        MetricsPortUnavailable "metrics-port-unavailable",
        NodeStatus "node-status",
        CloudProvider "cloud-provider",
        // Fences
        WatchdogUnusable "watchdog-unusable",
        PodNotFenced "pod-not-fenced",
        // The identity of a node
        NodeCertificateMissing "node-certificate-missing",
        NodeCertificateExpired "node-certificate-expired",
        NodeCertificateRefused "node-certificate-refused",
        NodeRejoinFailed "node-rejoin-failed",
        NodeIdentityUnconfirmed "node-identity-unconfirmed",
        NodeCopied "node-copied",
        // Settings and process
        SettingUnsupported "setting-unsupported",
        SettingIgnored "setting-ignored",
        SettingDoubtful "setting-doubtful",
        SettingWithoutEffect "setting-without-effect",
        LogFile "log-file",
        PodLogsDir "pod-logs-dir",
        TaskFailed "task-failed",
        TaskBlocked "task-blocked",
        SetAside "set-aside",
        OverBudget "over-budget",
        NamespaceLimit "namespace-limit",
        MemoryLimit "memory-limit",
        // Disks and clocks
        DiskSpaceLow "disk-space-low",
        DiskFull "disk-full",
        DiskReadOnly "disk-read-only",
        DiskUnwritable "disk-unwritable",
        DiskSlow "disk-slow",
        FullVolumes "full-volumes",
        VolumePurgeFailing "volume-purge-failing",
        VolumeUndeleteUnfinished "volume-undelete-unfinished",
        ClockWrong "clock-wrong",
        ClockSkew "clock-skew",
        ClocksDiffer "clocks-differ",
        // Containers
        RuntimeUnavailable "runtime-unavailable",
        RuntimeIgnoresFiles "runtime-ignores-files",
        RuntimeIgnoresIdPrefix "runtime-ignores-id-prefix",
        RegistriesInvalid "registries-invalid",
        ImageImportFailed "image-import-failed",
        PushedImagesMissing "pushed-images-missing",
        StaticPod "static-pod",
        CgroupControllerMissing "cgroup-controller-missing",
        PodCeiling "pod-ceiling",
        SecretsSwappable "secrets-swappable",
        MemoryQos "memory-qos",
        DevicePlugins "device-plugins",
        PodResources "pod-resources",
        // Probes of the network
        PodNetworkBroken "pod-network-broken",
        ApiServiceUnreachable "api-service-unreachable",
        DnsUnreachable "dns-unreachable",
        OverlayUnreachable "overlay-unreachable",
        OverlayMtu "overlay-mtu",
        OverlayUdp "overlay-udp",
        OverlayUnencrypted "overlay-unencrypted",
        RelayOff "relay-off",
        WireguardKeyMissing "wireguard-key-missing",
        FirewallBlocks "firewall-blocks",
        FirewallBlocksIngress "firewall-blocks-ingress",
        FirewallBlocksIngressPort "firewall-blocks-ingress-port",
        NetworkUnchecked "network-unchecked",
        // Network
        PeerUnreachable "peer-unreachable",
        NetworkOverlap "network-overlap",
        SecondInstance "second-instance",
        NetworkManagerConflict "network-manager-conflict",
        FastPathUnavailable "fast-path-unavailable",
        NetworkRepairFailed "network-repair-failed",
        NetworkCacheDamaged "network-cache-damaged",
        FirewallUpdateFailed "firewall-update-failed",
        FirewalldUpdateFailed "firewalld-update-failed",
        OverlayUpdateFailed "overlay-update-failed",
        WireguardKeyRefused "wireguard-key-refused",
        WireguardRotationFailed "wireguard-rotation-failed",
        PerimeterRejected "perimeter-rejected",
        ServiceRulesRejected "service-rules-rejected",
        ServicesWithheld "services-withheld",
        HostPortsWithheld "host-ports-withheld",
        NetworkPolicyRejected "network-policy-rejected",
        NetworkPolicyBudget "network-policy-budget",
        NetworkPolicyCacheDamaged "network-policy-cache-damaged",
        DnsStandbyFailed "dns-standby-failed",
        ResolvConfMissing "resolv-conf-missing",
        // CNI plug-ins
        CniConfigUnusable "cni-config-unusable",
        CniIgnored "cni-ignored",
        CniNotReady "cni-not-ready",
        CniTeardownFailed "cni-teardown-failed",
        CniGcFailed "cni-gc-failed",
        CniBridgeUnfiltered "cni-bridge-unfiltered",
        CniSocketFailed "cni-socket-failed",
        // Servers
        Start "start",
        NoLeader "no-leader",
        NoMajority "no-majority",
        TwoServers "two-servers",
        ServerUnreachable "server-unreachable",
        ServersDisconnected "servers-disconnected",
        ServerNotReady "server-not-ready",
        ServerNotStarted "server-not-started",
        ServerNotJoined "server-not-joined",
        ServerBehind "server-behind",
        ServerDiskSlow "server-disk-slow",
        ServerLinkSlow "server-link-slow",
        NodeLinkSlow "node-link-slow",
        ServerCatchingUp "server-catching-up",
        ServerAddress "server-address",
        ServerWithoutAddress "server-without-address",
        ServerRemoved "server-removed",
        ServerRefused "server-refused",
        ServerReinstalled "server-reinstalled",
        ServerOtherCa "server-other-ca",
        ServerIdentityUnconfirmed "server-identity-unconfirmed",
        ApiAddressDown "api-address-down",
        ApiAddressConflict "api-address-conflict",
        ApiAddressPinned "api-address-pinned",
        ApiAddressPorts "api-address-ports",
        // Store and recovery
        StoreUnreadable "store-unreadable",
        ObjectUndecodable "object-undecodable",
        ObjectsUnreadable "objects-unreadable",
        DamagedStore "damaged-store",
        StateDiffers "state-differs",
        WritesAbandoned "writes-abandoned",
        ResetDisputed "reset-disputed",
        ClusterReset "cluster-reset",
        Restore "restore",
        Drill "drill",
        FormerServers "former-servers",
        SecondCluster "second-cluster",
        // Keys and audit
        ServerCertificateExpiring "server-certificate-expiring",
        ServerCertificateExpired "server-certificate-expired",
        CaNotYetValid "ca-not-yet-valid",
        ClusterKeys "cluster-keys",
        KeysNotRotated "keys-not-rotated",
        MissedRotation "missed-rotation",
        SecretsEncryption "secrets-encryption",
        Kms "kms",
        Audit "audit",
        // Backups of volumes
        VolumeBackupFailed "volume-backup-failed",
        VolumeBackupIncomplete "volume-backup-incomplete",
        VolumeBackupInconsistent "volume-backup-inconsistent",
        VolumeBackupOverdue "volume-backup-overdue",
        VolumeBackupAnnotation "volume-backup-annotation",
        VolumeBackupLimit "volume-backup-limit",
        VolumeBackupSettings "volume-backup-settings",
        VolumeBackupUnset "volume-backup-unset",
        VolumeBackupUnclaimed "volume-backup-unclaimed",
        VolumeNotBackedUp "volume-not-backed-up",
        VolumeRepositoryFailing "volume-repository-failing",
        VolumeRepositoryMissing "volume-repository-missing",
        VolumeFillFailed "volume-fill-failed",
        VolumeNodeLost "volume-node-lost",
        VolumeCopyKept "volume-copy-kept",
        VolumeRestorePartial "volume-restore-partial",
        VolumeRecovery "volume-recovery",
        VolumeRecoveryFailed "volume-recovery-failed",
        // Replicated volumes
        VolumeUndecided "volume-undecided",
        VolumeInterrupted "volume-interrupted",
        VolumeOneCopy "volume-one-copy",
        VolumeNotReplicated "volume-not-replicated",
        // Snapshots
        NoBackupDestination "no-backup-destination",
        BackupCheckFailed "backup-check-failed",
        Snapshots "snapshots",
        SnapshotRetention "snapshot-retention",
        OffsiteDisabled "offsite-disabled",
        OffsiteStale "offsite-stale",
        OffsiteUploadFailed "offsite-upload-failed",
        OffsiteIncomplete "offsite-incomplete",
        OffsiteSameDisk "offsite-same-disk",
        OffsiteRetentionFailed "offsite-retention-failed",
        OffsiteSurplus "offsite-surplus",
        OffsiteWithoutKey "offsite-without-key",
        OffsiteSecretIgnored "offsite-secret-ignored",
        // Upgrades and alerts
        VersionSkew "version-skew",
        UpgradeFailed "upgrade-failed",
        UpgradeStuck "upgrade-stuck",
        UpgradeRecoveryFailed "upgrade-recovery-failed",
        AlertsUndelivered "alerts-undelivered",
        AlertTest "alert-test",
        HeartbeatUndelivered "heartbeat-undelivered",
        HeartbeatWithheld "heartbeat-withheld",
        // Manifests and charts
        ManifestFailed "manifest-failed",
        ManifestNotOnLeader "manifest-not-on-leader",
        ChartFailed "chart-failed",
        ChartUnmanaged "chart-unmanaged",
        ChartConfigUnused "chart-config-unused",
        // Ingress proxy
        IngressProxyFailed "ingress-proxy-failed",
        IngressFeedFailed "ingress-feed-failed",
        IngressPortUnavailable "ingress-port-unavailable",
        IngressAccessLogFailed "ingress-access-log-failed",
        IngressChartLog "ingress-chart-log",
        IngressNamespaceLimit "ingress-namespace-limit",
        IngressSecretUnheld "ingress-secret-unheld",
        InvalidValues "invalid-values",
        UnsupportedValues "unsupported-values",
        NoAddress "no-address",
        // Routes
        RouteClosed "route-closed",
        RouteNotServed "route-not-served",
        NotServed "not-served",
        BackendNotFound "backend-not-found",
        BackendNotVerifiable "backend-not-verifiable",
        HostConflict "host-conflict",
        PathConflict "path-conflict",
        LiteralPath "literal-path",
        InvalidAnnotation "invalid-annotation",
        LimitExceeded "limit-exceeded",
        StatusContested "status-contested",
        TlsOptionConflict "tls-option-conflict",
        // Certificates of routes
        CertificateMissing "certificate-missing",
        CertificatePending "certificate-pending",
        CertificateFailed "certificate-failed",
        CertificateExpired "certificate-expired",
        CertificateMismatch "certificate-mismatch",
        InvalidCertificate "invalid-certificate",
        SelfSignedCertificate "self-signed-certificate",
        // Gateway API
        NoMatchingParent "no-matching-parent",
        NoMatchingListenerHostname "no-matching-listener-hostname",
        NotAllowedByListeners "not-allowed-by-listeners",
        RefNotPermitted "ref-not-permitted",
        InvalidCertificateRef "invalid-certificate-ref",
        InvalidClientCertificateRef "invalid-client-certificate-ref",
        InvalidCaCertificateRef "invalid-ca-certificate-ref",
        NoValidCaCertificate "no-valid-ca-certificate",
        InvalidKind "invalid-kind",
        InvalidRouteKinds "invalid-route-kinds",
        InvalidParameters "invalid-parameters",
        Invalid "invalid",
        UnsupportedValue "unsupported-value",
        UnsupportedProtocol "unsupported-protocol",
        UnsupportedAddress "unsupported-address",
        AddressNotAssigned "address-not-assigned",
        AddressNotUsable "address-not-usable",
        PortUnavailable "port-unavailable",
        ProtocolConflict "protocol-conflict",
        HostnameConflict "hostname-conflict",
        TargetNotFound "target-not-found",
        Conflicted "conflicted",
        // `coracle status URL`
        UrlUnresolved "url-unresolved",
        UrlRefused "url-refused",
        UrlFiltered "url-filtered",
        UrlUnreachable "url-unreachable",
        UrlCertificateUntrusted "url-certificate-untrusted",
        UrlNoResponse "url-no-response",
        UrlNotFound "url-not-found",
        UrlServerError "url-server-error",
        // Lists of findings
        MoreFindings "more-findings",
        MoreAlerts "more-alerts",
        Unclassified "unclassified",
    }
}

/// The code of a finding from any release. This process can make one only from a [`Code`], or by decoding it.
/// Two are equal if their texts are.
#[derive(Clone, Debug)]
pub struct AnyCode(Origin);

#[derive(Clone, Debug)]
enum Origin {
    Raised(Code),
    /// Another release may have codes that this one lacks.
    Decoded(Box<str>),
}

impl Code {
    /// The code with this text.
    #[must_use]
    pub fn named(text: &str) -> Option<Self> {
        Self::ALL.iter().copied().find(|code| code.as_str() == text)
    }
}

impl AnyCode {
    /// `None` for a code that this release lacks.
    #[must_use]
    pub fn known(&self) -> Option<Code> {
        match &self.0 {
            Origin::Raised(code) => Some(*code),
            Origin::Decoded(text) => Code::named(text),
        }
    }

    /// `None` for a decoded code, whose author may be a compromised node.
    #[must_use]
    pub fn raised_here(&self) -> Option<Code> {
        match self.0 {
            Origin::Raised(code) => Some(code),
            Origin::Decoded(_) => None,
        }
    }

    /// Whether it is fit for a label of a metric and the name of an alert.
    pub(crate) fn is_well_formed(&self) -> bool {
        let is_valid = |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit() || byte == b'-';
        (1..=MAX_LENGTH).contains(&self.len()) && self.bytes().all(is_valid)
    }
}

impl From<Code> for AnyCode {
    fn from(code: Code) -> Self {
        Self(Origin::Raised(code))
    }
}

impl Default for AnyCode {
    fn default() -> Self {
        Code::Unclassified.into()
    }
}

impl Deref for AnyCode {
    type Target = str;

    fn deref(&self) -> &str {
        match &self.0 {
            Origin::Raised(code) => code.as_str(),
            Origin::Decoded(text) => text,
        }
    }
}

impl PartialEq for AnyCode {
    fn eq(&self, other: &Self) -> bool {
        **self == **other
    }
}

impl Eq for AnyCode {}

impl PartialEq<Code> for AnyCode {
    fn eq(&self, other: &Code) -> bool {
        &**self == other.as_str()
    }
}

impl Hash for AnyCode {
    fn hash<H: Hasher>(&self, state: &mut H) {
        (**self).hash(state);
    }
}

impl fmt::Display for Code {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.pad(self.as_str())
    }
}

impl fmt::Display for AnyCode {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.pad(self)
    }
}

impl Serialize for AnyCode {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(self)
    }
}

impl<'de> Deserialize<'de> for AnyCode {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        Ok(Self(Origin::Decoded(String::deserialize(deserializer)?.into_boxed_str())))
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn each_code_has_a_well_formed_text_of_its_own() {
        for &code in Code::ALL {
            assert!(AnyCode::from(code).is_well_formed(), "{code}");
            assert_eq!(Code::named(code.as_str()), Some(code));
        }
    }

    #[test]
    fn a_code_is_its_text_in_json_and_is_second_hand_once_decoded() {
        let raised = AnyCode::from(Code::DiskFull);
        assert_eq!(json!(raised), json!("disk-full"));
        assert_eq!(raised.raised_here(), Some(Code::DiskFull));
        let decoded: AnyCode = serde_json::from_value(json!("disk-full")).unwrap();
        assert_eq!(decoded, raised);
        assert_eq!(decoded.known(), Some(Code::DiskFull));
        assert_eq!(decoded.raised_here(), None);
    }
}
