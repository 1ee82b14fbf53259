//! ResourceClaims through the API server, the claim controller and the scheduler.

use super::*;

const API: &str = "/apis/resource.k8s.io/v1";
const CLAIMS: &str = "/apis/resource.k8s.io/v1/namespaces/default/resourceclaims";
const QUOTAS: &str = "/api/v1/namespaces/default/resourcequotas";

fn one_device() -> Value {
    json!({"devices": {"requests": [{"name": "r", "exactly": {"deviceClassName": "gpu"}}]}})
}

fn pod_with(name: &str, mut claim: Value, node: Value) -> Value {
    claim["name"] = json!("gpu");
    json!({"metadata": {"name": name},
        "spec": {"nodeName": node, "containers": [{"name": "c", "image": "i"}], "resourceClaims": [claim]}})
}

async fn offer_one_device(cluster: &Cluster) {
    cluster.post(&format!("{API}/deviceclasses"), json!({"metadata": {"name": "gpu"}, "spec": {}})).await;
    let pool = json!({"name": "p", "resourceSliceCount": 1});
    let spec = json!({"driver": "gpu.org", "nodeName": "one", "pool": pool, "devices": [{"name": "d"}]});
    cluster.post(&format!("{API}/resourceslices"), json!({"metadata": {"name": "s"}, "spec": spec})).await;
}

#[tokio::test]
async fn pods_take_turns_on_a_device_with_claims_from_a_template() {
    let cluster = Cluster::start().await;
    let pod = |name| pod_with(name, json!({"resourceClaimTemplateName": "gpu"}), Value::Null);
    let waits_for = |text: &'static str| {
        move |pod: &Value| pod["status"]["conditions"][0]["message"].as_str().is_some_and(|all| all.contains(text))
    };
    cluster.post(PODS, pod("a")).await;
    let template =
        json!({"metadata": {"name": "gpu"}, "spec": {"metadata": {"labels": {"x": "y"}}, "spec": one_device()}});
    cluster.post(&format!("{API}/namespaces/default/resourceclaimtemplates"), template).await;
    cluster.eventually(&format!("{PODS}/a"), waits_for("device class gpu does not exist")).await;
    offer_one_device(&cluster).await;
    let bound = cluster.eventually(&format!("{PODS}/a"), |pod| pod["spec"]["nodeName"] == "one").await;
    let name = bound["status"]["resourceClaimStatuses"][0]["resourceClaimName"].as_str().unwrap();
    let claim = cluster.get(&format!("{CLAIMS}/{name}")).await;
    assert_eq!(claim["status"]["reservedFor"][0]["uid"], bound["metadata"]["uid"]);
    assert_eq!(claim["metadata"]["labels"]["x"], "y");

    cluster.post(PODS, pod("b")).await;
    cluster.eventually(&format!("{PODS}/b"), waits_for("1 cannot allocate all claims")).await;
    cluster.merge(&format!("{PODS}/a/status"), json!({"status": {"phase": "Succeeded"}})).await;
    cluster.eventually(&format!("{PODS}/b"), |pod| pod["spec"]["nodeName"] == "one").await;
    cluster.eventually(CLAIMS, |claims| count(claims) == 1).await;
    cluster.delete(&format!("{PODS}/b"), json!({"gracePeriodSeconds": 0})).await;
    cluster.eventually(CLAIMS, |claims| count(claims) == 0).await;
}

