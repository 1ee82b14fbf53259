//! Upstream's token controller and its legacy token cleaner. Informers of metadata only trigger it; it reads from the store, as
//! authentication does, so that no cache holds the contents of all Secrets. It writes through the API.

use std::sync::Arc;
use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use coracle_apimachinery::client::resource::SERVICE_ACCOUNTS;
use coracle_apimachinery::client::{Api, Informer, Key};
use coracle_apimachinery::clock;
use coracle_auth::jwt::{self, JwtError};
use coracle_auth::legacy_token::{
    INVALID_SINCE, ISSUER, LAST_USED, LegacyTokens, SECRETS, claims, day, label, token_of,
};
use coracle_auth::pki::cluster_keys::bundle;
use coracle_auth::pki::{ClusterKeys, LiveKeys};
use coracle_controller_runtime::{
    Controller, INFORMER_USER, Next, Queue, Reconcile, ReconcileError, Term, enqueue_self,
};
use coracle_storage::object::{decode_kv, meta};
use coracle_storage::scan;
use futures::future::{BoxFuture, FutureExt};
use jiff::Timestamp;
use serde_json::{Value, json};

const TYPE: &str = "kubernetes.io/service-account-token";
const ACCOUNT_NAME: &str = "kubernetes.io/service-account.name";
const ACCOUNT_UID: &str = "kubernetes.io/service-account.uid";
/// Bounds of the time between two checks whether a token is unused.
const CHECK_INTERVAL: (Duration, Duration) = (Duration::from_secs(1), Duration::from_secs(24 * 60 * 60));

/// Starts the controller for a term of leadership. `period` is how long a token may be unused, and then how long it stays invalid.
pub fn start(term: &Term, tokens: &LegacyTokens, period: Duration) {
    let queue = Arc::new(Queue::default());
    let (secrets, accounts) = (term.informers.metadata_of(&SECRETS), term.informers.of(&SERVICE_ACCOUNTS));
    let (all, pending) = (secrets.clone(), queue.clone());
    let removals = accounts.subscribe(move |delta| {
        if let Some(old) = delta.old.as_ref().filter(|old| delta.new.as_ref().is_none_or(|new| new.uid != old.uid)) {
            all.read().namespace(old.key.namespace()).for_each(|secret| pending.add(secret.key.clone()));
        }
    });
    let (keys, all, pending) = (tokens.keys().clone(), secrets.clone(), queue.clone());
    term.start_task("serviceaccount-token-keys", move || enqueue_on_change(keys.clone(), all.clone(), pending.clone()));
    let (subscriptions, needs) = (vec![enqueue_self(&queue, &secrets), removals], vec![secrets, accounts]);
    let reconcile = Arc::new(TokenSecrets { tokens: tokens.clone(), api: term.api_as(INFORMER_USER), period });
    term.start(Controller { name: "serviceaccount-token", queue, concurrency: 2, needs, subscriptions, reconcile });
}

async fn enqueue_on_change(keys: LiveKeys, secrets: Arc<Informer>, queue: Arc<Queue>) {
    let mut changes = keys.changes();
    while changes.changed().await.is_ok() {
        secrets.read().iter().for_each(|secret| queue.add(secret.key.clone()));
    }
}

struct TokenSecrets {
    tokens: LegacyTokens,
    api: Api,
    period: Duration,
}

impl Reconcile for TokenSecrets {
    fn reconcile<'a>(&'a self, key: &'a Key) -> BoxFuture<'a, Result<Next, ReconcileError>> {
        self.sync(key).boxed()
    }
}

