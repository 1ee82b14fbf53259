//! Amounts of resources: requests and limits, LimitRanges and ResourceQuotas.

use std::collections::{BTreeMap, BTreeSet};

use coracle_apimachinery::field::{ErrorList, FieldError};
use coracle_apimachinery::names;
use coracle_apimachinery::ordering::Gather;
use coracle_apimachinery::quantity::{Notation, Quantity};
use coracle_apimachinery::resource::{is_extended, is_huge_pages, is_overcommit_allowed, is_pod_level};
use serde_json::{Value, json};

use super::field::Field;
use super::value::null_if_empty;
use super::{Context, Strategy, warnings};

/// Names of a pod's claims that an error lists.
const CLAIMS_SHOWN: usize = 32;

/// Resources that are counted in whole ones.
const COUNTED: [&str; 9] = [
    "configmaps",
    "persistentvolumeclaims",
    "pods",
    "replicationcontrollers",
    "resourcequotas",
    "secrets",
    "services",
    "services.loadbalancers",
    "services.nodeports",
];
/// Resources that a quota may limit in amount.
const MEASURED: [&str; 10] = [
    "cpu",
    "ephemeral-storage",
    "limits.cpu",
    "limits.ephemeral-storage",
    "limits.memory",
    "memory",
    "requests.cpu",
    "requests.ephemeral-storage",
    "requests.memory",
    "requests.storage",
];

fn is_quota_resource(name: &str) -> bool {
    COUNTED.contains(&name) || MEASURED.contains(&name) || is_huge_pages(name.strip_prefix("requests.").unwrap_or(name))
}

/// What is wrong with the name of any resource.
fn resource_name(name: &str) -> Vec<String> {
    let faults = names::qualified_name(name);
    if faults.is_empty() && !name.contains('/') && name != "storage" && !is_quota_resource(name) {
        return vec!["must be a standard resource type or fully qualified".to_owned()];
    }
    faults
}

/// What is wrong with the name of a resource of a container.
pub fn container_resource_name(name: &str) -> Vec<String> {
    let mut faults = resource_name(name);
    let is_standard = matches!(name, "cpu" | "memory" | "ephemeral-storage") || is_huge_pages(name);
    if !name.contains('/') && !is_standard {
        faults.push("must be a standard resource for containers".to_owned());
    } else if name.contains('/') && !name.contains("kubernetes.io/") && !is_extended(name) {
        faults.push("doesn't follow extended resource name standard".to_owned());
    }
    faults
}

fn check_name(name: &str, amount: &Field, rule: fn(&str) -> Vec<String>, errors: &mut ErrorList) {
    errors.extend(rule(name).into_iter().map(|why| FieldError::invalid(amount.to_string(), name, why)));
}

/// Refuses a negative amount, and a part of what is counted in whole ones.
pub fn check_amount(name: &str, amount: &Field, errors: &mut ErrorList) {
    let Some(quantity) = amount.quantity() else { return };
    if quantity.nanos() < 0 {
        errors.push(amount.invalid("must be greater than or equal to 0"));
    }
    if (COUNTED.contains(&name) || is_extended(name)) && quantity.milli_value() % 1000 != 0 {
        errors.push(amount.invalid("must be an integer"));
    }
}

/// `resources` of a container, or of a pod (`of_pod`).
pub fn requirements(resources: &Field, of_pod: bool, claims: &BTreeSet<&str>) -> ErrorList {
    let mut errors = ErrorList::new();
    let (limits, requests) = (resources.get("limits"), resources.get("requests"));
    for (list, is_request) in [(&limits, false), (&requests, true)] {
        for (name, amount) in list.entries() {
            if !of_pod {
                check_name(name, &amount, container_resource_name, &mut errors);
            } else if !resource_name(name).is_empty() {
                check_name(name, &amount, resource_name, &mut errors);
            } else if !is_pod_level(name) {
                errors.push(FieldError::not_supported(amount.to_string(), name, &["cpu", "hugepages-", "memory"]));
            }
            check_amount(name, &amount, &mut errors);
            if is_request {
                within_limit(name, &amount, &requests, &limits, &mut errors);
            }
            if let (Some(page), Some(bytes)) = (name.strip_prefix("hugepages-"), amount.quantity()) {
                let size = Quantity::parse(page).map_or(0, |page| page.value());
                if size <= 0 || bytes.value() % size != 0 {
                    errors.push(amount.invalid(format!("{bytes} is not positive integer multiple of {name}")));
                }
            }
        }
    }
    let named: Vec<&str> = limits.entries().chain(requests.entries()).map(|(name, _)| name).collect();
    if named.iter().any(|name| is_huge_pages(name)) && !["cpu", "memory"].iter().any(|name| named.contains(name)) {
        errors.push(resources.forbidden("HugePages require cpu or memory"));
    }
    claim_names(&resources.get("claims"), claims, &mut errors);
    errors
}

