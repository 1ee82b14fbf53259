//! What clients build on, as files in `golden/`: how each kind is printed, discovery, the paths of the OpenAPI documents.

use crate::kinds::resources::RESOURCES;
use crate::table::{self, Include};
use crate::testing::Harness;
use serde_json::{Value, json};
use std::fmt::Write as _;

fn golden(name: &str, text: &str) {
    coracle_golden::check(format!("engine_tests/golden/{name}"), text);
}

#[test]
fn tables_of_every_kind() {
    let objects: Vec<Value> = serde_yaml::from_str(include_str!("golden/objects.yaml")).unwrap();
    let mut text = String::new();
    for resource in RESOURCES.iter() {
        let own = |o: &&Value| {
            let (group, _) = o["apiVersion"].as_str().unwrap().rsplit_once('/').unwrap_or_default();
            o["kind"] == *resource.kind && group == resource.group
        };
        let own: Vec<Value> = objects.iter().filter(own).cloned().collect();
        let table = table::render(resource, &own, json!({}), Include::None, "v1");
        writeln!(text, "{} {}", resource.plural, resource.group).unwrap();
        for column in table["columnDefinitions"].as_array().unwrap() {
            let wide = if column["priority"] == 0 { "" } else { " (wide)" };
            write!(text, "  {}: {}{wide}", column["name"].as_str().unwrap(), column["type"].as_str().unwrap()).unwrap();
        }
        text.push('\n');
        for row in table["rows"].as_array().unwrap() {
            writeln!(text, "  {}", row["cells"]).unwrap();
        }
    }
    golden("tables.txt", &text);
}

async fn discovery() -> String {
    let harness = Harness::new();
    let mut text = String::new();
    let accept = [("accept", "application/json;g=apidiscovery.k8s.io;v=v2;as=APIGroupDiscoveryList")];
    for url in ["/api", "/apis"] {
        let (code, found) = harness.send("GET", url, &accept, Value::Null).await;
        assert_eq!(code, 200, "{found}");
        for group in found["items"].as_array().unwrap() {
            for version in group["versions"].as_array().unwrap() {
                let name = group["metadata"]["name"].as_str().unwrap_or_default();
                writeln!(text, "{name}/{}", version["version"].as_str().unwrap()).unwrap();
                for resource in version["resources"].as_array().unwrap() {
                    writeln!(text, "  {resource}").unwrap();
                }
            }
        }
    }
    text
}

#[tokio::test]
async fn discovery_of_every_group() {
    golden("discovery.txt", &discovery().await);
}

#[tokio::test]
async fn paths_of_the_openapi_documents() {
    let harness = Harness::new();
    let (_, index) = harness.send("GET", "/openapi/v3", &[], Value::Null).await;
    let mut text = String::new();
    for (name, place) in index["paths"].as_object().unwrap() {
        let url = place["serverRelativeURL"].as_str().unwrap();
        let (code, document) = harness.send("GET", url, &[], Value::Null).await;
        assert_eq!(code, 200, "{name}: {document}");
        writeln!(text, "{name}").unwrap();
        for (path, operations) in document["paths"].as_object().unwrap() {
            let methods: Vec<&str> =
                operations.as_object().unwrap().keys().map(String::as_str).filter(|k| *k != "parameters").collect();
            writeln!(text, "  {path} {}", methods.join(" ")).unwrap();
        }
    }
    golden("openapi-paths.txt", &text);
}

#[tokio::test]
async fn the_root_lists_health_checks_and_the_metrics_api_has_schemas() {
    let harness = Harness::new();
    assert!(harness.get("/").await.1["paths"].as_array().unwrap().contains(&"/readyz/ping".into()));
    let (_, document) = harness.get("/openapi/v3/apis/metrics.k8s.io/v1beta1").await;
    let answer = &document["paths"]["/apis/metrics.k8s.io/v1beta1/nodes/{name}"]["get"]["responses"]["200"];
    let reference = answer["content"]["application/json"]["schema"]["$ref"].as_str().unwrap();
    assert_eq!(document.pointer(&reference[1..]).unwrap()["properties"]["usage"]["type"], "object");
}
