//! What every write passes between its decoding and the store, whatever its verb: bookkeeping, admission, the kind's strategy.

use super::confine::{carry_over, changes_only_finalizers, confine, count_generation, keep_status};
use super::empty;
use super::metadata;
use super::tracking;
use crate::definitions::writing;
use crate::encoding::codec;
use crate::routing::call::Call;
use crate::routing::options::WriteOptions;
use coracle_admission::{Operation, Request};
use coracle_apimachinery::names;
use coracle_apimachinery::status::Status;
use coracle_storage::object::{meta, metadata_mut};
use coracle_strategy::{Context, built_in, internal, stricter, warnings};
use serde_json::Value;
use std::collections::HashSet;

/// Makes what will be stored (storage version) of what the client wants. `old` is the stored object; none for a create.
///
/// # Errors
/// Admission or the kind's strategy refuse it.
pub async fn prepare(
    call: &Call<'_>,
    mut object: Value,
    old: Option<&Value>,
    options: &WriteOptions,
) -> Result<Value, Status> {
    let (resource, now) = (call.resource, metadata::now());
    let strategy = resource.strategy;
    match old {
        None if resource.is_closing => {
            let why = "create not allowed while custom resource definition is terminating";
            return Err(Status::forbidden(&resource.group, &resource.plural, &call.info.name, why));
        }
        None => begin(&mut object, &now),
        Some(old) => {
            confine(call, &mut object, old);
            carry_over(&mut object, old);
            if let Some(component) = built_in::Component::of(old) {
                call.warn(component.update(&mut object, old)?);
            }
        }
    }
    call.warn(dedup_owners(&mut object, ""));
    tracking::track(call, &mut object, old, options, &now)?;
    // Only now, as upstream: `autoscaling/v1` shows a part of the status as annotations, which have managers.
    if let Some(old) = old {
        keep_status(call, &mut object, old);
    }
    if call.subresource_name() == "scale" {
        tracking::split_replicas(call.resource, &mut object);
    }
    let operation = if old.is_some() { Operation::Update } else { Operation::Create };
    let raw = options.to_value(if old.is_some() { "UpdateOptions" } else { "CreateOptions" });
    let name = name_of(call, &object, old);
    let (dry_run, raw) = (options.dry_run, Some(&raw));
    let request = call.request(operation, &mut object);
    let mut request = Request { old, dry_run, options: raw, ..named(request, &name) };
    call.warn(call.server.admission().mutate(&mut request).await?);
    call.warn(dedup_owners(&mut object, " after mutating admission happens"));
    // A create has the name that admission left.
    let name = name_of(call, &object, old);
    let context = call.context(&name, &now, dry_run);
    strategy.gated.iter().for_each(|gated| gated.drop_unused(&mut object, old));
    match old {
        None => {
            // A client does not say what the status of a new object is.
            if resource.resets_status()
                && let Some(fields) = object.as_object_mut()
            {
                fields.remove("status");
            }
            (strategy.prepare_create)(&context, &mut object);
        }
        Some(old) => (strategy.prepare_update)(&context, &mut object, old),
    }
    let mut object = codec::normalize(call.storage_kind(), object).map_err(Status::bad_request)?;
    empty::unify(call, &mut object, old);
    count_generation(call, &mut object, old);
    validate(call, &context, &object, old, &options.sent)?;
    if let Some(allocate) = strategy.allocate {
        allocate(&context, &mut object, old).await?;
    }
    call.warn(warnings::of(strategy, call.subresource_name(), &object, old));
    let request = call.request(operation, &mut object);
    let request = Request { old, dry_run, options: raw, ..named(request, &name) };
    call.warn(call.server.admission().validate(&request).await?);
    Ok(object)
}

