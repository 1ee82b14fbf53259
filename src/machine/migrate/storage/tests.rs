use coracle_apimachinery::client::Resource;
use coracle_apimachinery::client::resource::CONFIG_MAPS;
use coracle_apimachinery::json::text;
use coracle_apimachinery::volume::HELD_BY;
use serde_json::{Value, json};

use super::*;
use crate::switch::tests::journal;

const VOLUME: &str = "pvc-00000000-0000-0000-0000-000000000001";
const SAFE: [&str; 0] = [];

/// Its kind is the name of its resource.
fn record(resource: &str, name: &str, generation: u32, status: &str) -> Value {
    json!({"kind": resource, "metadata": {"name": name, "generation": generation}, "status": status})
}

fn csi(driver: &str) -> Value {
    json!({"kind": "PersistentVolume", "metadata": {"name": VOLUME}, "spec": {"csi": {"driver": driver, "volumeHandle": "h"}}})
}

fn local(name: &str, node: &str, path: &str) -> Value {
    let annotations = json!({"pv.kubernetes.io/provisioned-by": "rancher.io/local-path", "local.path.provisioner/selected-node": node});
    let term = json!({"matchExpressions": [{"key": "kubernetes.io/hostname", "operator": "In", "values": [node]}]});
    json!({"kind": "PersistentVolume", "metadata": {"name": name, "annotations": annotations},
        "spec": {"local": {"path": path}, "nodeAffinity": {"required": {"nodeSelectorTerms": [term]}}}})
}

fn claim(volume: &str) -> Value {
    json!({"kind": "PersistentVolumeClaim", "metadata": {"namespace": "shop", "name": "db"}, "spec": {"volumeName": volume}})
}

fn state(objects: &[Value]) -> State {
    let mut state = State::default();
    for object in objects {
        let resource = match text(object, "kind") {
            "PersistentVolume" => PERSISTENT_VOLUMES.clone(),
            "PersistentVolumeClaim" => PERSISTENT_VOLUME_CLAIMS.clone(),
            "ConfigMap" => CONFIG_MAPS.clone(),
            custom => {
                let (plural, group) = custom.split_once('.').unwrap();
                Resource { group: group.to_owned().into(), plural: plural.to_owned().into(), ..CONFIG_MAPS.clone() }
            }
        };
        state.add(&resource, object);
    }
    state
}

fn hazards(before: &[Value], now: &[Value]) -> Vec<Hazard> {
    hazard::find(&state(before), &Observation::Read(state(now)))
}

/// The names of the variants.
fn reasons(before: &[Value], now: &[Value]) -> Vec<String> {
    hazards(before, now).iter().map(|hazard| format!("{hazard:?}").split(' ').next().unwrap().to_owned()).collect()
}

#[test]
fn a_driver_blocks_by_the_changes_that_its_data_depends_on() {
    // Whether a change of the specification counts, and whether one of the status does.
    for (driver, resource, name, has_state, is_volatile) in [
        ("driver.longhorn.io", "replicas.longhorn.io", "a", true, true),
        ("driver.longhorn.io", "settings.longhorn.io", "a", false, false),
        ("linstor.csi.linbit.com", "resources.internal.linstor.linbit.com", "a", true, true),
        ("cstor.csi.openebs.io", "cstorvolumereplicas.cstor.openebs.io", "a", true, true),
        ("zfs.csi.openebs.io", "zfsvolumes.zfs.openebs.io", VOLUME, true, false),
        ("topolvm.io", "logicalvolumes.topolvm.io", VOLUME, true, false),
        ("rook-ceph.rbd.csi.ceph.com", "cephclusters.ceph.rook.io", "a", true, false),
        ("directpv-min-io", "directpvvolumes.directpv.min.io", "a", true, true),
        ("csi.big-disk.example", "copies.storage.big-disk.example", "a", true, true),
        ("csi.example.com", "copies.other.org", VOLUME, true, true),
        ("csi.example.com", "certificates.cert-manager.io", "a", false, false),
        ("hostpath.csi.k8s.io", "volumesnapshots.snapshot.storage.k8s.io", "a", false, false),
        ("nfs.csi.k8s.io", "backups.other.org", VOLUME, false, false),
    ] {
        let old = record(resource, name, 1, "healthy");
        let before = [csi(driver), old.clone()];
        let blocks = |now: &[Value]| reasons(&before, now) == ["DriverChanged"];
        assert_eq!(reasons(&before, &before), SAFE, "{resource}");
        assert_eq!(blocks(&[record(resource, name, 2, "healthy")]), has_state, "{resource}");
        assert_eq!(blocks(&[]), has_state, "{resource}");
        assert_eq!(blocks(&[record(resource, name, 1, "failed")]), is_volatile, "{resource}");
        assert_eq!(blocks(&[old, record(resource, "new", 1, "healthy")]), is_volatile, "{resource}");

        let unreadable =
            hazard::find(&state(&before), &Observation::Unreadable { cause: String::new(), in_place: BTreeSet::new() });
        assert_eq!(unreadable.len(), usize::from(has_state), "{resource}");
        let mut findings = Report::default();
        report(&state(&before), &mut findings);
        assert_eq!(announced(&findings).len(), usize::from(has_state), "{resource}");
    }
}

