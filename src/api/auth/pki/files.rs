//! What the server writes for people and tools: copies of the CA certificates, the join tokens, kubeconfigs. All by rename,
//! so that a reader sees the old file or the new one, and only when something changed.

use super::cluster_keys::bundle;
use super::{ClusterKeys, LeafRequest, PkiError, Usage};
use crate::jwt;
use base64::{Engine, engine::general_purpose::STANDARD};
use coracle_common::join::token::{AGENT_USER, CaHash, Login, SERVER_USER, Token};
use std::io::Write;
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, SystemTime};

/// A kubeconfig is written anew when its certificate ends within this time.
const RENEW_BEFORE: Duration = Duration::from_secs(120 * 24 * 60 * 60);
/// It is also written anew when it was issued by a clock that was further ahead than this.
const MAX_SKEW: Duration = Duration::from_secs(7 * 24 * 60 * 60);

/// Numbers the temporary files, because the start and a rotation can write the same file at once.
static WRITES: AtomicU64 = AtomicU64::new(0);

fn failed(path: &Path) -> impl FnOnce(std::io::Error) -> PkiError + '_ {
    move |source| PkiError::File { path: path.to_owned(), source }
}

/// Writes `bytes` to `path` through a temporary file in the same directory, synced before and after the rename.
/// Directories that are missing are made with mode 0700.
pub fn write_durably(path: &Path, bytes: &[u8], mode: u32) -> Result<(), PkiError> {
    replace(path, bytes, mode, coracle_tasks::disk::sync)
}

fn replace(
    path: &Path,
    bytes: &[u8],
    mode: u32,
    sync: fn(&std::fs::File) -> std::io::Result<()>,
) -> Result<(), PkiError> {
    let dir = path.parent().filter(|dir| !dir.as_os_str().is_empty()).unwrap_or(Path::new("."));
    std::fs::DirBuilder::new().recursive(true).mode(0o700).create(dir).map_err(failed(dir))?;
    let mut temporary = path.as_os_str().to_owned();
    let number = WRITES.fetch_add(1, Ordering::Relaxed);
    temporary.push(format!(".{}.{number}.tmp", std::process::id()));
    let temporary = PathBuf::from(temporary);
    let written = (|| {
        let _ = std::fs::remove_file(&temporary);
        let mut file = std::fs::OpenOptions::new().write(true).create_new(true).mode(mode).open(&temporary)?;
        // The umask may have taken bits that the caller asked for.
        file.set_permissions(std::fs::Permissions::from_mode(mode))?;
        file.write_all(bytes)?;
        sync(&file)?;
        std::fs::rename(&temporary, path)?;
        sync(&std::fs::File::open(dir)?)
    })();
    if written.is_err() {
        let _ = std::fs::remove_file(&temporary);
    }
    written.map_err(failed(path))
}

/// [`write_durably`], unless the file holds just that already.
pub fn write_if_changed(path: &Path, bytes: &[u8], mode: u32) -> Result<(), PkiError> {
    if holds(path, bytes, mode) { Ok(()) } else { write_durably(path, bytes, mode) }
}

/// The same without waiting for the disk, for files that every start derives from the record again.
fn write_copy(path: &Path, bytes: &[u8], mode: u32) -> Result<(), PkiError> {
    if holds(path, bytes, mode) { Ok(()) } else { replace(path, bytes, mode, |_| Ok(())) }
}

fn holds(path: &Path, bytes: &[u8], mode: u32) -> bool {
    let same_mode = std::fs::metadata(path).is_ok_and(|m| m.permissions().mode() & 0o7777 == mode);
    same_mode && std::fs::read(path).is_ok_and(|old| old == bytes)
}

/// Writes `server/tls/{server-ca,client-ca,request-header-ca}.crt`, `server/{token,node-token,agent-token}` under
/// `data_dir`. Private keys of the authorities are not among them: they exist on disk only sealed.
pub fn write_data_dir(data_dir: &Path, keys: &ClusterKeys) -> Result<(), PkiError> {
    let server = data_dir.join("server");
    for (name, roots) in [
        ("server-ca.crt", keys.server_roots()),
        ("client-ca.crt", keys.client_roots()),
        ("request-header-ca.crt", keys.request_header_roots()),
    ] {
        write_copy(&server.join("tls").join(name), bundle(&roots).as_bytes(), 0o644)?;
    }
    for (name, user, secret) in [
        ("token", SERVER_USER, &keys.server_secret),
        // k3s has the server token under this name too, and playbooks read it there.
        ("node-token", SERVER_USER, &keys.server_secret),
        ("agent-token", AGENT_USER, &keys.agent_secret),
    ] {
        let token = format!("{}\n", join_token(keys, user, secret));
        write_copy(&server.join(name), token.as_bytes(), 0o600)?;
    }
    Ok(())
}