fn within_limit(name: &str, request: &Field, requests: &Field, limits: &Field, errors: &mut ErrorList) {
    let limit = limits.key(name);
    let refuse = |why: &str| {
        let why = format!("must be {why} {name} limit of {}", limit.text());
        FieldError::invalid(requests.to_string(), request.value.clone(), why)
    };
    match (request.quantity(), limit.quantity()) {
        (Some(wanted), Some(most)) if wanted != most && !is_overcommit_allowed(name) => errors.push(refuse("equal to")),
        (Some(wanted), Some(most)) if wanted > most => errors.push(refuse("less than or equal to")),
        (_, None) if !is_overcommit_allowed(name) => {
            errors.push(limits.required("Limit must be set for non overcommitable resources"));
        }
        _ => {}
    }
}

fn claim_names(claims: &Field, known: &BTreeSet<&str>, errors: &mut ErrorList) {
    let mut seen: BTreeMap<&str, BTreeSet<&str>> = BTreeMap::new();
    for claim in claims.items() {
        let (name, request) = (claim.get("name").text(), claim.get("request"));
        if name.is_empty() {
            errors.push(claim.required(""));
            continue;
        }
        request.check_set(errors, names::dns1123_label);
        let requests = seen.entry(name).or_default();
        if requests.contains("") || requests.contains(request.text()) || (request.is_empty() && !requests.is_empty()) {
            errors.push(FieldError::duplicate(claim.to_string(), name));
        }
        requests.insert(request.text());
        if !known.contains(name) && !errors.is_full() {
            let all: Vec<&str> =
                known.iter().copied().take(CLAIMS_SHOWN).filter(|name| name.len() <= names::LABEL_MAX).collect();
            let which = if all.is_empty() { " which is empty".to_owned() } else { format!(": {}", all.join(", ")) };
            let mut error = FieldError::not_found(claim.to_string(), name);
            error.detail = format!("must be one of the names in pod.spec.resourceClaims{which}");
            errors.push(error);
        }
    }
}

/// LimitRanges.
pub static LIMIT_RANGE: Strategy = Strategy {
    prepare_create: |context, new| {
        if context.name.is_empty() {
            new["metadata"]["name"] = names::uuid().into();
        }
        null_if_empty(new, &["spec.limits"]);
    },
    prepare_update: |_, new, _| null_if_empty(new, &["spec.limits"]),
    validate_create: |_, new| limit_range(&Field::new(&new["spec"], "spec")),
    validate_update: |_, new, _| limit_range(&Field::new(&new["spec"], "spec")),
    create_on_update: true,
    ..Strategy::DEFAULT
};

