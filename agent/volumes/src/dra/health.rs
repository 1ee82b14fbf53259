//! The health that drivers stream for their devices (`DRAResourceHealth` of `k8s.io/kubelet`, KEP-4680).
//!
//! It is kept in memory only. A device is `Unknown` until it is reported, when its report has expired, and when the stream has ended.

use std::collections::BTreeMap;
use std::pin::pin;
use std::time::Duration;

use coracle_apimachinery::device_claim::MAX_HEALTH_MESSAGE;
use coracle_apimachinery::names::{LABEL_MAX, SUBDOMAIN_MAX};
use coracle_common::grpc::{self, Code, GrpcError};
use k8s_openapi::api::core::v1::ResourceHealth;
use tokio::time::Instant;

use super::Dra;
use super::protocol::{Device, Driver};
use crate::plugins::Socket;

/// Newest first. Both have the same messages.
pub(super) const SERVICES: [&str; 2] = ["v1.DRAResourceHealth", "v1alpha1.DRAResourceHealth"];
/// For a report that names no other.
const DEFAULT_TIMEOUT: Duration = Duration::from_secs(30);
const RECONNECT_DELAY: Duration = Duration::from_secs(5);
/// Of one instance of a driver, as upstream. Further ones are `Unknown`.
const MAX_DEVICES: usize = 16_384;

#[derive(Clone, PartialEq, prost::Message)]
struct Response {
    #[prost(message, repeated, tag = "1")]
    devices: Vec<DeviceHealth>,
}

#[derive(Clone, PartialEq, prost::Message)]
struct DeviceHealth {
    #[prost(message, optional, tag = "1")]
    device: Option<Identifier>,
    #[prost(int32, tag = "2")]
    health: i32,
    #[prost(int64, tag = "4")]
    timeout_seconds: i64,
    #[prost(string, tag = "5")]
    message: String,
}

#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, prost::Message)]
struct Identifier {
    #[prost(string, tag = "1")]
    pool: String,
    #[prost(string, tag = "2")]
    name: String,
}

struct Report {
    health: &'static str,
    message: String,
    expires: Instant,
}

/// What one instance of a driver has reported.
#[derive(Default)]
pub(super) struct Reports(BTreeMap<Identifier, Report>);

impl Reports {
    /// A response need not name all devices. Returns whether a pod's status may change.
    fn update(&mut self, devices: Vec<DeviceHealth>, now: Instant) -> bool {
        let mut has_changed = false;
        for DeviceHealth { device, health, timeout_seconds, mut message } in devices {
            let Some(id) = device.filter(|id| id.pool.len() <= SUBDOMAIN_MAX && id.name.len() <= LABEL_MAX) else {
                continue;
            };
            if self.0.len() >= MAX_DEVICES && !self.0.contains_key(&id) {
                continue;
            }
            if message.len() > MAX_HEALTH_MESSAGE {
                message = format!("{}...", &message[..message.floor_char_boundary(MAX_HEALTH_MESSAGE - 3)]);
            }
            let health = match health {
                1 => "Healthy",
                2 => "Unhealthy",
                _ => "Unknown",
            };
            let timeout = match timeout_seconds {
                ..=0 => DEFAULT_TIMEOUT,
                seconds => Duration::from_secs(seconds.unsigned_abs().min(u32::MAX.into())),
            };
            has_changed |= self.0.get(&id).is_none_or(|old| old.health != health || old.message != message);
            self.0.insert(id, Report { health, message, expires: now + timeout });
        }
        has_changed
    }

    /// Returns whether a report has expired.
    fn expire(&mut self, now: Instant) -> bool {
        let before = self.0.len();
        self.0.retain(|_, report| report.expires > now);
        self.0.len() < before
    }

    fn next_expiry(&self) -> Option<Instant> {
        self.0.values().map(|report| report.expires).min()
    }
}

