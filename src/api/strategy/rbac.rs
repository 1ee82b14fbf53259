//! Roles and bindings: rules that mean something, and bindings that keep their role.

use serde_json::Value;

use super::field::Field;
use super::selector::label_selector;
use super::value::list;
use super::{NameRule, Strategy, declarative};
use coracle_apimachinery::field::{ErrorList, FieldError};
use coracle_apimachinery::json::text_at;
use coracle_apimachinery::names;

const GROUP: &str = "rbac.authorization.k8s.io";

/// Any path segment is a name, and a PUT creates.
const BASE: Strategy = Strategy {
    prepare_create: |_, new| drop_empty_rules(new),
    prepare_update: |_, new, _| drop_empty_rules(new),
    names: NameRule::PathSegment,
    create_on_update: true,
    ..Strategy::DEFAULT
};

/// Roles.
pub static ROLE: Strategy =
    Strategy { validate_create: |_, new| rules(new, true), validate_update: |_, new, _| rules(new, true), ..BASE };

/// ClusterRoles.
pub static CLUSTER_ROLE: Strategy =
    Strategy { validate_create: |_, new| cluster_role(new), validate_update: |_, new, _| cluster_role(new), ..BASE };

/// RoleBindings.
pub static ROLE_BINDING: Strategy = Strategy {
    validate_create: |_, new| binding(new, true),
    validate_update: |_, new, old| rebinding(new, old, true),
    ..BASE
};

/// ClusterRoleBindings.
pub static CLUSTER_ROLE_BINDING: Strategy = Strategy {
    validate_create: |_, new| binding(new, false),
    validate_update: |_, new, old| rebinding(new, old, false),
    ..BASE
};

/// Upstream's storage cannot tell an empty list from none.
fn drop_empty_rules(role: &mut Value) {
    if role["rules"].as_array().is_some_and(Vec::is_empty) {
        role["rules"] = Value::Null;
    }
}

fn cluster_role(role: &Value) -> ErrorList {
    let mut errors = rules(role, false);
    if role["aggregationRule"].is_object() {
        const FIELD: &str = "aggregationRule.clusterRoleSelectors";
        let selectors = list(role, "/aggregationRule/clusterRoleSelectors");
        if selectors.is_empty() {
            let why = "at least one clusterRoleSelector required if aggregationRule is non-nil";
            errors.push(FieldError::required(FIELD, why));
        }
        for selector in Field::new(role, "").get(FIELD).items() {
            let faults = label_selector(&selector);
            let summary = (!faults.is_empty()).then(|| selector.with(&Value::Null).invalid("invalid label selector."));
            errors.extend(faults.into_iter().chain(summary));
        }
    }
    declarative::missing_last(errors, &[".verbs"])
}

fn rules(role: &Value, namespaced: bool) -> ErrorList {
    let mut errors = ErrorList::new();
    for (i, rule) in list(role, "/rules").iter().enumerate() {
        let at = |key: &str| format!("rules[{i}].{key}");
        let lacks = |key: &str| rule[key].as_array().is_none_or(Vec::is_empty);
        if lacks("verbs") {
            errors.push(FieldError::required(at("verbs"), ""));
        }
        if !lacks("nonResourceURLs") {
            let urls = &rule["nonResourceURLs"];
            let mut refuse = |why| errors.push(FieldError::invalid(at("nonResourceURLs"), urls.clone(), why));
            if namespaced {
                refuse("namespaced rules cannot apply to non-resource URLs");
            }
            if !(lacks("apiGroups") && lacks("resources") && lacks("resourceNames")) {
                refuse("rules cannot apply to both regular resources and non-resource URLs");
            }
            continue;
        }
        if lacks("apiGroups") {
            errors.push(FieldError::required(at("apiGroups"), "resource rules must supply at least one api group"));
        }
        if lacks("resources") {
            errors.push(FieldError::required(at("resources"), "resource rules must supply at least one resource"));
        }
    }
    declarative::missing_last(errors, &[".verbs"])
}

