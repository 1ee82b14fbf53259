//! The audit policy: which requests are recorded, and how much of each. The file is upstream's `Policy` of `audit.k8s.io/v1`.

use coracle_apimachinery::field::{ErrorList, FieldError};
use coracle_apimachinery::names;
use coracle_auth::{Attributes, UserInfo};
use coracle_schema::{text, yaml};
use serde::de::IgnoredAny;
use serde::{Deserialize, Serialize};
use std::path::Path;

/// `apiVersion` of policies and events.
pub const API_VERSION: &str = "audit.k8s.io/v1";
const BUILT_IN: &str = include_str!("policy.yaml");

/// How much of a request is recorded.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Level {
    None,
    /// Who, what, when and the outcome.
    Metadata,
    /// Also the object that was sent.
    Request,
    /// Also the object that was answered.
    RequestResponse,
}

/// When an event is made.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Stage {
    RequestReceived,
    /// Only of requests that last, such as watches.
    ResponseStarted,
    ResponseComplete,
    Panic,
}

/// Why a policy is not usable.
#[derive(Debug, thiserror::Error)]
pub enum PolicyError {
    #[error("cannot be read: {0}")]
    Read(#[source] text::Error),
    /// Names the line, and what would do.
    #[error("{0}")]
    Syntax(#[source] text::Error),
    #[error("{0}")]
    Invalid(String),
}

/// An ordered list of rules; the first that matches decides.
#[derive(Clone, Debug, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct Policy {
    api_version: String,
    kind: String,
    #[serde(default, rename = "metadata")]
    _metadata: Option<IgnoredAny>,
    #[serde(default)]
    rules: Vec<Rule>,
    #[serde(default)]
    omit_stages: Vec<Stage>,
    #[serde(default)]
    omit_managed_fields: Option<bool>,
}

#[derive(Clone, Debug, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct Rule {
    level: Level,
    #[serde(default)]
    users: Vec<String>,
    #[serde(default)]
    user_groups: Vec<String>,
    #[serde(default)]
    verbs: Vec<String>,
    #[serde(default)]
    resources: Vec<GroupResources>,
    #[serde(default)]
    namespaces: Vec<String>,
    #[serde(default, rename = "nonResourceURLs")]
    non_resource_urls: Vec<String>,
    #[serde(default)]
    omit_stages: Vec<Stage>,
    #[serde(default)]
    omit_managed_fields: Option<bool>,
}

#[derive(Clone, Debug, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct GroupResources {
    #[serde(default)]
    group: String,
    #[serde(default)]
    resources: Vec<String>,
    #[serde(default)]
    resource_names: Vec<String>,
}

/// What the policy says about one request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Decision {
    pub level: Level,
    pub omit_stages: Vec<Stage>,
    pub omit_managed_fields: bool,
}

impl Policy {
    /// The policy of those who have written none.
    ///
    /// # Errors
    /// Never for the text that is built in; a test reads it.
    pub fn built_in() -> Result<Policy, PolicyError> {
        Policy::parse(BUILT_IN)
    }

    /// Reads a policy file.
    ///
    /// # Errors
    /// What is wrong, where, and what would do.
    pub fn read(path: &Path) -> Result<Policy, PolicyError> {
        Policy::parse(&text::read(path).map_err(|error| PolicyError::Read(error.without_file()))?)
    }

    fn parse(text: &str) -> Result<Policy, PolicyError> {
        let policy = yaml::parse_strict(text).and_then(|document| document.deserialize());
        let policy: Policy = policy.map_err(PolicyError::Syntax)?;
        let mut faults: Vec<String> = policy.validate().iter().map(ToString::to_string).collect();
        if policy.api_version != API_VERSION || policy.kind != "Policy" {
            let found = format!("apiVersion {:?}, kind {:?}", policy.api_version, policy.kind);
            faults.insert(0, format!("{found}: expected apiVersion {API_VERSION:?}, kind \"Policy\""));
        }
        if policy.rules.is_empty() {
            faults.push("rules: at least one is required; `- level: Metadata` records everything".to_owned());
        }
        if faults.is_empty() { Ok(policy) } else { Err(PolicyError::Invalid(faults.join("; "))) }
    }

