//! FlowSchemas and PriorityLevelConfigurations: what a flow rule may say, and what must stay as it is.
//!
//! | file | what it holds |
//! | --- | --- |
//! | [`objects`] | the objects that every cluster has |
//! | [`rules`] | the specs of both kinds, matched against requests |
//! | [`shuffle`] | the queues of a flow |

pub mod objects;
pub mod rules;
pub mod shuffle;

use self::objects::{EXEMPT, mandatory_levels, mandatory_schemas};
use self::rules::{LevelSpec, SchemaSpec};
use self::shuffle::{HASH_BITS, entropy};
use super::Strategy;
use super::value::{int, list, truth};
use coracle_apimachinery::field::{ErrorList, FieldError};
use coracle_apimachinery::json::text_at;
use coracle_apimachinery::names::{dns1123_label, dns1123_subdomain};
use serde_json::Value;

const VERBS: [&str; 9] = ["create", "delete", "deletecollection", "get", "list", "patch", "proxy", "update", "watch"];
/// The highest `matchingPrecedence`.
const PRECEDENCE_MAX: i64 = 10_000;
const QUEUES_MAX: i64 = 10_000_000;
/// Only in `v1beta3`, which is not served.
const ZERO_SHARES: &str = "flowcontrol.k8s.io/v1beta3-preserve-zero-concurrency-shares";

/// FlowSchemas.
pub static SCHEMA: Strategy = Strategy {
    status_keeps_metadata: true,
    validate_create: |context, new| schema(context.name, new),
    validate_update: |context, new, _| {
        if context.subresource == "status" { status(new) } else { schema(context.name, new) }
    },
    generation: true,
    ..Strategy::DEFAULT
};

/// PriorityLevelConfigurations.
pub static LEVEL: Strategy = Strategy {
    status_keeps_metadata: true,
    validate_create: |context, new| level(context.name, new),
    validate_update: |context, new, _| {
        if context.subresource == "status" { status(new) } else { level(context.name, new) }
    },
    generation: true,
    ..Strategy::DEFAULT
};

fn mandatory<'a>(objects: &'a [Value], name: &str) -> Option<&'a Value> {
    objects.iter().find(|object| text_at(object, "/metadata/name") == name)
}

fn schema(name: &str, object: &Value) -> ErrorList {
    let spec = &object["spec"];
    let mut errors = ErrorList::new();
    let precedence = int(spec, "/matchingPrecedence").unwrap_or(0);
    let mut bad = |text: String| errors.push(FieldError::invalid("spec.matchingPrecedence", precedence, text));
    if precedence <= 0 {
        bad("must be a positive value".to_owned());
    }
    if precedence > PRECEDENCE_MAX {
        bad(format!("must not be greater than {PRECEDENCE_MAX}"));
    }
    if precedence == 1 && name != EXEMPT {
        bad("only the schema named 'exempt' may have matchingPrecedence 1".to_owned());
    }
    let method = &spec["distinguisherMethod"];
    if method.is_object() && !["ByNamespace", "ByUser"].contains(&text_at(method, "/type")) {
        let supported = ["ByNamespace", "ByUser"];
        let error = FieldError::not_supported("spec.distinguisherMethod.type", method.clone(), &supported);
        errors.push(super::internal::shown_as("flowcontrol.FlowDistinguisherMethod", error));
    }
    let (at, level) = ("spec.priorityLevelConfiguration.name", text_at(spec, "/priorityLevelConfiguration/name"));
    if level.is_empty() {
        errors.push(FieldError::required(at, "must reference a priority level"));
    } else {
        errors.extend(dns1123_subdomain(level).into_iter().map(|why| FieldError::invalid(at, level, why)));
    }
    for (i, rule) in list(spec, "/rules").iter().enumerate() {
        errors.extend(policy_rule(rule, &format!("spec.rules[{i}]")));
    }
    if let Some(fixed) = mandatory(mandatory_schemas(), name)
        && SchemaSpec::new(spec) != SchemaSpec::new(&fixed["spec"])
    {
        errors.push(FieldError::invalid("spec", spec.clone(), format!("spec of '{name}' must equal the fixed value")));
    }
    errors.extend(status(object));
    errors
}

