//! `paths`: which operations each resource has, named as upstream's `endpoints/installer.go` names them.

use std::collections::BTreeSet;

use coracle_schema::node::Schema;
use coracle_strategy::catalog::Catalog;
use serde_json::{Value, json};

use super::components::Names;
use super::operation::{MEDIA, Operation, path_item};
use super::{META, custom};
use crate::kinds::resources::{Resource, Subresource, SubresourceKind, Verbs, is_builtin_group};

/// The type of `/version`.
pub const VERSION_INFO: &str = "io.k8s.apimachinery.pkg.version.Info";
const DEPRECATED_WATCH: &str = "deprecated: use the 'watch' parameter with a list operation instead";
/// Verbs on one object: the method, and the verb in identifiers and in descriptions.
const OBJECT_VERBS: [(Verbs, &str, &str, &str); 3] = [
    (Verbs::GET, "get", "read", "read"),
    (Verbs::UPDATE, "put", "replace", "replace"),
    (Verbs::PATCH, "patch", "patch", "partially update"),
];

type Path = (String, Value);

/// Writes the paths of one group and version.
pub struct Paths<'a> {
    schema: &'a Schema,
    names: Names<'a>,
    texts: &'a Catalog,
    group: &'a str,
    version: &'a str,
    /// `/apis/apps/v1`
    base: String,
    /// `AppsV1`, `RbacAuthorizationV1`
    prefix: String,
    /// `apps_v1`
    tag: String,
}

impl<'a> Paths<'a> {
    pub fn new(schema: &'a Schema, texts: &'a Catalog, group: &'a str, version: &'a str) -> Paths<'a> {
        let base = format!("/{}", super::document_path(group, version));
        let name = group_name(group);
        let (prefix, tag) = (capital(&name) + &capital(version), format!("{name}_{version}"));
        Paths { schema, names: Names::new(schema), texts, group, version, base, prefix, tag }
    }

    /// The list of resources of the group and version.
    pub fn root(&self) -> Path {
        let id = format!("get{}APIResources", self.prefix);
        let operation = read(&id, &self.tag, "get available resources", "APIResourceList");
        (format!("{}/", self.base), path_item(self.texts, "", &[operation]))
    }

    /// All paths of one resource.
    pub fn of(&self, row: &Resource) -> Vec<Path> {
        let kind = &row.kind;
        let (folder, noun) = if row.is_namespaced() {
            (format!("namespaces/{{namespace}}/{}", row.plural), format!("Namespaced{kind}"))
        } else {
            (row.plural.to_string(), kind.to_string())
        };
        let item = format!("{folder}/{{name}}");
        let mut paths = vec![(folder.clone(), self.collection(row, &noun)), (item.clone(), self.item(row, &noun))];
        if row.is_namespaced() && row.verbs.contains(Verbs::LIST) {
            paths.push((row.plural.to_string(), vec![self.list(row, &format!("{kind}ForAllNamespaces"))]));
        }
        if row.verbs.contains(Verbs::WATCH) && row.definition().is_none() {
            let mut watch = |path: &str, action, noun: &str, text: &str| {
                let base = self.operation(row, "get", "watch", noun, text.to_owned());
                paths.push((
                    format!("watch/{path}"),
                    vec![Operation { action, answer: format!("{META}WatchEvent"), ..base }],
                ));
            };
            let filtered = "filtered to a single item with the 'fieldSelector' parameter";
            watch(
                &item,
                "watch",
                &noun,
                &format!("watch changes to an object of kind {kind}. {DEPRECATED_WATCH}, {filtered}."),
            );
            let text = format!("watch individual changes to a list of {kind}. {DEPRECATED_WATCH}.");
            watch(&folder, "watchlist", &format!("{noun}List"), &text);
            if row.is_namespaced() {
                watch(&row.plural, "watchlist", &format!("{kind}ListForAllNamespaces"), &text);
            }
        }
        for sub in &row.subresources {
            let (path, noun) = (format!("{item}/{}", sub.name), format!("{noun}{}", capital(sub.name)));
            if sub.does == SubresourceKind::Proxy {
                paths.push((format!("{path}/{{path}}"), self.subresource(row, sub, &format!("{noun}WithPath"))));
            }
            paths.push((path, self.subresource(row, sub, &noun)));
        }
        paths.retain(|(_, operations)| !operations.is_empty());
        paths.iter().map(|(path, all)| (format!("{}/{path}", self.base), path_item(self.texts, path, all))).collect()
    }

    fn type_name(&self, row: &Resource, group: &str, version: &str, kind: &str) -> String {
        let builtin = self.schema.by_gvk(group, version, kind).and_then(|id| self.names.of(id));
        builtin.or_else(|| custom::describes(row).then(|| custom::name(group, version, kind))).unwrap_or_default()
    }

    /// An operation that answers with an object of the row's kind.
    fn operation(
        &self,
        row: &Resource,
        method: &'static str,
        verb: &str,
        noun: &str,
        description: String,
    ) -> Operation {
        Operation {
            method,
            action: method,
            id: format!("{verb}{}{noun}", self.prefix),
            description,
            tag: self.tag.clone(),
            answer: self.type_name(row, self.group, self.version, &row.kind),
            media: MEDIA.to_vec(),
            kind: json!({"group": self.group, "kind": row.kind, "version": self.version}),
            options: None,
            is_custom: row.definition().is_some(),
        }
    }

    fn list(&self, row: &Resource, noun: &str) -> Operation {
        let watch = if row.verbs.contains(Verbs::WATCH) { " or watch" } else { "" };
        let base = self.operation(row, "get", "list", noun, format!("list{watch} objects of kind {}", row.kind));
        Operation { action: "list", answer: self.type_name(row, self.group, self.version, &row.list_kind), ..base }
    }

    fn collection(&self, row: &Resource, noun: &str) -> Vec<Operation> {
        let mut all = Vec::new();
        if row.verbs.contains(Verbs::LIST) {
            all.push(self.list(row, noun));
        }
        if row.verbs.contains(Verbs::CREATE) {
            all.push(self.operation(row, "post", "create", noun, format!("create {}", with_article(&row.kind))));
        }
        if row.verbs.contains(Verbs::DELETECOLLECTION) {
            let text = format!("delete collection of {}", row.kind);
            let base = self.operation(row, "delete", "delete", &format!("Collection{noun}"), text);
            all.push(Operation { action: "deletecollection", answer: format!("{META}Status"), ..base });
        }
        all
    }

    /// Reads and writes of an object, or of a `part` of it (`status of `).
    fn object(&self, row: &Resource, verbs: Verbs, noun: &str, part: &str) -> Vec<Operation> {
        let served = OBJECT_VERBS.into_iter().filter(|(verb, ..)| verbs.contains(*verb));
        let text = |verb: &str| format!("{verb} {part}the specified {}", row.kind);
        served.map(|(_, method, id, verb)| self.operation(row, method, id, noun, text(verb))).collect()
    }

    fn item(&self, row: &Resource, noun: &str) -> Vec<Operation> {
        let mut all = self.object(row, row.verbs, noun, "");
        if row.verbs.contains(Verbs::DELETE) {
            let mut delete =
                self.operation(row, "delete", "delete", noun, format!("delete {}", with_article(&row.kind)));
            // Upstream documents a Status for namespaces, although it answers with the object.
            if !row.returns_deleted || row.kind == "Namespace" {
                delete.answer = format!("{META}Status");
            }
            all.push(delete);
        }
        all
    }

    fn subresource(&self, row: &Resource, sub: &Subresource, noun: &str) -> Vec<Operation> {
        use SubresourceKind::{Attach, Exec, Log, PortForward, Proxy};
        let connect = |method: &'static str| {
            let text = format!("connect {} requests to {} of {}", method.to_uppercase(), sub.name, row.kind);
            let base = self.operation(row, method, "connect", &(capital(method) + noun), text);
            Operation { action: "connect", ..base }
        };
        let mut all = match sub.does {
            Proxy => ["get", "put", "post", "delete", "options", "head", "patch"].into_iter().map(connect).collect(),
            Attach | Exec | PortForward => vec![connect("get"), connect("post")],
            _ if sub.verbs.contains(Verbs::CREATE) => {
                let text = format!("create {} of {}", sub.name, with_article(&row.kind));
                vec![self.operation(row, "post", "create", noun, text)]
            }
            _ => self.object(row, sub.verbs, noun, &format!("{} of ", sub.name)),
        };
        let (group, version) =
            if sub.version.is_empty() { (self.group, self.version) } else { (sub.group, sub.version) };
        let kind: &str = if sub.kind.is_empty() { &row.kind } else { sub.kind };
        for operation in &mut all {
            operation.kind = json!({"group": group, "kind": kind, "version": version});
            operation.answer = self.type_name(row, group, version, kind);
            if sub.does == Log || operation.action == "connect" {
                operation.answer.clear();
                operation.media = if sub.does == Log { [MEDIA, &["text/plain"]].concat() } else { vec!["*/*"] };
                operation.options = Some(format!("?{}/{}", row.plural, sub.name));
            }
        }
        all
    }
}

