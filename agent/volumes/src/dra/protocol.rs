//! The service `DRAPlugin` (`k8s.io/kubelet`), whose versions v1 and v1beta1 have the same messages.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Duration;

use coracle_common::grpc;
use serde::{Deserialize, Serialize};
use tokio::net::UnixStream;

use super::{DraError, health};
use crate::VolumeError;
use crate::plugins::PluginInfo;

/// Upstream's, for every call.
const TIMEOUT: Duration = Duration::from_secs(45);
const PACKAGE: &str = "k8s.io.kubelet.pkg.apis.dra";
const SERVICES: [&str; 2] = ["v1.DRAPlugin", "v1beta1.DRAPlugin"];

/// A ResourceClaim; the driver reads the rest from the API.
#[derive(Clone, PartialEq, Serialize, Deserialize, prost::Message)]
pub struct Claim {
    /// `metadata.namespace`
    #[prost(string, tag = "1")]
    pub namespace: String,
    /// `metadata.uid`
    #[prost(string, tag = "2")]
    pub uid: String,
    /// `metadata.name`
    #[prost(string, tag = "3")]
    pub name: String,
}

/// A device as its driver has prepared it.
#[derive(Clone, PartialEq, Serialize, Deserialize, prost::Message)]
pub struct Device {
    /// The requests that it satisfies; empty for all.
    #[prost(string, repeated, tag = "1")]
    pub requests: Vec<String>,
    /// Its pool.
    #[prost(string, tag = "2")]
    pub pool: String,
    /// Its name in the pool.
    #[prost(string, tag = "3")]
    pub name: String,
    /// What a container gets, each as `vendor/class=name`.
    #[prost(string, repeated, tag = "4")]
    pub cdi_ids: Vec<String>,
    /// Which of the allocations of a shared device this is.
    #[prost(string, optional, tag = "5")]
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub share_id: Option<String>,
}

#[derive(Clone, PartialEq, prost::Message)]
struct Request {
    #[prost(message, repeated, tag = "1")]
    claims: Vec<Claim>,
}

#[derive(Clone, PartialEq, prost::Message)]
struct PrepareResponse {
    #[prost(btree_map = "string, message", tag = "1")]
    claims: BTreeMap<String, Prepared>,
}

#[derive(Clone, PartialEq, prost::Message)]
struct Prepared {
    #[prost(message, repeated, tag = "1")]
    devices: Vec<Device>,
    #[prost(string, tag = "2")]
    error: String,
}

#[derive(Clone, PartialEq, prost::Message)]
struct UnprepareResponse {
    #[prost(btree_map = "string, message", tag = "1")]
    claims: BTreeMap<String, Unprepared>,
}

#[derive(Clone, PartialEq, prost::Message)]
struct Unprepared {
    #[prost(string, tag = "1")]
    error: String,
}

/// A registered instance of a driver.
pub(super) struct Driver {
    pub name: String,
    pub endpoint: PathBuf,
    service: String,
    pub health_service: Option<&'static str>,
}

impl Driver {
    /// Chooses the first service of the driver's list that the node has a client for.
    pub fn from_info(socket: &Path, info: &PluginInfo) -> Result<Self, VolumeError> {
        let (name, endpoint) = info.identify(socket)?;
        let Some(service) = info.supported_versions.iter().find(|service| SERVICES.contains(&service.as_str())) else {
            let offered = &info.supported_versions;
            return Err(VolumeError::Invalid(format!(
                "driver {name} offers {offered:?}: expected one of {SERVICES:?}"
            )));
        };
        let health_service =
            health::SERVICES.into_iter().find(|own| info.supported_versions.iter().any(|one| one == own));
        Ok(Self { name, endpoint, service: format!("{PACKAGE}.{service}"), health_service })
    }

    /// A driver that was killed leaves its sockets behind.
    pub async fn is_listening(&self) -> bool {
        // A full backlog is a driver that is busy.
        UnixStream::connect(&self.endpoint)
            .await
            .map_or_else(|error| error.kind() == std::io::ErrorKind::WouldBlock, |_| true)
    }

