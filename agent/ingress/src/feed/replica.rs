//! An agent's copy of the feed, from which its proxy reads. It lets the node replace the endpoints, and start a proxy without a server.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;

use coracle_apimachinery::body::Body;
use coracle_apimachinery::client::watch::Event;
use coracle_ingress_state::service;
use coracle_network::autonomy::Slices;
use coracle_network::detours::PodRanges;
use coracle_network::proxy::detoured::DetouredServices;
use coracle_routes::table::Name;
use coracle_routes::{Kind, Packed};
use http_body_util::BodyExt;

use super::endpoints::{self, Endpoints};
use super::lines::{Audience, Reader, Shared};
use super::{COMMIT, ENDPOINTS, RESET, key, resource, split_key, split_line};

/// The part of one stream that is not committed yet.
#[derive(Default)]
pub(crate) struct Uncommitted {
    line: Vec<u8>,
    is_reset: bool,
    changes: BTreeMap<String, Option<Packed>>,
}

pub(crate) struct Replica {
    /// As of the last commit; `None` before the first.
    lines: Option<BTreeMap<String, Packed>>,
    /// Replaces the endpoints in `lines`.
    local: Option<Endpoints>,
    /// The lines of the Services with endpoints that this node may reach by detours. They precede both.
    detoured: BTreeMap<Name, Option<Packed>>,
    /// An address outside these ranges reaches the proxy only through `detoured`, however early the feed brings it.
    pod_ranges: Option<PodRanges>,
    output: Arc<Shared>,
}

fn is_object(key: &str) -> bool {
    key.split(' ').next() != Some(ENDPOINTS)
}

/// The Secrets in the first commit of a feed, as sorted `namespace/name`. `None` if the feed ends earlier.
pub async fn secret_names(mut feed: Body) -> Option<Vec<String>> {
    let (mut replica, mut stream) = (Replica::new(), Uncommitted::default());
    while !replica.is_complete() {
        replica.receive(&mut stream, &feed.frame().await?.ok()?.into_data().unwrap_or_default());
    }
    let prefix = resource(Kind::Secret) + " ";
    Some(replica.lines?.keys().filter_map(|key| key.strip_prefix(&prefix)).map(str::to_owned).collect())
}

impl Replica {
    pub(crate) fn new() -> Self {
        Self { lines: None, local: None, detoured: BTreeMap::new(), pod_ranges: None, output: Arc::new(Shared::new()) }
    }

    pub(crate) fn is_complete(&self) -> bool {
        self.lines.is_some()
    }

    /// The feed for a proxy.
    pub(crate) fn reader(&self) -> Reader {
        Reader::new(self.output.clone(), Audience::Unrestricted)
    }

    /// Takes the next bytes of a stream. Returns whether they have committed anything but endpoints.
    pub(crate) fn receive(&mut self, stream: &mut Uncommitted, bytes: &[u8]) -> bool {
        let mut has_objects = false;
        for part in bytes.split_inclusive(|byte| *byte == b'\n') {
            stream.line.extend_from_slice(part);
            if !part.ends_with(b"\n") {
                break;
            }
            let Ok(line) = String::from_utf8(std::mem::take(&mut stream.line)) else { continue };
            if line == COMMIT {
                if std::mem::take(&mut stream.is_reset) {
                    self.lines.iter().flatten().for_each(|(key, _)| _ = stream.changes.entry(key.clone()).or_default());
                }
                has_objects |= stream.changes.keys().any(|key| is_object(key));
                self.commit(std::mem::take(&mut stream.changes));
            } else if line == RESET {
                (stream.changes, stream.is_reset) = (BTreeMap::new(), true);
            } else if let Some(key) = line.strip_prefix("- ") {
                stream.changes.insert(key.trim_end().to_owned(), None);
            } else if let Some((key, _)) = split_line(&line) {
                stream.changes.insert(key.to_owned(), Some(line.into()));
            }
        }
        has_objects
    }

    fn commit(&mut self, mut changes: BTreeMap<String, Option<Packed>>) {
        let lines = self.lines.get_or_insert_default();
        for (key, line) in &changes {
            match line {
                Some(line) => drop(lines.insert(key.clone(), line.clone())),
                None => drop(lines.remove(key)),
            }
        }
        let services = resource(Kind::Service);
        let names = changes.keys().filter_map(|key| split_key(key));
        let names = names.filter(|(resource, _)| *resource == services || *resource == ENDPOINTS);
        let endpoints = Vec::from_iter(names.map(|(_, name)| self.endpoints_of(&name)));
        changes.extend(endpoints);
        self.output.commit(Vec::from_iter(changes));
    }

    /// Takes endpoints from these slices, or with `None` from the feed again.
    pub(crate) fn set_local(&mut self, slices: Option<Slices>) {
        self.local = slices.map(|slices| {
            let mut endpoints = Endpoints::default();
            slices.into_values().for_each(|slice| endpoints.apply(Event::Applied(slice)));
            endpoints
        });
        if self.is_complete() {
            self.output.commit(self.endpoints());
        }
    }

