//! The API over whichever server is well.
//!
//! One task ([`Pool::run`]) decides which connection is used and keeps to it while it is healthy; requests only read its
//! choice. A connection that ends is replaced at once from the other servers; one whose server is silent or not ready is
//! closed when another server is ready, so that watches go on there.
//!
//! | request | when its connection fails |
//! | --- | --- |
//! | nothing of it was sent | sent once more, on another server if there is one |
//! | GET, HEAD | asked once more, on another server if there is one |
//! | anything else | the error goes to the caller, who knows whether to repeat |
//!
//! While no server answers, requests fail at once (callers have their own backoff and durable copies), except those that
//! carry [`WaitForServer`].

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use coracle_apimachinery::body::Body;
use coracle_apimachinery::client::{Backoff, ByteCost, Client, WaitForServer};
use coracle_apimachinery::error_chain::explain;
use coracle_apimachinery::failover::LEASE_NAMESPACE;
use futures::StreamExt;
use futures::future::{BoxFuture, maybe_done};
use futures::stream::FuturesUnordered;
use http::{Method, Request, Response};
use hyper::body::Incoming;
use rand::seq::SliceRandom;
use tokio::net::TcpStream;
use tokio::sync::{Notify, watch};
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

use super::channel::{Channel, ChannelError, READY_TIMEOUT};
use super::{Servers, gzip};

/// How often the server in use is asked whether it is ready.
const PROBE_INTERVAL: Duration = Duration::from_secs(10);
/// A renewal of the lease that fails or is late starts a probe at once.
const METERED_PROBE_INTERVAL: Duration = Duration::from_secs(300);
/// Servers are dialed this much apart until one answers.
const DIAL_DELAY: Duration = Duration::from_millis(250);
/// How long the head of an answer may take while no data moves: to reads, and to writes (which a server bounds itself, at 60 s).
const ANSWER_WITHIN: (Duration, Duration) = (Duration::from_secs(10), Duration::from_secs(65));
/// How long a retry waits for another connection than the one that failed.
const FAILOVER_TIMEOUT: Duration = Duration::from_secs(2);
/// Delays between rounds over all servers while none answers.
const RETRY: (Duration, Duration) = (Duration::from_millis(200), Duration::from_secs(10));

/// Why a request got no answer.
#[derive(Debug, thiserror::Error)]
pub enum PoolError {
    /// No server can be reached.
    #[error("no server of the cluster is reachable: {0}")]
    Unreachable(Arc<str>),
    /// The connection broke.
    #[error("connection to {server} was lost")]
    Broken {
        /// Whose.
        server: String,
        /// How.
        #[source]
        source: hyper::Error,
    },
    /// Silence.
    #[error("{server} did not respond in time")]
    Timeout {
        /// Who.
        server: String,
    },
    /// The request's body could not be read.
    #[error("read the request")]
    Request(#[source] Box<dyn std::error::Error + Send + Sync>),
}

#[derive(Clone)]
enum State {
    /// The first round is under way.
    Connecting,
    Connected(Channel),
    /// A whole round has failed.
    Unreachable(Arc<str>),
}

/// The pool. Clones are one pool.
#[derive(Clone)]
pub struct Pool {
    inner: Arc<Inner>,
}

struct Inner {
    servers: Servers,
    state: watch::Sender<State>,
    /// Somebody doubts the server in use.
    doubt: Notify,
}

impl Pool {
    /// A pool without a connection; [`Pool::run`] makes it work.
    #[must_use]
    pub fn new(servers: Servers) -> Pool {
        let state = watch::Sender::new(State::Connecting);
        Pool { inner: Arc::new(Inner { servers, state, doubt: Notify::new() }) }
    }

    /// The API client over this pool.
    #[must_use]
    pub fn client(&self) -> Client {
        let pool = self.clone();
        let cost = if self.inner.servers.dialer.is_metered() { ByteCost::Metered } else { ByteCost::Ordinary };
        Client::new(tower::service_fn(move |request| pool.clone().answer(request))).with_cost(cost)
    }

    /// The server in use, for people to read.
    #[must_use]
    pub fn server(&self) -> Option<String> {
        match &*self.inner.state.borrow() {
            State::Connected(channel) => Some(channel.address.clone()),
            _ => None,
        }
    }