fn limit_range(spec: &Field) -> ErrorList {
    const TYPES: [&str; 3] = ["Container", "PersistentVolumeClaim", "Pod"];
    let mut errors = ErrorList::new();
    let mut types = BTreeSet::new();
    for limit in spec.get("limits").items() {
        let kind = limit.get("type");
        kind.check(&mut errors, |name| match names::qualified_name(name) {
            faults if faults.is_empty() && !name.contains('/') && !TYPES.contains(&name) => {
                vec!["must be a standard limit type or fully qualified".to_owned()]
            }
            faults => faults,
        });
        if !types.insert(kind.text()) {
            errors.push(kind.duplicate());
        }
        let of_container = matches!(kind.text(), "Pod" | "Container");
        let rule = if of_container { container_resource_name } else { resource_name };
        for list in ["max", "min", "default", "defaultRequest", "maxLimitRequestRatio"] {
            let amounts = limit.get(list);
            if list.starts_with("default") && kind.text() == "Pod" {
                if !amounts.is_empty() {
                    errors.push(amounts.forbidden("may not be specified when `type` is 'Pod'"));
                }
                continue;
            }
            amounts.entries().for_each(|(name, amount)| check_name(name, &amount, rule, &mut errors));
        }
        let storage = ["min", "max"].iter().any(|list| limit.get(list).key("storage").is_set());
        if kind.text() == "PersistentVolumeClaim" && !storage {
            let why = "either minimum or maximum storage value is required, but neither was provided";
            errors.push(limit.get("limits").required(why));
        }
        bounds(&limit, &mut errors);
    }
    errors
}

/// Pairs of lists of which the first must not exceed the second; the field and the amount to blame; how upstream says it.
const ORDER: [(&str, &str, &str, &str, &str); 6] = [
    ("min", "max", "min", "min", "min value {} is greater than max value {}"),
    (
        "min",
        "defaultRequest",
        "defaultRequest",
        "defaultRequest",
        "min value {} is greater than default request value {}",
    ),
    (
        "defaultRequest",
        "max",
        "defaultRequest",
        "defaultRequest",
        "default request value {} is greater than max value {}",
    ),
    (
        "defaultRequest",
        "default",
        "defaultRequest",
        "defaultRequest",
        "default request value {} is greater than default limit value {}",
    ),
    ("min", "default", "default", "min", "min value {} is greater than default value {}"),
    ("default", "max", "default", "max", "default value {} is greater than max value {}"),
];

/// Least, usual and largest amounts must fit together.
fn bounds(limit: &Field, errors: &mut ErrorList) {
    let mut amounts: BTreeMap<&str, BTreeMap<&str, Quantity>> = BTreeMap::new();
    for list in ["max", "min", "default", "defaultRequest", "maxLimitRequestRatio"] {
        for (name, amount) in limit.get(list).entries() {
            amounts.entry(name).or_default().extend(amount.quantity().map(|quantity| (list, quantity)));
        }
    }
    for (name, of) in amounts {
        let blame = |list: &str, amount: Quantity, why: String| {
            FieldError::invalid(limit.get(list).key(name).to_string(), amount.to_string(), why)
        };
        for (low, high, list, value, text) in ORDER {
            if let (Some(low), Some(high)) = (of.get(low), of.get(high))
                && low > high
            {
                let why = text.replacen("{}", &low.to_string(), 1).replacen("{}", &high.to_string(), 1);
                errors.extend(of.get(value).map(|amount| blame(list, *amount, why)));
            }
        }
        if let Some(ratio) = of.get("maxLimitRequestRatio") {
            if *ratio < Quantity::from_int(1, Notation::Decimal) {
                errors.push(blame("maxLimitRequestRatio", *ratio, format!("ratio {ratio} is less than 1")));
            }
            if let (Some(min), Some(max)) = (of.get("min"), of.get("max")) {
                let most = max.nanos() as f64 / min.nanos() as f64;
                if ratio.nanos() as f64 / 1e9 > most {
                    let why = format!("ratio {ratio} is greater than max/min = {most:.6}");
                    errors.push(blame("maxLimitRequestRatio", *ratio, why));
                }
            }
        }
        if let (Some(usual), Some(request)) = (of.get("default"), of.get("defaultRequest"))
            && !is_overcommit_allowed(name)
            && usual != request
        {
            let why = format!("default value {usual} must equal to defaultRequest value {request} in {name}");
            errors.push(blame("defaultRequest", *request, why));
        }
    }
}

