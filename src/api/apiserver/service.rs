//! [`ApiServer`]: the whole API as one `tower::Service`, the same for callers over TLS and in this process.
//!
//! A request passes the request grammar, authorization, flow control and then its verb.

use super::aggregation::Aggregator;
use super::aggregation::forward::Outgoing;
use super::audit::{self, Auditor};
use super::failures::FailureLog;
use super::flowcontrol::config::Schema;
use super::flowcontrol::work::Work;
use super::flowcontrol::{self, FlowControl, Seat};
use super::footprint::Footprints;
use super::health::{self, Health};
use super::metrics::Observed;
use super::refusals::Refusals;
use super::reviews::Answers;
use super::subresource::{self, connect};
use super::zpages::{self, Pages};
use super::{discovery, images, openapi, request_span};
use crate::encoding::compression;
use crate::kinds::registry::{Registry, Snapshot};
use crate::kinds::resources::{Resource, is_builtin_group};
use crate::nodes::links::NodeLinks;
use crate::nodes::usage::UsageCache;
use crate::routing::call::{Call, add_warnings};
use crate::routing::deadline::within;
use crate::routing::query::{self, Query};
use crate::routing::request::RequestInfo;
use crate::routing::{deadline, dispatch, metering};
use crate::transport::listener::{self, RemoteAddress};
use coracle_admission::Admission;
use coracle_apimachinery::body::Body;
use coracle_apimachinery::client::Client;
use coracle_apimachinery::kubernetes;
use coracle_apimachinery::status::Status;
use coracle_auth::routes;
use coracle_auth::{Authorizer, Identity};
use coracle_common::evidence::refusal::Refusal;
use coracle_common::routes::Entrance;
use coracle_http::server::respond;
use coracle_storage::backend::StoreHandle;
use coracle_strategy::service::allocation::ServiceNetwork;
use coracle_tasks::workers;
use futures::future::BoxFuture;
use http::{Method, Request, Response, StatusCode};
use http_body::Body as _;
use parking_lot::{Mutex, RwLock};
use std::convert::Infallible;
use std::pin::pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll};
use std::time::{Duration, Instant};
use tokio_util::sync::CancellationToken;
use tower::Service;

/// A lease takes new keys for so long; then another is made. Their keys live up to this much longer than asked.
const LEASE_REUSE_PERIOD: Duration = Duration::from_secs(60);

/// What an [`ApiServer`] is made of.
pub struct Parts {
    pub backend: StoreHandle,
    pub authorizer: Authorizer,
    pub admission: Admission,
    /// `host:port` that discovery names.
    pub address: String,
    /// Where Service addresses and node ports come from.
    pub services: ServiceNetwork,
    /// Ends watches.
    pub shutdown: CancellationToken,
}

/// The API service. Cheap to clone; every request needs an [`Identity`] extension or is answered with 401.
#[derive(Clone)]
pub struct ApiServer {
    inner: Arc<Inner>,
}

struct Inner {
    parts: Parts,
    /// As in `parts`, or what it has become.
    address: RwLock<String>,
    registry: Registry,
    health: Health,
    pages: Pages,
    failures: FailureLog,
    refusals: Refusals,
    flow: Arc<FlowControl>,
    /// The lease that expiring objects are bound to at present, its time to live, and when it was made.
    lease: Mutex<Option<(u64, u64, Instant)>>,
    answers: OnceLock<Answers>,
    auditor: OnceLock<Auditor>,
    /// In seconds, for the kinds that expire, which are those of events.
    event_ttl: OnceLock<u64>,
    links: NodeLinks,
    usage: UsageCache,
    footprints: Footprints,
    aggregator: Arc<Aggregator>,
    /// Why nothing but health and the server's own paths is served, while that is so.
    closed: RwLock<Option<String>>,
    is_closed: AtomicBool,
    paths: RwLock<Vec<(String, PathHandler)>>,
    images: OnceLock<ImageHandler>,
    evidence: OnceLock<EvidenceHandler>,
}

/// Answers a path outside of the resources.
pub type PathHandler = Arc<dyn Fn(Request<Body>) -> BoxFuture<'static, Response<Body>> + Send + Sync>;

/// Answers an authorized request for a pushed image, given with its decoded path.
pub type ImageHandler = Box<dyn Fn(String, Request<Body>) -> BoxFuture<'static, Response<Body>> + Send + Sync>;

