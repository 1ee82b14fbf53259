//! instant-acme's requests over our HTTP client, so that they use our resolver, certificate rules and proxies.

use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use coracle_common::dns::resolve::Resolver;
use coracle_http::connect::Connector;
use coracle_http::pool::{HttpClient, PoolOptions, SendError, SendErrorKind};
use coracle_http::proxy::Proxies;
use http::header::RETRY_AFTER;
use http::{HeaderValue, Request};
use http_body_util::{BodyExt, Limited};
use instant_acme::{BodyWrapper, BytesResponse, Error};
use parking_lot::Mutex;

use super::settings::AcmeSettings;
use crate::{DAY, HOUR, now};

const TIMEOUT: Duration = Duration::from_secs(30);
/// In bytes.
const MAX_RESPONSE: usize = 1 << 20;
/// The longest window of Let's Encrypt's limits, in seconds.
pub(super) const MAX_RETRY_AFTER: i64 = 7 * DAY;
/// Seconds between two requests for renewal information, if the CA sets no interval.
pub(super) const RENEWAL_INFO_INTERVAL: i64 = 6 * HOUR;

/// The connections of one attempt.
#[derive(Clone)]
pub(super) struct Transport {
    client: HttpClient,
    /// instant-acme drops the headers of a failed response.
    retry_at: Arc<Mutex<Option<i64>>>,
}

impl Transport {
    pub(super) fn new(settings: &AcmeSettings, resolver: &Resolver) -> Result<Self, Error> {
        let tls = coracle_http::tls::config(settings.trust.clone(), None).map_err(|error| other(error.to_string()))?;
        let connector = Connector::new(Arc::new(resolver.clone()), Arc::new(Proxies::from_environment()), tls);
        Ok(Self { client: HttpClient::new(connector, PoolOptions::default()), retry_at: Arc::default() })
    }

    /// The time before which the CA wants no retry of the last request that it refused.
    pub(super) fn retry_at(&self) -> Option<i64> {
        *self.retry_at.lock()
    }

    /// Also for the API of a DNS provider.
    pub(super) async fn send(&self, request: Request<Bytes>) -> Result<(http::response::Parts, Bytes), Error> {
        let exchange = async {
            let (parts, body) = self.client.send(request.map(Into::into)).await.map_err(send_error)?.into_parts();
            Ok((parts, Limited::new(body, MAX_RESPONSE).collect().await.map_err(Error::Other)?.to_bytes()))
        };
        let response = tokio::time::timeout(TIMEOUT, exchange).await;
        response.unwrap_or_else(|_| Err(other(format!("no response within {TIMEOUT:?}"))))
    }

    async fn exchange(&self, request: Request<BodyWrapper<Bytes>>) -> Result<BytesResponse, Error> {
        let (parts, body) = request.into_parts();
        if parts.uri.scheme_str() != Some("https") {
            return Err(other(format!("the CA refers to {}, which is not an https URL", parts.uri)));
        }
        let is_get = parts.method == http::Method::GET;
        let Ok(body) = body.collect().await;
        let response = self.send(Request::from_parts(parts, body.to_bytes())).await;
        let (mut parts, body) = response.map_err(|error| other(format!("cannot reach the CA: {error}")))?;
        let delay = parts.headers.remove(RETRY_AFTER).and_then(|value| retry_after(&value, now()));
        if !parts.status.is_success() {
            *self.retry_at.lock() = delay.map(|delay| now() + delay);
            if !body.trim_ascii_start().starts_with(b"{") {
                return Err(other(format!("the CA responded with {}", parts.status)));
            }
        }
        // instant-acme panics on a huge delay, and rejects renewal information without one.
        if let Some(delay) = delay.or(is_get.then_some(RENEWAL_INFO_INTERVAL)) {
            parts.headers.insert(RETRY_AFTER, delay.into());
        }
        Ok(BytesResponse { parts, body: Box::new(body) })
    }
}

impl instant_acme::HttpClient for Transport {
    fn request(
        &self,
        request: Request<BodyWrapper<Bytes>>,
    ) -> Pin<Box<dyn Future<Output = Result<BytesResponse, Error>> + Send>> {
        let transport = self.clone();
        Box::pin(async move { transport.exchange(request).await })
    }
}

fn other(text: String) -> Error {
    Error::Other(text.into())
}

fn send_error(error: SendError) -> Error {
    let hint = if error.kind == SendErrorKind::Certificate { "; for a private CA, set --acme-ca-file" } else { "" };
    other(format!("{error}{hint}"))
}

/// In seconds, from either form of the header.
fn retry_after(value: &HeaderValue, now: i64) -> Option<i64> {
    let text = value.to_str().ok()?.trim();
    let date = || Some(jiff::fmt::rfc2822::DateTimeParser::new().parse_timestamp(text).ok()?.as_second() - now);
    Some(text.parse().ok().or_else(date)?.clamp(0, MAX_RETRY_AFTER))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn retry_after_has_two_forms_and_a_limit() {
        let parse = |text| retry_after(&HeaderValue::from_static(text), 60);
        assert_eq!(parse("120"), Some(120));
        assert_eq!(parse("Thu, 01 Jan 1970 01:00:00 GMT"), Some(3540));
        assert_eq!((parse("9223372036854775807"), parse("soon")), (Some(7 * DAY), None));
    }
}
