//! Authentication and authorization of a scrape, delegated to the API server as upstream's components do it. Nothing is cached:
//! a revoked token or role ends access at once.

use coracle_apimachinery::client::Client;
use coracle_apimachinery::status::Status;
use serde_json::{Value, json};

use super::Component;

/// Succeeds if the owner of `token` may read `path` of a component.
///
/// # Errors
/// 401, 403, or 503 when the API server does not answer.
pub async fn check(api: &Client, component: &Component, token: &str, path: &str) -> Result<(), Status> {
    let authentication = review(api, "authentication", "TokenReview", json!({"token": token})).await?;
    if authentication["authenticated"] != true {
        return Err(Status::unauthorized());
    }
    let user = &authentication["user"];
    let mut spec =
        json!({"user": user["username"], "uid": user["uid"], "groups": user["groups"], "extra": user["extra"]});
    let (own, mut what) = (path.split('/').nth(1).unwrap_or_default(), path.to_owned());
    // KEP-2862: the older right still opens these two.
    for subresource in [Some(own), matches!(own, "pods" | "healthz").then_some("proxy")].into_iter().flatten() {
        if let Component::Kubelet { node, .. } = component {
            what = format!("nodes/{own}");
            spec["resourceAttributes"] =
                json!({"verb": "get", "version": "v1", "resource": "nodes", "subresource": subresource, "name": node});
        } else {
            spec["nonResourceAttributes"] = json!({"verb": "get", "path": path});
        }
        if review(api, "authorization", "SubjectAccessReview", spec.clone()).await?["allowed"] == true {
            return Ok(());
        }
    }
    Err(Status::forbidden_message("", "", "", format!("User {} cannot get {what}", user["username"])))
}

/// Creates a review and returns its `status`.
async fn review(api: &Client, group: &str, kind: &str, spec: Value) -> Result<Value, Status> {
    let version = format!("{group}.k8s.io/v1");
    let path = format!("/apis/{version}/{}s", kind.to_ascii_lowercase());
    let review = json!({"apiVersion": version, "kind": kind, "spec": spec});
    let answer: Value = api.create(&path, &review).await.map_err(|error| {
        // The cause may name servers, and the caller is not known yet.
        tracing::debug!(%error, kind, "review of a scrape failed");
        Status::unavailable("the API server did not review the request")
    })?;
    Ok(answer["status"].clone())
}

#[cfg(test)]
mod tests {
    use coracle_apimachinery::client::testing::scripted;

    use super::*;

    #[tokio::test]
    async fn only_two_explicit_approvals_allow_a_scrape() {
        let known = (201, r#"{"status": {"authenticated": true, "user": {"username": "u"}}}"#);
        let (allowed, empty, broken) = ((201, r#"{"status": {"allowed": true}}"#), (201, "{}"), (500, ""));
        for (answers, expected) in [
            ([known, allowed], Ok(())),
            ([empty, allowed], Err(401)),
            ([known, empty], Err(403)),
            ([broken, allowed], Err(503)),
            ([known, broken], Err(503)),
        ] {
            let (api, _) = scripted(answers.map(|(code, body)| (code, body.to_owned())).to_vec());
            let result = check(&api, &Component::Scheduler, "token", "/metrics").await;
            assert_eq!(result.map_err(|status| status.into_response().status().as_u16()), expected, "{answers:?}");
        }
    }
}
