//! Answers to questions: access reviews, token reviews, who am I.

use super::selectors::Kind;
use crate::kinds::resources::Virtual;
use crate::writing::metadata;
use coracle_apimachinery::field::{ErrorList, FieldError};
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
            Virtual::TokenReview => self.token_review(caller.user(), review).await,
            Virtual::SelfSubjectAccessReview => self.access_review(caller.user(), "", review).await,
            Virtual::SubjectAccessReview | Virtual::LocalSubjectAccessReview => {
                self.access_review(&UserInfo::of_spec(&review["spec"]), namespace, review).await
            }
            Virtual::SelfSubjectRulesReview => self.rules_review(caller.user(), review),
            Virtual::Binding | Virtual::ComponentStatus | Virtual::Usage => Err(Status::no_such_resource()),
        }
    }

    async fn decide(&self, user: &UserInfo, spec: &Value) -> Value {
        let (fields, labels) =
            (Kind::Field.read(&spec["resourceAttributes"]), Kind::Label.read(&spec["resourceAttributes"]));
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
                field_selector: &fields.text,
                label_selector: &labels.text,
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
        let errors: Vec<String> = fields.error.into_iter().chain(labels.error).collect();
        if !errors.is_empty() {
            status["evaluationError"] = errors.join("; ").into();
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

    async fn token_review(&self, caller: &UserInfo, mut review: Value) -> Result<Value, Status> {
        let token = review["spec"]["token"].as_str().unwrap_or("").to_owned();
        if token.is_empty() {
            return Err(Status::bad_request("token is required for TokenReview in authentication"));
        }
        let wanted = strings(&review["spec"]["audiences"]);
        review["status"] = match self.authenticator.review_token(&token, &wanted, caller.owner()).await {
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

/// What is wrong with a review of this user's access. Only a local review has a namespace.
fn validate(user: &UserInfo, namespace: &str, review: &Value) -> ErrorList {
    let mut errors = ErrorList::new();
    let review = Field::new(review, "");
    let (resource, path) = (review.get("spec.resourceAttributes"), review.get("spec.nonResourceAttributes"));
    if resource.is_set() == path.is_set() {
        let why = "exactly one of nonResourceAttributes or resourceAttributes must be specified";
        errors.push(internal::shown_as(NON_RESOURCE, FieldError::invalid("spec", path.value.clone(), why)));
    }
    if user.name.is_empty() && user.groups.is_empty() {
        errors.push(FieldError::invalid("spec.user", "", "at least one of user or group must be specified"));
    }
    Kind::Field.validate(&resource, &mut errors);
    Kind::Label.validate(&resource, &mut errors);
    let metadata = review.get("metadata");
    if metadata.entries().any(|(key, field)| !matches!(key, "namespace" | "managedFields") && !field.is_empty()) {
        let why = if namespace.is_empty() { "must be empty" } else { "must be empty except for namespace" };
        errors.push(internal::shown_as("metav1.ObjectMeta", metadata.invalid(why)));
    }
    if !namespace.is_empty() {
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
