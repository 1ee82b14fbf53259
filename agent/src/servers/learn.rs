//! The endpoints of `default/kubernetes` are the servers: every live one writes itself there.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};

use coracle_apimachinery::client::Client;
use coracle_apimachinery::client::watch::{Event, Target, Watcher};
use coracle_apimachinery::ordering::Gather;
use coracle_common::join::protocol::{ALIASES_ANNOTATION, ServerAliases};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use tokio_util::sync::CancellationToken;

use super::list::ServerList;

/// Follows the slices into the list until shutdown.
pub async fn run(client: Client, list: ServerList, shutdown: CancellationToken) {
    let target = Target::all("/apis/discovery.k8s.io/v1/namespaces/default/endpointslices")
        .with_labels("kubernetes.io/service-name=kubernetes");
    let mut watcher = Watcher::new(client, target);
    let mut slices: BTreeMap<String, EndpointSlice> = BTreeMap::new();
    let mut synced = false;
    loop {
        let event = tokio::select! {
            event = watcher.next() => event,
            () = shutdown.cancelled() => return,
        };
        match event {
            Event::Restarted => {
                slices.clear();
                synced = false;
            }
            Event::Synced => synced = true,
            Event::Applied(object) => match coracle_apimachinery::json::from_slice(&object.json) {
                Ok(slice) => drop(slices.insert(object.name, slice)),
                Err(error) => tracing::warn!(%error, name = object.name, "failed to decode the API server endpoints"),
            },
            Event::Deleted(object) => drop(slices.remove(&object.name)),
        }
        if synced {
            let servers = slices.values().flat_map(addresses).collect();
            list.learn_with_aliases(servers, slices.values().filter_map(aliases).flatten().gather());
        }
    }
}

fn aliases(slice: &EndpointSlice) -> Option<ServerAliases> {
    serde_json::from_str(slice.metadata.annotations.as_ref()?.get(ALIASES_ANNOTATION)?).ok()
}

/// `host:port` of the ready endpoints.
fn addresses(slice: &EndpointSlice) -> Vec<String> {
    let ports = slice.ports.iter().flatten();
    let port = ports.filter(|port| port.name.as_deref() == Some("https")).find_map(|port| port.port);
    let Some(port) = port.and_then(|port| u16::try_from(port).ok()) else { return Vec::new() };
    let ready = slice
        .endpoints
        .iter()
        .flatten()
        .filter(|endpoint| endpoint.conditions.as_ref().and_then(|conditions| conditions.ready) != Some(false));
    let ips = ready.flat_map(|endpoint| &endpoint.addresses).filter_map(|text| text.parse::<IpAddr>().ok());
    ips.map(|ip| SocketAddr::new(ip, port).to_string()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn ready_endpoints_are_servers() {
        let slice: EndpointSlice = serde_json::from_value(json!({
            "addressType": "IPv6", "ports": [{"name": "https", "port": 6443}],
            "endpoints": [
                {"addresses": ["fd00::1"]},
                {"addresses": ["fd00::2"], "conditions": {"ready": false}},
                {"addresses": ["10.0.0.1"], "conditions": {"ready": true}},
            ],
        }))
        .unwrap();
        assert_eq!(addresses(&slice), ["[fd00::1]:6443", "10.0.0.1:6443"]);
    }
}
