//! Flags of authentication and authorization, with the names and meaning of upstream's API server. The older flags are translated
//! into the structured configurations, so that both ways are checked and run by the same code.

use std::path::PathBuf;
use std::sync::Arc;

use clap::builder::BoolishValueParser;
use clap::{ArgAction, Args};
use coracle_auth::authn_config::{self, AuthenticationConfig};
use coracle_auth::authz_config::{self, AuthorizationConfig};
use coracle_auth::component_config::{self, API_VERSIONS};
use coracle_auth::oidc::jwks::ALGORITHMS;
use coracle_auth::service_account::TokenPolicy;
use coracle_auth::webhooks::VERSIONS;
use coracle_auth::webhooks::token::TokenWebhook;
use coracle_server::access::{AccessSettings, WatchedFile};
use coracle_server::security;
use serde_json::{Value, json};

use super::settings::Faults;

/// Who may call, and who decides what they may do. Combinations are checked after parsing, because parts of them may come from the
/// configuration file and from `--kube-apiserver-arg`.
#[derive(Debug, Args)]
#[command(next_help_heading = "Access")]
pub struct AccessArgs {
    /// AuthenticationConfiguration file with OIDC issuers and anonymous paths; reloaded when it changes
    #[arg(long, env = "CORACLE_AUTHENTICATION_CONFIG", value_name = "FILE")]
    authentication_config: Option<PathBuf>,
    /// URL of the OIDC issuer whose ID tokens are accepted; an alternative to --authentication-config
    #[arg(long, value_name = "URL")]
    oidc_issuer_url: Option<String>,
    /// Audience required in OIDC ID tokens
    #[arg(long, value_name = "ID")]
    oidc_client_id: Option<String>,
    /// CA certificates of the OIDC issuer (default: the system's CAs)
    #[arg(long, value_name = "FILE")]
    oidc_ca_file: Option<PathBuf>,
    /// OIDC claim containing the user name (default: sub)
    #[arg(long, value_name = "CLAIM")]
    oidc_username_claim: Option<String>,
    /// Prefix for OIDC user names; "-" disables it (default: the issuer's URL and "#", unless the claim is email)
    #[arg(long, value_name = "PREFIX")]
    oidc_username_prefix: Option<String>,
    /// OIDC claim containing the user's groups
    #[arg(long, value_name = "CLAIM")]
    oidc_groups_claim: Option<String>,
    /// Prefix for OIDC group names
    #[arg(long, value_name = "PREFIX")]
    oidc_groups_prefix: Option<String>,
    /// Claim required in OIDC ID tokens; may be repeated
    #[arg(long, value_name = "CLAIM=VALUE")]
    oidc_required_claim: Vec<String>,
    /// Signing algorithms accepted for OIDC ID tokens (default: RS256)
    #[arg(long, value_delimiter = ',', value_parser = ALGORITHMS, value_name = "ALG")]
    oidc_signing_algs: Vec<String>,
    /// Serve the health and version endpoints to clients without credentials
    #[arg(long, value_parser = BoolishValueParser::new(), num_args = 0..=1, require_equals = true, default_missing_value = "true", default_value = "true", action = ArgAction::Set)]
    anonymous_auth: bool,
    /// Kubeconfig of the webhook that authenticates unknown tokens
    #[arg(long, value_name = "FILE")]
    authentication_token_webhook_config_file: Option<PathBuf>,
    /// API version of the TokenReviews sent to the authentication webhook
    #[arg(long, default_value = "v1beta1", value_parser = VERSIONS, value_name = "VERSION")]
    authentication_token_webhook_version: String,
    /// How long to cache responses of the authentication webhook
    #[arg(long, default_value = "2m", value_parser = component_config::duration, value_name = "TIME")]
    authentication_token_webhook_cache_ttl: std::time::Duration,
    /// How long a token Secret listed by its ServiceAccount may remain unused before it is invalidated
    #[arg(long, default_value = "8760h", value_parser = component_config::duration, value_name = "TIME")]
    legacy_service_account_token_clean_up_period: std::time::Duration,
    /// AuthorizationConfiguration file with the chain of authorizers; reloaded when it changes
    #[arg(long, env = "CORACLE_AUTHORIZATION_CONFIG", value_name = "FILE")]
    authorization_config: Option<PathBuf>,
    /// Ordered list of authorizers; an alternative to --authorization-config (default: Node,RBAC)
    #[arg(long, value_delimiter = ',', value_parser = authz_config::TYPES, value_name = "MODE")]
    authorization_mode: Vec<String>,
    /// Kubeconfig of the authorization webhook, for --authorization-mode=Webhook
    #[arg(long, value_name = "FILE")]
    authorization_webhook_config_file: Option<String>,
    /// API version of the SubjectAccessReviews sent to the authorization webhook
    #[arg(long, hide = true, default_value = "v1beta1", value_parser = VERSIONS)]
    authorization_webhook_version: String,
    /// How long to cache responses of the authorization webhook that allow a request
    #[arg(long, hide = true)]
    authorization_webhook_cache_authorized_ttl: Option<String>,
    /// How long to cache responses of the authorization webhook that do not allow a request
    #[arg(long, hide = true)]
    authorization_webhook_cache_unauthorized_ttl: Option<String>,
}