    /// Takes the endpoints of these Services from their slices.
    pub(crate) fn set_detoured(&mut self, services: &DetouredServices) {
        self.detoured.clear();
        self.pod_ranges.clone_from(&services.pod_ranges);
        for (service, slices) in &services.slices {
            let name = Name::new(&service.namespace, &service.name);
            let line = endpoints::line(&name, slices.iter()).map(Packed::from);
            self.detoured.insert(name, line);
        }
        if self.is_complete() {
            self.output.commit(self.endpoints());
        }
    }

    /// The line of endpoints that applies to each Service.
    fn endpoints(&self) -> Vec<(String, Option<Packed>)> {
        let (Some(lines), services) = (&self.lines, resource(Kind::Service)) else { return Vec::new() };
        let names = lines.keys().filter_map(|key| split_key(key)).filter(|(resource, _)| *resource == services);
        names.map(|(_, name)| self.endpoints_of(&name)).collect()
    }

    fn endpoints_of(&self, name: &Name) -> (String, Option<Packed>) {
        let line_of = |key: &str| self.lines.as_ref().and_then(|lines| lines.get(key));
        let is_backend = line_of(&key(&resource(Kind::Service), name)).is_some();
        let key = key(ENDPOINTS, name);
        let line = match (self.detoured.get(name), &self.local) {
            (Some(line), _) if is_backend => return (key, line.clone()),
            (None, Some(local)) if is_backend => local.line(name).map(Packed::from),
            _ => line_of(&key).cloned(),
        };
        let line = match &self.pod_ranges {
            // The proxy recognizes the nodes by the endpoints of its own Service.
            Some(ranges) if *name != service::name() => line.and_then(|line| within(ranges, &key, line)),
            _ => line,
        };
        (key, line)
    }

    /// The lines of a stream of all objects. Endpoints change too often to be stored.
    pub(crate) fn objects(&self) -> Vec<Packed> {
        let lines = self.lines.iter().flatten().filter(|(key, _)| is_object(key)).map(|(_, line)| line.clone());
        lines.chain([Packed::from(COMMIT)]).collect()
    }
}

/// A line of endpoints without the addresses outside `ranges`.
fn within(ranges: &PodRanges, key: &str, line: Packed) -> Option<Packed> {
    let mut ports: BTreeMap<String, Vec<SocketAddr>> =
        serde_json::from_str(split_line(str::from_utf8(&line.text()).ok()?)?.1).ok()?;
    let is_within = |address: &SocketAddr| ranges.contains(address.ip());
    if ports.values().flatten().all(is_within) {
        return Some(line);
    }
    ports.values_mut().for_each(|addresses| addresses.retain(is_within));
    Some(format!("+ {key} {}\n", serde_json::to_string(&ports).ok()?).into())
}

#[cfg(test)]
mod tests {
    use coracle_network::proxy::model::Slice;
    use serde_json::json;

    use super::*;

    fn feed(replica: &mut Replica, name: &Name, addresses: &[&str]) {
        let (object, endpoints) = (key(&resource(Kind::Service), name), key(ENDPOINTS, name));
        let text = format!("+ {object} {{}}\n+ {endpoints} {}\n{COMMIT}", json!({"http": addresses}));
        replica.receive(&mut Uncommitted::default(), text.as_bytes());
    }

    #[tokio::test]
    async fn an_address_outside_the_pod_ranges_waits_for_the_service_proxy() {
        let mut services = DetouredServices {
            pod_ranges: Some(PodRanges(vec!["10.42.0.0/16".parse().unwrap()])),
            ..Default::default()
        };
        let (mut replica, web) = (Replica::new(), Name::new("n", "web"));
        let mut reader = replica.reader();
        let mut sent = async || String::from_utf8(reader.next().await.into()).unwrap();
        replica.set_detoured(&services);
        feed(&mut replica, &web, &["10.42.0.5:80"]);
        assert!(sent().await.contains("10.42.0.5:80"));

        feed(&mut replica, &web, &["10.42.0.6:80", "198.51.100.1:80"]);
        assert_eq!(sent().await, "+ endpoints n/web {\"http\":[\"10.42.0.6:80\"]}\ncommit\n");

        let slice = json!({
            "metadata": {"namespace": "n", "labels": {"kubernetes.io/service-name": "web"}},
            "addressType": "IPv4", "ports": [{"name": "http", "port": 80}], "endpoints": [{"addresses": ["10.42.4.1"]}],
        });
        let slice = Slice::parse(slice.to_string().as_bytes(), "").unwrap().unwrap();
        services.slices.insert(slice.service.clone(), vec![slice]);
        replica.set_detoured(&services);
        assert!(sent().await.contains("10.42.4.1:80"));

        // The service proxy can also be the first to see the endpoint go.
        services.slices.clear();
        replica.set_detoured(&services);
        assert_eq!(sent().await, "+ endpoints n/web {\"http\":[\"10.42.0.6:80\"]}\ncommit\n");

        feed(&mut replica, &service::name(), &["198.51.100.1:80"]);
        assert!(sent().await.contains("198.51.100.1:80"));
    }
}
