//! A cluster as its API shows it, so that SQLite, etcd and SQL databases are read alike.

pub(crate) mod kinds;
pub(crate) mod pages;

use std::net::SocketAddr;
use std::ops::RangeInclusive;
use std::path::PathBuf;
use std::sync::Arc;

use coracle_apimachinery::body::{Body, BoxError};
use coracle_apimachinery::client::error::optional;
use coracle_apimachinery::client::{ApiError, Client};
use coracle_apimachinery::json::text;
use coracle_apimachinery::kubernetes;
use coracle_common::cluster_client::{AccessError, Caller, Cluster};
use http::Request;
use serde_json::Value;

use self::pages::Pages;

/// The minor versions of Kubernetes whose objects can be taken over.
pub const MINORS: RangeInclusive<u32> = 33..=kubernetes::MINOR;

/// Why a cluster cannot be read.
#[derive(Debug, thiserror::Error)]
pub enum SourceError {
    #[error("the kubeconfig cannot be used")]
    Kubeconfig(#[from] AccessError),
    #[error("the request for {path} failed{}", hint(.source))]
    Request { path: String, source: ApiError },
    #[error("the cluster reports the version {0:?}: expected one like v1.35.1+k3s1")]
    Version(String),
    #[error("k3s was started by hand, and responds in place of Coracle")]
    NotCoracle,
}

impl SourceError {
    pub(crate) fn at(path: &str) -> impl FnOnce(ApiError) -> SourceError {
        move |source| SourceError::Request { path: path.to_owned(), source }
    }

    /// The HTTP status, if the server has responded.
    pub(crate) fn code(&self) -> Option<u16> {
        match self {
            SourceError::Request { source, .. } => source.code(),
            _ => None,
        }
    }
}

/// The API of k3s or of Coracle.
#[derive(Clone)]
pub struct Source {
    client: Client,
    cluster: Option<Arc<Cluster>>,
    version: String,
    minor: u32,
}

impl Source {
    /// Connects to the cluster of the current context.
    ///
    /// # Errors
    /// The files cannot be used, or the cluster does not report its version.
    pub async fn open(kubeconfigs: &[PathBuf]) -> Result<Source, SourceError> {
        let cluster = Arc::new(Cluster::open(kubeconfigs.to_vec(), None)?);
        cluster.prepare().await?;
        let source = Source::of(client_of(cluster.clone())).await?;
        Ok(Source { cluster: Some(cluster), ..source })
    }

    /// A cluster with the one server behind `client`.
    ///
    /// # Errors
    /// It does not report its version.
    pub async fn of(client: Client) -> Result<Source, SourceError> {
        let info: Value = client.get("/version").await.map_err(SourceError::at("/version"))?;
        let version = text(&info, "gitVersion").to_owned();
        // A build without a tag has its version only in the separate fields.
        let minor = version.strip_prefix("v1.").and_then(|rest| rest.split('.').next()).unwrap_or(text(&info, "minor"));
        let minor = minor.parse().map_err(|_| SourceError::Version(version.clone()))?;
        Ok(Source { client, cluster: None, version, minor })
    }

    /// For comparisons with k3s, which accepts the same credentials and would show no changes.
    pub(crate) async fn of_coracle(client: Client) -> Result<Source, SourceError> {
        let source = Source::of(client).await?;
        if source.version.contains(kubernetes::BUILD_SUFFIX) { Ok(source) } else { Err(SourceError::NotCoracle) }
    }

    pub fn client(&self) -> &Client {
        &self.client
    }

    /// As in `v1.35.1+k3s1`.
    pub fn version(&self) -> &str {
        &self.version
    }

    pub fn minor(&self) -> u32 {
        self.minor
    }

    /// The client for one of several servers.
    pub(crate) fn through(&self, address: SocketAddr) -> Result<Client, SourceError> {
        let Some(cluster) = &self.cluster else { return Ok(self.client.clone()) };
        Ok(client_of(Arc::new(cluster.through(address)?)))
    }

    /// The object at a path, if it exists.
    ///
    /// # Errors
    /// The request failed.
    pub async fn get(&self, path: &str) -> Result<Option<Value>, SourceError> {
        optional(self.client.get(path).await).map_err(SourceError::at(path))
    }

    /// All objects of a collection; none if it is not served. The path may have a query.
    ///
    /// # Errors
    /// A request failed.
    pub async fn list(&self, path: &str) -> Result<Vec<Value>, SourceError> {
        let (mut pages, mut all) = (Pages::of(self, path), Vec::new());
        while let Some(object) = pages.next_if_served().await? {
            all.push(object);
        }
        Ok(all)
    }
}

fn client_of(cluster: Arc<Cluster>) -> Client {
    let caller = Arc::new(Caller::default());
    let service = tower::service_fn(move |request: Request<Body>| {
        let (cluster, caller) = (cluster.clone(), caller.clone());
        async move {
            let (parts, body) = request.into_parts();
            let request = Request::from_parts(parts, body.collect(usize::MAX).await?);
            Ok::<_, BoxError>(Box::pin(cluster.send(request, &caller)).await?.map(Body::new))
        }
    });
    Client::new(service).with_user_agent("coracle-migrate")
}

fn hint(error: &ApiError) -> &'static str {
    if matches!(error.code(), Some(401 | 403)) { " (it needs the kubeconfig of an administrator)" } else { "" }
}
