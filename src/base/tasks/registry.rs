//! Every supervised task. The names are the label values of the metric; `tests/stories/cluster/tasks.rs` makes each panic.

use crate::budget::Budget;

macro_rules! registry {
    ($(#[$doc:meta])* $kind:ident { $($(#[$note:meta])* $task:ident = $name:literal,)* }) => {
        $(#[$doc])*
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub enum $kind {
            $($(#[$note])* $task,)*
        }

        impl $kind {
            /// All of them.
            pub const ALL: &[Self] = &[$(Self::$task,)*];

            /// Its name in logs, findings and metrics.
            #[must_use]
            pub fn name(self) -> &'static str {
                match self {
                    $(Self::$task => $name,)*
                }
            }
        }
    };
}

registry! {
    /// A task whose failure the process survives. All that interprets objects of the API belongs here, because the same object
    /// would end the next process, too.
    Task {
        // Every process.
        Findings = "findings",
        Clock = "clock",
        Watchdog = "watchdog",
        /// Runs only after the process has died while it worked on an object.
        Quarantine = "quarantine",
        /// Anything on the pool of blocking threads. Its caller decides about a retry.
        BlockingWork = "blocking-work",
        DiskReserve = "disk-reserve",
        MetricsPort = "metrics-port",
        EventRecorder = "event-recorder",
        // Servers.
        StoreUpkeep = "store-upkeep",
        FlowControl = "flow-control",
        AuditLog = "audit-log",
        AuditWebhook = "audit-webhook",
        AccessConfiguration = "access-configuration",
        TokenUses = "token-uses",
        Kms = "kms",
        Certificates = "certificates",
        ClusterKeys = "cluster-keys",
        KeyRotation = "key-rotation",
        ServerAddress = "server-address",
        ApiAddress = "api-address",
        Peering = "peering",
        PeerTime = "peer-time",
        StateHash = "state-hash",
        Recovery = "recovery",
        Snapshots = "snapshots",
        Upgrade = "upgrade",
        Alerts = "alerts",
        PushedImages = "pushed-images",
        NodeLabels = "node-labels",
        /// Not restarted: the server continues without its node.
        OwnNode = "own-node",
        // The leader.
        Informer = "informer",
        InformerHandler = "informer-handler",
        Controller = "controller",
        Reconcile = "reconcile",
        // Nodes.
        NodeCertificate = "node-certificate",
        ServerPool = "server-pool",
        ServerList = "server-list",
        Tunnels = "tunnels",
        NodeLink = "node-link",
        NodeStatus = "node-status",
        NodeAddress = "node-address",
        Autonomy = "autonomy",
        NodeSettings = "node-settings",
        NodeShutdown = "node-shutdown",
        Swap = "swap",
        Usage = "usage",
        Eviction = "eviction",
        ImageImport = "image-import",
        RuntimeUpkeep = "runtime-upkeep",
        VolumePlugins = "volume-plugins",
        FullVolumes = "full-volumes",
        Devices = "devices",
        // Pods.
        PodManager = "pod-manager",
        PodWatch = "pod-watch",
        PodAdmission = "pod-admission",
        PodWorker = "pod-worker",
        PodOperation = "pod-operation",
        Probe = "probe",
        ObjectWatch = "object-watch",
        PodCertificate = "pod-certificate",
        // The network.
        NetworkWatch = "network-watch",
        NetworkRecall = "network-recall",
        KernelNotifications = "kernel-notifications",
        HostNetwork = "host-network",
        Overlay = "overlay",
        Cni = "cni",
        ServiceProxy = "service-proxy",
        LostServers = "lost-servers",
        HealthCheckPorts = "health-check-ports",
        NetworkPolicy = "network-policy",
        PolicyWatch = "policy-watch",
        DnsIndex = "dns-index",
        DnsListener = "dns-listener",
        Announcer = "announcer",
        // Ingress.
        IngressWatch = "ingress-watch",
        IngressFeed = "ingress-feed",
        IngressRelay = "ingress-relay",
        IngressProxy = "ingress-proxy",
    }
}

registry! {
    /// A task that holds state which only a new process can rebuild. It must not interpret API objects, because an object that
    /// makes it fail would end the next process too.
    Critical {
        /// Proposals and reads in flight, and the view of who leads.
        Consensus = "consensus",
        /// The end of the log on disk.
        WriteAheadLog = "write-ahead-log",
        /// The port and its connections.
        ApiListener = "api-listener",
        /// A start that is half done.
        ServerStart = "server-start",
        /// Changes after which a server must stop serving: its removal, and other settings of the cluster.
        Membership = "membership",
        /// The term, whose controllers would go on after the leadership.
        Leadership = "leadership",
        /// Requests to stop or restart an agent.
        Signals = "signals",
        /// Exits of containers, which a shim reports once.
        ShimEvents = "shim-events",
        /// The sockets that the DNS standby holds.
        DnsHandover = "dns-handover",
    }
}

impl Task {
    /// What one poll may use outside its units. To exceed it is a failure.
    pub(crate) fn poll_budget(self) -> Budget {
        if matches!(self, Self::PodWorker | Self::Probe) { Budget::OBJECT } else { Budget::POLL.with_cluster() }
    }

    /// Whether the node is NotReady while this task is down.
    #[must_use]
    pub fn blocks_node(self) -> bool {
        matches!(self, Self::PodManager | Self::PodWatch)
    }
}