#[tokio::test]
async fn a_shared_claim_is_protected_until_its_last_pod_has_gone() {
    let cluster = Cluster::start().await;
    offer_one_device(&cluster).await;
    let path = format!("{CLAIMS}/shared");
    let consumers =
        |count: usize| move |claim: &Value| claim["status"]["reservedFor"].as_array().map(Vec::len) == Some(count);
    for index in 0..10 {
        // The first bypasses the scheduler.
        let node = json!((index == 0).then_some("one"));
        cluster.post(PODS, pod_with(&format!("p{index}"), json!({"resourceClaimName": "shared"}), node)).await;
    }
    cluster.post(CLAIMS, json!({"metadata": {"name": "shared"}, "spec": one_device()})).await;
    cluster.eventually(&path, consumers(10)).await;
    let report = json!([{"driver": "gpu.org", "pool": "p", "device": "d", "data": {"healthy": true}}]);
    cluster.merge(&format!("{path}/status"), json!({"status": {"devices": report}})).await;
    cluster.delete(&path, json!({})).await;
    for index in 0..10 {
        cluster.eventually(&path, consumers(10 - index)).await;
        cluster.delete(&format!("{PODS}/p{index}"), json!({"gracePeriodSeconds": 0})).await;
    }
    cluster.eventually(CLAIMS, |claims| count(claims) == 0).await;
}

#[tokio::test]
async fn selectors_and_the_status_of_claims_are_validated() {
    let cluster = Cluster::start().await;
    let class = json!({"metadata": {"name": "gpu"}, "spec": {"selectors": [{"cel": {"expression": "device.vendor"}}]}});
    let (code, message) = cluster.call("POST", &format!("{API}/deviceclasses"), "application/json", class).await;
    assert!(code == 422 && message.to_string().contains("undefined field 'vendor'"), "{message}");
    cluster.post(CLAIMS, json!({"metadata": {"name": "c"}, "spec": one_device()})).await;
    let allocated = |request: &str, device: &str, admin: bool| {
        let result =
            json!({"request": request, "driver": "gpu.org", "pool": "p", "device": device, "adminAccess": admin});
        json!({"allocation": {"devices": {"results": [result]}}})
    };
    for (status, refusal) in [
        (json!({"reservedFor": [{"resource": "jobs", "name": "j", "uid": "u"}]}), Some("may not be specified when")),
        (allocated("other", "d", false), Some("must be the name of a request")),
        (allocated("r", "d", true), Some("admin access to devices requires")),
        (allocated("r", "d", false), None),
        (allocated("r", "e", false), Some("field cannot be modified once set")),
        (json!({"devices": [{"driver": "gpu.org", "pool": "p", "device": "e"}]}), Some("must be an allocated device")),
    ] {
        let patch = json!({"status": status});
        let (code, message) =
            cluster.call("PATCH", &format!("{CLAIMS}/c/status"), "application/merge-patch+json", patch).await;
        assert!(refusal.map_or(code == 200, |text| message.to_string().contains(text)), "{status}: {message}");
    }
    let network = json!({"interfaceName": "net1", "ips": ["192.0.2.5/24"]});
    let report =
        json!({"status": {"devices": [{"driver": "gpu.org", "pool": "p", "device": "d", "networkData": network}]}});
    let (code, claim) =
        cluster.call("PATCH", &format!("{CLAIMS}/c/status"), "application/merge-patch+json", report).await;
    assert_eq!(code, 200, "{claim}");
    assert_eq!(claim["status"]["devices"][0]["networkData"], network);
}

#[tokio::test]
async fn a_rule_first_previews_and_then_evicts_the_pods_of_its_devices() {
    let cluster = Cluster::start().await;
    offer_one_device(&cluster).await;
    cluster.post(CLAIMS, json!({"metadata": {"name": "c"}, "spec": one_device()})).await;
    cluster.post(PODS, pod_with("a", json!({"resourceClaimName": "c"}), Value::Null)).await;
    let (pod, rule) = (format!("{PODS}/a"), format!("{API}/devicetaintrules/r"));
    cluster.eventually(&pod, |pod| pod["spec"]["nodeName"] == "one").await;
    let spec = json!({"deviceSelector": {"driver": "gpu.org"}, "taint": {"key": "broken", "effect": "None"}});
    cluster.post(&format!("{API}/devicetaintrules"), json!({"metadata": {"name": "r"}, "spec": spec})).await;
    let has_reason = |reason: &'static str| move |rule: &Value| rule["status"]["conditions"][0]["reason"] == reason;
    let preview = cluster.eventually(&rule, has_reason("NoEffect")).await;
    let counts = "1 published device selected. 1 allocated device selected. 1 pod would be evicted in 1 namespace";
    assert!(preview["status"]["conditions"][0]["message"].as_str().unwrap().starts_with(counts), "{preview}");
    assert!(cluster.get(&pod).await["metadata"]["deletionTimestamp"].is_null());

    cluster.merge(&rule, json!({"spec": {"taint": {"effect": "NoExecute"}}})).await;
    let evicted = cluster.eventually(&pod, |pod| pod["metadata"]["deletionTimestamp"].is_string()).await;
    assert!(evicted["status"]["conditions"].to_string().contains("DeletionByDeviceTaintManager"), "{evicted}");
    cluster.eventually(&rule, has_reason("Completed")).await;
}

