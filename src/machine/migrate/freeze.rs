//! Makes k3s refuse writes, by an admission policy in its own datastore. That covers all of its servers and outlasts their restarts.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::time::Duration;

use coracle_apimachinery::client::error::optional;
use coracle_apimachinery::client::resource::ENDPOINTS;
use coracle_apimachinery::client::{ApiError, Client, PatchKind};
use coracle_apimachinery::json::{items, text};
use serde_json::{Value, json};
use tokio::time::{Instant, sleep};

use crate::source::{Source, SourceError};
use crate::switch::service::KEPT_BINARY;

/// Of the policy and of its binding.
pub(crate) const NAME: &str = "freeze.migration.coracle.io";
/// The field manager of this command's writes.
pub(crate) const MANAGER: &str = "coracle-migrate";
const API_VERSION: &str = "admissionregistration.k8s.io/v1";
const POLICY_KIND: &str = "ValidatingAdmissionPolicy";
const POLICIES: &str = "validatingadmissionpolicies";
const BINDINGS: &str = "validatingadmissionpolicybindings";
/// A frozen k3s must be able to start, or nothing could thaw it. It exits unless it can write the API server's own records, its
/// definitions, and flannel's annotations, which are the only right to write that `system:k3s-controller` has.
/// Its other writes wait for the thaw.
const IS_NOT_STARTUP: &str = "!(request.userInfo.username in ['system:apiserver', 'system:k3s-controller']) && \
    !(request.resource.resource == 'customresourcedefinitions' && request.operation != 'DELETE' && has(request.name) && \
    (request.name.endsWith('.k3s.cattle.io') || request.name.endsWith('.helm.cattle.io')))";
/// Longer than a dead server stays among the endpoints.
const EFFECT_TIMEOUT: Duration = Duration::from_secs(45);
const RELOAD_INTERVAL: Duration = Duration::from_secs(3);
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// For a write between admission and the datastore.
const STORE_TIMEOUT: Duration = Duration::from_secs(2);
/// The refusal of an API server that has not loaded its policies yet. It has no code of its own.
const NOT_LOADED: &str = "not yet ready to handle request";
const EXECUTING: &str = "apiserver_flowcontrol_current_executing_requests{";

