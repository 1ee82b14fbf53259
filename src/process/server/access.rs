//! The configured authenticators and authorizers: put in force at the start, and again when their files change.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use coracle_admission::manifests::Directory;
use coracle_auth::authn::External;
use coracle_auth::authn_config::AuthenticationConfig;
use coracle_auth::authz_config::AuthorizationConfig;
use coracle_auth::component_config;
use coracle_auth::webhooks::token::TokenWebhook;
use serde_json::Value;
use tokio_util::sync::CancellationToken;

use super::security::Security;

const POLL_INTERVAL: Duration = Duration::from_secs(2);

/// What the command line decided about who may call.
#[derive(Clone, Default)]
pub struct AccessSettings {
    pub authentication: Arc<AuthenticationConfig>,
    pub authentication_file: Option<WatchedFile>,
    /// `--anonymous-auth=false`, which outlasts reloads.
    pub no_anonymous: bool,
    /// How service account tokens are issued.
    pub tokens: coracle_auth::service_account::TokenPolicy,
    pub token_webhook: Option<Arc<TokenWebhook>>,
    /// How long a legacy token may be unused before it is cleaned up.
    pub legacy_token_period: Duration,
    pub authorization: Option<Arc<AuthorizationConfig>>,
    pub authorization_file: Option<WatchedFile>,
}

impl std::fmt::Debug for AccessSettings {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("AccessSettings").finish_non_exhaustive()
    }
}

/// A configuration file and its last reading.
#[derive(Clone)]
pub struct WatchedFile {
    path: PathBuf,
    pub content: Result<Value, String>,
}

impl WatchedFile {
    /// Reads it for the first time.
    pub fn read(path: PathBuf) -> WatchedFile {
        WatchedFile { content: component_config::read(&path), path }
    }

    /// What `parse` makes of the file, if it has changed and is good.
    fn reload<T>(&mut self, parse: impl FnOnce(&Value) -> Result<T, String>) -> Option<Arc<T>> {
        let content = component_config::read(&self.path);
        if content == self.content {
            return None;
        }
        self.content = content.clone();
        let (file, parsed) = (self.path.display(), content.and_then(|document| parse(&document)));
        match &parsed {
            Ok(_) => tracing::info!(%file, "configuration reloaded"),
            Err(error) => tracing::error!(%file, error, "failed to reload the configuration; keeping the previous one"),
        }
        parsed.ok().map(Arc::new)
    }
}

impl AccessSettings {
    /// Puts them in force.
    pub fn apply(&self, security: &Security) {
        let dialer = security.admission.dialer().clone();
        if let Some(config) = &self.authorization {
            security.authorizer.configure(config.clone(), dialer.clone());
        }
        let (config, webhook) = (self.authentication.clone(), self.token_webhook.clone());
        security.authenticator.configure(External { config, webhook, no_anonymous: self.no_anonymous, dialer });
    }

    /// Follows the files and the static manifests of admission, if there are any, until `shutdown`.
    pub async fn follow(&mut self, security: Security, shutdown: CancellationToken) {
        let manifests = security.admission.manifests();
        let has_files =
            self.authentication_file.is_some() || self.authorization_file.is_some() || !manifests.is_empty();
        while has_files && shutdown.run_until_cancelled(tokio::time::sleep(POLL_INTERVAL)).await.is_some() {
            coracle_tasks::workers::off_workers(|| {
                self.reload(security.tokens.issuer());
                manifests.iter().for_each(Directory::reload);
            });
            self.apply(&security);
        }
    }

    fn reload(&mut self, own_issuer: &str) {
        let parse = |document: &Value| AuthenticationConfig::parse(document, own_issuer, &self.authentication);
        if let Some(config) = self.authentication_file.as_mut().and_then(|file| file.reload(parse)) {
            self.authentication = config;
        }
        if let Some(config) = self.authorization_file.as_mut().and_then(|file| file.reload(AuthorizationConfig::parse))
        {
            self.authorization = Some(config);
        }
    }
}