/// The full join token for one of the cluster's secrets.
#[must_use]
pub fn join_token(keys: &ClusterKeys, user: &str, secret: &str) -> String {
    let ca_hash = CaHash::of_pem(keys.server_ca.certificate_pem());
    Token { ca_hash, login: Login::User(user.to_owned(), secret.to_owned()) }.to_text()
}

/// Whom a kubeconfig logs in.
pub struct KubeconfigUser<'a> {
    /// CN of the client certificate.
    pub name: &'a str,
    /// O of the client certificate.
    pub group: Option<&'a str>,
    /// The name of the cluster, the user and the context in the file; printable ASCII.
    pub context: &'a str,
}

/// The administrator of the cluster: member of `system:masters`.
pub const ADMIN: KubeconfigUser<'static> =
    KubeconfigUser { name: "system:admin", group: Some(crate::identity::SYSTEM_MASTERS), context: DEFAULT_CONTEXT };
const DEFAULT_CONTEXT: &str = "default";

/// A kubeconfig with a fresh client certificate, all credentials inline, one context.
pub fn kubeconfig(
    keys: &ClusterKeys,
    server_url: &str,
    user: &KubeconfigUser<'_>,
    now: SystemTime,
) -> Result<String, PkiError> {
    let request = LeafRequest { common_name: user.name, organization: user.group, names: &[], usage: Usage::Client };
    let leaf = keys.client_ca.issue(&request, now)?;
    let ca = STANDARD.encode(bundle(&keys.server_roots()));
    let intermediates = keys.client_intermediates().iter().map(|der| jwt::pem("CERTIFICATE", der)).collect::<String>();
    let chain = format!("{}{intermediates}{}", leaf.certificate_pem, keys.client_ca.certificate_pem());
    let chain = STANDARD.encode(chain);
    let key = STANDARD.encode(leaf.key_pem());
    let cluster = serde_json::json!({"certificate-authority-data": ca, "server": server_url});
    let credential = serde_json::json!({"client-certificate-data": chain, "client-key-data": key});
    render((user.context, cluster), (user.context, credential))
}

/// A kubeconfig with a bearer token. Its user and context are named `USER@CLUSTER`, so that several can be merged.
pub struct TokenKubeconfig<'a> {
    /// Name of the cluster.
    pub cluster: &'a str,
    /// Where the client connects.
    pub server_url: &'a str,
    /// The name that the client expects in the server's certificate, if not the host of the URL.
    pub tls_server_name: Option<&'a str>,
    /// Name of the user.
    pub user: &'a str,
    /// The credential.
    pub token: &'a str,
}

impl TokenKubeconfig<'_> {
    /// The text of the file.
    pub fn render(&self, keys: &ClusterKeys) -> Result<String, PkiError> {
        let ca = STANDARD.encode(bundle(&keys.server_roots()));
        let mut cluster = serde_json::json!({"certificate-authority-data": ca, "server": self.server_url});
        if let Some(name) = self.tls_server_name {
            cluster["tls-server-name"] = name.into();
        }
        let name = format!("{}@{}", self.user, self.cluster);
        render((self.cluster, cluster), (&name, serde_json::json!({"token": self.token})))
    }
}

/// A kubeconfig of one named cluster and one named user, whose name is also that of the context.
fn render(cluster: (&str, serde_json::Value), user: (&str, serde_json::Value)) -> Result<String, PkiError> {
    let config = serde_json::json!({
        "apiVersion": "v1",
        "clusters": [{"cluster": cluster.1, "name": cluster.0}],
        "contexts": [{"context": {"cluster": cluster.0, "user": user.0}, "name": user.0}],
        "current-context": user.0,
        "kind": "Config",
        "users": [{"name": user.0, "user": user.1}],
    });
    serde_yaml::to_string(&config).map_err(PkiError::Kubeconfig)
}

/// Writes the kubeconfig to `path` with `mode` unless the file there still serves: same server, same authorities,
/// certificate good for months.
pub fn write_kubeconfig(
    path: &Path,
    mode: u32,
    keys: &ClusterKeys,
    server_url: &str,
    user: &KubeconfigUser<'_>,
    now: SystemTime,
) -> Result<(), PkiError> {
    // Without a configured name, one that the user gave the context with kubectl stays.
    let has_name = |text: &str| {
        let name = field(text, "current-context").map(|name| name.trim_matches(['"', '\'']));
        user.context == DEFAULT_CONTEXT || name == Some(user.context)
    };
    if std::fs::read_to_string(path).is_ok_and(|text| has_name(&text) && still_serves(&text, keys, server_url, now)) {
        let metadata = std::fs::metadata(path).map_err(failed(path))?;
        if metadata.permissions().mode() & 0o7777 != mode {
            std::fs::set_permissions(path, std::fs::Permissions::from_mode(mode)).map_err(failed(path))?;
        }
        return Ok(());
    }
    // A new file replaces nothing, and the start after a power cut writes it again.
    let write = if path.exists() { write_durably } else { write_copy };
    write(path, kubeconfig(keys, server_url, user, now)?.as_bytes(), mode)
}

