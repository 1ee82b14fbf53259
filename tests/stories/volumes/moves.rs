//! Moves between nodes, which need no repository.

use serde_json::json;

use super::{BANK, Site, describe, furnish};
use crate::assert_eventually;
use crate::cluster::hosts::Role;

#[test]
fn an_application_moves_with_all_its_claims_and_can_return() {
    let mut site = Site::empty();
    site.add(Role::Server, &[], false);
    site.add(Role::Agent, &[], false);
    let (old, files) = (site.claim("db", "a1"), site.claim("files", "a1"));
    furnish(&files);
    let wanted = describe(&files);
    site.deploy(BANK, &["db", "files"], &json!({}));
    let ticks = site.await_bank("db", 0);

    site.refuses("move db --to absent", "the node \"absent\" does not exist");
    site.refuses("backup db", "set backup-to or volume-backup");
    site.kubectl("cordon s1");
    site.refuses("move db --to s1", "node s1 is cordoned");
    site.kubectl("uncordon s1");
    let bare = json!({"containers": [{"name": "c", "image": "coracle.local/hello"}], "volumes": [{"name": "v", "persistentVolumeClaim": {"claimName": "files"}}]});
    site.cluster
        .apply(0, &json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "bare"}, "spec": bare}).to_string());
    site.kubectl("wait pod/bare --for=condition=Ready --timeout=120s");
    site.refuses("move --from a1", "pod default/bare has no controller");
    site.kubectl("delete pod/bare --grace-period=1");

    assert!(site.volume("move --from a1").contains("default/files has moved from node a1 to node s1"));
    site.await_pod("app", Some("s1"));
    assert!(site.folder("db").starts_with(site.cluster.hosts[0].data_dir()) && !old.exists());
    assert_eq!(describe(&site.folder("files")), wanted);
    let stopped_at = site.hidden(".replaced-").iter().find_map(|folder| super::audit(folder).ok()).unwrap();
    assert!(stopped_at >= ticks && super::audit(&site.folder("db")).unwrap() >= stopped_at);
    site.await_bank("db", stopped_at);

    site.refuses("restore db --undo", "name all of them");
    site.volume("restore db files --undo");
    site.await_pod("app", Some("a1"));
    assert_eq!(describe(&files), wanted);
    site.await_tidy();

    // A stopped workload keeps its group and its constraints.
    site.kubectl("scale deployment/app --replicas=0");
    site.kubectl("wait --for=delete pods -lapp=app --timeout=120s");
    let limits = json!({"limits": [{"type": "Container", "defaultRequest": {"memory": "900Ti"}}]});
    let range = json!({"apiVersion": "v1", "kind": "LimitRange", "metadata": {"name": "huge"}, "spec": limits});
    site.cluster.apply(0, &range.to_string());
    site.refuses("move db --to s1", "Insufficient memory");
    site.kubectl("delete limitrange/huge");
    site.kubectl("set resources deployment/app --limits=cpu=9999");
    site.refuses(
        "move db --to s1",
        "default/db, default/files: pod default/app could not run on node s1: Insufficient cpu",
    );

    site.kubectl("delete deployment/app pvc/db pvc/files");
    assert_eventually!(120, "the former copies go with their volumes", {
        let _ = site.try_volume("purge --all --yes");
        let left = (site.hidden(""), site.kubectl("get pv -oname"));
        if left.0.is_empty() && left.1.is_empty() { Ok(()) } else { Err(format!("{left:?}")) }
    });
}

#[test]
fn a_restored_snapshot_finds_a_volume_that_was_moved_since() {
    let mut site = Site::empty();
    site.add(Role::Server, &[], false);
    site.add(Role::Agent, &[], false);
    site.claim("db", "s1");
    site.deploy(BANK, &["db"], &json!({}));
    let saved = site.cluster.hosts[0].coracle(&["snapshot", "save"]).unwrap();
    site.volume("move db --to a1");
    let ticks = site.await_bank("db", 0);
    site.cluster.hosts[0].coracle(&["snapshot", "restore", saved.split(' ').next().unwrap()]).unwrap();
    assert_eventually!(180, "the volume is found", {
        let found = site.try_volume("ls -o json")?;
        if found.contains("default/db was found on node a1") { Ok(()) } else { Err(found) }
    });
    site.await_pod("app", Some("a1"));
    site.await_bank("db", ticks);
}
