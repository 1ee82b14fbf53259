//! An agent's copy of the feed, from which its proxy reads. It lets the node replace the endpoints, and start a proxy without a server.

use std::sync::Arc;

use bytes::Bytes;
use coracle_apimachinery::body::Body;
use coracle_apimachinery::client::watch::Event;
use coracle_apimachinery::collections::OrdMap;
use coracle_network::autonomy::Slices;
use coracle_network::proxy::detoured::DetouredServices;
use coracle_routes::Kind;
use coracle_routes::table::Name;
use http_body_util::BodyExt;

use super::endpoints::{self, Endpoints};
use super::lines::{Audience, Reader, Shared};
use super::{COMMIT, ENDPOINTS, RESET, key, resource, split_key, split_line};

/// The part of one stream that is not committed yet.
#[derive(Default)]
pub(crate) struct Uncommitted {
    line: Vec<u8>,
    is_reset: bool,
    changes: OrdMap<String, Option<Bytes>>,
}

pub(crate) struct Replica {
    /// As of the last commit; `None` before the first.
    lines: Option<OrdMap<String, Bytes>>,
    /// Replaces the endpoints in `lines`.
    local: Option<Endpoints>,
    /// The lines of the Services with endpoints that this node reaches by detours. They precede both.
    detoured: OrdMap<Name, Option<Bytes>>,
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
        Self { lines: None, local: None, detoured: OrdMap::new(), output: Arc::new(Shared::new()) }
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
                (stream.changes, stream.is_reset) = (OrdMap::new(), true);
            } else if let Some(key) = line.strip_prefix("- ") {
                stream.changes.insert(key.trim_end().to_owned(), None);
            } else if let Some((key, _)) = split_line(&line) {
                stream.changes.insert(key.to_owned(), Some(line.into()));
            }
        }
        has_objects
    }

    fn commit(&mut self, mut changes: OrdMap<String, Option<Bytes>>) {
        let lines = self.lines.get_or_insert_default();
        for (key, line) in &changes {
            match line {
                // The output shares the memory of the known line.
                Some(line) if lines.get(key) == Some(line) => {}
                Some(line) => drop(lines.insert(key.clone(), line.clone())),
                None => drop(lines.remove(key)),
            }
        }
        let is_detoured = |key: &String| split_key(key).is_some_and(|(_, name)| self.detoured.contains_key(&name));
        if self.local.is_some() || changes.keys().any(is_detoured) {
            changes.extend(self.endpoints());
        }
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
        for (service, slices) in services {
            let name = Name::new(&service.namespace, &service.name);
            let line = endpoints::line(&name, slices.iter());
            self.detoured.insert(name, line);
        }
        if self.is_complete() {
            self.output.commit(self.endpoints());
        }
    }

    /// The line of endpoints that applies to each Service.
    fn endpoints(&self) -> Vec<(String, Option<Bytes>)> {
        let (Some(lines), services) = (&self.lines, resource(Kind::Service)) else { return Vec::new() };
        let names = lines.keys().filter_map(|key| split_key(key)).filter(|(resource, _)| *resource == services);
        let entry = |(_, name): (_, Name)| {
            let key = key(ENDPOINTS, &name);
            let line = match (self.detoured.get(&name), &self.local) {
                (Some(line), _) => line.clone(),
                (None, Some(local)) => local.line(&name),
                (None, None) => lines.get(&key).cloned(),
            };
            (key, line)
        };
        names.map(entry).collect()
    }

    /// A stream of all objects. Endpoints change too often to be stored.
    pub(crate) fn objects(&self) -> Vec<u8> {
        let lines = self.lines.iter().flatten().filter(|(key, _)| is_object(key)).map(|(_, line)| &line[..]);
        lines.chain([COMMIT.as_bytes()]).collect::<Vec<_>>().concat()
    }
}
