//! Reads the weight of a namespace's objects, and its limit, from the store.

use super::account::Count;
use super::finished::FinishedPods;
use super::weight::{Form, Weight};
use bytes::Bytes;
use coracle_apimachinery::field::FieldError;
use coracle_apimachinery::quantity::Quantity;
use coracle_apimachinery::status::Status;
use coracle_storage::objects::prefix;
use coracle_storage::scan;
use coracle_store::{KeyValue, RangeRequest, Store, StoreError, prefix_end};
use std::collections::BTreeMap;

/// The namespace of administrators, whose limit applies only to nodes.
pub const SYSTEM: &str = "kube-system";
/// The ConfigMap in `kube-system` that sets other limits. A Role can allow a tenant to annotate its own Namespace.
pub const OVERRIDES: &str = "coracle-namespace-limits";
const BASE_LIMIT: u64 = 256 << 20;
const LIMIT_PER_NODE: u64 = 8 << 20;
const MIN_LIMIT: u64 = 4 << 20;

/// The objects of one account.
pub struct Census {
    pub namespace: String,
    /// By key prefix.
    pub kinds: BTreeMap<Bytes, Form>,
    /// The account's limit is the namespace's divided by this.
    pub divisor: u64,
    pub may_delete_pods: bool,
}

impl Census {
    /// Blocks for as long as it takes to read all of the objects.
    pub fn count(&self, store: &Store) -> Result<(Count, FinishedPods), StoreError> {
        let mut weight = Weight::ZERO;
        let mut finished = FinishedPods::default();
        for (prefix, form) in &self.kinds {
            visit(store, prefix, &mut |row| weight += self.weigh(*form, row, &mut finished))?;
        }
        let limit = limit(store, &self.namespace, weight)?.divided_by(self.divisor);
        finished.keep_latest(limit.memory);
        Ok((Count { weight, limit, reclaimable: finished.weight() }, finished))
    }

    fn weigh(&self, form: Form, row: &KeyValue, finished: &mut FinishedPods) -> Weight {
        let weight = form.weigh(&row.value);
        if !form.is_finished_pod(&row.value) {
            return weight;
        }
        // Finished pods may take the whole limit of the namespace, whoever has created them.
        let weight = weight.divided_by(self.divisor);
        if self.may_delete_pods {
            finished.offer(&row.value, row.mod_revision, weight);
        }
        weight
    }
}

/// Passes each row under `prefix` to `each`. Blocks.
pub fn visit(store: &Store, prefix: &[u8], each: &mut dyn FnMut(&KeyValue)) -> Result<(), StoreError> {
    let reader = store.reader()?;
    // An unavailable KMS must not stop the writes of other kinds. Encrypted rows then count by their length.
    let mut decrypts = true;
    for row in reader.rows(prefix) {
        let mut row = row?;
        decrypts = decrypts && store.decode(&mut row).is_ok();
        each(&row);
    }
    Ok(())
}

/// The limit that [`OVERRIDES`] has under `key`.
pub fn configured(store: &Store, key: &str) -> Result<Option<u64>, StoreError> {
    let overrides = match store.get((prefix("", "configmaps", SYSTEM) + OVERRIDES).as_bytes()) {
        Err(StoreError::Undecodable { .. }) => None,
        overrides => overrides?,
    };
    let text = overrides.as_ref().and_then(|row| scan::text(&row.value, &["data", key]));
    Ok(text.and_then(|text| parse_limit(&text)))
}

/// The limit of a namespace. The part for nodes is omitted while `weight` is far below that of any account.
pub fn limit(store: &Store, namespace: &str, weight: Weight) -> Result<Weight, StoreError> {
    let base = Weight::allowance(BASE_LIMIT);
    if let Some(limit) = configured(store, namespace)? {
        // A low limit saves memory. It must not take the room for Helm's releases, which are only on disk.
        return Ok(Weight { memory: limit, ..Weight::allowance(limit.max(BASE_LIMIT)) });
    }
    // Counting thousands of nodes costs more than counting a small namespace.
    if base.divided_by(16).covers(weight) {
        return Ok(base);
    }
    let nodes = store.range(&RangeRequest { limit: 1, count: true, ..below(prefix("", "nodes", "").into()) })?;
    Ok(base + Weight::allowance(LIMIT_PER_NODE * nodes.count))
}

fn below(start: Bytes) -> RangeRequest {
    RangeRequest { end: prefix_end(&start), start, ..RangeRequest::default() }
}

fn parse_limit(text: &str) -> Option<u64> {
    u64::try_from(Quantity::parse(text).ok()?.value()).ok().filter(|limit| *limit >= MIN_LIMIT)
}

/// Checks a ConfigMap of `kube-system`.
///
/// # Errors
/// It is [`OVERRIDES`] and has a value that is no limit.
pub fn check_overrides(json: &[u8]) -> Result<(), Status> {
    let is_overrides = scan::text(json, &["metadata", "name"]).is_some_and(|name| name == OVERRIDES);
    let Some(data) = scan::find(json, &["data"]).filter(|_| is_overrides) else { return Ok(()) };
    let data: BTreeMap<String, String> = coracle_apimachinery::json::from_slice(data).map_err(Status::internal)?;
    let Some((namespace, text)) = data.iter().find(|(_, text)| parse_limit(text).is_none()) else { return Ok(()) };
    let field = format!("data[{namespace}]");
    let error = FieldError::invalid(field.as_str(), text.as_str(), "must be a quantity of at least 4Mi, such as 1Gi");
    Err(Status::invalid("", "ConfigMap", OVERRIDES, &[error]))
}