/// Answers an authorized request for the evidence of a namespace, or of all.
pub type EvidenceHandler =
    Box<dyn Fn(Option<String>) -> BoxFuture<'static, Result<Response<Body>, Status>> + Send + Sync>;

impl ApiServer {
    /// A service over its parts.
    pub fn new(parts: Parts) -> ApiServer {
        let store = parts.backend.store().clone();
        let aggregator = Arc::new(Aggregator::new(parts.admission.dialer().clone()));
        let flow = Arc::new(FlowControl::new(store.clone()));
        ApiServer {
            inner: Arc::new(Inner {
                address: RwLock::new(parts.address.clone()),
                parts,
                registry: Registry::new(store),
                health: Health::default(),
                pages: Pages::default(),
                failures: FailureLog::default(),
                refusals: Refusals::default(),
                flow,
                lease: Mutex::new(None),
                answers: OnceLock::new(),
                auditor: OnceLock::new(),
                event_ttl: OnceLock::new(),
                links: NodeLinks::default(),
                usage: UsageCache::default(),
                footprints: Footprints::default(),
                aggregator,
                closed: RwLock::default(),
                is_closed: AtomicBool::new(false),
                paths: RwLock::default(),
                images: OnceLock::new(),
                evidence: OnceLock::new(),
            }),
        }
    }

    /// Store and log.
    pub fn backend(&self) -> &StoreHandle {
        &self.inner.parts.backend
    }

    /// Discovery names another `host:port` from now on.
    pub fn set_address(&self, address: &str) {
        address.clone_into(&mut self.inner.address.write());
    }

    /// Where Service addresses and node ports come from.
    pub fn service_network(&self) -> &ServiceNetwork {
        &self.inner.parts.services
    }

    /// The admission chain.
    pub fn admission(&self) -> &Admission {
        &self.inner.parts.admission
    }

    /// The authorizer.
    pub fn authorizer(&self) -> &Authorizer {
        &self.inner.parts.authorizer
    }

    /// The kinds served.
    pub fn registry(&self) -> &Registry {
        &self.inner.registry
    }

    /// The health checks; whoever starts the server adds to them.
    pub fn health(&self) -> &Health {
        &self.inner.health
    }

    /// `/statusz` and `/flagz`.
    pub fn pages(&self) -> &Pages {
        &self.inner.pages
    }

    /// Which requests are worked on at once.
    pub fn flow(&self) -> &Arc<FlowControl> {
        &self.inner.flow
    }

    /// Says who answers reviews and token requests; only the first call counts.
    pub fn set_answers(&self, answers: Answers) {
        // A second one would mean two starts of the same server.
        let _ = self.inner.answers.set(answers);
    }

    /// Has all requests recorded; only the first call counts.
    pub fn set_auditor(&self, auditor: Auditor) {
        // A second one would mean two starts of the same server.
        let _ = self.inner.auditor.set(auditor);
    }

    /// Who answers reviews and token requests.
    ///
    /// # Errors
    /// 503 while the server starts.
    pub fn answers(&self) -> Result<&Answers, Status> {
        self.inner.answers.get().ok_or_else(|| Status::unavailable("the server is starting"))
    }

    /// Refuses requests to the API with 503 until [`ApiServer::open`]: what this server's store holds may be older than anybody
    /// remembers, or nothing at all.
    pub fn close(&self, why: &str) {
        *self.inner.closed.write() = Some(why.to_owned());
        self.inner.is_closed.store(true, Ordering::Release);
    }

    /// Serves the API.
    pub fn open(&self) {
        self.inner.is_closed.store(false, Ordering::Release);
    }

    /// Succeeds while the store's objects are served.
    ///
    /// # Errors
    /// 503 with the reason given to [`Self::close`].
    pub fn check_open(&self) -> Result<(), Status> {
        if self.inner.is_closed.load(Ordering::Acquire) {
            return Err(Status::unavailable(self.inner.closed.read().clone().unwrap_or_default()));
        }
        Ok(())
    }

    /// The ways to the nodes.
    pub fn links(&self) -> &NodeLinks {
        &self.inner.links
    }

    /// What nodes said last about what they use.
    pub fn usage(&self) -> &UsageCache {
        &self.inner.usage
    }

