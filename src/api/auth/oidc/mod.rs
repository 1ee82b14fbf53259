//! ID tokens of OpenID Connect issuers (KEP-3331).
//!
//! # Layout
//!
//! | file | what it holds |
//! | --- | --- |
//! | here | [`JwtAuthenticator`] |
//! | `issuer` | discovery, and when keys are fetched |
//! | [`jwks`] | keys and signatures |
//! | [`claims`] | validation rules and mappings |

pub mod claims;
mod issuer;
pub mod jwks;

use std::sync::Arc;

use coracle_apimachinery::clock;
use coracle_webhook::Dialer;

use self::claims::ClaimRules;
use self::issuer::Issuer;
use super::UserInfo;
use super::jwt::Unverified;
use crate::component_config::Section;

/// Accepts the tokens of one issuer.
pub struct JwtAuthenticator {
    issuer: Arc<Issuer>,
    /// Accepted values of `alg`, out of [`jwks::ALGORITHMS`].
    pub algorithms: Vec<String>,
    pub rules: ClaimRules,
}

impl JwtAuthenticator {
    /// Of an item of `jwt`. Keeps the keys that one of `previous` has fetched, so that a reload needs no issuer.
    pub(crate) fn parse(section: &Section<'_>, previous: &[JwtAuthenticator]) -> Result<JwtAuthenticator, String> {
        section.only(&["issuer", "claimValidationRules", "claimMappings", "userValidationRules"])?;
        let issuer = section.get("issuer");
        issuer.only(&["url", "discoveryURL", "certificateAuthority", "audiences", "audienceMatchPolicy"])?;
        let issuer = Issuer::parse(&issuer)?;
        let known = previous.iter().find(|known| known.issuer.location == issuer.location);
        Ok(JwtAuthenticator {
            issuer: known.map_or_else(|| Arc::new(issuer), |known| known.issuer.clone()),
            algorithms: jwks::ALGORITHMS.map(str::to_owned).into(),
            rules: ClaimRules::parse(section)?,
        })
    }

    /// The claim `iss` of its tokens.
    pub(crate) fn url(&self) -> &str {
        &self.issuer.location.url
    }

    /// Whether the claim `iss` names this issuer.
    pub(crate) fn is_issuer(&self, iss: &str) -> bool {
        issuer_url(iss) == self.url()
    }

    /// The user of a token whose `iss` is [`JwtAuthenticator::url`].
    pub(crate) async fn authenticate(&self, token: &str, dialer: &Dialer) -> Result<UserInfo, String> {
        let token = Unverified::parse(token).map_err(|error| error.to_string())?;
        if !self.algorithms.contains(&token.header.alg) {
            return Err(format!("id token signed with unsupported algorithm, expected {:?}", self.algorithms));
        }
        if !self.issuer.signed(&token, dialer).await {
            return Err("failed to verify id token signature".to_owned());
        }
        self.rules.user(&jwks::document(&token.claims)?, clock::timestamp().as_duration().as_secs_f64())
    }
}

/// Google alone may omit the scheme (OpenID Connect Core, 15.6.2).
fn issuer_url(iss: &str) -> &str {
    if iss == "accounts.google.com" { "https://accounts.google.com" } else { iss }
}

#[cfg(test)]
mod tests {
    #[test]
    fn only_googles_issuer_may_lack_its_scheme() {
        let urls = ["accounts.google.com", "id.example.com"].map(super::issuer_url);
        assert_eq!(urls, ["https://accounts.google.com", "id.example.com"]);
    }
}