/// ResourceQuotas.
pub static QUOTA: Strategy = Strategy {
    warnings: warnings::cluster::quota,
    validate_create: |_, new| quota(&Field::new(&new["spec"], "spec")),
    validate_update: |context: &Context<'_>, new, old| {
        if !context.subresource.is_empty() {
            return quota_amounts(&Field::new(&new["status"], "status"));
        }
        let mut errors = quota(&Field::new(&new["spec"], "spec"));
        let scopes = |quota: &Value| -> BTreeSet<String> {
            let scopes = quota["spec"]["scopes"].as_array().into_iter().flatten();
            scopes.filter_map(Value::as_str).map(str::to_owned).gather()
        };
        if scopes(new) != scopes(old) {
            errors.push(FieldError::invalid("spec.scopes", new["spec"]["scopes"].clone(), "field is immutable"));
        }
        errors
    },
    ..Strategy::DEFAULT
};

fn quota_amounts(part: &Field) -> ErrorList {
    let mut errors = ErrorList::new();
    for list in ["hard", "used"] {
        for (name, amount) in part.get(list).entries() {
            check_name(name, &amount, resource_name, &mut errors);
            if !name.contains('/') && !is_quota_resource(name) {
                errors.push(FieldError::invalid(amount.to_string(), name, "must be a standard resource for quota"));
            }
            check_amount(name, &amount, &mut errors);
        }
    }
    errors
}

const POD_SCOPES: [&str; 5] =
    ["BestEffort", "CrossNamespacePodAffinity", "NotBestEffort", "NotTerminating", "Terminating"];

/// Whether a quota of this scope can limit the resource.
fn scope_allows(scope: &str, resource: &str) -> bool {
    const COMPUTE: [&str; 6] = ["cpu", "limits.cpu", "limits.memory", "memory", "requests.cpu", "requests.memory"];
    match scope {
        "BestEffort" => resource == "pods",
        "VolumeAttributesClass" => matches!(resource, "persistentvolumeclaims" | "requests.storage"),
        "PriorityClass" => resource == "pods" || COMPUTE.contains(&resource),
        scope if POD_SCOPES.contains(&scope) => resource == "pods" || COMPUTE.contains(&resource),
        _ => true,
    }
}

fn quota(spec: &Field) -> ErrorList {
    let mut errors = quota_amounts(spec);
    let hard = spec.get("hard");
    let standard: Vec<&str> = hard.entries().map(|(name, _)| name).filter(|name| is_quota_resource(name)).collect();
    let unfit = |scope: &str| standard.iter().filter(|name| !scope_allows(scope, name)).count();
    let is_known =
        |scope: &str| POD_SCOPES.contains(&scope) || matches!(scope, "PriorityClass" | "VolumeAttributesClass");
    let conflict = |all: &[&str]| {
        let pairs = [["BestEffort", "NotBestEffort"], ["Terminating", "NotTerminating"]];
        pairs.iter().filter(|pair| pair.iter().all(|scope| all.contains(scope))).count()
    };
    let scopes = spec.get("scopes");
    let all: Vec<&str> = scopes.list().iter().filter_map(Value::as_str).collect();
    for scope in &all {
        if errors.is_full() {
            return errors;
        }
        if !is_known(scope) {
            errors.push(scopes.invalid("unsupported scope"));
        }
        errors.extend((0..unfit(scope)).map(|_| scopes.invalid("unsupported scope applied to resource")));
    }
    errors.extend((0..conflict(&all)).map(|_| scopes.invalid("conflicting scopes")));
    let expressions = spec.get("scopeSelector.matchExpressions");
    let mut selected = Vec::new();
    for requirement in expressions.items() {
        if errors.is_full() {
            return errors;
        }
        // Upstream blames the list instead of the item.
        let at = |key: &str| format!("{expressions}.{key}");
        let (scope, operator) = (requirement.get("scopeName").text(), requirement.get("operator").text());
        let values = requirement.get("values");
        selected.push(scope);
        if !is_known(scope) {
            errors.push(FieldError::invalid(at("scopeName"), scope, "unsupported scope"));
        }
        let why = "unsupported scope applied to resource";
        errors.extend((0..unfit(scope)).map(|_| spec.get("scopeSelector").invalid(why)));
        if POD_SCOPES.contains(&scope) && operator != "Exists" {
            let why = "must be 'Exists' when scope is any of ResourceQuotaScopeTerminating, ResourceQuotaScopeNotTerminating, ResourceQuotaScopeBestEffort, ResourceQuotaScopeNotBestEffort or ResourceQuotaScopeCrossNamespacePodAffinity";
            errors.push(FieldError::invalid(at("operator"), operator, why));
        }
        match operator {
            "In" | "NotIn" if values.is_empty() => {
                let why = "must be at least one value when `operator` is 'In' or 'NotIn' for scope selector";
                errors.push(FieldError::required(at("values"), why));
            }
            "Exists" | "DoesNotExist" if !values.is_empty() => {
                let why = "must be no value when `operator` is 'Exist' or 'DoesNotExist' for scope selector";
                errors.push(FieldError::invalid(at("values"), values.value.clone(), why));
            }
            "In" | "NotIn" | "Exists" | "DoesNotExist" => {}
            _ => errors.push(FieldError::invalid(at("operator"), operator, "not a valid selector operator")),
        }
    }
    let blamed = || FieldError::invalid(scopes.to_string(), json!(all), "conflicting scopes");
    errors.extend((0..conflict(&selected)).map(|_| blamed()));
    errors
}

