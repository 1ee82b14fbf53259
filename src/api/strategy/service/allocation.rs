//! Cluster addresses and node ports. A reservation is a record of its own: an `IPAddress` object for an address (as upstream,
//! KEP-1880), a system record for a port. `allocate` only chooses; the records of `reservations` are written and deleted in
//! the transaction of their Service, so a refused Service holds nothing and two servers cannot hand out the same value.

use std::collections::{HashMap, HashSet};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::ops::RangeInclusive;

use bytes::Bytes;
use coracle_apimachinery::field::FieldError;
use coracle_apimachinery::json::text_at;
use coracle_apimachinery::load_balancer::AddressPool;
use coracle_apimachinery::status::Status;
use coracle_storage::backend::StoreHandle;
use coracle_storage::objects::{Objects, decode, prefix};
use coracle_store::{Op, Txn};
use futures::future::BoxFuture;
use ipnet::IpNet;
use rand::RngExt;
use serde_json::{Value, json};

use super::families::family_of;
use super::{has_cluster_ip, is_headless, wants_node_ports};
use crate::value::{int, list};
use crate::{Context, Reservations};

/// Where Service addresses and node ports come from.
#[derive(Debug, Clone)]
pub struct ServiceNetwork {
    /// `--service-cidr`: at most one range of each family, the primary one first.
    pub ranges: Vec<IpNet>,
    /// `--service-node-port-range`.
    pub node_ports: RangeInclusive<u16>,
    /// `--loadbalancer-pool`.
    pub load_balancer_pool: AddressPool,
}

/// Random tries before the whole range is searched.
const TRIES: usize = 16;
const NODE_PORTS: &str = "/coracle/nodeports/";
const MANAGED_BY: &str = "ipaddress.kubernetes.io/managed-by";

impl ServiceNetwork {
    /// The families that Services may have, the primary one first.
    pub fn families(&self) -> Vec<&'static str> {
        self.ranges.iter().map(|range| family_of(range.addr())).collect()
    }

    /// The address of the `kubernetes` Service: the first of the primary range.
    pub fn first(&self) -> Option<IpAddr> {
        self.ranges.first().map(|range| nth(*range, 1))
    }
}

fn nth(range: IpNet, n: u128) -> IpAddr {
    match range.network() {
        IpAddr::V4(ip) => Ipv4Addr::from(u32::from(ip).wrapping_add(n as u32)).into(),
        IpAddr::V6(ip) => Ipv6Addr::from(u128::from(ip).wrapping_add(n)).into(),
    }
}

/// Addresses of a range that a Service may have: all but the network's and the broadcast address.
fn size(range: IpNet) -> u128 {
    let bits = u32::from(range.max_prefix_len() - range.prefix_len());
    let all = 1u128.checked_shl(bits.min(64)).unwrap_or(u128::MAX);
    if range.network().is_ipv4() { all.saturating_sub(2) } else { all - 1 }
}

/// The lower part of a range is left to addresses that are asked for by name (KEP-3070).
fn reserved(range: IpNet) -> u128 {
    (size(range) / 16).clamp(16, 256).min(size(range))
}

/// See [`crate::Strategy::allocate`].
pub(super) fn allocate<'a>(
    context: &'a Context<'a>,
    new: &'a mut Value,
    old: Option<&'a Value>,
) -> BoxFuture<'a, Result<(), Status>> {
    Box::pin(async move {
        if context.subresource == "status" {
            return Ok(());
        }
        addresses(context, new, old).await?;
        ports(context, new, old).await
    })
}

fn invalid(context: &Context<'_>, error: FieldError) -> Status {
    Status::invalid("", "Service", context.name, &[error])
}

