//! Publishes the responses to the challenges of an order, and removes DNS records afterwards.

use coracle_routes::challenges;
use instant_acme::{AuthorizationStatus, ChallengeType, Order, OrderStatus};
use serde_json::Map;

use super::Issuer;
use super::dns::{self, Record};
use super::order::{self, Failure};
use super::settings::AcmeSettings;
use super::transport::Transport;

impl Issuer<'_> {
    /// Has a pending order validated. Of any other it only removes the records, which an interrupted attempt may have left.
    pub(super) async fn solve(
        &self,
        order: &mut Order,
        settings: &AcmeSettings,
        via: &Transport,
    ) -> Result<(), Failure> {
        let (resolver, is_open) = (self.context.resolver, order.state().status == OrderStatus::Pending);
        let (mut tokens, mut records, mut finished) = (Map::new(), Vec::new(), Vec::new());
        let (mut authorizations, mut hosts) = (order.authorizations(), Vec::new());
        while let Some(authorization) = authorizations.next().await {
            let mut authorization = authorization?;
            let host = authorization.identifier().to_string();
            let is_pending = is_open && authorization.status == AuthorizationStatus::Pending;
            let Some(challenge) = authorization.challenge(settings.challenge(&host)) else {
                if is_pending {
                    return Err(Failure::refusal(&format!("the CA offers no usable challenge for {host}")).of(host));
                }
                continue;
            };
            let response = challenge.key_authorization();
            if let Some(provider) = settings.provider(&host) {
                let name = format!("_acme-challenge.{}", host.trim_start_matches("*."));
                let list = if is_pending { &mut records } else { &mut finished };
                list.push(Record { provider, name, value: response.dns_value() });
                hosts.extend(is_pending.then_some(host));
            } else if is_pending {
                // With TLS-ALPN-01 the token only shows that a proxy has the certificate.
                tokens.insert(challenge.token.clone(), challenges::entry(&host, response.as_str()).into());
                if challenge.r#type == ChallengeType::TlsAlpn01 {
                    let pem = certificate(&host, response.digest().as_ref())?;
                    tokens
                        .insert(format!("{}.tls", challenge.token), challenges::certificate_entry(&host, &pem).into());
                }
            }
        }
        let mut attempted = 0;
        let validation = async {
            for (record, host) in records.iter_mut().zip(hosts) {
                attempted += 1;
                if let Err(error) = record.set(true, resolver, via).await {
                    let cause = format!("cannot create the DNS record for {host}: {error}");
                    return Err(Failure::fault(cause, "check the settings and the rights of the DNS provider").of(host));
                }
            }
            self.publish(tokens).await?;
            dns::await_propagation(&records, resolver).await;
            if is_open { order::validate(order, settings).await } else { Ok(()) }
        };
        let result = Box::pin(validation).await;
        finished.extend(records.into_iter().take(attempted));
        for mut record in finished {
            if let Err(error) = record.set(false, resolver, via).await {
                tracing::warn!(name = record.name, %error, "failed to remove the DNS record of a challenge");
            }
        }
        result
    }
}

/// The certificate of RFC 8737 and its key. The key proves nothing, so it needs no Secret.
fn certificate(host: &str, digest: &[u8]) -> Result<String, rcgen::Error> {
    let (key, mut params) = (
        rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)?,
        rcgen::CertificateParams::new(vec![host.to_owned()])?,
    );
    params.custom_extensions.push(rcgen::CustomExtension::new_acme_identifier(digest));
    Ok(params.self_signed(&key)?.pem() + &key.serialize_pem())
}