/// Renews the credentials in the kubeconfig at `path`, if they are of this cluster and their end is near, they are not valid yet, or
/// other authorities sign or are trusted now. What else a user did to the file stays.
pub fn renew_kubeconfig(
    path: &Path,
    mode: u32,
    keys: &ClusterKeys,
    server_url: &str,
    user: &KubeconfigUser<'_>,
    now: SystemTime,
) -> Result<(), PkiError> {
    let Ok(text) = coracle_schema::text::read(path) else { return Ok(()) };
    let Some(good) = good_for_months(&text, keys, now) else { return Ok(()) };
    if good && !has_outdated_ca(&text, keys) {
        return Ok(());
    }
    let fresh = kubeconfig(keys, server_url, user, now)?;
    let mut renewed = text.clone();
    for name in ["certificate-authority-data", "client-certificate-data", "client-key-data"] {
        // A CA of the user's own, of a proxy before the servers say, is not ours to replace.
        let ours = name != "certificate-authority-data" || has_outdated_ca(&text, keys);
        if let (Some(old), Some(new), true) =
            (field(&text, name).filter(|old| !old.is_empty()), field(&fresh, name), ours)
        {
            renewed = renewed.replacen(old, new, 1);
        }
    }
    write_durably(path, renewed.as_bytes(), mode)
}

/// Whether the kubeconfig trusts authorities of this cluster, but not just those that are trusted now.
fn has_outdated_ca(text: &str, keys: &ClusterKeys) -> bool {
    let Some(trusted) = decoded(text, "certificate-authority-data") else { return false };
    let ours = keys.server_roots();
    trusted != bundle(&ours) && ours.iter().any(|ca| trusted.contains(ca.certificate_pem()))
}

fn field<'a>(text: &'a str, name: &str) -> Option<&'a str> {
    text.lines().find_map(|line| line.trim().strip_prefix(name)?.strip_prefix(':')).map(str::trim)
}

fn decoded(text: &str, name: &str) -> Option<String> {
    STANDARD.decode(field(text, name)?).ok().and_then(|bytes| String::from_utf8(bytes).ok())
}

/// Whether the certificate of a kubeconfig is by the CA that signs now, and valid now and for months; none if it is not from this
/// cluster.
fn good_for_months(text: &str, keys: &ClusterKeys, now: SystemTime) -> Option<bool> {
    use rustls_pki_types::pem::PemObject;
    let chain = decoded(text, "client-certificate-data")?;
    let issuer = keys.client_roots().into_iter().find(|ca| chain.ends_with(ca.certificate_pem()))?;
    if issuer.certificate_pem() != keys.client_ca.certificate_pem() {
        return Some(false);
    }
    let leaf = rustls_pki_types::CertificateDer::from_pem_slice(chain.as_bytes()).ok()?;
    let (from, until) = super::authority::validity(&leaf)?;
    let is_from_future = from > now || until > now + super::authority::LEAF_LIFETIME + MAX_SKEW;
    Some(!is_from_future && until > now + RENEW_BEFORE)
}

