//! Upstream's `AuthenticationConfiguration`: JWT issuers, and what anonymous callers may request.

use serde_json::Value;

use super::oidc::JwtAuthenticator;
use crate::component_config::{API_VERSIONS, Section};

/// The kind of the document.
pub const KIND: &str = "AuthenticationConfiguration";

/// A checked configuration.
#[derive(Default)]
pub struct AuthenticationConfig {
    pub jwt: Vec<JwtAuthenticator>,
    /// The exact paths on which a caller without credentials is anonymous; none for health and version.
    pub anonymous_paths: Option<Vec<String>>,
}

impl AuthenticationConfig {
    /// Checks a document that replaces `previous`. `own_issuer` is that of the cluster's service accounts.
    ///
    /// # Errors
    /// The first field that is wrong.
    pub fn parse(
        document: &Value,
        own_issuer: &str,
        previous: &AuthenticationConfig,
    ) -> Result<AuthenticationConfig, String> {
        let root = Section::document(document, &API_VERSIONS, KIND, &["jwt", "anonymous"])?;
        let mut jwt: Vec<JwtAuthenticator> = Vec::new();
        for item in root.get("jwt").items()? {
            let (new, url) = (JwtAuthenticator::parse(&item, &previous.jwt)?, item.get("issuer").get("url"));
            url.require(new.url() != own_issuer, "is the issuer of this cluster's service accounts")?;
            url.require(jwt.iter().all(|known| known.url() != new.url()), "duplicate")?;
            jwt.push(new);
        }
        let anonymous = root.get("anonymous");
        Ok(AuthenticationConfig {
            jwt,
            anonymous_paths: anonymous.is_set().then(|| anonymous_paths(&anonymous)).transpose()?,
        })
    }
}

fn anonymous_paths(section: &Section<'_>) -> Result<Vec<String>, String> {
    section.only(&["enabled", "conditions"])?;
    let conditions = section.get("conditions").items()?;
    let why = "expected enabled: false, or enabled: true with conditions that name the paths";
    section.require(section.get("enabled").flag(false)? != conditions.is_empty(), why)?;
    conditions.iter().map(|item| item.only(&["path"]).and(item.get("path").required()).map(str::to_owned)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use coracle_schema::patch::merge;
    use serde_json::json;

    fn parse(patch: &Value) -> Result<AuthenticationConfig, String> {
        let ca = rcgen::generate_simple_self_signed(["id".to_owned()]).unwrap().cert.pem();
        let jwt = json!({
            "issuer": { "url": "https://id", "audiences": ["k8s"], "certificateAuthority": ca },
            "claimValidationRules": [{ "claim": "hd", "requiredValue": "x" }],
            "claimMappings": { "username": { "claim": "email", "prefix": "" }, "groups": { "claim": "roles", "prefix": "id:" } },
            "userValidationRules": [{ "expression": "!user.username.startsWith('system:')", "message": "reserved" }],
        });
        let jwt = merge(jwt, patch.clone());
        let document = json!({ "apiVersion": API_VERSIONS[0], "kind": KIND, "jwt": [jwt] });
        AuthenticationConfig::parse(&document, "https://own", &AuthenticationConfig::default())
    }

    #[test]
    fn a_wrong_configuration_is_refused_with_its_field() {
        let username = |text| json!({ "claimMappings": { "username": { "claim": null, "expression": text } } });
        for (patch, expected) in [
            (json!({ "issuer": { "url": "http://id" } }), "jwt[0].issuer.url \"http://id\": expected an https"),
            (json!({ "issuer": { "url": "https://own" } }), "service accounts"),
            (json!({ "issuer": { "audiences": [] } }), "audiences: at least one"),
            (json!({ "issuer": { "audiences": ["a", "b"] } }), "audienceMatchPolicy"),
            (json!({ "userValidationRule": [] }), "jwt[0].userValidationRule: unknown field"),
            (json!({ "userValidationRules": [{ "expression": "user.name == ''" }] }), "undefined field"),
            (json!({ "claimMappings": { "groups": { "prefix": null } } }), "groups.prefix: required"),
            (json!({ "claimMappings": { "extra": [{ "key": "a.kubernetes.io/b" }] } }), "reserved"),
            (username("claims.email"), "email_verified"),
            (username("1"), "must evaluate to string"),
        ] {
            let error = parse(&patch).err().unwrap();
            assert!(error.contains(expected), "{error}");
        }
    }

    #[test]
    fn claims_name_a_user_only_when_every_check_passes() {
        let config = parse(&json!({})).unwrap();
        let user = |patch: Value| {
            let claims = json!({ "aud": ["a", "k8s"], "exp": 1001, "hd": "x", "email": "jane", "roles": "dev" });
            config.jwt[0].rules.user(&merge(claims, patch), 1000.0)
        };
        assert_eq!(user(json!({})).unwrap().to_value(), json!({ "username": "jane", "groups": ["id:dev"] }));
        for (patch, expected) in [
            (json!({ "aud": "other" }), "audience"),
            (json!({ "aud": null }), "audience"),
            (json!({ "exp": 999 }), "expired"),
            (json!({ "exp": null }), "expired"),
            (json!({ "nbf": 1061 }), "not valid yet"),
            (json!({ "hd": null }), "required claim hd"),
            (json!({ "email_verified": "true" }), "not verified"),
            (json!({ "email": "" }), "empty"),
            (json!({ "email": "system:admin" }), "reserved"),
            (json!({ "roles": [1] }), "list of strings"),
            (json!({ "roles": null, "_claim_names": { "roles": "a" } }), "distributed"),
        ] {
            let error = user(patch).unwrap_err();
            assert!(error.contains(expected), "{error}");
        }
    }
}
