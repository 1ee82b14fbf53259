//! One attempt to obtain a certificate. Each step can be repeated, so the next leader continues where this one was interrupted.

use std::collections::BTreeMap;
use std::time::Duration;

use coracle_apimachinery::client::ApiError;
use coracle_apimachinery::client::resource::{CONFIG_MAPS, SECRETS};
use coracle_controller_runtime::EventType;
use coracle_routes::challenges;
use instant_acme::{Account, ChallengeType, Order, OrderStatus};
use serde_json::{Map, Value};
use tokio::time::Instant;

use super::issued::{self, Issued};
use super::ledger::{self, Wait};
use super::order::{self, Failure, FailureKind};
use super::probe::{self, Token};
use super::transport::Transport;
use super::{AcmeSettings, Context, Issuer, Need, OBSERVATION_TIMEOUT, Replacement, resolvers, subsets};
use crate::{now, records};

/// How long the proxies may take to serve a token.
const PUBLISH_TIMEOUT: Duration = Duration::from_secs(30);
/// How long a node that cannot be probed is given instead.
const UNREACHABLE_DELAY: Duration = Duration::from_secs(10);
const PROBE_INTERVAL: Duration = Duration::from_millis(250);
/// Bytes of a CA's message that are kept.
const MAX_CAUSE: usize = 400;

/// What a failure makes wait.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum Subject {
    Account,
    Order,
}

