//! Webhook authorization.

use std::path::Path;
use std::time::Duration;

use coracle_apimachinery::field_selector::{FieldSelector, Term};
use coracle_apimachinery::selector::{Operator, Requirement};
use coracle_cel::types::Type;
use coracle_tasks::fair::Owner;
use coracle_webhook::Dialer;
use serde_json::{Value, json};

use super::{CallError, Reviewer, VERSIONS};
use crate::component_config::Section;
use crate::expression::{Expression, Variable};
use crate::{Attributes, Decision, UserInfo};

const MAX_TIMEOUT: Duration = Duration::from_secs(30);
/// Bytes of a selector that is passed on. Without it the question is about more objects, never fewer.
const MAX_SELECTOR: usize = 1024;
/// Bytes of a question. Larger ones are denied: their sender could make the call fail, and so skip a webhook that would deny.
const MAX_SPEC: usize = 96 * 1024;
const FIELDS: [&str; 10] = [
    "timeout",
    "authorizedTTL",
    "unauthorizedTTL",
    "cacheAuthorizedRequests",
    "cacheUnauthorizedRequests",
    "subjectAccessReviewVersion",
    "matchConditionSubjectAccessReviewVersion",
    "failurePolicy",
    "connectionInfo",
    "matchConditions",
];

/// A server that allows, denies or has no opinion.
pub struct AccessWebhook {
    name: String,
    reviewer: Reviewer,
    conditions: Vec<Expression>,
    denies_on_failure: bool,
    authorized_ttl: Duration,
    unauthorized_ttl: Duration,
}

impl AccessWebhook {
    /// Of the field `webhook` of an authorizer.
    pub(crate) fn parse(name: &str, section: &Section<'_>) -> Result<AccessWebhook, String> {
        section.only(&FIELDS)?;
        let timeout = section.get("timeout").duration(Duration::ZERO)?;
        section
            .get("timeout")
            .require(!timeout.is_zero() && timeout <= MAX_TIMEOUT, "expected a duration up to 30s")?;
        let version = format!("authorization.k8s.io/{}", section.get("subjectAccessReviewVersion").one_of(&VERSIONS)?);
        section.get("matchConditionSubjectAccessReviewVersion").one_of(&["v1", ""])?;
        let condition = |item: &Section<'_>| {
            item.only(&["expression"])?;
            Expression::compile(&item.get("expression"), Variable::Request, &Type::Bool)
        };
        let ttl = |switch: &str, field: &str, seconds| -> Result<Duration, String> {
            let ttl = section.get(field).duration(Duration::from_secs(seconds))?;
            Ok(if section.get(switch).flag(true)? { ttl } else { Duration::ZERO })
        };
        let connection = section.get("connectionInfo");
        connection.only(&["type", "kubeConfigFile"])?;
        connection.get("type").one_of(&["KubeConfigFile"])?;
        let file = connection.get("kubeConfigFile");
        Ok(AccessWebhook {
            name: name.to_owned(),
            conditions: section.get("matchConditions").items()?.iter().map(condition).collect::<Result<_, _>>()?,
            denies_on_failure: section.get("failurePolicy").one_of(&["NoOpinion", "Deny"])? == "Deny",
            authorized_ttl: ttl("cacheAuthorizedRequests", "authorizedTTL", 300)?,
            unauthorized_ttl: ttl("cacheUnauthorizedRequests", "unauthorizedTTL", 30)?,
            reviewer: Reviewer::new(Path::new(file.required()?), version, "SubjectAccessReview", timeout)
                .map_err(|why| file.error(why))?,
        })
    }

    pub(crate) async fn authorize(&self, user: &UserInfo, attributes: &Attributes<'_>, dialer: &Dialer) -> Decision {
        self.call(user.owner(), spec(user, attributes), dialer).await.unwrap_or_else(|error| Decision {
            allowed: false,
            // Flooding the server must not be a way around the webhook.
            denied: self.denies_on_failure || matches!(error, CallError::Overloaded),
            reason: format!("the authorization webhook {:?} failed", self.name),
        })
    }

    async fn call(&self, owner: Owner, mut spec: Value, dialer: &Dialer) -> Result<Decision, CallError> {
        // A condition that is false outweighs one that fails.
        let results: Vec<_> = self.conditions.iter().map(|condition| condition.holds(&spec)).collect();
        if results.contains(&Ok(false)) {
            return Ok(Decision::default());
        }
        if spec.to_string().len() > MAX_SPEC {
            return Ok(Decision::deny("the request is too large for the authorization webhook"));
        }
        if let Some(why) = results.into_iter().find_map(Result::err) {
            return Err(self.reviewer.failed(why));
        }
        if self.reviewer.api_version.ends_with("v1beta1") {
            spec["group"] = spec.as_object_mut().and_then(|spec| spec.remove("groups")).unwrap_or_default();
        }
        let ttl = |status: &Value| if status["allowed"] == true { self.authorized_ttl } else { self.unauthorized_ttl };
        let status = self.reviewer.review(dialer, owner, spec, &ttl).await?;
        Ok(decision(&status))
    }
}

