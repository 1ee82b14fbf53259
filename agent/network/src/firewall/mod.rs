//! Accept rules for the cluster's own traffic in the host's iptables chains `INPUT` and `FORWARD`.
//!
//! A packet must pass every table of a hook, so no rule in a table of ours undoes the drop of Docker or ufw. By the same token these
//! rules undo no drop of ours: NetworkPolicies apply as before. No table or chain of the host is ever created, and a chain that
//! cannot drop anything gets no rules. Ours are recognized by their comments, which survive `iptables-save` and `iptables-restore`.
//!
//! | module | what it holds |
//! | --- | --- |
//! | `rules` | which rules a chain needs (pure) |
//! | `nft` | the tables of `iptables-nft` |
//! | `legacy`, `table` | the tables of `iptables-legacy`: the socket options, and their binary format (pure) |
//! | `firewalld` | the zone `trusted` of firewalld, whose table is its own |
//! | `verdict`, `expressions` | whether a chain drops a packet for certain (pure); the rules of nftables as input for that |
//! | [`guest`] | the same rules for a network namespace behind one link |
//! | [`purge`] | removes the chains and rules of other programs |
//! | `advice` | which firewalls drop a connection, and their commands |

pub mod advice;
mod expressions;
mod firewalld;
pub mod guest;
pub(crate) mod legacy;
mod nft;
pub mod purge;
mod rules;
mod table;
pub(crate) mod verdict;

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use coracle_apimachinery::error_chain::explain;
use coracle_common::findings::{Code, Finding, Findings};
use coracle_common::overlay::OverlayBackend;
use tokio_util::sync::CancellationToken;

use self::rules::Rules;
use super::netlink::{Socket, changes};
use super::nft::{Family, chains};
use super::{NetworkConfig, NetworkError};

/// Legacy tables report no changes: they are compared when the listener wakes up, but at most so often.
const POLL_INTERVAL: Duration = Duration::from_secs(5);
/// Between calls of `firewall-cmd` that fail.
const FIREWALLD_RETRY_DELAY: Duration = Duration::from_secs(30);

/// Writes the rules and keeps them until `shutdown`, in the namespace of the calling thread. They stay afterwards, as the pods do.
/// A failure is a finding and is retried: most hosts need none of this.
///
/// # Errors
/// No netlink socket or no thread.
pub(crate) fn start(config: &NetworkConfig, shutdown: CancellationToken) -> std::io::Result<()> {
    let socket = Socket::netfilter()?;
    // Before the first comparison, so that no change falls between them.
    changes::NFTABLES_GROUPS.iter().try_for_each(|group| socket.subscribe(*group))?;
    let mut keeper = Keeper {
        rules: Rules::of(config),
        bindings: firewalld::Bindings::of(config),
        findings: config.findings.clone(),
        has_failed: false,
        checked: Instant::now(),
        firewalld_failed: None,
    };
    // CNI plug-ins keep their own rules in these chains, and ours would accept what their policies drop.
    let (instance_id, agent_dir) = (config.instance_id.clone(), config.agent_dir.clone());
    let mut may_yield = config.backend == OverlayBackend::None;
    let mut yield_to_cni = move |keeper: &mut Keeper| {
        let yields = may_yield && super::cni::is_active(&agent_dir);
        if yields {
            (keeper.rules, may_yield) = (Rules::none(&instance_id), false);
        }
        yields
    };
    yield_to_cni(&mut keeper);
    let agent_dir = config.agent_dir.clone();
    keeper.rules.follow_replication(&agent_dir);
    keeper.check(true);
    keeper.check_firewalld();
    // A reload is thousands of notifications, so firewalld is checked at the end of a transaction.
    let (in_transaction, committed) = (AtomicBool::new(false), Arc::new(AtomicBool::new(false)));
    let firewalld_changed = committed.clone();
    let relevant = move |header: &super::netlink::Header, payload: &[u8]| {
        if chains::changes_rules(header.kind, payload, firewalld::TABLE) {
            in_transaction.store(true, Ordering::Relaxed);
        } else if chains::ends_transaction(header.kind) && in_transaction.swap(false, Ordering::Relaxed) {
            committed.store(true, Ordering::Relaxed);
        }
        nft::is_relevant(header.kind, payload)
    };
    changes::watch("host-firewall", socket, &[], relevant, move |changed| {
        if shutdown.is_cancelled() {
            return false;
        }
        let changed = yield_to_cni(&mut keeper) || changed;
        // The perimeter's transaction for the first or last peer wakes this thread.
        let changed = keeper.rules.follow_replication(&agent_dir) || changed;
        if changed || keeper.checked.elapsed() >= POLL_INTERVAL {
            keeper.check(changed);
        }
        let is_due = keeper.firewalld_failed.is_some_and(|at| at.elapsed() >= FIREWALLD_RETRY_DELAY);
        // `changed` also stands for lost notifications.
        if firewalld_changed.swap(false, Ordering::Relaxed) || is_due || changed && keeper.firewalld_failed.is_none() {
            keeper.check_firewalld();
        }
        true
    })
}

/// Removes the rules of an instance from the namespace of the calling thread.
pub(crate) fn remove(instance_id: &str, agent_dir: &Path) -> Result<(), NetworkError> {
    apply(&Rules::none(instance_id), true).and(firewalld::remove(agent_dir))
}

/// Sets or clears the finding of `code`; returns whether it was a failure.
pub(crate) fn report(findings: &Findings, code: Code, outcome: Result<(), NetworkError>) -> bool {
    let finding = outcome.as_ref().err().map(|error| {
        Finding::new(
            format!("the rules for pods in the host's firewall are not up to date: {}", explain(error)),
            "fix the cause, or allow pod traffic yourself (docs/host-firewall.md) and use --disable firewall-rules",
        )
    });
    findings.set(code, finding);
    outcome.is_err()
}

struct Keeper {
    rules: Rules,
    bindings: firewalld::Bindings,
    findings: Findings,
    has_failed: bool,
    checked: Instant,
    firewalld_failed: Option<Instant>,
}

impl Keeper {
    fn check(&mut self, nftables_changed: bool) {
        self.has_failed =
            report(&self.findings, Code::FirewallUpdateFailed, apply(&self.rules, nftables_changed || self.has_failed));
        self.checked = Instant::now();
    }

    fn check_firewalld(&mut self) {
        self.firewalld_failed =
            report(&self.findings, Code::FirewalldUpdateFailed, self.bindings.apply()).then(Instant::now);
    }
}

/// Goes on after a failure and returns the first.
fn apply(rules: &Rules, with_nftables: bool) -> Result<(), NetworkError> {
    let mut result = Ok(());
    for family in [Family::Ip, Family::Ip6] {
        if with_nftables {
            result = result.and(nft::apply(rules, family).map_err(NetworkError::from));
        }
        let step = || "update the filter table of iptables-legacy".to_owned();
        result =
            result.and(legacy::apply(rules, family).map_err(|source| NetworkError::Kernel { step: step(), source }));
    }
    result
}
