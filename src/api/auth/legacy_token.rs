//! Tokens in Secrets of type `kubernetes.io/service-account-token`. They do not expire: one is good while its Secret holds it and its
//! account exists.

use std::sync::Arc;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use coracle_apimachinery::client::{Client, Key, PatchKind, Resource};
use coracle_apimachinery::clock;
use coracle_controller_runtime::Queue;
use coracle_storage::object::meta;
use coracle_storage::objects::Objects;
use jiff::Timestamp;
use serde_json::{Value, json};

use super::pki::LiveKeys;
use super::service_account::TokenError;
use super::{UserInfo, jwt};

/// The claim `iss` of such tokens; their private claims begin with `CLAIM`.
pub const ISSUER: &str = "kubernetes/serviceaccount";
const CLAIM: &str = "kubernetes.io/serviceaccount/";
/// Labels of the Secret, whose values are days (KEP-2799).
pub const LAST_USED: &str = "kubernetes.io/legacy-token-last-used";
pub const INVALID_SINCE: &str = "kubernetes.io/legacy-token-invalid-since";

pub static SECRETS: Resource = Resource::namespaced::<k8s_openapi::api::core::v1::Secret>();

/// Checks such tokens. Cheap to clone.
#[derive(Clone)]
pub struct LegacyTokens {
    keys: LiveKeys,
    objects: Objects,
    /// Secrets that were used and lack today's label; each at most once.
    used: Arc<Queue>,
}

impl LegacyTokens {
    pub(crate) fn new(keys: LiveKeys, objects: Objects) -> LegacyTokens {
        LegacyTokens { keys, objects, used: Arc::default() }
    }

    /// The keys that sign and verify the tokens.
    pub fn keys(&self) -> &LiveKeys {
        &self.keys
    }

    /// The store that holds their Secrets and service accounts.
    pub fn objects(&self) -> &Objects {
        &self.objects
    }

    /// The account of a token whose issuer is [`ISSUER`].
    pub(crate) fn authenticate(&self, token: &str) -> Result<UserInfo, TokenError> {
        let claims: Value = jwt::verify(token, &self.keys.current().service_account)?;
        let claim = |name: &str| claims[format!("{CLAIM}{name}")].as_str().unwrap_or_default();
        let (namespace, name, uid) = (claim("namespace"), claim("service-account.name"), claim("service-account.uid"));
        let live = |plural: &str, name: &str| -> Result<Value, TokenError> {
            let found: Option<Value> = self.objects.get("", plural, namespace, name)?;
            found.filter(|object| meta(object, "deletionTimestamp").is_empty()).ok_or(TokenError::Invalidated)
        };
        let (secret, account) = (live("secrets", claim("secret.name"))?, live("serviceaccounts", name)?);
        // Only signed tokens get here, so the comparison cannot be used to guess the stored one.
        if token_of(&secret) != token || meta(&account, "uid") != uid {
            return Err(TokenError::Invalidated);
        }
        if label(&secret, LAST_USED) < day(clock::timestamp()).as_str() {
            self.used.add(Key::new(namespace, meta(&secret, "name")));
        }
        match label(&secret, INVALID_SINCE) {
            "" => Ok(UserInfo::service_account(namespace, name, uid)),
            _ => Err(TokenError::MarkedInvalid(INVALID_SINCE)),
        }
    }

    /// Labels the Secrets of tokens that this server has seen; never returns. The next use repeats a write that failed.
    pub async fn record_uses(self, client: Client) {
        loop {
            let (key, _) = self.used.next().await;
            let patch = json!({ "metadata": { "labels": { LAST_USED: day(clock::timestamp()) } } });
            let path = SECRETS.object(key.namespace(), key.name());
            if let Err(error) = client.patch::<_, Value>(&path, PatchKind::Merge, &patch).await {
                tracing::debug!(%error, path, "recording the use of a token failed");
            }
            self.used.done(&key);
        }
    }
}

pub fn claims(secret: &Value, account: &Value) -> Value {
    let (namespace, name, uid) = (meta(secret, "namespace"), meta(account, "name"), meta(account, "uid"));
    let mut claims = json!({ "iss": ISSUER, "sub": UserInfo::service_account(namespace, name, uid).name });
    for (claim, value) in [
        ("namespace", namespace),
        ("secret.name", meta(secret, "name")),
        ("service-account.name", name),
        ("service-account.uid", uid),
    ] {
        claims[format!("{CLAIM}{claim}")] = value.into();
    }
    claims
}

pub fn token_of(secret: &Value) -> String {
    let bytes = STANDARD.decode(secret["data"]["token"].as_str().unwrap_or_default()).unwrap_or_default();
    String::from_utf8_lossy(&bytes).into_owned()
}

pub fn label<'a>(secret: &'a Value, name: &str) -> &'a str {
    secret["metadata"]["labels"][name].as_str().unwrap_or_default()
}

/// In UTC; such texts sort by time.
pub fn day(time: Timestamp) -> String {
    time.strftime("%Y-%m-%d").to_string()
}