    /// What the objects of each namespace occupy.
    pub fn footprints(&self) -> &Footprints {
        &self.inner.footprints
    }

    /// The requests of service accounts in one namespace, or in all, that this server has refused and would refuse again.
    pub fn refusals(&self, namespace: Option<&str>) -> Vec<Refusal> {
        self.inner.refusals.list(namespace, &self.inner.registry.snapshot(), self.authorizer())
    }

    /// The way to aggregated API servers.
    pub fn aggregator(&self) -> &Arc<Aggregator> {
        &self.inner.aggregator
    }

    /// Serves a path (and, when it ends in a slash, everything below), e.g. `/metrics` or `/openapi/`. Authorization has
    /// passed when `handler` is called, and [`routes`] lists the path.
    pub fn add_path(&self, path: &str, handler: PathHandler) {
        self.inner.paths.write().push((path.to_owned(), handler));
    }

    /// Serves the images that are pushed to the cluster; only the first call counts.
    pub fn serve_images(&self, handler: ImageHandler) {
        // A second one would mean two starts of the same server.
        let _ = self.inner.images.set(handler);
    }

    /// Serves the evidence for the diagnosis; only the first call counts.
    pub fn serve_evidence(&self, handler: EvidenceHandler) {
        // A second one would mean two starts of the same server.
        let _ = self.inner.evidence.set(handler);
    }

    fn path_handler(&self, path: &str) -> Option<PathHandler> {
        let paths = self.inner.paths.read();
        let found = paths.iter().find(|(served, _)| {
            path == served
                || path == served.trim_end_matches('/')
                || (served.ends_with('/') && path.starts_with(served))
        });
        found.map(|(_, handler)| handler.clone())
    }

    /// Ends watches when cancelled.
    pub fn shutdown(&self) -> CancellationToken {
        self.inner.parts.shutdown.clone()
    }

    /// Keeps events for this time instead of the one in their rows.
    pub fn set_event_ttl(&self, ttl: Duration) {
        let _ = self.inner.event_ttl.set(ttl.as_secs());
    }

    /// The lease for objects of a kind that expires; 0 for all others.
    ///
    /// # Errors
    /// 503 when the lease cannot be made.
    pub async fn lease_for(&self, resource: &Resource) -> Result<u64, Status> {
        if resource.ttl_seconds == 0 {
            return Ok(0);
        }
        let ttl = self.inner.event_ttl.get().copied().unwrap_or(resource.ttl_seconds);
        let now = Instant::now();
        if let Some((id, of, since)) = *self.inner.lease.lock()
            && of == ttl
            && now.duration_since(since) < LEASE_REUSE_PERIOD
        {
            return Ok(id);
        }
        let id = rand::random::<u64>() >> 1 | 1;
        self.backend().grant_lease(id, ttl + LEASE_REUSE_PERIOD.as_secs()).await?;
        *self.inner.lease.lock() = Some((id, ttl, now));
        Ok(id)
    }

    async fn answer(&self, request: Request<Body>) -> Response<Body> {
        let (mut parts, body) = request.into_parts();
        let upgrade = parts.extensions.remove::<hyper::upgrade::OnUpgrade>();
        let mut class = None;
        let handled = workers::named("api-request", pin!(self.handle(&parts, body, upgrade, &mut class))).await;
        let mut response = handled.unwrap_or_else(Status::into_response);
        // `/readyz` explains why a closed server refuses everything.
        if !self.inner.is_closed.load(Ordering::Acquire) {
            self.inner.failures.observe(&parts.method, &parts.uri, &response);
        }
        if let Some(class) = class {
            flowcontrol::mark(&mut response, &class);
        }
        if parts.extensions.get::<Identity>().is_some_and(|identity| identity.user().as_node().is_some()) {
            response.headers_mut().insert(kubernetes::SERVED_HEADER, kubernetes::MINOR.into());
        }
        response
    }

