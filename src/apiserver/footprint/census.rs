//! Reads the weight of a namespace's objects, and its limit, from the store.

use super::account::Count;
use super::weight::Form;
use bytes::Bytes;
use coracle_apimachinery::field::FieldError;
use coracle_apimachinery::quantity::Quantity;
use coracle_apimachinery::status::Status;
use coracle_storage::objects::prefix;
use coracle_storage::scan;
use coracle_store::{RangeRequest, Store, StoreError, key_after, prefix_end};
use std::collections::BTreeMap;

/// The namespace of administrators, which has no limit.
pub const SYSTEM: &str = "kube-system";
/// The ConfigMap in `kube-system` that sets other limits. A Role can allow a tenant to annotate its own Namespace.
pub const OVERRIDES: &str = "coracle-namespace-limits";
const BASE_LIMIT: u64 = 256 << 20;
const LIMIT_PER_NODE: u64 = 8 << 20;
const MIN_LIMIT: u64 = 4 << 20;
/// Bytes of rows that are read at once.
const PAGE: usize = 256 << 10;

/// The objects of one account.
pub struct Census {
    pub namespace: String,
    /// By key prefix.
    pub kinds: BTreeMap<Bytes, Form>,
    /// The account's limit is the namespace's divided by this.
    pub divisor: u64,
}

impl Census {
    /// Blocks for as long as it takes to read all of the objects.
    pub fn count(&self, store: &Store) -> Result<Count, StoreError> {
        let mut weight = 0;
        for (start, form) in &self.kinds {
            let mut page = RangeRequest { bytes: PAGE, ..below(start.clone()) };
            loop {
                let rows = match store.range(&page) {
                    // An unavailable KMS must not stop the writes of other kinds.
                    Err(StoreError::Undecodable { .. }) => break,
                    rows => rows?,
                };
                weight += rows.kvs.iter().map(|row| form.weigh(&row.value)).sum::<u64>();
                let Some(last) = rows.kvs.last().filter(|_| rows.more) else { break };
                page.start = key_after(&last.key);
            }
        }
        Ok(Count { weight, limit: limit(store, &self.namespace, weight * self.divisor)? / self.divisor })
    }
}

/// The limit of a namespace. The part for nodes is omitted while `weight` is far below it.
pub fn limit(store: &Store, namespace: &str, weight: u64) -> Result<u64, StoreError> {
    let overrides = match store.get((prefix("", "configmaps", SYSTEM) + OVERRIDES).as_bytes()) {
        Err(StoreError::Undecodable { .. }) => None,
        overrides => overrides?,
    };
    let text = overrides.as_ref().and_then(|row| scan::text(&row.value, &["data", namespace]));
    if let Some(limit) = text.and_then(|text| parse_limit(&text)) {
        return Ok(limit);
    }
    // Counting thousands of nodes costs more than counting a small namespace.
    if weight < BASE_LIMIT / 4 {
        return Ok(BASE_LIMIT);
    }
    let nodes = store.range(&RangeRequest { limit: 1, count: true, ..below(prefix("", "nodes", "").into()) })?;
    Ok(BASE_LIMIT + LIMIT_PER_NODE * nodes.count)
}

fn below(start: Bytes) -> RangeRequest {
    RangeRequest { end: prefix_end(&start), start, ..RangeRequest::default() }
}

fn parse_limit(text: &str) -> Option<u64> {
    u64::try_from(Quantity::parse(text).ok()?.value()).ok().filter(|limit| *limit >= MIN_LIMIT)
}

/// Refuses a ConfigMap of [`SYSTEM`] if it is [`OVERRIDES`] and has a value that is no limit.
pub fn check_overrides(json: &[u8]) -> Result<(), Status> {
    let is_overrides = scan::text(json, &["metadata", "name"]).is_some_and(|name| name == OVERRIDES);
    let Some(data) = scan::find(json, &["data"]).filter(|_| is_overrides) else { return Ok(()) };
    let data: BTreeMap<String, String> = coracle_apimachinery::json::from_slice(data).map_err(Status::internal)?;
    let Some((namespace, text)) = data.iter().find(|(_, text)| parse_limit(text).is_none()) else { return Ok(()) };
    let field = format!("data[{namespace}]");
    let error = FieldError::invalid(field.as_str(), text.as_str(), "must be a quantity of at least 4Mi, such as 1Gi");
    Err(Status::invalid("", "ConfigMap", OVERRIDES, &[error]))
}
