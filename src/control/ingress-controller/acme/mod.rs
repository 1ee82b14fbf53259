//! Obtains and renews certificates by ACME, one order at a time.
//!
//! # Layout
//! | module | content |
//! | --- | --- |
//! | `settings` | the CA and the account |
//! | `zones`, `resolvers` | who may use DNS-01, and Traefik's resolvers |
//! | `issued` | our Secrets, and when they are renewed |
//! | `ledger` | rate limits, back-off and unfinished orders, stored for the next leader |
//! | `probe` | checks of DNS and of the proxies |
//! | `order`, `transport` | the protocol, and its connections |
//! | `solvers`, `dns` | the responses to challenges |
//! | `subsets` | orders without the names that fail |
//! | `attempt` | the steps of one attempt |
//! | (here) | which certificate is next, and when |

mod attempt;
mod dns;
pub(crate) mod issued;
mod ledger;
mod order;
pub(crate) mod probe;
pub(crate) mod resolvers;
pub(crate) mod settings;
mod solvers;
mod subsets;
mod transport;
pub(crate) mod zones;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use base64::prelude::{BASE64_STANDARD, Engine};
use coracle_apimachinery::client::resource::{CONFIG_MAPS, SECRETS};
use coracle_apimachinery::client::{ApiError, Backoff, Client};
use coracle_apimachinery::clock;
use coracle_apimachinery::error_chain::explain;
use coracle_apimachinery::ordering::{Gather, Order};
use coracle_apimachinery::time::from_epoch;
use coracle_common::dns::resolve::Resolver;
use coracle_controller_runtime::Events;
use coracle_routes::challenges;
use coracle_routes::table::Name;
use k8s_openapi::api::core::v1::ObjectReference;
use serde_json::{Value, json};
use tokio::sync::watch;
use tokio::time::Instant;

use self::issued::Issued;
use self::ledger::{Ledger, Placed, Receipt};
use self::probe::Proxy;
use self::settings::AcmeSettings;
use self::transport::RENEWAL_INFO_INTERVAL;
use crate::{DAY, HOUR, now, records, sleep_until};

/// Attempts that fail quickly share one evaluation of all certificates for this long.
const BATCH_TIME: Duration = Duration::from_millis(500);
/// Seconds for the view to show a stored certificate, after which its Secret is read from the API.
const OBSERVATION_TIMEOUT: i64 = 10;
const LEDGER_KEY: &str = "orders.json";

/// A Secret that is missing or ours, and the hosts that its certificate must have.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Need {
    pub secret: Name,
    /// Sorted.
    pub hosts: Vec<String>,
    pub current: Option<Issued>,
    /// The route that receives the event.
    pub about: ObjectReference,
    pub settings: Arc<AcmeSettings>,
    /// Not zero for a [subset](subsets).
    pub depth: u8,
    /// The wanted hosts that a subset leaves out.
    pub omitted: Vec<String>,
    /// All namespaces that may order it. Only the Secret of a resolver has several.
    pub users: BTreeSet<String>,
}

impl Need {
    fn names(&self) -> String {
        issued::digest((self.hosts.join(",") + &self.settings.resolver.version()).as_bytes())
    }

    /// That of its oldest route.
    fn namespace(&self) -> &str {
        self.about.namespace.as_ref().unwrap_or(&self.secret.namespace)
    }

    /// In the ledger.
    fn key(&self) -> String {
        format!("{}/{}{}", self.namespace(), self.secret.name, "/".repeat(self.depth.into()))
    }

    /// The key and the names of its account's wait.
    fn account(&self) -> (String, String) {
        (self.settings.resolver.name.clone(), self.settings.resolver.version())
    }

    fn receipt(&self, certificate: &str) -> Receipt {
        Receipt::new(self.key().trim_end_matches('/'), &self.names(), certificate)
    }
}

/// What the loop over the routes has last seen.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct View {
    pub needs: Vec<Need>,
    pub proxies: Vec<Proxy>,
    /// Whether the ConfigMap of challenges exists.
    pub has_tokens: bool,
}

/// Why a certificate that is due has not been issued.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Obstacle {
    pub cause: String,
    pub remedy: String,
}

/// The issuer's inputs and outputs.
pub(crate) struct Context<'a> {
    /// Of the flags. Another one resets the ledger.
    pub directory: &'a str,
    pub resolver: &'a Resolver,
    pub client: &'a Client,
    pub events: &'a Events,
    pub view: watch::Receiver<View>,
    pub obstacles: watch::Sender<BTreeMap<Name, Obstacle>>,
}