    /// A plain connection to the server in use, and a future that ends when the pool has moved to another.
    ///
    /// # Errors
    /// No server is in use, or it does not accept the connection.
    pub async fn connect_tcp(&self) -> std::io::Result<(TcpStream, BoxFuture<'static, ()>)> {
        let address = self.server().ok_or(std::io::ErrorKind::NotConnected)?;
        let stream = self.inner.servers.dialer.dial_tcp(&address).await?;
        let mut state = self.inner.state.subscribe();
        let replaced = async move {
            let _ = state.wait_for(|state| matches!(state, State::Connected(other) if other.address != address)).await;
        };
        Ok((stream, Box::pin(replaced)))
    }

    async fn answer(self, request: Request<Body>) -> Result<Response<Body>, PoolError> {
        let (parts, body) = request.into_parts();
        let patient = parts.extensions.get::<WaitForServer>().is_some();
        let body = body.collect(usize::MAX).await.map_err(|error| PoolError::Request(error.into()))?;
        let request = || {
            let mut request = Request::new(Body::full(body.clone()));
            *request.method_mut() = parts.method.clone();
            *request.uri_mut() = parts.uri.clone();
            *request.headers_mut() = parts.headers.clone();
            request
        };
        let safe = matches!(parts.method, Method::GET | Method::HEAD);
        let channel = self.acquire(patient, None).await?;
        match self.attempt(&channel, request(), safe).await {
            Ok(response) => {
                if response.status() == http::StatusCode::UNAUTHORIZED {
                    self.set_accepted(false);
                }
                if matches!(response.status().as_u16(), 500 | 503 | 504) {
                    self.inner.doubt.notify_one();
                }
                Ok(gzip::decode(response.map(Body::new)))
            }
            Err(Failure { error, unsent }) => {
                self.inner.doubt.notify_one();
                if !safe && !unsent {
                    return Err(error);
                }
                tracing::debug!(%error, "retrying the request on another server");
                let other = self.acquire(patient, Some(&channel)).await?;
                let answer = self.attempt(&other, request(), safe).await.map_err(|failure| failure.error)?;
                Ok(gzip::decode(answer.map(Body::new)))
            }
        }
    }

    async fn attempt(
        &self,
        channel: &Channel,
        request: Request<Body>,
        safe: bool,
    ) -> Result<Response<Incoming>, Failure> {
        let is_heartbeat = request.uri().path().contains(LEASE_NAMESPACE);
        let heartbeats = if is_heartbeat { channel.for_heartbeats() } else { None };
        let channel = heartbeats.as_ref().unwrap_or(channel);
        let limit = if safe { ANSWER_WITHIN.0 } else { ANSWER_WITHIN.1 };
        let mut sent = std::pin::pin!(channel.progress.unless_stalled(limit, channel.send(request)));
        let outcome = match timeout(channel.late, &mut sent).await.ok() {
            Some(outcome) => outcome,
            None => {
                // The probe finds a dead server, or opens the connection for later heartbeats.
                // This one is not repeated, since the fence needs their order.
                if is_heartbeat {
                    self.inner.doubt.notify_one();
                }
                // A short link can still be thin, so other requests may wait behind data for as long as the server allows.
                let bound = if is_heartbeat { limit } else { ANSWER_WITHIN.1 };
                match timeout(bound.saturating_sub(channel.late), &mut sent).await.ok() {
                    Some(outcome) => outcome,
                    // On a fast link, the data of other requests does not explain the delay.
                    None if channel.progress.slack().is_zero() => None,
                    None => sent.await,
                }
            }
        };
        let server = channel.address.clone();
        match outcome {
            Some(Ok(response)) => Ok(response),
            Some(Err((source, back))) => {
                Err(Failure { error: PoolError::Broken { server, source }, unsent: back.is_some() })
            }
            None => Err(Failure { error: PoolError::Timeout { server }, unsent: false }),
        }
    }