fn binding(binding: &Value, namespaced: bool) -> ErrorList {
    let mut errors = ErrorList::new();
    let role = &binding["roleRef"];
    let (group, kind, name) = (text_at(role, "/apiGroup"), text_at(role, "/kind"), text_at(role, "/name"));
    if group != GROUP {
        errors.push(FieldError::not_supported("roleRef.apiGroup", group, &[GROUP]));
    }
    let kinds: &[&str] = if namespaced { &["Role", "ClusterRole"] } else { &["ClusterRole"] };
    if !kinds.contains(&kind) {
        errors.push(FieldError::not_supported("roleRef.kind", kind, kinds));
    }
    if name.is_empty() {
        errors.push(FieldError::required("roleRef.name", ""));
    }
    errors.extend(names::path_segment(name, false).into_iter().map(|f| FieldError::invalid("roleRef.name", name, f)));
    let subjects = list(binding, "/subjects").iter().enumerate();
    errors.extend(subjects.flat_map(|(i, one)| subject(one, &format!("subjects[{i}]"), namespaced)));
    declarative::missing_last(errors, &["].name", "roleRef.name"])
}

fn subject(subject: &Value, at: &str, namespaced: bool) -> ErrorList {
    const KINDS: [&str; 3] = ["ServiceAccount", "User", "Group"];
    let mut errors = ErrorList::new();
    let (group, kind, name) = (text_at(subject, "/apiGroup"), text_at(subject, "/kind"), text_at(subject, "/name"));
    if name.is_empty() {
        errors.push(FieldError::required(format!("{at}.name"), ""));
    }
    let wanted = match kind {
        "ServiceAccount" => "",
        "User" | "Group" => GROUP,
        _ => {
            errors.push(FieldError::not_supported(format!("{at}.kind"), kind, &KINDS));
            return errors;
        }
    };
    if kind == "ServiceAccount" && !name.is_empty() {
        let faults = names::dns1123_subdomain(name).into_iter();
        errors.extend(faults.map(|why| FieldError::invalid(format!("{at}.name"), name, why)));
    }
    if group != wanted {
        errors.push(FieldError::not_supported(format!("{at}.apiGroup"), group, &[wanted]));
    }
    if kind == "ServiceAccount" && !namespaced && text_at(subject, "/namespace").is_empty() {
        errors.push(FieldError::required(format!("{at}.namespace"), ""));
    }
    errors
}

fn rebinding(new: &Value, old: &Value, namespaced: bool) -> ErrorList {
    let mut errors = binding(new, namespaced);
    if new["roleRef"] != old["roleRef"] {
        errors.push(FieldError::invalid("roleRef", new["roleRef"].clone(), "field is immutable"));
    }
    errors
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn texts(errors: &ErrorList) -> Vec<String> {
        errors.iter().map(ToString::to_string).collect()
    }

    #[test]
    fn rules_are_for_resources_or_for_urls() {
        let faults = |rule: Value, namespaced| texts(&rules(&json!({ "rules": [rule] }), namespaced)).join("; ");
        assert_eq!(faults(json!({ "apiGroups": [""], "resources": ["pods"], "verbs": ["get"] }), true), "");
        assert_eq!(faults(json!({ "nonResourceURLs": ["/x"], "verbs": ["get"] }), false), "");
        assert!(faults(json!({ "nonResourceURLs": ["/x"], "verbs": ["get"] }), true).contains("namespaced rules"));
        assert!(faults(json!({ "verbs": ["get"] }), true).contains("at least one api group; rules[0].resources"));
        let empty = texts(&cluster_role(&json!({ "aggregationRule": {} })));
        assert!(empty[0].starts_with("aggregationRule.clusterRoleSelectors: Required value"), "{empty:?}");
    }

    #[test]
    fn a_binding_keeps_its_role() {
        let to = |kind: &str, name: &str, subjects: Value| json!({ "roleRef": { "apiGroup": GROUP, "kind": kind, "name": name }, "subjects": subjects });
        let jane = json!([{ "kind": "User", "apiGroup": GROUP, "name": "jane" }]);
        let (view, edit) = (to("ClusterRole", "view", jane.clone()), to("ClusterRole", "edit", jane.clone()));
        assert!(binding(&view, false).is_empty() && rebinding(&view, &view, true).is_empty());
        assert!(texts(&rebinding(&edit, &view, true))[0].ends_with("field is immutable"));
        assert!(texts(&binding(&to("Role", "x", jane), false))[0].starts_with("roleRef.kind: Unsupported value"));
        let robot = to("Role", "x", json!([{ "kind": "ServiceAccount", "name": "r" }]));
        assert!(binding(&robot, true).is_empty());
        let robot = to("ClusterRole", "x", robot["subjects"].clone());
        assert_eq!(texts(&binding(&robot, false)), ["subjects[0].namespace: Required value"]);
    }
}