#[tokio::test]
async fn a_drivers_taint_evicts_a_pod_that_has_its_device() {
    let cluster = Cluster::start().await;
    offer_one_device(&cluster).await;
    cluster.post(CLAIMS, json!({"metadata": {"name": "c"}, "spec": one_device()})).await;
    cluster.post(PODS, pod_with("a", json!({"resourceClaimName": "c"}), Value::Null)).await;
    cluster.eventually(&format!("{PODS}/a"), |pod| pod["spec"]["nodeName"] == "one").await;
    let devices = json!([{"name": "d", "taints": [{"key": "broken", "effect": "NoExecute"}]}]);
    cluster.merge(&format!("{API}/resourceslices/s"), json!({"spec": {"devices": devices}})).await;
    cluster.eventually(&format!("{PODS}/a"), |pod| pod["metadata"]["deletionTimestamp"].is_string()).await;
}

#[tokio::test]
async fn a_claim_uses_the_quota_of_an_extended_resource() {
    let cluster = Cluster::start().await;
    let class = json!({"metadata": {"name": "gpu"}, "spec": {"extendedResourceName": "gpu.org/gpu"}});
    cluster.post(&format!("{API}/deviceclasses"), class).await;
    let claim = |name: &str| json!({"metadata": {"name": name}, "spec": one_device()});
    cluster.post(CLAIMS, claim("first")).await;
    cluster.post(QUOTAS, json!({"metadata": {"name": "q"}, "spec": {"hard": {"requests.gpu.org/gpu": "1"}}})).await;
    cluster.eventually(&format!("{QUOTAS}/q"), |quota| quota["status"]["used"]["requests.gpu.org/gpu"] == "1").await;
    let (code, message) = cluster.call("POST", CLAIMS, "application/json", claim("second")).await;
    assert!(code == 403 && message.to_string().contains("exceeded quota"), "{message}");
}

#[tokio::test]
async fn a_pod_gets_a_claim_for_its_extended_resource_once_a_class_provides_it() {
    let cluster = Cluster::start().await;
    offer_one_device(&cluster).await;
    let containers = json!([{"name": "c", "image": "i", "resources": {"limits": {"gpu.org/gpu": "1"}}}]);
    cluster.post(PODS, json!({"metadata": {"name": "a"}, "spec": {"containers": containers}})).await;
    let path = format!("{PODS}/a");
    cluster.eventually(&path, |pod| pod["status"].to_string().contains("Insufficient gpu.org/gpu")).await;
    cluster.merge(&format!("{API}/deviceclasses/gpu"), json!({"spec": {"extendedResourceName": "gpu.org/gpu"}})).await;
    let bound = cluster.eventually(&path, |pod| pod["spec"]["nodeName"] == "one").await;
    let status = &bound["status"]["extendedResourceClaimStatus"];
    let mapping = json!({"containerName": "c", "resourceName": "gpu.org/gpu", "requestName": "container-0-request-0"});
    assert_eq!(status["requestMappings"], json!([mapping]));
    let claim = cluster.get(&format!("{CLAIMS}/{}", status["resourceClaimName"].as_str().unwrap())).await;
    assert_eq!(claim["status"]["reservedFor"][0]["uid"], bound["metadata"]["uid"]);
    cluster.merge(&format!("{path}/status"), json!({"status": {"phase": "Succeeded"}})).await;
    cluster.eventually(CLAIMS, |claims| count(claims) == 0).await;
}

