//! `clientConfig` of webhook configurations and of conversions.

use serde::Deserialize;

/// The port of a Service that is called when none is named.
const DEFAULT_PORT: u16 = 443;

/// Where a webhook is. Validation has seen to it that there is either a URL or a Service.
#[derive(Clone, Debug, Default, Deserialize, PartialEq, Eq)]
#[serde(rename_all = "camelCase", default)]
pub struct ClientConfig {
    pub url: Option<String>,
    pub service: Option<ServiceReference>,
    /// PEM in base64; the machine's own authorities when it is missing.
    pub ca_bundle: Option<String>,
}

/// A Service, of which a ready endpoint is called.
#[derive(Clone, Debug, Default, Deserialize, PartialEq, Eq)]
#[serde(default)]
pub struct ServiceReference {
    pub namespace: String,
    pub name: String,
    pub path: Option<String>,
    pub port: Option<u16>,
}

impl ServiceReference {
    pub fn port(&self) -> u16 {
        self.port.unwrap_or(DEFAULT_PORT)
    }
}
