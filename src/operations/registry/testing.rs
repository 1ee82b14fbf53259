//! Registries of several servers in one process, over one store.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::PathBuf;
use std::sync::{Arc, Weak};

use bytes::Bytes;
use coracle_apimachinery::body::Body;
use coracle_apimachinery::status::Status;
use coracle_common::cluster_images::{BASE, Copies};
use coracle_storage::backend::{StoreHandle, memory};
use coracle_store::{Op, Txn};
use futures::future::BoxFuture;
use http::{HeaderMap, Request, Response};
use parking_lot::Mutex;
use serde_json::{Value, json};
use tokio_util::sync::CancellationToken;

use crate::files::Folder;
use crate::names::{Digest, Space};
use crate::{Host, Registry, Server};

pub const IMAGE: &str = "application/vnd.oci.image.manifest.v1+json";

#[derive(Default)]
pub struct Network {
    servers: Vec<Weak<Registry>>,
    pub down: BTreeSet<usize>,
    pub limits: BTreeMap<String, u64>,
}

struct FakeHost(u64, Arc<Mutex<Network>>);

impl Host for FakeHost {
    fn id(&self) -> u64 {
        self.0
    }

    fn is_leader(&self) -> bool {
        self.0 == 0
    }

    fn servers(&self) -> Vec<Server> {
        let count = self.1.lock().servers.len() as u64;
        (0..count).map(|id| Server { id, name: format!("s{id}"), is_voter: true }).collect()
    }

    fn send(&self, server: u64, request: Request<Body>) -> BoxFuture<'_, io::Result<Response<Body>>> {
        let (network, index) = (self.1.lock(), usize::try_from(server).unwrap());
        let registry = network.servers[index].upgrade().filter(|_| !network.down.contains(&index));
        Box::pin(async move { Ok(registry.ok_or(io::ErrorKind::ConnectionRefused)?.respond_to_peer(request).await) })
    }

    fn configured_limit(&self, key: &str) -> Result<Option<u64>, Status> {
        Ok(self.1.lock().limits.get(key).copied())
    }

    fn remove_copies<'a>(&'a self, _: &'a str, _: bool) -> BoxFuture<'a, Result<Copies, Status>> {
        Box::pin(async { Ok(Copies::default()) })
    }
}

pub struct Reply {
    pub status: u16,
    headers: HeaderMap,
    /// `None` if the body broke off.
    pub body: Option<Bytes>,
}

impl Reply {
    pub fn header(&self, name: &str) -> &str {
        self.headers.get(name).map_or("", |value| value.to_str().unwrap())
    }

    /// `Location`, in the form that [`Cluster::send`] takes.
    pub fn location(&self) -> &str {
        &self.header("location")[BASE.len() + 1..]
    }

    pub fn text(&self) -> String {
        String::from_utf8_lossy(self.body.as_ref().unwrap()).into_owned()
    }

    pub fn json(&self) -> Value {
        serde_json::from_str(&self.text()).unwrap()
    }

    #[track_caller]
    pub fn expect(self, status: u16) -> Self {
        assert_eq!(self.status, status, "{}", self.text());
        self
    }
}

/// A cluster with the namespaces `shop` and `other`.
pub struct Cluster {
    pub servers: Vec<Arc<Registry>>,
    pub network: Arc<Mutex<Network>>,
    backend: StoreHandle,
    _folder: tempfile::TempDir,
}

pub fn digest(content: &str) -> Digest {
    Digest::of(content.as_bytes())
}

pub fn descriptor(media_type: &str, content: &str) -> Value {
    json!({"mediaType": media_type, "digest": digest(content), "size": content.len()})
}

/// The manifest of an image with one layer.
pub fn manifest(layer: &str) -> String {
    json!({"schemaVersion": 2, "mediaType": IMAGE, "config": descriptor("c", "{}"), "layers": [descriptor("l", layer)]})
        .to_string()
}

impl Cluster {
    pub async fn new(size: u64) -> Self {
        let (backend, folder, network) =
            (memory::backend(), tempfile::tempdir().unwrap(), Arc::<Mutex<Network>>::default());
        let server = |id: u64| {
            let host = Box::new(FakeHost(id, network.clone()));
            Registry::new(backend.clone(), host, folder.path().join(id.to_string()), CancellationToken::new())
        };
        let servers: Vec<_> = (0..size).map(server).collect();
        network.lock().servers = servers.iter().map(Arc::downgrade).collect();
        let cluster = Self { servers, network, backend, _folder: folder };
        for name in ["shop", "other"] {
            cluster.store(&format!("core/namespaces/{name}"), &json!({"metadata": {"name": name, "uid": "1"}})).await;
        }
        cluster
    }

    pub async fn store(&self, key: &str, object: &Value) {
        let put = Op::Put { key: format!("/registry/{key}").into(), value: object.to_string().into(), lease: 0 };
        self.backend.txn(Txn { then: vec![put], ..Txn::default() }).await.unwrap();
    }

    pub fn shop(&self) -> Space {
        Space::current(self.backend.store(), "shop").unwrap().unwrap()
    }

    /// Where a server has a file of `shop`.
    pub fn file(&self, server: usize, folder: Folder, content: &str) -> PathBuf {
        self.servers[server].files.path(&self.shop(), folder, digest(content).hex())
    }

    /// Sends a request such as `GET shop/web/tags/list`.
    pub async fn send(&self, server: usize, line: &str, headers: &[(&str, &str)], body: Body) -> Reply {
        let (method, target) = line.split_once(' ').unwrap();
        let builder = Request::builder().method(method).uri(format!("{BASE}/{target}"));
        let request =
            headers.iter().fold(builder, |builder, (name, value)| builder.header(*name, *value)).body(body).unwrap();
        let path = request.uri().path().to_owned();
        let (parts, body) = self.servers[server].clone().respond(path, request).await.into_parts();
        Reply { status: parts.status.as_u16(), headers: parts.headers, body: body.collect(usize::MAX).await.ok() }
    }

    pub async fn call(&self, server: usize, line: &str, body: &str) -> Reply {
        self.send(server, line, &[], Body::full(body.to_owned())).await
    }

    pub async fn upload(&self, server: usize, content: &str) -> Reply {
        self.call(server, &format!("POST shop/web/blobs/uploads/?digest={}", digest(content)), content).await
    }

    /// Pushes an image with one layer to `shop/web`, and returns the first refusal or the last response.
    pub async fn push(&self, server: usize, reference: &str, layer: &str) -> Reply {
        for content in ["{}", layer] {
            let reply = self.upload(server, content).await;
            if reply.status != 201 {
                return reply;
            }
        }
        self.call(server, &format!("PUT shop/web/manifests/{reference}"), &manifest(layer)).await
    }

    pub async fn blob(&self, server: usize, content: &str) -> Reply {
        self.call(server, &format!("GET shop/web/blobs/{}", digest(content)), "").await
    }

    pub async fn manifest(&self, reference: impl std::fmt::Display) -> Reply {
        self.call(0, &format!("GET shop/web/manifests/{reference}"), "").await
    }
}

/// Waits until a condition holds, and fails the test after a minute.
pub async fn eventually(what: &str, mut condition: impl FnMut() -> bool) {
    let wait = async {
        while !condition() {
            tokio::time::sleep(std::time::Duration::from_millis(10)).await;
        }
    };
    assert!(tokio::time::timeout(std::time::Duration::from_secs(60), wait).await.is_ok(), "{what}");
}