/// Why k3s's writes were not stopped or resumed.
#[derive(Debug, thiserror::Error)]
pub enum FreezeError {
    #[error(transparent)]
    Source(#[from] SourceError),
    #[error("{0} still accepts writes: remove ValidatingAdmissionPolicy from its disable-admission-plugins")]
    Writable(String),
    #[error("cannot confirm that {0} refuses writes")]
    Unconfirmed(String, #[source] ApiError),
    #[error("k3s still refuses writes, although the ValidatingAdmissionPolicy {NAME} is deleted: restart k3s")]
    Frozen,
}

/// Returns when every server refuses writes, and has completed those that it had admitted.
///
/// # Errors
/// That could not be confirmed. The policy may exist then, so call [`thaw`].
pub async fn freeze(source: &Source) -> Result<(), FreezeError> {
    let binding = json!({"policyName": NAME, "validationActions": ["Deny"]});
    apply(source, POLICIES, POLICY_KIND, policy()).await?;
    apply(source, BINDINGS, "ValidatingAdmissionPolicyBinding", binding).await?;
    let deadline = Instant::now() + EFFECT_TIMEOUT;
    let servers = loop {
        match confirm(source).await {
            Err(_) if Instant::now() < deadline => sleep(POLL_INTERVAL).await,
            outcome => break outcome?,
        }
    };
    // Validating webhooks are called after policies, so they delay writes that have passed already.
    let webhooks = source.list(&format!("/apis/{API_VERSION}/validatingwebhookconfigurations")).await?;
    let timeouts = webhooks.iter().flat_map(|it| items(&it["webhooks"])).filter_map(|it| it["timeoutSeconds"].as_u64());
    let deadline = Instant::now() + STORE_TIMEOUT + Duration::from_secs(timeouts.max().unwrap_or(0));
    for (_, client) in servers {
        // At the deadline those writes are over too.
        let _ = tokio::time::timeout_at(deadline, drain(&client)).await;
    }
    Ok(())
}

/// Returns when the server of `source` accepts writes again.
///
/// # Errors
/// It is unreachable, or keeps refusing.
pub async fn thaw(source: &Source) -> Result<(), FreezeError> {
    delete(source, BINDINGS).await?;
    delete(source, POLICIES).await?;
    let deadline = Instant::now() + EFFECT_TIMEOUT;
    let mut next_reload = Instant::now() + RELOAD_INTERVAL;
    // Any other refusal is that of a webhook, whose pods may start only now.
    while is_frozen(source.client()).await.unwrap_or_else(|error| error.to_string().contains(NOT_LOADED)) {
        if Instant::now() >= deadline {
            return Err(FreezeError::Frozen);
        }
        // A starting API server misses deletions while it compiles its policies, and reloads them only on the next change.
        // Without its binding, the policy has no effect.
        if Instant::now() >= next_reload {
            apply(source, POLICIES, POLICY_KIND, policy()).await?;
            delete(source, POLICIES).await?;
            next_reload = Instant::now() + RELOAD_INTERVAL;
        }
        sleep(POLL_INTERVAL).await;
    }
    Ok(())
}

/// Whether the thaw has yet to begin.
pub(crate) async fn is_stored(source: &Source) -> Result<bool, SourceError> {
    Ok(source.get(&format!("/apis/{API_VERSION}/{BINDINGS}/{NAME}")).await?.is_some())
}

/// Whether a write has failed only because k3s is not up yet.
pub(crate) fn is_starting(error: &ApiError) -> bool {
    matches!(error.code(), None | Some(429 | 503)) || error.to_string().contains(NOT_LOADED)
}

async fn apply(source: &Source, plural: &str, kind: &str, spec: Value) -> Result<(), SourceError> {
    let object = json!({"apiVersion": API_VERSION, "kind": kind, "metadata": {"name": NAME}, "spec": spec});
    let path = format!("/apis/{API_VERSION}/{plural}/{NAME}?fieldManager={MANAGER}&force=true");
    source.client().patch::<_, Value>(&path, PatchKind::Apply, &object).await.map(drop).map_err(SourceError::at(&path))
}

async fn delete(source: &Source, plural: &str) -> Result<(), SourceError> {
    let path = format!("/apis/{API_VERSION}/{plural}/{NAME}");
    optional(source.client().delete(&path, &()).await).map(drop).map_err(SourceError::at(&path))
}

/// Leases and tokens keep nodes and applications running.
fn policy() -> Value {
    let rule = |groups: &[&str], resources: &[&str]| {
        let operations = ["CREATE", "UPDATE", "DELETE"];
        json!({"apiGroups": groups, "apiVersions": ["*"], "operations": operations, "resources": resources})
    };
    let exempt = [
        rule(&["coordination.k8s.io"], &["leases"]),
        rule(&["", "events.k8s.io"], &["events", "serviceaccounts/token"]),
    ];
    // See `runs::record`.
    let is_not_revert = format!(
        "!(request.resource.group == 'batch' && request.operation == 'UPDATE' && \
         has(request.options.fieldManager) && request.options.fieldManager == '{MANAGER}')"
    );
    json!({
        "failurePolicy": "Fail",
        "matchConstraints": {"resourceRules": [rule(&["*"], &["*/*"])], "excludeResourceRules": exempt},
        "matchConditions": [
            {"name": "not-startup", "expression": IS_NOT_STARTUP},
            {"name": "not-revert", "expression": is_not_revert},
        ],
        "validations": [{"expression": "false", "reason": "Forbidden", "message": refusal()}],
    })
}

/// The way out of every situation, since the policy cannot change once k3s has stopped. Upstream allows no line break in it.
///
/// Deleting the policy comes last: it leaves Coracle's pods running on the volumes, and Coracle's routes in the way of flannel's.
fn refusal() -> String {
    format!(
        "k3s is read-only because of `coracle migrate`: retry in a minute, or see `coracle migrate --status`. \
         If you started k3s by hand, Coracle may have newer data: stop k3s on all machines. \
         Then, to return to k3s and its pod network, run `sudo coracle migrate --revert` on each \
         (if that program is gone, use {KEPT_BINARY}); to stay with Coracle, disable k3s and reboot. \
         Only if no machine has Coracle's files any more, run `kubectl delete {BINDINGS},{POLICIES} {NAME}` and reboot"
    )
}

/// Returns the servers by name, if all are frozen.
async fn confirm(source: &Source) -> Result<Vec<(String, Client)>, FreezeError> {
    let endpoints = source.get(&ENDPOINTS.object("default", "kubernetes")).await?.unwrap_or_default();
    let mut servers = Vec::new();
    for subset in items(&endpoints["subsets"]) {
        let port = subset["ports"][0]["port"].as_u64().and_then(|port| u16::try_from(port).ok());
        let address = |it: &Value| Some(SocketAddr::new(text(it, "ip").parse().ok()?, port?));
        for address in items(&subset["addresses"]).filter_map(address) {
            servers.push((format!("the server {address}"), source.through(address)?));
        }
    }
    if servers.len() <= 1 {
        servers = vec![("k3s".to_owned(), source.client().clone())];
    }
    for (name, client) in &servers {
        if !is_frozen(client).await.map_err(|error| FreezeError::Unconfirmed(name.clone(), error))? {
            return Err(FreezeError::Writable(name.clone()));
        }
    }
    Ok(servers)
}

/// Tries a kind that users' webhooks and policies seldom match.
async fn is_frozen(client: &Client) -> Result<bool, ApiError> {
    let metadata = json!({"generateName": "coracle-migrate-"});
    let probe =
        json!({"apiVersion": "node.k8s.io/v1", "kind": "RuntimeClass", "metadata": metadata, "handler": "none"});
    match client.create::<_, Value>("/apis/node.k8s.io/v1/runtimeclasses?dryRun=All", &probe).await {
        Err(ApiError::Status(failure)) if failure.message.contains(NAME) => Ok(true),
        outcome => outcome.map(|_| false),
    }
}

/// Returns when each flow has been idle once, so that no request predates the call. Never returns without the metric.
async fn drain(client: &Client) {
    let mut waiting: Option<BTreeSet<String>> = None;
    loop {
        let metrics = client.get_bytes("/metrics").await.unwrap_or_default();
        if let Some(mut busy) = busy_flows(&String::from_utf8_lossy(&metrics)) {
            busy.retain(|flow| waiting.as_ref().is_none_or(|waiting| waiting.contains(flow)));
            if waiting.insert(busy).is_empty() {
                return;
            }
        }
        sleep(POLL_INTERVAL).await;
    }
}

fn busy_flows(metrics: &str) -> Option<BTreeSet<String>> {
    let mut busy: Option<BTreeSet<String>> = None;
    for (labels, count) in metrics.lines().filter_map(|line| line.strip_prefix(EXECUTING)?.split_once("} ")) {
        // k3s's administrator is exempt, and the request for the metrics counts too.
        let is_idle = count == "0" || count == "1" && labels.contains(r#"flow_schema="exempt""#);
        busy.get_or_insert_default().extend((!is_idle).then(|| labels.to_owned()));
    }
    busy
}

#[cfg(test)]
mod tests {
    use coracle_apimachinery::client::testing::scripted;

    use super::*;

    #[test]
    fn the_refusal_is_one_line_with_the_way_out() {
        let policy = policy();
        let message = text(&policy["validations"][0], "message");
        assert_eq!(message.lines().count(), 1);
        assert!(message.contains(crate::worker::REVERT), "{message}");
        assert!(message.contains(KEPT_BINARY), "{message}");
    }

    #[tokio::test(start_paused = true)]
    async fn draining_ends_when_each_flow_has_been_idle_once() {
        let metrics = |exempt: u8, nodes: u8| {
            (200, format!("{EXECUTING}flow_schema=\"exempt\"}} {exempt}\n{EXECUTING}flow_schema=\"nodes\"}} {nodes}\n"))
        };
        let (client, requests) = scripted(vec![(200, String::new()), metrics(2, 1), metrics(1, 1), metrics(3, 0)]);
        tokio::time::timeout(EFFECT_TIMEOUT, drain(&client)).await.unwrap();
        assert_eq!(requests.lock().len(), 4);
    }
}