/// An address of each family of the Service; those that it had stay.
async fn addresses(context: &Context<'_>, new: &mut Value, old: Option<&Value>) -> Result<(), Status> {
    let spec = &new["spec"];
    if !has_cluster_ip(spec) || is_headless(spec) {
        return Ok(());
    }
    let mut ips: Vec<String> =
        list(spec, "/clusterIPs").iter().map(|ip| ip.as_str().unwrap_or_default().to_owned()).collect();
    let families: Vec<String> = list(spec, "/ipFamilies").iter().filter_map(Value::as_str).map(str::to_owned).collect();
    ips.resize(families.len().max(ips.len()), String::new());
    let had =
        |ip: &str| old.is_some_and(|old| list(old, "/spec/clusterIPs").iter().any(|had| had.as_str() == Some(ip)));
    if ips.iter().all(|ip| !ip.is_empty() && had(ip)) {
        return Ok(());
    }
    let ranges = ranges(context)?;
    for i in 0..ips.len() {
        if ips[i].is_empty() {
            let own: Vec<IpNet> =
                ranges.iter().copied().filter(|range| family_of(range.addr()) == families[i]).collect();
            ips[i] = any_address(context, &own)?.to_string();
        } else if !had(&ips[i]) {
            named_address(context, &ips, i, &ranges).await?;
        }
    }
    new["spec"]["clusterIP"] = json!(ips[0]);
    new["spec"]["clusterIPs"] = json!(ips);
    Ok(())
}

/// Checks the address that the client asked for.
async fn named_address(context: &Context<'_>, ips: &[String], i: usize, ranges: &[IpNet]) -> Result<(), Status> {
    let fault = |why: &str| {
        let detail = format!("failed to allocate IP {}: {why}", ips[i]);
        invalid(context, FieldError::invalid("spec.clusterIPs", json!(ips), detail))
    };
    let ip: IpAddr = ips[i].parse().map_err(|_| fault("invalid address"))?;
    if !ranges.iter().any(|range| range.contains(&ip) && ip != range.network()) {
        let own = ranges.iter().filter(|range| family_of(range.addr()) == family_of(ip));
        let own: Vec<String> = own.map(ToString::to_string).collect();
        return Err(fault(&format!(
            "the provided IP ({ip}) is not in the valid range. The range of valid IPs is {}",
            own.join(", ")
        )));
    }
    if !context.dry_run && is_taken(context.backend, &address_key(&ip.to_string())).await? {
        return Err(fault("provided IP is already allocated"));
    }
    Ok(())
}

/// The ranges that the server was started with, then those of ServiceCIDRs that are not being deleted.
fn ranges(context: &Context<'_>) -> Result<Vec<IpNet>, Status> {
    let mut ranges = context.services.ranges.clone();
    let objects = Objects::new(context.backend.store().clone());
    let read = objects.scan("networking.k8s.io", "servicecidrs", "").each(|object: Value| {
        if !text_at(&object, "/metadata/deletionTimestamp").is_empty() {
            return;
        }
        for range in list(&object, "/spec/cidrs").iter().filter_map(|cidr| cidr.as_str()?.parse::<IpNet>().ok()) {
            if !ranges.contains(&range) {
                ranges.push(range);
            }
        }
    });
    read.map_err(Status::internal)?.skip_unreadable();
    Ok(ranges)
}

/// A free address of ranges of one family: of the first one, or of another one when that is full.
fn any_address(context: &Context<'_>, ranges: &[IpNet]) -> Result<IpAddr, Status> {
    for range in ranges {
        if context.dry_run {
            return Ok(nth(*range, size(*range)));
        }
        if let Some(ip) = address_of(context.backend, *range)? {
            return Ok(ip);
        }
    }
    Err(Status::internal(format!("failed to allocate a serviceIP for Service {:?}: range is full", context.name)))
}

fn address_of(backend: &StoreHandle, range: IpNet) -> Result<Option<IpAddr>, Status> {
    let (low, size) = (reserved(range), size(range));
    let first = if low < size { low + 1 } else { 1 };
    let random = (0..TRIES).filter(|_| size > 0).map(|_| rand::rng().random_range(first..=size));
    // Nearly full: from the top down, the reserved part last.
    let candidates = random.chain((1..=size.min(1 << 20)).rev()).map(|n| nth(range, n));
    first_free(backend, candidates, |ip| address_key(&ip.to_string()))
}

/// The first candidate without a reservation.
fn first_free<T: Copy>(
    backend: &StoreHandle,
    candidates: impl Iterator<Item = T>,
    key: fn(T) -> Bytes,
) -> Result<Option<T>, Status> {
    for candidate in candidates {
        if backend.get(&key(candidate))?.is_none() {
            return Ok(Some(candidate));
        }
    }
    Ok(None)
}

/// Whether a reservation exists, and not only because this server is behind.
async fn is_taken(backend: &StoreHandle, key: &[u8]) -> Result<bool, Status> {
    if backend.get(key)?.is_none() {
        return Ok(false);
    }
    backend.barrier().await?;
    Ok(backend.get(key)?.is_some())
}

