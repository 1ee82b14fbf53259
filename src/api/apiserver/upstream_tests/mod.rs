//! The writes of `upstream/*.yaml` get the answers that upstream's API server gave, which `upstream/*.txt` record.
//!
//! With `CORACLE_UPSTREAM=URL` the requests go to that server instead, and its answers are recorded: see tests/differential/README.md.
//! `CORACLE_GOLDEN=write` does not touch these files.

mod corpus;

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::process::Command;

use serde::Deserialize;
use serde_json::{Value, json};

use crate::testing::Harness;

/// Fields that differ between any two servers or runs: only their presence is compared.
const VOLATILE: [&str; 6] = ["uid", "resourceVersion", "Timestamp", "Time", "clusterIP", "clusterIPs"];

/// An object that is created, and what is then tried with it.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Case {
    collection: String,
    object: Value,
    /// Merge patches that make other objects of it, which are created as dry runs.
    #[serde(default)]
    create: Vec<Value>,
    /// Merge patches that are sent as dry runs.
    #[serde(default)]
    update: Vec<Value>,
    /// Requests that take effect: a verb with what follows the object's URL, and the body. Fields of named managers are compared too.
    #[serde(default)]
    steps: Vec<(String, Value)>,
}

/// Fields of an object by path.
type Leaves = BTreeMap<String, String>;

struct Transcript {
    harness: Harness,
    upstream: Option<String>,
    text: String,
}

impl Transcript {
    async fn new() -> Transcript {
        let harness = Harness::new();
        assert_eq!(harness.post("/api/v1/namespaces", json!({"metadata": {"name": "kube-system"}})).await.0, 201);
        Transcript { harness, upstream: std::env::var("CORACLE_UPSTREAM").ok(), text: String::new() }
    }

    /// Status code, `Warning` headers and body.
    async fn send(&self, verb: &str, url: &str, body: &Value) -> (u16, Vec<String>, Value) {
        let (method, media) = match verb {
            "json" => ("PATCH", "application/json-patch+json"),
            "merge" => ("PATCH", "application/merge-patch+json"),
            "strategic" => ("PATCH", "application/strategic-merge-patch+json"),
            "apply" => ("PATCH", "application/apply-patch+yaml"),
            method => (method, "application/json"),
        };
        if let Some(server) = &self.upstream {
            let mut curl = Command::new("curl");
            curl.args([
                "-si",
                "-A",
                "test",
                "-X",
                method,
                "-H",
                &format!("content-type: {media}"),
                "-d",
                &body.to_string(),
            ]);
            let answer = String::from_utf8(curl.arg(format!("{server}{url}")).output().unwrap().stdout).unwrap();
            let (head, body) = answer.split_once("\r\n\r\n").expect("an answer from CORACLE_UPSTREAM");
            let warnings = head.lines().filter_map(|line| line.strip_prefix("Warning: ")).map(str::to_owned).collect();
            return (head.split(' ').nth(1).unwrap().parse().unwrap(), warnings, serde_json::from_str(body).unwrap());
        }
        let headers = [("content-type", media), ("user-agent", "test")];
        let (head, body) = self.harness.raw(method, url, &headers, body.to_string()).await.into_parts();
        let warnings = head.headers.get_all("warning").iter().map(|text| text.to_str().unwrap().to_owned()).collect();
        (head.status.as_u16(), warnings, serde_json::from_slice(&body.collect(1 << 24).await.unwrap()).unwrap())
    }