impl AccessArgs {
    /// Reads and checks all files that the flags name.
    pub(super) fn check(&self, cluster_domain: &str, tokens: TokenPolicy, faults: &mut Faults) -> AccessSettings {
        let own_issuer = tokens.issuers.first().cloned().unwrap_or_else(|| security::issuer(cluster_domain));
        let mut settings = AccessSettings {
            tokens,
            no_anonymous: !self.anonymous_auth,
            legacy_token_period: self.legacy_service_account_token_clean_up_period,
            ..AccessSettings::default()
        };
        self.check_authentication(&own_issuer, &mut settings, faults);
        self.check_authorization(&mut settings, faults);
        if let Some(file) = &self.authentication_token_webhook_config_file {
            let (version, ttl) =
                (&self.authentication_token_webhook_version, self.authentication_token_webhook_cache_ttl);
            let webhook = TokenWebhook::new(file, version, ttl).map(Arc::new);
            settings.token_webhook =
                faults.check("authentication-token-webhook-config-file", &file.to_string_lossy(), webhook);
        }
        settings
    }

    fn check_authentication(&self, own_issuer: &str, settings: &mut AccessSettings, faults: &mut Faults) {
        let parse =
            |document: Value| AuthenticationConfig::parse(&document, own_issuer, &AuthenticationConfig::default());
        let mut config = None;
        if let Some(path) = &self.authentication_config {
            let file = settings.authentication_file.insert(WatchedFile::read(path.clone()));
            let document = if self.has_oidc() {
                Err("cannot be combined with the --oidc-* flags".to_owned())
            } else {
                file.content.clone()
            };
            config = faults.check("authentication-config", &path.to_string_lossy(), document.and_then(parse));
        } else if self.has_oidc() {
            let url = self.oidc_issuer_url.as_deref().unwrap_or_default();
            config = faults.check("oidc-issuer-url", url, self.oidc_document().and_then(parse));
            for jwt in config.iter_mut().flat_map(|config| &mut config.jwt) {
                let given = &self.oidc_signing_algs;
                jwt.algorithms = if given.is_empty() { vec!["RS256".to_owned()] } else { given.clone() };
            }
        }
        settings.authentication = Arc::new(config.unwrap_or_default());
    }

    fn has_oidc(&self) -> bool {
        let texts = [
            &self.oidc_issuer_url,
            &self.oidc_client_id,
            &self.oidc_username_claim,
            &self.oidc_username_prefix,
            &self.oidc_groups_claim,
            &self.oidc_groups_prefix,
        ];
        texts.into_iter().flatten().chain(&self.oidc_required_claim).chain(&self.oidc_signing_algs).next().is_some()
            || self.oidc_ca_file.is_some()
    }

