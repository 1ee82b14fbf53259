//! CoreDNS's `hosts`: fixed addresses of names.

use std::collections::HashMap;
use std::net::IpAddr;

use coracle_common::dns::wire;
use hickory_proto::op::{Message, Query};
use hickory_proto::rr::RecordType;

use super::corefile::{Directive, Problem, Zones};
use super::zone;

/// CoreDNS's default.
const DEFAULT_TTL: u32 = 3600;

/// One table of names.
#[derive(Debug)]
pub struct Hosts {
    /// By [`wire::text`].
    addresses: HashMap<String, Vec<IpAddr>>,
    names: HashMap<IpAddr, Vec<String>>,
    zones: Zones,
    /// Unknown names that continue to the next source.
    pub fallthrough: Zones,
    /// Seconds.
    pub ttl: u32,
    reverse: bool,
}

impl Hosts {
    /// An empty table.
    pub fn new(zones: Zones) -> Self {
        let (addresses, names) = (HashMap::new(), HashMap::new());
        Self { addresses, names, zones, fallthrough: Zones::default(), ttl: DEFAULT_TTL, reverse: true }
    }

    /// Applies an entry or an option.
    pub fn set(&mut self, line: &Directive) -> Result<(), Problem> {
        match (line.name(), line.arguments().as_slice()) {
            ("fallthrough", zones) => self.fallthrough = line.zones(zones)?,
            ("ttl", [seconds]) => self.ttl = line.seconds(seconds)?,
            ("no_reverse", []) => self.reverse = false,
            // Every change applies at once.
            ("reload", [_]) => {}
            (address, names) => {
                let invalid = || line.problem("expected an IP address and names, fallthrough, ttl or no_reverse");
                let ip: IpAddr = address.parse().ok().filter(|_| !names.is_empty()).ok_or_else(invalid)?;
                let names: Option<Vec<_>> =
                    names.iter().map(|name| wire::name(name).filter(|it| !it.is_wildcard())).collect();
                let names = names.ok_or_else(|| line.problem("expected host names; wildcards need template"))?;
                for name in names.iter().map(wire::text) {
                    self.addresses.entry(name.clone()).or_default().push(ip);
                    self.names.entry(ip).or_default().push(name);
                }
            }
        }
        Ok(())
    }

    /// Answers a question about a name or an address of the table; false for any other question.
    pub fn answer(&self, response: &mut Message, question: &Query) -> bool {
        if let Some(ip) = zone::reverse(question) {
            let names = self.names.get(&ip).filter(|_| self.reverse);
            return names.map(|names| zone::add_pointers(response, question, names.clone(), self.ttl)).is_some();
        }
        let ips = self.addresses.get(&wire::text(&question.name)).filter(|_| self.zones.contains(&question.name));
        ips.map(|ips| zone::add_addresses(response, question, ips, self.ttl)).is_some()
    }

    /// Whether a question that the table did not answer fails.
    pub fn is_final(&self, question: &Query) -> bool {
        let name = &question.name;
        question.query_type != RecordType::PTR && self.zones.contains(name) && !self.fallthrough.contains(name)
    }
}
