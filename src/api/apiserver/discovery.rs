//! `/api`, `/apis` and below: what is served, plain and aggregated (`apidiscovery.k8s.io`), with ETags.

use super::aggregation::Aggregator;
use crate::kinds::registry::{Group, Snapshot};
use crate::kinds::resources::Resource;
use crate::routing::negotiate::{Format, clauses};
use base64::Engine;
use coracle_apimachinery::body::Body;
use coracle_apimachinery::json::text;
use coracle_apimachinery::ordering::Order;
use coracle_apimachinery::status::Status;
use coracle_http::server::respond;
use futures::future::join_all;
use http::{HeaderMap, HeaderValue, Response, StatusCode, header};
use serde_json::{Value, json};
use sha2::{Digest, Sha256};
use std::collections::HashMap;

/// What a client wants of discovery.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Shape {
    Plain,
    /// Version of `apidiscovery.k8s.io`.
    Aggregated(&'static str),
}

fn shape(headers: &HeaderMap) -> Result<Shape, Status> {
    for clause in clauses(headers) {
        if !matches!(clause.format(), Some(Format::Json)) {
            continue;
        }
        match (clause.parameter("as"), clause.parameter("g"), clause.parameter("v")) {
            ("", ..) => return Ok(Shape::Plain),
            ("APIGroupDiscoveryList", "apidiscovery.k8s.io", "v2") => return Ok(Shape::Aggregated("v2")),
            ("APIGroupDiscoveryList", "apidiscovery.k8s.io", "v2beta1") => return Ok(Shape::Aggregated("v2beta1")),
            _ => {}
        }
    }
    Err(Status::not_acceptable(&["application/json"]))
}

/// Answers a discovery path; none when it is no such path. What aggregated servers serve, they are asked themselves.
pub async fn answer(
    snapshot: &Snapshot,
    aggregator: &Aggregator,
    path: &str,
    headers: &HeaderMap,
    address: &str,
) -> Option<Result<Response<Body>, Status>> {
    let parts: Vec<&str> = path.trim_matches('/').split('/').collect();
    let plain = |value: Option<Value>| value.map(|value| Ok(document(&value)));
    match parts.as_slice() {
        ["api", version] if *version != "v1" => Some(Err(Status::no_such_resource())),
        [top @ ("api" | "apis")] => {
            let is_core = *top == "api";
            Some(match shape(headers) {
                Ok(Shape::Plain) if is_core => Ok(list(None, headers, core_versions(address))),
                Ok(Shape::Plain) => Ok(list(None, headers, groups(snapshot))),
                Ok(Shape::Aggregated(version)) => {
                    let items = aggregated(snapshot, aggregator, is_core).await;
                    let document = json!({ "kind": "APIGroupDiscoveryList",
                        "apiVersion": format!("apidiscovery.k8s.io/{version}"), "metadata": {}, "items": items });
                    Ok(list(Some(version), headers, document))
                }
                Err(status) => Err(status),
            })
        }
        ["apis", group] => plain(snapshot.find_group(group).filter(|g| !g.name.is_empty()).map(|g| {
            let mut value = group_value(g);
            value["kind"] = json!("APIGroup");
            value["apiVersion"] = json!("v1");
            value
        })),
        ["api", version] => plain(snapshot.find_group("").and_then(|g| resource_list(g, version))),
        ["apis", group, version] => plain(snapshot.find_group(group).and_then(|g| resource_list(g, version))),
        _ => None,
    }
}

/// The answer for `/api` and `/apis`; the aggregated form has a version, and an ETag.
fn list(version: Option<&str>, headers: &HeaderMap, document: Value) -> Response<Body> {
    let bytes = document.to_string();
    let mut response = match version {
        None => respond(StatusCode::OK, "application/json", (bytes + "\n").into()),
        Some(version) => {
            let digest = Sha256::digest(bytes.as_bytes());
            let etag = format!("\"{}\"", base64::engine::general_purpose::STANDARD.encode(digest));
            let media_type = match version {
                "v2" => "application/json;g=apidiscovery.k8s.io;v=v2;as=APIGroupDiscoveryList",
                _ => "application/json;g=apidiscovery.k8s.io;v=v2beta1;as=APIGroupDiscoveryList",
            };
            let unchanged = headers.get(header::IF_NONE_MATCH).is_some_and(|h| h.as_bytes() == etag.as_bytes());
            let mut response = if unchanged {
                respond(StatusCode::NOT_MODIFIED, media_type, Body::empty())
            } else {
                respond(StatusCode::OK, media_type, (bytes + "\n").into())
            };
            if let Ok(value) = HeaderValue::from_str(&etag) {
                response.headers_mut().insert(header::ETAG, value);
            }
            response.headers_mut().insert(header::CACHE_CONTROL, HeaderValue::from_static("public"));
            response
        }
    };
    response.headers_mut().insert(header::VARY, HeaderValue::from_static("Accept"));
    response
}

