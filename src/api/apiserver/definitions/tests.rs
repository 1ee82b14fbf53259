//! Custom resources as clients see them: definitions and objects through the service.

use crate::testing::Harness;
use coracle_apimachinery::body::Body;
use coracle_webhook::testing::HttpsPods;
use http::{Request, Response};
use serde_json::{Value, json};
use std::time::Duration;

pub(super) const DEFINITIONS: &str = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions";
const WIDGETS: &str = "/apis/example.com/v1/namespaces/default/widgets";
pub(super) const MERGE: [(&str, &str); 1] = [("content-type", "application/merge-patch+json")];
const TABLE: [(&str, &str); 1] = [("accept", "application/json;as=Table;g=meta.k8s.io;v=v1")];

fn schema() -> Value {
    json!({"type": "object", "properties": {
        "spec": {"type": "object",
            "x-kubernetes-validations": [
                {"rule": "self.size <= self.limit", "messageExpression": "'more than ' + string(self.limit)"},
                {"rule": "self.limit >= oldSelf.limit", "message": "limits only grow"}],
            "properties": {
                "size": {"type": "integer", "default": 1, "minimum": 0},
                "limit": {"type": "integer", "default": 10},
                "color": {"type": "string", "nullable": true},
                "port": {"x-kubernetes-int-or-string": true},
                "parts": {"type": "array", "maxItems": 10,
                    "x-kubernetes-list-type": "map", "x-kubernetes-list-map-keys": ["name"],
                    "items": {"type": "object", "required": ["name"], "properties": {
                        "name": {"type": "string"}, "count": {"type": "integer"}}}},
                "any": {"type": "object", "x-kubernetes-preserve-unknown-fields": true}}},
        "status": {"type": "object", "properties": {
            "ready": {"type": "boolean"}, "replicas": {"type": "integer"}, "selector": {"type": "string"}}}}})
}

fn definition() -> Value {
    json!({"apiVersion": "apiextensions.k8s.io/v1", "kind": "CustomResourceDefinition",
        "metadata": {"name": "widgets.example.com"},
        "spec": {"group": "example.com", "scope": "Namespaced",
            "names": {"kind": "Widget", "plural": "widgets", "shortNames": ["wg"], "categories": ["all"]},
            "versions": [
                {"name": "v1", "served": true, "storage": true, "schema": {"openAPIV3Schema": schema()},
                    "subresources": {"status": {}, "scale": {"specReplicasPath": ".spec.size",
                        "statusReplicasPath": ".status.replicas", "labelSelectorPath": ".status.selector"}},
                    "selectableFields": [{"jsonPath": ".spec.color"}],
                    "additionalPrinterColumns": [{"name": "Color", "type": "string", "jsonPath": ".spec.color"},
                        {"name": "Parts", "type": "string", "jsonPath": ".spec.parts[*].name"}]},
                {"name": "v1beta1", "served": true, "storage": false, "deprecated": true,
                    "schema": {"openAPIV3Schema": schema()}}]}})
}

fn widget(spec: Value) -> Value {
    json!({"apiVersion": "example.com/v1", "kind": "Widget", "metadata": {"name": "w"}, "spec": spec})
}

#[test]
fn rules_on_the_name_are_estimated_by_its_longest_size() {
    let errors = |rule: &str| {
        let schema = json!({"type": "object", "x-kubernetes-validations": [{"rule": rule}]});
        super::rules::Rules::check(&coracle_schema::structural::Structural::read(&schema), "schema")
    };
    let rule = "self.metadata.name.contains(self.metadata.generateName)";
    assert!(errors(rule).is_empty());
    assert!(errors("[1].includes(1)")[0].to_string().contains("undeclared reference to 'includes'"));
}

/// Creates a definition and does what the controller does.
pub(super) async fn define(h: &Harness, definition: Value) {
    let (code, created) = h.post(DEFINITIONS, definition).await;
    assert_eq!(code, 201, "{created}");
    let conditions = json!([{"type": "NamesAccepted", "status": "True"}, {"type": "Established", "status": "True"}]);
    let status = json!({"status": {"acceptedNames": created["spec"]["names"], "conditions": conditions}});
    let path = format!("{DEFINITIONS}/{}/status", created["metadata"]["name"].as_str().unwrap());
    let (code, established) = h.send("PATCH", &path, &MERGE, status).await;
    assert_eq!(code, 200, "{established}");
}

