//! Source ranges and authentication, as annotations and Middlewares share them. Errors never quote a Secret's content.

use std::sync::Arc;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use coracle_apimachinery::address;
use http::{HeaderName, HeaderValue, Method, Uri};
use ipnet::IpNet;
use serde_json::Value;

use super::settings::BackendTrust;
use crate::builder::Builder;
use crate::excerpts::Omission;
use crate::filter::{AuthOptions, ExternalAuth, Filters, Refusal};
use crate::message::Message;
use crate::objects::{Kind, Objects};
use crate::resolve;
use crate::table::{Backend, Name, Protocol, Reuse};

/// Bytes of a Secret with users, in base64.
const USERS_SIZE_MAX: usize = 128 * 1024;
/// The proxy verifies no bcrypt hash of a higher cost.
const BCRYPT_COST_MAX: u8 = 14;

/// Addresses and ranges in CIDR notation. `None` if one is invalid, or if there are none.
pub(crate) fn ranges<'a>(items: impl Iterator<Item = &'a str>) -> Option<Vec<IpNet>> {
    let parse = |item: &str| address::parse_range(item).or_else(|| address::parse_ip(item).map(IpNet::from));
    let ranges: Vec<_> = items.map(|item| parse(item.trim()).map(|range| range.trunc())).collect::<Option<_>>()?;
    (!ranges.is_empty()).then_some(ranges)
}

pub(super) fn header_names<'a>(items: impl Iterator<Item = &'a str>) -> Option<Vec<HeaderName>> {
    items.map(|name| HeaderName::try_from(name).ok()).collect()
}

/// How a Secret holds its users.
#[derive(Clone, Copy)]
pub(super) enum UserFormat {
    /// An htpasswd file under the key `auth`.
    AuthFile,
    /// A key for each user, whose value is the hash.
    AuthMap,
    /// An htpasswd file under the only key, or a Secret of type `kubernetes.io/basic-auth`.
    Traefik,
}

/// The users of a Secret with their hashes.
pub(super) fn users(objects: &Objects, name: &Name, format: UserFormat) -> Result<Vec<(String, String)>, Message> {
    read_users(objects, name, format).map_err(|text| Message::about(Kind::Secret, name, text))
}

fn read_users(objects: &Objects, name: &Name, format: UserFormat) -> Result<Vec<(String, String)>, String> {
    let secret = objects.get(Kind::Secret, name).ok_or_else(|| format!("Secret {name} does not exist"))?;
    if crate::withheld::is_public_part(secret) {
        return Ok(Vec::new());
    }
    if let Some(omission) = Omission::of(secret, &|key| key == "auth" || !matches!(format, UserFormat::AuthFile)) {
        return Err(format!("Secret {name} {omission}"));
    }
    let data = || secret["data"].as_object().into_iter().flatten();
    if data().map(|(key, value)| key.len() + value.as_str().map_or(0, str::len)).sum::<usize>() > USERS_SIZE_MAX {
        return Err(format!(
            "Secret {name} is too large: users can take at most {} KiB",
            USERS_SIZE_MAX / 1024 * 3 / 4
        ));
    }
    let read = |key: &str| {
        let text = resolve::secret_data(secret, key).and_then(|bytes| String::from_utf8(bytes).ok());
        text.ok_or_else(|| format!("Secret {name} has no text under the key {key}"))
    };
    let keys: Vec<&String> = data().map(|(key, _)| key).collect();
    let users = match (format, keys.as_slice()) {
        (UserFormat::AuthFile, _) => htpasswd(&read("auth")?),
        (UserFormat::AuthMap, _) => {
            let user = |key: &&String| read(key).map(|hash| (key.to_string(), hash.trim().to_owned()));
            keys.iter().map(user).collect::<Result<_, _>>()?
        }
        (UserFormat::Traefik, _) if secret["type"] == "kubernetes.io/basic-auth" => {
            // The proxy takes only hashes, and the Secret holds the password in plain text anyway.
            let digest = ring::digest::digest(&ring::digest::SHA1_FOR_LEGACY_USE_ONLY, read("password")?.as_bytes());
            vec![(read("username")?, format!("{{SHA}}{}", STANDARD.encode(digest)))]
        }
        (UserFormat::Traefik, [key]) => {
            let file = read(key)?;
            let is_odd = |line: &str| !line.is_empty() && line.split(':').count() != 2;
            if file.lines().any(is_odd) {
                return Err(format!("each line of Secret {name} must be USER:HASH, without comments"));
            }
            htpasswd(&file)
        }
        (UserFormat::Traefik, _) => {
            return Err(format!("Secret {name} must have exactly one key, with an htpasswd file"));
        }
    };
    if users.is_empty() || !users.iter().all(|(_, hash)| is_supported(hash)) {
        return Err(format!(
            "Secret {name} must list users with hashes of bcrypt (cost up to {BCRYPT_COST_MAX}), MD5 or SHA-1; \
             create them with `htpasswd -nB USER`"
        ));
    }
    Ok(users)
}