    /// `class` becomes what flow control takes the request for, which the answer will report.
    async fn handle(
        &self,
        parts: &http::request::Parts,
        body: Body,
        upgrade: Option<hyper::upgrade::OnUpgrade>,
        class: &mut Option<Arc<Schema>>,
    ) -> Result<Response<Body>, Status> {
        let begin = Instant::now();
        let identity = parts.extensions.get::<Identity>().ok_or_else(|| audit::refusal(&parts.extensions))?;
        let query = Query::parse(parts.uri.query());
        let Some(path) = query::decode(parts.uri.path(), false) else {
            return Err(Status::bad_request("the path cannot be decoded"));
        };
        let info = RequestInfo::new(&parts.method, &path, &query).map_err(Status::bad_request)?;
        // While closed there may be no policy yet; health is everybody's to know.
        if self.inner.is_closed.load(Ordering::Acquire)
            && let Some(response) = self.inner.health.answer(info.path, &query)
        {
            return Ok(response);
        }
        let flow = &self.inner.flow;
        *class = flow.classify(identity, &info);
        let class = class.as_ref();
        let mut decision = subresource::kubelet_paths::authorize(self.authorizer(), identity, &info).await;
        if info.is_image && !decision.allowed {
            decision = Box::pin(images::decide_for_pod(self, identity.user(), &info, &parts.headers, decision)).await?;
        }
        audit::authorized(&decision);
        if !decision.allowed {
            self.inner.refusals.count(identity, &info);
            return Err(info.forbidden(identity.user(), &decision.reason));
        }
        // What stays open has no limit, and its query may be somebody else's.
        let limit = if class.is_some() { deadline::of(&query)? } else { Duration::MAX };
        let observed = self.observe(&info, &query, begin);
        let admitted = Admitted { identity, info: &info, query: &query, class, limit };
        let answer = self.receive_and_serve(&admitted, parts, body, upgrade).await;
        let response = answer.unwrap_or_else(Status::into_response);
        if let Some(observed) = observed {
            observed.end(response.status());
        }
        Ok(response)
    }

