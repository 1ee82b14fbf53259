//! Every route of Coracle's own, and who may call it. The listener, the API server and `nodes/proxy` look a request up here before
//! any handler sees it. Without a row the response is 404, from which a newer client concludes that the route does not exist yet.

use crate::{deleted_pods, evidence, history};

/// What the paths of the command line, of joining machines and of other servers begin with.
pub const ADMIN_PREFIX: &str = "/coracle/v1/";
pub const JOIN_PREFIX: &str = "/coracle/v1/join/";
pub const PEER_PREFIX: &str = "/coracle/v1/peer/";

/// Where a request arrives.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Entrance {
    /// The API, after authentication and authorization.
    Api,
    /// The API's port, before authentication: only the client certificate is known.
    Listener,
    /// A TLS connection with the route's path as its ALPN.
    Protocol,
    /// A kubelet, through `nodes/proxy`. Servers themselves use the node's link.
    NodeProxy,
    /// A node, only over its link.
    Link,
}

/// Who may call a route.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Callers {
    Anyone,
    /// Holders of a join token, and nodes. The join handler verifies and grades the token, under its rate limit.
    Token,
    /// Machines that have joined before. The join handler verifies their secret, which is in the body.
    Secret,
    Nodes,
    Servers,
    /// Administrators, and users with a rule whose URL begins with `/coracle/`.
    Readers,
    /// Administrators, and users with a rule that names the path or its last directory. For maintenance that reveals no secret and
    /// grants no right.
    Operators,
    /// Administrators, and the provisioner of `local-path` volumes.
    Provisioner,
    /// Users who may do everything with every resource, such as `cluster-admin`.
    Administrators,
    /// Members of `system:masters`, since the result outlasts any role binding.
    Masters,
    /// No user: servers verify a release before they send it.
    Upgrade,
}

/// A row of [`ROUTES`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Route {
    pub entrance: Entrance,
    /// `*` for all.
    pub method: &'static str,
    /// `*` matches one segment.
    pub path: &'static str,
    pub callers: Callers,
}

