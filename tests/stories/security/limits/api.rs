//! Limits of the API, each tried at the limit and just past it.

use super::client::{CORE, Client, JSON, NESTS, RBAC, definition, names, nested, with_controllers};
use coracle_apimachinery::json::Shape;
use serde_json::{Value, json};

const MIB: usize = 1024 * 1024;
const REVISIONS: &str = "/apis/apps/v1/namespaces/default/controllerrevisions";
const JSON_PATCH: &str = "application/json-patch+json";

/// A row of docs/limits.md, and what tries it.
pub type Trial = (&'static str, fn(&Client));

pub const TRIALS: &[Trial] = &[
    ("Request line and headers", headers),
    ("Request body", body),
    ("Nesting of a JSON request", request_depth),
    ("Stored object", object_size),
    ("Nesting of a stored object", object_depth),
    ("Non-empty objects and lists in a request or a stored object", containers),
    ("Data of a ConfigMap or Secret", data),
    ("Annotations of an object", annotations),
    ("Operations of a JSON patch", operations),
    ("Bytes that a JSON patch copies", copies),
    ("Field errors in a response", errors),
    ("Path, value and detail of a field error", error_text),
    ("Message of a refusal", message),
    ("Conflicts of a server-side apply in a response", conflicts),
    ("Missing permissions in a refusal", missing_permissions),
    ("Steps to compare a role with its writer's rules", comparison),
    ("Rules in a SelfSubjectRulesReview", rules_review),
    ("Containers of a pod times the amounts in its LimitRanges", limit_ranges),
    ("Compiled regular expression", pattern),
];

fn config_maps() -> String {
    format!("{CORE}/configmaps")
}

fn revision(name: &str, data: Value) -> Value {
    json!({"metadata": {"name": name, "finalizers": ["example.com/hold"]}, "revision": 1, "data": data})
}

/// The rule that lets a tenant create roles, but not escalate.
fn creates_roles() -> Value {
    json!({"apiGroups": ["rbac.authorization.k8s.io"], "resources": ["roles"], "verbs": ["create"]})
}

fn role(rule: Value) -> Value {
    json!({"metadata": {"name": "wanted"}, "rules": [rule]})
}

fn headers(admin: &Client) {
    let get = |bytes: usize| admin.with_header(format!("X-Padding: {}", "x".repeat(bytes))).get("/version");
    get(63 * 1024).accepted();
    get(64 * 1024).refused(431, "");
}

fn body(admin: &Client) {
    let send = |bytes: usize| {
        let object = r#"{"metadata":{"name":"c"}}"#;
        let padded = object.to_owned() + &" ".repeat(bytes - object.len());
        admin.send("POST", &format!("{}?dryRun=All", config_maps()), JSON, &padded)
    };
    send(3 * MIB).accepted();
    send(3 * MIB + 1).refused(413, "limit is 3145728");
}

fn request_depth(admin: &Client) {
    // The unknown field is decoded and then dropped.
    let send = |levels: usize| {
        let head = r#""apiVersion":"example.com/v1","kind":"Nest","metadata":{"name":"n"}"#;
        admin.send("POST", &format!("{NESTS}?dryRun=All"), JSON, &format!(r#"{{{head},"x":{}}}"#, nested(levels - 1)))
    };
    send(127).accepted();
    send(128).refused(400, "exceeded max depth of 127 levels");
}

fn object_size(admin: &Client) {
    let of = |bytes: usize| revision("large", json!({"a": "x".repeat(bytes)}));
    let room = 1536 * 1024 - admin.dry_run(REVISIONS, &of(0)).accepted().text.len();
    admin.post(REVISIONS, &of(room + 1)).refused(413, "limit is 1572864");
    admin.post(REVISIONS, &of(room)).accepted();
    // The mark of deletion takes it past the limit.
    let path = format!("{REVISIONS}/large");
    admin.send("DELETE", &path, "", "").accepted();
    admin.send("PATCH", &path, JSON_PATCH, r#"[{"op":"remove","path":"/metadata/finalizers"}]"#).accepted();
    admin.get(&path).refused(404, "not found");
}

fn object_depth(admin: &Client) {
    // In `managedFields`, the innermost field lies six levels deeper than `spec` is.
    let send = |levels: usize| {
        let head = r#""apiVersion":"example.com/v1","kind":"Nest","metadata":{"name":"deep"}"#;
        admin.send("POST", NESTS, JSON, &format!(r#"{{{head},"spec":{}}}"#, nested(levels - 6)))
    };
    send(121).refused(400, "121 levels deep, limit is 120");
    send(120).accepted();
    let table = admin.with_header("Accept: application/json;as=Table;v=v1;g=meta.k8s.io".to_owned());
    assert_eq!(table.get(NESTS).accepted().json()["rows"][0]["cells"][0], "deep");
    admin.send("DELETE", &format!("{NESTS}/deep"), "", "").accepted();
}

fn containers(admin: &Client) {
    let of = |count: usize| {
        let spec = json!({"l": vec![json!({"a": 0}); count]});
        json!({"apiVersion": "example.com/v1", "kind": "Nest", "metadata": {"name": "many"}, "spec": spec})
    };
    let room = 65_537 - Shape::of(admin.dry_run(NESTS, &of(1)).accepted().text.as_bytes()).containers;
    admin.post(NESTS, &of(room + 1)).refused(413, "65537 non-empty objects and lists, limit is 65536");
    admin.post(NESTS, &of(380_000)).refused(413, "limit is 65536");
    admin.post(NESTS, &of(room)).accepted();
    // A patch holds the most copies of an object.
    let path = format!("{NESTS}/many");
    admin.send("PATCH", &path, "application/merge-patch+json", r#"{"spec":{"b":1}}"#).accepted();
    admin.send("DELETE", &path, "", "").accepted();
    definition_at_the_limit(admin);
}

/// Its conditions and its finalizer take it past the limit.
fn definition_at_the_limit(admin: &Client) {
    let definitions = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions";
    let of = |count: usize| {
        let schema = json!({"openAPIV3Schema": {"type": "object", "example": vec![[0]; count]}});
        json!({"metadata": {"name": "fulls.example.com"}, "spec": {
            "group": "example.com", "scope": "Cluster", "names": {"plural": "fulls", "kind": "Full"},
            "versions": [{"name": "v1", "served": true, "storage": true, "schema": schema}]}})
    };
    let room = 65_537 - Shape::of(admin.dry_run(definitions, &of(1)).accepted().text.as_bytes()).containers;
    admin.post(definitions, &of(room)).accepted();
    let path = format!("{definitions}/fulls.example.com");
    let shows = |text: &str| if admin.get(&path).text.contains(text) { Ok(()) } else { Err(format!("no {text}")) };
    crate::assert_eventually!(120, "the definition is established", shows("InitialNamesAccepted"));
    admin.send("DELETE", &path, "", "").accepted();
    crate::assert_eventually!(120, "the definition is deleted", shows("not found"));
}

fn data(admin: &Client) {
    let of = |bytes: usize| json!({"metadata": {"name": "c"}, "data": {"a": "x".repeat(bytes)}});
    admin.dry_run(&config_maps(), &of(MIB)).accepted();
    admin.dry_run(&config_maps(), &of(MIB + 1)).refused(422, "1048576 bytes");
}

fn annotations(admin: &Client) {
    let of = |bytes: usize| json!({"metadata": {"name": "c", "annotations": {"a": "x".repeat(bytes - 1)}}});
    admin.dry_run(&config_maps(), &of(256 * 1024)).accepted();
    admin.dry_run(&config_maps(), &of(256 * 1024 + 1)).refused(422, "262144 bytes");
}

fn operations(admin: &Client) {
    let send = |count: usize| {
        let patch = Value::from(vec![json!({"op": "test", "path": "/kind", "value": "Namespace"}); count]);
        admin.send("PATCH", CORE, JSON_PATCH, &patch.to_string())
    };
    send(10_000).accepted();
    send(10_001).refused(413, "is 10000");
}

fn copies(admin: &Client) {
    // With its quotes, the value has a quarter of a MiB.
    let object = json!({"metadata": {"name": "copied"}, "data": {"a": "x".repeat(MIB / 4 - 2)}});
    admin.post(&config_maps(), &object).accepted();
    let send = |count: usize| {
        let patch = Value::from(vec![json!({"op": "copy", "from": "/data/a", "path": "/data/b"}); count]);
        admin.send("PATCH", &format!("{}/copied?dryRun=All", config_maps()), JSON_PATCH, &patch.to_string())
    };
    send(12).accepted();
    send(13).refused(422, "rejected our request");
}

fn errors(admin: &Client) {
    let causes = |count: usize, text: &str| {
        let rules = vec![json!({"apiGroups": [""], "resources": ["pods"]}); count];
        let response = admin.dry_run(&format!("{RBAC}/roles"), &json!({"metadata": {"name": "r"}, "rules": rules}));
        response.refused(422, text).json()["details"]["causes"].as_array().unwrap().len()
    };
    assert_eq!(causes(1000, "rules[999].verbs"), 1000);
    assert_eq!(causes(1001, "no more than 1000 errors"), 1000);
    // Each of these errors shows a whole list of the request.
    let quota = json!({"metadata": {"name": "q"}, "spec": {"scopes": names(20_000)}});
    let ips = vec!["fd00::1"; 20_000];
    let service = json!({"metadata": {"name": "s"}, "spec": {"clusterIP": ips[0], "clusterIPs": ips}});
    for (plural, object) in [("configmaps", with_controllers(2000)), ("resourcequotas", quota), ("services", service)] {
        let response = admin.dry_run(&format!("{CORE}/{plural}"), &object).refused(422, "is invalid");
        assert!(response.text.len() < 2 * MIB, "{plural}: {} bytes", response.text.len());
    }
}

fn error_text(admin: &Client) {
    // A value is shown with quotes.
    let send = |bytes: usize| {
        admin.dry_run(&config_maps(), &json!({"metadata": {"name": "c", "labels": {"a": "x".repeat(bytes - 2)}}}))
    };
    assert!(!send(64 * 1024).refused(422, "63 bytes").text.contains("cut at"));
    send(64 * 1024 + 1).refused(422, "(cut at 65536 bytes)");
}

fn message(admin: &Client) {
    let message = |bytes: usize| {
        let object = json!({"metadata": {"name": "x".repeat(bytes)}}).to_string();
        let status = admin.send("PUT", &format!("{}/c", config_maps()), JSON, &object).json();
        status["message"].as_str().unwrap().to_owned()
    };
    let room = MIB + 1 - message(1).len();
    assert!(message(room).ends_with("the name on the URL (c)"));
    assert!(message(room + 1).ends_with("(cut at 1048576 bytes)"));
}

fn conflicts(admin: &Client) {
    let apply = |manager: &str, count: usize| {
        let data: Value = names(count).into_iter().map(|key| (key, manager)).collect();
        let object = json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "applied"}, "data": data});
        let path = format!("{}/applied?fieldManager={manager}", config_maps());
        admin.send("PATCH", &path, "application/apply-patch+yaml", &object.to_string())
    };
    apply("first", 1001).accepted();
    assert!(!apply("second", 1000).refused(409, "1000 conflicts").text.contains("and more"));
    let status = apply("second", 1001).refused(409, "at most 1000 conflicts").json();
    assert_eq!(status["details"]["causes"].as_array().unwrap().len(), 1000);
}

fn missing_permissions(admin: &Client) {
    let tenant = admin.tenant("plain", json!([creates_roles()]));
    let send = |rule| tenant.dry_run(&format!("{RBAC}/roles"), &role(rule));
    let of = |count: usize| json!({"apiGroups": [""], "resources": names(count), "verbs": ["get"]});
    assert!(!send(of(1000)).refused(403, "n00999").text.contains("and more"));
    send(of(1001)).refused(403, "at most 1000 permissions");
    let all = names(1000);
    send(json!({"apiGroups": all, "resources": all, "verbs": all, "resourceNames": all})).refused(403, "and more");
}

fn comparison(admin: &Client) {
    let own = names(500).into_iter().map(|name| json!({"apiGroups": ["*"], "resources": [name], "verbs": ["get"]}));
    let tenant = admin.tenant("wide", own.chain([creates_roles()]).collect());
    // Each group is looked up in each of the 500 rules and in the few that everyone has.
    let send = |groups: usize| {
        let rule = json!({"apiGroups": names(groups), "resources": ["n00000"], "verbs": ["get"]});
        tenant.dry_run(&format!("{RBAC}/roles"), &role(rule))
    };
    send(3800).accepted();
    send(4000).refused(403, "limit of 2000000 steps");
}

fn rules_review(admin: &Client) {
    // Each name counts 38 bytes.
    let status = |name: &str, count: usize| {
        let tenant = admin.tenant(name, json!([{"apiGroups": [""], "resources": names(count), "verbs": ["get"]}]));
        let review = json!({"spec": {"namespace": "default"}});
        tenant.post("/apis/authorization.k8s.io/v1/selfsubjectrulesreviews", &review).accepted().json()["status"].take()
    };
    assert_eq!(status("complete", 55_000)["incomplete"], false);
    let cut = status("cut", 55_200);
    assert_eq!(cut["incomplete"], true);
    assert_eq!(cut["evaluationError"], "the rules exceed the limit of 2097152 bytes");
}

fn limit_ranges(admin: &Client) {
    // Five ranges of ten amounts.
    let one = json!({"cpu": "1", "memory": "1"});
    let limit = json!({"type": "Container", "min": one, "max": one, "default": one, "defaultRequest": one,
        "maxLimitRequestRatio": one});
    for name in names(5) {
        let range = json!({"metadata": {"name": name}, "spec": {"limits": [limit]}});
        admin.post(&format!("{CORE}/limitranges"), &range).accepted();
    }
    let send = |count: usize| {
        let containers: Value = names(count).into_iter().map(|name| json!({"name": name, "image": "i"})).collect();
        admin.dry_run(&format!("{CORE}/pods"), &json!({"metadata": {"name": "p"}, "spec": {"containers": containers}}))
    };
    send(1000).accepted();
    send(1001).refused(403, "limit of 50000");
}

fn pattern(admin: &Client) {
    let send = |repeats: usize| {
        let text = json!({"type": "string", "pattern": format!(r"^\p{{L}}{{{repeats}}}$")});
        let mut object = definition(&json!({"type": "object", "properties": {"text": text}}));
        object["metadata"]["name"] = json!("nests.example.org");
        object["spec"]["group"] = json!("example.org");
        admin.dry_run("/apis/apiextensions.k8s.io/v1/customresourcedefinitions", &object)
    };
    // A letter of any script takes about 18 KiB.
    send(50).accepted();
    send(70).refused(422, "pattern");
}