/// `GET /`: the paths of discovery and OpenAPI, and the server's other `paths`.
pub fn root(snapshot: &Snapshot, mut paths: Vec<String>) -> Response<Body> {
    let fixed = ["/api", "/api/v1", "/apis", "/apis/", "/openapi/v2", "/openapi/v3", "/openapi/v3/", "/version"];
    paths.extend(fixed.map(str::to_owned));
    for group in snapshot.groups().filter(|group| !group.name.is_empty()) {
        paths.push(format!("/apis/{}", group.name));
        paths.extend(group.versions.iter().map(|version| format!("/apis/{}/{version}", group.name)));
    }
    paths.sort();
    document(&json!({ "paths": paths }))
}

fn document(value: &Value) -> Response<Body> {
    respond(StatusCode::OK, "application/json", format!("{value}\n").into())
}

fn core_versions(address: &str) -> Value {
    json!({ "kind": "APIVersions", "versions": ["v1"],
        "serverAddressByClientCIDRs": [{ "clientCIDR": "0.0.0.0/0", "serverAddress": address }] })
}

fn group_value(group: &Group) -> Value {
    let version = |v: &String| json!({ "groupVersion": format!("{}/{v}", group.name), "version": v });
    json!({
        "name": group.name,
        "versions": group.versions.iter().map(version).collect::<Vec<_>>(),
        "preferredVersion": group.versions.first().map(version),
    })
}

fn groups(snapshot: &Snapshot) -> Value {
    let groups: Vec<Value> = snapshot.groups().filter(|g| !g.name.is_empty()).map(group_value).collect();
    json!({ "kind": "APIGroupList", "apiVersion": "v1", "groups": groups })
}

fn resource_list(group: &Group, version: &str) -> Option<Value> {
    if !group.versions.iter().any(|v| v == version) {
        return None;
    }
    let mut resources: Vec<Value> = Vec::new();
    for resource in group.of_version(version) {
        let namespaced = resource.is_namespaced();
        let mut row = json!({ "name": resource.plural, "singularName": resource.singular, "namespaced": namespaced,
            "kind": resource.kind, "verbs": resource.verbs.names().collect::<Vec<_>>() });
        if !resource.short_names.is_empty() {
            row["shortNames"] = json!(resource.short_names);
        }
        if !resource.categories.is_empty() {
            row["categories"] = json!(resource.categories);
        }
        if resource.answers.is_none() {
            row["storageVersionHash"] = json!(storage_hash(resource));
        }
        resources.push(row);
        let mut subresources: Vec<_> = resource.subresources.iter().collect();
        subresources.order_by_key(|s| s.name);
        for sub in subresources {
            let kind = if sub.kind.is_empty() { &*resource.kind } else { sub.kind };
            let mut row = json!({ "name": format!("{}/{}", resource.plural, sub.name), "singularName": "",
                "namespaced": namespaced, "kind": kind, "verbs": sub.verbs.names().collect::<Vec<_>>() });
            if !sub.version.is_empty() {
                row["group"] = json!(sub.group);
                row["version"] = json!(sub.version);
            }
            resources.push(row);
        }
    }
    let group_version = if group.name.is_empty() { version.to_owned() } else { format!("{}/{version}", group.name) };
    let mut list = json!({ "kind": "APIResourceList", "groupVersion": group_version, "resources": resources });
    // The core group's list is older than the field.
    if !group.name.is_empty() {
        list["apiVersion"] = json!("v1");
    }
    Some(list)
}

/// Upstream's hash: the first eight bytes of the sha256 of `group/version/kind` of the storage version.
fn storage_hash(resource: &Resource) -> String {
    let (group, version) =
        if resource.shares_storage() { ("", "v1") } else { (&*resource.group, &*resource.storage_version) };
    let digest = Sha256::digest(format!("{group}/{version}/{}", resource.kind));
    base64::engine::general_purpose::STANDARD.encode(&digest[..8])
}

async fn aggregated(snapshot: &Snapshot, aggregator: &Aggregator, core: bool) -> Vec<Value> {
    let remote = snapshot.remote().filter(|_| !core);
    let asked = remote.map(|(service, remote)| async move {
        ((&*service.group, &*service.version), aggregator.resources(remote).await)
    });
    let remote: HashMap<_, _> = join_all(asked).await.into_iter().collect();
    let of_version = |group: &Group, version: &String| {
        let (resources, is_current) = match remote.get(&(&*group.name, &**version)) {
            Some((resources, is_current)) => (resources.as_ref().map(|r| json!(**r)), *is_current),
            None => (resource_list(group, version).map(|own| json!(aggregate(&own, &group.name, version))), true),
        };
        let freshness = if is_current { "Current" } else { "Stale" };
        json!({ "version": version, "resources": resources.unwrap_or_else(|| json!([])), "freshness": freshness })
    };
    let of_group = |group: &Group| {
        let versions: Vec<Value> = group.versions.iter().map(|version| of_version(group, version)).collect();
        let metadata = if core { json!({}) } else { json!({ "name": group.name }) };
        json!({ "metadata": metadata, "versions": versions })
    };
    snapshot.groups().filter(|g| g.name.is_empty() == core).map(of_group).collect()
}

