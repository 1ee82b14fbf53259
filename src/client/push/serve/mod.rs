//! A registry on loopback that forwards the distribution protocol to one namespace of the cluster, with the rights of the kubeconfig.
//!
//! # Layout
//! | module | what it holds |
//! | --- | --- |
//! | `listener` | the port on both loopback addresses, and its connections |
//! | `peer` | the user at the other end of a connection |
//! | `guard` | which requests are served |
//! | `paths` | paths and queries of the registry, and those of the cluster |
//! | `proxy`, `payload` | requests and responses; the body of a request |
//! | `hosting` | the ConfigMap that announces the registry to tools |

mod guard;
mod hosting;
mod listener;
mod paths;
mod payload;
mod peer;
mod proxy;

use coracle_apimachinery::body::Body;
use coracle_apimachinery::client::JSON;
use coracle_common::cluster_images::{ErrorEntry, Errors};
use coracle_http::server;
use http::{Response, StatusCode};
use parking_lot::Mutex;
use tokio::sync::mpsc;

pub use self::hosting::{Hosting, HostingError};
pub use self::listener::{ListenError, Listener};
use crate::name::Namespace;
use crate::remote::Remote;
use crate::workloads::Pushed;

/// What the connections of a registry share.
pub struct Registry {
    remote: Remote,
    namespace: Namespace,
    users: Vec<u32>,
    pushes: mpsc::Sender<Pushed>,
    /// It is not printed again for each layer.
    last_refusal: Mutex<Option<String>>,
}

impl Registry {
    /// `users` may connect, besides root. `pushes` receives each image that a client has tagged, and a push waits while it is full.
    pub fn new(remote: Remote, namespace: Namespace, users: Vec<u32>, pushes: mpsc::Sender<Pushed>) -> Registry {
        Registry { remote, namespace, users, pushes, last_refusal: Mutex::default() }
    }
}

/// A response with an error of the distribution specification.
#[derive(Debug, PartialEq, Eq)]
struct Rejection {
    status: StatusCode,
    error: ErrorEntry,
}

impl Rejection {
    fn new(status: StatusCode, code: &str, message: impl Into<String>) -> Rejection {
        Rejection { status, error: ErrorEntry { code: code.to_owned(), message: message.into() } }
    }

    fn into_response(self) -> Response<Body> {
        let body = serde_json::to_vec(&Errors { errors: vec![self.error] }).unwrap_or_default();
        server::respond(self.status, JSON, Body::full(body))
    }
}
