//! Lists and watches of collections that are longer than a stretch.

use super::collection::STRETCH;
use crate::testing::Harness;
use coracle_apimachinery::body::Body;
use coracle_storage::backend::memory;
use http_body_util::BodyExt;
use serde_json::{Value, json};

const MAPS: &str = "/api/v1/namespaces/default/configmaps";
const COUNT: usize = 40;

/// Objects that take ten stretches, every fourth of which has a label.
async fn filled() -> Harness {
    let h = Harness::new();
    for n in 0..COUNT {
        let labels = if n % 4 == 0 { json!({ "quarter": "yes" }) } else { json!({}) };
        let map = json!({ "metadata": { "name": format!("m{n:02}"), "labels": labels }, "data": { "d": "x".repeat(STRETCH / 4) } });
        assert_eq!(h.post(MAPS, map).await.0, 201);
    }
    h
}

fn names(list: &Value) -> Vec<&str> {
    list["items"].as_array().unwrap().iter().map(|item| item["metadata"]["name"].as_str().unwrap()).collect()
}

#[tokio::test]
async fn a_long_list_is_whole_in_every_form() {
    let h = filled().await;
    let (_, all) = h.get(MAPS).await;
    assert_eq!((names(&all).len(), names(&all)[39]), (COUNT, "m39"));
    assert_eq!(all["items"][39]["data"]["d"].as_str().unwrap().len(), STRETCH / 4);
    let (_, quarter) = h.get(&format!("{MAPS}?labelSelector=quarter")).await;
    assert_eq!((names(&quarter).len(), names(&quarter)[9]), (10, "m36"));

    let accept = |media_type: &'static str| [("accept", media_type)];
    let table = accept("application/json;as=Table;v=v1;g=meta.k8s.io");
    let (_, table) = h.send("GET", MAPS, &table, Value::Null).await;
    assert_eq!((&table["kind"], &table["columnDefinitions"][0]["name"]), (&json!("Table"), &json!("Name")));
    assert_eq!((table["rows"].as_array().unwrap().len(), &table["rows"][39]["cells"][0]), (COUNT, &json!("m39")));
    let metadata = accept("application/json;as=PartialObjectMetadataList;v=v1;g=meta.k8s.io");
    let (_, metadata) = h.send("GET", MAPS, &metadata, Value::Null).await;
    assert_eq!((&metadata["kind"], names(&metadata).len()), (&json!("PartialObjectMetadataList"), COUNT));
    assert_eq!(metadata["items"][0]["kind"], "PartialObjectMetadata");
    let client_go = accept(
        "application/vnd.kubernetes.protobuf;as=PartialObjectMetadataList;g=meta.k8s.io;v=v1,\
         application/json;as=PartialObjectMetadataList;g=meta.k8s.io;v=v1,application/json",
    );
    let (_, as_protobuf) = h.send("GET", MAPS, &client_go, Value::Null).await;
    assert_eq!(as_protobuf["items"][0], json!({ "metadata": metadata["items"][0]["metadata"] }));

    let bytes = async |media_type, url: &str| {
        let response = h.raw("GET", url, &accept(media_type), String::new()).await;
        assert_eq!(response.headers()["content-type"], media_type);
        response.into_body().collect(1 << 24).await.unwrap()
    };
    let yaml: Value = serde_yaml::from_slice(&bytes("application/yaml", MAPS).await).unwrap();
    assert_eq!(yaml, all);
    let none = bytes("application/yaml", &format!("{MAPS}?labelSelector=none")).await;
    assert_eq!(serde_yaml::from_slice::<Value>(&none).unwrap()["items"], json!([]));
    let schema = coracle_schema::builtin();
    let id = schema.by_gvk("", "v1", "ConfigMapList").unwrap();
    for options in ["", "?limit=1", "?labelSelector=quarter", "?labelSelector=none"] {
        let url = format!("{MAPS}{options}");
        let protobuf = bytes("application/vnd.kubernetes.protobuf", &url).await;
        let unknown = coracle_schema::proto::open(&protobuf).unwrap();
        assert_eq!((unknown.api_version.as_str(), unknown.kind.as_str()), ("v1", "ConfigMapList"));
        let decoded = coracle_schema::proto::decode(schema, id, unknown.raw).unwrap();
        let (_, json) = h.get(&url).await;
        let items = |list: &Value| list["items"].as_array().cloned().unwrap_or_default();
        assert_eq!(items(&decoded), items(&json), "{url}");
        assert_eq!(decoded["metadata"]["continue"], json["metadata"]["continue"]);
    }
}