#[cfg(test)]
mod tests {
    use super::*;

    fn texts(errors: ErrorList) -> Vec<String> {
        errors.iter().map(ToString::to_string).collect()
    }

    #[test]
    fn requests_stay_within_limits() {
        let faults = |resources: Value| texts(requirements(&Field::new(&resources, "r"), false, &BTreeSet::new()));
        assert!(faults(json!({"requests": {"cpu": "1"}, "limits": {"cpu": "1", "memory": "1Gi"}})).is_empty());
        assert_eq!(
            faults(json!({"requests": {"cpu": "2"}, "limits": {"cpu": "1"}})),
            ["r.requests: Invalid value: \"2\": must be less than or equal to cpu limit of 1"]
        );
        assert_eq!(
            faults(json!({"requests": {"example.com/gpu": "1"}})),
            ["r.limits: Required value: Limit must be set for non overcommitable resources"]
        );
        assert_eq!(faults(json!({"limits": {"gpu": "1"}})).len(), 2);
        assert!(
            faults(json!({"limits": {"hugepages-2Mi": "3Mi", "cpu": "1"}}))[0]
                .ends_with("is not positive integer multiple of hugepages-2Mi")
        );
        assert_eq!(
            faults(json!({"claims": [{"name": "gpu"}]})),
            ["r.claims[0]: Not found: \"gpu\": must be one of the names in pod.spec.resourceClaims which is empty"]
        );
    }

    #[test]
    fn a_range_is_in_order() {
        let faults = |limit: Value| texts(limit_range(&Field::new(&json!({"limits": [limit]}), "spec")));
        assert!(faults(json!({"type": "Container", "min": {"cpu": "1"}, "max": {"cpu": "2"}})).is_empty());
        assert_eq!(
            faults(json!({"type": "Container", "min": {"cpu": "3"}, "max": {"cpu": "2"}})),
            ["spec.limits[0].min[cpu]: Invalid value: \"3\": min value 3 is greater than max value 2"]
        );
        assert!(faults(json!({"type": "PersistentVolumeClaim"}))[0].contains("storage value is required"));
    }

    #[test]
    fn a_quota_limits_what_can_be_counted() {
        let faults = |spec: Value| texts(quota(&Field::new(&spec, "spec")));
        assert!(
            faults(json!({"hard": {"pods": "1", "count/jobs.batch": "2", "requests.nvidia.com/gpu": "1"}})).is_empty()
        );
        assert!(faults(json!({"hard": {"pods": "1.5"}}))[0].ends_with("must be an integer"));
        assert!(faults(json!({"scopes": ["BestEffort", "NotBestEffort"]}))[0].ends_with("conflicting scopes"));
        assert!(
            faults(json!({"hard": {"cpu": "1"}, "scopes": ["BestEffort"]}))[0]
                .ends_with("unsupported scope applied to resource")
        );
    }
}
