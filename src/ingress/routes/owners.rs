//! Which namespace may use which host name.
//!
//! A name belongs to the namespace that used it first, for as long as it uses it. The age of objects cannot show that alone, because
//! an old object can be edited to name another's host. The leader therefore records the owners, and recorded owners precede all others.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use coracle_apimachinery::ordering::{Gather, Order};
use serde_json::Value;

use crate::objects::{Kind, Objects, annotation};
use crate::table::{Host, Name};

/// On an Ingress or Gateway: the namespaces that may also use its host names, separated by commas, or `*`.
pub const SHARE_ANNOTATION: &str = "coracle.io/share-hosts-with";
/// The key in [`config_map`]. Each line is a host name and its namespace.
pub const KEY: &str = "owners";

/// Host names of one namespace.
pub(crate) const HOSTS_MAX: usize = 2_000;
/// Namespaces that one annotation may list.
const SHARES_MAX: usize = 100;
/// Bytes of the record, which must fit a ConfigMap. Names beyond it are owned by age.
const RECORD_MAX: usize = 900 * 1024;

/// The ConfigMap in which the leader records the owners.
pub fn config_map() -> Name {
    Name::new("kube-system", "coracle-ingress-hosts")
}

/// An object's use of a host name.
#[derive(Clone, Debug)]
pub(crate) struct Claim {
    /// [`Host::Any`] claims nothing.
    pub host: Host,
    pub namespace: String,
    /// The object's creation time.
    pub created: String,
    /// Namespaces that may use the name too; `*` is all.
    pub shared_with: Arc<[String]>,
}

/// The namespaces that an object lists in [`SHARE_ANNOTATION`].
pub(crate) fn shared_with(object: &Value) -> Vec<String> {
    let list = annotation(object, SHARE_ANNOTATION).unwrap_or_default().split(',').map(str::trim);
    list.filter(|name| !name.is_empty()).take(SHARES_MAX).map(str::to_owned).collect()
}

/// The namespace that holds a host name.
#[derive(Debug)]
pub(crate) struct Owner {
    pub namespace: String,
    shared_with: Vec<Arc<[String]>>,
}

impl Owner {
    pub(crate) fn permits(&self, namespace: &str) -> bool {
        self.namespace == namespace
            || self.shared_with.iter().flat_map(|list| list.iter()).any(|other| other == "*" || other == namespace)
    }

    fn share(&mut self, list: &Arc<[String]>) {
        if !list.is_empty() && !self.shared_with.contains(list) {
            self.shared_with.push(list.clone());
        }
    }
}

/// The owner of every name in use.
#[derive(Debug, Default)]
pub(crate) struct Owners {
    by_host: BTreeMap<Host, Owner>,
    record: String,
}

impl Owners {
    /// Grants the claims that are recorded, and then the others by age.
    pub(crate) fn decide(objects: &Objects, mut claims: Vec<Claim>) -> Self {
        let stored = objects.get(Kind::ConfigMap, &config_map()).and_then(|map| map["data"][KEY].as_str());
        let recorded: BTreeSet<&str> = stored.unwrap_or_default().lines().gather();
        claims.retain(|claim| claim.host != Host::Any);
        claims.order_by(|a, b| a.created.cmp(&b.created));
        let (old, new): (Vec<_>, Vec<_>) = claims.iter().partition(|claim| recorded.contains(line(claim).as_str()));

        let mut owners = Self::default();
        let mut counts = BTreeMap::<&str, usize>::new();
        let (mut lines, mut size) = (BTreeSet::new(), 0);
        let ordered = old.into_iter().map(|claim| (claim, true)).chain(new.into_iter().map(|claim| (claim, false)));
        for (claim, is_recorded) in ordered {
            if let Some(owner) = owners.by_host.get_mut(&claim.host) {
                if owner.namespace == claim.namespace {
                    owner.share(&claim.shared_with);
                }
                continue;
            }
            let count = counts.entry(&claim.namespace).or_default();
            let is_free = is_recorded || owners.of(&claim.host).is_none_or(|wider| wider.permits(&claim.namespace));
            if !is_free || *count >= HOSTS_MAX {
                continue;
            }
            *count += 1;
            let mut owner = Owner { namespace: claim.namespace.clone(), shared_with: Vec::new() };
            owner.share(&claim.shared_with);
            owners.by_host.insert(claim.host.clone(), owner);
            let line = line(claim) + "\n";
            size += line.len();
            if size <= RECORD_MAX {
                lines.insert(line);
            }
        }
        owners.record = lines.into_iter().collect();
        owners
    }

    /// The owner of the most specific name that covers `host`.
    pub(crate) fn of(&self, host: &Host) -> Option<&Owner> {
        self.by_host.get(host).or_else(|| host.covering().iter().find_map(|wider| self.by_host.get(wider)))
    }

    /// Whether `namespace` may use a name that it has claimed. The error is a message for users.
    pub(crate) fn check(&self, namespace: &str, host: &Host) -> Result<(), String> {
        match self.of(host) {
            Some(owner) if owner.permits(namespace) => Ok(()),
            Some(owner) => Err(format!(
                "host {host} belongs to namespace {}; to share it, annotate the Ingress or Gateway there with \
                 {SHARE_ANNOTATION}={namespace}",
                owner.namespace
            )),
            None if *host == Host::Any => Ok(()),
            None => Err(format!("host {host} is not served: a namespace can have at most {HOSTS_MAX} host names")),
        }
    }

    pub(crate) fn hosts(&self) -> impl Iterator<Item = (&Host, &Owner)> {
        self.by_host.iter()
    }

    /// The text for [`KEY`].
    pub(crate) fn into_record(self) -> String {
        self.record
    }
}

/// A wildcard of the Gateway API covers more than that of an Ingress, and is recorded with two stars.
fn line(claim: &Claim) -> String {
    let star = if matches!(claim.host, Host::Suffix(_)) { "*" } else { "" };
    format!("{star}{} {}", claim.host, claim.namespace)
}
