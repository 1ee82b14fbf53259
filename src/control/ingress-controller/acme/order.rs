//! The ACME protocol: the account, and one order from its creation to its certificate.

use std::time::Duration;

use base64::prelude::{BASE64_STANDARD, Engine};
use coracle_apimachinery::client::resource::SECRETS;
use coracle_apimachinery::client::{ApiError, Client};
use coracle_apimachinery::error_chain::explain;
use instant_acme::{
    Account, AccountCredentials, AuthorizationStatus, CertificateIdentifier, ChallengeStatus, ChallengeType, Error,
    ExternalAccountKey, Identifier, NewAccount, NewOrder, Order, OrderStatus, Problem, RetryPolicy,
};
use serde_json::json;

use super::issued::{Leaf, digest};
use super::settings::AcmeSettings;
use super::transport::Transport;
use crate::records::{self, member};

/// The Secret in `kube-system` with one account for each CA that was ever configured.
const ACCOUNTS: &str = "coracle-acme-account";
const POLLING: RetryPolicy = RetryPolicy::new().backoff(1.5).timeout(Duration::from_secs(120));
const CHECK_ROUTE: &str =
    "check that the host's DNS records lead to the nodes, and that the CA can reach their port 80 through any firewall";
const CHECK_DNS: &str = "check that the zone's public name servers are those of the DNS provider";
const CHECK_TLS: &str = "check that the CA reaches port 443 of the nodes, and that nothing in front of them ends TLS";
/// After one host has failed, the others get this long, so that the next order omits all that fail.
const STRAGGLER_TIMEOUT: Duration = Duration::from_secs(15);
const CHECK_CA: &str = "check --acme-directory, and that the leading server can reach it";

/// Why an attempt ended without a certificate.
#[derive(Debug, PartialEq)]
pub(super) struct Failure {
    pub kind: FailureKind,
    pub cause: String,
    pub remedy: &'static str,
    /// Includes the hosts that are at fault, if they are known.
    pub culprits: Vec<String>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum FailureKind {
    /// The order, if there is one, can continue later.
    Fault,
    /// The CA has refused, and counts that.
    Refusal,
    /// The CA does not know the stored account.
    UnknownAccount,
}

impl Failure {
    pub(super) fn fault(cause: String, remedy: &'static str) -> Self {
        Self { kind: FailureKind::Fault, cause, remedy, culprits: Vec::new() }
    }

    pub(super) fn of(self, host: String) -> Self {
        Self { culprits: vec![host], ..self }
    }

