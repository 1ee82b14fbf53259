//! What is wrong with the expressions of a ValidatingAdmissionPolicy for the kinds that its rules name: `status.typeChecking`. It is
//! advice, and changes nothing about what the policy does.

use super::definition::Policy;
use crate::interfaces::{GroupVersion, ObjectInterfaces};
use coracle_apimachinery::ordering::Order;
use coracle_cel::types::Type;
use serde_json::{Value, json};
use std::collections::BTreeMap;

/// Kinds for which a policy is checked.
const KINDS_MAX: usize = 10;

/// The `ExpressionWarning`s of a policy.
pub fn warnings(object: &Value, interfaces: &dyn ObjectInterfaces) -> Vec<Value> {
    let Some(policy) = Policy::new(object) else { return Vec::new() };
    let params = policy.param_kind.as_ref().and_then(|kind| interfaces.type_of(kind)).unwrap_or(Type::Dyn);
    let mut found: BTreeMap<(usize, &str), Vec<String>> = BTreeMap::new();
    for (kind, ty) in kinds(&policy, interfaces) {
        let shown = format!("{}, Kind={}", kind.api_version(), kind.name);
        let (compiled, _) = policy.compile(&ty, &params);
        for (i, (expression, message)) in compiled.validations.iter().enumerate() {
            let mut note =
                |field, fault: &String| found.entry((i, field)).or_default().push(format!("{shown}: {fault}\n"));
            if let Err(fault) = expression {
                note("expression", fault);
            }
            if let Some(Err(fault)) = message {
                note("messageExpression", fault);
            }
        }
    }
    let warning = |((i, field), texts): ((usize, &str), Vec<String>)| json!({ "fieldRef": format!("spec.validations[{i}].{field}"), "warning": texts.join("\n") });
    found.into_iter().map(warning).collect()
}

/// The kinds that the rules name, in order. A rule with a wildcard names none.
fn kinds(policy: &Policy, interfaces: &dyn ObjectInterfaces) -> Vec<(GroupVersion, Type)> {
    let mut found: Vec<(GroupVersion, Type)> = Vec::new();
    for rule in &policy.criteria.rules {
        if rule.api_groups.iter().chain(&rule.api_versions).any(|name| name.contains('*')) {
            continue;
        }
        let resources = || rule.resources.iter().filter(|name| !name.contains(['*', '/']));
        for (group, version) in rule.api_groups.iter().flat_map(|g| rule.api_versions.iter().map(move |v| (g, v))) {
            for resource in resources() {
                let kind = interfaces.kind_of(&GroupVersion::new(group, version, resource));
                let Some(kind) = kind.filter(|kind| !found.iter().any(|(own, _)| own == kind)) else { continue };
                found.extend(interfaces.type_of(&kind).map(|ty| (kind, ty)));
                if found.len() >= KINDS_MAX {
                    break;
                }
            }
        }
    }
    found.truncate(KINDS_MAX);
    found.order_by(|(a, _), (b, _)| (&a.group, &a.version, &a.name).cmp(&(&b.group, &b.version, &b.name)));
    found
}