#[test]
fn a_replaced_monitor_of_ceph_blocks() {
    let monitors = |list: &str, last: &str| {
        [
            json!({"kind": "ConfigMap", "metadata": {"name": "rook-ceph-mon-endpoints"}, "data": {"data": list, "maxMonId": last}}),
        ]
    };
    assert_eq!(reasons(&monitors("a,b", "1"), &monitors("b,a", "1")), SAFE);
    assert_eq!(reasons(&monitors("a,b", "1"), &monitors("a,c", "2")), ["DriverChanged"]);
}

#[test]
fn a_claim_blocks_unless_its_data_is_where_k3s_expects_it() {
    let old = || local("a", "s1", "/data/a");
    let before = [claim("a"), old()];
    assert_eq!(reasons(&before, &before), SAFE);
    assert_eq!(reasons(&before, &[old()]), SAFE);
    assert_eq!(reasons(&before, &[claim("b"), local("b", "s1", "/data/a")]), SAFE);
    assert_eq!(reasons(&before, &[claim("a"), local("a", "s2", "/data/a")]), ["Moved"]);
    assert_eq!(reasons(&before, &[local("a", "s1", "/other/a")]), ["Moved"]);
    assert_eq!(reasons(&before, &[claim("b"), old(), local("b", "s1", "/data/b")]), ["Replaced"]);
    assert_eq!(reasons(&before, &[]), ["Deleted"]);
    let mut held = old();
    held["metadata"]["annotations"][HELD_BY] = "restore-1".into();
    assert_eq!(reasons(&before, &[claim("a"), held]), ["Restoring"]);

    let mut ephemeral = claim("a");
    ephemeral["metadata"]["ownerReferences"] = json!([{"kind": "Pod", "controller": true}]);
    assert_eq!(reasons(&[ephemeral, old()], &[]), SAFE);
    let mut share = csi("nfs.csi.k8s.io");
    share["spec"]["persistentVolumeReclaimPolicy"] = "Retain".into();
    assert_eq!(reasons(&[claim(VOLUME), share], &[]), SAFE);
}

#[test]
fn without_an_api_only_a_folder_on_the_only_server_is_evidence() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().to_str().unwrap();
    for (node, path, other_server, is_safe) in [
        ("s1", path, None, true),
        ("s1", "/nonexistent/a", None, false),
        ("agent", path, None, false),
        ("s1", path, Some("s2".to_owned()), false),
    ] {
        let mut journal = journal("s1", Step::Migrated);
        journal.progress.servers.extend(other_server);
        let before = state(&[claim("a"), local("a", node, path)]);
        let found = hazard::find(
            &before,
            &Observation::Unreadable { cause: String::new(), in_place: in_place(&journal, &before) },
        );
        assert_eq!(found.is_empty(), is_safe, "{node} {path}");
    }
}

#[test]
fn without_the_first_server_a_driver_blocks_from_the_switch_to_the_commit_of_the_revert() {
    for (step, blocks) in
        [(Step::Gather, false), (Step::AwaitServers, true), (Step::Migrated, true), (Step::AwaitMachines, false)]
    {
        let mut journal = journal("s2", step);
        assert!(verify_without_first(&journal, &BTreeSet::new()).is_ok());
        journal.offer.storage = Some(["longhorn".to_owned()].into());
        assert_eq!(verify_without_first(&journal, &BTreeSet::new()).is_err(), blocks, "{step:?}");
    }
}

#[test]
fn the_migration_of_an_earlier_release_is_judged_by_its_allowed_drivers() {
    let mut journal = journal("s1", Step::Migrated);
    journal.allowed_drivers = vec!["nfs.csi.k8s.io".to_owned(), "driver.longhorn.io".to_owned()];
    assert_eq!(unrecorded(&journal), [Hazard::Unrecorded { driver: "driver.longhorn.io".to_owned() }]);
}

#[test]
fn each_hazard_is_accepted_by_its_own_name() {
    let before = [claim("a"), local("a", "s1", "/data/a"), record("replicas.longhorn.io", "r", 1, "")];
    let decide = |names: &[&str]| {
        let found = hazards(&before, &[local("a", "s2", "/data/a")]);
        Refusal::unless_accepted(found, &names.iter().map(ToString::to_string).collect())
    };
    let refusal = decide(&["longhorn", "local-path"]).unwrap_err().to_string();
    assert!(refusal.contains("coracle volume restore shop/db --node s1"), "{refusal}");
    assert!(refusal.ends_with("add:\n  --accept-stale-storage shop/db"), "{refusal}");
    assert!(refusal.contains("\"local-path\" matches no driver or claim"), "{refusal}");
    assert!(!refusal.contains("\"longhorn\" matches no"), "{refusal}");
    assert!(decide(&["longhorn", "shop/db"]).is_ok());
}

#[test]
fn a_folder_is_no_evidence_once_its_claim_has_a_newer_one() {
    let base = tempfile::tempdir().unwrap();
    let before = state(&[claim("a"), local("a", "s1", base.path().join("a_shop_db").to_str().unwrap())]);
    for (folder, is_current) in [("a_shop_db", true), ("b_shop_web", true), ("c_shop_db", false)] {
        std::fs::create_dir(base.path().join(folder)).unwrap();
        assert_eq!(in_place(&journal("s1", Step::Migrated), &before).contains("shop/db"), is_current, "{folder}");
    }
}
