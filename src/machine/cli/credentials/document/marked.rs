//! The entries of a throw-away cluster. An extension marks its cluster entry, so they are found again after the user has renamed
//! the context, and the entries of others are never taken for them.

use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::{CLUSTERS, CONTEXTS, Document, List, Names, USERS};

const EXTENSION: &str = "coracle.io/dev";

/// What is added.
pub struct Marked {
    id: String,
    /// The preferred name of all three entries.
    name: String,
    cluster: Value,
    user: Value,
}

/// The content of the extension.
#[derive(Default, Serialize, Deserialize)]
#[serde(default, rename_all = "kebab-case")]
struct Mark {
    id: String,
    /// The file was created for throw-away clusters, and is deleted with the last one.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    created_file: bool,
}

impl Marked {
    /// From the kubeconfig that a server writes.
    pub fn of(admin: &Document, id: &str, name: &str, server: &str) -> Option<Marked> {
        let mut cluster = admin.entries(CLUSTERS).next()?.1.clone();
        cluster["server"] = server.into();
        Some(Marked { id: id.to_owned(), name: name.to_owned(), cluster, user: admin.entries(USERS).next()?.1.clone() })
    }
}

impl Document {
    /// Adds or updates the entries, and makes the context current. Returns its name.
    pub fn add_marked(&mut self, new: &Marked, is_new_file: bool) -> String {
        let (name, mark) = self.find_mark(&new.id).unwrap_or_else(|| {
            let created_file = is_new_file || self.marks().any(|(_, mark)| mark.created_file);
            (self.free_name(&new.name), Mark { id: new.id.clone(), created_file })
        });
        let contexts = self.contexts_of(&name);
        let own_current = self.current_context().map(str::to_owned).filter(|current| contexts.contains(current));
        self.0["apiVersion"] = "v1".into();
        self.0["kind"] = "Config".into();
        self.set(CLUSTERS, &name, new.cluster.clone());
        self.set_mark(&name, &mark);
        self.set(USERS, &name, new.user.clone());
        if contexts.is_empty() {
            self.set(CONTEXTS, &name, json!({"cluster": name, "user": name}));
        }
        let context = own_current.or(contexts.into_iter().next()).unwrap_or(name);
        self.set_current_context(&context);
        context
    }

    /// Removes the entries, and all contexts of that cluster. Returns whether one of those was current.
    ///
    /// As with `kubectl config delete-context`, `current-context` keeps the name. Without one, kubectl would take the current
    /// context of the next file, and Coracle's commands would take the server on this machine.
    pub fn remove_marked(&mut self, id: &str) -> bool {
        let Some((name, _)) = self.find_mark(id) else { return false };
        let contexts = self.contexts_of(&name);
        contexts.iter().for_each(|context| self.remove(CONTEXTS, context));
        self.remove(CLUSTERS, &name);
        self.remove(USERS, &name);
        contexts.iter().any(|context| Some(context.as_str()) == self.current_context())
    }

    pub fn is_in_created_file(&self, id: &str) -> bool {
        self.find_mark(id).is_some_and(|(_, mark)| mark.created_file)
    }

    pub fn is_empty(&self) -> bool {
        [CLUSTERS, USERS, CONTEXTS].into_iter().all(|list| self.entries(list).next().is_none())
    }

    /// The name of each marked cluster entry, with its mark.
    fn marks(&self) -> impl Iterator<Item = (String, Mark)> {
        self.entries(CLUSTERS).filter_map(|(name, cluster)| {
            let extension = cluster["extensions"].as_array()?.iter().find(|entry| entry["name"] == EXTENSION)?;
            Some((name.to_owned(), Mark::deserialize(&extension["extension"]).ok()?))
        })
    }

    fn find_mark(&self, id: &str) -> Option<(String, Mark)> {
        self.marks().find(|(_, mark)| mark.id == id)
    }

    fn set_mark(&mut self, name: &str, mark: &Mark) {
        let mut cluster = self.find(CLUSTERS, name).cloned().unwrap_or_default();
        cluster["extensions"] = json!([{"name": EXTENSION, "extension": mark}]);
        self.set(CLUSTERS, name, cluster);
    }

    fn contexts_of(&self, cluster: &str) -> Vec<String> {
        let contexts = self.entries(CONTEXTS).filter(|(_, context)| context["cluster"] == cluster);
        contexts.map(|(name, _)| name.to_owned()).collect()
    }

    fn free_name(&self, preferred: &str) -> String {
        let is_used =
            |name: &String| self.uses(&Names { cluster: name.clone(), user: name.clone(), context: name.clone() });
        let mut names =
            std::iter::once(preferred.to_owned()).chain((2..).map(|number| format!("{preferred}-{number}")));
        names.find(|name| !is_used(name)).unwrap_or_default()
    }

    fn remove(&mut self, List(key, _): List, name: &str) {
        if let Some(entries) = self.0.get_mut(key).and_then(Value::as_array_mut) {
            entries.retain(|entry| entry["name"] != name);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const USERS_FILE: &str = "{apiVersion: v1, kind: Config, current-context: coracle-dev, preferences: {colors: true},
        clusters: [{name: coracle-dev, cluster: {server: 'https://prod'}}], users: [{name: jane, user: {token: t}}],
        contexts: [{name: coracle-dev, context: {cluster: coracle-dev, user: jane}}]}";

    fn marked(id: &str) -> Marked {
        Marked { id: id.to_owned(), name: format!("coracle-{id}"), cluster: json!({"server": id}), user: json!({}) }
    }

    #[test]
    fn the_users_entry_of_the_same_name_survives_an_addition_and_its_removal() {
        let before = Document::parse(USERS_FILE.as_bytes()).unwrap();
        let mut document = before.clone();

        assert_eq!(document.add_marked(&marked("dev"), false), "coracle-dev-2");
        assert_eq!(document.add_marked(&marked("dev"), false), "coracle-dev-2");
        assert!(document.remove_marked("dev"));

        assert_eq!(document.current_context(), Some("coracle-dev-2"));
        document.set_current_context("coracle-dev");
        assert_eq!(document, before);
    }

    #[test]
    fn a_removal_selects_no_other_context() {
        for order in [["a", "b"], ["b", "a"]] {
            let mut document = Document::parse(USERS_FILE.as_bytes()).unwrap();
            document.add_marked(&marked("a"), false);
            document.add_marked(&marked("b"), false);

            for id in order {
                assert_eq!(document.remove_marked(id), id == "b");
                assert_eq!(document.current_context(), Some("coracle-b"), "{order:?}");
            }
        }
    }

    #[test]
    fn a_renamed_context_keeps_its_name_and_is_removed() {
        let mut document = Document::parse(b"").unwrap();
        document.add_marked(&marked("a"), true);
        document.0["contexts"][0]["name"] = "mine".into();

        assert_eq!(document.add_marked(&marked("a"), false), "mine");
        assert!(document.is_in_created_file("a"));
        document.remove_marked("a");
        assert!(document.is_empty());
    }
}
