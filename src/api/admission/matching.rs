//! Which requests a webhook or a policy is for: rules, selectors, match policy.

use super::interfaces::{Form, GroupVersion};
use super::{Operation, Request, World};
use coracle_apimachinery::selector::Selector;
use coracle_apimachinery::status::Status;
use serde::Deserialize;
use serde_json::Value;

/// The API group of webhook configurations, policies and bindings.
pub const CONFIGURATION_GROUP: &str = "admissionregistration.k8s.io";

/// Group and resource of the reviews, on which authentication and authorization in other servers depend. No policy or webhook
/// sees them.
pub const REVIEWS: [(&str, &str); 6] = [
    ("authentication.k8s.io", "selfsubjectreviews"),
    ("authentication.k8s.io", "tokenreviews"),
    ("authorization.k8s.io", "localsubjectaccessreviews"),
    ("authorization.k8s.io", "selfsubjectaccessreviews"),
    ("authorization.k8s.io", "selfsubjectrulesreviews"),
    ("authorization.k8s.io", "subjectaccessreviews"),
];

/// `RuleWithOperations`, for policies with names.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Rule {
    pub operations: Vec<String>,
    pub api_groups: Vec<String>,
    pub api_versions: Vec<String>,
    /// `pods`, `pods/exec`, `*`, `pods/*`, `*/scale`, `*/*`
    pub resources: Vec<String>,
    pub resource_names: Vec<String>,
    pub scope: Option<String>,
}

/// All conditions that a configuration puts on requests, but for those written in CEL.
#[derive(Clone, Debug, Default)]
pub struct Criteria {
    pub rules: Vec<Rule>,
    pub excluded: Vec<Rule>,
    /// Whether rules also count when they name another version of the same objects.
    pub equivalent: bool,
    /// None selects everything.
    pub namespaces: Option<Selector>,
    pub objects: Option<Selector>,
}

fn has(list: &[String], wanted: &str) -> bool {
    list.iter().any(|own| own == "*" || own == wanted)
}

impl Rule {
    fn matches(&self, request: &Request<'_>, resource: &GroupVersion) -> bool {
        self.matches_scope(request, resource)
            && has(&self.operations, request.operation.name())
            && has(&self.api_groups, &resource.group)
            && has(&self.api_versions, &resource.version)
            && self.resources.iter().any(|own| {
                let (name, subresource) = own.split_once('/').unwrap_or((own, ""));
                (name == "*" || name == resource.name) && (subresource == "*" || subresource == request.subresource)
            })
            // A name that the server has yet to make is none of those listed.
            && (self.resource_names.is_empty() || self.resource_names.iter().any(|own| own == request.name))
    }

    /// Namespaces are cluster-scoped, although requests for them carry a namespace.
    fn matches_scope(&self, request: &Request<'_>, resource: &GroupVersion) -> bool {
        let is_namespace = resource.group.is_empty() && resource.name == "namespaces";
        match self.scope.as_deref() {
            None | Some("*") => true,
            Some("Namespaced") => !is_namespace && !request.namespace.is_empty(),
            Some("Cluster") => is_namespace || request.namespace.is_empty(),
            Some(_) => false,
        }
    }
}

/// The first form of the request that one of the rules names; only that of the request itself unless `equivalent`.
fn find<'f>(rules: &[Rule], request: &Request<'_>, forms: &'f [Form], equivalent: bool) -> Option<&'f Form> {
    let (own, others) = forms.split_first()?;
    if rules.iter().any(|rule| rule.matches(request, &own.resource)) {
        return Some(own);
    }
    if !equivalent {
        return None;
    }
    rules.iter().find_map(|rule| others.iter().find(|other| rule.matches(request, &other.resource)))
}

impl Criteria {
    /// The form in which the request matches; none when it is none of this configuration's business.
    ///
    /// # Errors
    /// 404 when the request matches but for its namespace, which does not exist.
    pub fn matches<'f>(
        &self,
        world: &World,
        request: &Request<'_>,
        forms: &'f [Form],
    ) -> Result<Option<&'f Form>, Status> {
        if find(&self.excluded, request, forms, self.equivalent).is_some() {
            return Ok(None);
        }
        let found =
            if self.rules.is_empty() { forms.first() } else { find(&self.rules, request, forms, self.equivalent) };
        let Some(form) = found else { return Ok(None) };
        let selects_object = self.objects.as_ref().is_none_or(|selector| {
            selector.is_empty()
                || selects(selector, request.object)
                || request.old.is_some_and(|old| selects(selector, old))
        });
        Ok((selects_object && self.selects_namespace(world, request)?).then_some(form))
    }

    fn selects_namespace(&self, world: &World, request: &Request<'_>) -> Result<bool, Status> {
        let Some(selector) = self.namespaces.as_ref().filter(|selector| !selector.is_empty()) else { return Ok(true) };
        if request.namespace.is_empty() && request.resource != "namespaces" {
            return Ok(true);
        }
        // A namespace that is being written is what it will be.
        let is_written = matches!(request.operation, Operation::Create | Operation::Update);
        if request.is("", "namespaces") && is_written {
            return Ok(selects(selector, request.object));
        }
        let namespace: Option<Value> = world.get("", "namespaces", "", request.namespace)?;
        let namespace = namespace.ok_or_else(|| Status::not_found("", "namespaces", request.namespace))?;
        Ok(selects(selector, &namespace))
    }
}

/// Whether the labels of an object are selected. What has no metadata, such as the options of a connection, is not.
fn selects(selector: &Selector, object: &Value) -> bool {
    let Some(metadata) = object.get("metadata").and_then(Value::as_object) else { return false };
    match metadata.get("labels").and_then(Value::as_object) {
        Some(labels) => selector.matches(labels),
        None => selector.matches(&serde_json::Map::new()),
    }
}

/// Configurations of admission itself pass no webhook of the API: it must be possible to repair a wrong one.
pub fn skips_webhooks(request: &Request<'_>) -> bool {
    request.group == CONFIGURATION_GROUP
}

/// For the same reason policies and their bindings pass no policy of the API. Configurations of webhooks do.
pub fn skips_policies(request: &Request<'_>) -> bool {
    skips_webhooks(request) && !request.resource.ends_with("webhookconfigurations")
}

/// Whether the request is for one of [`REVIEWS`].
pub fn is_review(request: &Request<'_>) -> bool {
    REVIEWS.iter().any(|(group, resource)| request.resource == *resource && request.group == *group)
}