impl TokenSecrets {
    async fn sync(&self, key: &Key) -> Result<Next, ReconcileError> {
        let objects = self.tokens.objects();
        let row = objects.row("", "secrets", key.namespace(), key.name()).map_err(retry)?;
        let Some(row) = row.filter(|row| scan::text(&row.value, &["type"]).as_deref() == Some(TYPE)) else {
            return Ok(Next::Done);
        };
        let secret = decode_kv(&row).map_err(retry)?;
        let annotation = |name: &str| secret["metadata"]["annotations"][name].as_str().unwrap_or_default();
        let account = objects.get("", "serviceaccounts", key.namespace(), annotation(ACCOUNT_NAME)).map_err(retry)?;
        let Some(account) = account.filter(|account| ["", meta(account, "uid")].contains(&annotation(ACCOUNT_UID)))
        else {
            return self.delete(key, &secret).await;
        };
        let mut wanted = filled(&secret, &account, &self.tokens.keys().current()).map_err(retry)?;
        let now = Timestamp::now();
        let cutoff = now.checked_sub(self.period).unwrap_or_default();
        if clock::is_trusted() && is_unused(&secret, &account, cutoff) && !self.is_named_by_a_pod(key)? {
            match label(&secret, INVALID_SINCE) {
                "" => wanted["metadata"]["labels"][INVALID_SINCE] = day(now).into(),
                since if since < day(cutoff).as_str() => return self.delete(key, &secret).await,
                _ => {}
            }
        }
        if wanted != secret {
            self.api.update(&SECRETS, key, "", &wanted).await?;
        }
        Ok(Next::After(self.period.clamp(CHECK_INTERVAL.0, CHECK_INTERVAL.1)))
    }

    async fn delete(&self, key: &Key, secret: &Value) -> Result<Next, ReconcileError> {
        let options = json!({ "preconditions": { "resourceVersion": meta(secret, "resourceVersion") } });
        self.api.delete_with(&SECRETS, key, meta(secret, "uid"), &options).await?;
        Ok(Next::Done)
    }

    /// Any mention counts: a false positive only keeps a token.
    fn is_named_by_a_pod(&self, key: &Key) -> Result<bool, ReconcileError> {
        let pods = self.tokens.objects().scan("", "pods", key.namespace());
        let quoted = format!("\"{}\"", key.name());
        let user = pods.find(|pod| Ok(String::from_utf8_lossy(pod.json).contains(&quoted).then_some(())));
        Ok(user.map_err(retry)?.complete().map_err(retry)?.is_some())
    }
}

fn retry(error: impl std::fmt::Display) -> ReconcileError {
    ReconcileError::NotYet(error.to_string())
}

/// The Secret with a token, its namespace and the current CAs. A token whose signing key has been retired is replaced.
fn filled(secret: &Value, account: &Value, keys: &ClusterKeys) -> Result<Value, JwtError> {
    let (mut filled, token) = (secret.clone(), token_of(secret));
    if secret["immutable"] == true {
        return Ok(filled);
    }
    let is_legacy = jwt::unverified_issuer(&token).as_deref() == Some(ISSUER);
    if token.is_empty() || (is_legacy && jwt::verify::<Value>(&token, &keys.service_account).is_err()) {
        let token = keys.service_account.first().ok_or(JwtError::BadKey)?.sign(&claims(secret, account))?;
        filled["data"]["token"] = STANDARD.encode(token).into();
    }
    filled["data"]["namespace"] = STANDARD.encode(meta(secret, "namespace")).into();
    filled["data"]["ca.crt"] = STANDARD.encode(bundle(&keys.server_roots())).into();
    filled["metadata"]["annotations"][ACCOUNT_UID] = meta(account, "uid").into();
    Ok(filled)
}

/// Only tokens that their account lists are cleaned up: upstream takes those for generated, and the others for somebody's choice.
fn is_unused(secret: &Value, account: &Value, cutoff: Timestamp) -> bool {
    account["secrets"].as_array().into_iter().flatten().any(|listed| listed["name"] == meta(secret, "name"))
        && meta(secret, "creationTimestamp").parse().is_ok_and(|created: Timestamp| created < cutoff)
        && label(secret, LAST_USED) < day(cutoff).as_str()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_listed_token_that_is_old_and_was_not_used_is_cleaned_up() {
        let (account, cutoff) = (json!({ "secrets": [{ "name": "listed" }] }), "2025-06-02T12:00:00Z".parse().unwrap());
        for (name, created, used, unused) in [
            ("listed", "2025-01-01T00:00:00Z", None, true),
            ("listed", "2025-01-01T00:00:00Z", Some("2025-06-01"), true),
            ("listed", "2025-01-01T00:00:00Z", Some("2025-06-02"), false),
            ("listed", "2025-07-01T00:00:00Z", None, false),
            ("manual", "2025-01-01T00:00:00Z", None, false),
        ] {
            let secret =
                json!({ "metadata": { "name": name, "creationTimestamp": created, "labels": { LAST_USED: used } } });
            assert_eq!(is_unused(&secret, &account, cutoff), unused, "{secret}");
        }
    }
}