    /// A connection to send on, if possible another one than `not`.
    async fn acquire(&self, patient: bool, not: Option<&Channel>) -> Result<Channel, PoolError> {
        let mut state = self.inner.state.subscribe();
        let deadline = tokio::time::Instant::now() + FAILOVER_TIMEOUT;
        loop {
            let now = state.borrow_and_update().clone();
            let usable = |channel: &Channel| !channel.is_ended();
            let fresh = |channel: &Channel| not.is_none_or(|not| !channel.is_same(not));
            match now {
                State::Connected(channel) if usable(&channel) && fresh(&channel) => return Ok(channel),
                State::Connected(channel) if usable(&channel) => {
                    // Nothing better came up: the same server may do.
                    match tokio::time::timeout_at(deadline, state.changed()).await {
                        Ok(Ok(())) => {}
                        _ => return Ok(channel),
                    }
                    continue;
                }
                State::Unreachable(why) if !patient => return Err(PoolError::Unreachable(why)),
                _ => {}
            }
            if state.changed().await.is_err() {
                return Err(PoolError::Unreachable("the agent is stopping".into()));
            }
        }
    }

    /// Keeps a connection until shutdown.
    pub async fn run(self, shutdown: CancellationToken) {
        shutdown.run_until_cancelled(self.keep()).await;
        if let State::Connected(channel) =
            self.inner.state.send_replace(State::Unreachable("the agent is stopping".into()))
        {
            channel.close();
        }
    }

    async fn keep(&self) {
        let mut retry = Backoff::new(RETRY.0, RETRY.1);
        let mut identity = self.inner.servers.dialer.identity().changed();
        let mut list = self.inner.servers.list.changes();
        let mut silent = false;
        let mut is_first = true;
        loop {
            identity.borrow_and_update();
            match connect(&self.inner.servers, None).await {
                Ok((channel, is_ready)) => {
                    self.set_accepted(is_ready);
                    tracing::info!(server = channel.address, "connected to the API");
                    retry.reset();
                    silent = false;
                    self.inner.state.send_replace(State::Connected(channel.clone()));
                    if !is_first {
                        self.record_reconnect();
                    }
                    self.watch_over(channel, &mut identity).await;
                    self.set_accepted(false);
                }
                Err(error) => {
                    let why: Arc<str> = explain(&error).into();
                    if !std::mem::replace(&mut silent, true) {
                        tracing::warn!(error = %why, "no server of the cluster is reachable; retrying");
                    }
                    self.inner.state.send_replace(State::Unreachable(why));
                    tokio::select! {
                        () = tokio::time::sleep(retry.delay()) => {}
                        () = list.next() => {}
                        _ = identity.changed() => {}
                    }
                }
            }
            is_first = false;
        }
    }

    fn record_reconnect(&self) {
        if let Some(metering) = &self.inner.servers.dialer.metering {
            metering.record_reconnect();
        }
    }

    fn set_accepted(&self, is_accepted: bool) {
        self.inner.servers.is_accepted.store(is_accepted, Ordering::Relaxed);
    }

