//! Before a server has keys: it waits for a cluster that lets it in. Meanwhile its port is open under
//! a certificate that nobody trusts, and the health paths say what it waits for; everything else is refused.

use std::net::SocketAddr;
use std::sync::Arc;

use coracle_apimachinery::body::Body;
use coracle_apimachinery::clock;
use coracle_apimachinery::status::Status;
use coracle_apiserver::health::{self, Health};
use coracle_apiserver::routing::query::Query;
use coracle_apiserver::transport::listener::{ApiService, Limits, Listener};
use coracle_apiserver::transport::protocols::Protocols;
use coracle_auth::pki::{ClusterKeys, ServerLeaf, server_leaf};
use coracle_auth::{Authenticator, Authorizer, ServiceAccountTokens};
use coracle_common::routes;
use coracle_http::places::ConnectionLimits;
use coracle_storage::objects::Objects;
use coracle_tasks::Critical;
use http::{Request, Response};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use tower::service_fn;

/// Connections at once: only health checks come.
const CONNECTIONS: usize = 64;

fn starting() -> Response<Body> {
    Status::unavailable("the server is starting").into_response()
}

/// Machines that join through this server too early must retry, not give up.
fn protocols() -> Protocols {
    let protocols = Protocols::default();
    health::serve_ping(&protocols);
    protocols.on_path(routes::JOIN_PREFIX, Arc::new(|_, _, _| Box::pin(async { starting() })));
    protocols
}

/// The open port.
pub struct StartupListener {
    shutdown: CancellationToken,
    task: tokio::task::JoinHandle<()>,
}

impl StartupListener {
    /// Opens the port. `why` holds what is waited for.
    ///
    /// # Errors
    /// The port cannot be used.
    pub async fn open(listen: SocketAddr, why: watch::Receiver<Option<String>>) -> anyhow::Result<StartupListener> {
        let now = clock::now();
        // Keys for a few minutes; nothing that they sign is ever believed.
        let keys = Arc::new(ClusterKeys::generate(now)?);
        let (store, _writer) = coracle_store::Store::open(coracle_store::Options::memory())?;
        let authorizer = Authorizer::new(store.clone());
        let objects = Objects::new(store);
        let tokens = ServiceAccountTokens::new(keys.clone(), objects.clone(), "https://nowhere.invalid");
        let authenticator = Authenticator::new(&keys, tokens, objects)?;
        let names = server_leaf::server_names("cluster.local", "", &[listen.ip()], &[]);
        let leaf = ServerLeaf::issue(keys, names, now)?;
        let room = ConnectionLimits { handshakes: CONNECTIONS, callers: CONNECTIONS, members: CONNECTIONS };
        let limits = Limits { room, ..Limits::default() };
        let listener = Listener::bind(listen, leaf, authenticator, authorizer, limits, protocols()).await?;
        let health = Arc::new(Health::default());
        health.add_ready("start", Arc::new(move || Err(why.borrow().clone().unwrap_or_else(|| "starting".to_owned()))));
        let service = ApiService::new(service_fn(move |request: Request<Body>| {
            let health = health.clone();
            async move {
                let answer = health.answer(request.uri().path(), &Query::parse(request.uri().query()));
                Ok(answer.unwrap_or_else(starting))
            }
        }));
        let shutdown = CancellationToken::new();
        let task = coracle_tasks::spawn(Critical::ApiListener.run(Box::pin(listener.serve(service, shutdown.clone()))));
        Ok(StartupListener { shutdown, task })
    }

    /// Closes the port again.
    pub async fn close(self) {
        self.shutdown.cancel();
        let _ = self.task.await;
    }
}
