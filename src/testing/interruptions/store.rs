//! The objects of the API, with revisions and watches.

use std::collections::BTreeMap;

use bytes::Bytes;
use coracle_apimachinery::body::{Body, BoxError};
use serde_json::{Value, json};
use tokio::sync::mpsc::{UnboundedSender, unbounded_channel};

use crate::{Call, Rejection, Served};

#[derive(Clone, Default)]
pub struct Store {
    /// The keys are the resource and the name, which is unique across namespaces.
    objects: BTreeMap<String, BTreeMap<String, Value>>,
    /// Each revision has one event of one resource.
    events: Vec<(String, Bytes)>,
    watches: Vec<(String, UnboundedSender<Bytes>)>,
}

impl Store {
    pub fn get(&self, resource: &str, name: &str) -> Option<&Value> {
        self.objects.get(resource)?.get(name)
    }

    pub fn all(&self, resource: &str) -> Vec<&Value> {
        self.objects.get(resource).map(|all| all.values().collect()).unwrap_or_default()
    }

    /// Creates the object, or merges the patch into it. Returns the result as JSON.
    pub fn merge(&mut self, resource: &str, namespace: &str, name: &str, patch: &Value) -> String {
        let revision = self.events.len() + 1;
        let new = || json!({"metadata": {"namespace": namespace, "name": name, "uid": format!("{revision:08}")}});
        let object = self.objects.entry(resource.to_owned()).or_default().entry(name.to_owned()).or_insert_with(new);
        json_patch::merge(object, patch);
        object["metadata"]["resourceVersion"] = json!(revision.to_string());
        let text = object.to_string();
        self.publish(resource, "MODIFIED", &text);
        text
    }

    pub fn remove(&mut self, resource: &str, name: &str) {
        let Some(mut object) = self.objects.get_mut(resource).and_then(|all| all.remove(name)) else { return };
        object["metadata"]["resourceVersion"] = json!((self.events.len() + 1).to_string());
        self.publish(resource, "DELETED", &object.to_string());
    }

    pub fn list_or_watch(&mut self, uri: &http::Uri) -> Body {
        let resource = uri.path().rsplit('/').next().unwrap();
        let Some(revision) = uri.query().unwrap().split('&').find_map(|it| it.strip_prefix("resourceVersion=")) else {
            return Body::full(self.list(resource));
        };
        let (sender, mut receiver) = unbounded_channel::<Bytes>();
        for (_, event) in self.events.iter().skip(revision.parse().unwrap()).filter(|it| it.0 == resource) {
            sender.send(event.clone()).unwrap();
        }
        self.watches.push((resource.to_owned(), sender));
        Body::stream(futures::stream::poll_fn(move |context| {
            receiver.poll_recv(context).map(|event| event.map(Ok::<Bytes, BoxError>))
        }))
    }

    /// Serves the verbs of any resource. Every update is merged, and a deletion has no grace period.
    ///
    /// # Errors
    /// As for [`Store::subject`].
    pub fn serve(&mut self, call: &Call) -> Served {
        let (namespace, resource, name) = target(call);
        let is_apply = call.uri.query().is_some_and(|query| query.contains("force=true"));
        let body = call.json();
        let text = match call.method.as_str() {
            "GET" if name.is_empty() => self.list(resource),
            "GET" => self.subject(call)?.to_string(),
            "PATCH" if is_apply => self.merge(resource, namespace, name, &body),
            "PATCH" | "PUT" => {
                self.subject(call)?;
                self.merge(resource, namespace, name, &body)
            }
            "DELETE" => {
                self.subject(call)?;
                self.remove(resource, name);
                String::new()
            }
            _ => panic!("unexpected request: {}", call.description()),
        };
        Ok(text.into_bytes())
    }

    /// The object that a request names.
    ///
    /// # Errors
    /// It does not exist, or has another uid or revision than the request requires.
    pub fn subject(&self, call: &Call) -> Result<&Value, Rejection> {
        let (_, resource, name) = target(call);
        let stored = self.get(resource, name).ok_or(Rejection::NotFound)?;
        let body = call.json();
        let required = body.get("preconditions").unwrap_or(&body["metadata"]);
        for field in ["uid", "resourceVersion"] {
            if required[field].is_string() && required[field] != stored["metadata"][field] {
                return Err(Rejection::Conflict);
            }
        }
        Ok(stored)
    }

    fn list(&self, resource: &str) -> String {
        let items = serde_json::to_string(&self.all(resource)).unwrap();
        let revision = self.events.len();
        format!(r#"{{"metadata":{{"resourceVersion":"{revision}"}},"items":{items}}}"#)
    }

    fn publish(&mut self, resource: &str, kind: &str, object: &str) {
        let event = Bytes::from(format!("{{\"type\":\"{kind}\",\"object\":{object}}}\n"));
        self.watches.retain(|watch| watch.0 != resource || watch.1.send(event.clone()).is_ok());
        self.events.push((resource.to_owned(), event));
    }
}

/// The namespace, the resource and the name.
fn target(call: &Call) -> (&str, &str, &str) {
    let segments = call.segments();
    match segments[..] {
        ["namespaces", namespace, resource] => (namespace, resource, ""),
        ["namespaces", namespace, resource, name, ..] => (namespace, resource, name),
        [resource] => ("", resource, ""),
        [resource, name, ..] => ("", resource, name),
        [] => panic!("unexpected request: {}", call.description()),
    }
}