fn still_serves(text: &str, keys: &ClusterKeys, server_url: &str, now: SystemTime) -> bool {
    field(text, "server") == Some(server_url)
        && decoded(text, "client-key-data").is_some_and(|key| key.trim_end().ends_with("END PRIVATE KEY-----"))
        && decoded(text, "certificate-authority-data").as_deref() == Some(&*bundle(&keys.server_roots()))
        && good_for_months(text, keys, now) == Some(true)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn mode(path: &Path) -> u32 {
        std::fs::metadata(path).unwrap().permissions().mode() & 0o777
    }

    #[test]
    fn concurrent_writes_of_one_file_all_succeed() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("kubeconfig");
        std::thread::scope(|scope| {
            for _ in 0..4 {
                scope.spawn(|| (0..10).for_each(|_| write_durably(&path, b"whole", 0o600).unwrap()));
            }
        });
        assert_eq!(std::fs::read(&path).unwrap(), b"whole");
        assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 1);
    }

    #[test]
    fn a_kubeconfig_is_kept_while_it_serves_and_replaced_when_not() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("sub/coracle.yaml");
        let now = SystemTime::now();
        let keys = ClusterKeys::generate(now).unwrap();
        let write = |mode, url: &str, now| {
            write_kubeconfig(&path, mode, &keys, url, &ADMIN, now).unwrap();
            std::fs::read_to_string(&path).unwrap()
        };
        let first = write(0o600, "https://127.0.0.1:6443", now);
        assert_eq!(mode(&path), 0o600);
        assert_eq!(write(0o644, "https://127.0.0.1:6443", now), first);
        assert_eq!(mode(&path), 0o644);
        let moved = write(0o600, "https://127.0.0.1:7443", now);
        assert_ne!(moved, first);
        let later = write(0o600, "https://127.0.0.1:7443", now + Duration::from_secs(300 * 86_400));
        assert_ne!(later, moved);
        assert_eq!(std::fs::read_dir(path.parent().unwrap()).unwrap().count(), 1, "no temporary file stays");
    }

    #[test]
    fn a_kubeconfig_is_renewed_when_its_end_is_near_and_not_before() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("coracle.yaml");
        let now = SystemTime::now();
        let day = Duration::from_secs(86_400);
        let url = "https://127.0.0.1:6443";
        let keys = ClusterKeys::generate(now).unwrap();
        let renew = |keys: &ClusterKeys, now| {
            renew_kubeconfig(&path, 0o600, keys, url, &ADMIN, now).unwrap();
            std::fs::read_to_string(&path).ok()
        };
        assert_eq!(renew(&keys, now), None, "what is not there does not appear");
        write_kubeconfig(&path, 0o600, &keys, url, &ADMIN, now).unwrap();
        let edited = std::fs::read_to_string(&path).unwrap().replace("127.0.0.1", "192.0.2.7");
        std::fs::write(&path, &edited).unwrap();
        std::fs::set_permissions(&path, std::fs::Permissions::from_mode(0o644)).unwrap();
        assert_eq!(renew(&keys, now + 200 * day).as_deref(), Some(&*edited));
        assert_eq!(mode(&path), 0o644);
        let other = ClusterKeys::generate(now).unwrap();
        assert_eq!(renew(&other, now + 400 * day).as_deref(), Some(&*edited), "another cluster's");
        for then in [now + 400 * day, now] {
            let renewed = renew(&keys, then).unwrap();
            assert_eq!(good_for_months(&renewed, &keys, then), Some(true));
            assert_ne!(renewed, edited);
        }
    }

    #[test]
    fn a_kubeconfig_follows_the_authorities_and_keeps_what_its_user_did() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("coracle.yaml");
        let (now, url) = (SystemTime::now(), "https://127.0.0.1:6443");
        let mut keys = ClusterKeys::generate(now).unwrap();
        write_kubeconfig(&path, 0o600, &keys, url, &ADMIN, now).unwrap();
        let edited = std::fs::read_to_string(&path).unwrap().replace("127.0.0.1", "192.0.2.7");
        std::fs::write(&path, edited).unwrap();
        let renewed = |keys: &ClusterKeys| {
            renew_kubeconfig(&path, 0o600, keys, url, &ADMIN, now).unwrap();
            let text = std::fs::read_to_string(&path).unwrap();
            assert!(text.contains("server: https://192.0.2.7:6443"), "{text}");
            assert_eq!(decoded(&text, "certificate-authority-data").unwrap(), bundle(&keys.server_roots()));
            assert_eq!(good_for_months(&text, keys, now), Some(true));
            text
        };
        keys.begin_rotation(jiff::Timestamp::now(), Duration::from_secs(60), false).unwrap();
        keys.add_authorities(now).unwrap();
        let trusting = renewed(&keys);
        keys.use_new_authorities(jiff::Timestamp::now()).unwrap();
        let issued = renewed(&keys);
        assert_ne!(issued, trusting);
        assert_eq!(renewed(&keys), issued, "nothing is left to do");
        keys.retire_old_authorities();
        assert_ne!(renewed(&keys), issued);
    }

    #[test]
    fn tokens_are_private_and_name_the_ca() {
        let dir = tempfile::tempdir().unwrap();
        let keys = ClusterKeys::generate(SystemTime::now()).unwrap();
        write_data_dir(dir.path(), &keys).unwrap();
        let token = std::fs::read_to_string(dir.path().join("server/agent-token")).unwrap();
        let token = Token::parse(&token).unwrap();
        let bundle = std::fs::read_to_string(dir.path().join("server/tls/server-ca.crt")).unwrap();
        assert_eq!(token.ca_hash, CaHash::of_pem(&bundle));
        assert!(token.login == Login::User("node".to_owned(), keys.agent_secret.clone()));
        assert_eq!(mode(&dir.path().join("server/token")), 0o600);
    }
}
