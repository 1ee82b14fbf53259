//! Webhook token authentication.

use std::path::Path;
use std::time::Duration;

use coracle_tasks::fair::Owner;
use coracle_webhook::Dialer;
use serde_json::{Value, json};

use super::Reviewer;
use crate::UserInfo;
use crate::authn::AcceptedToken;

const TIMEOUT: Duration = Duration::from_secs(10);

/// A server that knows whom tokens belong to.
pub struct TokenWebhook {
    reviewer: Reviewer,
    ttl: Duration,
}

impl TokenWebhook {
    /// `version` is one of [`super::VERSIONS`]; responses are cached for `ttl`.
    ///
    /// # Errors
    /// The kubeconfig cannot be used.
    pub fn new(kubeconfig: &Path, version: &str, ttl: Duration) -> Result<TokenWebhook, String> {
        let reviewer = Reviewer::new(kubeconfig, format!("authentication.k8s.io/{version}"), "TokenReview", TIMEOUT)?;
        Ok(TokenWebhook { reviewer, ttl })
    }

    /// The user of a token for one of the `wanted` audiences. A response without audiences stands for those of the `api`.
    pub(crate) async fn authenticate(
        &self,
        token: &str,
        wanted: &[String],
        api: &[String],
        dialer: &Dialer,
        sender: Owner,
    ) -> Result<Option<AcceptedToken>, String> {
        let spec = json!({ "token": token, "audiences": wanted });
        let status =
            self.reviewer.review(dialer, sender, spec, &|_| self.ttl).await.map_err(|error| error.to_string())?;
        accepted(&status, wanted, api)
    }
}

/// The user in the status of a TokenReview, if it is for one of the `wanted` audiences.
///
/// # Errors
/// The status reports an error or names no user.
pub fn accepted(status: &Value, wanted: &[String], api: &[String]) -> Result<Option<AcceptedToken>, String> {
    if status["authenticated"] != true {
        return status["error"].as_str().filter(|why| !why.is_empty()).map_or(Ok(None), |why| Err(why.to_owned()));
    }
    let name = status["user"]["username"].as_str().filter(|name| !name.is_empty());
    let user = UserInfo {
        name: name.ok_or("the webhook returned no username")?.to_owned(),
        ..UserInfo::of_spec(&status["user"])
    };
    let named = status["audiences"].as_array().filter(|named| !named.is_empty());
    let mut audiences = wanted.to_vec();
    audiences.retain(|wanted| named.map_or(api.contains(wanted), |named| named.iter().any(|one| one == wanted)));
    Ok((!audiences.is_empty()).then_some(AcceptedToken { user, audiences }))
}