    pub(super) fn refusal(cause: &str) -> Self {
        Self { kind: FailureKind::Refusal, cause: cause.to_owned(), remedy: CHECK_CA, culprits: Vec::new() }
    }
}

impl From<Problem> for Failure {
    fn from(problem: Problem) -> Self {
        let name = problem.r#type.as_deref().unwrap_or_default().rsplit(':').next().unwrap_or_default();
        let (kind, remedy) = match name {
            "accountDoesNotExist" => (FailureKind::UnknownAccount, "wait for the next attempt, which registers again"),
            "badNonce" | "serverInternal" => (FailureKind::Fault, "wait for the next attempt"),
            "rateLimited" => (FailureKind::Refusal, "wait for the next attempt"),
            "externalAccountRequired" => (FailureKind::Refusal, "set --acme-eab-kid and --acme-eab-hmac-key-file"),
            "invalidContact" | "unsupportedContact" => (FailureKind::Refusal, "set another --acme-email"),
            "caa" => (FailureKind::Refusal, "allow the CA in the CAA records of the domain"),
            "rejectedIdentifier" => (FailureKind::Refusal, "use another host, or create the Secret yourself"),
            _ => (FailureKind::Refusal, CHECK_ROUTE),
        };
        let details = problem.detail.iter().chain(problem.subproblems.iter().filter_map(|one| one.detail.as_ref()));
        let cause = format!("the CA reports {name}: {}", details.map(String::as_str).collect::<Vec<_>>().join("; "));
        let named = problem.subproblems.iter().filter_map(|one| one.identifier.as_ref());
        let mut culprits: Vec<String> = named.map(|identifier| identifier.authorized(false).to_string()).collect();
        // Let's Encrypt has subproblems only for several names, and mentions a single one in the text.
        if culprits.is_empty()
            && (matches!(name, "rejectedIdentifier" | "malformed" | "caa") || cause.contains("failed authorizations"))
        {
            culprits.extend(cause.split([' ', '"', ':', ',', ';']).take(200).map(str::to_owned));
        }
        Self { kind, cause, remedy, culprits }
    }
}

impl From<Error> for Failure {
    fn from(error: Error) -> Self {
        match error {
            Error::Api(problem) => problem.into(),
            other => Self::fault(explain(&other), CHECK_CA),
        }
    }
}

impl From<ApiError> for Failure {
    fn from(error: ApiError) -> Self {
        Self::fault(format!("a request to the API failed: {}", explain(&error)), "check quotas and admission policies")
    }
}

impl From<rcgen::Error> for Failure {
    fn from(error: rcgen::Error) -> Self {
        Self::refusal(&format!("cannot create the certificate request: {error}"))
    }
}

/// The stored account, or a new one.
pub(super) async fn account(client: &Client, settings: &AcmeSettings, via: &Transport) -> Result<Account, Failure> {
    let name = records::own(ACCOUNTS);
    let mut secret = records::read_or_new(client, &SECRETS, &name).await?;
    let (key, email) = account_members(settings);
    let (builder, contact) = (Account::builder_with_http(Box::new(via.clone())), format!("mailto:{}", settings.email));
    let contact = &[contact.as_str()][..usize::from(!settings.email.is_empty())];
    let stored = member(&secret, &key).and_then(|json| serde_json::from_slice::<AccountCredentials>(&json).ok());
    let account = if let Some(credentials) = stored {
        let account = builder.from_credentials(credentials).await?;
        if member(&secret, &email).as_deref() == Some(settings.email.as_bytes()) {
            return Ok(account);
        }
        // An outdated contact must not prevent renewals.
        if let Err(error) = account.update_contacts(contact).await {
            tracing::warn!(error = explain(&error), "failed to update the contact of the ACME account");
            return Ok(account);
        }
        account
    } else {
        let binding = settings.external_account.as_ref().map(|it| ExternalAccountKey::new(it.id.clone(), &it.key));
        let new = NewAccount { contact, terms_of_service_agreed: true, only_return_existing: false };
        let created = builder.create(&new, settings.directory.clone(), binding.as_ref()).await;
        let (account, credentials) = created.map_err(|error| match Failure::from(error) {
            failure if failure.remedy == CHECK_ROUTE => Failure { remedy: "check the --acme-* settings", ..failure },
            failure => failure,
        })?;
        let credentials = serde_json::to_vec(&credentials).map_err(Error::Json)?;
        secret["data"][&key] = json!(BASE64_STANDARD.encode(credentials));
        account
    };
    secret["data"][&email] = json!(BASE64_STANDARD.encode(&settings.email));
    records::write(client, &SECRETS, &secret).await?;
    Ok(account)
}

/// Lets the next attempt register again.
pub(super) async fn forget_account(client: &Client, settings: &AcmeSettings) -> Result<(), ApiError> {
    let mut secret = records::read_or_new(client, &SECRETS, &records::own(ACCOUNTS)).await?;
    if secret["data"].as_object_mut().and_then(|data| data.remove(&account_members(settings).0)).is_some() {
        records::write(client, &SECRETS, &secret).await?;
    }
    Ok(())
}

fn account_members(settings: &AcmeSettings) -> (String, String) {
    let ca = digest((settings.resolver.name.clone() + &settings.directory).as_bytes());
    (format!("{ca}.json"), format!("{ca}.email"))
}

/// Places an order. One that names the certificate it `replaces` is exempt from rate limits.
pub(super) async fn place(
    account: &Account,
    via: &Transport,
    hosts: &[String],
    replaces: Option<CertificateIdentifier<'static>>,
) -> Result<Order, Failure> {
    let identifiers: Vec<Identifier> = hosts.iter().cloned().map(Identifier::Dns).collect();
    if let Some(id) = replaces {
        match account.new_order(&NewOrder::new(&identifiers).replaces(id)).await {
            Ok(order) => return Ok(order),
            Err(error) if via.retry_at().is_some() => return Err(error.into()),
            // The CA lacks the extension, the certificate is another account's, or a failed order has claimed it.
            Err(error) => tracing::debug!(error = explain(&error), "ordering without `replaces`"),
        }
    }
    Ok(account.new_order(&NewOrder::new(&identifiers)).await?)
}

/// The order at `url`, unless it has expired.
pub(super) async fn resume(account: &Account, via: &Transport, url: &str) -> Result<Option<Order>, Failure> {
    match account.order(url.to_owned()).await.map_err(Failure::from) {
        Ok(order) => Ok(Some(order)),
        Err(failure) if failure.kind == FailureKind::Refusal && via.retry_at().is_none() => Ok(None),
        Err(failure) => Err(failure),
    }
}

/// Requests the validation of the published tokens, and waits for its result.
pub(super) async fn validate(order: &mut Order, settings: &AcmeSettings) -> Result<(), Failure> {
    let mut authorizations = order.authorizations();
    while let Some(authorization) = authorizations.next().await {
        let mut authorization = authorization?;
        let host = authorization.identifier().to_string();
        if authorization.status == AuthorizationStatus::Pending
            && let Some(mut challenge) = authorization.challenge(settings.challenge(&host))
            && challenge.status == ChallengeStatus::Pending
        {
            challenge.set_ready().await.map_err(|error| Failure::from(error).of(host))?;
        }
    }
    let general = match order.poll_ready(&POLLING).await {
        Ok(OrderStatus::Ready) => return Ok(()),
        Ok(_) => Failure::refusal("the CA has marked the order as invalid"),
        Err(Error::Api(problem)) => problem.into(),
        Err(error) => return Err(error.into()),
    };
    // Only the challenges have the reasons.
    let (mut authorizations, mut first, begin) = (order.authorizations(), None, tokio::time::Instant::now());
    while let Some(Ok(mut authorization)) = authorizations.next().await {
        while authorization.refresh().await.is_ok_and(|state| state.status == AuthorizationStatus::Pending)
            && begin.elapsed() < STRAGGLER_TIMEOUT
        {
            tokio::time::sleep(STRAGGLER_TIMEOUT / 10).await;
        }
        let Some(problem) = authorization.challenges.iter().find_map(|challenge| challenge.error.clone()) else {
            continue;
        };
        let (host, Failure { cause, remedy, .. }) = (authorization.identifier().to_string(), problem.into());
        let remedy = match (remedy, settings.challenge(&host)) {
            (CHECK_ROUTE, ChallengeType::Dns01) => CHECK_DNS,
            (CHECK_ROUTE, ChallengeType::TlsAlpn01) => CHECK_TLS,
            _ => remedy,
        };
        first.get_or_insert(Failure { remedy, ..Failure::refusal(&format!("{host}: {cause}")) }).culprits.push(host);
    }
    Err(first.unwrap_or(general))
}

/// The chain, in PEM, of an order whose hosts are authorized.
pub(super) async fn certificate(order: &mut Order, hosts: &[String], key: &str) -> Result<String, Failure> {
    let key = rcgen::KeyPair::from_pem(key)?;
    if order.state().status == OrderStatus::Ready {
        let mut params = rcgen::CertificateParams::new(hosts)?;
        params.distinguished_name = rcgen::DistinguishedName::new();
        let request = params.serialize_request(&key)?;
        order.finalize_csr(request.der()).await?;
    }
    let chain = order.poll_certificate(&POLLING).await?;
    let fits = |leaf: Leaf| leaf.public_key == key.public_key_raw() && hosts.iter().all(|it| leaf.hosts.contains(it));
    if !Leaf::parse(chain.as_bytes()).is_some_and(fits) {
        return Err(Failure::refusal("the CA has issued a certificate for another key or other hosts"));
    }
    Ok(chain)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_refusals_of_the_ca_end_an_order() {
        let failure = |name: &str| {
            let document = json!({"type": format!("urn:ietf:params:acme:error:{name}"), "detail": "no",
                "subproblems": [{"detail": "not a.test"}]});
            Failure::from(Error::Api(serde_json::from_value(document).unwrap()))
        };
        assert_eq!(failure("connection").cause, "the CA reports connection: no; not a.test");
        let kinds = ["connection", "rateLimited", "badNonce", "accountDoesNotExist"].map(|name| failure(name).kind);
        assert_eq!(
            kinds,
            [FailureKind::Refusal, FailureKind::Refusal, FailureKind::Fault, FailureKind::UnknownAccount]
        );
        assert_eq!(Failure::from(Error::Timeout(None)).kind, FailureKind::Fault);
    }
}
