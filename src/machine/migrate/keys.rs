//! k3s's CAs, service account keys and join tokens become the [supplied] keys of a new cluster.

use std::fs;
use std::io::{self, ErrorKind};
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use coracle_apimachinery::error_chain::explain;
use coracle_apimachinery::names::dns1123_subdomain;
use coracle_auth::pki::supplied::{self, AUTHORITIES, SECRETS, SERVICE_KEYS};
use coracle_auth::pki::{PkiError, files, server_leaf};
use coracle_common::join::token::{BadToken, JoinToken, SERVER_USER};
use coracle_common::join::{CaHash, Login, Token};
use coracle_common::pem;

use crate::installation::{Installation, Role};
use crate::report::Report;

/// Why k3s's keys cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum KeysError {
    #[error(transparent)]
    Pki(#[from] PkiError),
    #[error("access {}", .0.display())]
    File(PathBuf, #[source] io::Error),
    #[error(
        "k3s has no token on this machine; set `token` in its configuration to the content of a server's server/agent-token"
    )]
    NoToken,
    #[error("k3s's token")]
    Token(#[from] BadToken),
}

fn failed(path: &Path) -> impl FnOnce(io::Error) -> KeysError {
    move |error| KeysError::File(path.to_owned(), error)
}

fn secret_files() -> impl Iterator<Item = &'static str> {
    AUTHORITIES.into_iter().map(|[_, key]| key).chain([SERVICE_KEYS, SECRETS])
}

/// A new cluster would generate what is missing, and so lock out every client.
fn verify(folder: &Path) -> Result<(), KeysError> {
    for path in secret_files().map(|name| folder.join(name)) {
        fs::metadata(&path).map_err(failed(&path))?;
    }
    Ok(supplied::keys(folder, SystemTime::now()).map(drop)?)
}

/// Reports whether the keys of a server can be taken over.
pub fn check(k3s: &Installation, report: &mut Report) {
    if k3s.role != Role::Server {
        return;
    }
    let subject = "CAs, service account keys and join tokens";
    match verify(&k3s.data_dir.join("server")) {
        Ok(()) => report.unchanged("keys", subject, "kubeconfigs and tokens stay valid"),
        Err(error) => report.blocks(
            "keys-unusable",
            subject,
            explain(&error),
            "restore the file, or replace it with `k3s certificate rotate-ca`",
        ),
    }
}

/// Supplies the keys to the cluster that will be created in `data_dir`. Secrets are linked, so that Coracle holds them only sealed.
pub fn take_over(k3s: &Installation, data_dir: &Path) -> Result<(), KeysError> {
    supply(&k3s.data_dir.join("server"), data_dir)
}

fn supply(from: &Path, data_dir: &Path) -> Result<(), KeysError> {
    verify(from)?;
    finish(data_dir)?;
    let to = data_dir.join("server");
    for [name, _] in AUTHORITIES {
        let path = from.join(name);
        files::write_durably(&to.join(name), &fs::read(&path).map_err(failed(&path))?, 0o644)?;
    }
    for name in secret_files() {
        let link = to.join(name);
        let folder = link.parent().map_or(Ok(()), fs::create_dir_all);
        folder.and_then(|()| std::os::unix::fs::symlink(from.join(name), &link)).map_err(failed(&link))?;
    }
    Ok(())
}

/// Removes the links of [`take_over`].
pub fn finish(data_dir: &Path) -> Result<(), KeysError> {
    let mut links = secret_files().map(|name| data_dir.join("server").join(name)).filter(|path| path.is_symlink());
    links.try_for_each(|link| fs::remove_file(&link).map_err(failed(&link)))
}

/// The names in k3s's serving certificate, without those that every server has. k3s keeps each name that any server was ever given.
pub fn serving_names(k3s_data_dir: &Path) -> Vec<String> {
    let text = fs::read(k3s_data_dir.join("server/tls/dynamic-cert.json")).unwrap_or_default();
    let secret: serde_json::Value = serde_json::from_slice(&text).unwrap_or_default();
    let standard = server_leaf::server_names("cluster.local", "", &[], &[]);
    let annotations = secret["metadata"]["annotations"].as_object().into_iter().flatten();
    let names = annotations
        .filter(|(key, _)| key.starts_with("listener.cattle.io/cn-"))
        .filter_map(|(_, name)| Some(name.as_str()?.to_ascii_lowercase()));
    // Earlier versions added any name that a client sent.
    let is_valid =
        |name: &str| name.parse::<IpAddr>().is_ok() || dns1123_subdomain(name.trim_start_matches("*.")).is_empty();
    names.filter(|name| is_valid(name) && !standard.contains(name)).collect()
}

