//! What the routes of one namespace can have.

use crate::incremental::ledger::Limit;

pub(crate) const RULES_MAX: usize = 10_000;
pub(crate) const PATTERNS_MAX: usize = 200;
pub(crate) const REFERENCES_MAX: usize = 4_000;
pub(crate) const NAMES_MAX: usize = 200_000;
const SETTINGS_MAX: usize = 16 << 20;
const TLS_HOSTS_MAX: usize = 4_000;
const MEMORY_MAX: usize = 48 << 20;
/// Twice the rules that can be served.
const CLOSED_RULES_MAX: usize = 20_000;
const CLOSED_MEMORY_MAX: usize = 16 << 20;
const WATCHES_MAX: usize = 2_000;
const EXCERPTS_MAX: usize = 16 << 20;
const RESOLVED_MAX: usize = 500;
const PORTS_MAX: usize = 64;
const CLAIMS_MAX: usize = 24 << 20;

pub(crate) static RULES: Limit = Limit::Count(RULES_MAX, "rules, counted for each port and host name");
pub(crate) static PATTERNS: Limit = Limit::Count(PATTERNS_MAX, "regular expressions");
/// Paths share most of them, but each costs the time to compile and compare its own.
pub(crate) static SETTINGS: Limit =
    Limit::Bytes(SETTINGS_MAX, "matches, annotations, Middlewares and users, counted for each path");
/// Each is a site, which copies the rules of wildcards.
pub(crate) static TLS_HOSTS: Limit = Limit::Count(TLS_HOSTS_MAX, "TLS hosts that no rule names");
/// Measured, so it also covers what no other limit counts.
pub(crate) static MEMORY: Limit = Limit::Bytes(MEMORY_MAX, "compiled routes");
pub(crate) static CLOSED_RULES: Limit = Limit::Count(CLOSED_RULES_MAX, "closed rules");
pub(crate) static CLOSED_MEMORY: Limit = Limit::Bytes(CLOSED_MEMORY_MAX, "closed routes");

/// Each is sent to every node.
pub(crate) static REFERENCES: Limit = Limit::Count(REFERENCES_MAX, "Secrets and Services that its Ingresses name");
/// Each is read again after a gap in the watch of its kind.
pub(crate) static WATCHES: Limit = Limit::Count(WATCHES_MAX, "Secrets and ConfigMaps that its routes name");
/// Every server and every proxy holds these in memory.
pub(crate) static EXCERPTS: Limit = Limit::Bytes(EXCERPTS_MAX, "Secrets and ConfigMaps that routes name");
/// Each is a Secret in `kube-system`.
pub(crate) static RESOLVED: Limit = Limit::Count(RESOLVED_MAX, "names for certificate resolvers");
pub(crate) static PORTS: Limit = Limit::Count(PORTS_MAX, "ports on which its Gateways listen");
pub(crate) static NAMES: Limit = Limit::Count(NAMES_MAX, "mentions of hosts and objects in its routes");
pub(crate) static CLAIMS: Limit = Limit::Bytes(CLAIMS_MAX, "host names, counted for each route");