/// Validates an object in the storage version; `old` is none for a create.
///
/// # Errors
/// 422 with every invalid field.
pub fn validate(
    call: &Call<'_>,
    context: &Context<'_>,
    object: &Value,
    old: Option<&Value>,
    sent: &[u8],
) -> Result<(), Status> {
    let (resource, strategy) = (call.resource, call.resource.strategy);
    let mut errors = metadata::validate(resource, object);
    match old {
        None => errors.extend((strategy.validate_create)(context, object)),
        Some(old) => {
            errors.extend(metadata::validate_update(object, old));
            errors.extend((strategy.validate_update)(context, object, old));
        }
    }
    // Validation has limits of cost, which a stored object can exceed in an update or under a later schema.
    let is_finalized = |old: &Value| !meta(old, "deletionTimestamp").is_empty() && changes_only_finalizers(object, old);
    if !old.is_some_and(is_finalized) {
        errors.extend(writing::check(resource, call.info.version, call.subresource_name(), object, old));
    }
    let mut strict = stricter::errors(strategy.stricter, call.subresource_name(), object, old);
    strict.extend(writing::stricter(resource, call.info.version, call.subresource_name(), object, old));
    if let Some(old) = old {
        strict.extend((strategy.stricter_rights)(context, object, old));
    }
    // Some cases of such a rule have always been refused.
    strict.retain(|error| !errors.contains(error));
    errors.extend(strict);
    if !errors.is_empty() {
        if resource.definition().is_none() {
            internal::restate(call.storage_kind().group, &resource.kind, object, &mut errors);
            empty::restate(&resource.kind, sent, &mut errors);
        }
        return Err(Status::invalid(call.storage_kind().group, &resource.kind, context.name, &errors));
    }
    Ok(())
}

/// Removes owner references that repeat an earlier one, and returns the warning about them.
fn dedup_owners(object: &mut Value, when: &str) -> Option<String> {
    let owners = metadata_mut(object).get_mut("ownerReferences")?.as_array_mut().filter(|owners| owners.len() > 1)?;
    let (mut seen, mut repeated) = (HashSet::new(), Vec::new());
    owners.retain(|owner| {
        let is_first = seen.insert(owner.clone());
        if !is_first {
            repeated.push(owner["uid"].as_str().unwrap_or_default().to_owned());
        }
        is_first
    });
    let advice = "API server dedups owner references in 1.20+, and may reject such requests as early as 1.24; please fix your requests";
    let uids = (!repeated.is_empty()).then(|| repeated.join(", "))?;
    Some(format!(
        ".metadata.ownerReferences contains duplicate entries{when}; {advice}; duplicate UID(s) observed: {uids}"
    ))
}

/// The request for an object of this name. That for a namespace is in the namespace, also when it creates it.
fn named<'r>(request: Request<'r>, name: &'r str) -> Request<'r> {
    let namespace = if request.is("", "namespaces") { name } else { request.namespace };
    Request { name, namespace, ..request }
}

fn name_of(call: &Call<'_>, object: &Value, old: Option<&Value>) -> String {
    if old.is_some() { call.info.name.clone() } else { meta(object, "name").to_owned() }
}

/// What the server says about a new object.
fn begin(object: &mut Value, now: &str) {
    let fields = metadata_mut(object);
    for key in ["resourceVersion", "deletionTimestamp", "deletionGracePeriodSeconds", "selfLink"] {
        fields.remove(key);
    }
    fields.insert("uid".to_owned(), Value::String(names::uuid()));
    fields.insert("creationTimestamp".to_owned(), Value::String(now.to_owned()));
}

impl Call<'_> {
    /// What the strategy of the kind is given.
    pub fn context<'c>(&'c self, name: &'c str, now: &'c str, dry_run: bool) -> Context<'c> {
        Context {
            fixed: self.resource.fixed,
            subresource: self.subresource_name(),
            namespace: self.namespace(),
            name,
            identity: self.identity,
            verb: self.info.verb,
            authorizer: self.server.authorizer(),
            now,
            dry_run,
            interfaces: self,
            backend: self.server.backend(),
            services: self.server.service_network(),
        }
    }
}
