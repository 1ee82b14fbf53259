//! Signature Version 4, with the time and the region that the service reports. `object_store` can sign only with the machine's
//! clock and a fixed region, and repeats a signature in retries although it expires after 15 minutes.

use base64::{Engine, engine::general_purpose::STANDARD};
use coracle_apimachinery::client::query_escape;
use coracle_apimachinery::ordering::Order;
use http::request::Parts;
use http::{HeaderMap, Method};
use jiff::{SignedDuration, Timestamp};
use md5::{Digest, Md5};
use object_store::aws::{AwsCredential, AwsCredentialProvider};
use parking_lot::Mutex;
use ring::{digest, hmac};

use super::response::field;
use super::target::{self, Target};

/// A smaller difference between the clocks may be the latency of a response.
const MIN_SKEW: SignedDuration = SignedDuration::from_secs(30);

/// Shared by the requests to one bucket.
pub(super) struct Signer {
    credentials: AwsCredentialProvider,
    configured_region: String,
    object_headers: HeaderMap,
    region: Mutex<String>,
    skew: Mutex<SignedDuration>,
}

impl Signer {
    pub(super) fn new(target: &Target, credentials: AwsCredentialProvider) -> Signer {
        Signer {
            credentials,
            configured_region: target.region.clone(),
            object_headers: target.object_headers.clone(),
            region: Mutex::new(target.region.clone()),
            skew: Mutex::default(),
        }
    }

    /// What the service's clock showed when this machine's showed `local`.
    pub(super) fn service_time(&self, local: Timestamp) -> Timestamp {
        local.checked_add(*self.skew.lock()).unwrap_or(local)
    }

    /// Adopts the time and the region of a response, and returns whether either has changed. `Location` is never followed.
    pub(super) fn observe(&self, headers: &HeaderMap, error: Option<&str>) -> bool {
        let header = |name: &str| headers.get(name)?.to_str().ok();
        let now = Timestamp::now();
        let date = header("date").and_then(|text| jiff::fmt::rfc2822::DateTimeParser::new().parse_timestamp(text).ok());
        let date = date.filter(|date| date.duration_since(self.service_time(now)).abs() > MIN_SKEW);
        if let Some(date) = date {
            *self.skew.lock() = date.duration_since(now);
        }
        let named = error.and_then(|error| header("x-amz-bucket-region").or_else(|| field(error, "Region")));
        let mut region = self.region.lock();
        let Some(named) = named.and_then(|text| target::region(text).ok()).filter(|named| *named != *region) else {
            return date.is_some();
        };
        *region = named;
        true
    }

    /// Completes and signs a request.
    pub(super) async fn sign(&self, request: &mut Parts, body: &[u8]) -> anyhow::Result<()> {
        let credential = self.credentials.get_credential().await?;
        let region = self.region.lock().clone();
        let query = canonical_query(request.uri.query().unwrap_or_default());
        if request.method == Method::PUT {
            // Object Lock requires a checksum, and only this one is accepted by every implementation.
            request.headers.insert("content-md5", STANDARD.encode(Md5::digest(body)).try_into()?);
        }
        // S3 refuses these headers on any request that does not begin an object.
        if request.method == Method::PUT && query.is_empty() || query == "uploads=" {
            request.headers.extend(self.object_headers.clone());
        }
        let host = request.uri.authority().map_or("", http::uri::Authority::as_str);
        let host = regional_host(host, &self.configured_region, &region);
        let (scheme, separator) =
            (request.uri.scheme_str().unwrap_or("https"), if query.is_empty() { "" } else { "?" });
        request.uri = format!("{scheme}://{host}{}{separator}{query}", request.uri.path()).try_into()?;
        authorize(request, body, &credential, &region, self.service_time(Timestamp::now()))
    }
}

/// Each of Amazon's regions has its own endpoint. Other services keep their host.
fn regional_host(host: &str, configured: &str, region: &str) -> String {
    host.replace(&format!(".{configured}.amazonaws.com"), &format!(".{region}.amazonaws.com"))
}

