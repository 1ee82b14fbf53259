//! `coracle kubeconfig`: issues, lists and revokes credentials for other machines. The tokens are in
//! [`coracle_auth::pki::user_tokens`].

use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use coracle_apimachinery::clock;
use coracle_apimachinery::error_chain::explain;
use coracle_apimachinery::ordering::Order;
use coracle_apimachinery::status::Status;
use coracle_auth::identity::SYSTEM_AUTHENTICATED;
use coracle_auth::pki::files::{self, TokenKubeconfig};
use coracle_auth::pki::user_tokens::{Grant, MAX_NAMES, MAX_TTL, NewToken};
use coracle_auth::pki::{ClusterKeys, PkiError, record};
use http::StatusCode;
use jiff::Timestamp;
use rustls_pki_types::ServerName;
use serde::{Deserialize, Serialize};

use super::admin::Admin;
use super::cluster::Cluster;
use super::{api_address, revocation};

/// A name in every serving certificate, against which clients verify a server that they reach under an unlisted name.
pub const TLS_SERVER_NAME: &str = "kubernetes";
/// The cluster's name in the file unless one is configured: `default` would collide with other clusters on a laptop.
const CLUSTER_NAME: &str = "coracle";

/// A request for a kubeconfig.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct IssueRequest {
    /// Name of the user.
    pub user: String,
    /// Its groups.
    pub groups: Vec<String>,
    /// Lifetime of the credential.
    pub ttl_seconds: u64,
    /// Where the client reaches the API, if not at the default address.
    pub server: Option<String>,
}

/// A credential without its secret.
#[derive(Debug, Serialize, Deserialize)]
pub struct Credential {
    /// Names it for revocation and in audit events.
    pub id: String,
    /// Its identity and lifetime.
    #[serde(flatten)]
    pub grant: Grant,
}

/// A new kubeconfig.
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Issued {
    /// The credential in it.
    pub credential: Credential,
    /// The file, which contains the secret.
    pub kubeconfig: String,
    /// The URL in it.
    pub server: String,
    /// The host of that URL, if the serving certificate does not cover it.
    pub uncovered_host: Option<String>,
}

/// The credentials to revoke: those with these IDs, and all of this user.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct RevokeRequest {
    /// IDs of credentials.
    pub ids: Vec<String>,
    /// Name of a user.
    pub user: Option<String>,
}

/// The result of a revocation.
#[derive(Debug, Serialize, Deserialize)]
pub struct Revoked {
    /// The revoked credentials.
    pub credentials: Vec<Credential>,
    /// Servers that have not confirmed it; they enforce it when they have caught up.
    pub unconfirmed: Vec<String>,
}

/// Issues a kubeconfig. Every reachable server accepts it when this returns.
///
/// # Errors
/// 400 for an invalid request; 409 during `rotate-ca --now`, or when the list is full.
pub async fn issue(admin: &Admin, request: IssueRequest) -> Result<Issued, Status> {
    let grant = check(&request, clock::timestamp()).map_err(Status::bad_request)?;
    let server = request.server.unwrap_or_else(|| default_url(admin));
    let (server, host) = parse_server(&server, admin.settings.port).map_err(Status::bad_request)?;
    let cluster = &admin.cluster;
    let token = NewToken::generate().map_err(Status::internal)?;
    change(cluster, |keys| match keys.rotation.as_ref().is_some_and(|rotation| rotation.early) {
        true => Err(PkiError::Rotating),
        false => keys.user_tokens.add(&token, grant.clone(), keys.generation),
    })
    .await?;
    tracing::info!(id = token.id, user = grant.user, groups = ?grant.groups, "issued a kubeconfig");
    let uncovered_host = (!admin.leaf.covers(&host)).then(|| host.to_str().into_owned());
    let configured = Some(admin.settings.kubeconfig_name.as_str()).filter(|name| *name != files::ADMIN.context);
    let file = TokenKubeconfig {
        cluster: configured.unwrap_or(CLUSTER_NAME),
        server_url: &server,
        tls_server_name: uncovered_host.is_some().then_some(TLS_SERVER_NAME),
        user: &grant.user,
        token: &token.text,
    };
    let kubeconfig = file.render(&cluster.keyring.keys.current()).map_err(Status::internal)?;
    Ok(Issued { credential: Credential { id: token.id, grant }, kubeconfig, server, uncovered_host })
}

/// The valid credentials, oldest first.
///
/// # Errors
/// 503 without a leader.
pub async fn list(cluster: &Cluster) -> Result<Vec<Credential>, Status> {
    cluster.node.read_barrier().await.map_err(|error| Status::unavailable(explain(&error)))?;
    let keys = cluster.keyring.current().map_err(Status::internal)?;
    let credential = |(id, grant): (&str, &Grant)| Credential { id: id.to_owned(), grant: grant.clone() };
    let mut all: Vec<Credential> = keys.user_tokens.list(clock::timestamp()).map(credential).collect();
    all.order_by_key(|credential| credential.grant.created);
    Ok(all)
}