#[tokio::test]
async fn a_new_definition_has_a_list_of_conditions_for_kubectl_to_wait_on() {
    let h = Harness::new();
    let (_, created) = h.post(DEFINITIONS, definition()).await;
    assert_eq!(created["status"]["conditions"], json!([]));
    let labels = json!({"metadata": {"labels": {"a": "b"}}});
    let (_, patched) = h.send("PATCH", &format!("{DEFINITIONS}/widgets.example.com"), &MERGE, labels).await;
    assert_eq!(patched["status"]["conditions"], json!([]));
}

#[tokio::test]
async fn observed_generations_are_kept() {
    let conditions = json!([{"type": "Checked", "status": "True", "observedGeneration": 1}]);
    let patch = json!({"status": {"observedGeneration": 1, "conditions": conditions}});
    let h = Harness::new();
    define(&h, definition()).await;
    let (_, patched) = h.send("PATCH", &format!("{DEFINITIONS}/widgets.example.com/status"), &MERGE, patch).await;
    let status = &patched["status"];
    assert_eq!(
        [&status["observedGeneration"], &status["conditions"][0]["observedGeneration"]],
        [&json!(1); 2],
        "{patched}"
    );
}

#[tokio::test]
async fn an_empty_patch_writes_only_an_object_in_an_older_version() {
    let (h, path) = (Harness::new(), format!("{WIDGETS}/w"));
    define(&h, definition()).await;
    assert_eq!(h.post(WIDGETS, widget(json!({}))).await.0, 201);
    let stored = || h.server.backend().get(b"/registry/example.com/widgets/default/w").unwrap().unwrap();
    let mut changed = definition();
    changed["spec"]["versions"][0]["storage"] = json!(false);
    changed["spec"]["versions"][1]["storage"] = json!(true);
    let patch = json!({"spec": changed["spec"]});
    assert_eq!(h.send("PATCH", &format!("{DEFINITIONS}/widgets.example.com"), &MERGE, patch).await.0, 200);
    let (code, patched) = h.send("PATCH", &path, &MERGE, json!({})).await;
    assert_eq!((code, &patched["metadata"]["generation"]), (200, &json!(1)), "{patched}");
    let migrated = stored();
    assert!(migrated.value.starts_with(br#"{"apiVersion":"example.com/v1beta1""#));
    assert_eq!(h.send("PATCH", &path, &MERGE, json!({})).await.0, 200);
    assert_eq!(stored().mod_revision, migrated.mod_revision);
}

#[tokio::test]
async fn a_defined_kind_is_served_like_a_built_in_one() {
    let h = Harness::new();
    assert_eq!(h.get(WIDGETS).await.0, 404);
    define(&h, definition()).await;
    let (_, groups) = h.get("/apis").await;
    assert!(groups["groups"].as_array().unwrap().iter().any(|group| group["name"] == "example.com"));
    let (_, resources) = h.get("/apis/example.com/v1").await;
    let names: Vec<&Value> = resources["resources"].as_array().unwrap().iter().map(|one| &one["name"]).collect();
    assert_eq!(names, ["widgets", "widgets/scale", "widgets/status"], "{resources}");
    let mut sent = widget(json!({"color": "red", "nope": 1, "any": {"x": {"y": 1}}}));
    sent["status"] = json!({"ready": true});
    let (code, created) = h.post(WIDGETS, sent).await;
    assert_eq!(code, 201, "{created}");
    assert_eq!(created["spec"], json!({"color": "red", "size": 1, "limit": 10, "any": {"x": {"y": 1}}}));
    assert_eq!((&created["status"], &created["metadata"]["generation"]), (&Value::Null, &json!(1)));

    let (code, patched) = h.send("PATCH", &format!("{WIDGETS}/w"), &MERGE, json!({"spec": {"size": 2}})).await;
    assert_eq!((code, &patched["spec"]["size"], &patched["metadata"]["generation"]), (200, &json!(2), &json!(2)));
    let status = json!({"status": {"ready": true, "replicas": 2}, "spec": {"size": 5}});
    let (code, status) = h.send("PATCH", &format!("{WIDGETS}/w/status"), &MERGE, status).await;
    assert_eq!((code, &status["status"]["ready"], &status["spec"]["size"]), (200, &json!(true), &json!(2)), "{status}");
    let (code, scale) = h.send("PATCH", &format!("{WIDGETS}/w/scale"), &MERGE, json!({"spec": {"replicas": 3}})).await;
    assert_eq!(
        (code, &scale["spec"]["replicas"], &scale["status"]["replicas"]),
        (200, &json!(3), &json!(2)),
        "{scale}"
    );
    assert_eq!(h.get(&format!("{WIDGETS}/w")).await.1["spec"]["size"], 3);

    let (_, table) = h.send("GET", WIDGETS, &TABLE, Value::Null).await;
    assert_eq!(table["columnDefinitions"][1]["name"], "Color", "{table}");
    assert_eq!(table["rows"][0]["cells"], json!(["w", "red", null]), "{table}");
    for (selector, count) in [("spec.color=red", 1), ("spec.color=blue", 0)] {
        let (_, list) = h.get(&format!("{WIDGETS}?fieldSelector={selector}")).await;
        assert_eq!(list["items"].as_array().map(Vec::len), Some(count), "{list}");
    }
    let (code, refused) = h.get(&format!("{WIDGETS}?fieldSelector=spec.size=1")).await;
    assert_eq!(code, 400, "{refused}");
    // The other version has no strategic merge patches either, and the same objects.
    let (_, old) = h.get("/apis/example.com/v1beta1/namespaces/default/widgets/w").await;
    assert_eq!((&old["apiVersion"], &old["spec"]["size"]), (&json!("example.com/v1beta1"), &json!(3)));
    let strategic = [("content-type", "application/strategic-merge-patch+json")];
    assert_eq!(h.send("PATCH", &format!("{WIDGETS}/w"), &strategic, json!({})).await.0, 415);
}

#[tokio::test]
async fn objects_are_checked_by_schema_and_rules() {
    let h = Harness::new();
    define(&h, definition()).await;
    let (code, refused) = h.post(WIDGETS, widget(json!({"size": 11, "port": true}))).await;
    assert_eq!(code, 422, "{refused}");
    let (code, refused) = h.post(WIDGETS, widget(json!({"size": 11}))).await;
    assert_eq!(
        (code, refused["message"].as_str().unwrap()),
        (422, r#"Widget.example.com "w" is invalid: spec: Invalid value: more than 10"#),
        "{refused}"
    );
    assert_eq!(h.post(WIDGETS, widget(json!({"limit": 20, "color": null}))).await.0, 201);
    let (code, refused) = h.send("PATCH", &format!("{WIDGETS}/w"), &MERGE, json!({"spec": {"limit": 19}})).await;
    assert_eq!(code, 422, "{refused}");
    assert!(refused["message"].as_str().unwrap().contains("limits only grow"), "{refused}");
    let unknown = widget(json!({"nope": 1}));
    let (code, refused) = h.post(&format!("{WIDGETS}?fieldValidation=Strict"), unknown).await;
    assert_eq!(code, 400, "{refused}");
    assert!(refused["message"].as_str().unwrap().contains(r#"unknown field "spec.nope""#), "{refused}");
}

#[tokio::test]
async fn server_side_apply_owns_items_of_custom_lists_by_their_keys() {
    let h = Harness::new();
    define(&h, definition()).await;
    let apply = [("content-type", "application/apply-patch+yaml")];
    let send = async |manager: &str, spec: Value| {
        h.send("PATCH", &format!("{WIDGETS}/w?fieldManager={manager}"), &apply, widget(spec)).await
    };
    let (code, first) = send("a", json!({"parts": [{"name": "x", "count": 1}]})).await;
    assert_eq!((code, &first["spec"]["size"]), (201, &json!(1)), "{first}");
    let (code, both) = send("b", json!({"parts": [{"name": "y", "count": 2}]})).await;
    let parts = json!([{"name": "x", "count": 1}, {"name": "y", "count": 2}]);
    assert_eq!((code, &both["spec"]["parts"]), (200, &parts), "{both}");
    let (code, conflict) = send("b", json!({"parts": [{"name": "x", "count": 3}]})).await;
    assert_eq!((code, &conflict["details"]["causes"][0]["field"]), (409, &json!(r#".spec.parts[name="x"].count"#)));
    let (code, unknown) = send("a", json!({"nope": 1})).await;
    assert!(code == 500 && unknown["message"].as_str().unwrap().contains(".spec.nope: field not declared in schema"));
}

#[tokio::test]
async fn documents_show_the_schema_of_a_defined_kind() {
    let h = Harness::new();
    let (_, before) = h.get("/openapi/v3").await;
    assert!(before["paths"]["apis/example.com/v1"].is_null());
    define(&h, definition()).await;
    let (_, index) = h.get("/openapi/v3").await;
    let url = index["paths"]["apis/example.com/v1"]["serverRelativeURL"].as_str().unwrap().to_owned();
    let (_, document) = h.get(&url).await;
    let schemas = &document["components"]["schemas"];
    let kind = &schemas["com.example.v1.Widget"];
    assert_eq!(kind["properties"]["spec"]["properties"]["port"]["anyOf"][0]["type"], "integer", "{kind}");
    assert_eq!(kind["x-kubernetes-group-version-kind"][0]["kind"], "Widget");
    let list = &schemas["com.example.v1.WidgetList"]["properties"]["items"]["items"];
    assert_eq!(list["$ref"], "#/components/schemas/com.example.v1.Widget");
    assert!(schemas["io.k8s.apimachinery.pkg.apis.meta.v1.ObjectMeta"].is_object());
    let patch = &document["paths"]["/apis/example.com/v1/namespaces/{namespace}/widgets/{name}"]["patch"];
    assert_eq!(patch["responses"]["200"]["content"]["application/json"]["schema"]["$ref"], list["$ref"]);
    assert!(patch["requestBody"]["content"].get("application/strategic-merge-patch+json").is_none());
    let (_, document) = h.get("/openapi/v2").await;
    let kind = &document["definitions"]["com.example.v1.Widget"];
    assert!(kind["properties"]["spec"]["properties"]["port"].get("anyOf").is_none(), "{kind}");
    assert_eq!(kind["properties"]["metadata"]["$ref"], "#/definitions/io.k8s.apimachinery.pkg.apis.meta.v1.ObjectMeta");
}

#[tokio::test]
async fn a_deleted_definition_waits_for_its_objects_and_takes_no_new_ones() {
    let h = Harness::new();
    define(&h, definition()).await;
    assert_eq!(h.post(WIDGETS, widget(json!({}))).await.0, 201);
    let path = format!("{DEFINITIONS}/widgets.example.com");
    let (code, marked) = h.send("DELETE", &path, &[], Value::Null).await;
    assert_eq!(code, 200, "{marked}");
    assert_eq!(marked["metadata"]["finalizers"], json!(["customresourcecleanup.apiextensions.k8s.io"]));
    let mut more = widget(json!({}));
    more["metadata"]["name"] = json!("x");
    let (code, refused) = h.post(WIDGETS, more.clone()).await;
    assert_eq!(code, 403, "{refused}");
    let apply = [("content-type", "application/apply-patch+yaml")];
    assert_eq!(h.send("PATCH", &format!("{WIDGETS}/x?fieldManager=m"), &apply, more).await.0, 403);
    assert_eq!(h.send("DELETE", &format!("{WIDGETS}/w"), &[], Value::Null).await.0, 200);
    let (code, _) = h.send("PATCH", &path, &MERGE, json!({"metadata": {"finalizers": null}})).await;
    assert_eq!(code, 200);
    assert_eq!((h.get(&path).await.0, h.get(WIDGETS).await.0), (404, 404));
}

fn definition_with(schema: Value) -> Value {
    let mut definition = definition();
    definition["spec"]["versions"] = json!([{"name": "v1", "served": true, "storage": true,
        "schema": {"openAPIV3Schema": schema}}]);
    definition
}

async fn refusal(h: &Harness, schema: Value) -> String {
    let (code, refused) = h.post(DEFINITIONS, definition_with(schema)).await;
    assert!(code >= 400, "{refused}");
    refused["message"].as_str().unwrap_or_default().to_owned()
}

#[tokio::test]
async fn a_definition_that_cannot_be_used_is_refused_with_the_reason() {
    let h = Harness::new();
    let spec = |spec: Value| json!({"type": "object", "properties": {"spec": spec}});
    let message = refusal(&h, spec(json!({"type": "text"}))).await;
    assert!(message.contains("type"), "{message}");
    let rule = |rule: &str| json!({"type": "string", "x-kubernetes-validations": [{"rule": rule}]});
    for (text, why) in [
        ("self.nope", "does not support field selection"),
        ("self ==", "yntax"),
        ("unknown(self)", "undeclared reference"),
        ("size(self)", "must evaluate to a bool"),
    ] {
        let message = refusal(&h, spec(rule(text))).await;
        assert!(message.contains(why), "{text}: {message}");
    }
    // A rule on each item of a list without a limit, again for each item.
    let endless = json!({"type": "array", "items": {"type": "array", "items": {"type": "string",
        "x-kubernetes-validations": [{"rule": "self.matches('^(a+)+$') && self.contains('b')"}]}}});
    let message = refusal(&h, spec(endless)).await;
    assert!(message.contains("exceeds budget"), "{message}");
}

#[tokio::test]
async fn rules_that_just_fit_the_cost_limit_of_upstream_are_accepted() {
    let h = Harness::new();
    let text = |max: u64| json!({"type": "string", "maxLength": max});
    let labels = json!({"type": "object", "maxProperties": 8, "additionalProperties": text(63)});
    let names = json!({"type": "array", "maxItems": 8, "items": text(63)});
    let host = json!({"type": "object", "properties": {"host": text(253)}});
    // Each rule is for the items of a list of this length.
    for (mut item, count, rule) in [
        (labels, 1000, "self.all(key, key.matches('^[a-z]+$'))"),
        (json!({"type": "string"}), 1000, "isURL(self)"),
        (json!({"type": "integer"}), 5_000_000, "self == 1 || self == 2"),
        (json!({"x-kubernetes-int-or-string": true, "maxLength": 20}), 1000, "isQuantity(self)"),
        (text(253), 1000, "self.split('/', 2).all(part, part.matches('^[a-z]+$'))"),
        (text(253), 15_000, "self.replace('-', '_').matches('^[a-z_]+$')"),
        (names, 1000, "self.join('.').contains('..')"),
        (host, 1000, "self.host.split('.').all(label, label.matches('^[a-z]+$'))"),
    ] {
        item["x-kubernetes-validations"] = json!([{"rule": rule}]);
        let schema =
            json!({"type": "object", "properties": {"spec": {"type": "array", "maxItems": count, "items": item}}});
        let (code, answer) = h.post(&format!("{DEFINITIONS}?dryRun=All"), definition_with(schema)).await;
        assert_eq!(code, 201, "{rule}: {answer}");
    }
}

#[tokio::test]
async fn a_second_manager_applies_the_same_numeric_bounds_without_conflict() {
    let h = Harness::new();
    define(&h, definition()).await;
    let path = format!("{DEFINITIONS}/widgets.example.com?fieldManager=second");
    let (code, answer) =
        h.send("PATCH", &path, &[("content-type", "application/apply-patch+yaml")], definition()).await;
    assert_eq!(code, 200, "{answer}");
}

#[tokio::test]
async fn the_status_subresource_is_validated_against_its_own_schema() {
    let h = Harness::new();
    define(&h, definition()).await;
    assert_eq!(h.post(WIDGETS, widget(json!({}))).await.0, 201);
    let (_, refused) =
        h.send("PATCH", &format!("{WIDGETS}/w/status"), &MERGE, json!({"status": {"ready": "no"}})).await;
    let expected = r#"status.ready: Invalid value: "string": ready in body must be of type boolean"#;
    assert!(refused["message"].as_str().unwrap().contains(expected), "{refused}");
}

#[tokio::test]
async fn a_status_that_the_schema_does_not_name_is_managed_only_through_its_subresource() {
    let h = Harness::new();
    let mut open = definition();
    open["spec"]["versions"] = json!([{"name": "v1", "served": true, "storage": true, "subresources": {"status": {}},
        "schema": {"openAPIV3Schema": {"type": "object", "x-kubernetes-preserve-unknown-fields": true}}}]);
    define(&h, open).await;
    assert_eq!(h.post(WIDGETS, widget(json!({}))).await.0, 201);
    let ready = |ready: bool| json!({"status": {"ready": ready}});
    let (_, before) = h.send("PATCH", &format!("{WIDGETS}/w/status?fieldManager=operator"), &MERGE, ready(true)).await;
    let (_, after) = h.send("PATCH", &format!("{WIDGETS}/w?fieldManager=user"), &MERGE, ready(false)).await;
    assert_eq!(before["status"]["ready"], true);
    assert_eq!(after, before);
}

#[tokio::test]
async fn a_definition_cannot_lay_hands_on_the_objects_of_a_built_in_kind() {
    let h = Harness::new();
    let mut taking = definition();
    taking["metadata"] = json!({"name": "roles.rbac.authorization.k8s.io",
        "annotations": {"api-approved.kubernetes.io": "https://github.com/kubernetes/kubernetes/pull/1"}});
    taking["spec"]["group"] = json!("rbac.authorization.k8s.io");
    taking["spec"]["names"] = json!({"kind": "Role", "plural": "roles"});
    let (code, refused) = h.post(DEFINITIONS, taking.clone()).await;
    assert_eq!(code, 422, "{refused}");
    assert!(refused["message"].as_str().unwrap().contains("is a resource of Kubernetes itself"), "{refused}");
    // Who may write the status names the plural there.
    taking["metadata"]["name"] = json!("others.rbac.authorization.k8s.io");
    taking["spec"]["names"] = json!({"kind": "Role", "plural": "others"});
    define(&h, taking).await;
    let path = format!("{DEFINITIONS}/others.rbac.authorization.k8s.io/status");
    let accepted = json!({"status": {"acceptedNames": {"plural": "roles"}}});
    assert_eq!(h.send("PATCH", &path, &MERGE, accepted).await.0, 200);
    assert_eq!(h.get("/apis/rbac.authorization.k8s.io/v1beta1/roles").await.0, 404);
}

#[tokio::test]
async fn deep_and_large_definitions_do_no_harm() {
    let h = Harness::new();
    let mut deep = json!({"type": "string"});
    for _ in 0..200 {
        deep = json!({"type": "object", "properties": {"a": deep}});
    }
    let mut large = definition();
    let properties: serde_json::Map<String, Value> = (0..9_500)
        .map(|i| (format!("p{i}"), json!({"type": "string", "description": "x".repeat(100), "maxLength": 10})))
        .collect();
    large["spec"]["versions"][0]["schema"]["openAPIV3Schema"]["properties"]["spec"]["properties"]["any"] =
        json!({"type": "object", "properties": properties});
    define(&h, large).await;
    assert_eq!(h.post(WIDGETS, widget(json!({"any": {"p1": "a", "q": 1}}))).await.1["spec"]["any"], json!({"p1": "a"}));
    let (code, answer) = {
        let mut definition = definition();
        definition["metadata"]["name"] = json!("deeps.example.com");
        definition["spec"]["names"] = json!({"kind": "Deep", "plural": "deeps"});
        definition["spec"]["versions"] =
            json!([{"name": "v1", "served": true, "storage": true, "schema": {"openAPIV3Schema": deep}}]);
        h.post(DEFINITIONS, definition).await
    };
    assert!(code == 201 || code == 400 || code == 422, "{code}: {answer}");
}

/// Converts between `hostPort` of v1 and `host` and `port` of v2.
fn convert_hosts(review: Request<Value>) -> Response<Body> {
    let request = &review.body()["request"];
    let objects = request["objects"].as_array().unwrap().iter().map(|object| {
        let mut object = object.clone();
        object["apiVersion"] = request["desiredAPIVersion"].clone();
        let fields = object.as_object_mut().unwrap();
        match fields
            .remove("hostPort")
            .and_then(|both| Some(both.as_str()?.split_once(':')?).map(|(h, p)| json!([h, p])))
        {
            Some(both) => {
                fields.insert("host".into(), both[0].clone());
                fields.insert("port".into(), both[1].clone());
            }
            None => {
                let text = |value: Option<Value>| value.unwrap_or_default().as_str().unwrap_or_default().to_owned();
                let (host, port) = (text(fields.remove("host")), text(fields.remove("port")));
                fields.insert("hostPort".into(), json!(format!("{host}:{port}")));
            }
        }
        object
    });
    let response = json!({ "uid": request["uid"], "result": { "status": "Success" },
        "convertedObjects": objects.collect::<Vec<Value>>() });
    let review = json!({ "apiVersion": "apiextensions.k8s.io/v1", "kind": "ConversionReview", "response": response });
    Response::new(Body::from(review.to_string()))
}

#[tokio::test]
async fn selectors_read_what_a_webhook_makes_of_an_object() {
    let h = Harness::new();
    let pods = HttpsPods::new("convert.default.svc", None, convert_hosts);
    for (url, object) in HttpsPods::service("convert", 443) {
        assert_eq!(h.post(url, object).await.0, 201);
    }
    h.server.admission().set_pod_network(pods.clone());
    let text = json!({"type": "string"});
    let version = |name: &str, fields: &[&str]| {
        let properties: serde_json::Map<String, Value> =
            fields.iter().map(|field| ((*field).to_owned(), text.clone())).collect();
        let selectable: Vec<Value> = fields.iter().map(|field| json!({"jsonPath": format!(".{field}")})).collect();
        json!({"name": name, "served": true, "storage": name == "v1", "selectableFields": selectable,
            "schema": {"openAPIV3Schema": {"type": "object", "properties": properties}}})
    };
    let mut hosts = definition();
    hosts["spec"]["versions"] = json!([version("v1", &["hostPort"]), version("v2", &["host", "port"])]);
    hosts["spec"]["conversion"] = json!({"strategy": "Webhook", "webhook": {"conversionReviewVersions": ["v1"],
        "clientConfig": {"caBundle": pods.ca_bundle, "service": {"namespace": "default", "name": "convert"}}}});
    define(&h, hosts).await;
    let url = "/apis/example.com/v2/namespaces/default/widgets";
    for (name, host, port) in [("a", "one", "80"), ("b", "one", "81"), ("c", "two", "80")] {
        let widget = json!({"apiVersion": "example.com/v2", "kind": "Widget", "metadata": {"name": name}, "host": host, "port": port});
        let (code, created) = h.post(url, widget).await;
        assert_eq!((code, &created["host"]), (201, &json!(host)), "{created}");
    }
    for (url, selector, expected) in [
        (url, "host%3Done", vec!["a", "b"]),
        (url, "host%3Done,port%3D80", vec!["a"]),
        (url, "host%3Done&limit=1", vec!["a"]),
        (WIDGETS, "hostPort%3Done:81", vec!["b"]),
    ] {
        let (code, list) = h.get(&format!("{url}?fieldSelector={selector}")).await;
        assert_eq!(code, 200, "{list}");
        let name = |item: &Value| item["metadata"]["name"].as_str().unwrap().to_owned();
        let names: Vec<String> = list["items"].as_array().unwrap().iter().map(name).collect();
        assert_eq!(names, expected, "{selector}");
    }
}

#[tokio::test]
async fn items_of_lists_have_their_kind_and_version() {
    let h = Harness::new();
    define(&h, definition()).await;
    h.post(WIDGETS, widget(json!({}))).await;
    assert_eq!(h.send("DELETE", "/apis/example.com/v1/widgets", &[], Value::Null).await.0, 404);
    for (method, version) in [("GET", "v1"), ("GET", "v1beta1"), ("DELETE", "v1")] {
        let (_, list) = h.send(method, &WIDGETS.replace("v1", version), &[], Value::Null).await;
        assert_eq!(list["items"][0]["kind"], "Widget", "{list}");
        assert_eq!(list["items"][0]["apiVersion"], format!("example.com/{version}"));
    }
}

#[tokio::test]
async fn a_watch_ends_when_its_definition_changes_or_goes() {
    let h = Harness::new();
    define(&h, definition()).await;
    let path = format!("{DEFINITIONS}/widgets.example.com");
    let watch = async || h.raw("GET", &format!("{WIDGETS}?watch=1"), &[], String::new()).await;
    let events = async |watch: Response<Body>| {
        let whole = tokio::time::timeout(Duration::from_secs(60), watch.into_body().collect(1 << 20));
        let lines = whole.await.expect("the watch ends").unwrap();
        let events = serde_json::Deserializer::from_slice(&lines).into_iter::<Value>();
        events.map(|event| event.unwrap()["type"].take()).collect::<Vec<_>>()
    };
    let (idle, busy) = (watch().await, watch().await);
    let change = h.send("PATCH", &path, &MERGE, json!({"spec": {"names": {"shortNames": ["w"]}}}));
    assert!(tokio::join!(events(idle), change).0.is_empty());
    let last = watch().await;
    h.post(WIDGETS, widget(json!({}))).await;
    assert!(events(busy).await.is_empty(), "a new object is not shown by the old schema");

    h.send("DELETE", &path, &[], Value::Null).await;
    h.send("DELETE", WIDGETS, &[], Value::Null).await;
    h.send("PATCH", &path, &MERGE, json!({"metadata": {"finalizers": null}})).await;
    assert_eq!(events(last).await, ["ADDED", "DELETED"]);
}

/// The definition with one version, whose `spec` has this schema.
fn with_spec(spec: Value) -> Value {
    let mut definition = definition();
    definition["spec"]["versions"] = json!([{"name": "v1", "served": true, "storage": true,
        "schema": {"openAPIV3Schema": {"type": "object", "properties": {"spec": spec}}}}]);
    definition
}

#[tokio::test]
async fn a_rule_with_an_optional_old_self_also_checks_new_objects() {
    let h = Harness::new();
    let rule = json!({"rule": "self == oldSelf.orValue(0) + 1", "optionalOldSelf": true});
    define(&h, with_spec(json!({"type": "integer", "x-kubernetes-validations": [rule]}))).await;
    assert_eq!(h.post(WIDGETS, widget(json!(2))).await.0, 422);
    assert_eq!(h.post(WIDGETS, widget(json!(1))).await.0, 201);
    assert_eq!(h.send("PATCH", &format!("{WIDGETS}/w"), &MERGE, json!({"spec": 2})).await.0, 200);
}

#[tokio::test]
async fn a_keyed_list_that_has_become_too_long_may_be_reordered_but_not_changed() {
    let h = Harness::new();
    let mut parts = schema()["properties"]["spec"]["properties"]["parts"].take();
    define(&h, with_spec(parts.clone())).await;
    h.post(WIDGETS, widget(json!([{"name": "a"}, {"name": "b"}]))).await;
    parts["maxItems"] = json!(1);
    h.send("PATCH", &format!("{DEFINITIONS}/widgets.example.com"), &MERGE, with_spec(parts)).await;
    for (second, code) in [("a", 200), ("c", 422)] {
        let patch = json!({"spec": [{"name": "b"}, {"name": second}]});
        assert_eq!(h.send("PATCH", &format!("{WIDGETS}/w"), &MERGE, patch).await.0, code);
    }
}

#[tokio::test]
async fn metadata_of_an_embedded_object_must_have_the_right_types() {
    let h = Harness::new();
    let embedded =
        json!({"type": "object", "x-kubernetes-embedded-resource": true, "x-kubernetes-preserve-unknown-fields": true});
    define(&h, with_spec(embedded)).await;
    for (metadata, code) in [(json!({"namespace": 7}), 422), (json!({"creationTimestamp": null}), 201)] {
        let (got, answer) =
            h.post(WIDGETS, widget(json!({"apiVersion": "v1", "kind": "Pod", "metadata": metadata}))).await;
        assert_eq!(got, code, "{answer}");
    }
}

#[tokio::test]
async fn a_definition_in_a_protected_group_reports_its_approval() {
    let h = Harness::new();
    let mut protected = definition();
    protected["spec"]["group"] = json!("a.k8s.io");
    protected["metadata"]["name"] = json!("widgets.a.k8s.io");
    assert_eq!(h.post(DEFINITIONS, protected.clone()).await.0, 422);
    protected["metadata"]["annotations"] = json!({"api-approved.kubernetes.io": "https://example.com/1"});
    define(&h, protected).await;
    let (_, stored) = h.get(&format!("{DEFINITIONS}/widgets.a.k8s.io")).await;
    assert_eq!(stored["status"]["conditions"][2]["reason"], "ApprovedAnnotation");
}
