//! Traefik's certificate resolvers. Each has its own account.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use coracle_apimachinery::client::resource::{CONFIG_MAPS, SECRETS};
use coracle_apimachinery::client::{ApiError, Client, Target};
use coracle_apimachinery::duration;
use coracle_apimachinery::json::{items, text, text_at};
use coracle_apimachinery::ordering::Order;
use coracle_http::tls::Trust;
use coracle_routes::owners::SYSTEM_NAMESPACE;
use coracle_routes::tls::RESOLVED_PREFIX;
use coracle_routes::{Objects, cluster};
use serde_json::Value;

use super::Need;
use super::dns::{Environment, Provider};
use super::issued::Issued;
use super::order::Failure;
use super::settings::{AcmeSettings, ExternalAccount};
use crate::records;

pub(super) const PROVIDER: &str = "dnschallenge.provider";
const DELAY: [&str; 2] = ["dnschallenge.propagation.delaybeforechecks", "dnschallenge.delaybeforecheck"];
const UNCHECKED: [&str; 3] = [
    "dnschallenge.propagation.disablechecks",
    "dnschallenge.propagation.disableanschecks",
    "dnschallenge.disablepropagationcheck",
];
const OTHERS: &str = "email caserver storage httpchallenge httpchallenge.entrypoint tlschallenge dnschallenge \
                      dnschallenge.provider dnschallenge.resolvers eab.kid eab.hmacencoded";
/// All other orders wait meanwhile.
const MAX_DELAY: Duration = Duration::from_secs(600);
/// Secrets that are kept although no route needs them.
const MAX_UNUSED: usize = 200;

/// The settings by the name of the resolver. Those of the flags have the empty name, and stand in for a resolver that is not defined.
pub(crate) type Issuers = BTreeMap<String, Arc<AcmeSettings>>;

/// A resolver as the chart's values define it. The default stands for the flags.
#[derive(Clone, Default, PartialEq)]
pub struct CertificateResolver {
    pub(crate) name: String,
    options: BTreeMap<String, String>,
    env: Value,
    env_from: Value,
    /// Set by [`complete`].
    pub(super) provider: Option<Provider>,
}

impl std::fmt::Debug for CertificateResolver {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_tuple("CertificateResolver").field(&self.name).finish_non_exhaustive()
    }
}

impl CertificateResolver {
    /// `None` also for one that is switched off.
    pub(super) fn option(&self, key: &str) -> Option<&str> {
        self.options.get(key).map(String::as_str).filter(|value| !matches!(*value, "" | "false"))
    }

    /// The options that have no effect.
    pub(crate) fn ignored(&self) -> Vec<&str> {
        let is_known = |key: &str| OTHERS.split(' ').chain(DELAY).chain(UNCHECKED).any(|known| known == key);
        self.options.keys().map(String::as_str).filter(|key| !is_known(key)).collect()
    }

    /// Changes with the options, which thereby ends the waits. It is empty for the flags.
    pub(super) fn version(&self) -> String {
        if self.name.is_empty() {
            String::new()
        } else {
            super::issued::digest(format!("{:?}{}", self.options, self.env).as_bytes())
        }
    }
}

/// A resolver has the zones and the trust of the `flags`, and their CA unless it names one.
pub(crate) fn issuers(objects: &Objects, flags: Option<&AcmeSettings>) -> Issuers {
    let (mut issuers, (env, env_from)) = (Issuers::new(), cluster::environment(objects));
    issuers.extend(flags.map(|flags| (String::new(), Arc::new(flags.clone()))));
    for cluster::Resolver { name, options } in cluster::resolvers(objects) {
        let default =
            || AcmeSettings::new(String::new(), AcmeSettings::DEFAULT_DIRECTORY.into(), Trust::SystemAnd(Vec::new()));
        let mut settings = flags.cloned().unwrap_or_else(default);
        settings.resolver = CertificateResolver {
            name: name.clone(),
            options,
            env: env.clone(),
            env_from: env_from.clone(),
            provider: None,
        };
        if let Some(directory) = settings.resolver.option("caserver").filter(|it| *it != settings.directory) {
            (settings.directory, settings.external_account) = (directory.to_owned(), None);
        }
        issuers.insert(name, Arc::new(settings));
    }
    issuers
}

