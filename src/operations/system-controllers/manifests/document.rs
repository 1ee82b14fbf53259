//! Files of manifests: which there are, and the objects in them.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::path::{Path, PathBuf};
use std::str::FromStr;

use coracle_apimachinery::ordering::Order;
use coracle_schema::text::{self, Error};
use coracle_schema::yaml::{self, Content, Node};
use serde_json::Value;

/// Folders within folders that are read.
const MAX_DEPTH: usize = 8;
/// What `kubectl get -o yaml` prints of another cluster's object, and an apply must not have.
const ASSIGNED_METADATA: [&str; 4] = ["creationTimestamp", "managedFields", "resourceVersion", "uid"];

/// An object as the record of a manifest names it; text: `apps/v1 deployments default/web`.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct ObjectRef {
    /// `apiVersion`.
    pub api_version: String,
    /// The resource in URLs.
    pub plural: String,
    /// Empty for kinds of the cluster.
    pub namespace: String,
    /// `metadata.name`.
    pub name: String,
}

impl ObjectRef {
    /// Whether both name one stored object, which every version of its group serves.
    pub fn is_same(&self, other: &Self) -> bool {
        let [own, others] = [self, other].map(|it| it.api_version.split_once('/').map(|(group, _)| group));
        self.name == other.name && self.namespace == other.namespace && self.plural == other.plural && own == others
    }

    /// Its URL path.
    pub fn path(&self) -> String {
        let root = if self.api_version.contains('/') { "/apis" } else { "/api" };
        let Self { api_version, plural, namespace, name } = self;
        match namespace.as_str() {
            "" => format!("{root}/{api_version}/{plural}/{name}"),
            namespace => format!("{root}/{api_version}/namespaces/{namespace}/{plural}/{name}"),
        }
    }
}

impl fmt::Display for ObjectRef {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let slash = if self.namespace.is_empty() { "" } else { "/" };
        write!(f, "{} {} {}{slash}{}", self.api_version, self.plural, self.namespace, self.name)
    }
}

impl FromStr for ObjectRef {
    type Err = ();

    fn from_str(line: &str) -> Result<ObjectRef, ()> {
        let [api_version, plural, name] = line.splitn(3, ' ').collect::<Vec<_>>()[..] else { return Err(()) };
        let (namespace, name) = name.split_once('/').unwrap_or(("", name));
        Ok(ObjectRef {
            api_version: api_version.to_owned(),
            plural: plural.to_owned(),
            namespace: namespace.to_owned(),
            name: name.to_owned(),
        })
    }
}

/// The text of a manifest, or why a file or folder cannot be read.
pub type Source = Result<String, Error>;

/// All manifests below a folder.
pub fn list(root: &Path) -> BTreeMap<PathBuf, Source> {
    let mut found = BTreeMap::new();
    let mut folders = vec![(root.to_owned(), 0)];
    while let Some((folder, depth)) = folders.pop() {
        let entries = match std::fs::read_dir(&folder).map_err(Error::from) {
            Ok(_) if depth > MAX_DEPTH => Err(Error::new(format!("directories are read only {MAX_DEPTH} levels deep"))),
            entries => entries,
        };
        let names: BTreeSet<PathBuf> = match entries {
            Ok(entries) => entries.flatten().map(|entry| entry.path()).collect(),
            Err(error) => {
                found.extend((!error.is_not_found()).then_some((folder, Err(error))));
                continue;
            }
        };
        let is_hidden = |path: &Path| path.file_name().is_some_and(|name| name.as_encoded_bytes().starts_with(b"."));
        for path in names.iter().filter(|path| !is_hidden(path)) {
            let is_manifest = text::has_extension(path, &["yaml", "yml", "json"])
                && !names.contains(&path.with_added_extension("skip"));
            let source = match std::fs::metadata(path) {
                Ok(data) if data.is_dir() => {
                    folders.push((path.clone(), depth + 1));
                    continue;
                }
                Ok(data) if data.is_file() && is_manifest => text::read(path).map_err(Error::without_file),
                Err(error) if is_manifest => Err(error.into()),
                _ if names.contains(&path.with_added_extension("skip")) => continue,
                _ => match yaml::misnamed_manifest(path) {
                    Some(error) => Err(error),
                    None => continue,
                },
            };
            found.insert(path.clone(), source);
        }
    }
    found
}

