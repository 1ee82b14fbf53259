//! MutatingAdmissionPolicy: each policy works on what those before it left.

use super::definition::{Binding, Patch, Policy};
use super::{Bound, params, result};
use crate::expressions::{Context, Facts};
use crate::interfaces::Form;
use crate::webhooks::mutating::Rounds;
use crate::{Request, World, metrics};
use coracle_apimachinery::status::Status;
use coracle_cel::Program;
use coracle_schema::patch::{JsonPatchError, run_operations};
use http::StatusCode;
use serde_json::{Value, json};
use std::time::Instant;

/// A policy with one of its bindings, and the form in which the request matches them.
#[derive(Clone, Copy)]
struct Match<'a> {
    policy: &'a Policy,
    binding: &'a Binding,
    form: &'a Form,
    /// The places of policy and binding. Their names do not identify them: a static manifest can have the same.
    place: (usize, usize),
}

/// Why a mutation was not applied.
enum Fault {
    /// The failure policy decides about this and the next.
    Compilation(String),
    Invalid(String),
    /// It fails the request whatever the failure policy is.
    Request(Status),
}

impl From<Status> for Fault {
    fn from(status: Status) -> Fault {
        Fault::Request(status)
    }
}

/// One round of all policies.
struct Round<'a> {
    world: &'a World,
    /// The form of the request itself.
    own: &'a Form,
    /// Policies and bindings that cannot be used, in the order of the response's causes; then the failures of expressions.
    misconfigured: Vec<String>,
    failed: Vec<String>,
    /// Whether a mutation has succeeded, even without a change.
    has_applied: bool,
    has_changed: bool,
}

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
    if bound.is_empty() || request.object.is_null() || (rounds.is_again && rounds.policies.is_empty()) {
        return Ok(());
    }
    let forms = request.interfaces.forms(request.subresource);
    let mut round = Round::new(world, &forms[0]);
    for found in round.matches(bound, request, &forms) {
        let params = match params::collect(found.policy, found.binding, request).await {
            Ok(params) => params,
            Err(error) => {
                round.misconfigured.extend(found.refusal(&format!("failed to configure binding: {error}")));
                continue;
            }
        };
        for param in &params {
            let id = format!("{:?}/{}/{}", found.place, param["metadata"]["namespace"], param["metadata"]["name"]);
            if (rounds.is_again && !rounds.policies.contains(&id)) || !round.holds(found, request, param).await? {
                continue;
            }
            round.invoke(found, request, param).await?;
            if found.policy.is_reinvoked {
                rounds.policies.insert(id);
            }
        }
    }
    // Unlike a webhook, a policy that asks for it runs again even if nothing has changed after it.
    rounds.wanted |= round.has_changed || (round.has_applied && !rounds.policies.is_empty());
    round.finish(request)
}

impl Match<'_> {
    /// The text of a failure; none if the policy ignores failures.
    fn refusal(&self, why: &str) -> Option<String> {
        let (policy, binding) = (&self.policy.name, &self.binding.name);
        (!self.policy.ignores_failure)
            .then(|| format!("policy '{policy}' with binding '{binding}' denied request: {why}"))
    }
}

