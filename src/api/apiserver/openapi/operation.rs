//! One path of a document: its operations, their bodies, answers and parameters.

use coracle_apimachinery::ordering::Order;
use coracle_strategy::catalog::Catalog;
use serde_json::{Map, Value, json};

/// Media types of objects.
pub const MEDIA: &[&str] = &["application/json", "application/vnd.kubernetes.protobuf", "application/yaml"];
const STREAMS: &[&str] = &["application/json;stream=watch", "application/vnd.kubernetes.protobuf;stream=watch"];
const PATCHES: &[&str] = &[
    "application/apply-patch+yaml",
    "application/json-patch+json",
    "application/merge-patch+json",
    "application/strategic-merge-patch+json",
];
const SELECTION: &[&str] = &[
    "continue",
    "fieldSelector",
    "labelSelector",
    "limit",
    "resourceVersion",
    "resourceVersionMatch",
    "sendInitialEvents",
    "shardSelector",
    "timeoutSeconds",
];
const DELETION: &[&str] = &[
    "dryRun",
    "gracePeriodSeconds",
    "ignoreStoreReadErrorWithClusterBreakingPotential",
    "orphanDependents",
    "propagationPolicy",
];

/// One operation before it is written.
#[derive(Clone, Default)]
pub struct Operation {
    /// The HTTP method in lower case.
    pub method: &'static str,
    /// `x-kubernetes-action`, which decides parameters and status codes; empty for discovery.
    pub action: &'static str,
    /// `createCoreV1NamespacedPod`
    pub id: String,
    pub description: String,
    pub tag: String,
    /// OpenAPI name of the answer, and of the body of POST and PUT; empty for text.
    pub answer: String,
    /// Media types of the answer.
    pub media: Vec<&'static str>,
    /// `x-kubernetes-group-version-kind`
    pub kind: Value,
    /// The section of the descriptions that lists its query parameters, where the action does not decide them.
    pub options: Option<String>,
    /// Custom kinds have neither protobuf nor strategic merge patches.
    pub is_custom: bool,
}

/// A path with its operations. Parameters that all of them share belong to the path.
pub fn path_item(texts: &Catalog, path: &str, operations: &[Operation]) -> Value {
    let all: Vec<Vec<Value>> = operations.iter().map(|operation| operation.parameters(texts, path)).collect();
    let mut item = json!({});
    for (operation, parameters) in operations.iter().zip(&all) {
        let (shared, own): (Vec<Value>, Vec<Value>) =
            parameters.iter().cloned().partition(|one| all.iter().all(|others| others.contains(one)));
        item[operation.method] = operation.write();
        if !own.is_empty() {
            item[operation.method]["parameters"] = own.into();
        }
        if !shared.is_empty() {
            item["parameters"] = shared.into();
        }
    }
    item
}

impl Operation {
    /// Keys of its query parameters in section `?` of the descriptions.
    fn query(&self) -> Vec<&'static str> {
        let own = match self.action {
            "" => return Vec::new(),
            "list" | "watch" | "watchlist" => [SELECTION, &["allowWatchBookmarks", "watch"]].concat(),
            "post" | "put" => vec!["dryRun", "fieldManager", "fieldValidation"],
            "patch" => vec!["dryRun", "fieldManager.patch", "fieldValidation", "force"],
            "delete" => DELETION.to_vec(),
            "deletecollection" => [SELECTION, DELETION].concat(),
            _ => Vec::new(),
        };
        own.into_iter().chain(["pretty"]).collect()
    }

    /// Parameters of path and query, sorted by name.
    fn parameters(&self, texts: &Catalog, path: &str) -> Vec<Value> {
        let parameter = |place: &str, name: &str, kind: &str, text: &str| json!({"in": place, "name": name, "description": text, "schema": {"type": kind, "uniqueItems": true}});
        let name = format!("name of the {}", self.kind["kind"].as_str().unwrap_or_default());
        let mut all = Vec::new();
        for (name, text) in [
            ("name", name.as_str()),
            ("namespace", "object name and auth scope, such as for teams and projects"),
            ("path", "path to the resource"),
        ] {
            if path.contains(&format!("{{{name}}}")) {
                let mut one = parameter("path", name, "string", text);
                one["required"] = true.into();
                all.push(one);
            }
        }
        let (section, keys) = match &self.options {
            Some(section) => (section.as_str(), texts.entries(section).map(|(key, _)| key).collect()),
            None => ("?", self.query()),
        };
        for key in keys {
            let entry = texts.get(section, key).unwrap_or_default();
            let (kind, text) = entry.split_once(' ').unwrap_or_default();
            all.push(parameter("query", key.trim_end_matches(".patch"), kind, text));
        }
        all.order_by(|a, b| a["name"].as_str().cmp(&b["name"].as_str()));
        all
    }

    fn content(&self, media: &[&str], name: &str) -> Map<String, Value> {
        let schema = match name {
            "" => json!({"type": "string"}),
            name => json!({"$ref": format!("#/components/schemas/{name}")}),
        };
        let is_served = |media: &str| !self.is_custom || !(media.contains("protobuf") || media.contains("strategic"));
        media
            .iter()
            .filter(|media| is_served(media))
            .map(|media| ((*media).to_owned(), json!({"schema": schema})))
            .collect()
    }

    fn write(&self) -> Value {
        let streams = if matches!(self.action, "list" | "watch" | "watchlist") { STREAMS } else { &[] };
        let answer = self.content(&[&self.media, streams].concat(), &self.answer);
        let mut responses = json!({"401": {"description": "Unauthorized"}});
        for (code, text, applies) in [
            ("200", "OK", true),
            ("201", "Created", matches!(self.action, "post" | "put" | "patch")),
            ("202", "Accepted", matches!(self.action, "post" | "delete")),
        ] {
            if applies {
                responses[code] = json!({"content": answer, "description": text});
            }
        }
        let mut out = json!({"description": self.description, "operationId": self.id, "tags": [self.tag]});
        out["responses"] = responses;
        let meta = |name: &str| format!("{}{name}", super::META);
        match self.action {
            "" => return out,
            "post" | "put" => {
                out["requestBody"] = json!({"content": self.content(&["*/*"], &self.answer), "required": true})
            }
            "patch" => out["requestBody"] = json!({"content": self.content(PATCHES, &meta("Patch")), "required": true}),
            "delete" | "deletecollection" => {
                out["requestBody"] = json!({"content": self.content(&["*/*"], &meta("DeleteOptions"))})
            }
            _ => {}
        }
        out["x-kubernetes-action"] = self.action.into();
        out["x-kubernetes-group-version-kind"] = self.kind.clone();
        out
    }
}
