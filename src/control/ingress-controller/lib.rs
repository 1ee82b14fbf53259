//! The leader's part of ingress: classes, statuses, events and certificates.
//!
//! It compiles the same objects as the proxies, so it needs no report from them except which ports they serve.
//!
//! # Layout
//! | module | content |
//! | --- | --- |
//! | `pass` | the loop: one pass over what each change concerns |
//! | `chart` | the values of Traefik's chart that have no effect |
//! | `classes` | the IngressClass and the GatewayClass |
//! | `ingress_status`, `gateway_status` | addresses and conditions |
//! | `certificates`, `surveys` | which Secrets need a certificate, and why one is not ready |
//! | `self_signed` | certificates for hosts that have no other |
//! | `acme` | ordering and renewing certificates |
//! | [`notices`] | events, and the problems that `coracle status` shows |
//! | `records` | reading and writing single objects |
#![forbid(unsafe_code)]

mod acme;
mod certificates;
mod chart;
mod classes;
mod gateway_status;
mod ingress_status;
pub mod notices;
mod pass;
mod records;
mod self_signed;
mod surveys;

use coracle_apimachinery::client::resource::NODES;
use coracle_apimachinery::load_balancer::AddressPool;
use coracle_common::dns::resolve::Resolver;
use coracle_controller_runtime::Term;

pub use acme::settings::{AcmeSettings, ExternalAccount};
pub use acme::zones::Zone;
pub use coracle_routes::{ADDRESSES_ANNOTATION, CLASS};

/// The loop's service account, and the source of its events.
const NAME: &str = "coracle-ingress-controller";
/// In seconds.
const HOUR: i64 = 3600;
const DAY: i64 = 24 * HOUR;

/// Whether NAT lies between this server and the node with this name and address.
pub type NatCheck = std::sync::Arc<dyn Fn(&str, std::net::IpAddr) -> bool + Send + Sync>;

/// What the loop needs from its server.
#[derive(Clone)]
pub struct Settings {
    /// If false, the loop only removes what it has left in the cluster.
    pub is_enabled: bool,
    pub cluster_domain: String,
    /// The addresses for load balancers.
    pub pool: AddressPool,
    /// Without it and a pool, load balancers are left to another controller.
    pub has_service_lb: bool,
    pub acme: Option<AcmeSettings>,
    pub resolver: Resolver,
    pub is_behind_nat: NatCheck,
}

/// Starts the loop.
pub fn start(term: &Term, settings: &Settings) {
    let api = term.api(NAME);
    let (events, nodes, settings) = (term.recorder.events(&api, NAME), term.informers.of(&NODES), settings.clone());
    term.start_task("ingress", move || {
        Box::pin(pass::run(settings.clone(), api.client().clone(), events.clone(), nodes.clone()))
    });
}

/// Seconds since 1970.
fn now() -> i64 {
    jiff::Timestamp::now().as_second()
}

/// Sleeps until `time`, or forever. The wall clock may be set, so it returns at a step, and after an hour at the latest.
async fn sleep_until(time: Option<i64>) {
    match time {
        Some(time) => {
            let seconds = (time - now()).clamp(1, HOUR).unsigned_abs();
            coracle_apimachinery::clock::steps().sleep(std::time::Duration::from_secs(seconds)).await;
        }
        None => std::future::pending().await,
    }
}