    /// Begins to measure a request to a resource. Only to one that exists: names in URLs are without number.
    fn observe<'a>(&self, info: &'a RequestInfo<'a>, query: &Query<'_>, begin: Instant) -> Option<Observed<'a>> {
        let snapshot = self.inner.registry.snapshot();
        let resource = snapshot.find(info.group, info.version, info.resource).filter(|_| info.is_resource)?;
        let exists = info.subresource.is_empty() || resource.subresource(info.subresource).is_some();
        (exists && !info.is_diagnostic()).then(|| Observed::begin(info, begin, query.get("dryRun").is_some()))
    }

    /// Receives the body and then serves the request, each within its deadline.
    async fn receive_and_serve(
        &self,
        admitted: &Admitted<'_>,
        parts: &http::request::Parts,
        body: Body,
        upgrade: Option<hyper::upgrade::OnUpgrade>,
    ) -> Result<Response<Body>, Status> {
        // Nobody holds a seat while it is waited for the network. Bodies from this process are there already.
        let declared = listener::declared_length(&parts.headers);
        let (body, _reserved, left) = match admitted.class {
            Some(class) if !body.is_end_stream() && parts.extensions.get::<RemoteAddress>().is_some() => {
                let receive = pin!(self.inner.flow.receive(class, admitted.identity, declared, body));
                let ((body, reserved), left) = deadline::upload(admitted.limit, receive).await?;
                (body, Some(reserved), left)
            }
            _ => (body, None, admitted.limit),
        };
        let work = pin!(self.serve(admitted, parts, body, upgrade));
        if admitted.info.is_long_running() { work.await } else { within(left, work).await }
    }

    /// Waits for a seat and does what is asked.
    async fn serve(
        &self,
        admitted: &Admitted<'_>,
        parts: &http::request::Parts,
        body: Body,
        upgrade: Option<hyper::upgrade::OnUpgrade>,
    ) -> Result<Response<Body>, Status> {
        let Admitted { identity, info, query, class, limit } = *admitted;
        let flow = &self.inner.flow;
        if !info.is_resource {
            let seat = match self.enter(admitted, Work::ONE).await {
                Ok(seat) => seat,
                Err(refused) => return Ok(refused),
            };
            if let Some(handler) = self.path_handler(info.path) {
                if !routes::is_upstream(info.path) {
                    routes::callers(Entrance::Api, parts.method.as_str(), info.path)?;
                }
                return Ok(handler(Request::from_parts(parts.clone(), body)).await);
            }
            let snapshot = self.inner.registry.snapshot();
            let remote = snapshot.remote_at(info.path).and_then(|service| service.remote.as_ref());
            if let Some(remote) = remote.filter(|_| !self.inner.is_closed.load(Ordering::Acquire)) {
                let outgoing = Outgoing { identity, info, query, parts, body, upgrade, limit, seat };
                return Box::pin(self.inner.aggregator.forward(remote, outgoing)).await;
            }
            let answer = Box::pin(self.non_resource(&parts.method, info, query, &parts.headers)).await;
            if answer.as_ref().map_or_else(Status::code, |response| response.status().as_u16()) == 404 {
                self.inner.refusals.count_discovery(identity, info.path);
            }
            return answer;
        }
        self.check_open()?;
        if info.is_diagnostic() {
            return Box::pin(self.serve_diagnostic(admitted)).await;
        }
        if info.is_image {
            let handler = self.inner.images.get().ok_or_else(Status::no_such_resource)?;
            return Ok(handler(info.path.to_owned(), Request::from_parts(parts.clone(), body)).await);
        }
        let mut snapshot = self.inner.registry.snapshot();
        let is_known = is_builtin_group(info.group)
            || snapshot.find(info.group, info.version, info.resource).is_some()
            || snapshot.remote_at(info.path).is_some();
        if !is_known {
            // Another server may have accepted the definition just now.
            self.backend().barrier().await?;
            snapshot = self.inner.registry.snapshot();
        }
        if let Some(remote) = snapshot.remote_at(info.path).and_then(|service| service.remote.as_ref()) {
            let seat = match self.enter(admitted, Work::ONE).await {
                Ok(seat) => seat,
                Err(refused) => return Ok(refused),
            };
            let outgoing = Outgoing { identity, info, query, parts, body, upgrade, limit, seat };
            return Box::pin(self.inner.aggregator.forward(remote, outgoing)).await;
        }
        let Some(resource) = snapshot.find(info.group, info.version, info.resource) else {
            self.inner.refusals.count(identity, info);
            return not_served(&snapshot, info.group);
        };
        let subresource = match info.subresource {
            "" => None,
            name => match resource.subresource(name) {
                Some(subresource) => Some(subresource),
                None => return not_served(&snapshot, info.group),
            },
        };
        // The one path of cluster scope that names a namespace is that of the namespace itself.
        if !resource.is_namespaced() && !info.namespace.is_empty() && !info.is_namespace {
            return Ok(page_not_found());
        }
        let call = Call {
            server: self,
            identity,
            info,
            query,
            headers: &parts.headers,
            resource,
            subresource,
            warnings: Mutex::new(Vec::new()),
            seat: Mutex::new(None),
            has_backlog: !class.is_some_and(|class| class.is_exempt)
                && parts.extensions.get::<RemoteAddress>().is_some(),
        };
        let connects = subresource.is_some_and(|s| subresource::connects(s.does));
        let work = match class {
            Some(class) if !class.is_exempt => flow.estimator().estimate(resource, info, query, class.seats_max),
            _ => Work::ONE,
        };
        match self.enter(admitted, work).await {
            Ok(seat) => *call.seat.lock() = seat,
            Err(refused) => return Ok(refused),
        }
        let answer = if connects {
            let (method, headers) = (parts.method.clone(), parts.headers.clone());
            let client = parts.extensions.get::<RemoteAddress>().map(|peer| peer.0.ip());
            Box::pin(dispatch::connect(&call, connect::Incoming { method, headers, upgrade, client, body })).await
        } else {
            let mut answer = metering::verb(&call, pin!(dispatch::work_on(&call, body))).await;
            if let Ok(response) = &mut answer {
                compression::mark(&call, response);
            }
            answer
        };
        let warnings: Vec<String> = resource.deprecation.iter().cloned().chain(call.warnings.into_inner()).collect();
        let mut response = match answer {
            Ok(response) => response,
            Err(status) => status.into_response(),
        };
        add_warnings(&mut response, &warnings);
        Ok(response)
    }

    /// Waits for a seat and collects what the nodes keep: logs of deleted pods, history or evidence.
    async fn serve_diagnostic(&self, admitted: &Admitted<'_>) -> Result<Response<Body>, Status> {
        let Admitted { identity, info, query, .. } = *admitted;
        let _seat = match self.enter(admitted, Work::ONE).await {
            Ok(seat) => seat,
            Err(refused) => return Ok(refused),
        };
        if let Some(route) = info.deleted_pods {
            return crate::nodes::deleted_pods::answer(self, identity, info.verb, route, query).await;
        }
        if info.is_port_test {
            return subresource::port::answer(self, info.namespace, &info.name).await;
        }
        if let Some(route) = info.history {
            return crate::nodes::history::answer(self, route, query).await;
        }
        let handler = self.inner.evidence.get().ok_or_else(Status::no_such_resource)?;
        handler((!info.namespace.is_empty()).then(|| info.namespace.to_owned())).await
    }

    /// Waits for a seat; none for requests that need none.
    async fn enter(&self, admitted: &Admitted<'_>, work: Work) -> Result<Option<Seat>, Response<Body>> {
        let Admitted { identity, info, class, limit, .. } = *admitted;
        match class {
            Some(class) => self.inner.flow.enter(class, identity, info, work, limit / 4).await.map(Some),
            None => Ok(None),
        }
    }

    async fn non_resource(
        &self,
        method: &Method,
        info: &RequestInfo<'_>,
        query: &Query<'_>,
        headers: &http::HeaderMap,
    ) -> Result<Response<Body>, Status> {
        if !matches!(*method, Method::GET | Method::HEAD) {
            return Err(Status::method_not_allowed());
        }
        if let Some(response) = self.inner.health.answer(info.path, query) {
            return Ok(response);
        }
        if info.path.trim_end_matches('/') == "/version" {
            return Ok(health::version());
        }
        if zpages::PATHS.contains(&info.path) {
            return self.inner.pages.answer(info.path, headers);
        }
        let (snapshot, aggregator) = (self.inner.registry.snapshot(), &self.inner.aggregator);
        if info.path == "/" {
            let mut others = self.inner.health.paths();
            others.extend(zpages::PATHS.iter().map(|path| (*path).to_owned()));
            others.extend(self.inner.paths.read().iter().map(|(path, _)| path.clone()));
            return Ok(discovery::root(&snapshot, others));
        }
        if let Some(answer) = openapi::answer(&snapshot, aggregator, info.path, query, headers).await {
            return answer;
        }
        let address = self.inner.address.read().clone();
        let answer = discovery::answer(&snapshot, aggregator, info.path, headers, &address).await;
        answer.unwrap_or_else(|| Ok(page_not_found()))
    }
}