/// Revokes all selected credentials, or none.
///
/// # Errors
/// 404 if an ID or the user has no valid credential.
pub async fn revoke(cluster: &Cluster, request: &RevokeRequest) -> Result<Revoked, Status> {
    let selects =
        |id: &str, grant: &Grant| request.ids.iter().any(|one| one == id) || request.user.as_ref() == Some(&grant.user);
    let mut credentials = list(cluster).await?;
    credentials.retain(|one| selects(&one.id, &one.grant));
    let unknown = |what: String| {
        let why = format!("there is no valid kubeconfig {what}, so nothing was revoked: see `coracle kubeconfig list`");
        Status::new(StatusCode::NOT_FOUND, "NotFound", why)
    };
    if let Some(id) = request.ids.iter().find(|id| credentials.iter().all(|one| one.id != **id)) {
        return Err(unknown(format!("with the ID {id:?}")));
    }
    if let Some(user) = request.user.as_ref().filter(|user| credentials.iter().all(|one| one.grant.user != **user)) {
        return Err(unknown(format!("for the user {user:?}")));
    }
    let remove = |keys: &mut ClusterKeys| {
        keys.user_tokens.revoke(selects);
        Ok(())
    };
    let unconfirmed = change(cluster, remove).await?;
    for Credential { id, grant } in &credentials {
        tracing::warn!(id, user = grant.user, "revoked a kubeconfig");
    }
    Ok(Revoked { credentials, unconfirmed })
}

/// Changes the record and waits for the other servers; returns the names of those that have not confirmed it.
async fn change(
    cluster: &Cluster,
    apply: impl Fn(&mut ClusterKeys) -> Result<(), PkiError>,
) -> Result<Vec<String>, Status> {
    let conflict = |why: String| Status::new(StatusCode::CONFLICT, "Conflict", why);
    record::change(&cluster.node, &cluster.keyring.cluster_key, apply).await.map_err(|error| match error {
        PkiError::TooManyUserTokens => conflict(error.to_string()),
        PkiError::Rotating => conflict(
            "`coracle certificate rotate-ca --now` is in progress and revokes all kubeconfigs: retry when \
             `coracle certificate rotate-ca --status` shows that it has finished"
                .to_owned(),
        ),
        error => Status::unavailable(explain(&error)),
    })?;
    let revision = cluster.keyring.take_over().map_err(Status::internal)?.unwrap_or_default();
    Ok(revocation::unconfirmed_servers(cluster, revision).await)
}

/// The cluster's API address, else the address of this server that is most likely to be reachable from outside.
fn default_url(admin: &Admin) -> String {
    let settings = &admin.settings;
    let bound = Some(settings.bind_address).filter(|ip| !ip.is_unspecified() && settings.advertise_address.is_none());
    match settings.node.external_ips.first().copied().or(bound) {
        Some(ip) if settings.api_address.is_empty() => format!("https://{}", SocketAddr::new(ip, settings.port)),
        _ => api_address::url(settings, &admin.cluster),
    }
}

fn check(request: &IssueRequest, now: Timestamp) -> Result<Grant, String> {
    let IssueRequest { user, groups, ttl_seconds, .. } = request;
    let length: usize = groups.iter().chain([user]).map(|name| name.len() + 1).sum();
    if length > MAX_NAMES {
        return Err(format!("--user and --group: the names take {length} bytes; the limit is {MAX_NAMES}"));
    }
    for (flag, name) in groups.iter().map(|group| ("--group", group)).chain([("--user", user)]) {
        if name.is_empty() || name.trim() != name || name.contains(char::is_control) {
            return Err(format!("{flag} {name:?}: expected a name without control characters or surrounding spaces"));
        }
    }
    // Nodes, service accounts and controllers have credentials with their own rules of revocation.
    if user.starts_with("system:") && user != files::ADMIN.name {
        return Err(format!(
            "--user {user:?}: names that begin with system: are reserved; for a service account use `kubectl create token`"
        ));
    }
    let ttl = Duration::from_secs(*ttl_seconds);
    if ttl.is_zero() || ttl > MAX_TTL {
        let days = ttl_seconds / 86_400;
        let given = if days > 0 && ttl_seconds % 86_400 == 0 { format!("{days}d") } else { format!("{ttl_seconds}s") };
        return Err(format!("--ttl {given}: expected a lifetime between 1s and {}d", MAX_TTL.as_secs() / 86_400));
    }
    let mut groups: Vec<String> = groups.iter().filter(|group| *group != SYSTEM_AUTHENTICATED).cloned().collect();
    groups.sort();
    groups.dedup();
    let created = Timestamp::from_second(now.as_second()).map_err(|error| error.to_string())?;
    let expires = created.checked_add(ttl).map_err(|error| error.to_string())?;
    Ok(Grant { user: user.clone(), groups, created, expires })
}

