//! `serviceaccounts/token`: a fresh token for a service account, bound to a pod, secret or node when asked.

use super::Answers;
use crate::routing::call::Call;
use crate::routing::options::WriteOptions;
use crate::writing::metadata;
use coracle_admission::{Operation, Request};
use coracle_apimachinery::clock;
use coracle_apimachinery::field::FieldError;
use coracle_apimachinery::json::text;
use coracle_apimachinery::status::Status;
use coracle_apimachinery::time::from_epoch;
use coracle_auth::service_account::{EXTENDED_EXPIRATION, ObjectRef, TokenSpec, WARN_ONLY_EXPIRATION};
use coracle_storage::objects::{Meta, Metadata, ObjectError};
use serde::Deserialize;
use serde_json::{Value, json};

const GROUP: &str = "authentication.k8s.io";
const KIND: &str = "TokenRequest";
/// What a request that does not say gets (seconds).
const DEFAULT_EXPIRATION: i64 = 60 * 60;

#[derive(Deserialize, Default)]
#[serde(rename_all = "camelCase", default)]
struct Pod {
    metadata: Meta,
    spec: PodSpec,
}

#[derive(Deserialize, Default)]
#[serde(rename_all = "camelCase", default)]
struct PodSpec {
    service_account_name: String,
    node_name: String,
}

fn unreadable(error: ObjectError) -> Status {
    Status::internal(error)
}

/// Fills in the status of a `TokenRequest` for the service account of the call.
pub async fn issue(
    call: &Call<'_>,
    answers: &Answers,
    mut request: Value,
    options: &WriteOptions,
) -> Result<Value, Status> {
    let (dry_run, raw) = (options.dry_run, options.to_value("CreateOptions"));
    let (namespace, name) = (call.namespace(), call.info.name.as_str());
    for (key, wanted) in [("name", name), ("namespace", namespace)] {
        let given = text(&request["metadata"], key);
        if !given.is_empty() && given != wanted {
            let why = format!("must match the service account {key} if specified");
            let errors = [FieldError::invalid(format!("metadata.{key}"), given, why)];
            return Err(Status::invalid(GROUP, KIND, name, &errors));
        }
    }
    let objects = answers.authorizer.objects();
    let account: Option<Metadata> = objects.get("", "serviceaccounts", namespace, name).map_err(unreadable)?;
    let account = account.ok_or_else(|| Status::not_found("", "serviceaccounts", name))?.metadata;
    let uid = text(&request["metadata"], "uid");
    if !uid.is_empty() && uid != account.uid {
        let why = format!(
            "the UID in the token request ({uid}) does not match the UID of the service account ({})",
            account.uid
        );
        return Err(Status::conflict(GROUP, KIND, name, why));
    }
    prepare(&mut request, &account, namespace)?;
    call.admit(Request { kind: KIND, dry_run, options: Some(&raw), ..call.request(Operation::Create, &mut request) })
        .await?;
    // Only now: admission compares what a node asked for with what the pod's volume says, and both may say nothing.
    if request["spec"]["audiences"].as_array().is_none_or(Vec::is_empty) {
        request["spec"]["audiences"] = json!(answers.tokens.api_audiences());
    }

    let mut spec = TokenSpec {
        namespace: namespace.to_owned(),
        service_account: ObjectRef::from(&Meta { name: name.to_owned(), ..account }),
        audiences: request["spec"]["audiences"]
            .as_array()
            .into_iter()
            .flatten()
            .filter_map(|a| a.as_str().map(str::to_owned))
            .collect(),
        expiration: request["spec"]["expirationSeconds"].as_i64().unwrap_or(DEFAULT_EXPIRATION),
        ..TokenSpec::default()
    };
    bind(answers, &request["spec"]["boundObjectRef"], &mut spec)?;
    let policy = answers.tokens.policy();
    if let Some(limit) = policy.max_seconds.filter(|limit| *limit < spec.expiration) {
        (spec.expiration, request["spec"]["expirationSeconds"]) = (limit, limit.into());
    }
    let asked = spec.expiration;
    let api = answers.tokens.api_audiences();
    if !policy.is_never_extended
        && spec.pod.is_some()
        && asked == WARN_ONLY_EXPIRATION
        && spec.audiences.iter().all(|a| api.contains(a))
    {
        (spec.warn_after, spec.expiration) = (asked, EXTENDED_EXPIRATION);
    }
    let token =
        answers.tokens.issue(&spec).map_err(|error| Status::internal(format!("failed to generate token: {error}")))?;
    let expires = from_epoch(clock::timestamp().as_second().saturating_add(asked), None);
    request["status"] = json!({ "token": token, "expirationTimestamp": expires });
    Ok(request)
}