/// A request that its caller may make.
struct Admitted<'a> {
    identity: &'a Identity,
    info: &'a RequestInfo<'a>,
    query: &'a Query<'a>,
    /// What flow control takes it for; none when it stays open.
    class: Option<&'a Arc<Schema>>,
    /// How long it may take, unless it is long-running.
    limit: Duration,
}

/// What a path below a group answers when nobody serves it.
fn not_served(snapshot: &Snapshot, group: &str) -> Result<Response<Body>, Status> {
    match snapshot.find_group(group) {
        Some(_) => Err(Status::no_such_resource()),
        None => Ok(page_not_found()),
    }
}

/// What a path that nobody serves answers, as Go's mux does.
fn page_not_found() -> Response<Body> {
    respond(StatusCode::NOT_FOUND, "text/plain; charset=utf-8", "404 page not found\n".to_owned().into())
}

impl Service<Request<Body>> for ApiServer {
    type Response = Response<Body>;
    type Error = Infallible;
    type Future = BoxFuture<'static, Result<Response<Body>, Infallible>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: Request<Body>) -> Self::Future {
        let server = self.clone();
        let span = request_span::new(&request);
        let response: Self::Future = match self.inner.auditor.get() {
            None => Box::pin(async move { Ok(server.answer(request).await) }),
            Some(auditor) => auditor.observe(request, |request| Box::pin(async move { server.answer(request).await })),
        };
        request_span::attach(span, response)
    }
}

/// A client of this API for a task of this process, under its own identity: no socket, no serialization of HTTP.
pub fn client(server: &ApiServer, identity: Identity) -> Client {
    // The manager of the fields that it writes, by the names that GitOps tools are configured to ignore.
    let agent = match &*identity.user().name {
        "system:apiserver" => "kube-apiserver",
        "system:kube-scheduler" => "kube-scheduler",
        _ => "kube-controller-manager",
    };
    let server = server.clone();
    let service = tower::service_fn(move |mut request: Request<Body>| {
        request.extensions_mut().insert(identity.clone());
        server.clone().call(request)
    });
    Client::new(service).with_user_agent(agent)
}
