//! What is served right now: the built-in rows, rows that appear at run time, and beside them the groups and versions that aggregated
//! servers answer for.

use super::resources::{RESOURCES, Resource, Virtual, priorities};
use crate::aggregation::api_service::{ApiService, Remote};
use crate::aggregation::{self, GROUP as REGISTRATION};
use crate::definitions;
use crate::definitions::bundled::{Bundled, TRAEFIK_2_GROUP};
use coracle_apimachinery::helm::CHARTS;
use coracle_apimachinery::ordering::Order;
use coracle_storage::live::Live;
use coracle_storage::objects::ObjectError;
use coracle_store::Store;
use parking_lot::RwLock;
use std::cmp::Reverse;
use std::collections::HashMap;
use std::sync::Arc;

/// A consistent picture of all kinds.
#[derive(Default)]
pub struct Snapshot {
    /// Groups in the order of discovery; core first.
    groups: Vec<Group>,
    index: HashMap<String, usize>,
    /// APIServices whose server is another one.
    remote: Vec<Arc<ApiService>>,
    /// Counts the changes, for the ETags of discovery.
    pub generation: u64,
}

/// One API group.
pub struct Group {
    /// Empty for core.
    pub name: String,
    /// Served versions, the preferred one first.
    pub versions: Vec<String>,
    /// In the order of discovery.
    pub resources: Vec<Arc<Resource>>,
    /// Versions of a custom kind have rows of their own.
    by_plural: HashMap<String, Vec<Arc<Resource>>>,
}

impl Group {
    /// The kinds with this version.
    pub fn of_version<'a>(&'a self, version: &'a str) -> impl Iterator<Item = &'a Arc<Resource>> {
        self.resources.iter().filter(move |r| r.serves(version))
    }
}

impl Snapshot {
    fn new(rows: impl IntoIterator<Item = Arc<Resource>>, services: Vec<Arc<ApiService>>, generation: u64) -> Snapshot {
        let mut snapshot = Snapshot { generation, ..Snapshot::default() };
        for mut row in rows {
            // Clients prefer `v1`, so the built-in one would bypass an installed metrics server that has only `v1beta1`.
            if row.answers == Some(Virtual::Usage)
                && services.iter().any(|service| service.remote.is_some() && service.group == *row.group)
            {
                Arc::make_mut(&mut row).versions.retain(|version| version != "v1");
            }
            let group = snapshot.group(&row.group);
            for version in &row.versions {
                if !group.versions.iter().any(|v| v == version) {
                    group.versions.push(version.to_string());
                }
            }
            group.by_plural.entry(row.plural.to_string()).or_default().push(row.clone());
            group.resources.push(row);
        }
        for service in services.iter().filter(|service| service.remote.is_some()) {
            let group = snapshot.group(&service.group);
            if !group.versions.contains(&service.version) {
                group.versions.push(service.version.clone());
            }
        }
        snapshot.sort(&services);
        snapshot.remote = services.into_iter().filter(|service| service.remote.is_some()).collect();
        snapshot
    }

    /// Brings groups and versions into the order that their APIServices give them.
    fn sort(&mut self, services: &[Arc<ApiService>]) {
        let known: HashMap<(&str, &str), (i64, i64)> = services
            .iter()
            .map(|one| ((&*one.group, &*one.version), (one.group_priority, one.version_priority)))
            .collect();
        let rank = |group: &str, version: &str| {
            let known = known.get(&(group, version)).filter(|_| group != REGISTRATION);
            known.copied().unwrap_or_else(|| priorities(group, version))
        };
        for group in &mut self.groups {
            group.resources.order_by(|a, b| a.plural.cmp(&b.plural));
            let name = group.name.clone();
            group.versions.order_by_key(|version| Reverse((rank(&name, version).1, version_rank(version))));
        }
        self.groups.sort_by_cached_key(|group| {
            let highest = group.versions.iter().map(|version| rank(&group.name, version).0).max();
            // kubectl resolves a plain name to the first group that has it, and the alphabet favours the obsolete one.
            let is_obsolete = group.name == TRAEFIK_2_GROUP;
            (!group.name.is_empty(), Reverse(highest), is_obsolete, group.name.clone())
        });
        self.index = self.groups.iter().enumerate().map(|(at, group)| (group.name.clone(), at)).collect();
    }

    fn group(&mut self, name: &str) -> &mut Group {
        let next = self.groups.len();
        let at = *self.index.entry(name.to_owned()).or_insert(next);
        if at == next {
            self.groups.push(Group {
                name: name.to_owned(),
                versions: Vec::new(),
                resources: Vec::new(),
                by_plural: HashMap::new(),
            });
        }
        &mut self.groups[at]
    }

    /// All groups, core first.
    pub fn groups(&self) -> impl Iterator<Item = &Group> {
        self.groups.iter().filter(|g| !g.versions.is_empty())
    }

    /// A group by name. Core, which most requests are for, needs no lookup.
    pub fn find_group(&self, name: &str) -> Option<&Group> {
        let at = if name.is_empty() { 0 } else { *self.index.get(name)? };
        self.groups.get(at).filter(|g| !g.versions.is_empty())
    }

    /// The kind at a URL.
    pub fn find(&self, group: &str, version: &str, plural: &str) -> Option<&Arc<Resource>> {
        self.find_group(group)?.by_plural.get(plural)?.iter().find(|r| r.serves(version))
    }

    /// APIServices whose server is another one.
    pub fn remote(&self) -> impl Iterator<Item = (&ApiService, &Remote)> {
        self.remote.iter().filter_map(|service| Some((&**service, service.remote.as_ref()?)))
    }

