//! Definitions of other projects' kinds that the server implements. They are served without an object in the store, so they cost no
//! write, and installing the original definition succeeds: it takes over, with the objects that exist.

use super::definition::Definition;
use super::row;
use crate::kinds::resources::Resource;
use bytes::Bytes;
use coracle_apimachinery::helm;
use serde_json::{Value, json};
use std::borrow::Cow;
use std::sync::Arc;

/// A definition in the binary.
pub struct Bundled {
    /// `PLURAL.GROUP`.
    pub name: Cow<'static, str>,
    json: Bytes,
}

/// k3s's HelmChart.
pub static HELM_CHARTS: Bundled = Bundled::new("helmcharts.helm.cattle.io", include_bytes!("bundled/helmcharts.json"));
/// k3s's HelmChartConfig.
pub static HELM_CHART_CONFIGS: Bundled =
    Bundled::new("helmchartconfigs.helm.cattle.io", include_bytes!("bundled/helmchartconfigs.json"));

/// The group that `traefik.io` has replaced.
pub(crate) const TRAEFIK_2_GROUP: &str = "traefik.containo.us";
/// The group of Traefik 2 lacks the last.
const TRAEFIK_KINDS: [&str; 10] = [
    "Middleware",
    "MiddlewareTCP",
    "IngressRoute",
    "IngressRouteTCP",
    "IngressRouteUDP",
    "TraefikService",
    "TLSOption",
    "TLSStore",
    "ServersTransport",
    "ServersTransportTCP",
];

/// Traefik's kinds in both of its groups.
pub fn traefik() -> Vec<Bundled> {
    let mut all = Vec::new();
    for (group, kinds) in [("traefik.io", &TRAEFIK_KINDS[..]), (TRAEFIK_2_GROUP, &TRAEFIK_KINDS[..9])] {
        for kind in kinds {
            let singular = kind.to_ascii_lowercase();
            let json = include_str!("bundled/traefik.json").replace("GROUP", group).replace("KIND", kind);
            let json = Bytes::copy_from_slice(json.replace("SINGULAR", &singular).as_bytes());
            all.push(Bundled { name: format!("{singular}s.{group}").into(), json });
        }
    }
    all
}

/// k3s's definitions would write `failurePolicy: reinstall` into every chart, where nothing tells it from a user's choice. k3s's
/// controller assumes that policy without the field too.
pub(super) fn drop_failure_policy_default(definition: &mut Value) {
    const FIELD: &str = "/schema/openAPIV3Schema/properties/spec/properties/failurePolicy";
    if definition["spec"]["group"] != *helm::CHARTS.group {
        return;
    }
    for version in definition["spec"]["versions"].as_array_mut().into_iter().flatten() {
        if let Some(field) = version.pointer_mut(FIELD).and_then(Value::as_object_mut) {
            field.remove("default");
        }
    }
}

impl Bundled {
    const fn new(name: &'static str, json: &'static [u8]) -> Self {
        Self { name: Cow::Borrowed(name), json: Bytes::from_static(json) }
    }

    pub(crate) fn rows(&self) -> Vec<Arc<Resource>> {
        let (definition, mut value) = Definition::new(self.json.clone(), 0);
        let established = json!({ "type": "Established", "status": "True" });
        value["status"] = json!({ "acceptedNames": value["spec"]["names"], "conditions": [established] });
        row::rows(&Arc::new(definition), &value)
    }
}

#[cfg(test)]
mod tests {
    use super::super::tests::{DEFINITIONS, MERGE, define};
    use super::*;
    use crate::testing::Harness;
    use coracle_auth::Identity;

    const CHARTS: &str = "/apis/helm.cattle.io/v1/namespaces/default/helmcharts";
    const RBAC: &str = "/apis/rbac.authorization.k8s.io/v1";