impl<'a> Round<'a> {
    fn new(world: &'a World, own: &'a Form) -> Round<'a> {
        let (misconfigured, failed) = Default::default();
        Round { world, own, misconfigured, failed, has_applied: false, has_changed: false }
    }

    /// Selectors see the object as the round finds it, so a label that one policy adds does not bring in another.
    fn matches<'b>(&mut self, bound: &'b [Bound], request: &Request<'_>, forms: &'b [Form]) -> Vec<Match<'b>> {
        let mut all = Vec::new();
        for (i, Bound { policy, bindings }) in bound.iter().enumerate() {
            let form = match policy.criteria.matches(self.world, request, forms) {
                Ok(Some(form)) => form,
                Err(error) if !policy.ignores_failure => {
                    let why = format!("policy {:?} denied request: failed to configure policy: {error}", policy.name);
                    self.misconfigured.push(why);
                    continue;
                }
                Ok(None) | Err(_) => continue,
            };
            for (j, binding) in bindings.iter().enumerate() {
                let found = Match { policy, binding, form, place: (i, j) };
                match binding.criteria.as_ref().map_or(Ok(Some(form)), |own| own.matches(self.world, request, forms)) {
                    Ok(Some(_)) => all.push(found),
                    Ok(None) => {}
                    Err(error) => {
                        self.misconfigured.extend(found.refusal(&format!("failed to configure binding: {error}")));
                    }
                }
            }
        }
        all
    }

    /// Whether the match conditions hold for the object as it is now.
    async fn holds(&mut self, found: Match<'_>, request: &Request<'_>, param: &Value) -> Result<bool, Status> {
        let policy = found.policy;
        if policy.conditions.is_empty() {
            return Ok(true);
        }
        let context = Context::new(self.world, request, self.own, found.form).await?.with_namespace()?;
        match context.run(&policy.compiled().variables, param, |facts| policy.conditions.hold(facts)).await {
            Ok(holds) => Ok(holds),
            Err(why) => {
                self.failed.extend(found.refusal(&why));
                Ok(false)
            }
        }
    }

    /// Runs all mutations of a policy with one parameter. One that fails does not stop the others.
    async fn invoke(&mut self, found: Match<'_>, request: &mut Request<'_>, param: &Value) -> Result<(), Status> {
        let policy = found.policy;
        for ((patch, source), program) in policy.mutations.iter().zip(&policy.compiled().mutations) {
            let begin = Instant::now();
            let outcome = match program {
                Ok(program) => self.apply(found, (*patch, source.as_str(), program), request, param).await,
                Err(error) => Err(Fault::Compilation(format!("compilation failed: {error}"))),
            };
            let error_type = match &outcome {
                Ok(()) => "no_error",
                Err(Fault::Compilation(_)) => "compile_error",
                Err(_) => "invalid_error",
            };
            metrics::observe_mutation(&policy.name, &found.binding.name, error_type, begin.elapsed());
            match outcome {
                Ok(()) => self.has_applied = true,
                Err(Fault::Compilation(why) | Fault::Invalid(why)) => self.failed.extend(found.refusal(&why)),
                Err(Fault::Request(status)) => return Err(status),
            }
        }
        Ok(())
    }

    async fn apply(
        &mut self,
        found: Match<'_>,
        (patch, source, program): (Patch, &str, &Program),
        request: &mut Request<'_>,
        param: &Value,
    ) -> Result<(), Fault> {
        let (form, interfaces) = (found.form, request.interfaces);
        let context = Context::new(self.world, request, self.own, form).await?.with_namespace()?;
        let evaluate = |facts: &Facts<'_>| result::evaluate(patch, source, program, facts);
        let made = context.run(&found.policy.compiled().variables, param, evaluate).await.map_err(Fault::Invalid)?;
        if let Some(why) = made.mismatch {
            return Err(Fault::Invalid(why));
        }
        let object = &context.objects.new;
        let patched = match patch {
            Patch::ApplyConfiguration => interfaces
                .merge(object, made.json, form)
                .map_err(|error| Fault::Invalid(format!("error applying patch: {error}")))?,
            Patch::JsonPatch => match run_operations(object, made.json) {
                // An operation `test` that fails says that the patch is not for this object.
                Err(JsonPatchError::TestFailed(_)) => return Ok(()),
                other => other.map_err(|error| Fault::Invalid(format!("JSON Patch: {error}")))?,
            },
        };
        if patched == *object {
            return Ok(());
        }
        if patch == Patch::JsonPatch {
            let unknown = interfaces.unknown_fields(&patched, form).map_err(Status::internal)?;
            if !unknown.is_empty() {
                let why = format!("strict decoding error: {}", unknown.join(", "));
                return Err(Status::internal(why).into());
            }
        }
        let read = interfaces.read(patched, form, request.object).await?;
        self.has_changed |= read != *request.object;
        *request.object = read;
        Ok(())
    }

    fn finish(self, request: &Request<'_>) -> Result<(), Status> {
        let reason = if self.misconfigured.is_empty() { "Invalid" } else { "Forbidden" };
        let refusals = [self.misconfigured, self.failed].concat();
        let Some(first) = refusals.first() else { return Ok(()) };
        let causes = refusals.iter().map(|refusal| json!({ "message": refusal })).collect();
        let status = Status::forbidden_message(request.group, request.resource, request.display_name(), first.clone());
        Err(status.with_reason(StatusCode::FORBIDDEN, reason).with_causes(causes))
    }
}