    /// Records the answer to a request; of an object, how it differs from `known`. Returns the object's fields.
    async fn record(&mut self, title: String, (verb, url, body): (&str, &str, &Value), known: &Leaves) -> Leaves {
        let (code, warnings, mut answer) = self.send(verb, url, body).await;
        writeln!(self.text, "\n{title}\n  {code}").unwrap();
        warnings.iter().for_each(|warning| writeln!(self.text, "  {warning}").unwrap());
        if answer["kind"] == "Status" {
            answer["message"]
                .as_str()
                .unwrap_or_default()
                .lines()
                .for_each(|line| writeln!(self.text, "  {line}").unwrap());
            return known.clone();
        }
        let mut leaves = Leaves::new();
        let managers = answer["metadata"]["managedFields"].take();
        for entry in managers.as_array().into_iter().flatten().filter(|entry| entry["manager"] != "test") {
            let name = format!("manager {} {} {}", entry["manager"], entry["operation"], entry["subresource"]);
            leaves.insert(name, entry["fieldsV1"].to_string());
        }
        flatten("", &answer, &mut leaves);
        for path in known.keys().filter(|path| !leaves.contains_key(*path)) {
            writeln!(self.text, "  - {path}").unwrap();
        }
        for (path, value) in leaves.iter().filter(|(path, value)| known.get(*path) != Some(value)) {
            writeln!(self.text, "  + {path} {value}").unwrap();
        }
        leaves
    }

    async fn play(&mut self, Case { collection, object, create, update, steps }: Case) {
        let patched = |patch: &Value| coracle_schema::patch::merge(object.clone(), patch.clone());
        let url = format!("{collection}/{}", object["metadata"]["name"].as_str().unwrap());
        let (mut sent, dry_run) = (Leaves::new(), format!("{collection}?dryRun=All"));
        flatten("", &object, &mut sent);
        let mut known = self.record(format!("# {url}"), ("POST", &dry_run, &object), &sent).await;
        for patch in &create {
            self.record(format!("create {patch}"), ("POST", &dry_run, &patched(patch)), &known).await;
        }
        known = self.record("store".to_owned(), ("POST", &collection, &object), &known).await;
        for patch in &update {
            self.record(format!("update {patch}"), ("merge", &format!("{url}?dryRun=All"), patch), &known).await;
        }
        for (request, body) in &steps {
            let (verb, rest) = request.split_once(' ').unwrap_or((request, ""));
            known = self.record(format!("{request} {body}"), (verb, &format!("{url}{rest}"), body), &known).await;
        }
    }
}

fn flatten(path: &str, value: &Value, leaves: &mut Leaves) {
    match value {
        Value::Null => {}
        Value::Object(map) if !map.is_empty() => {
            map.iter().for_each(|(key, one)| flatten(&format!("{path}.{key}"), one, leaves))
        }
        Value::Array(items) if path.ends_with("ontainers") || path.ends_with("conditions") => {
            items.iter().enumerate().for_each(|(index, one)| flatten(&format!("{path}[{index}]"), one, leaves));
        }
        _ if VOLATILE.iter().any(|name| path.ends_with(name)) => drop(leaves.insert(path.to_owned(), "*".to_owned())),
        _ => drop(leaves.insert(path.to_owned(), value.to_string())),
    }
}

async fn answers_as_upstream(name: &str) {
    let path = |extension: &str| format!("upstream/{name}.{extension}");
    let mut transcript = Transcript::new().await;
    transcript
        .send("POST", "/api/v1/namespaces/default/serviceaccounts", &json!({"metadata": {"name": "default"}}))
        .await;
    for case in serde_yaml::from_slice::<Vec<Case>>(&std::fs::read(path("yaml")).unwrap()).unwrap() {
        transcript.play(case).await;
    }
    if transcript.upstream.is_some() {
        return std::fs::write(path("txt"), transcript.text).unwrap();
    }
    let changes = coracle_strategy::diff::unified(&std::fs::read_to_string(path("txt")).unwrap(), &transcript.text);
    assert!(changes.is_empty(), "{}: upstream (-) and we (+) differ\n{changes}", path("txt"));
}

#[tokio::test]
async fn pods() {
    answers_as_upstream("pods").await;
}

#[tokio::test]
async fn workloads() {
    answers_as_upstream("workloads").await;
}

#[tokio::test]
async fn network() {
    answers_as_upstream("network").await;
}

#[tokio::test]
async fn storage() {
    answers_as_upstream("storage").await;
}

#[tokio::test]
async fn cluster() {
    answers_as_upstream("cluster").await;
}
