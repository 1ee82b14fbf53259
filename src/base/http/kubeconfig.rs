//! The server, trust and credential of a kubeconfig's context.

use super::kubeconfig_file::{Cluster, Context, User};
use crate::connect::{Connector, Resolve};
use crate::proxy::Proxies;
use crate::tls::{self, ConfigError, OwnCertificate, Trust};
use base64::{Engine, engine::general_purpose::STANDARD};
use coracle_apimachinery::body::BoxError;
use coracle_schema::text;
use http::{HeaderValue, Uri};
use rustls::ClientConfig;
use rustls::pki_types::ServerName;
use std::fmt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// Why a kubeconfig cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum KubeconfigError {
    #[error("read {0}")]
    Read(text::Error),
    #[error("it is not a kubeconfig: {0}")]
    Syntax(#[from] text::Error),
    #[error("it has no {0}")]
    Missing(String),
    #[error("{0} is not supported")]
    Unsupported(&'static str),
    #[error("insecure-skip-tls-verify is not supported: name the server's CA in certificate-authority")]
    Insecure,
    #[error("{0} is damaged")]
    Damaged(&'static str),
    #[error("TLS: {0}")]
    Tls(#[from] ConfigError),
}

#[derive(Clone)]
enum Credential {
    None,
    Header(HeaderValue),
    /// Read for every request: somebody may replace it.
    TokenFile(PathBuf),
}

/// A kubeconfig that was checked and whose files were read.
#[derive(Clone)]
pub struct Kubeconfig {
    /// Where requests go.
    pub url: Uri,
    /// `None` for plain HTTP.
    pub tls: Option<(Arc<ClientConfig>, ServerName<'static>)>,
    credential: Credential,
}

impl fmt::Debug for Kubeconfig {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Kubeconfig").field("url", &self.url).finish_non_exhaustive()
    }
}

/// Data in the file itself, or in another one beside it.
fn bytes(
    data: Option<&String>,
    file: Option<&PathBuf>,
    name: &'static str,
) -> Result<Option<Vec<u8>>, KubeconfigError> {
    match (data.filter(|data| !data.is_empty()), file) {
        (Some(data), _) => {
            // `base64` wraps its output in lines.
            let data: String = data.split_whitespace().collect();
            STANDARD.decode(data).map(Some).map_err(|_| KubeconfigError::Damaged(name))
        }
        (None, Some(file)) => text::read_bytes(file).map(Some).map_err(KubeconfigError::Read),
        (None, None) => Ok(None),
    }
}

impl Kubeconfig {
    /// Reads a file and those that it names.
    ///
    /// # Errors
    /// It lacks something, asks for what is not supported, or switches the check of the server's certificate off.
    pub fn read(path: &Path) -> Result<Kubeconfig, KubeconfigError> {
        Kubeconfig::of(&Context::read(&[path.to_owned()], None)?)
    }

    /// Reads the files that a context names.
    ///
    /// # Errors
    /// As [`Kubeconfig::read`].
    pub fn of(Context { cluster, user, .. }: &Context) -> Result<Kubeconfig, KubeconfigError> {
        if cluster.insecure_skip_tls_verify {
            return Err(KubeconfigError::Insecure);
        }
        let unsupported = [
            (cluster.proxy_url.is_some(), "proxy-url"),
            (user.exec.is_some(), "exec"),
            (user.auth_provider.is_some(), "auth-provider"),
        ];
        if let Some((_, name)) = unsupported.into_iter().find(|(is_set, _)| *is_set) {
            return Err(KubeconfigError::Unsupported(name));
        }
        let (url, login) = split_login(&cluster.server).ok_or(KubeconfigError::Damaged("server"))?;
        let host = url.host().ok_or(KubeconfigError::Damaged("server"))?;
        let tls = match url.scheme_str() {
            Some("http") => None,
            Some("https") => {
                let name = cluster.tls_server_name.as_deref().unwrap_or(host).trim_matches(['[', ']']).to_owned();
                let name = ServerName::try_from(name).map_err(|_| KubeconfigError::Damaged("server"))?;
                Some((tls(cluster, user)?, name))
            }
            _ => return Err(KubeconfigError::Damaged("server")),
        };
        Ok(Kubeconfig { credential: credential(user, login)?, url, tls })
    }

    /// What the header `Authorization` says.
    ///
    /// # Errors
    /// The file with the token cannot be read.
    pub fn authorization(&self) -> Result<Option<HeaderValue>, BoxError> {
        match &self.credential {
            Credential::None => Ok(None),
            Credential::Header(value) => Ok(Some(value.clone())),
            Credential::TokenFile(path) => Ok(Some(bearer(&text::read_trimmed(path)?)?)),
        }
    }

    /// Opens connections to the server.
    ///
    /// # Errors
    /// TLS cannot be prepared.
    pub fn connector(&self, resolver: Arc<dyn Resolve>, proxies: Arc<Proxies>) -> Result<Connector, KubeconfigError> {
        let (config, name) = match self.tls.clone() {
            Some((config, name)) => (config, Some(name)),
            // The proxy may still need TLS.
            None => (tls::config(Trust::SystemAnd(Vec::new()), None)?, None),
        };
        let mut connector = Connector::new(resolver, proxies, config);
        connector.server_name = name;
        Ok(connector)
    }
}

/// The value of `Authorization` for a token.
///
/// # Errors
/// The token has characters that a header cannot carry.
pub fn bearer(token: &str) -> Result<HeaderValue, http::header::InvalidHeaderValue> {
    let mut value = HeaderValue::from_bytes(format!("Bearer {token}").as_bytes())?;
    value.set_sensitive(true);
    Ok(value)
}

/// The URL without its `user:password@`, which must not reach a log, and that pair decoded.
fn split_login(server: &str) -> Option<(Uri, Option<Vec<u8>>)> {
    let url: Uri = server.parse().ok()?;
    let Some((login, _)) = url.authority()?.as_str().rsplit_once('@') else { return Some((url, None)) };
    let mut pair: Vec<u8> = percent_encoding::percent_decode_str(login).collect();
    if !login.contains(':') {
        pair.push(b':');
    }
    Some((server.replacen(&format!("{login}@"), "", 1).parse().ok()?, Some(pair)))
}

/// As in client-go, the `login` of the URL counts only if the user has no credential for the header.
fn credential(user: &User, login: Option<Vec<u8>>) -> Result<Credential, KubeconfigError> {
    let damaged = |_| KubeconfigError::Damaged("the credential");
    if let Some(file) = &user.token_file {
        return Ok(Credential::TokenFile(file.clone()));
    }
    if let Some(token) = &user.token {
        return bearer(token).map(Credential::Header).map_err(damaged);
    }
    let own = user.username.as_ref().map(|name| format!("{name}:{}", user.password.as_deref().unwrap_or_default()));
    let Some(pair) = own.map(String::into_bytes).or(login) else { return Ok(Credential::None) };
    let pair = STANDARD.encode(pair);
    HeaderValue::from_str(&format!("Basic {pair}")).map(Credential::Header).map_err(damaged)
}

fn tls(cluster: &Cluster, user: &User) -> Result<Arc<ClientConfig>, KubeconfigError> {
    const CA: &str = "certificate-authority";
    let named = bytes(cluster.certificate_authority_data.as_ref(), cluster.certificate_authority.as_ref(), CA)?;
    let trust = Trust::of_bundle(&named.unwrap_or_default()).ok_or(KubeconfigError::Damaged(CA))?;
    const CHAIN: &str = "client-certificate";
    const KEY: &str = "client-key";
    let chain = bytes(user.client_certificate_data.as_ref(), user.client_certificate.as_ref(), CHAIN)?;
    let Some(chain) = chain else { return Ok(tls::config(trust, None)?) };
    let key = bytes(user.client_key_data.as_ref(), user.client_key.as_ref(), KEY)?;
    let key = key.ok_or_else(|| KubeconfigError::Missing(KEY.to_owned()))?;
    Ok(tls::config(trust, Some(&OwnCertificate::from_pem(&chain, &key)?))?)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(cluster: &str, user: &str) -> Result<Kubeconfig, KubeconfigError> {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("kubeconfig");
        let contexts = "contexts: [{name: c, context: {cluster: c, user: u}}]";
        let text = format!(
            "current-context: c\n{contexts}\nclusters: [{{name: c, cluster: {{{cluster}}}}}]\nusers: [{{name: u, user: {{{user}}}}}]\n"
        );
        std::fs::write(&file, text).unwrap();
        std::fs::write(dir.path().join("token"), "secret\n").unwrap();
        let config = Kubeconfig::read(&file)?;
        config.authorization().map_err(|_| KubeconfigError::Damaged("token"))?;
        Ok(config)
    }

    #[test]
    fn the_file_and_its_token_may_be_in_any_saved_form() {
        let dir = tempfile::tempdir().unwrap();
        let config = "current-context: c\ncontexts: [{name: c, context: {cluster: c, user: u}}]\npreferences:\n\
                      clusters: [{name: c, cluster: {server: 'http://a', insecure-skip-tls-verify: no}}]\n\
                      users: [{name: u, user: {tokenFile: token}}]\n---\n";
        for ((form, config), (_, token)) in text::saved_forms(config).into_iter().zip(text::saved_forms("secret\n")) {
            std::fs::write(dir.path().join("kubeconfig"), config).unwrap();
            std::fs::write(dir.path().join("token"), token).unwrap();
            let config = Kubeconfig::read(&dir.path().join("kubeconfig")).unwrap();
            assert_eq!(config.authorization().unwrap().unwrap(), "Bearer secret", "{form}");
        }
    }

    #[test]
    fn empty_values_are_unset_and_a_login_in_the_url_is_sent() {
        let config = read("server: 'https://a:b%40@c/t', tls-server-name: '', proxy-url: ''", "token: ''").unwrap();
        assert_eq!(config.authorization().unwrap().unwrap(), "Basic YTpiQA==");
        assert_eq!(config.url, "https://c/t");
        assert_eq!(read("server: 'http://a:b@c'", "token: t").unwrap().authorization().unwrap().unwrap(), "Bearer t");
    }

    #[test]
    fn contexts_and_users_may_be_missing() {
        let file = tempfile::NamedTempFile::new().unwrap();
        for (rest, header) in [
            ("users: [{user: {token: t}}]", Some(HeaderValue::from_static("Bearer t"))),
            ("current-context: c\ncontexts: [{name: c, context: {user: u}}]\nusers: []", None),
        ] {
            std::fs::write(&file, format!("clusters: [{{cluster: {{server: 'http://a'}}}}]\n{rest}")).unwrap();
            assert_eq!(Kubeconfig::read(file.path()).unwrap().authorization().unwrap(), header);
        }
    }

    #[test]
    fn what_cannot_be_done_is_refused_by_name() {
        assert!(read("server: 'http://a/x'", "tokenFile: token").is_ok());
        for (cluster, user, text) in [
            ("server: 'https://a', insecure-skip-tls-verify: true", "", "insecure-skip-tls-verify is not supported"),
            ("server: 'http://a'", "exec: {command: x}", "exec is not supported"),
            ("server: 'http://a', proxy-url: 'http://b'", "", "proxy-url is not supported"),
            ("server: 'ftp://a'", "", "server is damaged"),
            ("server: 'https://a', certificate-authority-data: eA==", "", "certificate-authority is damaged"),
        ] {
            let error = read(cluster, user).unwrap_err().to_string();
            assert!(error.contains(text), "{error}");
        }
    }
}