/// Adds what depends on the environment. It is read for each attempt, so a new credential needs no restart.
pub(super) async fn complete(client: &Client, settings: &AcmeSettings) -> Result<AcmeSettings, Failure> {
    let (resolver, mut complete) = (&settings.resolver, settings.clone());
    let variables = environment(client, resolver).await?;
    let invalid = |key: &str, why: &str| {
        let remedy = "correct the HelmChartConfig kube-system/traefik, or the Secrets that its env names";
        Failure::fault(format!("{key} of the certificate resolver {}: {why}", resolver.name), remedy)
    };
    let expand = |text: String, (name, value): (&String, &String)| text.replace(&format!("$({name})"), value.trim());
    let option = |key: &str| resolver.option(key).map(|text| variables.iter().fold(text.to_owned(), expand));
    if let Some(email) = option("email") {
        complete.email = AcmeSettings::parse_email(&email).map_err(|why| invalid("email", why))?;
    }
    if let Some(url) = option("caserver") {
        complete.directory = AcmeSettings::parse_directory(&url).map_err(|why| invalid("caServer", why))?;
    }
    if let Some(id) = option("eab.kid") {
        let account = ExternalAccount::new(&id, &option("eab.hmacencoded").unwrap_or_default());
        complete.external_account = Some(account.map_err(|why| invalid("eab.hmacEncoded", why))?);
    }
    if let Some(name) = option(PROVIDER) {
        let provider = Provider::new(&name, &mut variables.clone());
        let provider =
            complete.resolver.provider.insert(provider.map_err(|why| invalid("dnsChallenge", &why.to_string()))?);
        provider.resolvers.extend(
            option("dnschallenge.resolvers").iter().flat_map(|all| all.split(',')).map(|it| it.trim().to_owned()),
        );
        provider.is_checked = UNCHECKED.into_iter().find_map(option).is_none();
        if let Some(text) = DELAY.into_iter().find_map(option) {
            let delay = text.parse().ok().map(Duration::from_secs).or_else(|| duration::parse_unsigned(&text));
            provider.delay = delay
                .filter(|it| *it <= MAX_DELAY)
                .ok_or_else(|| invalid("delayBeforeChecks", "expected up to 10m"))?;
        }
    }
    Ok(complete)
}

/// The variables that Traefik's container would have. Those of missing objects are absent.
async fn environment(client: &Client, resolver: &CertificateResolver) -> Result<Environment, ApiError> {
    let mut variables = Environment::new();
    for entry in items(&resolver.env_from).chain(items(&resolver.env)).collect::<Vec<_>>() {
        let (name, from) = (text(entry, "name"), &entry["valueFrom"]);
        variables.extend(entry["value"].as_str().map(|value| (name.to_owned(), value.to_owned())));
        let secret = entry.get("secretRef").or(from.get("secretKeyRef"));
        let Some(source) = secret.or(entry.get("configMapRef")).or(from.get("configMapKeyRef")) else { continue };
        let resource = if secret.is_some() { &SECRETS } else { &CONFIG_MAPS };
        let object = records::read(client, resource, &records::own(text(source, "name"))).await?.unwrap_or_default();
        for (key, _) in object["data"]
            .as_object()
            .into_iter()
            .flatten()
            .filter(|(key, _)| name.is_empty() || source["key"] == **key)
        {
            let value = match secret {
                Some(_) => String::from_utf8_lossy(&records::member(&object, key).unwrap_or_default()).into_owned(),
                None => text(&object["data"], key).to_owned(),
            };
            variables.insert(
                if name.is_empty() { format!("{}{key}", text(entry, "prefix")) } else { name.to_owned() },
                value,
            );
        }
    }
    Ok(variables)
}

/// Deletes the oldest Secrets of resolvers that no route needs. The namespaces that requested them cannot.
pub(super) async fn prune(client: &Client, needs: &[Need]) -> Result<(), ApiError> {
    let scan = client.scan(Target::all(SECRETS.collection(SYSTEM_NAMESPACE))).metadata_only();
    let unused = scan.project(|secret: Value| {
        let name = text_at(&secret, "/metadata/name");
        let is_unused = name.starts_with(RESOLVED_PREFIX) && needs.iter().all(|need| need.secret.name != name);
        is_unused.then(|| (text_at(&secret, "/metadata/creationTimestamp").to_owned(), name.to_owned()))
    });
    let mut unused = unused.await?.skip_unreadable();
    unused.order_by(|a, b| b.cmp(a));
    for (_, name) in unused.into_iter().skip(MAX_UNUSED) {
        // A certificate that the administrator has put there is never among the needs, and cannot be ordered again.
        let name = records::own(&name);
        if records::read(client, &SECRETS, &name).await?.as_ref().and_then(Issued::of).is_some() {
            records::remove(client, &SECRETS, &name).await?;
        }
    }
    Ok(())
}