    /// The APIService of a group and version that another server answers for.
    pub fn find_remote(&self, group: &str, version: &str) -> Option<&Arc<ApiService>> {
        self.remote.iter().find(|service| service.group == group && service.version == version)
    }

    /// The same by the path of a request: all below `/apis/GROUP/VERSION`, and the OpenAPI v3 document.
    pub fn remote_at(&self, path: &str) -> Option<&Arc<ApiService>> {
        if self.remote.is_empty() {
            return None;
        }
        let path = path.trim_start_matches('/');
        let mut parts = path.strip_prefix("openapi/v3/").unwrap_or(path).strip_prefix("apis/")?.split('/');
        self.find_remote(parts.next()?, parts.next()?)
    }

    /// The kind by its name.
    pub fn find_kind(&self, group: &str, version: &str, kind: &str) -> Option<&Arc<Resource>> {
        self.find_group(group)?.resources.iter().find(|r| r.kind == kind && r.serves(version))
    }
}

/// Kubernetes' order of versions: v2 > v1 > v1beta2 > v1beta1 > v1alpha1 > anything else.
pub fn version_rank(version: &str) -> (u8, u32, u32) {
    let parse = || {
        let rest = version.strip_prefix('v')?;
        let digits = rest.find(|c: char| !c.is_ascii_digit()).unwrap_or(rest.len());
        let (major, stage) = rest.split_at(digits);
        let major = major.parse().ok()?;
        Some(match stage {
            "" => (3, major, 0),
            _ if stage.starts_with("beta") => (2, major, stage[4..].parse().ok()?),
            _ if stage.starts_with("alpha") => (1, major, stage[5..].parse().ok()?),
            _ => return None,
        })
    };
    parse().unwrap_or((0, 0, 0))
}

/// The registry: readers take a [`Snapshot`]. It has every definition and APIService that was stored before they asked.
pub struct Registry {
    current: RwLock<Current>,
    stored: Option<Stored>,
    /// The rows of bundled definitions, by the name of the definition.
    bundled: RwLock<Vec<(String, Arc<Resource>)>>,
}

/// What users add to the built-in rows.
struct Stored {
    definitions: Live<definitions::Index>,
    services: Live<aggregation::Index>,
}

struct Current {
    snapshot: Arc<Snapshot>,
    /// The generations of the definitions and APIServices that are in it.
    of: (u64, u64),
}

impl Default for Registry {
    fn default() -> Registry {
        let snapshot = Arc::new(Snapshot::new(RESOURCES.iter().cloned(), Vec::new(), 0));
        Registry { current: RwLock::new(Current { snapshot, of: (0, 0) }), stored: None, bundled: RwLock::default() }
    }
}

impl Registry {
    /// A registry that follows what a store has.
    pub fn new(store: Store) -> Registry {
        let definitions = Live::new(store.clone(), definitions::PREFIX);
        let services = Live::new(store, aggregation::PREFIX);
        Registry { stored: Some(Stored { definitions, services }), ..Registry::default() }
    }

    /// Serves the kind of a bundled definition whenever the store has no definition of its name.
    pub fn add_bundled(&self, definition: &Bundled) {
        self.bundled.write().extend(definition.rows().into_iter().map(|row| (definition.name.to_string(), row)));
        self.current.write().of = (u64::MAX, u64::MAX);
    }

    /// Whether the objects of this definition return to the bundled one when it is deleted. Deleting HelmCharts would uninstall
    /// their releases, although the built-in controller needs no definition.
    pub(crate) fn keeps_objects_of(&self, definition: &str) -> bool {
        self.bundled.read().iter().any(|(name, row)| name == definition && row.group == CHARTS.group)
    }

    /// The kinds as of now.
    pub fn snapshot(&self) -> Arc<Snapshot> {
        let read: Option<Result<_, ObjectError>> =
            self.stored.as_ref().map(|stored| Ok((stored.definitions.read()?, stored.services.read()?)));
        let (definitions, services) = match read {
            Some(Ok(stored)) => stored,
            Some(Err(error)) => {
                tracing::error!(%error, "the definitions of custom resources or the APIServices cannot be read");
                return self.current.read().snapshot.clone();
            }
            None => return self.current.read().snapshot.clone(),
        };
        let of = (definitions.generation, services.generation);
        let current = self.current.read();
        if current.of == of {
            return current.snapshot.clone();
        }
        drop(current);
        let mut current = self.current.write();
        if current.of != of {
            let bundled = self.bundled.read();
            let bundled = bundled.iter().filter(|(name, _)| !definitions.serves(name)).map(|(_, row)| row.clone());
            let rows = RESOURCES.iter().cloned().chain(definitions.rows()).chain(bundled);
            let generation = current.snapshot.generation + 1;
            *current = Current { snapshot: Arc::new(Snapshot::new(rows, services.services(), generation)), of };
        }
        current.snapshot.clone()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn finds_kinds_and_orders_versions() {
        let snapshot = Registry::default().snapshot();
        assert_eq!(snapshot.find("apps", "v1", "deployments").unwrap().kind, "Deployment");
        assert!(snapshot.find("apps", "v2", "deployments").is_none());
        assert_eq!(snapshot.find_group("autoscaling").unwrap().versions, ["v2", "v1"]);
        assert!(version_rank("v1") > version_rank("v1beta1") && version_rank("v1beta1") > version_rank("v1alpha9"));
        assert_eq!(snapshot.groups().next().unwrap().name, "");
    }
}