    /// Upstream's checks, with its texts.
    fn validate(&self) -> ErrorList {
        let mut errors = ErrorList::new();
        for (index, rule) in self.rules.iter().enumerate() {
            rule.validate(&format!("rules[{index}]"), &mut errors);
        }
        errors
    }

    /// How a request is recorded; `user` is none when the caller could not be authenticated.
    pub fn decide(&self, user: Option<&UserInfo>, attributes: &Attributes<'_>) -> Decision {
        let rule = self.rules.iter().find(|rule| rule.matches(user, attributes));
        let mut omit_stages = self.omit_stages.clone();
        omit_stages.extend(rule.iter().flat_map(|rule| &rule.omit_stages));
        Decision {
            level: rule.map_or(Level::None, |rule| rule.level),
            omit_stages,
            omit_managed_fields: rule.and_then(|rule| rule.omit_managed_fields).or(self.omit_managed_fields)
                == Some(true),
        }
    }
}

impl Rule {
    fn validate(&self, path: &str, errors: &mut ErrorList) {
        let urls = format!("{path}.nonResourceURLs");
        for (index, url) in self.non_resource_urls.iter().enumerate().filter(|(_, url)| *url != "*") {
            let field = format!("{urls}[{index}]");
            if !url.starts_with('/') {
                let why = "non-resource URL rules must begin with a '/' character";
                errors.push(FieldError::invalid(&field, url.as_str(), why));
            }
            if url.strip_suffix('*').unwrap_or(url).contains('*') {
                let why = "non-resource URL wildcards '*' must be the final character of the rule";
                errors.push(FieldError::invalid(&field, url.as_str(), why));
            }
        }
        for (index, resources) in self.resources.iter().enumerate() {
            let field = |name: &str| format!("{path}.resources[{index}].{name}");
            let why = if resources.group.is_empty() { vec![] } else { names::dns1123_subdomain(&resources.group) };
            if !why.is_empty() {
                errors.push(FieldError::invalid(field("group"), resources.group.as_str(), why.join(",")));
            }
            if !resources.resource_names.is_empty() && resources.resources.is_empty() {
                let why = "using resourceNames requires at least one resource";
                errors.push(FieldError::invalid(field("resourceNames"), resources.resource_names.clone(), why));
            }
        }
        let is_of_resources = !self.resources.is_empty() || !self.namespaces.is_empty();
        if is_of_resources && !self.non_resource_urls.is_empty() {
            let why = "rules cannot apply to both regular resources and non-resource URLs";
            errors.push(FieldError::invalid(urls, self.non_resource_urls.clone(), why));
        }
    }

    fn matches(&self, user: Option<&UserInfo>, attributes: &Attributes<'_>) -> bool {
        let any = |list: &[String], value: &str| list.is_empty() || list.iter().any(|one| one == value);
        let by_user = self.users.is_empty() || user.is_some_and(|user| self.users.contains(&user.name));
        let by_group = self.user_groups.is_empty()
            || user.is_some_and(|user| user.groups.iter().any(|group| self.user_groups.contains(group)));
        if !by_user || !by_group || !any(&self.verbs, attributes.verb) {
            return false;
        }
        if !self.namespaces.is_empty() || !self.resources.is_empty() {
            return attributes.is_resource
                && any(&self.namespaces, attributes.namespace)
                && (self.resources.is_empty() || self.resources.iter().any(|one| one.matches(attributes)));
        }
        self.non_resource_urls.is_empty()
            || (!attributes.is_resource && self.non_resource_urls.iter().any(|url| covers(url, attributes.path)))
    }
}

/// Whether a URL of a rule is this path, or ends in `*` and is what it begins with.
fn covers(url: &str, path: &str) -> bool {
    url == path || url.strip_suffix('*').is_some_and(|prefix| path.starts_with(prefix))
}