/// The objects of a manifest with their lines, lists taken apart; namespaces and definitions of kinds come first.
///
/// # Errors
/// It is not YAML, or something in it is not an object.
pub fn parse(text: &str) -> Result<Vec<(usize, Value)>, Error> {
    let mut objects = Vec::new();
    for document in yaml::documents(text)? {
        collect(&document, None, &mut objects)?;
    }
    objects.order_by_key(|(_, object)| match object["kind"].as_str() {
        Some("Namespace") => 0,
        Some("CustomResourceDefinition") => 1,
        _ => 2,
    });
    Ok(objects)
}

fn collect(node: &Node, list: Option<&Node>, objects: &mut Vec<(usize, Value)>) -> Result<(), Error> {
    if !matches!(node.content, Content::Mapping(_)) {
        return Err(node.expected("an object with apiVersion, kind and metadata"));
    }
    let item_kind = |list: &Node| Some(list.get("kind")?.text()?.strip_suffix("List")?.to_owned());
    match node.get("items") {
        Some(Node { content: Content::Sequence(items), .. }) => {
            return items.iter().try_for_each(|item| collect(item, Some(node), objects));
        }
        Some(items) if items.is_null() && item_kind(node).is_some() => return Ok(()),
        _ => {}
    }
    let mut object = node.to_value();
    // The items of a ConfigMapList, as the API returns them, do not repeat their kind.
    if let Some(list) = list.filter(|_| object["kind"].is_null() && object["apiVersion"].is_null()) {
        object["kind"] = item_kind(list).into();
        object["apiVersion"] = list.get("apiVersion").and_then(Node::text).into();
    }
    if let Some(metadata) = object.get_mut("metadata").and_then(Value::as_object_mut) {
        metadata.retain(|key, _| !ASSIGNED_METADATA.contains(&key.as_str()));
    }
    objects.push((node.line, object));
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::fs;

    #[test]
    fn objects_come_out_of_documents_and_lists_with_what_others_need_first() {
        let text =
            "# comment\n---\nkind: Deployment\n---\n---\nkind: List\nitems: [{kind: Service}, {kind: Namespace}]\n";
        let kinds: Vec<_> = parse(text).unwrap().iter().map(|(_, o)| o["kind"].as_str().unwrap().to_owned()).collect();
        assert_eq!(kinds, ["Namespace", "Deployment", "Service"]);
        assert!(parse("").unwrap().is_empty());
        assert!(parse("kind: List\nitems:\n").unwrap().is_empty());
        let typed = parse("apiVersion: v1\nkind: SecretList\nitems:\n- type: a").unwrap();
        assert_eq!(typed, [(4, serde_json::json!({"apiVersion": "v1", "kind": "Secret", "type": "a"}))]);
        assert!(parse("a: [").is_err());
        let error = parse("kind: Pod\n---\ntext").unwrap_err().to_string();
        assert_eq!(error, "line 3: expected an object with apiVersion, kind and metadata, found a string");
    }

    #[test]
    fn a_record_names_objects_as_their_paths_do() {
        for (line, path) in [
            ("apps/v1 deployments shop/web", "/apis/apps/v1/namespaces/shop/deployments/web"),
            ("v1 namespaces shop", "/api/v1/namespaces/shop"),
        ] {
            let object: ObjectRef = line.parse().unwrap();
            assert_eq!((object.to_string().as_str(), object.path().as_str()), (line, path));
        }
    }

    #[test]
    fn skipped_hidden_and_other_files_are_left_out() {
        let dir = tempfile::tempdir().unwrap();
        fs::create_dir(dir.path().join("more")).unwrap();
        for name in ["a.yaml", "b.yaml", "b.yaml.skip", ".c.yaml", "d.txt", "more/e.JSON"] {
            fs::write(dir.path().join(name), name).unwrap();
        }
        std::os::unix::fs::symlink("nowhere", dir.path().join("link.yaml")).unwrap();
        let found: Vec<_> = list(dir.path()).into_values().map(|source| source.map_err(|e| e.is_not_found())).collect();
        assert_eq!(found, [Ok("a.yaml".to_owned()), Err(true), Ok("more/e.JSON".to_owned())]);
    }
}