fn policy_rule(rule: &Value, at: &str) -> ErrorList {
    let mut errors = ErrorList::new();
    let subjects = list(rule, "/subjects");
    if subjects.is_empty() {
        errors.push(FieldError::required(format!("{at}.subjects"), "subjects must contain at least one value"));
    }
    for (i, one) in subjects.iter().enumerate() {
        errors.extend(subject(one, &format!("{at}.subjects[{i}]")));
    }
    let (resources, paths) = (list(rule, "/resourceRules"), list(rule, "/nonResourceRules"));
    if resources.is_empty() && paths.is_empty() {
        let text = "at least one of resourceRules and nonResourceRules has to be non-empty";
        errors.push(FieldError::required(at, text));
    }
    for (i, rule) in resources.iter().enumerate() {
        errors.extend(resource_rule(rule, &format!("{at}.resourceRules[{i}]")));
    }
    for (i, rule) in paths.iter().enumerate() {
        errors.extend(path_rule(rule, &format!("{at}.nonResourceRules[{i}]")));
    }
    errors
}

/// Kind of a subject and its field, in the order of upstream's refusals.
const SUBJECTS: [(&str, &str); 3] = [("ServiceAccount", "serviceAccount"), ("User", "user"), ("Group", "group")];

fn subject(subject: &Value, at: &str) -> ErrorList {
    let mut errors = ErrorList::new();
    let kind = text_at(subject, "/kind");
    let Some((_, own)) = SUBJECTS.iter().find(|(k, _)| *k == kind) else {
        let supported = ["Group", "ServiceAccount", "User"];
        return ErrorList::from([FieldError::not_supported(format!("{at}.kind"), kind, &supported)]);
    };
    if !subject[*own].is_object() {
        let text = format!("{own} is required when subject kind is '{kind}'");
        errors.push(FieldError::required(format!("{at}.{own}"), text));
    } else {
        let (name_at, name) = (format!("{at}.{own}.name"), text_at(&subject[*own], "/name"));
        if name.is_empty() {
            errors.push(FieldError::required(&name_at, ""));
        } else if kind == "ServiceAccount" && name != "*" {
            errors.extend(dns1123_subdomain(name).into_iter().map(|why| FieldError::invalid(&name_at, name, why)));
        }
        if kind == "ServiceAccount" {
            let (at, namespace) = (format!("{at}.{own}.namespace"), text_at(&subject[*own], "/namespace"));
            if namespace.is_empty() {
                errors.push(FieldError::required(&at, "must specify namespace for service account"));
            } else {
                errors.extend(dns1123_label(namespace).into_iter().map(|why| FieldError::invalid(&at, namespace, why)));
            }
        }
    }
    for (kind, other) in SUBJECTS.iter().filter(|(_, field)| field != own && subject[*field].is_object()) {
        let text = format!("{other} is forbidden when subject kind is not '{kind}'");
        errors.push(FieldError::forbidden(format!("{at}.{other}"), text));
    }
    errors
}

/// A list that must not be empty and in which `*` stands alone; returns whether its members need a check.
fn names(rule: &Value, at: &str, field: &str, required: &str, others: &str, errors: &mut ErrorList) -> bool {
    let (names, at) = (list(rule, &format!("/{field}")), format!("{at}.{field}"));
    let is_wild = names.iter().any(|name| name == "*");
    if names.is_empty() {
        errors.push(FieldError::required(at, required));
    } else if is_wild && names.len() > 1 {
        let text = format!("if '*' is present, must not specify other {others}");
        errors.push(FieldError::invalid(at, rule[field].clone(), text));
    }
    !names.is_empty() && !is_wild
}

fn verbs(rule: &Value, at: &str, errors: &mut ErrorList) {
    let known = |verb: &Value| verb.as_str().is_some_and(|verb| VERBS.contains(&verb));
    if names(rule, at, "verbs", "verbs must contain at least one value", "verbs", errors)
        && !list(rule, "/verbs").iter().all(known)
    {
        errors.push(FieldError::not_supported(format!("{at}.verbs"), rule["verbs"].clone(), &VERBS));
    }
}

