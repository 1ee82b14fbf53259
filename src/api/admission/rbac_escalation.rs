//! Nobody grants what they do not hold: writes of roles and bindings are checked against the writer's own rules, unless the
//! verb `escalate` (roles) or `bind` (bindings) was granted.

use super::{Request, World};
use coracle_apimachinery::json::text;
use coracle_apimachinery::status::Status;
use coracle_auth::Attributes;
use coracle_auth::identity::SYSTEM_MASTERS;
use coracle_auth::rbac::{PolicyRule, coverage};
use coracle_storage::heavy;
use serde::Deserialize;
use serde_json::Value;
use std::pin::pin;

const GROUP: &str = "rbac.authorization.k8s.io";

/// Steps of a comparison of rules on an async worker, and at most; some tens of nanoseconds each.
const QUICK_STEPS: usize = 20_000;
const STEPS_MAX: usize = 2_000_000;

pub async fn check(world: &World, request: &Request<'_>) -> Result<(), Status> {
    let concerned = request.group == GROUP && (request.creates() || request.updates());
    if !concerned || request.identity.user().in_group(SYSTEM_MASTERS) {
        return Ok(());
    }
    match request.resource {
        "roles" | "clusterroles" => Box::pin(check_role(world, request)).await,
        "rolebindings" | "clusterrolebindings" => Box::pin(check_binding(world, request)).await,
        _ => Ok(()),
    }
}

fn aggregates(role: &Value) -> bool {
    role["aggregationRule"]["clusterRoleSelectors"].as_array().is_some_and(|selectors| !selectors.is_empty())
}

/// Labels count as much as rules do: they are what aggregation selects by.
async fn check_role(world: &World, request: &Request<'_>) -> Result<(), Status> {
    let escalate = Attributes {
        verb: "escalate",
        group: GROUP,
        version: "*",
        resource: request.resource,
        // As for the verb create, a right to some names is none to new ones.
        name: if request.creates() { "" } else { request.name },
        namespace: request.namespace,
        is_resource: true,
        ..Attributes::default()
    };
    if world.authorizer.authorize(request.identity, &escalate).allowed || request.only_collects() {
        return Ok(());
    }
    let rules = Option::<Vec<PolicyRule>>::deserialize(&request.object["rules"]);
    let rules = rules.map_err(|error| Status::bad_request(error.to_string()))?.unwrap_or_default();
    confirm(world, request, &rules).await?;
    if !aggregates(request.object) && !request.old.is_some_and(aggregates) {
        return Ok(());
    }
    // Whoever chooses what is aggregated must hold everything, now and for what comes.
    let all = || vec!["*".to_owned()];
    let resources = PolicyRule { api_groups: all(), resources: all(), verbs: all(), ..PolicyRule::default() };
    let urls = PolicyRule { non_resource_urls: all(), verbs: all(), ..PolicyRule::default() };
    confirm(world, request, &[resources, urls])
        .await
        .map_err(|_| request.forbidden("must have cluster-admin privileges to use the aggregationRule"))
}

async fn check_binding(world: &World, request: &Request<'_>) -> Result<(), Status> {
    if request.only_collects() {
        return Ok(());
    }
    let role = &request.object["roleRef"];
    let (kind, name) = (text(role, "kind"), text(role, "name"));
    let bind = Attributes {
        verb: "bind",
        group: GROUP,
        version: "*",
        resource: if kind == "Role" { "roles" } else { "clusterroles" },
        name,
        namespace: request.namespace,
        is_resource: true,
        ..Attributes::default()
    };
    if world.authorizer.authorize(request.identity, &bind).allowed {
        return Ok(());
    }
    let rules = world.authorizer.rbac().map_err(Status::internal)?.role_rules(kind, name, request.namespace).cloned();
    match rules {
        Some(rules) => confirm(world, request, &rules).await,
        None => Err(Status::not_found(GROUP, bind.resource, name)),
    }
}

async fn confirm(world: &World, request: &Request<'_>, wanted: &[PolicyRule]) -> Result<(), Status> {
    let user = request.identity.user();
    let (own, errors) = world.authorizer.rules_for(user, request.namespace).map_err(Status::internal)?;
    let compare = |steps| coverage::missing(own.iter().flat_map(|rules| rules.iter()), wanted, steps);
    let missing = match compare(QUICK_STEPS) {
        Ok(missing) => missing,
        Err(_) => heavy::run(heavy::SLOW, pin!(async { compare(STEPS_MAX) })).await.map_err(|_| {
            request.forbidden(format_args!(
"comparing the rules with those of user {:?} exceeds the limit of {STEPS_MAX} steps; use fewer or shorter rules",
user.name
))
        })?,
    };
    if missing.is_empty() {
        return Ok(());
    }
    let groups: Vec<String> = user.groups.iter().map(|group| format!("{group:?}")).collect();
    let mut why = format!(
        "user {:?} (groups=[{}]) is attempting to grant RBAC permissions not currently held:\n{}",
        user.name,
        groups.join(" "),
        missing.lines().join("\n")
    );
    if !errors.is_empty() {
        why.push_str(&format!("; resolution errors: [{}]", errors.join(", ")));
    }
    Err(request.forbidden(why))
}
