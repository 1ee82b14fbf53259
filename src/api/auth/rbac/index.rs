//! Roles and bindings of the store, indexed by subject.

use super::rule::{PolicyRule, null_as_empty};
use crate::{Attributes, UserInfo};
use coracle_storage::live::Fold;
use coracle_store::KeyValue;
use serde::Deserialize;
use std::cmp::Ordering;
use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::Arc;

/// Key prefix of everything RBAC.
pub const PREFIX: &str = "/registry/rbac.authorization.k8s.io/";

/// Missing roles that a refusal names.
const MISSING_MAX: usize = 10;

/// The rules of one role.
pub type Rules = Arc<Vec<PolicyRule>>;

/// `RoleRef` of a binding.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Deserialize)]
#[serde(default)]
pub struct RoleRef {
    pub kind: String,
    pub name: String,
}

/// `Subject` of a binding.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub struct Subject {
    pub kind: String,
    pub name: String,
    pub namespace: String,
}

#[derive(Deserialize)]
struct Role {
    #[serde(default, deserialize_with = "null_as_empty")]
    rules: Vec<PolicyRule>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct BindingObject {
    #[serde(default)]
    role_ref: RoleRef,
    #[serde(default, deserialize_with = "null_as_empty")]
    subjects: Vec<Subject>,
}

/// A RoleBinding (with namespace) or ClusterRoleBinding.
#[derive(Debug)]
struct Binding {
    name: String,
    namespace: String,
    role_ref: RoleRef,
    subjects: Vec<Subject>,
}

/// A binding as it applies to one of its subjects.
struct Grant {
    binding: Arc<Binding>,
    /// Index into its subjects.
    subject: usize,
}

/// Bindings of one namespace, or of the cluster. The grants of a user or group are sorted by [`Binding::key`], so that a request
/// skips all but the first of each role, and a binding is found by binary search.
#[derive(Default)]
struct Scope {
    bindings: BTreeMap<String, Arc<Binding>>,
    users: HashMap<String, Vec<Grant>>,
    groups: HashMap<String, Vec<Grant>>,
}

impl Scope {
    /// The map that has the grants of a subject, and its key there.
    fn place(&mut self, subject: &Subject, namespace: &str) -> Option<(&mut HashMap<String, Vec<Grant>>, String)> {
        match subject.user(namespace) {
            Some(user) => Some((&mut self.users, user)),
            None if subject.kind == "Group" => Some((&mut self.groups, subject.name.clone())),
            None => None,
        }
    }

    fn insert(&mut self, binding: Binding) {
        self.remove(&binding.name);
        let binding = Arc::new(binding);
        for (index, subject) in binding.subjects.iter().enumerate() {
            let Some((map, name)) = self.place(subject, &binding.namespace) else { continue };
            let grants = map.entry(name).or_default();
            if let Err(at) = position(grants, &binding) {
                grants.insert(at, Grant { binding: binding.clone(), subject: index });
            }
        }
        self.bindings.insert(binding.name.clone(), binding);
    }

    fn remove(&mut self, name: &str) {
        let Some(binding) = self.bindings.remove(name) else { return };
        for subject in &binding.subjects {
            let Some((map, name)) = self.place(subject, &binding.namespace) else { continue };
            let Some(grants) = map.get_mut(&name) else { continue };
            if let Ok(at) = position(grants, &binding) {
                grants.remove(at);
            }
            if grants.is_empty() {
                map.remove(&name);
            }
        }
    }