/// The paths above the versions: `/version/`, `/api/`, `/apis/` and those of the built-in groups among `groups`.
pub fn discovery(texts: &Catalog, groups: &BTreeSet<&str>) -> Vec<Path> {
    const VERSIONS: &str = "get available API versions";
    let version = read("getCodeVersion", "version", "get the version information for this server", "");
    let mut all = vec![
        (
            "version".to_owned(),
            Operation { answer: VERSION_INFO.to_owned(), media: vec!["application/json"], ..version },
        ),
        ("api".to_owned(), read("getCoreAPIVersions", "core", VERSIONS, "APIVersions")),
        ("apis".to_owned(), read("getAPIVersions", "apis", VERSIONS, "APIGroupList")),
    ];
    for group in groups.iter().filter(|group| !group.is_empty() && is_builtin_group(group)) {
        let name = group_name(group);
        let id = format!("get{}APIGroup", capital(&name));
        all.push((format!("apis/{group}"), read(&id, &name, "get information of a group", "APIGroup")));
    }
    all.into_iter().map(|(path, operation)| (format!("/{path}/"), path_item(texts, "", &[operation]))).collect()
}

/// A GET of discovery; `answer` is a type of `meta/v1`.
fn read(id: &str, tag: &str, description: &str, answer: &str) -> Operation {
    Operation {
        method: "get",
        id: id.to_owned(),
        description: description.to_owned(),
        tag: tag.to_owned(),
        answer: format!("{META}{answer}"),
        media: MEDIA.to_vec(),
        ..Operation::default()
    }
}

/// `core`, `rbacAuthorization`
fn group_name(group: &str) -> String {
    let mut words = group.trim_end_matches(".k8s.io").split(['.', '-']);
    let first = words.next().filter(|word| !word.is_empty()).unwrap_or("core");
    words.fold(first.to_owned(), |name, word| name + &capital(word))
}

fn capital(word: &str) -> String {
    let mut chars = word.chars();
    chars.next().map_or(String::new(), |first| first.to_ascii_uppercase().to_string() + chars.as_str())
}

fn with_article(kind: &str) -> String {
    match kind {
        plural if plural.ends_with('s') && !plural.ends_with("ss") => plural.to_owned(),
        kind if kind.starts_with(['A', 'E', 'I', 'O', 'U']) => format!("an {kind}"),
        kind => format!("a {kind}"),
    }
}