impl Dra {
    /// Keeps the reports of the driver behind a socket current. Returns if it has no such service.
    pub(crate) async fn follow_health(&self, socket: &Socket) {
        let mut drivers = self.drivers.subscribe();
        let registered =
            drivers.wait_for(|all| all.contains_key(socket)).await.ok().and_then(|all| all.get(socket).cloned());
        let Some(driver) = registered else { return };
        let Some(service) = driver.health_service else { return };
        loop {
            let ended = Box::pin(self.stream_health(socket, &driver, service)).await;
            self.forget_health(socket);
            match ended {
                Err(error) if error.code() == Some(Code::Unimplemented) => return,
                Err(error) => tracing::debug!(%error, driver = driver.name, "the health stream of a DRA driver failed"),
                Ok(()) => {}
            }
            tokio::time::sleep(RECONNECT_DELAY).await;
        }
    }

    async fn stream_health(&self, socket: &Socket, driver: &Driver, service: &str) -> Result<(), GrpcError> {
        let mut responses =
            grpc::stream_unix::<Response>(&driver.endpoint, service, "NodeWatchResources", &(), grpc::LARGE).await?;
        loop {
            let mut next = pin!(responses.next());
            let response = loop {
                let expiry = self.health.lock().get(socket).and_then(Reports::next_expiry);
                tokio::select! {
                    response = &mut next => break response?,
                    () = tokio::time::sleep_until(expiry.unwrap_or_else(Instant::now)), if expiry.is_some() => {
                        self.change_health(socket, |reports| reports.expire(Instant::now()));
                    }
                }
            };
            let Some(Response { devices }) = response else { return Ok(()) };
            self.change_health(socket, |reports| reports.update(devices, Instant::now()));
        }
    }

    fn change_health(&self, socket: &Socket, change: impl FnOnce(&mut Reports) -> bool) {
        if change(self.health.lock().entry(socket.clone()).or_default()) {
            self.health_changed.send_replace(());
        }
    }

    pub(super) fn forget_health(&self, socket: &Socket) {
        if self.health.lock().remove(socket).is_some() {
            self.health_changed.send_replace(());
        }
    }

    /// A device as a pod's status shows it, by the newest instance of its driver that has reported it.
    pub(super) fn health_of(&self, driver: &str, device: &Device) -> ResourceHealth {
        let id = Identifier { pool: device.pool.clone(), name: device.name.clone() };
        let (drivers, reports) = (self.drivers.borrow(), self.health.lock());
        let mut instances = drivers.iter().rev().filter(|(_, instance)| instance.name == driver);
        let report = instances.find_map(|(socket, _)| reports.get(socket)?.0.get(&id));
        ResourceHealth {
            resource_id: device.cdi_ids.first().cloned().unwrap_or_else(|| format!("{driver}/{}/{}", id.pool, id.name)),
            health: Some(report.map_or("Unknown", |report| report.health).to_owned()),
            message: report.map(|report| report.message.clone()).filter(|message| !message.is_empty()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn report(name: &str, timeout_seconds: i64, message: &str) -> DeviceHealth {
        let device = Some(Identifier { pool: "p".into(), name: name.into() });
        DeviceHealth { device, health: 1, timeout_seconds, message: message.into() }
    }

    #[test]
    fn a_report_lasts_until_its_timeout_and_a_repetition_is_no_change() {
        let (mut reports, start) = (Reports::default(), Instant::now());
        let after = |seconds| start + Duration::from_secs(seconds);
        assert!(reports.update(vec![report("a", 0, ""), report("b", 5, ""), report("c", i64::MAX, "")], start));
        assert!(!reports.update(vec![report("b", 5, "")], after(3)));
        assert_eq!(reports.next_expiry(), Some(after(8)));
        assert!(!reports.expire(after(7)) && reports.expire(after(8)));
        assert_eq!(reports.next_expiry(), Some(after(30)));
        assert!(reports.update(vec![report("a", 0, "hot")], after(9)));
    }

    #[test]
    fn reports_are_limited_in_number_and_size() {
        let mut reports = Reports::default();
        reports.update(vec![report("0", 0, &"é".repeat(1000))], Instant::now());
        assert!(reports.0.values().all(|one| one.message.len() <= MAX_HEALTH_MESSAGE && one.message.ends_with("...")));
        reports.update((0..=MAX_DEVICES).map(|index| report(&index.to_string(), 0, "")).collect(), Instant::now());
        assert_eq!(reports.0.len(), MAX_DEVICES);
    }
}
