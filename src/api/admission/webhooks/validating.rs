//! ValidatingAdmissionWebhook: all that concern a request are called side by side; one that refuses is enough.

use super::review::request_value;
use super::{Hook, Objects, Refusal, annotation, concerns, denied};
use crate::interfaces::Form;
use crate::{Request, Warnings, World};
use coracle_apimachinery::status::Status;
use futures::FutureExt;
use futures::future::BoxFuture;
use futures::stream::{self, StreamExt};
use std::collections::HashMap;
use std::sync::Arc;

/// Webhooks that are called at once for one request.
const AT_ONCE: usize = 32;

/// Has the webhooks decide about a request.
///
/// # Errors
/// One of them refuses, or cannot be called and may not be passed over.
pub async fn validate(hooks: &[Arc<Hook>], world: &World, request: &Request<'_>) -> Result<Warnings, Status> {
    if hooks.is_empty() {
        return Ok(Warnings::new());
    }
    let forms = request.interfaces.forms(request.subresource);
    let mut concerned: Vec<(&Hook, &Form)> = Vec::new();
    let mut objects: HashMap<&Form, Objects> = HashMap::new();
    for hook in hooks {
        let Some(form) = concerns(hook, world, request, &forms).await? else { continue };
        if !objects.contains_key(form) {
            objects.insert(form, Objects::of(request, form).await?);
        }
        concerned.push((&**hook, form));
    }
    let calls = concerned.iter().enumerate().map(|(index, (hook, form))| {
        let (objects, about) = (&objects[form], request_value(request, &forms[0], form));
        let call = async move {
            let verdict = match super::call(hook, world, request, about, objects, false).await {
                Ok(verdict) => verdict,
                Err(Refusal::Failed(why)) if hook.ignores_failure => {
                    tracing::warn!(
                        webhook = hook.name,
                        error = why,
                        "failed to call a webhook; continuing with the request"
                    );
                    request.interfaces.annotate(&annotation(false, 0, index), hook.name.clone());
                    return Ok(Warnings::new());
                }
                Err(refusal) => return Err(refusal.status(hook)),
            };
            if verdict.allowed { Ok(verdict.warnings) } else { Err(denied(hook, verdict.status)) }
        };
        call.boxed()
    });
    let calls: Vec<BoxFuture<'_, Result<Warnings, Status>>> = calls.collect();
    let mut warnings = Warnings::new();
    // Each holds a copy of the objects while it is on its way.
    let mut outcomes = stream::iter(calls).buffered(AT_ONCE);
    while let Some(outcome) = outcomes.next().await {
        warnings.extend(outcome?);
    }
    Ok(warnings)
}