/// The key of the `IPAddress` of this name; of all of them without one.
fn address_key(name: &str) -> Bytes {
    (prefix("networking.k8s.io", "ipaddresses", "") + name).into()
}

fn port_key(number: i64) -> Bytes {
    format!("{NODE_PORTS}{number:05}").into()
}

/// The node ports of a Service: of its ports, and of its health check.
fn node_ports(service: &Value) -> HashSet<i64> {
    let mut all = super::node_ports(&service["spec"]);
    all.extend(int(service, "/spec/healthCheckNodePort"));
    all.remove(&0);
    all
}

async fn ports(context: &Context<'_>, new: &mut Value, old: Option<&Value>) -> Result<(), Status> {
    let mut pool = NodePorts {
        context,
        had: old.map(node_ports).unwrap_or_default(),
        used: node_ports(new),
        unsearched: context.services.node_ports.clone(),
    };
    let spec = &mut new["spec"];
    if super::allows_node_ports(spec) {
        // The node port that a port number has for one protocol serves the others too.
        let named = |port: &Value| Some((int(port, "/port"), int(port, "/nodePort").filter(|number| *number != 0)?));
        let mut shared: HashMap<_, _> = list(spec, "/ports").iter().rev().filter_map(named).collect();
        for i in 0..list(spec, "/ports").len() {
            if let Some((_, number)) = named(&spec["ports"][i]) {
                pool.check(number, &format!("spec.ports[{i}].nodePort")).await?;
            } else if wants_node_ports(spec) {
                let port = int(&spec["ports"][i], "/port");
                let number = shared.get(&port).copied().map_or_else(|| pool.choose(), Ok)?;
                shared.insert(port, number);
                spec["ports"][i]["nodePort"] = json!(number);
            }
        }
    }
    if super::has_health_check(spec) {
        match int(spec, "/healthCheckNodePort").unwrap_or(0) {
            0 => spec["healthCheckNodePort"] = json!(pool.choose()?),
            number => pool.check(number, "spec.healthCheckNodePort").await?,
        }
    }
    Ok(())
}

/// The node ports as one write of a Service sees them.
struct NodePorts<'a> {
    context: &'a Context<'a>,
    /// Those of the stored Service.
    had: HashSet<i64>,
    /// Those that the new Service names, or has been given.
    used: HashSet<i64>,
    /// What is left to search when random tries fail.
    unsearched: RangeInclusive<u16>,
}

impl NodePorts<'_> {
    /// Checks a port that the client asked for.
    async fn check(&self, number: i64, field: &str) -> Result<(), Status> {
        let (context, range) = (self.context, &self.context.services.node_ports);
        let fault = |why: &str| Err(invalid(context, FieldError::invalid(field, number, why)));
        if self.had.contains(&number) {
            return Ok(());
        }
        // Upstream's dry run checks only that the port is not taken.
        if !context.dry_run && !u16::try_from(number).is_ok_and(|n| range.contains(&n)) {
            let (first, last) = (range.start(), range.end());
            return fault(&format!(
                "provided port is not in the valid range. The range of valid ports is {first}-{last}"
            ));
        }
        if is_taken(context.backend, &port_key(number)).await? {
            return fault("provided port is already allocated");
        }
        Ok(())
    }

    fn choose(&mut self) -> Result<i64, Status> {
        let range = &self.context.services.node_ports;
        if self.context.dry_run {
            return Ok(i64::from(*range.end()));
        }
        let random = (0..TRIES).map(|_| rand::rng().random_range(range.clone()));
        let candidates = random.chain(self.unsearched.by_ref().rev()).map(i64::from);
        let free = first_free(self.context.backend, candidates.filter(|number| !self.used.contains(number)), port_key)?;
        let number = free.ok_or_else(|| Status::internal("failed to allocate a nodePort: range is full"))?;
        self.used.insert(number);
        Ok(number)
    }
}