    fn serving() -> Harness {
        let h = Harness::new();
        for definition in [&HELM_CHARTS, &HELM_CHART_CONFIGS].into_iter().chain(&traefik()) {
            h.server.registry().add_bundled(definition);
        }
        h
    }

    fn object(api_version: &str, kind: &str, spec: Value) -> Value {
        json!({"apiVersion": api_version, "kind": kind, "metadata": {"name": "a"}, "spec": spec})
    }

    #[tokio::test]
    async fn the_original_definition_takes_over_with_the_existing_objects() {
        let (h, path) = (serving(), "/apis/traefik.io/v1alpha1/namespaces/default/middlewares");
        let middleware = object("traefik.io/v1alpha1", "Middleware", json!({"plugin": {"x": 1}}));
        assert_eq!(h.post(path, middleware).await.0, 201);
        assert_eq!(h.get(DEFINITIONS).await.1["items"], json!([]));
        let mut original: Value = serde_json::from_slice(&traefik()[0].json).unwrap();
        original["spec"]["names"]["shortNames"] = json!(["mw"]);
        define(&h, original).await;
        let served = h.get("/apis/traefik.io/v1alpha1").await.1["resources"].take();
        let served = Vec::from_iter(served.as_array().unwrap().iter().filter(|it| it["name"] == "middlewares"));
        assert_eq!((served.len(), &served[0]["shortNames"]), (1, &json!(["mw"])));
        assert_eq!(h.get(&format!("{path}/a")).await.1["spec"], json!({"plugin": {"x": 1}}));
    }

    #[tokio::test]
    async fn the_definitions_of_k3s_come_and_go_without_changing_or_deleting_a_chart() {
        for (definition, kind) in [(&HELM_CHARTS, "HelmChart"), (&HELM_CHART_CONFIGS, "HelmChartConfig")] {
            let (h, all) = (serving(), CHARTS.replace("helmchart", &kind.to_lowercase()));
            let spec = json!({"valuesContent": "a: b"});
            assert_eq!(h.post(&all, object("helm.cattle.io/v1", kind, spec.clone())).await.0, 201);
            let mut original: Value = serde_json::from_slice(&definition.json).unwrap();
            let schema = &mut original["spec"]["versions"][0]["schema"]["openAPIV3Schema"];
            schema["properties"]["spec"]["properties"]["failurePolicy"]["default"] = json!("reinstall");
            define(&h, original).await;
            let (one, label) = (format!("{all}/a"), json!({"metadata": {"labels": {"a": "b"}}}));
            assert_eq!(h.send("PATCH", &one, &MERGE, label).await.1["spec"], spec);
            let path = format!("{DEFINITIONS}/{}", definition.name);
            assert_eq!(h.send("DELETE", &path, &[], Value::Null).await.0, 200);
            assert_eq!(h.get(&path).await.0, 404, "the definition waits for a cleanup");
            assert_eq!(h.get(&one).await.1["spec"], spec);
        }
    }

    #[tokio::test]
    async fn a_definition_of_charts_that_are_not_built_in_is_cleaned_up() {
        let h = Harness::new();
        define(&h, serde_json::from_slice(&HELM_CHARTS.json).unwrap()).await;
        let (_, marked) = h.send("DELETE", &format!("{DEFINITIONS}/{}", HELM_CHARTS.name), &[], Value::Null).await;
        assert_eq!(marked["metadata"]["finalizers"], json!([coracle_apimachinery::names::FINALIZER_CLEANUP]));
    }

    #[tokio::test]
    async fn discovery_lists_the_current_group_of_traefik_first() {
        let groups = serving().get("/apis").await.1["groups"].take();
        let names = groups.as_array().unwrap().iter().map(|group| group["name"].as_str().unwrap());
        let names: Vec<&str> = names.filter(|name| name.starts_with("traefik.")).collect();
        assert_eq!(names, ["traefik.io", TRAEFIK_2_GROUP]);
    }