async fn offer_attachable_device(cluster: &Cluster) {
    offer_one_device(cluster).await;
    let devices = json!([{"name": "d", "bindingConditions": ["Attached"], "bindingFailureConditions": ["Failed"]}]);
    cluster.merge(&format!("{API}/resourceslices/s"), json!({"spec": {"devices": devices}})).await;
}

async fn report_condition(cluster: &Cluster, claim: &str, condition: &str) {
    let conditions = json!([{"type": condition, "status": "True", "reason": "Test", "message": "",
        "lastTransitionTime": "2026-01-01T00:00:00Z"}]);
    let report = json!([{"driver": "gpu.org", "pool": "p", "device": "d", "conditions": conditions}]);
    cluster.merge(&format!("{claim}/status"), json!({"status": {"devices": report}})).await;
}

#[tokio::test]
async fn a_pod_that_fills_its_quota_gets_another_claim_after_a_failed_binding() {
    let cluster = Cluster::start().await;
    offer_attachable_device(&cluster).await;
    cluster.merge(&format!("{API}/deviceclasses/gpu"), json!({"spec": {"extendedResourceName": "gpu.org/gpu"}})).await;
    cluster.post(QUOTAS, json!({"metadata": {"name": "q"}, "spec": {"hard": {"requests.gpu.org/gpu": "1"}}})).await;
    cluster.eventually(&format!("{QUOTAS}/q"), |quota| quota["status"]["used"].is_object()).await;
    let containers = json!([{"name": "c", "image": "i", "resources": {"limits": {"gpu.org/gpu": "1"}}}]);
    cluster.post(PODS, json!({"metadata": {"name": "a"}, "spec": {"containers": containers}})).await;
    let claim_of =
        |pod: &Value| pod["status"]["extendedResourceClaimStatus"]["resourceClaimName"].as_str().map(str::to_owned);
    let (path, mut claim) = (format!("{PODS}/a"), String::new());
    for condition in ["Failed", "Attached"] {
        let pod = cluster.eventually(&path, |pod| claim_of(pod).is_some_and(|new| new != claim)).await;
        claim = claim_of(&pod).unwrap();
        report_condition(&cluster, &format!("{CLAIMS}/{claim}"), condition).await;
    }
    cluster.eventually(&path, |pod| pod["spec"]["nodeName"] == "one").await;
    assert_eq!(count(&cluster.get(CLAIMS).await), 1);
}

#[tokio::test]
async fn a_pod_is_nominated_until_its_device_is_attached_and_delays_no_other() {
    let cluster = Cluster::start().await;
    offer_attachable_device(&cluster).await;
    cluster.post(CLAIMS, json!({"metadata": {"name": "c"}, "spec": one_device()})).await;
    cluster.post(PODS, pod_with("a", json!({"resourceClaimName": "c"}), Value::Null)).await;
    let (pod, claim) = (format!("{PODS}/a"), format!("{CLAIMS}/c"));
    for condition in ["Failed", "Attached"] {
        // The failure ends the first allocation, and with it the driver's report.
        let is_fresh =
            |status: &Value| status["allocation"]["allocationTimestamp"].is_string() && status["devices"].is_null();
        cluster.eventually(&claim, |claim| is_fresh(&claim["status"])).await;
        let other = condition.to_lowercase();
        let spec = json!({"containers": [{"name": "c", "image": "i"}]});
        cluster.post(PODS, json!({"metadata": {"name": other}, "spec": spec})).await;
        cluster.eventually(&format!("{PODS}/{other}"), |pod| pod["spec"]["nodeName"] == "one").await;
        let waiting = cluster.get(&pod).await;
        assert!(waiting["spec"]["nodeName"].is_null(), "{waiting}");
        assert!(condition == "Attached" || waiting["status"]["nominatedNodeName"] == "one", "{waiting}");
        report_condition(&cluster, &claim, condition).await;
    }
    cluster.eventually(&pod, |pod| pod["spec"]["nodeName"] == "one").await;
}
