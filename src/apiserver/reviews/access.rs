//! Answers to questions: access reviews, token reviews, who am I.

use crate::kinds::resources::Virtual;
use crate::writing::metadata;
use coracle_apimachinery::field::FieldError;
use coracle_apimachinery::status::Status;
use coracle_auth::{Attributes, Authenticator, Authorizer, Identity, ServiceAccountTokens, UserInfo};
use coracle_strategy::field::Field;
use coracle_strategy::internal;
use serde_json::{Map, Value, json};

/// Bytes of the rules in a SelfSubjectRulesReview, and what each of their items counts beside its length.
const RULES_SIZE_MAX: usize = 2 * 1024 * 1024;
const ITEM_SIZE: usize = 32;

const NON_RESOURCE: &str = "authorization.NonResourceAttributes";
const AUTHORIZATION: &str = "authorization.k8s.io";

/// Answers reviews and issues tokens.
#[derive(Clone)]
pub struct Answers {
    pub authenticator: Authenticator,
    pub authorizer: Authorizer,
    pub tokens: ServiceAccountTokens,
}

impl Answers {
    /// Fills in the status of a review. `namespace` is that of the URL.
    ///
    /// # Errors
    /// The review asks for nothing that can be answered.
    pub async fn review(
        &self,
        what: Virtual,
        caller: &Identity,
        namespace: &str,
        review: Value,
    ) -> Result<Value, Status> {
        match what {
            Virtual::SelfSubjectReview => Ok(who_am_i(caller.user(), review)),
            Virtual::TokenReview => self.token_review(review).await,
            Virtual::SelfSubjectAccessReview => self.access_review(caller.user(), "", review).await,
            Virtual::SubjectAccessReview | Virtual::LocalSubjectAccessReview => {
                self.access_review(&UserInfo::of_spec(&review["spec"]), namespace, review).await
            }
            Virtual::SelfSubjectRulesReview => self.rules_review(caller.user(), review),
            Virtual::Binding | Virtual::ComponentStatus | Virtual::Usage => Err(Status::no_such_resource()),
        }
    }

    async fn decide(&self, user: &UserInfo, spec: &Value) -> Value {
        let selector = field_selector(&spec["resourceAttributes"]);
        let text = |at: &'static str, key: &'static str| spec[at][key].as_str().unwrap_or("");
        let attributes = if spec["resourceAttributes"].is_object() {
            let of = |key| text("resourceAttributes", key);
            Attributes {
                verb: of("verb"),
                group: of("group"),
                version: if of("version").is_empty() { "*" } else { of("version") },
                resource: of("resource"),
                subresource: of("subresource"),
                name: of("name"),
                namespace: of("namespace"),
                path: "",
                is_resource: true,
                field_selector: &selector,
            }
        } else {
            let of = |key| text("nonResourceAttributes", key);
            Attributes { verb: of("verb"), path: of("path"), ..Attributes::default() }
        };
        let decision = self.authorizer.decide(user, &attributes).await;
        let mut status = json!({ "allowed": decision.allowed });
        if decision.denied {
            status["denied"] = true.into();
        }
        if !decision.reason.is_empty() {
            status["reason"] = decision.reason.into();
        }
        status
    }

    async fn access_review(&self, user: &UserInfo, namespace: &str, mut review: Value) -> Result<Value, Status> {
        let errors = validate(user, namespace, &review);
        if !errors.is_empty() {
            // Upstream names no kind here.
            return Err(Status::invalid(AUTHORIZATION, "", "", &errors));
        }
        review["status"] = self.decide(user, &review["spec"]).await;
        Ok(review)
    }

    async fn token_review(&self, mut review: Value) -> Result<Value, Status> {
        let token = review["spec"]["token"].as_str().unwrap_or("").to_owned();
        if token.is_empty() {
            return Err(Status::bad_request("token is required for TokenReview in authentication"));
        }
        let wanted = strings(&review["spec"]["audiences"]);
        review["status"] = match self.authenticator.review_token(&token, &wanted).await {
            Ok(Some(accepted)) => {
                json!({ "authenticated": true, "user": accepted.user.to_value(), "audiences": accepted.audiences })
            }
            Ok(None) => json!({ "user": {}, "error": "invalid bearer token" }),
            Err(error) => json!({ "user": {}, "error": format!("[invalid bearer token, {error}]") }),
        };
        Ok(review)
    }

    fn rules_review(&self, user: &UserInfo, mut review: Value) -> Result<Value, Status> {
        let namespace = review["spec"]["namespace"].as_str().unwrap_or("").to_owned();
        if namespace.is_empty() {
            return Err(Status::bad_request("no namespace on request"));
        }
        let (rules, mut errors) = self.authorizer.rules_for(user, &namespace).map_err(Status::internal)?;
        let is_node = user.as_node().is_some();
        if is_node {
            errors.push("node authorizer does not support user rule resolution".to_owned());
        }
        let has_webhooks = self.authorizer.has_webhooks();
        if has_webhooks {
            errors.push("webhook authorizer does not support user rule resolution".to_owned());
        }
        let (mut resources, mut paths) = (Vec::new(), Vec::new());
        let (mut size, mut is_cut) = (0, false);
        for rule in rules.iter().flat_map(|rules| rules.iter()) {
            let lists = [&rule.verbs, &rule.api_groups, &rule.resources, &rule.resource_names, &rule.non_resource_urls];
            size += lists.into_iter().flatten().map(|item| ITEM_SIZE + item.len()).sum::<usize>();
            if size > RULES_SIZE_MAX {
                errors.push(format!("the rules exceed the limit of {RULES_SIZE_MAX} bytes"));
                is_cut = true;
                break;
            }
            let mut value = Map::from_iter([("verbs".to_owned(), json!(rule.verbs))]);
            if rule.non_resource_urls.is_empty() {
                value.insert("apiGroups".to_owned(), json!(rule.api_groups));
                value.insert("resources".to_owned(), json!(rule.resources));
                if !rule.resource_names.is_empty() {
                    value.insert("resourceNames".to_owned(), json!(rule.resource_names));
                }
                resources.push(Value::Object(value));
            } else {
                value.insert("nonResourceURLs".to_owned(), json!(rule.non_resource_urls));
                paths.push(Value::Object(value));
            }
        }
        let mut status = json!({ "resourceRules": resources, "nonResourceRules": paths, "incomplete": is_node || has_webhooks || is_cut });
        if !errors.is_empty() {
            status["evaluationError"] = errors.join(", ").into();
        }
        (review["metadata"], review["spec"], review["status"]) = (json!({}), json!({}), status);
        Ok(review)
    }
}

