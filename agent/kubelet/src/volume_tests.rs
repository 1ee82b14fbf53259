//! From the volume sources of a pod, and of its PersistentVolumes, to what the node makes of them.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

use coracle_common::pod::containers;
use coracle_volumes::pod_volumes::{Fetched, needs_first_refresh, watched};
use coracle_volumes::record::Record;
use coracle_volumes::{Mounted, PodVolumes};
use k8s_openapi::api::core::v1::Pod;
use serde_json::{Value, json};

use crate::testing::TestNode;

const CLAIM: &str = "/api/v1/namespaces/default/persistentvolumeclaims/claim";

/// A pod that mounts the volume `v` of this source; `spec` replaces other parts.
fn pod(mut source: Value, spec: &Value) -> Pod {
    source["name"] = json!("v");
    let container = json!({"name": "c", "volumeMounts": [{"name": "v", "mountPath": "/v"}]});
    let mut whole = json!({"nodeName": "node", "containers": [container], "volumes": [source]});
    spec.as_object().unwrap().iter().for_each(|(key, value)| whole[key] = value.clone());
    serde_json::from_value(json!({"metadata": {"name": "p", "namespace": "default", "uid": "u"}, "spec": whole}))
        .unwrap()
}

/// A pod whose claim is bound to a PersistentVolume of this specification.
fn claiming(node: &TestNode, volume: &Value, read_only: bool, spec: &Value) -> Pod {
    node.api.put(CLAIM, json!({"spec": {"volumeName": "pv"}, "status": {"phase": "Bound"}}));
    node.api.put("/api/v1/persistentvolumes/pv", json!({"spec": volume}));
    pod(json!({"persistentVolumeClaim": {"claimName": "claim", "readOnly": read_only}}), spec)
}

async fn made(node: &TestNode, pod: &Pod) -> Result<Mounted, String> {
    let mut volumes = PodVolumes::default();
    match volumes.set_up(&node.context.volumes, pod, &[]).await.pop() {
        Some((_, error)) => Err(error.to_string()),
        None => Ok(volumes.mounted()["v"].clone()),
    }
}

/// The record of the volume, which is all that its mount is made from.
async fn record(node: &TestNode, pod: &Pod) -> Result<Value, String> {
    let volume = &containers::spec(pod).volumes.as_ref().unwrap()[0];
    let record = PodVolumes::default().resolve(&node.context.volumes, pod, volume, &[], &mut Fetched::default()).await;
    record.map(|record| json!(record)).map_err(|error| error.to_string())
}

fn mode(path: impl AsRef<Path>) -> u32 {
    fs::metadata(path).unwrap().permissions().mode() & 0o7777
}