#[tokio::test]
async fn pages_that_are_longer_than_a_stretch_follow_each_other() {
    let h = filled().await;
    for (selector, limit, count) in [("", 15, COUNT), ("&labelSelector=quarter", 3, 10), ("", 40, COUNT)] {
        let (mut seen, mut token) = (Vec::new(), String::new());
        loop {
            let (code, page) = h.get(&format!("{MAPS}?limit={limit}{selector}&continue={token}")).await;
            assert_eq!(code, 200, "{page}");
            seen.extend(names(&page).into_iter().map(str::to_owned));
            let left = page["metadata"]["remainingItemCount"].as_u64();
            token = page["metadata"]["continue"].as_str().unwrap_or_default().to_owned();
            if selector.is_empty() {
                assert_eq!(left.unwrap_or(0) as usize, COUNT - seen.len());
            }
            if token.is_empty() {
                break;
            }
            assert_eq!(names(&page).len(), limit);
        }
        assert!(seen.is_sorted() && seen.len() == count, "{seen:?}");
    }
}

async fn events(body: &mut Body) -> Vec<Value> {
    let frame = tokio::time::timeout(std::time::Duration::from_secs(60), body.frame()).await.unwrap();
    let bytes = frame.unwrap().unwrap().into_data().unwrap();
    assert!(bytes.len() <= 3 * STRETCH, "a piece of {} bytes", bytes.len());
    bytes.split(|c| *c == b'\n').filter(|l| !l.is_empty()).map(|l| serde_json::from_slice(l).unwrap()).collect()
}

#[tokio::test]
async fn a_watch_begins_with_one_state_however_late_it_is_read() {
    let h = filled().await;
    let options = "watch=1&sendInitialEvents=true&resourceVersionMatch=NotOlderThan&allowWatchBookmarks=true";
    let mut body = h.raw("GET", &format!("{MAPS}?{options}"), &[], String::new()).await.into_body();
    let mut seen = events(&mut body).await;
    let merge = [("content-type", "application/merge-patch+json")];
    h.send("PATCH", &format!("{MAPS}/m39"), &merge, json!({ "data": { "d": "changed" } })).await;
    while seen.len() < COUNT + 2 {
        seen.extend(events(&mut body).await);
    }
    assert!(seen[..COUNT].iter().all(|event| event["type"] == "ADDED"));
    assert_eq!(seen[39]["object"]["data"]["d"].as_str().unwrap().len(), STRETCH / 4);
    assert_eq!(seen[40]["type"], "BOOKMARK");
    assert_eq!(seen[40]["object"]["metadata"]["annotations"]["k8s.io/initial-events-end"], "true");
    assert_eq!((&seen[41]["type"], &seen[41]["object"]["data"]["d"]), (&json!("MODIFIED"), &json!("changed")));
}

