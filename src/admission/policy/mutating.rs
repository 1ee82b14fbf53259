//! MutatingAdmissionPolicy: each policy works on what those before it left.

use super::definition::{Binding, Patch, Policy};
use super::{Bound, params};
use crate::expressions::{Context, Facts, POLICY_BUDGET};
use crate::interfaces::Form;
use crate::webhooks::mutating::Rounds;
use crate::{Request, World};
use coracle_apimachinery::status::Status;
use coracle_cel::value::Value as Cel;
use coracle_cel::{Budget, Program};
use coracle_schema::patch::{JsonPatchError, run_operations};
use serde_json::{Value, json};

/// What a result may cost to be written out: as many values as fit into the largest object.
const RESULT_BUDGET: u64 = 80_000;

/// Has the policies change the object of a request.
///
/// # Errors
/// An expression or its result is wrong, and the policy may not be passed over.
pub async fn mutate(
    bound: &[Bound],
    world: &World,
    request: &mut Request<'_>,
    rounds: &mut Rounds,
) -> Result<(), Status> {
    if bound.is_empty() || request.object.is_null() {
        return Ok(());
    }
    let forms = request.interfaces.forms(request.subresource);
    let mut refusals = Vec::new();
    for Bound { policy, bindings } in bound {
        let mut refused = |binding: Option<&Binding>, why: String| {
            if !policy.ignores_failure {
                refusals.push(match binding {
                    Some(binding) => {
                        format!("policy '{}' with binding '{}' denied request: {why}", policy.name, binding.name)
                    }
                    None => format!("policy {:?} denied request: {why}", policy.name),
                });
            }
        };
        let form = match policy.criteria.matches(world, request, &forms) {
            Ok(Some(form)) => form,
            Ok(None) => continue,
            Err(error) => {
                refused(None, format!("failed to configure policy: {error}"));
                continue;
            }
        };
        for binding in bindings {
            let matches = binding.criteria.as_ref().map_or(Ok(Some(form)), |own| own.matches(world, request, &forms));
            let params = match matches {
                Ok(None) => continue,
                Ok(Some(_)) => params::collect(policy, binding, request).await,
                Err(error) => Err(error.to_string()),
            };
            let params = match params {
                Ok(params) => params,
                Err(error) => {
                    refused(Some(binding), format!("failed to configure binding: {error}"));
                    continue;
                }
            };
            for param in &params {
                let metadata = &param["metadata"];
                let id = format!("{}/{}/{}/{}", policy.name, binding.name, metadata["namespace"], metadata["name"]);
                if !rounds.includes(&id) {
                    continue;
                }
                match invoke(policy, world, request, (&forms[0], form), param).await? {
                    Ok(true) => rounds.changed(),
                    Ok(false) => {}
                    Err(why) => refused(Some(binding), why),
                }
                if policy.is_reinvoked {
                    rounds.called(id);
                }
            }
        }
    }
    let Some(first) = refusals.first() else { return Ok(()) };
    let causes = refusals.iter().map(|refusal| json!({ "message": refusal })).collect();
    let status = Status::forbidden_message(request.group, request.resource, request.display_name(), first.clone());
    Err(status.with_reason(http::StatusCode::UNPROCESSABLE_ENTITY, "Invalid").with_causes(causes))
}

/// Runs all mutations of a policy with one parameter. True when they changed the object; the inner error is the policy's fault.
async fn invoke(
    policy: &Policy,
    world: &World,
    request: &mut Request<'_>,
    (own, form): (&Form, &Form),
    param: &Value,
) -> Result<Result<bool, String>, Status> {
    let compiled = policy.compiled();
    let mut changed = false;
    for (index, (patch, program)) in compiled.mutations.iter().enumerate() {
        let program = match program {
            Ok(program) => program,
            Err(error) => return Ok(Err(format!("compilation error: {error}"))),
        };
        let context = Context::new(world, request, own, form).await?.with_namespace()?;
        let work = |facts: &Facts<'_>| {
            // Conditions are about the object before the first mutation.
            if index == 0 && !policy.conditions.hold(facts)? {
                return Ok(None);
            }
            evaluate(program, facts).map(Some)
        };
        let result = match context.run(&compiled.variables, param, work).await {
            Ok(Some(result)) => result,
            Ok(None) => return Ok(Ok(false)),
            Err(error) => return Ok(Err(error)),
        };
        let object = &context.objects.new;
        let patched = match patch {
            Patch::ApplyConfiguration => {
                request.interfaces.merge(object, result, form).map_err(|error| format!("error applying patch: {error}"))
            }
            Patch::JsonPatch => match run_operations(object, result) {
                // An operation `test` that fails says that the patch is not for this object.
                Err(JsonPatchError::TestFailed(_)) => continue,
                other => other.map_err(|error| format!("JSON Patch: {error}")),
            },
        };
        let patched = match patched {
            Ok(patched) if patched == *object => continue,
            Ok(patched) => patched,
            Err(error) => return Ok(Err(error)),
        };
        let read = request.interfaces.read(patched, form, request.object).await?;
        changed |= read != *request.object;
        *request.object = read;
    }
    Ok(Ok(changed))
}

/// The JSON that a mutation gives: an object to be merged, or a list of operations.
fn evaluate(program: &Program, facts: &Facts<'_>) -> Result<Value, String> {
    let mut budget = Budget::new(POLICY_BUDGET);
    let value = facts.evaluate(program, &mut budget).map_err(|error| error.to_string())?;
    let json = value.to_json(&mut Budget::new(RESULT_BUDGET)).map_err(|error| error.to_string())?;
    match (value, json) {
        (Cel::List(_), Value::Array(operations)) => {
            // An operation without a value says nothing of it, which JSON patch takes for null.
            Ok(Value::Array(operations.into_iter().filter(Value::is_object).collect()))
        }
        (_, json @ Value::Object(_)) => Ok(json),
        (value, _) => Err(format!("unsupported return type of the expression: {}", value.type_name())),
    }
}