fn htpasswd(file: &str) -> Vec<(String, String)> {
    let lines = file.lines().map(str::trim).filter(|line| !line.is_empty() && !line.starts_with('#'));
    let user = |line: &str| {
        let mut fields = line.split(':').map(str::to_owned);
        (fields.next().unwrap_or_default(), fields.next().unwrap_or_default())
    };
    lines.map(user).collect()
}

fn is_supported(hash: &str) -> bool {
    match ["$2a$", "$2b$", "$2y$"].iter().find_map(|prefix| hash.strip_prefix(prefix)) {
        Some(rest) => {
            rest.get(..2).and_then(|cost| cost.parse::<u8>().ok()).is_some_and(|cost| cost <= BCRYPT_COST_MAX)
        }
        None => ["$apr1$", "$1$", "{SHA}"].iter().any(|prefix| hash.starts_with(prefix)),
    }
}

/// A realm that can be quoted in `WWW-Authenticate`.
pub(super) fn realm(text: &str) -> String {
    text.chars().filter(|c| (' '..='~').contains(c) && !matches!(c, '"' | '\\')).collect()
}

/// The CA certificates in a Secret. One without `ca.crt` pins its own `tls.crt`, which suits self-signed servers.
pub(super) fn roots(objects: &Objects, name: &Name) -> Result<Vec<u8>, Message> {
    roots_in(objects, Kind::Secret, name)
}

/// The same for a Secret or a ConfigMap.
pub(super) fn roots_in(objects: &Objects, kind: Kind, name: &Name) -> Result<Vec<u8>, Message> {
    let fault = |text: &str| Message::about(kind, name, format!("{} {name} {text}", kind.names().1));
    let object: &Value = objects.get(kind, name).ok_or_else(|| fault("does not exist"))?;
    let keys = ["ca.crt", "tls.ca", "tls.crt"];
    let mut values = keys.into_iter().filter_map(|key| match kind {
        Kind::Secret => resolve::secret_data(object, key),
        _ => object["data"][key].as_str().map(Vec::from),
    });
    let pem = values.find(|pem| !pem.is_empty()).filter(|pem| resolve::parse_certificates(pem).is_some());
    pem.ok_or_else(|| match Omission::of(object, &|key| keys.contains(&key)) {
        Some(omission) => fault(&omission.to_string()),
        None => fault("has no certificates in PEM under ca.crt or tls.crt"),
    })
}

/// The Service that the host of an authentication URL may name, as a pod in `namespace` would resolve it.
pub(super) fn service_of_url(url: &str, namespace: &str) -> Option<Name> {
    let uri: Uri = url.parse().ok()?;
    let host = uri.host()?.to_ascii_lowercase();
    match host.split('.').collect::<Vec<_>>()[..] {
        [service] => Some(Name::new(namespace, service)),
        [service, namespace] => Some(Name::new(namespace, service)),
        _ => resolve::service_of_host(&host).map(|(name, _)| name),
    }
}

/// External authentication by a GET request to `url`. The error does not quote the URL, whose query may hold a token.
pub(super) fn external_auth(
    builder: &Builder<'_>,
    namespace: &str,
    url: &str,
    trust: &BackendTrust,
) -> Result<ExternalAuth, String> {
    let invalid = || "must be an http or https URL without a user name".to_owned();
    let uri: Uri = url.parse().map_err(|_| invalid())?;
    let authority = uri.authority().filter(|it| !it.as_str().contains('@')).ok_or_else(invalid)?;
    if authority.as_str().contains('$') {
        return Err("can have no variable in its host, except $host in a rule with an exact host".to_owned());
    }
    let (is_tls, default_port) = match uri.scheme_str() {
        Some("http") => (false, 80),
        Some("https") => (true, 443),
        _ => return Err(invalid()),
    };
    let (host, port) = (authority.host(), authority.port_u16().unwrap_or(default_port));
    let is_short = host.split('.').count() <= 2;
    let service =
        service_of_url(url, namespace).filter(|name| is_short && builder.objects.get(Kind::Service, name).is_some());
    let qualified =
        service.map(|name| format!("{}.{}.svc.{}", name.name, name.namespace, builder.options.cluster_domain));
    let target = resolve::host_target(builder.objects, builder.options, qualified.as_deref().unwrap_or(host), port)?;
    let tls = is_tls.then(|| Arc::new(trust.clone().into_tls(host.trim_matches(['[', ']']))));
    Ok(ExternalAuth {
        backend: Backend {
            weight: 1,
            label: None,
            target: Some(target),
            protocol: Protocol::Http1,
            reuse: Reuse::Shared,
            tls,
            filters: Filters::default(),
        },
        host: HeaderValue::from_str(authority.as_str()).map_err(|_| invalid())?,
        path_and_query: uri.query().map_or_else(|| uri.path().to_owned(), |query| format!("{}?{query}", uri.path())),
        method: Some(Method::GET),
        request_headers: Vec::new(),
        response_headers: Vec::new(),
        refusal: Refusal::Forward,
        options: AuthOptions::default(),
    })
}