    fn oidc_document(&self) -> Result<Value, String> {
        let (Some(url), Some(client)) = (&self.oidc_issuer_url, &self.oidc_client_id) else {
            return Err("the --oidc-* flags need both --oidc-issuer-url and --oidc-client-id".to_owned());
        };
        let read =
            |file: &PathBuf| coracle_schema::text::read_lossy(file).map_err(|error| format!("--oidc-ca-file {error}"));
        let ca = self.oidc_ca_file.as_ref().map(read).transpose()?;
        let claim = self.oidc_username_claim.as_deref().unwrap_or("sub");
        let prefix = match self.oidc_username_prefix.as_deref().unwrap_or_default() {
            "" if claim != "email" => format!("{url}#"),
            "-" => String::new(),
            prefix => prefix.to_owned(),
        };
        let rule = |pair: &String| match pair.split_once('=') {
            Some((claim, value)) => Ok(json!({ "claim": claim.trim(), "requiredValue": value.trim() })),
            None => Err(format!("--oidc-required-claim {pair:?}: expected CLAIM=VALUE")),
        };
        let jwt = json!({
            "issuer": { "url": url, "audiences": [client], "certificateAuthority": ca },
            "claimValidationRules": self.oidc_required_claim.iter().map(rule).collect::<Result<Value, _>>()?,
            "claimMappings": {
                "username": { "claim": claim, "prefix": prefix },
                "groups": { "claim": self.oidc_groups_claim, "prefix": self.oidc_groups_prefix.as_deref().unwrap_or("") },
            },
        });
        Ok(json!({ "apiVersion": API_VERSIONS[0], "kind": authn_config::KIND, "jwt": [jwt] }))
    }

    fn check_authorization(&self, settings: &mut AccessSettings, faults: &mut Faults) {
        let parse = |document: Value| AuthorizationConfig::parse(&document).map(Arc::new);
        let has_flags = !self.authorization_mode.is_empty() || self.authorization_webhook_config_file.is_some();
        if let Some(path) = &self.authorization_config {
            let file = settings.authorization_file.insert(WatchedFile::read(path.clone()));
            let document = if has_flags {
                Err("cannot be combined with the other --authorization-* flags".to_owned())
            } else {
                file.content.clone()
            };
            settings.authorization =
                faults.check("authorization-config", &path.to_string_lossy(), document.and_then(parse));
        } else if has_flags {
            let config = self.authorization_document().and_then(parse);
            settings.authorization = faults.check("authorization-mode", &self.authorization_mode.join(","), config);
        }
    }

    fn authorization_document(&self) -> Result<Value, String> {
        let file = &self.authorization_webhook_config_file;
        if self.authorization_mode.iter().any(|mode| mode == "Webhook") != file.is_some() {
            return Err("the Webhook mode and --authorization-webhook-config-file must be used together".to_owned());
        }
        let webhook = json!({
            "timeout": "30s",
            "failurePolicy": "NoOpinion",
            "subjectAccessReviewVersion": self.authorization_webhook_version,
            "authorizedTTL": self.authorization_webhook_cache_authorized_ttl,
            "unauthorizedTTL": self.authorization_webhook_cache_unauthorized_ttl,
            "connectionInfo": { "type": "KubeConfigFile", "kubeConfigFile": file },
        });
        let authorizer = |mode: &String| match mode.as_str() {
            "Webhook" => json!({ "type": mode, "name": "default", "webhook": webhook }),
            _ => json!({ "type": mode, "name": mode }),
        };
        let authorizers: Value = self.authorization_mode.iter().map(authorizer).collect();
        Ok(json!({ "apiVersion": API_VERSIONS[0], "kind": authz_config::KIND, "authorizers": authorizers }))
    }
}
