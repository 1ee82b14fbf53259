//! The manifests of public projects get upstream's responses, from create to delete.
//!
//! `CORACLE_CORPUS` is the absolute path of a folder of JSON files, each a list of objects in `items`.
//!
//! The manifests are not ours, so `upstream/corpus.txt` quotes nothing of them. It has a line for each object of a built-in kind: a
//! digest of the object, its kind, and `CODE:DIGEST` of the answer to each request.

use std::collections::BTreeMap;

use coracle_apimachinery::regexp;
use coracle_schema::patch::merge;
use serde_json::{Value, json};
use sha2::{Digest, Sha256};

use super::{Leaves, Transcript, flatten};
use crate::kinds::resources::{RESOURCES, Resource};

const RECORDED: &str = "upstream/corpus.txt";
/// Their objects would change later answers: they are only created, as dry runs.
const DRY_RUN_GROUPS: [&str; 3] = ["admissionregistration.k8s.io", "apiextensions.k8s.io", "apiregistration.k8s.io"];
/// What a server chooses at random, who sent a signing request, and the status that a policy gets at once (docs/compatibility.md).
const NOT_COMPARED: [&str; 5] = [
    "[0-9a-f]{8}-[0-9a-f-]{27}",
    "kube-api-access-[a-z0-9]{5}",
    "odePort[\": ]+[0-9]+",
    r"(\n  \+ \.spec\.(extra|groups|username)\b.*)+",
    r"\.status\.observedGeneration 1\n.*typeChecking|\.status\b",
];

/// A verb of [`Transcript::send`], what follows the object's URL, and the body.
type Step = (&'static str, &'static str, Value);

fn digest(text: &str) -> String {
    hex::encode(&Sha256::digest(text)[..4])
}

/// The objects of built-in kinds by their digests.
fn objects() -> BTreeMap<String, (&'static Resource, Value)> {
    let folder = std::env::var("CORACLE_CORPUS").expect("set CORACLE_CORPUS to the absolute path of the manifests");
    let files =
        std::fs::read_dir(&folder).unwrap_or_else(|error| panic!("cannot read CORACLE_CORPUS={folder}: {error}"));
    let mut objects = BTreeMap::new();
    for file in files {
        let list: Value = serde_json::from_slice(&std::fs::read(file.unwrap().path()).unwrap()).unwrap();
        for object in list["items"].as_array().unwrap() {
            let serves = |row: &&Resource| {
                object["kind"] == *row.kind
                    && row.versions.iter().any(|version| object["apiVersion"] == row.api_version(version))
            };
            objects.extend(
                RESOURCES
                    .iter()
                    .map(|row| &**row)
                    .find(serves)
                    .map(|row| (digest(&object.to_string()), (row, object.clone()))),
            );
        }
    }
    assert!(!objects.is_empty(), "CORACLE_CORPUS={folder} has no objects of built-in kinds");
    objects
}

/// A patch that gives the first container another image; empty for kinds without containers.
fn other_image(object: &Value) -> Value {
    if let Some(name) = object.pointer("/containers/0/name") {
        return json!({"containers": [{"name": name, "image": "example.org/other:1"}]});
    }
    let below = ["spec", "jobTemplate", "template"].into_iter().find(|key| object[key].is_object());
    below.map_or_else(|| json!({}), |key| json!({key: other_image(&object[key])}))
}

/// What several managers do to an object after its creation.
fn steps(row: &Resource, object: &Value) -> Vec<Step> {
    let labeled = |value: &str| merge(object.clone(), json!({"metadata": {"labels": {"step": value}}}));
    let mut steps = vec![
        ("PUT", "?fieldManager=second", labeled("put")),
        (
            "strategic",
            "?fieldManager=third",
            merge(other_image(object), json!({"metadata": {"annotations": {"a": "b"}}})),
        ),
        ("json", "?fieldManager=fourth", json!([{"op": "remove", "path": "/metadata/annotations/a"}])),
        ("apply", "?fieldManager=applier", labeled("applied")),
        ("apply", "?fieldManager=applier&force=true", labeled("applied")),
        ("apply", "?fieldManager=applier", object.clone()),
    ];
    if row.subresource("status").is_some() {
        steps.push(("merge", "/status?fieldManager=fifth", json!({"metadata": {"annotations": {"by": "status"}}})));
    }
    if row.subresource("scale").is_some() {
        steps.push(("merge", "/scale?fieldManager=scaler", json!({"spec": {"replicas": 3}})));
        steps.push(("GET", "", json!({})));
    }
    steps.push(("DELETE", "", json!({"gracePeriodSeconds": 0, "propagationPolicy": "Background"})));
    steps
}