fn who_am_i(user: &UserInfo, mut review: Value) -> Value {
    review["status"] = json!({ "userInfo": user.to_value() });
    review["metadata"] = json!({ "creationTimestamp": metadata::now() });
    review
}

fn strings(value: &Value) -> Vec<String> {
    value.as_array().into_iter().flatten().filter_map(Value::as_str).map(str::to_owned).collect()
}

/// The field selector of resource attributes as text. Requirements that text cannot express are left out, which asks for
/// more, never for less.
fn field_selector(resource: &Value) -> String {
    let selector = &resource["fieldSelector"];
    if let Some(raw) = selector["rawSelector"].as_str() {
        return raw.to_owned();
    }
    let escape = |text: &str| text.replace('\\', "\\\\").replace(',', "\\,").replace('=', "\\=");
    let one = |requirement: &Value| {
        let sign = match requirement["operator"].as_str()? {
            "In" => "=",
            "NotIn" => "!=",
            _ => return None,
        };
        match strings(&requirement["values"]).as_slice() {
            [value] => Some(format!("{}{sign}{}", requirement["key"].as_str()?, escape(value))),
            _ => None,
        }
    };
    selector["requirements"].as_array().into_iter().flatten().filter_map(one).collect::<Vec<_>>().join(",")
}

/// What is wrong with a review of this user's access. Only a local review has a namespace.
fn validate(user: &UserInfo, namespace: &str, review: &Value) -> Vec<FieldError> {
    let mut errors = validate_attributes(&review["spec"]);
    if user.name.is_empty() && user.groups.is_empty() {
        errors.push(FieldError::invalid("spec.user", "", "at least one of user or group must be specified"));
    }
    let review = Field::new(review, "");
    let metadata = review.get("metadata");
    if metadata.entries().any(|(key, field)| !matches!(key, "namespace" | "managedFields") && !field.is_empty()) {
        let why = if namespace.is_empty() { "must be empty" } else { "must be empty except for namespace" };
        errors.push(internal::shown_as("metav1.ObjectMeta", metadata.invalid(why)));
    }
    if !namespace.is_empty() {
        let (resource, path) = (review.get("spec.resourceAttributes"), review.get("spec.nonResourceAttributes"));
        let asked = resource.get("namespace");
        if resource.is_set() && asked.text() != namespace {
            errors.push(FieldError::invalid(asked.to_string(), asked.text(), "must match metadata.namespace"));
        }
        if path.is_set() {
            errors.push(internal::shown_as(NON_RESOURCE, path.invalid("disallowed on this kind of request")));
        }
    }
    errors
}

fn validate_attributes(spec: &Value) -> Vec<FieldError> {
    let (resource, path) = (&spec["resourceAttributes"], &spec["nonResourceAttributes"]);
    let mut errors = Vec::new();
    match (resource.is_object(), path.is_object()) {
        (true, true) => errors.push(internal::shown_as(
            NON_RESOURCE,
            FieldError::invalid(
                "spec.nonResourceAttributes",
                path.clone(),
                "cannot be specified in combination with resourceAttributes",
            ),
        )),
        (false, false) => errors.push(FieldError::invalid(
            "spec.resourceAttributes",
            Value::Null,
            "exactly one of nonResourceAttributes or resourceAttributes must be specified",
        )),
        _ => {}
    }
    for (selector, requirement) in [("fieldSelector", "requirements"), ("labelSelector", "requirements")] {
        let given = &resource[selector];
        let raw = given["rawSelector"].as_str().unwrap_or("");
        let listed = given[requirement].as_array().is_some_and(|list| !list.is_empty());
        let at = format!("spec.resourceAttributes.{selector}");
        if given.is_object() && !raw.is_empty() && listed {
            let why = "may not specified at the same time as requirements";
            errors.push(FieldError::invalid(format!("{at}.rawSelector"), raw, why));
        } else if given.is_object() && raw.is_empty() && !listed {
            let why = format!("when {at} is specified, requirements or rawSelector is required");
            errors.push(FieldError::required(format!("{at}.requirements"), why));
        }
    }
    errors
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_review_has_no_name_and_a_local_one_stays_in_its_namespace() {
        let spec = json!({"user": "jane", "resourceAttributes": {"namespace": "a"}});
        let refused = |namespace: &str, metadata: Value| -> Vec<String> {
            let errors = validate(&UserInfo::of_spec(&spec), namespace, &json!({"metadata": metadata, "spec": spec}));
            errors.into_iter().map(|error| error.field).collect()
        };
        assert!(refused("a", json!({"namespace": "a"})).is_empty());
        assert_eq!(refused("", json!({"name": "x"})), ["metadata"]);
        assert_eq!(refused("b", json!({"namespace": "b"})), ["spec.resourceAttributes.namespace"]);
    }
}
