//! The controller of k3s's HelmChart and HelmChartConfig. It decides what helm must do; a Job runs helm.
//!
//! The Jobs are cluster administrators, so they run in a namespace of their own, with copies of the Secrets that they need. Each
//! Job is one attempt: between attempts the controller reads the release again, and repairs what an interrupted helm left.
//!
//! # Layout
//! | module | what it holds |
//! | --- | --- |
//! | `chart` | a HelmChart: its checked settings, and which controller manages it |
//! | `source` | where the chart comes from |
//! | `inputs` | the files that helm reads, and their digests |
//! | `release` | helm's records of a release |
//! | `attempt` | the state of a Job |
//! | `interruption` | whether helm failed or was interrupted |
//! | `plan` | the next step |
//! | `command`, `job` | helm's arguments; the Job and its Secret |
//! | `placement` | the nodes that may run a Job |
//! | `access` | the Jobs' namespace and rights |
//! | `reconcile` | reads all of the above and takes the step |
//! | `status` | conditions, and the problems for `coracle status` |
//! | `triggers` | which chart a change concerns |
//!
//! The one task waits for the first object of either kind, and then runs the loop until the term ends.
#![forbid(unsafe_code)]

mod access;
mod attempt;
mod chart;
mod command;
mod inputs;
mod interruption;
mod job;
mod placement;
mod plan;
mod reconcile;
mod release;
mod source;
mod status;
mod triggers;

use std::path::PathBuf;
use std::sync::Arc;

use coracle_apimachinery::release::stamp;
use coracle_controller_runtime::{Controller, Queue, Term};

pub use self::chart::{adopt, refusal};
pub use self::status::Problems;

/// k3s's image, of which only `helm` is used. It exists for all our architectures. `.ci/release` reads this constant.
const IMAGE: &str = "docker.io/rancher/klipper-helm:v0.13.3-build20260727";

/// What the server's configuration decides.
#[derive(Clone, Debug, Default)]
pub struct Settings {
    /// The image of charts without `jobImage`; none for that of the release.
    pub job_image: Option<String>,
    /// The directory behind k3s's `https://%{KUBERNETES_API}%/static/`.
    pub static_dir: PathBuf,
    /// Ranges and domains of the cluster, which helm reaches without a proxy.
    pub no_proxy: Vec<String>,
    /// The keys of the taints with which this server registers its node; none if it runs no pods.
    pub own_taints: Option<Vec<String>>,
}

impl Settings {
    /// The image of the charts that name none.
    pub fn image(&self) -> String {
        match (&self.job_image, &stamp().helm_digest) {
            (Some(image), _) => image.clone(),
            (None, Some(digest)) => format!("{IMAGE}@{digest}"),
            (None, None) => IMAGE.to_owned(),
        }
    }
}

/// Why a chart cannot be installed until an administrator acts.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Refusal {
    reason: &'static str,
    message: String,
}

impl Refusal {
    fn invalid(message: impl Into<String>) -> Refusal {
        Refusal { reason: "InvalidSpec", message: message.into() }
    }

    fn missing(message: String) -> Refusal {
        Refusal { reason: "MissingInput", message }
    }
}

/// Runs the controller for a term of leadership.
pub fn start(term: &Term, settings: Settings) {
    // Binding cluster-admin requires its rights, so a role of its own would restrict nothing.
    let api = term.api_as("system:apiserver");
    let (events, cancel) = (term.recorder.events(&api, "helm-controller"), term.cancel.clone());
    term.start_task("helm", move || {
        let (api, events, cancel, settings) = (api.clone(), events.clone(), cancel.clone(), settings.clone());
        async move {
            triggers::first_object(api.informers()).await;
            let (caches, queue) = (triggers::Caches::new(api.informers()), Arc::new(Queue::default()));
            let controller = Controller {
                name: "helm",
                subscriptions: caches.subscribe(&queue),
                queue,
                // All Jobs share one binding, and two charts may claim one release.
                concurrency: 1,
                needs: caches.all(),
                reconcile: Arc::new(reconcile::Charts::new(api, events.clone(), caches, settings)),
            };
            Box::pin(controller.run(&events, cancel)).await;
        }
    });
}