fn path_rule(rule: &Value, at: &str) -> ErrorList {
    let mut errors = ErrorList::new();
    verbs(rule, at, &mut errors);
    let required = "nonResourceURLs must contain at least one value";
    if names(rule, at, "nonResourceURLs", required, "non-resource URLs", &mut errors) {
        for (i, path) in list(rule, "/nonResourceURLs").iter().filter_map(Value::as_str).enumerate() {
            let why = path_fault(path).map(|why| FieldError::invalid(format!("{at}.nonResourceURLs[{i}]"), path, why));
            errors.extend(why);
        }
    }
    errors
}

fn path_fault(path: &str) -> Option<&'static str> {
    match path {
        "" => Some("must not be empty"),
        "/" => None,
        path if !path.starts_with('/') => Some("must start with slash"),
        path if path.contains(' ') => Some("must not contain white-space"),
        path if path.contains("//") => Some("must not contain double slash"),
        path if path.strip_suffix("/*").unwrap_or(path).contains('*') => Some("wildcard can only do suffix matching"),
        _ => None,
    }
}

fn resource_rule(rule: &Value, at: &str) -> ErrorList {
    let mut errors = ErrorList::new();
    verbs(rule, at, &mut errors);
    let required = "resource rules must supply at least one api group";
    names(rule, at, "apiGroups", required, "api groups", &mut errors);
    let required = "resource rules must supply at least one resource";
    names(rule, at, "resources", required, "resources", &mut errors);
    if list(rule, "/namespaces").is_empty() && truth(rule, "/clusterScope") {
        return errors;
    }
    let required = "resource rules that are not cluster scoped must supply at least one namespace";
    if names(rule, at, "namespaces", required, "namespaces", &mut errors) {
        for (i, namespace) in list(rule, "/namespaces").iter().filter_map(Value::as_str).enumerate() {
            let fault = |why: String| {
                let text = format!("each member of this list must be '*' or a DNS-1123 label; {why}");
                FieldError::invalid(format!("{at}.namespaces[{i}]"), namespace, text)
            };
            errors.extend(dns1123_label(namespace).into_iter().map(fault));
        }
    }
    errors
}

fn level(name: &str, object: &Value) -> ErrorList {
    let (spec, kind) = (&object["spec"], text_at(&object["spec"], "/type"));
    let mut errors = ErrorList::new();
    if !object["metadata"]["annotations"][ZERO_SHARES].is_null() {
        errors.push(FieldError::forbidden("metadata.annotations", format!("annotation '{ZERO_SHARES}' is forbidden")));
    }
    if (name == EXEMPT) != (kind == "Exempt") {
        errors.push(FieldError::invalid("spec.type", kind, "must be 'Exempt' if and only if `name` is 'exempt'"));
    }
    let (exempt, limited) = (&spec["exempt"], &spec["limited"]);
    match kind {
        "Exempt" => errors.extend(seats(exempt, "spec.exempt")),
        "Limited" if limited.is_object() => errors.extend(limits(limited)),
        "Limited" => errors.push(FieldError::required("spec.limited", "")),
        "" => errors.push(FieldError::required("spec.type", "")),
        other => errors.push(FieldError::not_supported("spec.type", other, &["Exempt", "Limited"])),
    }
    for (key, owner) in [("exempt", "Exempt"), ("limited", "Limited")] {
        if spec[key].is_object() && kind != owner {
            errors.push(FieldError::forbidden(format!("spec.{key}"), ""));
        }
    }
    if let Some(fixed) = mandatory(mandatory_levels(), name) {
        // How much the exempt level gets and lends is the administrator's to say.
        let (is_fixed, except) = match name {
            EXEMPT => (kind == "Exempt" && !limited.is_object(), " except the 'spec.exempt' field"),
            _ => (LevelSpec::new(spec) == LevelSpec::new(&fixed["spec"]) && !exempt.is_object(), ""),
        };
        if !is_fixed {
            let text = format!("spec of '{name}'{except} must equal the fixed value");
            errors.push(FieldError::invalid("spec", spec.clone(), text));
        }
    }
    errors.extend(status(object));
    crate::declarative::missing_last(
        errors,
        &["spec.exempt", "spec.limited", "spec.type", ".queuing", "limitResponse.type"],
    )
}