/// The CA's renewal window for one certificate, and when to request it again.
#[derive(Clone, Copy, Default)]
struct RenewalInfo {
    window: Option<(i64, i64)>,
    refresh_at: i64,
    /// Requests that have failed in a row.
    failures: u32,
}

impl RenewalInfo {
    /// Retries soon at first: the CA may want the certificate replaced now, and a new leader does not know the window yet.
    fn after_failure(self, now: i64) -> Self {
        let delay = (5_i64 << self.failures.min(16)).min(RENEWAL_INFO_INTERVAL);
        Self { refresh_at: now + delay, failures: self.failures.saturating_add(1), ..self }
    }
}

/// A certificate that was stored but is not in the view yet.
struct Replacement {
    /// The digest of the certificate that the view still shows.
    previous: Option<String>,
    verify_at: i64,
}

struct Issuer<'a> {
    context: Context<'a>,
    /// The ledger with its Secret. The Secret's version keeps a deposed leader from placing orders.
    ledger: Ledger,
    stored: Value,
    /// Waits after faults. The CA does not count those, so they are not stored.
    faults: Ledger,
    /// By the digest of the certificate.
    renewal_info: BTreeMap<String, RenewalInfo>,
    /// By Secret. No order is placed for these.
    replaced: BTreeMap<Name, Replacement>,
    /// By namespace, since the last time that nothing was due.
    last_attempts: BTreeMap<String, Instant>,
}

/// Runs until it is dropped.
pub(crate) async fn run(context: Context<'_>) {
    let mut issuer = Issuer::new(context);
    let mut backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(300));
    let mut steps = clock::step_count();
    loop {
        if std::mem::replace(&mut steps, clock::step_count()) != steps {
            issuer.faults = Ledger::default();
            issuer.renewal_info.values_mut().for_each(|info| info.refresh_at = 0);
            issuer.replaced.values_mut().for_each(|replacement| replacement.verify_at = 0);
        }
        match issuer.step().await {
            Ok(()) => backoff.reset(),
            Err(error) => {
                tracing::warn!(error = explain(&error), "failed to read or store the state of ACME orders; retrying");
                tokio::time::sleep(backoff.delay()).await;
            }
        }
    }
}

impl<'a> Issuer<'a> {
    fn new(context: Context<'a>) -> Self {
        Self {
            context,
            ledger: Ledger::default(),
            stored: Value::Null,
            faults: Ledger::default(),
            renewal_info: BTreeMap::new(),
            replaced: BTreeMap::new(),
            last_attempts: BTreeMap::new(),
        }
    }

    /// Makes the attempts that are due, or waits until one may be.
    async fn step(&mut self) -> Result<(), ApiError> {
        let mut view = self.context.view.borrow_and_update().clone();
        if !view.needs.is_empty() || !self.ledger.entries.is_empty() {
            self.load().await?;
        }
        view.needs = self.with_subsets(view.needs);
        let entries = self.ledger.entries.len();
        self.forget_unneeded(&view.needs);
        if self.ledger.entries.len() != entries {
            self.save().await?;
        }
        self.verify_replaced().await?;
        let (mut obstacles, mut queue) = (BTreeMap::new(), Vec::new());
        for need in view.needs.iter().filter(|need| !self.replaced.contains_key(&need.secret)) {
            let due = self.due(need);
            let wait = if due <= now() { self.wait(need) } else { None };
            queue.push((wait.as_ref().map_or(due, |(until, _)| *until), need));
            obstacles.extend(wait.filter(|_| need.depth == 0).map(|(_, obstacle)| (need.secret.clone(), obstacle)));
        }
        self.context.obstacles.send_if_modified(|known| std::mem::replace(known, obstacles) != *known);
        let next = queue.iter().map(|(at, _)| *at).min();
        queue.retain(|(at, _)| *at <= now());
        if !queue.is_empty() {
            let begin = Instant::now();
            for need in self.in_order(queue) {
                // An earlier attempt may have reached a limit that applies to this one.
                if begin.elapsed() < BATCH_TIME
                    && !self.replaced.contains_key(&need.secret)
                    && self.wait(need).is_none_or(|(until, _)| until <= now())
                {
                    self.last_attempts.insert(need.namespace().to_owned(), Instant::now());
                    Box::pin(self.attempt(need)).await?;
                }
            }
            return Ok(());
        }
        self.last_attempts.clear();
        // The CA may be validating an interrupted order, which fails for good without its tokens.
        if view.has_tokens && !view.needs.iter().any(|need| self.has_order(need)) {
            records::remove(self.context.client, &CONFIG_MAPS, &challenges::config_map()).await?;
        }
        let current = || view.needs.iter().filter_map(|need| Some((need, need.current.as_ref()?)));
        if let Some((need, issued)) = current().find(|(_, issued)| self.info(issued).refresh_at <= now()) {
            Box::pin(self.refresh_renewal_info(need, issued)).await;
            return Ok(());
        }
        let verify_at = self.replaced.values().map(|replacement| replacement.verify_at).min();
        let wake = current().map(|(_, issued)| self.info(issued).refresh_at).chain(next).chain(verify_at).min();
        tokio::select! {
            Ok(()) = self.context.view.changed() => {}
            () = sleep_until(wake) => {}
        }
        Ok(())
    }