/// What the status of a SubjectAccessReview decides. A denial outweighs an allowance.
pub fn decision(status: &Value) -> Decision {
    let (denied, reason) = (status["denied"] == true, status["reason"].as_str().unwrap_or_default().to_owned());
    Decision { allowed: status["allowed"] == true && !denied, denied, reason }
}

/// The spec of a SubjectAccessReview in `v1`.
fn spec(user: &UserInfo, attributes: &Attributes<'_>) -> Value {
    let Attributes { verb, group, version, resource, subresource, name, namespace, path, .. } = *attributes;
    let mut spec = json!({ "user": user.name, "uid": user.uid, "groups": user.groups, "extra": user.extra });
    if !attributes.is_resource {
        spec["nonResourceAttributes"] = json!({ "path": path, "verb": verb });
        return spec;
    }
    spec["resourceAttributes"] = json!({
        "verb": verb, "group": group, "version": version, "resource": resource, "subresource": subresource,
        "name": name, "namespace": namespace,
    });
    if (1..=MAX_SELECTOR).contains(&attributes.field_selector.len())
        && let Ok(selector) = FieldSelector::parse(attributes.field_selector)
    {
        let requirement = |term: &Term| {
            let operator = if term.equals { "In" } else { "NotIn" };
            json!({ "key": term.field, "operator": operator, "values": [term.value] })
        };
        spec["resourceAttributes"]["fieldSelector"]["requirements"] =
            selector.terms().iter().map(requirement).collect();
    }
    if (1..=MAX_SELECTOR).contains(&attributes.label_selector.len())
        && let Ok(requirements) = Requirement::parse_all(attributes.label_selector)
    {
        let requirements: Vec<Value> = requirements.iter().filter_map(label_requirement).collect();
        if !requirements.is_empty() {
            spec["resourceAttributes"]["labelSelector"]["requirements"] = requirements.into();
        }
    }
    spec
}

/// A `LabelSelectorRequirement`; none for a comparison of numbers, which it cannot express.
fn label_requirement(Requirement { key, operator, values }: &Requirement) -> Option<Value> {
    Some(match operator {
        Operator::In => json!({ "key": key, "operator": "In", "values": values }),
        Operator::NotIn => json!({ "key": key, "operator": "NotIn", "values": values }),
        Operator::Exists => json!({ "key": key, "operator": "Exists" }),
        Operator::DoesNotExist => json!({ "key": key, "operator": "DoesNotExist" }),
        Operator::Gt | Operator::Lt => return None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_review_has_the_requirements_of_a_label_selector() {
        let sent = |label_selector| {
            let list = Attributes { verb: "list", is_resource: true, label_selector, ..Attributes::default() };
            spec(&UserInfo::default(), &list)["resourceAttributes"]["labelSelector"].clone()
        };
        let expected =
            json!([{"key": "a", "operator": "In", "values": ["1"]}, {"key": "b", "operator": "DoesNotExist"}]);
        assert_eq!(sent("a=1,!b,c>2"), json!({ "requirements": expected }));
        assert!(["", "c>2", "a b"].into_iter().all(|text| sent(text).is_null()));
    }
}
