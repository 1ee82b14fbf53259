//! Whether the leader can show that it is on the connected side of a fault. To the only server, its own cable looks like the death
//! of all other machines.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use coracle_apimachinery::client::Key;
use coracle_apimachinery::client::resource::NODES;
use coracle_apimachinery::failover::Sighting;
use coracle_apimachinery::metered;
use coracle_apimachinery::ordering::Order;
use futures::future::join_all;
use parking_lot::Mutex;
use tokio::time::Instant;

use super::machines::{OBSERVERS_MAX, address};
use super::{Failover, OVERDUE, Renewals};

/// The ports of a switch return one by one, with the spanning tree protocol after 30 s, and nodes then have to reconnect.
const SETTLING_TIME: Duration = Duration::from_secs(45);
/// Nodes whose last renewals are this close have probably fallen silent for one cause.
const COINCIDENCE: Duration = Duration::from_secs(60);

/// The server that runs the controllers.
pub trait OwnServer: Send + Sync {
    /// The name of its node, which need not exist.
    fn name(&self) -> &str;
    /// Whether it leads without the vote of another machine.
    fn is_only_voter(&self) -> bool;
    /// Whether a link with a carrier has this address.
    fn has_carrier(&self, address: IpAddr) -> bool;
    /// Whether the last tunnel of a node to this server has ended in silence, rather than being closed.
    fn has_timed_out(&self, node: &str) -> bool;
    /// The public address from which a node last connected, if its own `address` is private.
    fn nat_address(&self, node: &str, address: IpAddr) -> Option<IpAddr>;
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Standing {
    /// Another machine is in contact with the leader.
    Connected,
    /// The leader has a carrier and has lost the only other machine. Either may be at fault, so no pod is stopped early.
    Unconfirmed,
    /// The leader has no carrier, or has lost several machines at once and reaches none.
    Isolated,
}

#[derive(Clone, Copy, Default)]
enum Isolation {
    #[default]
    Never,
    Ongoing,
    Ended(Instant),
}

/// The failover task writes it, and the node lifecycle reads it.
#[derive(Clone, Default)]
pub(crate) struct Vantage(Arc<Mutex<Isolation>>);

impl Vantage {
    pub fn record(&self, standing: Standing) {
        let mut isolation = self.0.lock();
        match (matches!(*isolation, Isolation::Ongoing), standing == Standing::Isolated) {
            (false, true) => {
                tracing::warn!("this server reaches no other machine, so pods stay on their nodes");
                *isolation = Isolation::Ongoing;
            }
            (true, false) => {
                tracing::info!("this server is no longer isolated");
                *isolation = Isolation::Ended(Instant::now());
            }
            _ => {}
        }
    }

    /// Whether the silence of a node is evidence about that node.
    pub fn is_reliable(&self) -> bool {
        match *self.0.lock() {
            Isolation::Never => true,
            Isolation::Ongoing => false,
            Isolation::Ended(at) => at.elapsed() >= SETTLING_TIME,
        }
    }
}

/// The other nodes that fell silent last, first those that `own` probes. It is empty while any of them renews its lease.
fn last_contacts(renewals: &Renewals, own: &str) -> Vec<String> {
    let others = renewals.iter().filter(|(name, _)| name.as_str() != own);
    let latest = others.clone().map(|(_, renewal)| renewal.seen).max();
    let Some(latest) = latest.filter(|latest| latest.elapsed() >= OVERDUE) else { return Vec::new() };
    let last = others.filter(|(_, renewal)| latest - renewal.seen < COINCIDENCE);
    if !last.clone().any(|(_, renewal)| renewal.is_overdue(Instant::now())) {
        return Vec::new();
    }
    let mut names: Vec<String> = last.map(|(name, _)| name.clone()).collect();
    names.order_by(|a, b| (a.as_str() < own, a).cmp(&(b.as_str() < own, b)));
    names.truncate(OBSERVERS_MAX);
    names
}

impl Failover {
    /// Whether the machine `name` responds now. The last ping of a metered one may precede the fault, so its agent has to respond.
    async fn reaches(&self, own: &str, name: &str, renewals: &Mutex<Renewals>) -> bool {
        let has_stale_ping = renewals
            .lock()
            .get(name)
            .is_some_and(|renewal| !renewal.delay.is_zero() && renewal.seen.elapsed() < 2 * metered::PROBE_INTERVAL);
        if has_stale_ping {
            return self.sighting(name, own).await.is_some();
        }
        self.sighting(own, name).await == Some(Sighting::Responds)
    }

    pub(super) async fn standing(&self, renewals: &Mutex<Renewals>) -> Standing {
        let Some(server) = self.server.as_ref().filter(|server| server.is_only_voter()) else {
            return Standing::Connected;
        };
        let contacts = last_contacts(&renewals.lock(), server.name());
        if contacts.is_empty() {
            return Standing::Connected;
        }
        // Without a node here, no observer is left, and upstream's rule for a cluster without a ready node applies.
        let Some(own) = self.api.informers().of(&NODES).get(&Key::new("", server.name())) else {
            return Standing::Unconfirmed;
        };
        let reached = join_all(contacts.iter().map(|name| self.reaches(server.name(), name, renewals))).await;
        if reached.contains(&true) {
            return Standing::Connected;
        }
        let own_address = own.decode().ok().as_ref().and_then(address);
        let has_carrier = own_address.is_some_and(|ip| server.has_carrier(ip));
        if has_carrier && contacts.len() == 1 { Standing::Unconfirmed } else { Standing::Isolated }
    }
}

#[cfg(test)]
mod tests {
    use coracle_apimachinery::client::resource::LEASES;
    use serde_json::json;

    use super::*;
    use crate::failover::Renewal;
    use crate::failover::tests::object;

    #[tokio::test(start_paused = true)]
    async fn the_pause_between_the_renewals_of_a_metered_node_is_no_silence() {
        let time = "2026-01-01T00:00:00.000000Z";
        let lease = json!({"metadata": {"annotations": {metered::ANNOTATION: time}}, "spec": {"renewTime": time}});
        let renewals = Renewals::from([("a".to_owned(), Renewal::new(object(&LEASES, "a", lease), Instant::now()))]);
        tokio::time::advance(Duration::from_secs(26)).await;
        assert!(last_contacts(&renewals, "s").is_empty());
        tokio::time::advance(Duration::from_secs(1)).await;
        assert_eq!(last_contacts(&renewals, "s"), ["a"]);
    }
}