    /// One grant for each role that `user` has by name, and one for each role of each of its groups.
    fn applying<'s>(&'s self, user: &'s UserInfo) -> impl Iterator<Item = &'s Grant> {
        // An access review may repeat a group any number of times.
        let mut seen = HashSet::new();
        let groups = user.groups.iter().filter_map(move |group| self.groups.get(group).filter(|_| seen.insert(group)));
        self.users.get(&user.name).into_iter().chain(groups).flat_map(|grants| {
            let mut rest = grants.as_slice();
            std::iter::from_fn(move || {
                let first = rest.first()?;
                rest = &rest[rest.partition_point(|grant| grant.binding.role_ref == first.binding.role_ref)..];
                Some(first)
            })
        })
    }
}

fn position(grants: &[Grant], binding: &Arc<Binding>) -> Result<usize, usize> {
    grants.binary_search_by(|grant| {
        if Arc::ptr_eq(&grant.binding, binding) { Ordering::Equal } else { grant.binding.key().cmp(&binding.key()) }
    })
}

impl Subject {
    /// The user name that this subject stands for when it is no group.
    fn user(&self, binding_namespace: &str) -> Option<String> {
        let namespace = if self.namespace.is_empty() { binding_namespace } else { &self.namespace };
        match self.kind.as_str() {
            "User" => Some(self.name.clone()),
            "ServiceAccount" if !namespace.is_empty() => {
                Some(format!("system:serviceaccount:{namespace}:{}", self.name))
            }
            _ => None,
        }
    }

    fn describe(&self, binding_namespace: &str) -> String {
        let namespace = if self.namespace.is_empty() { binding_namespace } else { &self.namespace };
        match self.kind.as_str() {
            "ServiceAccount" => format!("{} \"{}/{namespace}\"", self.kind, self.name),
            _ => format!("{} \"{}\"", self.kind, self.name),
        }
    }
}

impl Binding {
    fn key(&self) -> (&RoleRef, &str) {
        (&self.role_ref, &self.name)
    }

    /// Upstream's words for why one of the subjects was allowed.
    fn describe(&self, subject: usize) -> String {
        let subject = self.subjects[subject].describe(&self.namespace);
        let RoleRef { kind, name } = &self.role_ref;
        if self.namespace.is_empty() {
            format!("ClusterRoleBinding \"{}\" of {kind} \"{name}\" to {subject}", self.name)
        } else {
            format!("RoleBinding \"{}/{}\" of {kind} \"{name}\" to {subject}", self.name, self.namespace)
        }
    }
}

/// The whole of RBAC.
#[derive(Default)]
pub struct RbacIndex {
    cluster_roles: HashMap<String, Rules>,
    /// By namespace, then name.
    roles: HashMap<String, HashMap<String, Rules>>,
    cluster: Scope,
    namespaces: HashMap<String, Scope>,
}

/// Outcome of an evaluation.
#[derive(Debug, PartialEq, Eq)]
pub enum Verdict {
    /// Allowed, with upstream's reason.
    Allowed(String),
    /// Nobody allows it; the text names roles that bindings refer to but that are missing.
    NoOpinion(String),
}

impl RbacIndex {
    /// Evaluates one request.
    pub fn authorize(&self, user: &UserInfo, request: &Attributes<'_>) -> Verdict {
        let mut missing = Vec::new();
        for (grant, rules) in self.applying(user, request.namespace) {
            match rules {
                Some(rules) if rules.iter().any(|rule| rule.allows(request)) => {
                    return Verdict::Allowed(format!("RBAC: allowed by {}", grant.binding.describe(grant.subject)));
                }
                Some(_) => {}
                None => note_missing(&mut missing, &grant.binding.role_ref),
            }
        }
        Verdict::NoOpinion(match missing.as_slice() {
            [] => String::new(),
            [one] => format!("RBAC: {one}"),
            many => format!("RBAC: [{}]", many.join(", ")),
        })
    }

    /// The rules of every role that `user` has in `namespace` (empty: cluster wide only), and what could not be resolved.
    pub fn rules_for(&self, user: &UserInfo, namespace: &str) -> (Vec<Rules>, Vec<String>) {
        let (mut all, mut missing) = (Vec::new(), Vec::new());
        for (grant, rules) in self.applying(user, namespace) {
            match rules {
                Some(rules) => all.push(rules.clone()),
                None => note_missing(&mut missing, &grant.binding.role_ref),
            }
        }
        (all, missing)
    }

    /// The rules of the role that a binding in `namespace` (empty: a ClusterRoleBinding) refers to.
    pub fn role_rules(&self, kind: &str, name: &str, namespace: &str) -> Option<&Rules> {
        match kind {
            "ClusterRole" => self.cluster_roles.get(name),
            "Role" => self.roles.get(namespace)?.get(name),
            _ => None,
        }
    }