/// The URL and its host. A bare host gets the API's `port`; a URL without a port means 443, as it does for kubectl.
fn parse_server(text: &str, port: u16) -> Result<(String, ServerName<'static>), String> {
    let expected = "expected HOST, HOST:PORT or https://HOST[:PORT]";
    if text.contains('@') {
        return Err(format!("--server contains a user name or password: {expected}"));
    }
    let invalid = || format!("--server {text:?}: {expected}");
    let (authority, default_port) = match text.split_once("://") {
        Some((scheme, rest)) if scheme.eq_ignore_ascii_case("https") => (rest, None),
        Some(_) => return Err(invalid()),
        None => (text, Some(port)),
    };
    let authority = authority.strip_suffix('/').unwrap_or(authority);
    let (host, port) = match authority.rsplit_once(':') {
        Some((host, port)) if !host.contains(':') || host.ends_with(']') => {
            (host, Some(port.parse::<u16>().ok().filter(|port| *port != 0).ok_or_else(invalid)?))
        }
        _ => (authority, default_port),
    };
    let host = host.strip_prefix('[').and_then(|host| host.strip_suffix(']')).unwrap_or(host).to_ascii_lowercase();
    let in_url = match host.parse::<IpAddr>() {
        Ok(ip) if ip.is_unspecified() => return Err(invalid()),
        Ok(IpAddr::V6(ip)) => format!("[{ip}]"),
        _ => host.clone(),
    };
    let name = ServerName::try_from(host).map_err(|_| invalid())?;
    Ok((format!("https://{in_url}{}", port.map(|port| format!(":{port}")).unwrap_or_default()), name))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_server_is_a_host_or_an_https_url() {
        for (text, url, host) in [
            ("k8s.example.com", "https://k8s.example.com:6443", "k8s.example.com"),
            ("HTTPS://K8s.Example.com/", "https://k8s.example.com", "k8s.example.com"),
            ("192.0.2.1:16443", "https://192.0.2.1:16443", "192.0.2.1"),
            ("2001:db8::1", "https://[2001:db8::1]:6443", "2001:db8::1"),
            ("[2001:db8::1]", "https://[2001:db8::1]:6443", "2001:db8::1"),
            ("https://[2001:db8::1]:443", "https://[2001:db8::1]:443", "2001:db8::1"),
        ] {
            let (found, name) = parse_server(text, 6443).unwrap();
            assert_eq!((found.as_str(), &*name.to_str()), (url, host));
        }
        for text in ["", "http://a", "https://", "a:0", "a:65536", "a:", "https://a/path", "a b", "a\nb", "0.0.0.0"] {
            assert!(parse_server(text, 6443).unwrap_err().contains("expected HOST"), "{text}");
        }
        assert!(!parse_server("https://me:s3cret@a", 6443).unwrap_err().contains("s3cret"));
    }

    #[test]
    fn names_and_lifetimes_of_kubeconfigs_are_bounded() {
        let now = Timestamp::constant(1_800_000_000, 5);
        let grant = |user: &str, groups: &[&str], ttl_seconds| {
            let groups = groups.iter().map(ToString::to_string).collect();
            check(&IssueRequest { user: user.to_owned(), groups, ttl_seconds, server: None }, now)
        };
        let good = grant("Jane Doe@example.com", &["b", SYSTEM_AUTHENTICATED, "a", "b"], 60).unwrap();
        assert_eq!((good.groups, good.expires.as_second()), (vec!["a".to_owned(), "b".to_owned()], 1_800_000_060));
        assert!(grant(files::ADMIN.name, &["system:masters"], MAX_TTL.as_secs()).is_ok());
        assert!(grant(&"a".repeat(MAX_NAMES - 1), &[], 1).is_ok());
        for (result, message) in [
            (grant(&"a".repeat(MAX_NAMES - 2), &["b"], 1), "the limit is 512"),
            (grant("", &[], 1), "--user \"\""),
            (grant("a", &["x\ny"], 1), "--group \"x\\ny\""),
            (grant("system:node:n1", &["system:nodes"], 1), "reserved"),
            (grant("a", &[], 0), "between 1s and 365d"),
            (grant("a", &[], MAX_TTL.as_secs() + 1), "between 1s and 365d"),
        ] {
            assert!(result.unwrap_err().contains(message), "{message}");
        }
    }
}
