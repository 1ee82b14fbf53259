//! The storage drivers that keep state in objects of the cluster.

use std::collections::{BTreeMap, BTreeSet};

use super::state::State;

/// The name, [`Driver::is_volatile`], and the resources or whole groups. Kinds that hold only settings or capacity are left out.
const KNOWN: [(&str, bool, &str); 6] = [
    ("longhorn", true, "volumes.longhorn.io replicas.longhorn.io engines.longhorn.io"),
    ("linstor", true, "internal.linstor.linbit.com"),
    ("openebs", true, "cstor.openebs.io cstorvolumereplicas.openebs.io jivavolumes.openebs.io"),
    // Mayastor has the state of its replicas in an etcd of its own.
    ("openebs", false, "lvmvolumes.local.openebs.io zfsvolumes.zfs.openebs.io diskpools.openebs.io"),
    ("topolvm", false, "logicalvolumes.topolvm.io logicalvolumes.topolvm.cybozu.com"),
    // Ceph tracks its replicas itself, but Rook would bring back replaced monitors, an old version and old pool settings.
    (
        "ceph",
        false,
        "configmaps cephclusters.ceph.rook.io cephblockpools.ceph.rook.io cephfilesystems.ceph.rook.io cephobjectstores.ceph.rook.io",
    ),
];
/// The PersistentVolume is all that they know of a volume.
const STATELESS: [&str; 2] = ["nfs.csi.k8s.io", "smb.csi.k8s.io"];
/// Domains that unrelated projects share.
const SHARED_DOMAINS: [&str; 4] = ["k8s", "kubernetes", "github", "csi"];
/// The length from which the name or handle of a volume equals the name of another object only by intent.
const UNIQUE_LENGTH: usize = 32;

pub(super) struct Driver {
    pub name: String,
    /// Its objects may record which copy is current, so a new object and a changed status count too.
    pub is_volatile: bool,
    /// Resources and groups.
    kinds: BTreeSet<String>,
}

impl Driver {
    /// `resource` is written as in `replicas.longhorn.io`.
    pub fn owns(&self, resource: &str) -> bool {
        self.kinds.contains(resource) || self.kinds.contains(group(resource))
    }
}

/// The drivers that have objects in this cluster.
pub(super) fn of(state: &State) -> Vec<Driver> {
    let known = KNOWN.into_iter().map(|(name, is_volatile, kinds)| Driver {
        name: name.to_owned(),
        is_volatile,
        kinds: kinds.split(' ').map(str::to_owned).collect(),
    });
    known.chain(unknown(state)).filter(|driver| state.records.keys().any(|resource| driver.owns(resource))).collect()
}

pub(super) fn is_stateless(csi_driver: &str) -> bool {
    STATELESS.contains(&csi_driver)
}

/// Any other CSI driver is taken to own the groups of its vendor, and those with an object that is named after one of its volumes.
fn unknown(state: &State) -> Vec<Driver> {
    let mut volumes = BTreeMap::<&str, BTreeSet<&str>>::new();
    for (name, volume) in &state.volumes {
        if let Some(driver) = volume.csi_driver.as_deref() {
            let names = [name.as_str(), volume.place.address.as_str()];
            volumes.entry(driver).or_default().extend(names.into_iter().filter(|name| name.len() >= UNIQUE_LENGTH));
        }
    }
    volumes.retain(|driver, _| !is_stateless(driver) && !KNOWN.iter().any(|(name, ..)| mentions(driver, name)));
    let mut drivers = Vec::new();
    for (driver, names) in volumes {
        let is_volume = |subject: &String| subject.rsplit([' ', '/']).next().is_some_and(|name| names.contains(name));
        let owned =
            state.records.iter().filter(|(resource, all)| is_of_vendor(resource, driver) || all.keys().any(is_volume));
        let kinds = owned.map(|(resource, _)| group(resource).to_owned()).collect();
        drivers.push(Driver { name: driver.to_owned(), is_volatile: true, kinds });
    }
    drivers
}

/// As `directpvvolumes.directpv.min.io` is for `directpv-min-io`.
fn is_of_vendor(resource: &str, driver: &str) -> bool {
    let domain = group(resource).rsplit('.').nth(1);
    domain.is_some_and(|domain| !SHARED_DOMAINS.contains(&domain) && mentions(driver, domain))
}

fn mentions(driver: &str, word: &str) -> bool {
    driver.split('.').chain(driver.split(['.', '-'])).any(|part| part == word)
}

fn group(resource: &str) -> &str {
    resource.split_once('.').map_or("", |(_, group)| group)
}