    /// Each role that `user` has in `namespace`, once, with a grant of it.
    fn applying<'s>(
        &'s self,
        user: &'s UserInfo,
        namespace: &str,
    ) -> impl Iterator<Item = (&'s Grant, Option<&'s Rules>)> {
        let local = (!namespace.is_empty()).then(|| self.namespaces.get(namespace)).flatten();
        let grants = std::iter::once(&self.cluster).chain(local).flat_map(move |scope| scope.applying(user));
        let mut seen = HashSet::new();
        grants.filter_map(move |grant: &'s Grant| {
            let (role, namespace) = (&grant.binding.role_ref, &grant.binding.namespace);
            seen.insert(role).then(|| (grant, self.role_rules(&role.kind, &role.name, namespace)))
        })
    }
}

fn note_missing(missing: &mut Vec<String>, role: &RoleRef) {
    if missing.len() < MISSING_MAX {
        missing.push(format!("{}.rbac.authorization.k8s.io \"{}\" not found", role.kind.to_lowercase(), role.name));
    }
}

impl Fold for RbacIndex {
    fn put(&mut self, key: &str, row: &KeyValue) {
        // A row that cannot be read grants nothing.
        self.delete(key);
        let mut parts = key.splitn(3, '/');
        let (plural, first, second) = (parts.next().unwrap_or(""), parts.next().unwrap_or(""), parts.next());
        let decoded = match (plural, second) {
            ("clusterroles", None) => serde_json::from_slice::<Role>(&row.value).map(|role| {
                self.cluster_roles.insert(first.to_owned(), Arc::new(role.rules));
            }),
            ("roles", Some(name)) => serde_json::from_slice::<Role>(&row.value).map(|role| {
                self.roles.entry(first.to_owned()).or_default().insert(name.to_owned(), Arc::new(role.rules));
            }),
            ("clusterrolebindings", None) => binding(row, "", first).map(|b| self.cluster.insert(b)),
            ("rolebindings", Some(name)) => {
                binding(row, first, name).map(|b| self.namespaces.entry(first.to_owned()).or_default().insert(b))
            }
            _ => Ok(()),
        };
        if let Err(error) = decoded {
            tracing::error!(key, %error, "an RBAC object in the store cannot be read and grants nothing");
        }
    }

    fn delete(&mut self, key: &str) {
        let mut parts = key.splitn(3, '/');
        let (plural, first, second) = (parts.next().unwrap_or(""), parts.next().unwrap_or(""), parts.next());
        match (plural, second) {
            ("clusterroles", None) => {
                self.cluster_roles.remove(first);
            }
            ("roles", Some(name)) => {
                if let Some(roles) = self.roles.get_mut(first) {
                    roles.remove(name);
                    if roles.is_empty() {
                        self.roles.remove(first);
                    }
                }
            }
            ("clusterrolebindings", None) => self.cluster.remove(first),
            ("rolebindings", Some(name)) => {
                if let Some(scope) = self.namespaces.get_mut(first) {
                    scope.remove(name);
                    if scope.bindings.is_empty() {
                        self.namespaces.remove(first);
                    }
                }
            }
            _ => {}
        }
    }
}