    /// Returns when another connection is needed.
    async fn watch_over(&self, mut channel: Channel, identity: &mut watch::Receiver<u64>) {
        let interval = if self.inner.servers.dialer.is_metered() { METERED_PROBE_INTERVAL } else { PROBE_INTERVAL };
        loop {
            *self.inner.servers.progress.lock() = channel.progress.clone();
            tokio::select! {
                () = channel.ended() => {
                    tracing::info!(server = channel.address, "connection to the API lost");
                    return;
                }
                // Requests under way end where they are; new ones carry the new certificate.
                _ = identity.changed() => return,
                () = self.inner.doubt.notified() => {}
                () = tokio::time::sleep(interval) => {}
            }
            let address = channel.address.clone();
            let mut spare = Box::pin(maybe_done(connect(&self.inner.servers, Some(&address))));
            let probed = Box::pin(prepare_if_late(channel.probe(&self.inner.servers.dialer), spare.as_mut())).await;
            self.set_accepted(matches!(probed, Ok(true)));
            let is_silent = probed.is_err();
            let why = match probed {
                Ok(true) => continue,
                Ok(false) => "it is not ready".to_owned(),
                Err(error) => explain(&error),
            };
            spare.as_mut().await;
            let connected = spare.as_mut().take_output().and_then(Result::ok);
            match connected {
                Some((other, true)) if !other.is_ended() => {
                    tracing::info!(from = channel.address, to = other.address, why, "switching to another server");
                    self.inner.state.send_replace(State::Connected(other.clone()));
                    channel.close();
                    channel = other;
                    if is_silent {
                        self.record_reconnect();
                    }
                }
                Some((other, _)) => other.close(),
                None => {}
            }
            // One doubt has been dealt with; a flood of them is one.
            tokio::time::sleep(DIAL_DELAY).await;
        }
    }
}

/// The first server that is ready; else one that at least answers. Fallbacks are tried after all others.
pub(super) async fn connect(servers: &Servers, not: Option<&str>) -> Result<(Channel, bool), ChannelError> {
    let mut current = servers.list.current();
    current.shuffle(&mut rand::rng());
    let mut answering = None;
    let mut last = ChannelError::Timeout;
    for group in [current, servers.list.fallbacks()] {
        let others = group.iter().filter(|address| Some(address.as_str()) != not);
        let mut attempts: FuturesUnordered<_> =
            others.zip(0u32..).map(|(address, turn)| try_one(servers, address, DIAL_DELAY * turn)).collect();
        while let Some(result) = attempts.next().await {
            match result {
                Ok((channel, true)) => return Ok((channel, true)),
                Ok((channel, false)) => answering = answering.or(Some(channel)),
                Err(error) => last = error,
            }
        }
    }
    answering.map(|channel| (channel, false)).ok_or(last)
}

async fn try_one(servers: &Servers, address: &str, after: Duration) -> Result<(Channel, bool), ChannelError> {
    tokio::time::sleep(after).await;
    let channel = Channel::open(&servers.dialer, address).await.inspect_err(|error| {
        tracing::debug!(error = explain(error), server = address, "failed to reach a server");
    })?;
    let ready = channel.is_ready().await?;
    Ok((channel, ready))
}

/// Runs `prepare` beside a probe that a slow link prolongs, because the fence does not leave time for one after the other.
async fn prepare_if_late<T>(probe: impl Future<Output = T>, prepare: impl Future<Output = ()>) -> T {
    let mut probe = std::pin::pin!(probe);
    let prepared = async {
        tokio::time::sleep(READY_TIMEOUT).await;
        prepare.await;
    };
    tokio::select! {
        outcome = &mut probe => return outcome,
        () = prepared => {}
    }
    probe.await
}

struct Failure {
    error: PoolError,
    /// Nothing of the request has left.
    unsent: bool,
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::servers::{Dialer, NodeIdentity, ServerList};
    use coracle_apimachinery::client::ApiResult;
    use coracle_common::dns::resolve::Resolver;
    use coracle_common::join::testing::{Authority, Server};

    struct Scene {
        pool: Pool,
        client: Client,
        _dir: tempfile::TempDir,
        _stop: tokio_util::sync::DropGuard,
    }

    fn scene(authority: &Authority, servers: &[&Server]) -> Scene {
        let dir = tempfile::tempdir().unwrap();
        let list = ServerList::open(dir.path(), None);
        list.learn(servers.iter().map(|server| server.address.clone()).collect());
        let resolver = Resolver::new("/nonexistent".into());
        let dialer = Dialer::new(std::slice::from_ref(&authority.ca), NodeIdentity::default(), resolver).unwrap();
        let pool = Pool::new(Servers::new(list, dialer, None));
        let stop = CancellationToken::new();
        tokio::spawn(pool.clone().run(stop.clone()));
        Scene { client: pool.client(), pool, _dir: dir, _stop: stop.drop_guard() }
    }

    async fn get(client: &Client, patient: bool) -> ApiResult<String> {
        let mut request = Request::get("/x").body(Body::empty()).unwrap();
        if patient {
            request.extensions_mut().insert(WaitForServer);
        }
        let body = client.open(request).await?.into_body().collect(1 << 20).await.unwrap();
        Ok(String::from_utf8(body.to_vec()).unwrap())
    }

    #[tokio::test]
    async fn a_dead_servers_place_is_taken_by_another_without_an_error() {
        let authority = Authority::new();
        let (a, b) = (authority.server().await, authority.server().await);
        let scene = scene(&authority, &[&a, &b]);
        let first = get(&scene.client, false).await.unwrap();
        assert_eq!(get(&scene.client, false).await.unwrap(), first, "it keeps to its server");
        let (used, other) = if first == a.address { (&a, &b) } else { (&b, &a) };
        used.kill();
        assert_eq!(get(&scene.client, false).await.unwrap(), other.address);
        assert_eq!(scene.pool.server().as_deref(), Some(other.address.as_str()));
    }