/// It is also sent in this form, because implementations disagree about `+`.
fn canonical_query(query: &str) -> String {
    let pairs = url::form_urlencoded::parse(query.as_bytes());
    let mut pairs: Vec<_> = pairs.map(|(name, value)| (query_escape(&name), query_escape(&value))).collect();
    pairs.order_by(Ord::cmp);
    pairs.iter().map(|(name, value)| format!("{name}={value}")).collect::<Vec<_>>().join("&")
}

pub(super) fn sha256(bytes: &[u8]) -> String {
    hex::encode(digest::digest(&digest::SHA256, bytes))
}

/// Path and query must be canonical.
fn authorize(
    request: &mut Parts,
    body: &[u8],
    key: &AwsCredential,
    region: &str,
    now: Timestamp,
) -> anyhow::Result<()> {
    let (time, payload) = (now.strftime("%Y%m%dT%H%M%SZ").to_string(), sha256(body));
    let Parts { method, uri, headers, .. } = request;
    headers.insert("x-amz-date", time.parse()?);
    headers.insert("x-amz-content-sha256", payload.parse()?);
    if let Some(token) = &key.token {
        headers.insert("x-amz-security-token", token.parse()?);
    }
    let mut signed = vec![("host", uri.authority().map_or("", http::uri::Authority::as_str))];
    // Proxies may change the other headers.
    for (name, value) in &*headers {
        if name.as_str().starts_with("x-amz-") || ["content-md5", "content-type"].contains(&name.as_str()) {
            signed.push((name.as_str(), value.to_str()?));
        }
    }
    signed.order_by(Ord::cmp);
    let lines: String = signed.iter().flat_map(|(name, value)| [*name, ":", *value, "\n"]).collect();
    let names = signed.iter().map(|(name, _)| *name).collect::<Vec<_>>().join(";");
    let canonical =
        format!("{method}\n{}\n{}\n{lines}\n{names}\n{payload}", uri.path(), uri.query().unwrap_or_default());
    let scope = format!("{}/{region}/s3/aws4_request", now.strftime("%Y%m%d"));
    let text = format!("AWS4-HMAC-SHA256\n{time}\n{scope}\n{}", sha256(canonical.as_bytes()));
    // The signing key is the chain of HMACs over the parts of the scope.
    let mut signature = format!("AWS4{}", key.secret_key).into_bytes();
    for part in scope.split('/').chain([text.as_str()]) {
        signature = hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, &signature), part.as_bytes()).as_ref().to_vec();
    }
    let (id, signature) = (&key.key_id, hex::encode(signature));
    let value = format!("AWS4-HMAC-SHA256 Credential={id}/{scope}, SignedHeaders={names}, Signature={signature}");
    headers.insert(http::header::AUTHORIZATION, value.try_into()?);
    Ok(())
}

#[cfg(test)]
mod tests {
    use object_store::aws::AwsAuthorizer;

    use super::*;

    #[test]
    fn the_signature_equals_that_of_an_independent_implementation() {
        let key = AwsCredential { key_id: "id".into(), secret_key: "s/+".into(), token: Some("t=".into()) };
        let query = canonical_query("prefix=a+b%2B%2F*&list-type=2&uploads");
        assert_eq!(query, "list-type=2&prefix=a%20b%2B%2F%2A&uploads=");
        let request = || http::Request::put(format!("https://s3.test:9000/b/%C3%A4%20x?{query}"));
        let mut theirs = request().body("body".to_owned().into()).unwrap();
        AwsAuthorizer::new(&key, "s3", "eu-west-1").try_authorize(&mut theirs, None).unwrap();
        let now = theirs.headers()["x-amz-date"].to_str().unwrap().parse().unwrap();
        let mut ours = request().body(()).unwrap().into_parts().0;
        authorize(&mut ours, b"body", &key, "eu-west-1", now).unwrap();
        assert_eq!(ours.headers, *theirs.headers());
    }

    #[test]
    fn only_amazons_hosts_follow_the_region() {
        let moved = |host| regional_host(host, "us-east-1", "eu-west-1");
        assert_eq!(moved("b.s3.us-east-1.amazonaws.com"), "b.s3.eu-west-1.amazonaws.com");
        assert_eq!(moved("s3.us-east-1.example.com"), "s3.us-east-1.example.com");
    }
}
