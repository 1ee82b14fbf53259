//! What the index keeps of Services and EndpointSlices, read from their JSON.

use std::collections::BTreeMap;
use std::net::IpAddr;

use serde::Deserialize;

use super::index::{Endpoint, Port, Service, Slice};
use crate::proxy::model::{LABEL_SERVICE_NAME, lists_pods};

/// The host name that an endpoint without one gets.
fn dashed(ip: IpAddr) -> String {
    let name = ip.to_string().replace(['.', ':'], "-");
    // A label cannot end with a hyphen.
    if name.ends_with('-') { name + "0" } else { name }
}

#[derive(Deserialize, Default)]
#[serde(default)]
struct RawService {
    spec: RawSpec,
}

#[derive(Deserialize, Default)]
#[serde(rename_all = "camelCase", default)]
struct RawSpec {
    #[serde(rename = "type")]
    kind: String,
    #[serde(rename = "clusterIP")]
    cluster_ip: String,
    #[serde(rename = "clusterIPs")]
    cluster_ips: Option<Vec<String>>,
    external_name: String,
    ports: Option<Vec<RawPort>>,
}

#[derive(Deserialize, Default)]
#[serde(default)]
struct RawPort {
    name: Option<String>,
    protocol: Option<String>,
    /// The API accepts any int32 in an EndpointSlice.
    #[serde(deserialize_with = "coracle_apimachinery::json::if_valid")]
    port: Option<u16>,
}

#[derive(Deserialize, Default)]
#[serde(default)]
struct RawSlice {
    metadata: RawMeta,
    ports: Option<Vec<RawPort>>,
    endpoints: Option<Vec<RawEndpoint>>,
}

#[derive(Deserialize, Default)]
#[serde(default)]
struct RawMeta {
    labels: Option<BTreeMap<String, String>>,
}

#[derive(Deserialize, Default)]
#[serde(default)]
struct RawEndpoint {
    addresses: Vec<String>,
    hostname: Option<String>,
    #[serde(rename = "nodeName")]
    node: Option<Box<str>>,
    conditions: Option<RawConditions>,
}

#[derive(Deserialize, Default)]
#[serde(default)]
struct RawConditions {
    ready: Option<bool>,
}

fn ports(raw: Option<Vec<RawPort>>) -> Vec<Port> {
    let port = |raw: RawPort| {
        Some(Port {
            name: raw.name.unwrap_or_default().to_ascii_lowercase(),
            protocol: raw.protocol.unwrap_or_else(|| "TCP".into()).to_ascii_lowercase(),
            port: raw.port?,
        })
    };
    raw.unwrap_or_default().into_iter().filter_map(port).collect()
}

impl Service {
    /// Reads a Service.
    pub fn parse(json: &[u8]) -> Result<Self, serde_json::Error> {
        let raw: RawService = coracle_apimachinery::json::from_slice(json)?;
        let texts = raw.spec.cluster_ips.filter(|ips| !ips.is_empty()).unwrap_or_else(|| vec![raw.spec.cluster_ip]);
        let external = raw.spec.kind == "ExternalName";
        Ok(Self {
            ips: texts.iter().filter_map(|text| text.parse().ok()).collect(),
            external_name: external.then(|| raw.spec.external_name.trim_end_matches('.').to_owned()),
            ports: ports(raw.spec.ports),
        })
    }
}

impl Slice {
    /// Reads an EndpointSlice; `None` when it belongs to no Service.
    pub fn parse(json: &[u8]) -> Result<Option<Self>, serde_json::Error> {
        let raw: RawSlice = coracle_apimachinery::json::from_slice(json)?;
        let mut labels = raw.metadata.labels.unwrap_or_default();
        let Some(service) = labels.remove(LABEL_SERVICE_NAME) else { return Ok(None) };
        let is_of_pod = lists_pods(&labels);
        let mut endpoints = Vec::new();
        for raw in raw.endpoints.unwrap_or_default() {
            let ready = raw.conditions.and_then(|conditions| conditions.ready).unwrap_or(true);
            let host = raw.hostname.filter(|name| !name.is_empty()).map(|name| name.to_ascii_lowercase());
            let ips = raw.addresses.iter().filter(|_| ready).filter_map(|text| text.parse().ok());
            endpoints.extend(ips.map(|ip| Endpoint {
                host: host.clone().unwrap_or_else(|| dashed(ip)),
                ip,
                node: raw.node.clone(),
                is_of_pod,
            }));
        }
        Ok(Some(Self { service, endpoints, ports: ports(raw.ports) }))
    }
}