    /// New hosts must not delay renewals, namespaces take turns, and a wildcard may make other orders unnecessary.
    fn in_order<'n>(&self, mut due: Vec<(i64, &'n Need)>) -> Vec<&'n Need> {
        due.order_by_key(|(at, need)| {
            let has_wildcard = need.hosts.iter().any(|host| host.starts_with('*'));
            (self.last_attempts.get(need.namespace()).copied(), *at, !has_wildcard)
        });
        let (renewals, others): (Vec<_>, Vec<_>) = due.into_iter().partition(|(_, need)| self.is_renewal(need));
        renewals.into_iter().chain(others).map(|(_, need)| need).collect()
    }

    fn forget_unneeded(&mut self, needs: &[Need]) {
        let keys: BTreeSet<String> = needs.iter().flat_map(|need| [need.key(), need.account().0]).gather();
        let is_wanted = |key: &str| key.is_empty() || keys.contains(key);
        self.ledger.forget_future(clock::timestamp().as_second());
        self.ledger.prune(now(), &is_wanted);
        self.faults.entries.retain(|key, _| is_wanted(key));
        let digests: BTreeSet<&String> = needs.iter().filter_map(|need| Some(&need.current.as_ref()?.digest)).gather();
        self.renewal_info.retain(|digest, _| digests.contains(digest));
        self.replaced.retain(|name, replacement| {
            let old = replacement.previous.as_ref();
            needs.iter().any(|need| need.secret == *name && need.current.as_ref().map(|it| &it.digest) == old)
        });
    }

    /// The view skips a change that is undone at once, as when a new Secret is deleted. Only the API distinguishes that from a
    /// view that lags, for which another order would be a duplicate.
    async fn verify_replaced(&mut self) -> Result<(), ApiError> {
        let mut undone = Vec::new();
        for (name, replacement) in &mut self.replaced {
            if replacement.verify_at > now() {
                continue;
            }
            let is_undone = match records::read(self.context.client, &SECRETS, name).await? {
                Some(secret) => Issued::of(&secret).is_some_and(|issued| Some(issued.digest) == replacement.previous),
                None => replacement.previous.is_none(),
            };
            if is_undone {
                undone.push(name.clone());
            } else {
                replacement.verify_at = now() + OBSERVATION_TIMEOUT;
            }
        }
        self.replaced.retain(|name, _| !undone.contains(name));
        Ok(())
    }

    fn info(&self, issued: &Issued) -> RenewalInfo {
        self.renewal_info.get(&issued.digest).copied().unwrap_or_default()
    }

    /// The certificate that an order for `need` would renew.
    fn renewed<'n>(&self, need: &'n Need) -> Option<&'n Issued> {
        need.current.as_ref().filter(|issued| issued.fits(&need.settings.directory, &need.hosts))
    }

    /// Whether the order has the precedence and the limits of a renewal.
    fn is_renewal(&self, need: &Need) -> bool {
        self.renewed(need).is_some_and(|issued| self.ledger.issued.contains(&need.receipt(&issued.digest)))
    }

    fn has_order(&self, need: &Need) -> bool {
        self.ledger.entry(&need.key(), &need.names()).is_some_and(|it| it.order.is_some())
    }

    /// When the certificate should be ordered.
    fn due(&self, need: &Need) -> i64 {
        let has_order = self.has_order(need);
        self.renewed(need).filter(|_| !has_order).map_or(0, |issued| {
            // A host that fails keeps its certificate for as long as the others can afford.
            let issued::Leaf { not_before, not_after, .. } = issued.leaf;
            let drops_name = need.omitted.iter().any(|host| issued.leaf.hosts.contains(host));
            let latest = if drops_name { not_after - (not_after - not_before) / 5 } else { 0 };
            issued.renewal(self.info(issued).window).max(latest)
        })
    }

    /// It counts for a user that has orders left, so that no namespace holds up a shared certificate by using up its own.
    fn placed(&self, need: &Need) -> Placed {
        let (namespace, is_renewal) = (need.namespace().to_owned(), self.is_renewal(need));
        let is_refused = self.ledger.entry(&need.key(), &need.names()).is_some_and(|entry| entry.wait.failures > 0);
        let first = Placed {
            at: now(),
            is_retry: is_refused && !is_renewal,
            namespace,
            names: need.names(),
            is_renewal,
            is_issued: false,
        };
        let mut all = need.users.iter().map(|user| Placed { namespace: user.clone(), ..first.clone() });
        all.find(|placed| self.ledger.limit(placed).is_none()).unwrap_or(first)
    }

    /// The longest of the waits that apply. It stays the obstacle after its end, until an attempt has another result.
    fn wait(&self, need: &Need) -> Option<(i64, Obstacle)> {
        let (key, names, (account, version)) = (need.key(), need.names(), need.account());
        let entry = self.ledger.entry(&key, &names);
        let limit = self.ledger.limit(&self.placed(need)).filter(|_| entry.is_none_or(|it| it.order.is_none()));
        let stored = [entry, self.ledger.entry(&account, &version)].into_iter().flatten().map(|entry| &entry.wait);
        let stored = stored.chain(&limit).map(|wait| (wait, true));
        let faults = [self.faults.entry(&key, &names), self.faults.entry(&account, &version)].into_iter().flatten();
        let waits = stored.chain(faults.map(|entry| (&entry.wait, false))).filter(|(wait, _)| wait.until > 0);
        let (wait, shows_time) = waits.max_by_key(|(wait, _)| wait.until)?;
        // Faults are retried often, and a changing message would be a write each time.
        let time = shows_time.then(|| format!(" (next attempt at {})", from_epoch(wait.until, None)));
        Some((
            wait.until,
            Obstacle { cause: wait.cause.clone() + &time.unwrap_or_default(), remedy: wait.remedy.clone() },
        ))
    }

    /// Reads the ledger before each decision, so that deleting its Secret resets the waits.
    async fn load(&mut self) -> Result<(), ApiError> {
        self.stored = records::read_or_new(self.context.client, &SECRETS, &records::own(ledger::SECRET)).await?;
        let read = records::member(&self.stored, LEDGER_KEY).and_then(|json| serde_json::from_slice(&json).ok());
        let directory = self.context.directory;
        let read = read.filter(|ledger: &Ledger| ledger.directory == directory);
        self.ledger = read.unwrap_or_else(|| Ledger { directory: directory.to_owned(), ..Ledger::default() });
        Ok(())
    }

    async fn save(&mut self) -> Result<(), ApiError> {
        self.stored["data"] = json!({LEDGER_KEY: BASE64_STANDARD.encode(serde_json::to_vec(&self.ledger)?)});
        self.stored = records::write(self.context.client, &SECRETS, &self.stored).await?;
        Ok(())
    }

    async fn refresh_renewal_info(&mut self, need: &Need, issued: &Issued) {
        let request = async {
            let Some(id) = issued.leaf.id.as_ref().filter(|_| issued.directory == need.settings.directory) else {
                return Ok(None);
            };
            let (settings, via) = self.connect(need).await?;
            let account = order::account(self.context.client, &settings, &via).await?;
            match account.renewal_info(id).await {
                Ok(response) => Ok(Some(response)),
                Err(instant_acme::Error::Unsupported(_)) => Ok(None),
                Err(error) => Err(order::Failure::from(error)),
            }
        };
        let info = match request.await {
            Ok(Some((info, delay))) => {
                let window = (info.suggested_window.start.unix_timestamp(), info.suggested_window.end.unix_timestamp());
                let delay = i64::try_from(delay.as_secs()).unwrap_or(DAY).clamp(HOUR, DAY);
                RenewalInfo { window: Some(window), refresh_at: now() + delay, failures: 0 }
            }
            Ok(None) => RenewalInfo { refresh_at: now() + RENEWAL_INFO_INTERVAL, ..self.info(issued) },
            Err(failure) => {
                tracing::debug!(cause = ?failure.cause, "failed to get renewal information");
                self.info(issued).after_failure(now())
            }
        };
        self.renewal_info.insert(issued.digest.clone(), info);
    }
}

#[cfg(test)]
mod tests;