    #[tokio::test]
    async fn bundled_definitions_are_valid_and_published() {
        let h = serving();
        assert_eq!(h.get("/openapi/v3/apis/helm.cattle.io/v1").await.0, 200);
        for definition in [&HELM_CHARTS, &HELM_CHART_CONFIGS].into_iter().chain(&traefik()) {
            let (code, created) = h.post(DEFINITIONS, serde_json::from_slice(&definition.json).unwrap()).await;
            assert_eq!((code, created["metadata"]["name"].as_str()), (201, Some(&*definition.name)), "{created}");
        }
    }

    #[tokio::test]
    async fn a_chart_cannot_skip_the_verification_of_certificates() {
        let h = serving();
        let chart = |skips| object("helm.cattle.io/v1", "HelmChart", json!({"insecureSkipTLSVerify": skips}));
        let (code, refusal) = h.post(CHARTS, chart(true)).await;
        assert!(code == 422 && refusal["message"].as_str().unwrap().contains("spec.repoCA"), "{refusal}");
        assert_eq!(h.post(CHARTS, chart(false)).await.0, 201);
    }

    /// Binds a new user to these verbs on everything, in `default` or in the whole cluster.
    async fn user(h: &Harness, name: &str, verbs: &[&str], bindings: &str) -> Identity {
        let rules = json!([{"apiGroups": ["*"], "resources": ["*"], "verbs": verbs}]);
        let role = json!({"metadata": {"name": name}, "rules": rules});
        assert_eq!(h.post(&format!("{RBAC}/clusterroles"), role).await.0, 201);
        let group = "rbac.authorization.k8s.io";
        let binding = json!({"metadata": {"name": name}, "subjects": [{"apiGroup": group, "kind": "User", "name": name}],
            "roleRef": {"apiGroup": group, "kind": "ClusterRole", "name": name}});
        assert_eq!(h.post(&format!("{RBAC}/{bindings}"), binding).await.0, 201);
        Identity::in_process(name, &[])
    }

    #[tokio::test]
    async fn only_cluster_administrators_write_helm_charts() {
        let h = serving();
        let admin = user(&h, "admin", &["*"], "clusterrolebindings").await;
        let tenant = user(&h, "tenant", &["*"], "namespaces/default/rolebindings").await;
        let collector = user(&h, "collector", &["create", "delete", "patch"], "clusterrolebindings").await;
        for kind in ["HelmChart", "HelmChartConfig"] {
            let all = CHARTS.replace("helmchart", &kind.to_lowercase());
            let (one, new) = (format!("{all}/a"), object("helm.cattle.io/v1", kind, json!({})));
            let (values, finalizers) =
                (json!({"spec": {"valuesContent": "a: b"}}), json!({"metadata": {"finalizers": []}}));
            for (caller, method, path, body, expected) in [
                (&tenant, "POST", &all, &new, 403),
                (&collector, "POST", &all, &new, 403),
                (&admin, "POST", &all, &new, 201),
                (&tenant, "GET", &one, &Value::Null, 200),
                (&tenant, "PATCH", &one, &values, 403),
                (&collector, "PATCH", &one, &values, 403),
                (&collector, "PATCH", &one, &finalizers, 200),
                (&tenant, "DELETE", &one, &Value::Null, 403),
                (&tenant, "DELETE", &all, &Value::Null, 403),
                (&collector, "DELETE", &one, &Value::Null, 200),
            ] {
                let headers: &[_] = if method == "PATCH" { &MERGE } else { &[] };
                let (code, response) = h.send_as(caller, method, path, headers, body.clone()).await;
                assert_eq!(code, expected, "{} {method} {path}: {response}", caller.user().name);
            }
        }
        for (name, expected) in [("coracle-helm", 403), ("other", 201)] {
            let namespace = json!({"metadata": {"name": name}});
            assert_eq!(h.send_as(&collector, "POST", "/api/v1/namespaces", &[], namespace).await.0, expected);
        }
    }
}
