//! MutatingAdmissionWebhook and ValidatingAdmissionWebhook.
//!
//! # Layout
//!
//! | file | what it holds |
//! | --- | --- |
//! | [`hook`] | [`Hook`]: one webhook as it is configured |
//! | [`conditions`] | match conditions, also those of policies |
//! | [`review`] | `AdmissionReview` in both directions |
//! | [`mutating`], [`validating`] | who is called in which order, and what comes of it |

pub mod conditions;
pub mod hook;
pub mod mutating;
pub mod review;
pub mod validating;

pub use hook::Hook;

use self::review::{Review, Verdict};
use crate::expressions::{Context, Variables};
use crate::interfaces::Form;
use crate::{Request, World};
use coracle_apimachinery::status::Status;
use coracle_storage::heavy;
use http::StatusCode;
use serde_json::{Value, json};
use std::pin::pin;

/// Why a webhook did not let a request pass.
pub enum Refusal {
    /// It could not be called, or answered nonsense: its failure policy decides.
    Failed(String),
    /// It said no.
    Denied(Status),
}

impl Refusal {
    /// The answer to the client when failures count.
    pub fn status(self, hook: &Hook) -> Status {
        match self {
            Refusal::Failed(why) => Status::internal(format!("failed calling webhook {:?}: {why}", hook.name)),
            Refusal::Denied(status) => status,
        }
    }
}

/// The form in which a request is a webhook's business, match conditions included.
///
/// # Errors
/// The namespace does not exist, or a condition fails and the webhook may not be passed over.
pub async fn concerns<'f>(
    hook: &Hook,
    world: &World,
    request: &Request<'_>,
    forms: &'f [Form],
) -> Result<Option<&'f Form>, Status> {
    let Some(form) = hook.criteria.matches(world, request, forms)? else { return Ok(None) };
    if hook.conditions.is_empty() {
        return Ok(Some(form));
    }
    let context = Context::new(world, request, &forms[0], form).await?;
    let matches = context.run(&Variables::default(), &Value::Null, |facts| hook.conditions.hold(facts)).await;
    let matches = matches.map_err(|why| Status::forbidden(request.group, request.resource, request.name, why))?;
    Ok(matches.then_some(form))
}

/// New and old object in one form; null where there is none.
pub struct Objects {
    pub new: Value,
    pub old: Value,
}

impl Objects {
    pub async fn of(request: &Request<'_>, form: &Form) -> Result<Objects, Status> {
        let new = match &*request.object {
            Value::Null => Value::Null,
            object => request.interfaces.show(object, form).await?,
        };
        let old = match request.old {
            Some(old) => request.interfaces.show(old, form).await?,
            None => Value::Null,
        };
        Ok(Objects { new, old })
    }
}

/// Calls a webhook.
pub async fn call(
    hook: &Hook,
    world: &World,
    request: &Request<'_>,
    about: Value,
    objects: &Objects,
    mutates: bool,
) -> Result<Verdict, Refusal> {
    if request.dry_run {
        match hook.allows_dry_run {
            Some(true) => {}
            Some(false) => {
                let why = format!("admission webhook {:?} does not support dry run", hook.name);
                return Err(Refusal::Denied(Status::bad_request(why)));
            }
            None => return Err(Refusal::Failed("Webhook SideEffects is nil".to_owned())),
        }
    }
    let review = Review::new(hook, about, &objects.new, &objects.old).map_err(Refusal::Failed)?;
    let client = hook.client.as_ref().map_err(|why| Refusal::Failed(format!("could not get REST client: {why}")))?;
    let answer = client.post(&world.dialer, review.body, hook.timeout).await;
    let answer = answer.map_err(|why| Refusal::Failed(format!("failed to call webhook: {why}")))?;
    let version = hook.review_version.unwrap_or("v1");
    let read = async { Verdict::read(version, &review.uid, mutates, &answer) };
    let verdict = heavy::run(answer.len(), pin!(read)).await.map_err(Refusal::Failed)?;
    for (key, text) in &verdict.annotations {
        request.interfaces.annotate(&format!("{}/{key}", hook.name), text.clone());
    }
    Ok(verdict)
}

/// The answer to the client when a webhook says no: its own status, with its name in the message.
pub fn denied(hook: &Hook, status: Option<Value>) -> Status {
    let by = format!("admission webhook {:?} denied the request", hook.name);
    let mut status = status.unwrap_or_else(|| json!({}));
    let text = |key: &str| status[key].as_str().unwrap_or_default().to_owned();
    let message = match (text("message"), text("reason")) {
        (message, _) if !message.is_empty() => format!("{by}: {message}"),
        (_, reason) if !reason.is_empty() => format!("{by}: {reason}"),
        _ => format!("{by} without explanation"),
    };
    status["message"] = json!(message);
    if status["code"].as_u64().is_none_or(|code| !(400..600).contains(&code)) {
        status["code"] = json!(StatusCode::BAD_REQUEST.as_u16());
    }
    Status::from_value(&status)
}

/// The prefix of audit annotations about webhooks of a kind.
fn annotation(mutates: bool, round: usize, index: usize) -> String {
    let kind = if mutates { "mutation" } else { "validating" };
    format!("failed-open.{kind}.webhook.admission.k8s.io/round_{round}_index_{index}")
}
