//! How much work a request will be, by what is known before it begins.

use crate::kinds::resources::Resource;
use crate::routing::query::Query;
use crate::routing::request::RequestInfo;
use bytes::Bytes;
use coracle_store::Store;
use coracle_strategy::flow::rules::{LevelKind, LevelSpec};
use parking_lot::RwLock;
use std::collections::HashMap;
use std::time::{Duration, Instant};

/// How long a request takes, until it is known.
pub const ESTIMATE: Duration = Duration::from_millis(3);

/// What a request takes up.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Work {
    /// While it is worked on.
    pub seats: u32,
    /// After it was answered, for `extra_time`: its event goes to watchers.
    pub extra_seats: u32,
    pub extra_time: Duration,
}

impl Work {
    /// The work of most requests.
    pub const ONE: Work = Work::seats(1);

    /// Work that ends with the answer.
    pub const fn seats(seats: u32) -> Work {
        Work { seats, extra_seats: 0, extra_time: Duration::ZERO }
    }

    /// The seats it holds, from its begin to its very end.
    pub fn width(&self) -> u32 {
        self.seats.max(self.extra_seats)
    }

    /// Seat-seconds, as far as they can be known before.
    pub fn estimate(&self) -> f64 {
        f64::from(self.seats) * ESTIMATE.as_secs_f64() + f64::from(self.extra_seats) * self.extra_time.as_secs_f64()
    }
}

/// The most seats that one request gets.
const SEATS_MAX: u32 = 10;
/// How much of its level one request may take, in percent.
const LEVEL_PERCENT: u32 = 15;
/// Objects of a list that are worth a seat.
const OBJECTS_PER_SEAT: usize = 100;
/// More objects than the most seats are worth need not be counted.
const COUNT_MAX: usize = OBJECTS_PER_SEAT * SEATS_MAX as usize;
/// How long a count is good for, and how many are kept.
const COUNT_LIFETIME: Duration = Duration::from_secs(60);
const COUNTS_MAX: usize = 4096;
/// Watchers of a written object that are worth a seat, for the time below. Upstream reckons five times that time; its events cost
/// five times as much.
const WATCHERS_PER_SEAT: u32 = 10;
const EVENT_TIME: Duration = Duration::from_millis(1);

/// The most seats that a request of this level gets.
pub fn seats_max(spec: &LevelSpec, nominal: u32) -> u32 {
    match spec.kind {
        LevelKind::Queue(queuing) => {
            (nominal * LEVEL_PERCENT).div_ceil(100).min(nominal / queuing.hand_size).clamp(1, SEATS_MAX)
        }
        LevelKind::Reject | LevelKind::Exempt => SEATS_MAX,
    }
}

/// Estimates requests to resources.
pub struct Estimator {
    store: Store,
    /// How many objects there are below a key prefix, and when they were counted.
    counts: RwLock<HashMap<Bytes, (Instant, usize)>>,
}

impl Estimator {
    pub fn new(store: Store) -> Estimator {
        Estimator { store, counts: RwLock::default() }
    }

    /// How many objects a collection has, as far as it matters.
    fn count(&self, prefix: Bytes, now: Instant) -> usize {
        if let Some((at, count)) = self.counts.read().get(&prefix)
            && now.saturating_duration_since(*at) < COUNT_LIFETIME
        {
            return *count;
        }
        let count = self.store.reader().map_or(0, |reader| reader.rows(&prefix).take(COUNT_MAX).count());
        let mut counts = self.counts.write();
        if counts.len() >= COUNTS_MAX {
            counts.clear();
        }
        counts.insert(prefix, (now, count));
        count
    }

    /// The work of a request that gets at most `seats_max`.
    pub fn estimate(&self, resource: &Resource, info: &RequestInfo<'_>, query: &Query<'_>, seats_max: u32) -> Work {
        let namespace = if resource.is_namespaced() { info.namespace } else { "" };
        match info.verb {
            "list" => self.list(resource, info, namespace, query, seats_max),
            "watch" if sends_initial_events(query) => self.list(resource, info, namespace, query, seats_max),
            "create" | "update" | "patch" | "delete" if info.subresource != "token" => {
                let watchers = self.store.watchers(&resource.key(namespace, &info.name));
                write(u32::try_from(watchers).unwrap_or(u32::MAX), seats_max)
            }
            _ => Work::ONE,
        }
    }