impl Issuer<'_> {
    /// Obtains one certificate, or records why that failed.
    pub(super) async fn attempt(&mut self, need: &Need) -> Result<(), ApiError> {
        let (key, names) = (need.key(), need.names());
        if let Err(failure) = self.check(need).await {
            return self.fail(need, Subject::Order, failure, None).await;
        }
        let (settings, via) = match self.connect(need).await {
            Ok(connected) => connected,
            Err(failure) => return self.fail(need, Subject::Account, failure, None).await,
        };
        let account = match order::account(self.context.client, &settings, &via).await {
            Ok(account) => account,
            Err(failure) => return self.fail(need, Subject::Account, failure, via.retry_at()).await,
        };
        self.faults.entries.remove(&settings.resolver.name);
        self.ledger.entries.remove(&settings.resolver.name);
        match Box::pin(self.obtain(need, &settings, &account, &via)).await {
            Ok(stored) => {
                if let Some(certificate) = &stored {
                    self.ledger.add_receipt(need.receipt(certificate));
                }
                self.suspend_until_observed(need, stored);
            }
            Err(failure) => {
                if failure.kind == FailureKind::UnknownAccount {
                    order::forget_account(self.context.client, &settings).await?;
                }
                return self.fail(need, Subject::Order, failure, via.retry_at()).await;
            }
        }
        self.faults.entries.remove(&key);
        self.ledger.entries.remove(&key);
        if let Some(placed) = self.ledger.placed.iter_mut().rfind(|placed| placed.names == names) {
            placed.is_issued = true;
        }
        self.save().await?;
        if need.namespace() != need.secret.namespace {
            let needs = self.context.view.borrow().needs.clone();
            resolvers::prune(self.context.client, &needs).await?;
        }
        Ok(())
    }

    pub(super) async fn connect(&self, need: &Need) -> Result<(AcmeSettings, Transport), Failure> {
        let settings = Box::pin(resolvers::complete(self.context.client, &need.settings)).await?;
        Ok((settings, Transport::new(&need.settings, self.context.resolver)?))
    }

    /// Prevents another order until the view shows the Secret's new content. `stored` is the result of [`Issuer::obtain`].
    pub(super) fn suspend_until_observed(&mut self, need: &Need, stored: Option<String>) {
        let previous = need.current.as_ref().map(|issued| issued.digest.clone());
        // An order that was interrupted after its certificate was stored yields that one again, so the view will not change.
        if stored.is_none() || stored != previous {
            self.replaced.insert(need.secret.clone(), Replacement { previous, verify_at: now() + OBSERVATION_TIMEOUT });
        }
    }

    async fn check(&self, need: &Need) -> Result<(), Failure> {
        let mut hosts = need.hosts.clone();
        hosts.retain(|host| need.settings.challenge(host) != ChallengeType::Dns01);
        if !hosts.is_empty() && self.context.view.borrow().proxies.is_empty() {
            return Err(no_proxy());
        }
        // The CA may see another DNS than this server, and it has found these before.
        hosts.retain(|host| !need.current.as_ref().is_some_and(|issued| issued.leaf.hosts.contains(host)));
        probe::resolve(self.context.resolver, &hosts).await
    }

    pub(super) async fn fail(
        &mut self,
        need: &Need,
        subject: Subject,
        failure: Failure,
        retry_at: Option<i64>,
    ) -> Result<(), ApiError> {
        let Failure { kind, mut cause, remedy, culprits } = failure;
        cause.truncate(cause.floor_char_boundary(MAX_CAUSE));
        let (key, names) = &if subject == Subject::Account { need.account() } else { (need.key(), need.names()) };
        // An account is refused for its settings, and a restart with other settings must not have to wait.
        let is_stored = retry_at.is_some() || (kind == FailureKind::Refusal && subject == Subject::Order);
        if is_stored {
            self.faults.entries.remove(key);
        }
        let entry = if is_stored { &mut self.ledger } else { &mut self.faults }.entry_mut(key, names);
        if entry.wait.cause != cause {
            tracing::warn!(secret = key, cause = ?cause, "failed to obtain a certificate");
        }
        let failures = entry.wait.failures.saturating_add(1);
        let delay = match kind {
            FailureKind::Refusal => ledger::delay_after_refusal(failures),
            FailureKind::Fault | FailureKind::UnknownAccount => ledger::delay_after_fault(failures),
        };
        let until = (now() + delay).max(retry_at.unwrap_or_default());
        let culprits = subsets::culprits(&need.hosts, &culprits);
        entry.wait =
            Wait { failures, culprits, until, is_imposed: retry_at.is_some(), cause, remedy: remedy.to_owned() };
        if kind == FailureKind::Refusal && retry_at.is_none() {
            entry.order = None;
        }
        if is_stored { self.save().await } else { Ok(()) }
    }

    /// Returns the digest of the stored certificate, or `None` if another party has taken the Secret over.
    async fn obtain(
        &mut self,
        need: &Need,
        settings: &AcmeSettings,
        account: &Account,
        via: &Transport,
    ) -> Result<Option<String>, Failure> {
        let (mut order, key) = self.open_order(need, account, via).await?;
        let has_failed = order.state().status == OrderStatus::Invalid;
        let solved = self.solve(&mut order, settings, via).await;
        if has_failed {
            return Err(self.abandon(need).await?);
        }
        solved?;
        let chain = order::certificate(&mut order, &need.hosts, &key).await?;
        let Context { client, events, .. } = self.context;
        let stored = records::read(client, &SECRETS, &need.secret).await?;
        if stored.as_ref().is_some_and(|secret| Issued::of(secret).is_none()) {
            tracing::info!(secret = %need.secret, "discarding a certificate: another party has written its Secret");
            return Ok(None);
        }
        let mut secret = stored.unwrap_or_else(|| records::new(&SECRETS, &need.secret));
        issued::keep_previous(&mut secret, &need.omitted, now());
        issued::store(&mut secret, &need.settings.directory, &chain, &key);
        records::write(client, &SECRETS, &secret).await?;
        let message = format!("stored a certificate for {} in the Secret {}", need.hosts.join(", "), need.secret);
        tracing::info!("{message}");
        events.record_about(need.about.clone(), EventType::Normal, "CertificateIssued", message);
        Ok(Some(issued::digest(chain.as_bytes())))
    }

    /// The unfinished order, or a new one; with the certificate's key. Both are stored before the CA can issue anything.
    async fn open_order(
        &mut self,
        need: &Need,
        account: &Account,
        via: &Transport,
    ) -> Result<(Order, String), Failure> {
        let (key, names) = (need.key(), need.names());
        if let Some((url, private_key)) = self.ledger.entry_mut(&key, &names).order.clone() {
            if let Some(order) = order::resume(account, via, &url).await? {
                return Ok((order, private_key));
            }
            return Err(self.abandon(need).await?);
        }
        let placed = self.placed(need);
        self.ledger.placed.push(placed);
        self.save().await?;
        let replaces = self.renewed(need).and_then(|issued| issued.leaf.id.clone());
        let order = order::place(account, via, &need.hosts, replaces).await;
        // An outage of the CA must not use up the limits.
        if order.as_ref().is_err_and(|failure| failure.kind != FailureKind::Refusal) {
            self.ledger.placed.pop();
            self.save().await?;
        }
        let order = order?;
        let private_key = rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)?.serialize_pem();
        self.ledger.entry_mut(&key, &names).order = Some((order.url().to_owned(), private_key.clone()));
        self.save().await?;
        Ok((order, private_key))
    }

    async fn abandon(&mut self, need: &Need) -> Result<Failure, ApiError> {
        self.ledger.entry_mut(&need.key(), &need.names()).order = None;
        self.save().await?;
        Ok(Failure::fault("an interrupted order has failed".to_owned(), "wait for the next attempt"))
    }

    /// Returns when every proxy serves the tokens. They are in one object, so one token stands for all.
    pub(super) async fn publish(&self, tokens: Map<String, Value>) -> Result<(), Failure> {
        let Some((token, entry)) = tokens.iter().next() else { return Ok(()) };
        let (client, name) = (self.context.client, challenges::config_map());
        let stored = records::read(client, &CONFIG_MAPS, &name).await?;
        records::set_data(client, &CONFIG_MAPS, &name, stored.as_ref(), Some(tokens.clone().into())).await?;
        let (begin, mut states) = (Instant::now(), BTreeMap::<String, Token>::new());
        loop {
            let proxies = self.context.view.borrow().proxies.clone();
            let mut missing = proxies.clone();
            missing.retain(|proxy| states.get(&proxy.node).is_none_or(|state| *state == Token::Missing));
            states.extend(probe::request_all(missing, token, entry.as_str().unwrap_or_default()).await);
            let mut late = None;
            for proxy in &proxies {
                let state = states.get(&proxy.node).copied().unwrap_or(Token::Missing);
                if state == Token::Missing || (state == Token::Unreachable && begin.elapsed() < UNREACHABLE_DELAY) {
                    late = Some(&proxy.node);
                }
            }
            match late {
                None if proxies.is_empty() => return Err(no_proxy()),
                None => return Ok(()),
                Some(node) if begin.elapsed() > PUBLISH_TIMEOUT => {
                    let cause = format!("the node {node} does not serve the ACME challenge on port 80");
                    return Err(Failure::fault(cause, "run `coracle status` on that node"));
                }
                Some(_) => tokio::time::sleep(PROBE_INTERVAL).await,
            }
        }
    }
}

fn no_proxy() -> Failure {
    let cause = "no node serves port 80, which the ACME challenge needs".to_owned();
    Failure::fault(cause, "make port 80 available on a Ready node")
}
