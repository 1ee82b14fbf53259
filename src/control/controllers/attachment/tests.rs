use coracle_apimachinery::client::Resource;

use super::*;
use crate::testing::{cache, scripted};

/// Adds a pod, its claim and their volume, all of one name. The object of the resource `broken` cannot be decoded.
fn add_workload(api: &Api, name: &str, broken: Option<&Resource>) {
    let volumes = json!([{"name": "v", "persistentVolumeClaim": {"claimName": name}}]);
    let volume = json!({"csi": {"driver": "d", "volumeHandle": name}, "claimRef": {"namespace": "n", "name": name}});
    for (resource, mut object, field) in [
        (&PODS, json!({"spec": {"nodeName": "node", "volumes": volumes}}), "hostname"),
        (&PERSISTENT_VOLUME_CLAIMS, json!({"spec": {"volumeName": name}, "status": {"phase": "Bound"}}), "volumeMode"),
        (&PERSISTENT_VOLUMES, json!({"spec": volume}), "volumeMode"),
    ] {
        if broken == Some(resource) {
            object["spec"][field] = json!(1);
        }
        cache(api, resource, name, object);
    }
}

/// The methods of the requests until after [`UNMOUNT_TIMEOUT`]. The node is not ready, has the volume `old` mounted, and needs `new`.
async fn requests(attached: serde_json::Value, prepare: impl FnOnce(&Api)) -> Vec<String> {
    let response = json!({"metadata": {"name": "written", "resourceVersion": "2"}});
    let (api, events, requests) = scripted(vec![(200, response.to_string()); 8]);
    let controller = Attachments {
        api: api.clone(),
        events,
        queue: Arc::default(),
        nodes: api.informers().of(&NODES),
        pods: api.informers().of(&PODS),
        claims: api.informers().of(&PERSISTENT_VOLUME_CLAIMS),
        volumes: api.informers().of(&PERSISTENT_VOLUMES),
        drivers: api.informers().of(&CSI_DRIVERS),
        attachments: api.informers().of(&VOLUME_ATTACHMENTS),
        blocked: Mutex::default(),
        deadlines: Mutex::default(),
    };
    let old = unique_name("d", "old");
    let status = json!({"volumesInUse": [old], "volumesAttached": [{"name": old, "devicePath": ""}]});
    cache(&api, &NODES, "node", json!({"status": status}));
    let attachment = json!({"spec": {"nodeName": "node"}, "status": {"attached": attached}});
    cache(&api, &VOLUME_ATTACHMENTS, &attachment_name(&old, "node"), attachment);
    add_workload(&api, "new", None);
    prepare(&api);
    for _ in 0..2 {
        let result = controller.sync(&Key::new("", "node")).await;
        assert!(matches!(result, Ok(_) | Err(ReconcileError::Decode(_))));
        tokio::time::advance(UNMOUNT_TIMEOUT).await;
    }
    requests.lock().iter().map(|request| request.split(' ').next().unwrap().to_owned()).collect()
}

#[tokio::test(start_paused = true)]
async fn an_undecodable_pod_claim_or_volume_stays_attached_while_others_are_attached() {
    assert_eq!(requests(json!(true), |_| {}).await, ["POST", "PATCH", "DELETE", "POST"], "no pod needs it");
    for broken in [&PODS, &PERSISTENT_VOLUME_CLAIMS, &PERSISTENT_VOLUMES] {
        let sent = requests(json!(true), |api| add_workload(api, "old", Some(broken))).await;
        assert_eq!(sent, ["POST", "POST"], "{broken}");
    }
}

#[tokio::test(start_paused = true)]
async fn an_undecodable_attachment_is_kept_but_not_reported_as_attached() {
    let sent = requests(json!("yes"), |api| add_workload(api, "old", None)).await;
    assert_eq!(sent, ["PATCH", "POST", "PATCH", "POST"]);
}
