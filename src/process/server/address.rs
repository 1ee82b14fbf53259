//! Where this server is reached: membership, serving certificate and discovery follow the address of its machine.

use coracle_apimachinery::clock;
use coracle_apimachinery::error_chain::explain;
use coracle_apiserver::ApiServer;
use coracle_auth::pki::{server_leaf, server_name};
use serde::{Deserialize, Serialize};
use tokio_util::sync::CancellationToken;

use super::admin::Admin;
use super::cluster::Cluster;
use super::{Settings, service_network};

/// The values of `--server` for a new machine.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct JoinUrls {
    /// The URL of the API address, else of this server's external address, else of its own.
    pub url: String,
    /// This server's own URL, if `url` is the external one. Many routers do not forward a port from the inside.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub internal_url: Option<String>,
}

impl JoinUrls {
    pub(crate) fn of(settings: &Settings, cluster: &Cluster) -> JoinUrls {
        let own = crate::api_address::url(settings, cluster);
        let is_chosen = !settings.api_address.is_empty() || settings.advertise_address.is_some();
        match settings.external_addresses().first() {
            Some(external) if !is_chosen && *external != cluster.address.now() => {
                JoinUrls { url: format!("https://{external}"), internal_url: Some(own) }
            }
            _ => JoinUrls { url: own, internal_url: None },
        }
    }
}

/// The names and addresses in the serving certificate.
pub fn certificate_names(settings: &Settings, cluster: &Cluster) -> Vec<String> {
    let mut addresses = cluster.address.machine.now();
    addresses.extend([cluster.address.now().ip(), settings.bind_address]);
    addresses.extend(service_network(settings).first());
    addresses.extend(&settings.api_address);
    addresses.extend(&settings.node.external_ips);
    let own = server_name::dns_name(cluster.node.id());
    let configured = &[std::slice::from_ref(&own), &settings.tls_san].concat();
    server_leaf::server_names(&settings.cluster_domain, &settings.node.name, &addresses, configured)
}

/// Takes over other addresses of the machine until `shutdown`.
pub async fn follow(admin: Admin, api: ApiServer, shutdown: CancellationToken) {
    let Admin { cluster, settings, leaf, .. } = &admin;
    let mut changes = cluster.address.machine.changes();
    while let Some(Ok(())) = shutdown.run_until_cancelled(changes.changed()).await {
        changes.borrow_and_update();
        let address = cluster.address.to_string();
        // Before anybody is led here.
        if let Err(error) = leaf.rename(certificate_names(settings, cluster), clock::now()) {
            tracing::error!(
                error = explain(&error),
                address,
                "the certificate does not include this server's new address"
            );
        }
        api.set_address(&address);
        cluster.node.set_own_address(&address);
    }
}