    /// The devices of each claim, by its uid.
    pub async fn prepare(&self, claims: &[Claim]) -> Result<BTreeMap<String, Vec<Device>>, DraError> {
        const METHOD: &str = "NodePrepareResources";
        let response: PrepareResponse = self.call(METHOD, claims).await?;
        check(claims, &response.claims, |result| &result.error).map_err(|why| self.error(METHOD, why))?;
        let mut ids = response.claims.values().flat_map(|result| &result.devices).flat_map(|device| &device.cdi_ids);
        if let Some(id) = ids.find(|id| !id.split_once('=').is_some_and(|(kind, _)| kind.contains('/'))) {
            return Err(self.error(METHOD, format!("returned the CDI device {id:?}: expected vendor/class=name")));
        }
        Ok(response.claims.into_iter().map(|(uid, result)| (uid, result.devices)).collect())
    }

    pub async fn unprepare(&self, claims: &[Claim]) -> Result<(), DraError> {
        const METHOD: &str = "NodeUnprepareResources";
        let response: UnprepareResponse = self.call(METHOD, claims).await?;
        check(claims, &response.claims, |result| &result.error).map_err(|why| self.error(METHOD, why))
    }

    async fn call<R: prost::Message + Default>(&self, method: &'static str, claims: &[Claim]) -> Result<R, DraError> {
        let request = Request { claims: claims.to_vec() };
        let response = grpc::call_unix(&self.endpoint, &self.service, method, &request, TIMEOUT, grpc::LARGE).await;
        response.map_err(|error| self.error(method, format!("failed: {error}")))
    }

    fn error(&self, method: &'static str, why: String) -> DraError {
        DraError::Driver { driver: self.name.clone(), method, why }
    }
}

/// A response must report success for exactly the claims of the request.
fn check<T>(claims: &[Claim], results: &BTreeMap<String, T>, error: fn(&T) -> &String) -> Result<(), String> {
    for (uid, result) in results {
        let Some(claim) = claims.iter().find(|claim| claim.uid == *uid) else {
            return Err(format!("returned result for unknown claim UID {uid:?}"));
        };
        if !error(result).is_empty() {
            return Err(format!("failed for ResourceClaim {}: {}", claim.name, error(result)));
        }
    }
    match claims.iter().filter(|claim| !results.contains_key(&claim.uid)).count() {
        0 => Ok(()),
        skipped => Err(format!("skipped {skipped} ResourceClaims")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_response_must_cover_exactly_the_claims_of_the_request() {
        let claims = ["a", "b"].map(|uid| Claim { uid: uid.into(), name: format!("claim-{uid}"), ..Claim::default() });
        let verdict = |results: &[(&str, &str)]| {
            let results = results.iter().map(|(uid, error)| (uid.to_string(), error.to_string())).collect();
            check(&claims, &results, |error: &String| error).err().unwrap_or_default()
        };
        assert_eq!(verdict(&[("a", ""), ("b", "")]), "");
        assert_eq!(verdict(&[("a", "")]), "skipped 1 ResourceClaims");
        assert_eq!(verdict(&[("a", ""), ("b", "busy")]), "failed for ResourceClaim claim-b: busy");
        assert_eq!(verdict(&[("a", ""), ("c", "")]), "returned result for unknown claim UID \"c\"");
    }

    #[test]
    fn the_first_known_service_is_chosen() {
        let service = |offered: &[&str]| {
            let supported_versions = offered.iter().map(ToString::to_string).collect();
            let info = PluginInfo { name: "gpu.org".into(), supported_versions, ..PluginInfo::default() };
            Driver::from_info(Path::new("socket"), &info).map(|driver| driver.service).ok()
        };
        let chosen = service(&["v2.DRAPlugin", "v1beta1.DRAPlugin", "v1.DRAPlugin"]);
        assert_eq!(chosen.unwrap(), "k8s.io.kubelet.pkg.apis.dra.v1beta1.DRAPlugin");
        assert_eq!(service(&["1.0.0"]), None);
    }
}