fn binding(row: &KeyValue, namespace: &str, name: &str) -> Result<Binding, serde_json::Error> {
    let object: BindingObject = serde_json::from_slice(&row.value)?;
    Ok(Binding {
        name: name.to_owned(),
        namespace: namespace.to_owned(),
        role_ref: object.role_ref,
        subjects: object.subjects,
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use coracle_storage::live::Live;
    use coracle_storage::objects::testing::World;
    use serde_json::{Value, json};

    const GROUP: &str = "rbac.authorization.k8s.io";

    fn role_binding(namespace: &str, name: &str, role: (&str, &str), subject: Value) -> Value {
        json!({ "metadata": { "namespace": namespace, "name": name },
            "roleRef": { "kind": role.0, "name": role.1 }, "subjects": [subject] })
    }

    #[test]
    fn many_bindings_of_one_role_are_evaluated_once_and_leave_one_by_one() {
        let mut index = RbacIndex::default();
        let subject = |kind: &str, name: &str| Subject { kind: kind.into(), name: name.into(), ..Subject::default() };
        for n in 0..3000 {
            let role_ref = RoleRef { kind: "ClusterRole".into(), name: format!("r{}", n % 30) };
            let subjects = vec![subject("Group", "dev"), subject("User", "jane"), subject("Group", "dev")];
            index.cluster.insert(Binding { name: format!("b{n}"), namespace: String::new(), role_ref, subjects });
        }
        let jane = UserInfo { name: "jane".into(), groups: vec!["dev".into(); 5], ..UserInfo::default() };
        assert_eq!((index.cluster.applying(&jane).count(), index.applying(&jane, "").count()), (60, 30));
        assert_eq!(index.rules_for(&jane, "").1.len(), MISSING_MAX);
        (1..3000).for_each(|n| index.cluster.remove(&format!("b{n}")));
        let left: Vec<&str> = index.cluster.applying(&jane).map(|grant| grant.binding.name.as_str()).collect();
        assert_eq!(left, ["b0", "b0"]);
        index.cluster.remove("b0");
        assert!(index.cluster.users.is_empty() && index.cluster.groups.is_empty());
    }

    #[test]
    fn bindings_grant_in_their_scope_until_they_go() {
        let mut world = World::new();
        let live: Live<RbacIndex> = Live::new(world.objects.store().clone(), PREFIX);
        let reads = json!([{ "apiGroups": [""], "resources": ["pods"], "verbs": ["get"] }]);
        world.put(GROUP, "clusterroles", json!({ "metadata": { "name": "reader" }, "rules": reads }));
        world.put(GROUP, "roles", json!({ "metadata": { "namespace": "a", "name": "reader" }, "rules": reads }));
        let jane = UserInfo { name: "jane".into(), groups: vec!["dev".into()], ..UserInfo::default() };
        let robot = UserInfo::service_account("a", "robot", "");
        let ask = |user: &UserInfo, namespace: &str| {
            let get =
                Attributes { verb: "get", resource: "pods", namespace, is_resource: true, ..Attributes::default() };
            live.read().unwrap().authorize(user, &get)
        };
        let none = Verdict::NoOpinion(String::new());
        assert_eq!(ask(&jane, "a"), none);

        let dev = json!({ "kind": "Group", "name": "dev" });
        world.put(GROUP, "rolebindings", role_binding("a", "b1", ("ClusterRole", "reader"), dev));
        let allowed = r#"RBAC: allowed by RoleBinding "b1/a" of ClusterRole "reader" to Group "dev""#;
        assert_eq!(ask(&jane, "a"), Verdict::Allowed(allowed.into()));
        assert_eq!(ask(&jane, "b"), none);
        assert_eq!(ask(&jane, ""), none);
        assert_eq!(ask(&robot, "a"), none);

        let account = json!({ "kind": "ServiceAccount", "name": "robot", "namespace": "a" });
        world.put(GROUP, "clusterrolebindings", role_binding("", "b2", ("ClusterRole", "reader"), account.clone()));
        assert!(matches!(ask(&robot, "b"), Verdict::Allowed(_)));
        assert!(matches!(ask(&robot, ""), Verdict::Allowed(_)));

        world.delete(GROUP, "clusterroles", "", "reader");
        let missing = r#"RBAC: clusterrole.rbac.authorization.k8s.io "reader" not found"#;
        assert_eq!(ask(&robot, "b"), Verdict::NoOpinion(missing.into()));
        world.put(GROUP, "rolebindings", role_binding("a", "b3", ("Role", "reader"), account));
        assert!(matches!(ask(&robot, "a"), Verdict::Allowed(_)));
        world.delete(GROUP, "clusterrolebindings", "", "b2");
        world.delete(GROUP, "rolebindings", "a", "b3");
        assert_eq!(ask(&robot, "a"), none);
    }
}