fn seats(config: &Value, at: &str) -> ErrorList {
    let mut errors = ErrorList::new();
    if let Some(shares) = int(config, "/nominalConcurrencyShares").filter(|shares| *shares < 0) {
        let at = format!("{at}.nominalConcurrencyShares");
        errors.push(FieldError::invalid(at, shares, "must be a non-negative integer"));
    }
    if let Some(percent) = int(config, "/lendablePercent").filter(|percent| !(0..=100).contains(percent)) {
        let at = format!("{at}.lendablePercent");
        errors.push(FieldError::invalid(at, percent, "must be between 0 and 100, inclusive"));
    }
    errors
}

fn limits(limited: &Value) -> ErrorList {
    // Upstream checks the response between the shares and the percentage.
    let mut errors = seats(limited, "spec.limited");
    let after_shares = errors.iter().filter(|error| error.field.ends_with("Shares")).count();
    errors.insert_all(after_shares, response(&limited["limitResponse"], "spec.limited.limitResponse"));
    if let Some(percent) = int(limited, "/borrowingLimitPercent").filter(|percent| *percent < 0) {
        let text = "if specified, must be a non-negative integer";
        errors.push(FieldError::invalid("spec.limited.borrowingLimitPercent", percent, text));
    }
    errors
}

fn response(response: &Value, at: &str) -> ErrorList {
    let (kind, queuing, queuing_at) = (text_at(response, "/type"), &response["queuing"], format!("{at}.queuing"));
    let mut errors = match kind {
        "Reject" => ErrorList::new(),
        "Queue" if queuing.is_object() => queues(queuing, &queuing_at),
        "Queue" => ErrorList::from([FieldError::required(&queuing_at, "")]),
        "" => ErrorList::from([FieldError::required(format!("{at}.type"), "")]),
        other => ErrorList::from([FieldError::not_supported(format!("{at}.type"), other, &["Queue", "Reject"])]),
    };
    if queuing.is_object() && kind != "Queue" {
        errors.push(FieldError::forbidden(queuing_at, ""));
    }
    errors
}

fn queues(queuing: &Value, at: &str) -> ErrorList {
    let mut errors = ErrorList::new();
    let value = |field: &str| int(queuing, &format!("/{field}")).unwrap_or(0);
    let mut bad =
        |field: &str, text: String| errors.push(FieldError::invalid(format!("{at}.{field}"), value(field), text));
    let (queues, hand) = (value("queues"), value("handSize"));
    if value("queueLengthLimit") <= 0 {
        bad("queueLengthLimit", "must be positive".to_owned());
    }
    if queues <= 0 {
        bad("queues", "must be positive".to_owned());
    } else if queues > QUEUES_MAX {
        bad("queues", format!("must not be greater than {QUEUES_MAX}"));
    }
    if hand <= 0 {
        bad("handSize", "must be positive".to_owned());
    } else if hand > queues {
        bad("handSize", format!("should not be greater than queues ({queues})"));
    } else if let (Ok(deck), Ok(size)) = (u32::try_from(queues), u32::try_from(hand))
        && entropy(deck, size) > HASH_BITS
    {
        let text = format!(
            "required entropy bits of deckSize {queues} and handSize {hand} should not be greater than {HASH_BITS}"
        );
        bad("handSize", text);
    }
    errors
}

fn status(object: &Value) -> ErrorList {
    let mut errors = ErrorList::new();
    let conditions = list(object, "/status/conditions");
    for (i, condition) in conditions.iter().enumerate() {
        let (at, kind) = (format!("status.conditions[{i}].type"), text_at(condition, "/type"));
        if conditions[..i].iter().any(|other| text_at(other, "/type") == kind) {
            errors.push(FieldError::duplicate(&at, kind));
        }
        if kind.is_empty() {
            errors.push(FieldError::required(&at, ""));
        }
    }
    errors
}

#[cfg(test)]
mod tests {
    use super::objects::{suggested_levels, suggested_schemas};
    use super::*;
    use serde_json::json;

    fn texts(errors: ErrorList) -> Vec<String> {
        errors.iter().map(ToString::to_string).collect()
    }

    #[test]
    fn what_every_cluster_has_is_valid() {
        for object in mandatory_schemas().iter().chain(suggested_schemas()) {
            assert!(schema(text_at(object, "/metadata/name"), object).is_empty(), "{object}");
        }
        for object in mandatory_levels().iter().chain(suggested_levels()) {
            assert!(level(text_at(object, "/metadata/name"), object).is_empty(), "{object}");
        }
    }

