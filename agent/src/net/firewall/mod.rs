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

mod legacy;
mod nft;
mod rules;
mod table;

use std::time::{Duration, Instant};

use tokio_util::sync::CancellationToken;

use self::rules::Rules;
use super::netlink::{Socket, changes};
use super::nft::Family;
use super::{NetworkConfig, NetworkError};

/// Legacy tables report no changes: they are compared when the listener wakes up, but at most so often.
const POLL_INTERVAL: Duration = Duration::from_secs(5);

/// Writes the rules and keeps them until `shutdown`, in the namespace of the calling thread. They stay afterwards, as the pods do.
/// A failure is logged and retried: most hosts need none of this.
///
/// # Errors
/// No netlink socket or no thread.
pub(super) fn start(config: &NetworkConfig, shutdown: CancellationToken) -> std::io::Result<()> {
    let socket = Socket::netfilter()?;
    // Before the first comparison, so that no change falls between them.
    changes::NFTABLES_GROUPS.iter().try_for_each(|group| socket.subscribe(*group))?;
    let mut keeper = Keeper { rules: Rules::of(config), failure: None, checked: Instant::now() };
    keeper.check(true);
    let relevant = |header: &super::netlink::Header, payload: &[u8]| nft::is_relevant(header.kind, payload);
    changes::watch("host-firewall", socket, &[], relevant, move |changed| {
        if shutdown.is_cancelled() {
            return false;
        }
        if changed || keeper.checked.elapsed() >= POLL_INTERVAL {
            keeper.check(changed);
        }
        true
    })
}

/// Removes the rules of an instance from the namespace of the calling thread.
pub(super) fn remove(instance_id: &str) -> Result<(), NetworkError> {
    apply(&Rules::none(instance_id), true)
}

struct Keeper {
    rules: Rules,
    /// The last failure in the log, while it lasts.
    failure: Option<String>,
    checked: Instant,
}

impl Keeper {
    fn check(&mut self, nftables_changed: bool) {
        let outcome = apply(&self.rules, nftables_changed || self.failure.is_some());
        let failure = outcome.err().map(|error| super::describe(&error));
        if failure.is_some() && failure != self.failure {
            tracing::error!(error = failure, "failed to allow the traffic of pods in the host's firewall; retrying");
        }
        (self.failure, self.checked) = (failure, Instant::now());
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