/// The token with which this machine joins Coracle. `configured` is k3s's setting, which only an agent needs.
pub fn join_token(k3s: &Installation, configured: Option<&str>) -> Result<String, KeysError> {
    token(k3s.role, &k3s.data_dir, configured)
}

fn token(role: Role, k3s: &Path, configured: Option<&str>) -> Result<String, KeysError> {
    let (path, login) = match role {
        Role::Server => {
            let secret = supplied::secrets(&k3s.join("server"))?.server.ok_or(KeysError::NoToken)?;
            (k3s.join("server/tls/server-ca.crt"), Login::User(SERVER_USER.to_owned(), secret))
        }
        Role::Agent => match JoinToken::parse(configured.ok_or(KeysError::NoToken)?)? {
            // k3s ignores the user in an agent's token. The exchange of a short token determines it.
            JoinToken::Full(Token { login: Login::User(_, secret), .. }) if JoinToken::parse(&secret).is_ok() => {
                return Ok(secret);
            }
            JoinToken::Short(secret) => return Ok(secret),
            JoinToken::Full(token) => (k3s.join("agent/server-ca.crt"), token.login),
        },
    };
    let text = fs::read_to_string(&path).map_err(failed(&path))?;
    let ca = pem::blocks(&text).next().ok_or_else(|| failed(&path)(ErrorKind::InvalidData.into()))?;
    Ok(Token { ca_hash: CaHash::of(&ca.der.into()), login }.to_text())
}

#[cfg(test)]
mod tests {
    use super::*;
    use coracle_auth::pki::ClusterKeys;

    #[test]
    fn the_names_that_k3s_has_collected_are_kept() {
        let k3s = tempfile::tempdir().unwrap();
        let secret = r#"{"metadata":{"annotations":{"listener.cattle.io/cn-__1-f16284":"::1","listener.cattle.io/fingerprint":"ab",
            "listener.cattle.io/cn-api.lan":"api.lan","listener.cattle.io/cn-a_b":"a b"}}}"#;
        files::write_durably(&k3s.path().join("server/tls/dynamic-cert.json"), secret.as_bytes(), 0o600).unwrap();
        assert_eq!(serving_names(k3s.path()), ["api.lan"]);
    }

    #[test]
    fn the_new_cluster_has_all_keys_of_k3s_or_is_not_created() {
        let (k3s, ours, now) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap(), SystemTime::now());
        let (old, from) = (ClusterKeys::generate(now).unwrap(), k3s.path().join("server"));
        let write = |name, text: &str| files::write_durably(&from.join(name), text.as_bytes(), 0o600).unwrap();
        for (ca, [certificate, key]) in
            [&old.server_ca, &old.client_ca, &old.request_header_ca].into_iter().zip(AUTHORITIES)
        {
            write(certificate, ca.certificate_pem());
            write(key, &ca.key_pem());
        }
        write(SECRETS, "secret,node,node,k3s:agent\nsecret,server,server,k3s:server\n");
        assert!(supply(&from, ours.path()).unwrap_err().to_string().ends_with(SERVICE_KEYS));
        write(SERVICE_KEYS, &old.service_account[0].to_pem());
        for _ in 0..2 {
            supply(&from, ours.path()).unwrap();
        }
        let new = supplied::keys(&ours.path().join("server"), now).unwrap();
        assert_eq!(new.client_ca.certificate(), old.client_ca.certificate());
        assert_eq!(new.service_account[0].key_id(), old.service_account[0].key_id());
        files::write_data_dir(ours.path(), &new).unwrap();
        finish(ours.path()).unwrap();
        let full = fs::read_to_string(ours.path().join("server/token")).unwrap();
        assert_eq!(token(Role::Server, k3s.path(), None).unwrap(), full.trim());
        assert_eq!(token(Role::Agent, k3s.path(), Some(&full.replace("::server:", "::node:"))).unwrap(), "secret");
        assert!(!ours.path().join("server").join(SERVICE_KEYS).exists() && verify(&from).is_ok());
    }
}
