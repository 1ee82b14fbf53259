//! MutatingAdmissionWebhook: one after the other, each on what those before it left.

use super::review::request_value;
use super::{Hook, Objects, Refusal, annotation, call, concerns, denied};
use crate::interfaces::Form;
use crate::{Request, Warnings, World};
use coracle_apimachinery::status::Status;
use coracle_schema::patch::run_operations;
use coracle_storage::heavy;
use serde_json::{Value, json};
use std::collections::HashSet;
use std::pin::pin;
use std::sync::Arc;

/// Bytes of the longest patch that is copied to the audit log.
const AUDITED_PATCH_MAX: usize = 256 * 1024;

/// What is remembered between the two rounds of the mutating phase. In the second one only webhooks are called that ask for it and
/// after which somebody has changed the object.
#[derive(Default)]
pub struct Rounds {
    /// Whether this is the second round.
    pub is_again: bool,
    /// Whether there must be a second round: a webhook or policy has changed the object.
    pub wanted: bool,
    /// The policies, each with a binding and a parameter, that run again in the second round.
    pub policies: HashSet<String>,
    /// Webhooks that were called and take changes of others into account.
    called: HashSet<String>,
    /// Those among them after which the object has changed.
    outdated: HashSet<String>,
    /// The object after the last of them.
    last: Option<Value>,
}

impl Rounds {
    /// Notes that the object has changed since every webhook that was called so far.
    fn changed(&mut self) {
        self.wanted = true;
        self.outdated.extend(self.called.drain());
    }

    /// Notes that a webhook was called that wants to be called again when others change the object.
    fn called(&mut self, id: String) {
        self.called.insert(id);
    }

    /// Whether a webhook is called in this round.
    fn includes(&self, id: &str) -> bool {
        !self.is_again || self.outdated.contains(id)
    }

    /// Begins the second round of webhooks: the built-in plug-ins and policies have run again and may have changed the object.
    fn resume(&mut self, object: &Value) {
        if self.is_again && self.last.as_ref().is_some_and(|last| last != object) {
            self.outdated.extend(self.called.drain());
        }
    }
}

/// Has the webhooks change the object of a request.
///
/// # Errors
/// One of them refuses, or cannot be called and may not be passed over.
pub async fn mutate(
    hooks: &[Arc<Hook>],
    world: &World,
    request: &mut Request<'_>,
    rounds: &mut Rounds,
) -> Result<Warnings, Status> {
    if hooks.is_empty() {
        return Ok(Warnings::new());
    }
    let forms = request.interfaces.forms(request.subresource);
    let mut warnings = Warnings::new();
    rounds.resume(request.object);
    for (index, hook) in hooks.iter().enumerate() {
        let id = format!("{}/{}/{index}", hook.configuration, hook.name);
        if !rounds.includes(&id) {
            continue;
        }
        let Some(form) = concerns(hook, world, request, &forms).await? else { continue };
        let round = usize::from(rounds.is_again);
        let key = format!("webhook.admission.k8s.io/round_{round}_index_{index}");
        let outcome = invoke(hook, world, request, &forms[0], form, &key).await;
        let mutated = matches!(outcome, Ok((true, _)));
        request.interfaces.annotate(&format!("mutation.{key}"), audit_note(hook, &format!(r#""mutated":{mutated}"#)));
        match outcome {
            Ok((changed, more)) => {
                warnings.extend(more);
                if changed {
                    rounds.changed();
                }
            }
            Err(Refusal::Failed(why)) if hook.ignores_failure => {
                tracing::warn!(
                    webhook = hook.name,
                    error = why,
                    "failed to call a webhook; continuing with the request"
                );
                request.interfaces.annotate(&annotation(true, round, index), hook.name.clone());
            }
            Err(refusal) => return Err(refusal.status(hook)),
        }
        if hook.is_reinvoked {
            rounds.called(id);
        }
    }
    rounds.last = rounds.wanted.then(|| request.object.clone());
    Ok(warnings)
}

/// The JSON of an audit annotation with more `fields`, in upstream's order.
fn audit_note(hook: &Hook, fields: &str) -> String {
    format!(r#"{{"configuration":{},"webhook":{},{fields}}}"#, json!(hook.configuration), json!(hook.name))
}

/// Calls one webhook and applies its patch. True when that changed the object. `key` ends the key of its audit annotation.
async fn invoke(
    hook: &Hook,
    world: &World,
    request: &mut Request<'_>,
    own: &Form,
    form: &Form,
    key: &str,
) -> Result<(bool, Warnings), Refusal> {
    let objects = Objects::of(request, form).await.map_err(Refusal::Denied)?;
    let verdict = call(hook, world, request, request_value(request, own, form), &objects, true).await?;
    if !verdict.allowed {
        return Err(Refusal::Denied(denied(hook, verdict.status)));
    }
    let Some(patch) = verdict.patch else { return Ok((false, verdict.warnings)) };
    let internal = |why: String| Refusal::Denied(Status::internal(why));
    if objects.new.is_null() {
        let why = "attempted to modify the object, which is not supported for this operation";
        return Err(internal(format!("admission webhook {:?} {why}", hook.name)));
    }
    let work = async {
        let is_audited = patch.len() <= AUDITED_PATCH_MAX && request.interfaces.records_objects();
        let patch: Value = serde_json::from_slice(&patch).map_err(|error| error.to_string())?;
        if is_audited && patch.get(0).is_some() {
            let note = audit_note(hook, &format!(r#""patch":{patch},"patchType":"JSONPatch""#));
            request.interfaces.annotate(&format!("patch.{key}"), note);
        }
        run_operations(&objects.new, patch).map_err(|error| error.to_string())
    };
    let patched = heavy::run(patch.len(), pin!(work)).await.map_err(internal)?;
    if patched == objects.new {
        return Ok((false, verdict.warnings));
    }
    let read = request.interfaces.read(patched, form, request.object).await.map_err(Refusal::Denied)?;
    let changed = read != *request.object;
    *request.object = read;
    Ok((changed, verdict.warnings))
}