    #[test]
    fn schemas_say_what_is_wrong() {
        let object = json!({ "spec": {
            "matchingPrecedence": 1,
            "distinguisherMethod": { "type": "ByMood" },
            "rules": [
                { "subjects": [{ "kind": "User", "group": { "name": "g" } }] },
                {
                    "subjects": [{ "kind": "ServiceAccount", "serviceAccount": { "name": "a" } }],
                    "resourceRules": [{ "verbs": ["*", "get"], "apiGroups": [""], "resources": ["pods"], "namespaces": ["A"] }],
                    "nonResourceRules": [{ "verbs": ["fly"], "nonResourceURLs": ["/a*"] }],
                },
            ],
        } });
        let expected = [
            "spec.matchingPrecedence: Invalid value: 1: only the schema named 'exempt' may have matchingPrecedence 1",
            "spec.distinguisherMethod.type: Unsupported value: {\"Type\":\"ByMood\"}: supported values: \"ByNamespace\", \"ByUser\"",
            "spec.priorityLevelConfiguration.name: Required value: must reference a priority level",
            "spec.rules[0].subjects[0].user: Required value: user is required when subject kind is 'User'",
            "spec.rules[0].subjects[0].group: Forbidden: group is forbidden when subject kind is not 'Group'",
            "spec.rules[0]: Required value: at least one of resourceRules and nonResourceRules has to be non-empty",
            "spec.rules[1].subjects[0].serviceAccount.namespace: Required value: must specify namespace for service account",
            "spec.rules[1].resourceRules[0].verbs: Invalid value: [\"*\",\"get\"]: if '*' is present, must not specify other verbs",
        ];
        let found = texts(schema("s", &object));
        assert_eq!(found[..expected.len()], expected);
        assert!(
            found[8].starts_with("spec.rules[1].resourceRules[0].namespaces[0]: Invalid value: \"A\": each member of")
        );
        assert!(found[9].starts_with("spec.rules[1].nonResourceRules[0].verbs: Unsupported value: [\"fly\"]"));
        assert!(found[10].ends_with("wildcard can only do suffix matching"), "{found:?}");
    }

    #[test]
    fn mandatory_objects_are_fixed() {
        let mut catch_all = mandatory(mandatory_levels(), "catch-all").unwrap().clone();
        catch_all["spec"]["limited"]["nominalConcurrencyShares"] = json!(6);
        assert!(texts(level("catch-all", &catch_all))[0].ends_with("spec of 'catch-all' must equal the fixed value"));
        let mut exempt = mandatory(mandatory_levels(), "exempt").unwrap().clone();
        exempt["spec"]["exempt"]["lendablePercent"] = json!(50);
        assert!(level("exempt", &exempt).is_empty());
        let mut schemas = mandatory(mandatory_schemas(), "exempt").unwrap().clone();
        schemas["spec"]["rules"] = json!([]);
        assert!(texts(schema("exempt", &schemas))[0].ends_with("spec of 'exempt' must equal the fixed value"));
    }

    #[test]
    fn levels_say_what_is_wrong() {
        let object = |queuing: Value| {
            json!({ "spec": { "type": "Limited", "limited": { "nominalConcurrencyShares": -1, "lendablePercent": 101,
                "limitResponse": { "type": "Queue", "queuing": queuing } } } })
        };
        let found = texts(level("l", &object(json!({ "queues": 64, "handSize": 11, "queueLengthLimit": 0 }))));
        assert_eq!(
            found,
            [
                "spec.limited.nominalConcurrencyShares: Invalid value: -1: must be a non-negative integer",
                "spec.limited.limitResponse.queuing.queueLengthLimit: Invalid value: 0: must be positive",
                "spec.limited.limitResponse.queuing.handSize: Invalid value: 11: required entropy bits of deckSize 64 and handSize 11 should not be greater than 60",
                "spec.limited.lendablePercent: Invalid value: 101: must be between 0 and 100, inclusive",
            ]
        );
        let found = texts(level("l", &json!({ "spec": { "type": "Exempt" } })));
        assert_eq!(found, ["spec.type: Invalid value: \"Exempt\": must be 'Exempt' if and only if `name` is 'exempt'"]);
    }
}