macro_rules! routes {
    ($($(#[$doc:meta])* $name:ident: $entrance:ident $method:literal $path:expr, $callers:ident;)*) => {
        $(
            $(#[$doc])*
            pub const $name: Route =
                Route { entrance: Entrance::$entrance, method: $method, path: $path, callers: Callers::$callers };
        )*

        /// The table. A handler may be stricter than its row.
        pub const ROUTES: &[Route] = &[$($name),*];
    };
}

routes! {
    PING: Listener "*" "/ping", Anyone;
    /// A machine with a short token learns the hash of the CA.
    JOIN_EXCHANGE: Listener "POST" "/coracle/v1/join/exchange", Anyone;
    /// Returns the cross-signed certificates, which are public.
    JOIN_SUCCESSION: Listener "POST" "/coracle/v1/join/succession", Anyone;
    JOIN_SETTINGS: Listener "GET" "/coracle/v1/join/settings", Token;
    JOIN_AGENT: Listener "POST" "/coracle/v1/join/agent", Token;
    JOIN_SERVER: Listener "POST" "/coracle/v1/join/server", Token;
    /// Gives the agent token to a holder of the server token.
    JOIN_AGENT_TOKEN: Listener "POST" "/coracle/v1/join/agent-token", Token;
    JOIN_REJOIN_AGENT: Listener "POST" "/coracle/v1/join/rejoin-agent", Secret;
    /// Gives the keys to a server that has missed a rotation.
    JOIN_REJOIN_SERVER: Listener "POST" "/coracle/v1/join/rejoin-server", Secret;
    JOIN_HOLDER: Listener "POST" "/coracle/v1/join/holder", Nodes;
    PEER_ALERTS: Listener "GET" "/coracle/v1/peer/alerts", Servers;
    PEER_ANNOUNCE: Listener "POST" "/coracle/v1/peer/announce", Servers;
    PEER_API_ADDRESS: Listener "GET" "/coracle/v1/peer/api-address/*", Servers;
    PEER_RENEW_API_ADDRESS: Listener "PUT" "/coracle/v1/peer/api-address/*", Servers;
    PEER_EVIDENCE: Listener "GET" "/coracle/v1/peer/evidence", Servers;
    PEER_IMAGES: Listener "*" "/coracle/v1/peer/images/*/*/*", Servers;
    PEER_LINEAGE: Listener "GET" "/coracle/v1/peer/lineage", Servers;
    PEER_OFFSITE: Listener "GET" "/coracle/v1/peer/offsite", Servers;
    PEER_RESEED: Listener "GET" "/coracle/v1/peer/reseed", Servers;
    PEER_SEALING_KEYS: Listener "GET" "/coracle/v1/peer/sealing-keys", Servers;
    PEER_STATE: Listener "GET" "/coracle/v1/peer/state", Servers;
    PEER_UPGRADE: Listener "POST" "/coracle/v1/peer/upgrade", Servers;
    PEER_UPGRADE_COPY: Listener "POST" "/coracle/v1/peer/upgrade/copy", Servers;
    CALLBACK_PROTOCOL: Protocol "*" "coracle-callback/1", Servers;
    PEER_PROTOCOL: Protocol "*" "coracle-peer/1", Servers;
    LINK_PROTOCOL: Protocol "*" "coracle-link/1", Nodes;
    RELAY_PROTOCOL: Protocol "*" "coracle-relay/1", Nodes;
    METERED_LINK_PROTOCOL: Protocol "*" "coracle-metered-link/1", Nodes;
    INGRESS_FEED: Api "GET" "/coracle/ingress/feed", Nodes;
    KUBELET_CERTIFICATE: Api "POST" "/coracle/kubelet/certificate", Nodes;
    /// Tells a node which namespaces still exist. It may not read their objects.
    KUBELET_NAMESPACES: Api "POST" "/coracle/kubelet/namespaces", Nodes;
    /// Takes a list of `NAME@DIGEST`, and maps those that the cluster lacks to whether it has a record of their removal.
    KUBELET_REMOVED_IMAGES: Api "POST" "/coracle/kubelet/removed-images", Nodes;
    /// Takes a list of names and IDs of images, and returns those that no workload has.
    KUBELET_UNNAMED_IMAGES: Api "POST" "/coracle/kubelet/unnamed-images", Nodes;
    /// Returns an imported image of the backup, or one of its layers, to a node that may have it.
    KUBELET_SAVED_IMAGE: Api "POST" "/coracle/kubelet/saved-image", Nodes;
    CERTIFICATES: Api "GET" "/coracle/v1/certificates", Readers;
    ROTATION: Api "GET" "/coracle/v1/certificates/rotation", Readers;
    HOLDER: Api "GET" "/coracle/v1/holder", Readers;
    MAJORITY: Api "GET" "/coracle/v1/majority", Readers;
    MEMBERS: Api "GET" "/coracle/v1/members", Readers;
    OUTAGES: Api "GET" "/coracle/v1/outages", Readers;
    OUTAGES_OF_NODE: Api "GET" "/coracle/v1/outages/*", Readers;
    SECRETS_ENCRYPT: Api "GET" "/coracle/v1/secrets-encrypt", Readers;
    SNAPSHOTS: Api "GET" "/coracle/v1/snapshots", Readers;
    STATUS: Api "GET" "/coracle/v1/status", Readers;
    TIME: Api "GET" "/coracle/v1/time", Readers;
    UPGRADE: Api "GET" "/coracle/v1/upgrade", Readers;
    UPGRADE_MACHINES: Api "GET" "/coracle/v1/upgrade/machines", Readers;
    URL: Api "GET" "/coracle/v1/url", Readers;
    KUBECONFIGS: Api "GET" "/coracle/v1/kubeconfigs", Administrators;
    SECRET_HASH: Api "GET" "/coracle/v1/nodes/*/secret-hash", Administrators;
    REMOVE_MEMBER: Api "DELETE" "/coracle/v1/members/*", Administrators;
    ALERTS_TEST: Api "POST" "/coracle/v1/alerts/test", Administrators;
    ALERTS_HEARTBEAT: Api "POST" "/coracle/v1/alerts/heartbeat", Administrators;
    CERTIFICATES_ROTATE: Api "POST" "/coracle/v1/certificates/rotate", Operators;
    BEGIN_ROTATION: Api "POST" "/coracle/v1/certificates/rotation", Administrators;
    KEEP_MAJORITY: Api "POST" "/coracle/v1/keep/majority", Administrators;
    KEEP_RESET: Api "POST" "/coracle/v1/keep/reset", Administrators;
    KUBECONFIGS_REVOKE: Api "POST" "/coracle/v1/kubeconfigs/revoke", Administrators;
    NEXT_START: Api "POST" "/coracle/v1/next-start", Administrators;
    REVOKE_NODE: Api "POST" "/coracle/v1/nodes/*/revoke", Administrators;
    SECRETS_ENCRYPT_ENABLE: Api "POST" "/coracle/v1/secrets-encrypt/enable", Administrators;
    SECRETS_ENCRYPT_ROTATE_KEYS: Api "POST" "/coracle/v1/secrets-encrypt/rotate-keys", Operators;
    SNAPSHOTS_DELETE: Api "POST" "/coracle/v1/snapshots/delete", Operators;
    SNAPSHOTS_PRUNE: Api "POST" "/coracle/v1/snapshots/prune", Operators;
    SNAPSHOTS_RESTORE: Api "POST" "/coracle/v1/snapshots/restore", Administrators;
    SNAPSHOTS_S3: Api "POST" "/coracle/v1/snapshots/s3", Operators;
    SNAPSHOTS_SAVE: Api "POST" "/coracle/v1/snapshots/save", Operators;
    STATE_HASH: Api "POST" "/coracle/v1/state-hash", Administrators;
    TOKENS_ROTATE: Api "POST" "/coracle/v1/tokens/rotate", Operators;
    UPGRADE_BEGIN: Api "POST" "/coracle/v1/upgrade/begin", Administrators;
    UPGRADE_CHECK: Api "POST" "/coracle/v1/upgrade/check", Administrators;
    UPGRADE_COPY: Api "POST" "/coracle/v1/upgrade/copy", Administrators;
    UPGRADE_FINALIZE: Api "POST" "/coracle/v1/upgrade/finalize", Administrators;
    UPGRADE_ROLLBACK: Api "POST" "/coracle/v1/upgrade/rollback", Administrators;
    ISSUE_KUBECONFIG: Api "POST" "/coracle/v1/kubeconfigs", Masters;
    NODE_EVIDENCE: NodeProxy "*" evidence::PATH, Administrators;
    NODE_HISTORY: NodeProxy "*" history::PATH, Administrators;
    NODE_KEYS: NodeProxy "*" "/coracle/keys/*", Administrators;
    /// Returns the addresses that the node announces. `PUT` with a list has it announce these and no others.
    NODE_LOAD_BALANCER: NodeProxy "*" "/coracle/load-balancer", Administrators;
    NODE_NETWORK: NodeProxy "*" "/coracle/network", Administrators;
    NODE_PATHS: NodeProxy "*" "/coracle/paths", Administrators;
    NODE_PEERS: NodeProxy "*" "/coracle/peers/*", Administrators;
    NODE_USAGE: NodeProxy "*" "/coracle/usage", Administrators;
    POD_USAGE: NodeProxy "*" "/coracle/usage/*/*", Administrators;
    NODE_LOCAL_PATH: NodeProxy "*" "/coracle/local-path/*", Provisioner;
    NODE_REPLICAS: NodeProxy "*" "/coracle/replicas/*", Provisioner;
    NODE_UPGRADE: NodeProxy "*" "/coracle/upgrade", Upgrade;
    /// Only a server may name the uid of the namespace whose logs are read.
    NODE_DELETED_PODS: Link "GET" deleted_pods::PATH, Servers;
    NODE_DELETED_POD_LOG: Link "GET" "/coracle/deleted-pods/*", Servers;
    NODE_PURGED_PODS: Link "POST" "/coracle/purged-pods", Servers;
    /// Invites the node to connect to the hub of this server.
    NODE_RELAY: Link "POST" "/coracle/relay", Servers;
    /// The node deletes its copies of the removed images of `?namespace=&purge=`, and returns those that it has kept.
    NODE_REMOVED_IMAGES: Link "POST" "/coracle/removed-images", Servers;
    /// The names of the node's images, for a backup.
    NODE_IMAGES: Link "GET" "/coracle/images", Servers;
    /// Describes the image of `?name=` for a backup. With `&pull=true`, the node pulls it if necessary.
    NODE_SAVED_IMAGE: Link "POST" "/coracle/images", Servers;
    /// A layer of an image that the node has described, by its digest.
    NODE_SAVED_LAYER: Link "GET" "/coracle/images/*", Servers;
}

/// The row of a request.
pub fn find(entrance: Entrance, method: &str, path: &str) -> Option<Route> {
    ROUTES.iter().copied().find(|route| route.entrance == entrance && route.matches(method, path))
}

impl Route {
    /// One of upstream's health checks, which need no row.
    pub const fn health(path: &'static str) -> Route {
        Route { entrance: Entrance::Api, method: "GET", path, callers: Callers::Anyone }
    }

    /// The path up to its first `*`.
    pub fn prefix(self) -> &'static str {
        self.path.split_once('*').map_or(self.path, |(prefix, _)| prefix)
    }

    /// The segments of a matching path that stand for `*`.
    pub fn parameters(self, path: &str) -> Vec<&str> {
        self.path.split('/').zip(path.split('/')).filter(|(wanted, _)| *wanted == "*").map(|(_, found)| found).collect()
    }

    fn matches(self, method: &str, path: &str) -> bool {
        let mut segments = path.trim_end_matches('/').split('/');
        (self.method == "*" || self.method == method)
            && self.path.split('/').all(|wanted| segments.next().is_some_and(|found| wanted == "*" || wanted == found))
            && segments.next().is_none()
    }
}

impl Callers {
    /// The reason that others are given.
    pub fn refusal(self) -> &'static str {
        use Callers::*;
        match self {
            Anyone | Token | Secret => "only machines that join may call it",
            Nodes => "only nodes may read or write it",
            Servers => "only servers may call it",
            Readers => "it requires cluster-admin, or a rule whose URL begins with /coracle/",
            Operators => "it requires cluster-admin, or a rule that names this URL",
            Provisioner | Administrators => "it requires cluster-admin",
            Masters => "only members of system:masters may call it",
            Upgrade => "only `coracle upgrade` may upgrade a node",
        }
    }
}
