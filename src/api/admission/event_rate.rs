//! EventRateLimit: token buckets for writes of Events, on each server for itself.

use std::collections::HashMap;
use std::hash::BuildHasher;
use std::time::Instant;

use coracle_apimachinery::json::text;
use coracle_apimachinery::status::Status;
use coracle_auth::component_config::Section;
use parking_lot::Mutex;
use serde_json::Value;

use super::Request;

const DEFAULT_CACHE_SIZE: u32 = 4096;

/// All limits; an Event counts against each.
#[derive(Debug)]
pub struct EventRateLimit(Vec<Limit>);

#[derive(Debug)]
struct Limit {
    /// What has a bucket of its own.
    ty: String,
    qps: f64,
    burst: f64,
    cache_size: usize,
    /// Tokens left and when, by the hash of the key.
    buckets: Mutex<HashMap<u64, (f64, Instant)>>,
}

impl EventRateLimit {
    pub(crate) fn parse(document: &Value) -> Result<EventRateLimit, String> {
        let version = ["eventratelimit.admission.k8s.io/v1alpha1"];
        let list = Section::document(document, &version, "Configuration", &["limits"])?.get("limits");
        let limits: Vec<Limit> = list.items()?.iter().map(Limit::parse).collect::<Result<_, _>>()?;
        list.require(!limits.is_empty(), "must not be empty")?;
        Ok(EventRateLimit(limits))
    }

    /// 429 for an Event beyond a limit.
    pub(crate) fn check(&self, request: &Request<'_>) -> Result<(), Status> {
        let is_event = request.is("", "events") || request.is("events.k8s.io", "events");
        if !is_event || request.dry_run || !(request.creates() || request.updates()) {
            return Ok(());
        }
        let mut result = Ok(());
        for limit in &self.0 {
            let key = limit.key(request);
            if !limit.take(&key, Instant::now()) {
                // Without `Retry-After`, so that clients drop the Event.
                let message = format!("limit reached on type {} for key {key}", limit.ty);
                result = Err(Status::new(http::StatusCode::TOO_MANY_REQUESTS, "TooManyRequests", message));
            }
        }
        result
    }
}

impl Limit {
    fn parse(item: &Section<'_>) -> Result<Limit, String> {
        item.only(&["type", "qps", "burst", "cacheSize"])?;
        let positive = |name: &str| {
            let number = item.value[name].as_u64().and_then(|number| u32::try_from(number).ok());
            number.filter(|number| *number > 0).ok_or_else(|| item.get(name).error("expected a positive number"))
        };
        let is_sized = item.get("cacheSize").is_set() && item.value["cacheSize"] != 0;
        Ok(Limit {
            ty: item.get("type").one_of(&["Server", "Namespace", "User", "SourceAndObject"])?.to_owned(),
            qps: positive("qps")?.into(),
            burst: positive("burst")?.into(),
            cache_size: if is_sized { positive("cacheSize")? } else { DEFAULT_CACHE_SIZE } as usize,
            buckets: Mutex::default(),
        })
    }

    fn key(&self, request: &Request<'_>) -> String {
        match self.ty.as_str() {
            "Server" => String::new(),
            "Namespace" => request.namespace.to_owned(),
            "User" => request.identity.user().name.clone(),
            _ => {
                let parts =
                    ["source", "deprecatedSource", "involvedObject", "regarding"].map(|part| &request.object[part]);
                let fields = ["component", "host", "kind", "namespace", "name", "uid", "apiVersion"];
                parts.iter().flat_map(|part| fields.map(|field| text(part, field))).collect()
            }
        }
    }

    /// Takes a token if there is one. A full cache drops the bucket that was used longest ago.
    fn take(&self, key: &str, now: Instant) -> bool {
        let mut buckets = self.buckets.lock();
        let key = buckets.hasher().hash_one(key);
        let (left, at) = buckets.remove(&key).unwrap_or((self.burst, now));
        if buckets.len() >= self.cache_size
            && let Some(oldest) = buckets.iter().min_by_key(|(_, (_, at))| *at).map(|(key, _)| *key)
        {
            buckets.remove(&oldest);
        }
        let left = self.burst.min(left + now.duration_since(at).as_secs_f64() * self.qps);
        buckets.insert(key, (if left >= 1.0 { left - 1.0 } else { left }, now));
        left >= 1.0
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_key_has_a_burst_that_refills_and_the_number_of_keys_is_bounded() {
        let limit = Limit { ty: String::new(), qps: 1.0, burst: 2.0, cache_size: 2, buckets: Mutex::default() };
        let now = Instant::now();
        assert_eq!(["a", "a", "a", "b"].map(|key| limit.take(key, now)), [true, true, false, true]);
        let later = now + std::time::Duration::from_secs(1);
        assert_eq!(["a", "a", "c", "a"].map(|key| limit.take(key, later)), [true, false, true, false]);
        assert_eq!(limit.buckets.lock().len(), 2);
    }
}