/// Fills in what the request left open and checks the rest.
fn prepare(request: &mut Value, account: &Meta, namespace: &str) -> Result<(), Status> {
    if !request["spec"].is_object() {
        request["spec"] = json!({});
    }
    if request["spec"]["expirationSeconds"].is_null() {
        request["spec"]["expirationSeconds"] = DEFAULT_EXPIRATION.into();
    }
    let metadata = &mut request["metadata"];
    metadata["name"] = account.name.as_str().into();
    metadata["namespace"] = namespace.into();
    metadata["uid"] = account.uid.as_str().into();
    metadata["creationTimestamp"] = metadata::now().into();
    check_attestations(&request["spec"])?;
    let seconds = request["spec"]["expirationSeconds"].as_i64().unwrap_or(0);
    let why = if seconds < 600 {
        "may not specify a duration less than 10 minutes"
    } else if seconds > 1 << 32 {
        "may not specify a duration larger than 2^32 seconds"
    } else {
        return Ok(());
    };
    let errors = [FieldError::invalid("spec.expirationSeconds", seconds, why)];
    Err(Status::invalid(GROUP, KIND, "", &errors))
}

/// Attestations belong to tokens for webhook configurations, which [`bind`] refuses.
fn check_attestations(spec: &Value) -> Result<(), Status> {
    let attestations = &spec["attestations"];
    if attestations.as_object().is_none_or(serde_json::Map::is_empty)
        || is_webhook_configuration(&spec["boundObjectRef"])
    {
        return Ok(());
    }
    let why = "attestations may only be specified with a webhook bound object reference";
    Err(Status::invalid(GROUP, KIND, "", &[FieldError::invalid("spec.attestations", attestations.clone(), why)]))
}

fn is_webhook_configuration(bound: &Value) -> bool {
    text(bound, "apiVersion") == "admissionregistration.k8s.io/v1"
        && matches!(text(bound, "kind"), "MutatingWebhookConfiguration" | "ValidatingWebhookConfiguration")
}

fn bind(answers: &Answers, bound: &Value, spec: &mut TokenSpec) -> Result<(), Status> {
    if !bound.is_object() {
        return Ok(());
    }
    let objects = answers.authorizer.objects();
    let (version, kind, name) = (text(bound, "apiVersion"), text(bound, "kind"), text(bound, "name"));
    let uid = match (version, kind) {
        ("v1", "Pod") => {
            let pod: Option<Pod> = objects.get("", "pods", &spec.namespace, name).map_err(unreadable)?;
            let pod = pod.ok_or_else(|| Status::not_found("", "pods", name))?;
            if pod.spec.service_account_name != spec.service_account.name {
                return Err(Status::bad_request(format!(
                    "cannot bind token for serviceaccount \"{}\" to pod running with different serviceaccount name.",
                    spec.service_account.name
                )));
            }
            if !pod.spec.node_name.is_empty() {
                let node: Option<Metadata> = objects.get("", "nodes", "", &pod.spec.node_name).map_err(unreadable)?;
                let uid = node.map(|node| node.metadata.uid).unwrap_or_default();
                spec.node = Some(ObjectRef { name: pod.spec.node_name, uid });
            }
            spec.pod = Some(ObjectRef::from(&pod.metadata));
            pod.metadata.uid
        }
        ("v1", "Node" | "Secret") => {
            let (plural, namespace) = if kind == "Node" { ("nodes", "") } else { ("secrets", &*spec.namespace) };
            let found: Option<Metadata> = objects.get("", plural, namespace, name).map_err(unreadable)?;
            let found = found.ok_or_else(|| Status::not_found("", plural, name))?.metadata;
            let target = if kind == "Node" { &mut spec.node } else { &mut spec.secret };
            *target = Some(ObjectRef::from(&found));
            found.uid
        }
        _ => {
            let (group, version) = version.split_once('/').unwrap_or(("", version));
            let gate = " (feature gate APIServerWebhookAuthenticationToken is disabled)";
            let cause = if is_webhook_configuration(bound) { gate } else { "" };
            return Err(Status::bad_request(format!(
                "cannot bind token to object of type {group}/{version}, Kind={kind}{cause}"
            )));
        }
    };
    let wanted = text(bound, "uid");
    if !wanted.is_empty() && wanted != uid {
        let why = format!(
            "the UID in the bound object reference ({wanted}) does not match the UID in record. The object might have been deleted and then recreated"
        );
        return Err(Status::conflict(GROUP, KIND, name, why));
    }
    Ok(())
}
