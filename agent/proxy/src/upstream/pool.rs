//! The connections to backends that wait for a request: those of one thread, or those of one client's logins.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::{Arc, Weak};
use std::time::Duration;

use coracle_tasks::Task;
use parking_lot::Mutex;
use tokio::task::JoinHandle;
use tokio::time::Instant;

use super::link::Link;
use crate::options::MAX_STREAMS;

/// An unused connection of a thread is closed after one to two of these.
pub(super) const IDLE_TIMEOUT: Duration = Duration::from_secs(30);
/// Connections that are kept for one endpoint, for one thread, and for one client.
const MAX_PER_ENDPOINT: usize = 256;
const MAX_POOLED: usize = 1024;
pub(super) const MAX_BOUND: usize = 8;

/// Connections with the same key are interchangeable.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Key {
    pub address: SocketAddr,
    pub is_http2: bool,
    /// The settings that verified the backend, or zero.
    pub tls: u64,
    /// Whether responses keep the spelling of their header names.
    pub keeps_case: bool,
    /// It is set exactly in the pool of a client.
    pub visitor: Option<u64>,
}

struct Pooled {
    link: Link,
    last_used: Instant,
}

#[derive(Default)]
pub(crate) struct Pool(Mutex<State>);

#[derive(Default)]
struct State {
    /// The most recently returned last.
    by_key: BTreeMap<Key, Vec<Pooled>>,
    count: usize,
    has_sweeper: bool,
    /// The task that will return a connection once its upload has ended.
    returning: Option<JoinHandle<()>>,
}

impl Pool {
    /// A connection with room for a request. One for HTTP/1 has been idle for at most `max_idle`.
    pub(super) fn take(&self, key: Key, max_idle: Duration, needs_1_1: bool, now: Instant) -> Option<Link> {
        let mut state = self.0.lock();
        let State { by_key, count, .. } = &mut *state;
        let all = by_key.get_mut(&key)?;
        for index in (0..all.len()).rev() {
            let Pooled { link, last_used } = &mut all[index];
            match &*link {
                _ if link.is_closed() => {
                    *count -= 1;
                    all.remove(index);
                }
                Link::Http2(..) if link.leases() >= MAX_STREAMS as usize => {}
                Link::Http2(..) => {
                    *last_used = now;
                    return link.share();
                }
                Link::Http1(_) if now - *last_used > max_idle => break,
                Link::Http1(link) if needs_1_1 && link.is_downgraded => {}
                Link::Http1(_) => {
                    *count -= 1;
                    return Some(all.remove(index).link);
                }
            }
        }
        None
    }

    pub(super) fn put(self: &Arc<Self>, key: Key, link: Link) {
        let mut state = self.0.lock();
        let is_bound = key.visitor.is_some();
        if is_bound {
            state.retain(|pooled| !pooled.link.is_closed());
            if state.count >= MAX_BOUND {
                state.close_oldest();
            }
        }
        let State { by_key, count, has_sweeper, .. } = &mut *state;
        let all = by_key.entry(key).or_default();
        all.push(Pooled { link, last_used: Instant::now() });
        if all.len() > MAX_PER_ENDPOINT || *count >= MAX_POOLED {
            all.remove(0);
        } else {
            *count += 1;
        }
        // A login lasts as long as its client's connection, which owns the pool.
        let needs_sweeper = !is_bound && !std::mem::replace(has_sweeper, true);
        drop(state);
        if needs_sweeper && let Ok(runtime) = tokio::runtime::Handle::try_current() {
            runtime.spawn(Task::IngressProxy.owned().about("idle connections").run(Arc::downgrade(self), sweep));
        }
    }

    pub(super) fn set_returning(&self, task: JoinHandle<()>) {
        self.0.lock().returning = Some(task);
    }

    /// The next step of a login must wait for this task, since it needs the connection of the previous step.
    pub(super) fn take_returning(&self) -> Option<JoinHandle<()>> {
        self.0.lock().returning.take()
    }
}

impl State {
    fn retain(&mut self, is_kept: impl Fn(&Pooled) -> bool) {
        self.by_key.retain(|_, all| {
            all.retain(&is_kept);
            !all.is_empty()
        });
        self.count = self.by_key.values().map(Vec::len).sum();
    }

    fn close_oldest(&mut self) {
        let oldest = self.by_key.values().flatten().map(|pooled| pooled.last_used).min();
        self.retain(|pooled| Some(pooled.last_used) != oldest);
    }
}

async fn sweep(pool: Weak<Pool>) {
    loop {
        tokio::time::sleep(IDLE_TIMEOUT).await;
        let Some(pool) = pool.upgrade() else { return };
        let mut state = pool.0.lock();
        state.retain(|Pooled { link, last_used }| {
            !link.is_closed() && (link.leases() > 0 || last_used.elapsed() < IDLE_TIMEOUT)
        });
        if state.count == 0 {
            state.has_sweeper = false;
            return;
        }
    }
}
