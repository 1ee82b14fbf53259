//! What the routes of one namespace can have.

use crate::incremental::ledger::Limit;

pub(crate) const RULES_MAX: usize = 10_000;
pub(crate) const PATTERNS_MAX: usize = 200;
pub(crate) const REFERENCES_MAX: usize = 4_000;

pub(crate) static RULES: Limit = Limit::Count(RULES_MAX, "rules, counted for each port and host name");
pub(crate) static PATTERNS: Limit = Limit::Count(PATTERNS_MAX, "regular expressions");
/// Each path holds a copy.
pub(crate) static SETTINGS: Limit =
    Limit::Bytes(16 << 20, "matches, annotations, Middlewares and users, counted for each path");
/// Each is a site, which copies the rules of wildcards.
pub(crate) static TLS_HOSTS: Limit = Limit::Count(4_000, "TLS hosts that no rule names");
/// Measured, so it also covers what no other limit counts.
pub(crate) static MEMORY: Limit = Limit::Bytes(48 << 20, "compiled routes");
pub(crate) static CLOSED_RULES: Limit = Limit::Count(2 * RULES_MAX, "closed rules");
pub(crate) static CLOSED_MEMORY: Limit = Limit::Bytes(16 << 20, "closed routes");

/// Each is sent to every node.
pub(crate) static REFERENCES: Limit = Limit::Count(REFERENCES_MAX, "Secrets and Services that its Ingresses name");
/// Each needs a watch.
pub(crate) static WATCHES: Limit = Limit::Count(2_000, "Secrets and ConfigMaps that its routes name");
/// Each is a Secret in `kube-system`.
pub(crate) static RESOLVED: Limit = Limit::Count(500, "names for certificate resolvers");
pub(crate) static PORTS: Limit = Limit::Count(64, "ports on which its Gateways listen");
pub(crate) static NAMES: Limit = Limit::Count(200_000, "mentions of hosts and objects in its routes");
pub(crate) static CLAIMS: Limit = Limit::Bytes(24 << 20, "host names, counted for each route");
