//! What OIDC issuers, their users and review webhooks send, and the files that configure them.

use std::sync::LazyLock;

use coracle_auth::authn_config::{AuthenticationConfig, KIND};
use coracle_auth::authz_config::AuthorizationConfig;
use coracle_auth::component_config::API_VERSIONS;
use coracle_auth::jwt::Unverified;
use coracle_auth::oidc::jwks::KeySet;
use coracle_auth::webhooks::{access, read_status, token};
use serde_json::{Value, json};

use super::{Target, shape};
use crate::budget::Budget;

static CONFIG: LazyLock<AuthenticationConfig> = LazyLock::new(|| {
    let ca = rcgen::generate_simple_self_signed(["id".to_owned()]).unwrap().cert.pem();
    let jwt = json!({
        "issuer": { "url": "https://id", "audiences": ["k8s"], "certificateAuthority": ca },
        "claimMappings": { "username": { "claim": "email", "prefix": "" }, "groups": { "expression": "claims.groups" } },
    });
    let document = json!({ "apiVersion": API_VERSIONS[0], "kind": KIND, "jwt": [jwt] });
    AuthenticationConfig::parse(&document, "", &AuthenticationConfig::default()).unwrap()
});

/// The input is a key set, with tokens to verify by it, and claims.
fn oidc(bytes: &[u8]) {
    let keys = KeySet::parse(bytes).unwrap_or_default();
    let document: Value = serde_json::from_slice(bytes).unwrap_or_default();
    for algorithm in ["RS256", "ES256"] {
        let token = Unverified::parse(document["tokens"][algorithm].as_str().unwrap_or_default());
        let _ = token.map(|token| keys.signed(&token));
    }
    let _ = CONFIG.jwt[0].rules.user(&document, 0.0);
}

pub const OIDC: Target = Target {
    name: "oidc",
    run: oidc,
    budget: Budget { heap: (256 << 10, 512), time: (500_000, 200) },
    words: &[
        "\"kty\":\"RSA\",",
        "\"kty\":\"EC\",",
        "\"nbf\":1e308,",
        "\"email_verified\":",
        "\"_claim_names\":",
        "AAAA",
    ],
    shapes: &[
        shape("{\"keys\":[", "{\"kty\":\"RSA\",\"n\":\"AQAB\",\"e\":\"AQAB\"},", "{}]}"),
        shape("{\"aud\":\"k8s\",\"exp\":1,\"email\":\"a\",\"groups\":[", "\"g#\",", "\"g\"]}"),
    ],
};

/// The input is the response of an authentication or authorization webhook.
fn review(bytes: &[u8]) {
    let Some(status) = read_status(bytes) else { return };
    let decision = access::decision(&status);
    assert!(!(decision.allowed && decision.denied));
    let wanted = ["k8s".to_owned()];
    if let Ok(Some(accepted)) = token::accepted(&status, &wanted, &[]) {
        assert!(!accepted.user.name.is_empty() && accepted.audiences == wanted);
    }
}

pub const REVIEW: Target = Target {
    name: "review",
    run: review,
    budget: Budget { heap: (64 << 10, 512), time: (100_000, 200) },
    words: &["\"denied\":true,", "\"error\":\"e\",", "\"audiences\":[],", "\"username\":\"\","],
    shapes: &[shape(
        r#"{"status":{"authenticated":true,"user":{"username":"u","extra":{"#,
        r##""k#":["v"],"##,
        r#""k":[]}}}}"#,
    )],
};

/// The input is an AuthenticationConfiguration or an AuthorizationConfiguration.
fn access_config(bytes: &[u8]) {
    let document: Value = serde_json::from_slice(bytes).unwrap_or_default();
    let _ = AuthenticationConfig::parse(&document, "https://own", &CONFIG);
    let _ = AuthorizationConfig::parse(&document);
}

pub const ACCESS_CONFIG: Target = Target {
    name: "access_config",
    run: access_config,
    // An issuer without its own authority loads those of the machine.
    budget: Budget { heap: (4 << 20, 1024), time: (20_000_000, 2000) },
    words: &[
        "\"expression\":\"claims.sub\",",
        "\"prefix\":\"\",",
        "\"authorizedTTL\":\"99999999999h\",",
        "\"type\":\"Webhook\",",
    ],
    shapes: &[],
};
