//! The web server of `coracle dashboard`. The page in `web/` does the work with the cluster's API; this server authenticates the browser,
//! adds the credential, and provides what the web platform lacks: YAML, diffs and a terminal.
//!
//! # Layout
//! | module | what it holds |
//! | --- | --- |
//! | `listener` | connections, with or without TLS |
//! | [`certificate`] | the certificate of `--bind-address` |
//! | `guard` | which host names and origins are served, and the headers of every response |
//! | `routes` | the paths |
//! | `assets` | the files of `web/`, whose `main.js` has the map of the page |
//! | `sessions` | one-time links, sign-in by token, and the sessions that result |
//! | `shares`, `bodies` | the limits of each user; bodies within them |
//! | `forward` | requests of the page to the cluster |
//! | `findings` | the diagnosis for the page |
//! | [`gather`], `probe` | the objects and the state of ports that a diagnosis needs, also for `coracle status` |
//! | `streams` | watches and logs, multiplexed on one WebSocket |
//! | `shell`, `screen` | a container's shell; its output as rows of styled text |
//! | `documents` | YAML and diffs |
//! | `socket` | the browser's end of a WebSocket |
#![forbid(unsafe_code)]

mod assets;
mod bodies;
pub mod certificate;
mod documents;
mod findings;
mod forward;
pub mod gather;
mod guard;
mod listener;
mod probe;
mod routes;
mod screen;
mod sessions;
mod shares;
mod shell;
mod socket;
mod streams;
#[cfg(test)]
mod tests;

use std::sync::Arc;

use certificate::Certificate;
use coracle_common::cluster_client::{AccessError, Cluster};
use sessions::Sessions;

/// A dashboard of one cluster.
pub struct Dashboard {
    cluster: Cluster,
    /// With a certificate the dashboard is on the network, and people sign in with their own tokens.
    certificate: Option<Certificate>,
    sessions: Sessions,
}

impl Dashboard {
    /// For a loopback address: whoever has a [link](Dashboard::new_link) acts with the credential of the kubeconfig.
    pub fn local(cluster: Cluster) -> Arc<Dashboard> {
        Dashboard::new(cluster, None)
    }

    /// For any address. The credential of the kubeconfig is never read.
    ///
    /// # Errors
    /// The cluster is reached without TLS.
    pub fn shared(cluster: Cluster, certificate: Certificate) -> Result<Arc<Dashboard>, AccessError> {
        Ok(Dashboard::new(cluster.without_credential()?, Some(certificate)))
    }

    fn new(cluster: Cluster, certificate: Option<Certificate>) -> Arc<Dashboard> {
        Arc::new(Dashboard { cluster, certificate, sessions: Sessions::default() })
    }

    /// The cluster that it shows.
    pub fn cluster(&self) -> &Cluster {
        &self.cluster
    }

    /// The path and fragment of a link that signs one browser in. Browsers send a fragment to no server, so it reaches no log.
    pub fn new_link(&self) -> String {
        format!("/#code={}", self.sessions.new_code())
    }
}