#[tokio::test]
async fn a_source_without_a_plugin_is_refused_by_name() {
    let (node, schema) = (TestNode::without_manager(), coracle_schema::builtin());
    let sources = |of: &str, supported: &'static str| {
        let (.., id) = schema.structs().find(|(_, name, _)| *name == of).unwrap();
        let names = schema.fields(id).iter().map(|field| schema.field_name(field));
        names.filter(move |name| !supported.split(' ').any(|known| known == *name))
    };
    let supported =
        "configMap csi downwardAPI emptyDir ephemeral hostPath image nfs persistentVolumeClaim projected secret";
    for name in sources("VolumeSource", supported) {
        let error = made(&node, &pod(json!({name: {}}), &json!({}))).await.unwrap_err();
        assert!(error.starts_with(&format!("the volume source {name} is not supported")), "{error}");
    }
    for name in sources("PersistentVolumeSource", "csi hostPath local nfs") {
        let error = made(&node, &claiming(&node, &json!({name: {}}), false, &json!({}))).await.unwrap_err();
        assert!(error.starts_with(&format!("the volume source {name} is not supported")), "{error}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_volume_that_no_container_uses_holds_nothing_up() {
    let node = TestNode::new();
    let volumes =
        json!([{"name": "s", "secret": {"secretName": "absent"}}, {"name": "i", "image": {"reference": "missing/i"}}]);
    node.start("p", json!({"containers": [{"name": "a", "image": "app"}], "volumes": volumes}));
    node.until("running", |node| node.runtime.running_containers() == ["a"]).await;
    assert!(watched(&node.api.pod("p").unwrap()).is_empty());
}

#[tokio::test]
async fn paths_of_items_are_cleaned_and_secrets_lie_in_a_sticky_folder() {
    let node = TestNode::without_manager();
    node.api.put("/api/v1/namespaces/default/secrets/s", json!({"data": {"key": "YQ=="}}));
    let items = json!([{"key": "key", "path": "./one", "mode": 0o400}, {"key": "key", "path": "dir//./two/"}]);
    let pod = pod(json!({"secret": {"secretName": "s", "items": items}}), &json!({}));
    let root = made(&node, &pod).await.unwrap().path;
    assert_eq!((mode(&root), mode(root.join("one")), mode(root.join("dir/two"))), (0o1777, 0o400, 0o644));
    // As after a crash between the switch of `..data` and the links.
    fs::remove_file(root.join("one")).unwrap();
    made(&node, &pod).await.unwrap();
    assert_eq!(fs::read(root.join("one")).unwrap(), b"a");
}

#[tokio::test]
async fn a_token_is_requested_for_the_account_audience_and_lifetime() {
    let node = TestNode::without_manager();
    let token = json!({"serviceAccountToken": {"path": "t", "audience": "vault", "expirationSeconds": 700}});
    // This API stores the request and issues nothing.
    made(&node, &pod(json!({"projected": {"sources": [token]}}), &json!({"serviceAccountName": "app"})))
        .await
        .unwrap_err();
    let request = node.api.get("/api/v1/namespaces/default/serviceaccounts/app/token/app").unwrap();
    assert_eq!(
        (&request["spec"]["audiences"], &request["spec"]["expirationSeconds"]),
        (&json!(["vault"]), &json!(700))
    );
}

#[test]
fn the_files_of_an_adopted_pod_are_refreshed_whatever_its_watches_report() {
    let (token, map) = (json!({"serviceAccountToken": {"path": "t"}}), json!({"configMap": {"name": "m"}}));
    for sources in [json!([token]), json!([token, map]), json!([map])] {
        let mut pod = pod(json!({"projected": {"sources": sources}}), &json!({}));
        assert!(!needs_first_refresh(&pod), "{sources}");
        pod.status = serde_json::from_value(json!({"startTime": "2026-01-01T00:00:00Z"})).unwrap();
        assert!(needs_first_refresh(&pod), "{sources}");
    }
}

#[tokio::test]
async fn the_medium_and_the_limits_decide_what_an_empty_dir_is() {
    let node = TestNode::without_manager();
    node.context.node.write().allocatable = serde_json::from_value(json!({"memory": "1Gi"})).unwrap();
    let of = async |source: Value, resources: Value| {
        let spec = json!({"containers": [{"name": "c", "resources": {"limits": resources}}]});
        let record = record(&node, &pod(json!({"emptyDir": source}), &spec)).await?;
        Ok::<_, String>((record["emptyDir"]["size"].as_i64(), record["emptyDir"]["page_size"].as_i64()))
    };
    assert_eq!(of(json!({"medium": "Memory"}), json!({})).await, Ok((Some(1 << 30), None)));
    assert_eq!(of(json!({"medium": "Memory"}), json!({"memory": "4Mi"})).await, Ok((Some(4 << 20), None)));
    assert_eq!(of(json!({"medium": "Memory", "sizeLimit": "1Mi"}), json!({})).await, Ok((Some(1 << 20), None)));
    let (small, both) = (json!({"hugepages-2Mi": "4Mi"}), json!({"hugepages-2Mi": "4Mi", "hugepages-1Gi": "1Gi"}));
    assert_eq!(of(json!({"medium": "HugePages"}), small.clone()).await, Ok((None, Some(2 << 20))));
    assert_eq!(of(json!({"medium": "HugePages-1Gi"}), both.clone()).await, Ok((None, Some(1 << 30))));
    assert!(of(json!({"medium": "HugePages"}), both).await.unwrap_err().contains("multiple huge page sizes"));
    assert!(of(json!({"medium": "HugePages-1Gi"}), small).await.unwrap_err().contains("no resource request"));
    assert!(of(json!({"medium": "Tape"}), json!({})).await.unwrap_err().contains("not supported"));
}

#[tokio::test]
async fn a_claim_leads_to_a_folder_or_an_export() {
    let (node, folder) = (TestNode::without_manager(), tempfile::tempdir().unwrap());
    for (kind, read_only) in [("hostPath", true), ("local", false), ("local", true)] {
        let pod = claiming(&node, &json!({kind: {"path": folder.path()}}), read_only, &json!({}));
        assert_eq!(
            made(&node, &pod).await,
            Ok(Mounted {
                path: folder.path().to_owned(),
                read_only,
                is_write_protected: read_only && kind == "local",
                ..Mounted::default()
            })
        );
    }
    let nfs = json!({"nfs": {"server": "127.0.0.7", "path": "/export", "readOnly": true}});
    for pod in [pod(nfs.clone(), &json!({})), claiming(&node, &nfs, false, &json!({}))] {
        let record = record(&node, &pod).await.unwrap();
        assert_eq!((&record["nfs"]["source"], &record["nfs"]["address"]), (&nfs["nfs"], &json!("127.0.0.7")));
        assert!(serde_json::from_value::<Record>(record).unwrap().volume().mounted().read_only);
    }
}

#[tokio::test]
async fn a_local_volume_is_a_folder_or_a_raw_device_and_is_never_formatted() {
    let (node, folder) = (TestNode::without_manager(), tempfile::tempdir().unwrap());
    let file = folder.path().join("disk");
    fs::write(&file, "").unwrap();
    let formatted = claiming(&node, &json!({"local": {"path": file, "fsType": "ext4"}}), false, &json!({}));
    assert!(made(&node, &formatted).await.unwrap_err().contains("does not format"));
    let user = json!({"containers": [{"name": "c", "volumeDevices": [{"name": "v", "devicePath": "/dev/v"}]}]});
    let raw = claiming(&node, &json!({"local": {"path": file}, "volumeMode": "Block"}), false, &user);
    assert_eq!(record(&node, &raw).await.unwrap()["local"]["block"], true);
    assert!(made(&node, &raw).await.unwrap_err().contains("is not a block device"));
}

#[tokio::test]
async fn a_volume_of_another_node_is_not_mounted() {
    let (node, folder) = (TestNode::without_manager(), tempfile::tempdir().unwrap());
    node.api.put("/api/v1/nodes/node", json!({"metadata": {"name": "node", "labels": {"rack": "a"}}}));
    for (rack, is_mounted) in [("b", false), ("a", true)] {
        let terms = json!([{"matchExpressions": [{"key": "rack", "operator": "In", "values": [rack]}]}]);
        let volume =
            json!({"local": {"path": folder.path()}, "nodeAffinity": {"required": {"nodeSelectorTerms": terms}}});
        assert_eq!(made(&node, &claiming(&node, &volume, false, &json!({}))).await.is_ok(), is_mounted);
    }
}

#[tokio::test]
async fn the_change_policy_spares_a_volume_whose_root_has_the_group() {
    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("file");
    fs::write(&file, "").unwrap();
    for (policy, expected) in [("OnRootMismatch", 0o660), ("OnRootMismatch", 0o600), ("Always", 0o660)] {
        fs::set_permissions(&file, fs::Permissions::from_mode(0o600)).unwrap();
        let security = json!({"fsGroup": nix::unistd::getgid().as_raw(), "fsGroupChangePolicy": policy});
        let (node, volume) = (TestNode::without_manager(), json!({"local": {"path": folder.path()}}));
        made(&node, &claiming(&node, &volume, false, &json!({"securityContext": security}))).await.unwrap();
        assert_eq!(mode(&file), expected, "{policy}");
    }
}

#[tokio::test]
async fn a_refresh_is_retried_unless_a_watch_reports_the_end_of_its_failure() {
    const MAP: &str = "/api/v1/namespaces/default/configmaps/m";
    let (node, pod) = (TestNode::without_manager(), pod(json!({"configMap": {"name": "m"}}), &json!({})));
    node.api.put(MAP, json!({"data": {"key": "old"}}));
    let (root, mut volumes) = (made(&node, &pod).await.unwrap().path, PodVolumes::default());
    let mut refresh =
        async || (volumes.refresh(&node.context.volumes, &pod, &[]).await.len(), volumes.renew_at().is_some());
    node.api.put(MAP, json!({"data": {"key": "new"}}));
    fs::create_dir(root.join("..data_tmp")).unwrap();
    assert_eq!(refresh().await, (1, true));
    fs::remove_dir(root.join("..data_tmp")).unwrap();
    assert_eq!(refresh().await, (0, false));
    assert_eq!(fs::read(root.join("key")).unwrap(), b"new");
    node.api.remove(MAP);
    assert_eq!(refresh().await, (1, false));
}