#[tokio::test]
async fn who_reads_slower_than_history_is_kept_is_cut_off() {
    let h = filled().await;
    let mut watch = h.raw("GET", &format!("{MAPS}?watch=1"), &[], String::new()).await.into_body();
    let list = h.raw("GET", MAPS, &[], String::new()).await.into_body();
    events(&mut watch).await;
    h.post(MAPS, json!({ "metadata": { "name": "new" } })).await;
    memory::compact(h.server.backend()).await;
    let mut last = Value::Null;
    while last["type"] != "ERROR" {
        last = events(&mut watch).await.pop().unwrap();
    }
    assert_eq!((&last["object"]["code"], &last["object"]["reason"]), (&json!(410), &json!("Expired")));
    assert!(watch.frame().await.is_none());
    assert!(list.collect(1 << 24).await.is_err(), "half a list must not look whole");
}

#[tokio::test]
async fn the_pods_of_a_node_are_listed_paged_and_watched() {
    const PODS: &str = "/api/v1/namespaces/default/pods";
    let h = Harness::new();
    for (name, node) in [("d", "n1"), ("b", "n2"), ("a", "n1"), ("e", ""), ("c", "n1")] {
        let pod = json!({ "metadata": { "name": name, "annotations": { "a": "x".repeat(STRETCH / 2) } },
            "spec": { "nodeName": node, "containers": [{ "name": "c", "image": "i" }] } });
        assert_eq!(h.post(PODS, pod).await.0, 201);
    }
    let url = "/api/v1/pods?fieldSelector=spec.nodeName=n1";
    assert_eq!(names(&h.get(url).await.1), ["a", "c", "d"]);
    assert_eq!(names(&h.get("/api/v1/pods?fieldSelector=spec.nodeName=").await.1), ["e"]);
    for namespace in ["before", "later"] {
        let (_, list) = h.get(&format!("/api/v1/namespaces/{namespace}/pods?fieldSelector=spec.nodeName=n1")).await;
        assert!(names(&list).is_empty(), "the index leads into no other namespace");
    }
    let (_, page) = h.get(&format!("{url}&limit=2")).await;
    let meta = |key: &str| page["metadata"][key].as_str().unwrap();
    let watch = format!("{url}&watch=1&timeoutSeconds=30&resourceVersion={}", meta("resourceVersion"));
    let mut watch = h.raw("GET", &watch, &[], String::new()).await.into_body();

    let binding = json!({ "metadata": { "name": "e" }, "target": { "name": "n1" } });
    assert_eq!(h.post(&format!("{PODS}/e/binding"), binding).await.0, 201);
    let (_, rest) = h.get(&format!("{url}&limit=2&continue={}", meta("continue"))).await;
    assert_eq!((names(&page), names(&rest)), (vec!["a", "c"], vec!["d"]));
    let event: Value = serde_json::from_slice(watch.frame().await.unwrap().unwrap().data_ref().unwrap()).unwrap();
    assert_eq!((&event["type"], &event["object"]["metadata"]["name"]), (&json!("ADDED"), &json!("e")));
    assert_eq!(names(&h.get(url).await.1), ["a", "c", "d", "e"]);
}

#[tokio::test]
async fn deleting_a_collection_needs_a_namespace_and_lists_a_bounded_part() {
    let h = Harness::new();
    for n in 0..7 {
        let large = json!({ "metadata": { "name": format!("m{n}") }, "data": { "a": "x".repeat(1_000_000) } });
        assert_eq!(h.post(MAPS, large).await.0, 201);
    }
    assert_eq!(h.raw("DELETE", "/api/v1/configmaps", &[], String::new()).await.status(), 405);
    let response = h.raw("DELETE", MAPS, &[], String::new()).await;
    assert_eq!(response.headers()["warning"], r#"299 - "the response is too long: 2 deleted objects are not listed""#);
    assert_eq!(h.get(MAPS).await.1["items"], json!([]));
}

#[tokio::test]
async fn a_watch_from_another_history_expires() {
    let h = Harness::new();
    let path = format!("{MAPS}?watch=1&timeoutSeconds=1&resourceVersion=600000");
    let mut watch = h.raw("GET", &path, &[], String::new()).await.into_body();
    assert_eq!(events(&mut watch).await[0]["object"]["code"], 410);
}