    fn list(
        &self,
        resource: &Resource,
        info: &RequestInfo<'_>,
        namespace: &str,
        query: &Query<'_>,
        seats_max: u32,
    ) -> Work {
        if !info.name.is_empty() {
            return Work::ONE;
        }
        let mut objects = self.count(resource.collection_key(namespace), Instant::now());
        // A selector has to check all of them.
        if query.get("labelSelector").or(query.get("fieldSelector")).is_none_or(str::is_empty)
            && let Some(limit) = query.get("limit").and_then(|limit| limit.parse().ok()).filter(|limit| *limit > 0)
        {
            objects = objects.min(limit);
        }
        Work::seats(u32::try_from(objects.div_ceil(OBJECTS_PER_SEAT)).unwrap_or(u32::MAX).clamp(1, seats_max))
    }
}

/// Whether a watch begins with the objects that are there.
fn sends_initial_events(query: &Query<'_>) -> bool {
    query.bool("sendInitialEvents") || matches!(query.get("resourceVersion"), None | Some("" | "0"))
}

/// A write and its event, which each watcher gets. A wide event is worked off on fewer seats for longer.
fn write(watchers: u32, seats_max: u32) -> Work {
    if watchers < WATCHERS_PER_SEAT {
        return Work::ONE;
    }
    let wide = watchers.div_ceil(WATCHERS_PER_SEAT);
    let extra_seats = wide.min(seats_max);
    Work { seats: 1, extra_seats, extra_time: EVENT_TIME * wide / extra_seats }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::kinds::resources::builtin;
    use coracle_storage::objects::testing::World;
    use coracle_store::WatchRequest;
    use http::Method;
    use serde_json::json;

    #[test]
    fn large_lists_and_watched_writes_are_wide() {
        let mut world = World::new();
        for i in 0..430 {
            world.put(
                "",
                "pods",
                json!({ "metadata": { "namespace": if i < 10 { "small" } else { "large" }, "name": format!("p{i}") } }),
            );
        }
        let estimator = Estimator::new(world.objects.store().clone());
        let pods = builtin("", "pods").unwrap();
        let estimate = |method: Method, url: &'static str| {
            let (path, query) = url.split_once('?').map_or((url, None), |(p, q)| (p, Some(q)));
            let query = Query::parse(query);
            estimator.estimate(pods, &RequestInfo::new(&method, path, &query).unwrap(), &query, 10)
        };
        for (url, seats) in [
            ("/api/v1/pods", 5),
            ("/api/v1/pods?limit=250", 3),
            ("/api/v1/pods?limit=250&labelSelector=a", 5),
            ("/api/v1/pods?watch=1", 5),
            ("/api/v1/pods?watch=1&resourceVersion=7", 1),
            ("/api/v1/pods?watch=1&resourceVersion=7&sendInitialEvents=true", 5),
            ("/api/v1/namespaces/small/pods", 1),
            ("/api/v1/namespaces/large/pods/p11", 1),
        ] {
            assert_eq!(estimate(Method::GET, url), Work::seats(seats), "{url}");
        }
        let key = pods.collection_key("");
        let watch = || {
            estimator.store.watch(WatchRequest {
                start: key.clone(),
                end: coracle_store::prefix_end(&key),
                from_revision: None,
            })
        };
        let watchers: Vec<_> = (0..200).map(|_| watch().unwrap()).collect();
        let write = estimate(Method::POST, "/api/v1/namespaces/small/pods");
        assert_eq!(write, Work { seats: 1, extra_seats: 10, extra_time: EVENT_TIME * 2 });
        drop(watchers);
        assert_eq!(estimate(Method::POST, "/api/v1/namespaces/small/pods"), Work::ONE);
    }
}