    #[tokio::test(start_paused = true)]
    async fn another_server_is_dialed_only_during_a_late_probe() {
        for (time, is_late) in [(READY_TIMEOUT / 2, false), (READY_TIMEOUT * 2, true)] {
            let mut is_dialed = false;
            prepare_if_late(tokio::time::sleep(time), async { is_dialed = true }).await;
            assert_eq!(is_dialed, is_late);
        }
    }

    #[tokio::test]
    async fn a_server_that_is_not_ready_is_left_when_another_is() {
        let authority = Authority::new();
        let (a, b) = (authority.server().await, authority.server().await);
        b.ready.store(false, Ordering::SeqCst);
        let scene = scene(&authority, &[&a, &b]);
        assert_eq!(get(&scene.client, false).await.unwrap(), a.address);
        a.ready.store(false, Ordering::SeqCst);
        b.ready.store(true, Ordering::SeqCst);
        scene.pool.inner.doubt.notify_one();
        let mut state = scene.pool.inner.state.subscribe();
        let moved = |state: &State| matches!(state, State::Connected(channel) if channel.address == b.address);
        state.wait_for(moved).await.unwrap();
        assert_eq!(get(&scene.client, false).await.unwrap(), b.address);
    }

    #[tokio::test]
    async fn the_lease_does_not_wait_for_a_connection_that_is_blocked() {
        let authority = Authority::new();
        let mut server = authority.server().await;
        let relay = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = std::mem::replace(&mut server.address, relay.local_addr().unwrap().to_string());
        let accept = async || (relay.accept().await.unwrap().0, TcpStream::connect(&address).await.unwrap());
        let scene = scene(&authority, &[&server]);
        let mut first = accept().await;
        tokio::select! {
            _ = tokio::io::copy_bidirectional(&mut first.0, &mut first.1) => panic!("the connection has ended"),
            response = get(&scene.client, false) => assert_eq!(response.unwrap(), address),
        }

        // Nothing passes the first connection any more.
        let channel = scene.pool.acquire(false, None).await.unwrap();
        let forward = async {
            let mut second = accept().await;
            tokio::spawn(async move { tokio::io::copy_bidirectional(&mut second.0, &mut second.1).await });
        };
        let (is_ready, ()) = tokio::join!(Box::pin(channel.probe(&scene.pool.inner.servers.dialer)), forward);
        assert!(is_ready.unwrap());
        scene.client.get_bytes(&format!("/namespaces/{LEASE_NAMESPACE}/leases/n")).await.unwrap();
        assert!(!channel.is_ended());
    }

    #[tokio::test]
    async fn without_servers_requests_fail_at_once_and_patient_ones_wait() {
        let authority = Authority::new();
        let (gone, back) = (authority.server().await, authority.server().await);
        gone.kill();
        let scene = scene(&authority, &[&gone]);
        let text = explain(&get(&scene.client, false).await.unwrap_err());
        assert!(text.contains("no server of the cluster is reachable"), "{text}");
        let client = scene.client.clone();
        let waiting = tokio::spawn(async move { get(&client, true).await });
        scene.pool.inner.servers.list.learn(vec![back.address.clone()]);
        assert_eq!(waiting.await.unwrap().unwrap(), back.address);
    }

    #[tokio::test]
    async fn a_server_of_another_ca_is_never_spoken_to() {
        let (ours, theirs) = (Authority::new(), Authority::new());
        let stranger = theirs.server().await;
        let scene = scene(&ours, &[&stranger]);
        assert!(get(&scene.client, false).await.is_err());
        assert_eq!(stranger.requests.load(Ordering::SeqCst), 0);
    }

    #[tokio::test]
    async fn the_check_of_the_certificate_sends_a_request_only_after_a_failed_probe() {
        let authority = Authority::new();
        let server = authority.server().await;
        let scene = scene(&authority, &[&server]);
        let refusal = || Response::builder().status(401).body(Body::empty());
        let refusing = Client::new(tower::service_fn(move |_| std::future::ready(refusal())));
        let is_locked_out = || crate::join::rejoin::is_locked_out(&refusing, &scene.pool.inner.servers);
        get(&scene.client, false).await.unwrap();
        assert!(!is_locked_out().await);
        server.kill();
        scene.pool.inner.state.subscribe().wait_for(|state| matches!(state, State::Unreachable(_))).await.unwrap();
        assert!(is_locked_out().await);
    }
}
