//! The DNS records of Cloudflare's API, version 4.

use bytes::Bytes;
use coracle_apimachinery::json::{self, items, text};
use http::{Method, Request};
use serde_json::{Value, json};

use super::DnsError;
use crate::AcmeSettings;
use crate::acme::transport::Transport;

const BASE_URL: &str = "https://api.cloudflare.com/client/v4";
/// In seconds.
const TTL: u32 = 120;

type Headers = Vec<(&'static str, String)>;

/// The credentials for listing zones, and for changing records.
#[derive(Clone, PartialEq)]
pub(super) struct Account {
    base: String,
    for_zones: Headers,
    for_records: Headers,
}

impl Account {
    pub(super) fn new(take: &mut dyn FnMut(&[&str]) -> Option<String>) -> Result<Self, DnsError> {
        let bearer = |token| vec![("authorization", format!("Bearer {token}"))];
        let key = take(&["CLOUDFLARE_EMAIL", "CF_API_EMAIL"]).zip(take(&["CLOUDFLARE_API_KEY", "CF_API_KEY"]));
        let key = key.map(|(email, key)| vec![("x-auth-email", email), ("x-auth-key", key)]);
        let for_records = key.or(take(&["CLOUDFLARE_DNS_API_TOKEN", "CF_DNS_API_TOKEN"]).map(bearer));
        let for_records =
            for_records.ok_or(DnsError::Setting("CF_DNS_API_TOKEN", "set, or CF_API_EMAIL and CF_API_KEY"))?;
        let for_zones = take(&["CLOUDFLARE_ZONE_API_TOKEN", "CF_ZONE_API_TOKEN"]).map_or(for_records.clone(), bearer);
        let base = AcmeSettings::parse_directory(take(&["CLOUDFLARE_BASE_URL"]).as_deref().unwrap_or(BASE_URL));
        let base = base.map_err(|_| DnsError::Setting("CLOUDFLARE_BASE_URL", "an https URL"))?;
        Ok(Self { base: base.trim_end_matches('/').to_owned(), for_zones, for_records })
    }

    pub(super) async fn set(&self, via: &Transport, name: &str, value: &str, is_present: bool) -> Result<(), DnsError> {
        let encode = |name: &str| url::form_urlencoded::byte_serialize(name.as_bytes()).collect::<String>();
        for domain in super::domains(name) {
            let zones = self.call(via, Method::GET, format!("?name={}", encode(domain)), None).await?;
            let Some(zone) = items(&zones).find(|zone| zone["name"] == domain) else { continue };
            let path = format!("/{}/dns_records", text(zone, "id"));
            let records = self.call(via, Method::GET, format!("{path}?type=TXT&name={}", encode(name)), None).await?;
            let (method, path, body) = match items(&records).find(|it| text(it, "content").trim_matches('"') == value) {
                Some(record) if !is_present => (Method::DELETE, format!("{path}/{}", text(record, "id")), None),
                None if is_present => (
                    Method::POST,
                    path,
                    Some(json!({"type": "TXT", "name": name, "content": format!("\"{value}\""), "ttl": TTL})),
                ),
                _ => return Ok(()),
            };
            return self.call(via, method, path, body).await.map(drop);
        }
        Err(DnsError::NoZone(name.to_owned()))
    }

    /// The `result` of a request below `/zones`.
    async fn call(
        &self,
        via: &Transport,
        method: Method,
        path: String,
        body: Option<Value>,
    ) -> Result<Value, DnsError> {
        let unreachable = |cause| DnsError::Unreachable("Cloudflare".to_owned(), cause);
        let mut request = Request::builder().method(method).uri(format!("{}/zones{path}", self.base));
        for (name, value) in if path.starts_with('?') { &self.for_zones } else { &self.for_records } {
            request = request.header(*name, value);
        }
        let body = Bytes::from(body.map(|body| body.to_string()).unwrap_or_default());
        let request = request.header("content-type", "application/json").body(body);
        let response = Box::pin(via.send(request.map_err(|error| unreachable(error.to_string()))?)).await;
        let (head, body) = response.map_err(|error| unreachable(error.to_string()))?;
        let mut body: Value = json::from_slice(&body).unwrap_or_default();
        if !head.status.is_success() || body["success"] == false {
            let cause = format!("{}: {}", head.status, text(&body["errors"][0], "message"));
            return Err(DnsError::Refused("Cloudflare".to_owned(), cause));
        }
        Ok(body.get_mut("result").map(Value::take).unwrap_or_default())
    }
}