/// Sends the requests of one object. It gets a name and a namespace of its own, so that objects do not affect each other.
async fn play(transcript: &mut Transcript, id: &str, row: &Resource, mut object: Value) {
    let (name, is_dry_run) = (format!("o{id}"), DRY_RUN_GROUPS.contains(&&*row.group));
    let mut metadata = object["metadata"].as_object().cloned().unwrap_or_default();
    metadata.retain(|key, _| ["name", "labels", "annotations", "finalizers"].contains(&key.as_str()));
    metadata.extend((!is_dry_run).then(|| ("name".to_owned(), json!(name))));
    object["metadata"] = metadata.into();
    let root = if row.group.is_empty() { "api" } else { "apis" };
    let mut collection = format!("/{root}/{}", object["apiVersion"].as_str().unwrap());
    if row.is_namespaced() {
        collection += &format!("/namespaces/{name}");
        transcript.send("POST", "/api/v1/namespaces", &json!({"metadata": {"name": name}})).await;
    }
    if row.kind == "Pod" {
        let account = object["spec"]["serviceAccountName"].as_str().unwrap_or("default");
        transcript
            .send("POST", &format!("{collection}/serviceaccounts"), &json!({"metadata": {"name": account}}))
            .await;
    }
    collection += &format!("/{}", row.plural);
    let url = format!("{collection}?fieldManager=first{}", if is_dry_run { "&dryRun=All" } else { "" });
    let mut known = Leaves::new();
    flatten("", &object, &mut known);
    known = transcript.record(format!("POST {url}"), ("POST", &url, &object), &known).await;
    if !is_dry_run && known.contains_key(".metadata.uid") {
        for (verb, rest, body) in steps(row, &object) {
            let url = format!("{collection}/{name}{rest}");
            known = transcript.record(format!("{verb} {url}"), (verb, &url, &body), &known).await;
        }
    }
}

/// `CODE:DIGEST` of one answer of a transcript.
fn summary(answer: &str) -> String {
    let code = answer.lines().nth(1).unwrap().trim();
    let mut words = vec![answer];
    if !code.starts_with('2') {
        // Upstream reports conflicts and some causes in random order.
        words = answer.split([' ', '\n', ',', '[', ']']).collect();
        words.sort_unstable();
    }
    format!("{code}:{}", digest(&words.join(" ")))
}

#[tokio::test]
#[ignore = "needs a folder of manifests in CORACLE_CORPUS"]
async fn manifests_of_public_projects_get_the_recorded_answers() {
    let recorded = std::fs::read_to_string(RECORDED).unwrap_or_default();
    let mask = regexp::compile(&NOT_COMPARED.join("|")).unwrap();
    let (mut transcript, mut lines, mut different) = (Transcript::new().await, String::new(), Vec::new());
    for (id, (row, object)) in objects() {
        play(&mut transcript, &id, row, object).await;
        let text =
            mask.replace_all(&std::mem::take(&mut transcript.text), "*", &mut regexp::Steps::new(u64::MAX)).unwrap();
        let answers: Vec<&str> = text.trim().split("\n\n").collect();
        let summaries: Vec<String> = answers.iter().copied().map(summary).collect();
        if transcript.upstream.is_some() {
            println!("{text}");
            lines += &format!("{id} {} {}\n", row.kind, summaries.join(" "));
        } else if let Some(line) = recorded.lines().find(|line| line.starts_with(&id)) {
            let mut theirs = line.split(' ').skip(2);
            let first = summaries.iter().position(|ours| theirs.next() != Some(ours));
            different.extend(first.map(|step| format!("upstream: {line}\nour answer {}: {}", step + 1, answers[step])));
        } else {
            different.push(format!("{} {id} of the corpus is not in {RECORDED}", row.kind));
        }
    }
    if transcript.upstream.is_some() {
        std::fs::write(RECORDED, lines).unwrap();
    }
    assert!(different.is_empty(), "{} objects get other answers\n\n{}", different.len(), different.join("\n\n"));
}