/// See [`crate::Strategy::reservations`].
pub(super) fn reservations(service: &Value, now: &str) -> Reservations {
    let (namespace, name) = (text_at(service, "/metadata/namespace"), text_at(service, "/metadata/name"));
    let addresses = list(service, "/spec/clusterIPs").iter().filter_map(|ip| ip.as_str()?.parse::<IpAddr>().ok());
    let addresses = addresses.map(|ip| {
        let object = json!({
            "apiVersion": "networking.k8s.io/v1",
            "kind": "IPAddress",
            "metadata": {
                "name": ip.to_string(),
                "labels": {"ipaddress.kubernetes.io/ip-family": family_of(ip), MANAGED_BY: "ipallocator.k8s.io"},
                "creationTimestamp": now,
                "uid": coracle_apimachinery::names::uuid(),
            },
            "spec": {"parentRef": {"group": "", "resource": "services", "namespace": namespace, "name": name}},
        });
        (address_key(&ip.to_string()), object.to_string().into())
    });
    let owner = Bytes::from(format!("{namespace}/{name}"));
    addresses.chain(node_ports(service).into_iter().map(|number| (port_key(number), owner.clone()))).collect()
}

/// Deletes reservations whose Service does not exist or does not have them: an `IPAddress` restored without its Service, or what
/// a refused write left on an older server. Run by the leader now and then; `suspects` are the orphans of the last run.
pub async fn sweep(backend: &StoreHandle, suspects: &mut Vec<Bytes>) -> Result<(), Status> {
    let objects = Objects::new(backend.store().clone());
    let mut by_owner: HashMap<String, Vec<Bytes>> = HashMap::new();
    let read = objects.scan("networking.k8s.io", "ipaddresses", "").raw(|item| {
        let object: Value = item.decode()?;
        if object["metadata"]["labels"][MANAGED_BY].is_string() {
            let parent = &object["spec"]["parentRef"];
            let owner = format!("{}/{}", text_at(parent, "/namespace"), text_at(parent, "/name"));
            by_owner.entry(owner).or_default().push(address_key(item.name));
        }
        Ok(())
    });
    read.map_err(Status::internal)?.skip_unreadable();
    for kv in objects.records(NODE_PORTS).map_err(Status::internal)? {
        by_owner.entry(String::from_utf8_lossy(&kv.value).into_owned()).or_default().push(kv.key);
    }
    let mut orphans = Vec::new();
    for (owner, keys) in by_owner {
        let stored = backend.get((prefix("", "services", "") + &owner).as_bytes())?;
        // An unreadable Service keeps what it has.
        let Ok(service) = stored.as_ref().map_or(Ok(Value::Null), decode) else { continue };
        let held = reservations(&service, "");
        orphans.extend(keys.into_iter().filter(|key| !held.contains_key(key)));
    }
    // Only what was an orphan the last time too: the reads above are no snapshot.
    let gone: Vec<Bytes> = orphans.iter().filter(|key| suspects.contains(key)).cloned().collect();
    if !gone.is_empty() {
        tracing::info!(count = gone.len(), "releasing addresses and ports that no Service uses");
        let then = gone.into_iter().map(|key| Op::Delete { key }).collect();
        backend.txn(Txn { then, ..Txn::default() }).await?;
    }
    *suspects = orphans;
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_range_leaves_out_network_and_broadcast() {
        let small: IpNet = "10.43.0.0/24".parse().unwrap();
        assert_eq!((size(small), reserved(small)), (254, 16));
        assert_eq!(nth(small, size(small)).to_string(), "10.43.0.254");
        assert_eq!(reserved("10.43.0.0/16".parse().unwrap()), 256);
        let six: IpNet = "fd43::/112".parse().unwrap();
        assert_eq!((size(six), nth(six, size(six)).to_string()), (65535, "fd43::ffff".to_owned()));
    }

    #[test]
    fn the_first_range_is_that_of_the_primary_family() {
        let ranges = ["fd43::/112", "10.43.0.0/16"].map(|range| range.parse().unwrap()).to_vec();
        let network = ServiceNetwork { ranges, node_ports: 30000..=32767, load_balancer_pool: AddressPool::default() };
        assert_eq!(network.families(), ["IPv6", "IPv4"]);
        assert_eq!(network.first().unwrap().to_string(), "fd43::1");
    }

    #[test]
    fn node_ports_are_those_of_ports_and_health_check() {
        let service = json!({"spec": {"healthCheckNodePort": 30002, "ports": [{"nodePort": 30001, "protocol": "UDP"}, {"port": 1}]}});
        assert_eq!(node_ports(&service), HashSet::from([30001, 30002]));
    }
}