impl GroupResources {
    fn matches(&self, attributes: &Attributes<'_>) -> bool {
        if self.group != attributes.group {
            return false;
        }
        if self.resources.is_empty() {
            return true;
        }
        let (resource, subresource) = (attributes.resource, attributes.subresource);
        let named = self.resource_names.is_empty() || self.resource_names.iter().any(|name| name == attributes.name);
        named
            && self.resources.iter().any(|pattern| match pattern.split_once('/') {
                None => pattern == "*" || (pattern == resource && subresource.is_empty()),
                Some(("*", wanted)) if wanted == subresource && !subresource.is_empty() => true,
                // Also the resource itself, as upstream has it.
                Some((wanted, "*")) => wanted == resource,
                Some((wanted, sub)) => wanted == resource && sub == subresource,
            })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn policy(rules: &str) -> Policy {
        Policy::parse(&format!("apiVersion: {API_VERSION}\nkind: Policy\n{rules}")).unwrap()
    }

    fn user(name: &str, groups: &[&str]) -> UserInfo {
        let groups = groups.iter().map(|group| (*group).to_owned()).collect();
        UserInfo { name: name.to_owned(), groups, ..UserInfo::default() }
    }

    fn on<'a>(verb: &'a str, group: &'a str, resource: &'a str) -> Attributes<'a> {
        let (resource, subresource) = resource.split_once('/').unwrap_or((resource, ""));
        let any = Attributes::default();
        Attributes { verb, group, resource, subresource, namespace: "a", name: "n", is_resource: true, ..any }
    }

    fn path<'a>(path: &'a str) -> Attributes<'a> {
        Attributes { verb: "get", path, ..Attributes::default() }
    }

    /// Whether a policy of this one rule records the request.
    fn hits(rule: &str, attributes: &Attributes<'_>) -> bool {
        let policy = policy(&format!("rules: [{{level: Metadata, {rule}}}]"));
        policy.decide(Some(&user("jane", &["dev", "ops"])), attributes).level == Level::Metadata
    }

    #[test]
    fn rules_match_as_upstreams() {
        let (pods, log, scale) =
            (on("get", "", "pods"), on("get", "", "pods/log"), on("update", "apps", "deployments/scale"));
        for (rule, attributes, expected) in [
            ("users: [jane]", &pods, true),
            ("users: [bob]", &pods, false),
            ("userGroups: [x, ops]", &pods, true),
            ("userGroups: [x]", &pods, false),
            ("verbs: [get]", &path("/version"), true),
            ("verbs: [list]", &pods, false),
            ("resources: [{group: ''}]", &log, true),
            ("resources: [{group: apps}]", &log, false),
            ("resources: [{resources: [pods]}]", &pods, true),
            ("resources: [{resources: [pods]}]", &log, false),
            ("resources: [{resources: [pods/log]}]", &log, true),
            ("resources: [{resources: [pods/log]}]", &pods, false),
            ("resources: [{resources: ['*']}]", &log, true),
            ("resources: [{resources: ['pods/*']}]", &log, true),
            ("resources: [{resources: ['pods/*']}]", &pods, true),
            ("resources: [{resources: ['*/log']}]", &log, true),
            ("resources: [{resources: ['*/log']}]", &pods, false),
            ("resources: [{group: apps, resources: ['*/scale']}]", &scale, true),
            ("resources: [{resources: [pods], resourceNames: [n]}]", &pods, true),
            ("resources: [{resources: [pods], resourceNames: [m]}]", &pods, false),
            ("namespaces: [a]", &pods, true),
            ("namespaces: ['']", &pods, false),
            ("namespaces: [a]", &path("/version"), false),
            ("nonResourceURLs: ['/api*']", &path("/apis/apps"), true),
            ("nonResourceURLs: [/version]", &path("/version/x"), false),
            ("nonResourceURLs: ['*']", &path("/"), true),
            ("nonResourceURLs: ['*']", &pods, false),
            ("users: null", &pods, true),
        ] {
            assert_eq!(hits(rule, attributes), expected, "{rule} {attributes:?}");
        }
        // Who is not authenticated is nobody in particular.
        let policy = policy("rules: [{level: None, userGroups: [dev]}, {level: Request}]");
        assert_eq!(policy.decide(None, &pods).level, Level::Request);
    }

    #[test]
    fn the_first_rule_decides_and_stages_add_up() {
        let policy = policy(
            "omitStages: [Panic]\nomitManagedFields: true\nrules:\n- {level: Request, verbs: [get], omitStages: [RequestReceived], omitManagedFields: false}\n- {level: Metadata, verbs: [get, list]}\n",
        );
        let decide = |verb| policy.decide(None, &on(verb, "", "pods"));
        let first = Decision {
            level: Level::Request,
            omit_stages: vec![Stage::Panic, Stage::RequestReceived],
            omit_managed_fields: false,
        };
        assert_eq!(decide("get"), first);
        assert_eq!((decide("list").level, decide("list").omit_managed_fields), (Level::Metadata, true));
        assert_eq!(decide("watch").level, Level::None);
    }

    #[test]
    fn a_policy_may_be_in_any_saved_form() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let policy = "apiVersion: audit.k8s.io/v1\nkind: Policy\nomitManagedFields: yes\nomitStages:\n\
                      rules: [&a {level: None, users: ~}, {<<: *a, verbs: [get]}]\n---\n";
        for (form, bytes) in text::saved_forms(policy) {
            std::fs::write(file.path(), bytes).unwrap();
            let policy = Policy::read(file.path()).unwrap();
            assert_eq!((policy.omit_managed_fields, policy.rules[1].level), (Some(true), Level::None), "{form}");
        }
    }

    #[test]
    fn a_broken_policy_names_the_place_and_what_would_do() {
        let head = "apiVersion: audit.k8s.io/v1\nkind: Policy\n";
        for (text, parts) in [
            (format!("{head}rules:\n- level: All\n"), &["All", "one of None, Metadata", "line 4"][..]),
            (
                format!("{head}rules:\n- level: None\n  verb: [get]\n"),
                &["rules[0].verb: unknown key", "verbs", "line 5"],
            ),
            (format!("{head}rules:\n- users: [a]\n"), &["the key level is required", "line 4"]),
            (format!("{head}omitStages: [Received]\nrules: []\n"), &["Received", "RequestReceived", "line 3"]),
            (head.to_owned(), &["rules: at least one is required"]),
            ("apiVersion: audit.k8s.io/v1beta1\nkind: Policy\nrules: [{level: None}]".into(), &["v1beta1", "expected"]),
            (
                format!("{head}rules: [{{level: None, nonResourceURLs: [x, '/a*b'], namespaces: [a]}}]"),
                &[
                    "rules[0].nonResourceURLs[0]",
                    "must begin with a '/'",
                    "[1]",
                    "final character",
                    "cannot apply to both",
                ],
            ),
            (
                format!("{head}rules: [{{level: None, resources: [{{group: a/v1}}, {{resourceNames: [x]}}]}}]"),
                &[
                    "rules[0].resources[0].group",
                    "rules[0].resources[1].resourceNames",
                    "requires at least one resource",
                ],
            ),
        ] {
            let error = Policy::parse(&text).unwrap_err().to_string();
            for part in parts {
                assert!(error.contains(part), "{part} is missing in: {error}");
            }
        }
    }

    #[test]
    fn the_built_in_policy_keeps_contents_of_secrets_out_and_heartbeats_away() {
        let policy = Policy::built_in().unwrap();
        let (jane, node) = (user("jane", &["system:authenticated"]), user("system:node:n", &["system:nodes"]));
        let level = |user: &UserInfo, attributes: &Attributes<'_>| policy.decide(Some(user), attributes).level;
        for verb in ["get", "list", "create", "update", "patch", "delete"] {
            for (group, resource) in [
                ("", "secrets"),
                ("", "configmaps"),
                ("", "serviceaccounts/token"),
                ("authentication.k8s.io", "tokenreviews"),
                ("", "pods/exec"),
            ] {
                assert_eq!(level(&jane, &on(verb, group, resource)), Level::Metadata, "{verb} {resource}");
            }
        }
        assert_eq!(level(&jane, &on("create", "rbac.authorization.k8s.io", "roles")), Level::Request);
        assert_eq!(level(&node, &on("patch", "", "nodes/status")), Level::None);
        assert_eq!(level(&node, &on("update", "coordination.k8s.io", "leases")), Level::None);
        assert_eq!(level(&node, &on("delete", "", "pods")), Level::Metadata);
        assert_eq!(level(&jane, &path("/api")), Level::None);
        assert_eq!(policy.decide(None, &path("/api")).level, Level::Metadata);
    }

    #[test]
    fn the_built_in_policy_leaves_out_only_the_nodes_that_poll_their_namespaces() {
        let policy = Policy::built_in().unwrap();
        let poll = Attributes { verb: "post", ..path(coracle_common::routes::KUBELET_NAMESPACES.path) };
        assert_eq!(policy.decide(Some(&user("system:node:n", &["system:nodes"])), &poll).level, Level::None);
        assert_eq!(policy.decide(Some(&user("jane", &["system:authenticated"])), &poll).level, Level::Metadata);
    }
}
