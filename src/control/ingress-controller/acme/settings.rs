//! The CA and the account, checked.

use base64::prelude::{BASE64_URL_SAFE_NO_PAD, Engine};
use coracle_http::tls::Trust;
use instant_acme::ChallengeType;
use url::Url;

use super::dns::Provider;
use super::resolvers::{CertificateResolver, PROVIDER};
use super::zones::{Zone, is_within};

/// The values of `--acme-*`, or of one of Traefik's resolvers.
#[derive(Clone, Debug)]
pub struct AcmeSettings {
    /// The contact of the account.
    pub email: String,
    /// The URL of the CA's directory.
    pub directory: String,
    /// The roots of the CA's own HTTPS certificate.
    pub trust: Trust,
    /// Binds the ACME account to an existing account at the CA.
    pub external_account: Option<ExternalAccount>,
    pub zones: Vec<Zone>,
    pub resolver: CertificateResolver,
}

/// The flags do not change while the process runs.
impl PartialEq for AcmeSettings {
    fn eq(&self, other: &Self) -> bool {
        self.resolver == other.resolver
    }
}

impl AcmeSettings {
    /// Let's Encrypt.
    pub const DEFAULT_DIRECTORY: &str = instant_acme::LetsEncrypt::Production.url();

    /// Without a binding and without zones.
    pub fn new(email: String, directory: String, trust: Trust) -> Self {
        Self { email, directory, trust, external_account: None, zones: Vec::new(), resolver: <_>::default() }
    }

    /// # Errors
    /// The expected form.
    pub fn parse_email(text: &str) -> Result<String, &'static str> {
        let is_plain = |part: &str| {
            !part.is_empty() && part.bytes().all(|byte| byte.is_ascii_graphic() && !b"@,?<>:".contains(&byte))
        };
        match text.split_once('@') {
            Some((user, domain)) if is_plain(user) && is_plain(domain) => Ok(text.to_owned()),
            _ => Err("expected one address, such as \"admin@example.com\""),
        }
    }

    /// # Errors
    /// The expected form.
    pub fn parse_directory(text: &str) -> Result<String, &'static str> {
        match Url::parse(text) {
            Ok(url) if url.scheme() == "https" && url.username().is_empty() && url.password().is_none() => {
                Ok(url.into())
            }
            _ => Err("expected an https URL without credentials, such as \"https://ca.example.com/acme/directory\""),
        }
    }

    /// The most specific zone of a host.
    pub(crate) fn zone(&self, host: &str) -> Option<&Zone> {
        self.zones.iter().filter(|zone| is_within(host, &zone.name)).max_by_key(|zone| zone.name.len())
    }

    pub(super) fn provider(&self, host: &str) -> Option<&Provider> {
        self.resolver.provider.as_ref().or_else(|| self.zone(host)?.provider.as_ref())
    }

    pub(crate) fn challenge(&self, host: &str) -> ChallengeType {
        let has = |key| self.resolver.option(key).is_some();
        if has(PROVIDER) || self.provider(host).is_some() {
            ChallengeType::Dns01
        } else if has("tlschallenge") {
            ChallengeType::TlsAlpn01
        } else {
            ChallengeType::Http01
        }
    }

    /// Whether the CA is known to validate from the internet only.
    pub(crate) fn is_public(&self) -> bool {
        let is_public = |host: &str| host.ends_with(".letsencrypt.org") || host == "acme.zerossl.com";
        Url::parse(&self.directory).is_ok_and(|url| url.host_str().is_some_and(is_public))
    }
}

/// External account binding (RFC 8555, section 7.3.4).
#[derive(Clone)]
pub struct ExternalAccount {
    pub(crate) id: String,
    pub(crate) key: Vec<u8>,
}

impl ExternalAccount {
    /// Accepts the key in either alphabet of base64, with or without padding.
    ///
    /// # Errors
    /// The expected form, without the key.
    pub fn new(id: &str, key: &str) -> Result<Self, &'static str> {
        let key = BASE64_URL_SAFE_NO_PAD.decode(key.trim_end_matches('=').replace('+', "-").replace('/', "_"));
        let key = key.ok().filter(|key| !key.is_empty()).ok_or("expected a key in base64url")?;
        Ok(Self { id: id.to_owned(), key })
    }
}

impl std::fmt::Debug for ExternalAccount {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("ExternalAccount").field("id", &self.id).finish_non_exhaustive()
    }
}