/// The resources of a plain list (`APIResourceList`) as aggregated discovery has them. The list may be anybody's.
pub fn aggregate(list: &Value, group: &str, version: &str) -> Vec<Value> {
    let texts = |row: &Value, key: &str| {
        let all = row[key].as_array().into_iter().flatten();
        all.filter(|text| text.is_string()).cloned().collect::<Vec<Value>>()
    };
    let kind = |row: &Value| {
        let (own_group, own_version) = (text(row, "group"), text(row, "version"));
        let (group, version) = if own_version.is_empty() { (group, version) } else { (own_group, own_version) };
        json!({ "group": group, "version": version, "kind": text(row, "kind") })
    };
    let scope = |row: &Value| if row["namespaced"] == true { "Namespaced" } else { "Cluster" };
    let (mut all, mut places) = (Vec::new(), HashMap::new());
    let rows = || list["resources"].as_array().into_iter().flatten();
    for row in rows().filter(|row| !text(row, "name").contains('/')) {
        let mut resource = json!({
            "resource": text(row, "name"),
            "responseKind": kind(row),
            "scope": scope(row),
            "singularResource": text(row, "singularName"),
            "verbs": texts(row, "verbs"),
        });
        for key in ["shortNames", "categories"] {
            let texts = texts(row, key);
            if !texts.is_empty() {
                resource[key] = json!(texts);
            }
        }
        places.insert(text(row, "name"), all.len());
        all.push(resource);
    }
    for row in rows() {
        let Some((parent, name)) = text(row, "name").split_once('/') else { continue };
        let at = *places.entry(parent).or_insert_with(|| {
            // Some servers have nothing but subresources.
            all.push(json!({ "resource": parent, "responseKind": {}, "scope": scope(row), "singularResource": "",
                "verbs": null }));
            all.len() - 1
        });
        let subresource = json!({ "subresource": name, "responseKind": kind(row), "verbs": texts(row, "verbs") });
        match all[at]["subresources"].as_array_mut() {
            Some(known) => known.push(subresource),
            None => all[at]["subresources"] = json!([subresource]),
        }
    }
    all
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::kinds::registry::Registry;
    use coracle_common::dns::resolve::Resolver;

    #[tokio::test]
    async fn discovery_is_plain_or_aggregated() {
        let snapshot = Registry::default().snapshot();
        let objects = coracle_storage::objects::testing::World::new().objects;
        let aggregator = Aggregator::new(coracle_webhook::Dialer::new(objects, Resolver::new("/dev/null".into())));
        let read = async |path: &str, accept: &str| {
            let mut headers = HeaderMap::new();
            headers.insert(header::ACCEPT, accept.parse().unwrap());
            let response = answer(&snapshot, &aggregator, path, &headers, "10.0.0.1:6443").await.unwrap().unwrap();
            let etag = response.headers().get(header::ETAG).cloned();
            let bytes = response.into_body().collect(1 << 20).await.unwrap();
            (serde_json::from_slice::<Value>(&bytes).unwrap(), etag)
        };
        let (list, _) = read("/api/v1", "application/json").await;
        let names: Vec<&str> =
            list["resources"].as_array().unwrap().iter().map(|r| r["name"].as_str().unwrap()).collect();
        assert!(names.contains(&"pods/exec") && names.contains(&"configmaps"));
        let (apps, _) = read("/apis/apps", "*/*").await;
        assert_eq!(apps["preferredVersion"]["groupVersion"], "apps/v1");
        let accept = "application/json;g=apidiscovery.k8s.io;v=v2;as=APIGroupDiscoveryList,application/json";
        let (groups, etag) = read("/apis", accept).await;
        assert_eq!(groups["apiVersion"], "apidiscovery.k8s.io/v2");
        assert_eq!(groups["items"][0]["metadata"]["name"], "apiregistration.k8s.io");
        assert!(etag.is_some());
        assert!(answer(&snapshot, &aggregator, "/apis/nope", &HeaderMap::new(), "").await.is_none());
    }

    #[test]
    fn a_plain_list_of_anybody_becomes_an_aggregated_one() {
        let list = json!({ "resources": [
            { "name": "boats/sail", "kind": "Sail", "group": "x.io", "version": "v2", "verbs": ["get", 7] },
            { "name": "boats", "singularName": "boat", "namespaced": true, "kind": "Boat", "verbs": ["list"], "shortNames": null },
            { "name": "lone/sub", "namespaced": true, "kind": "Sub", "verbs": null },
            7,
        ] });
        let all = aggregate(&list, "harbour.io", "v1");
        assert_eq!(all[0]["responseKind"], json!({ "group": "harbour.io", "version": "v1", "kind": "Boat" }));
        let sail = json!([{ "subresource": "sail", "verbs": ["get"],
            "responseKind": { "group": "x.io", "version": "v2", "kind": "Sail" } }]);
        assert_eq!((&all[0]["subresources"], &all[0]["scope"]), (&sail, &json!("Namespaced")));
        let lone = all.iter().find(|one| one["resource"] == "lone").unwrap();
        assert_eq!(lone["subresources"][0]["subresource"], "sub");
    }
}
