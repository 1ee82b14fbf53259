//! The objects that decide, put together: FlowSchemas in the order in which they are tried, each with its priority level.

use super::allocation::{self, Bounds, SmoothedDemand};
use super::level::Level;
use super::queues::Queues;
use super::work;
use crate::routing::request::RequestInfo;
use coracle_apimachinery::json::text_at;
use coracle_apimachinery::ordering::{Gather, Order};
use coracle_auth::UserInfo;
use coracle_strategy::flow::objects;
use coracle_strategy::flow::rules::{Distinguisher, LevelKind, LevelSpec, SchemaSpec};
use http::HeaderValue;
use parking_lot::Mutex;
use serde_json::Value;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::Instant;

/// A FlowSchema in use.
pub struct Schema {
    pub name: String,
    pub distinguisher: Option<Distinguisher>,
    pub level: Arc<Level>,
    pub is_exempt: bool,
    /// Most seats that one of its requests gets.
    pub seats_max: u32,
    /// The uids of both objects, which answers carry; empty for a mandatory object that is not there.
    pub uid: HeaderValue,
    pub level_uid: HeaderValue,
    pub counts: Arc<SchemaCounts>,
    spec: SchemaSpec,
}

/// What became of the requests of a schema.
#[derive(Default)]
pub struct SchemaCounts {
    pub dispatched: AtomicU64,
    pub queue_full: AtomicU64,
    pub concurrency_limit: AtomicU64,
    pub time_out: AtomicU64,
}

/// A priority level and what its configuration gives it.
pub struct Share {
    pub level: Arc<Level>,
    pub uid: HeaderValue,
    pub spec: LevelSpec,
    pub bounds: Bounds,
    want: Mutex<SmoothedDemand>,
}

/// What is in force.
pub struct Config {
    schemas: Vec<Arc<Schema>>,
    levels: Vec<Share>,
}

fn uid(object: &Value) -> HeaderValue {
    HeaderValue::from_str(text_at(object, "/metadata/uid")).unwrap_or(HeaderValue::from_static(""))
}

/// Objects by name; mandatory ones are there even if nobody made them.
fn by_name<'a>(stored: impl Iterator<Item = &'a Value>, mandatory: &'a [Value]) -> BTreeMap<&'a str, &'a Value> {
    mandatory.iter().chain(stored).map(|object| (text_at(object, "/metadata/name"), object)).gather()
}

/// The spec of a stored priority level; none when it cannot be used.
fn level_spec(object: &Value) -> Option<LevelSpec> {
    let is_exempt = text_at(object, "/metadata/name") == objects::EXEMPT;
    LevelSpec::new(&object["spec"]).filter(|spec| (spec.kind == LevelKind::Exempt) == is_exempt)
}

impl Config {
    /// Puts stored FlowSchemas and PriorityLevelConfigurations in force. Levels that were there before keep their requests; a
    /// level that is gone serves those it has.
    pub fn new(schemas: &[Value], levels: &[Value], seats: u32, before: Option<&Config>) -> Config {
        let usable = levels.iter().filter(|object| {
            let is_usable = level_spec(object).is_some();
            if !is_usable {
                let name = text_at(object, "/metadata/name");
                tracing::warn!(name, "ignoring an invalid PriorityLevelConfiguration");
            }
            is_usable
        });
        let levels = by_name(usable, objects::mandatory_levels());
        let specs: Vec<LevelSpec> = levels.values().filter_map(|object| level_spec(object)).collect();
        let bounds = allocation::divide(seats, &specs);
        let levels = levels.iter().zip(specs.into_iter().zip(bounds));
        let levels: Vec<Share> = levels
            .map(|((name, object), (spec, bounds))| {
                let known = before.and_then(|config| config.levels.iter().find(|share| share.level.name == *name));
                let (level, want) = match known {
                    Some(share) => (share.level.clone(), *share.want.lock()),
                    None => {
                        let queues = Queues::new(spec.kind, bounds.initial(), Instant::now());
                        (Arc::new(Level::new(name, queues)), SmoothedDemand::default())
                    }
                };
                Share { level, uid: uid(object), spec, bounds, want: Mutex::new(want) }
            })
            .collect();
        let in_force = |(name, object): (&str, &Value)| {
            let spec = SchemaSpec::new(&object["spec"]);
            // One whose level does not exist decides nothing; its status says so.
            let share = levels.iter().find(|share| share.level.name == spec.level)?;
            let known = before.and_then(|config| config.schemas.iter().find(|schema| schema.name == name));
            Some(Arc::new(Schema {
                name: name.to_owned(),
                distinguisher: spec.distinguisher,
                level: share.level.clone(),
                is_exempt: share.spec.kind == LevelKind::Exempt,
                seats_max: work::seats_max(&share.spec, share.bounds.nominal),
                uid: uid(object),
                level_uid: share.uid.clone(),
                counts: known.map(|schema| schema.counts.clone()).unwrap_or_default(),
                spec,
            }))
        };
        let schemas = by_name(schemas.iter(), objects::mandatory_schemas());
        let mut schemas: Vec<Arc<Schema>> = schemas.into_iter().filter_map(in_force).collect();
        // Among equals the name decides; they are in its order already.
        schemas.order_by_key(|schema| schema.spec.precedence);
        let config = Config { schemas, levels };
        config.adjust();
        config
    }

