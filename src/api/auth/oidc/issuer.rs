//! An issuer and its keys, which are fetched when a token needs them: a server starts while its issuer is down, or is one of its pods.

use std::sync::Arc;
use std::time::{Duration, Instant};

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use coracle_webhook::{Client, ClientConfig, Dialer};
use http::Uri;
use parking_lot::RwLock;
use tokio::sync::{Mutex, OwnedMutexGuard};

use super::jwks::{self, KeySet};
use crate::component_config::Section;
use crate::jwt::Unverified;

const FETCH_TIMEOUT: Duration = Duration::from_secs(10);
/// Between two fetches, however many forged tokens arrive.
const MIN_INTERVAL: Duration = Duration::from_secs(2);
/// Keys that are in use are fetched again after this time, so that a withdrawn one ends.
const MAX_AGE: Duration = Duration::from_secs(300);

/// Where the keys come from.
#[derive(PartialEq, Eq)]
pub struct Location {
    /// The claim `iss`.
    pub url: String,
    discovery: String,
    /// PEM in base64; empty for the machine's authorities.
    ca_bundle: String,
}

/// An issuer, and what was last fetched from it.
pub struct Issuer {
    pub location: Location,
    keys: RwLock<KeySet>,
    /// From then on tokens wait for a fetch: no token has arrived that would have started one in time.
    stale_at: RwLock<Instant>,
    /// When the last fetch ended; locked during a fetch.
    fetched: Arc<Mutex<Option<Instant>>>,
}

impl Issuer {
    /// Of the field `issuer` of a JWT authenticator.
    pub fn parse(section: &Section<'_>) -> Result<Issuer, String> {
        let (url, given) = (https_url(&section.get("url"))?, section.get("discoveryURL"));
        let discovery = match given.is_set() {
            true => https_url(&given)?,
            false => format!("{}/.well-known/openid-configuration", url.trim_end_matches('/')),
        };
        let location =
            Location { url, discovery, ca_bundle: STANDARD.encode(section.get("certificateAuthority").text()?) };
        location.client(&location.discovery).map_err(|why| section.error(why))?;
        Ok(Issuer { location, keys: RwLock::default(), stale_at: RwLock::new(Instant::now()), fetched: Arc::default() })
    }

    /// Whether the issuer signed the token. Waits for the network only when no known key did, or the keys are stale.
    pub async fn signed(self: &Arc<Self>, token: &Unverified<'_>, dialer: &Dialer) -> bool {
        if Instant::now() < *self.stale_at.read() && self.keys.read().signed(token) {
            if let Ok(fetched) = self.fetched.clone().try_lock_owned() {
                self.refresh(fetched, MAX_AGE, dialer);
            }
            return true;
        }
        self.refresh(self.fetched.clone().lock_owned().await, MIN_INTERVAL, dialer);
        drop(self.fetched.lock().await);
        self.keys.read().signed(token)
    }

    /// Fetches the keys unless that was tried within `age`; in a task, so that a caller who hangs up does not cancel it.
    fn refresh(self: &Arc<Self>, mut fetched: OwnedMutexGuard<Option<Instant>>, age: Duration, dialer: &Dialer) {
        if fetched.is_some_and(|at| at.elapsed() < age) {
            return;
        }
        let (issuer, dialer) = (self.clone(), dialer.clone());
        coracle_tasks::spawn(async move {
            match issuer.location.fetch(&dialer).await {
                Ok(keys) => *issuer.keys.write() = keys,
                Err(error) => tracing::warn!(issuer = issuer.location.url, error, "fetching OIDC keys failed"),
            }
            *issuer.stale_at.write() = Instant::now() + 2 * MAX_AGE;
            *fetched = Some(Instant::now());
        });
    }
}

impl Location {
    fn client(&self, url: &str) -> Result<Client, String> {
        Client::new(&ClientConfig { url: Some(url.to_owned()), service: None, ca_bundle: Some(self.ca_bundle.clone()) })
    }

    /// OpenID Connect Discovery 1.0, section 4.
    async fn fetch(&self, dialer: &Dialer) -> Result<KeySet, String> {
        let discovery = jwks::document(&self.client(&self.discovery)?.get(dialer, FETCH_TIMEOUT).await?)?;
        if discovery["issuer"] != self.url {
            return Err(format!(
                "the discovery document belongs to the issuer {:.200}",
                discovery["issuer"].to_string()
            ));
        }
        let keys = self
            .client(discovery["jwks_uri"].as_str().unwrap_or_default())
            .map_err(|why| format!("jwks_uri: {why}"))?;
        KeySet::parse(&keys.get(dialer, FETCH_TIMEOUT).await?)
    }
}

fn https_url(field: &Section<'_>) -> Result<String, String> {
    let text = field.required()?;
    let is_https = |uri: Uri| {
        uri.scheme_str() == Some("https") && uri.authority().is_some_and(|host| !host.as_str().contains('@'))
    };
    field.require(
        text.parse().is_ok_and(is_https) && !text.contains(['?', '#']),
        "expected an https:// URL without user, query or fragment",
    )?;
    Ok(text.to_owned())
}