    /// The schema of a request; the mandatory `catch-all` matches everybody.
    pub fn classify(&self, user: &UserInfo, info: &RequestInfo<'_>) -> Option<&Arc<Schema>> {
        self.schemas.iter().find(|schema| schema.spec.matches(user, &info.attributes()))
    }

    /// In the order in which they are tried.
    pub fn schemas(&self) -> &[Arc<Schema>] {
        &self.schemas
    }

    /// Divides the seats anew, by what was wanted since the last time.
    pub fn adjust(&self) {
        let now = Instant::now();
        let wants = self.levels.iter().map(|share| {
            let mut want = share.want.lock();
            want.update(share.level.queues.lock().take_demand(now));
            (share.spec.kind, share.bounds, *want)
        });
        let wants: Vec<_> = wants.collect();
        for (share, seats) in self.levels.iter().zip(allocation::adjust(&wants)) {
            share.level.update(|queues, now| queues.configure(share.spec.kind, seats, now));
        }
    }

    /// The priority levels, by name.
    pub fn levels(&self) -> &[Share] {
        &self.levels
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::routing::query::Query;
    use coracle_auth::Identity;
    use http::Method;

    fn schema_of(config: &Config, caller: &Identity, method: Method, path: &str) -> (String, String) {
        let info = RequestInfo::new(&method, path, &Query::default()).unwrap();
        let schema = config.classify(caller.user(), &info).unwrap();
        (schema.name.clone(), schema.level.name.clone())
    }

    #[test]
    fn callers_of_a_fresh_cluster_have_upstreams_schemas() {
        let config = Config::new(objects::suggested_schemas(), objects::suggested_levels(), 600, None);
        let user = Identity::in_process("jane", &[]);
        let pod = Identity::in_process("system:serviceaccount:default:web", &["system:serviceaccounts"]);
        let (node, controller) = (Identity::node("n1"), Identity::controller("deployment-controller"));
        let scheduler = Identity::in_process("system:kube-scheduler", &[]);
        for (caller, method, path, schema, level) in [
            (&Identity::apiserver(), Method::POST, "/api/v1/namespaces/a/pods", "exempt", "exempt"),
            (&user, Method::GET, "/readyz", "probes", "exempt"),
            (&user, Method::GET, "/version", "global-default", "global-default"),
            (&user, Method::GET, "/api/v1/pods", "global-default", "global-default"),
            (&pod, Method::POST, "/api/v1/namespaces/a/pods", "service-accounts", "workload-low"),
            (&node, Method::PATCH, "/api/v1/nodes/n1/status", "system-node-high", "node-high"),
            (&node, Method::GET, "/api/v1/namespaces/a/secrets/s", "system-nodes", "system"),
            (&controller, Method::GET, "/apis/apps/v1/deployments", "kube-system-service-accounts", "workload-high"),
            (&scheduler, Method::GET, "/api/v1/pods", "kube-scheduler", "workload-high"),
            (
                &scheduler,
                Method::PUT,
                "/apis/coordination.k8s.io/v1/namespaces/kube-system/leases/l",
                "system-leader-election",
                "leader-election",
            ),
        ] {
            assert_eq!(schema_of(&config, caller, method, path), (schema.to_owned(), level.to_owned()), "{path}");
        }
    }

    #[test]
    fn without_objects_the_mandatory_ones_are_in_force() {
        let config = Config::new(&[], &[], 600, None);
        let user = Identity::in_process("jane", &[]);
        assert_eq!(schema_of(&config, &user, Method::GET, "/readyz").0, "catch-all");
        assert_eq!(schema_of(&config, &Identity::apiserver(), Method::GET, "/readyz").0, "exempt");
        let catch_all = config.levels().iter().find(|share| share.level.name == "catch-all").unwrap();
        assert_eq!(catch_all.bounds.nominal, 600);
    }
}
