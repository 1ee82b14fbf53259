//! `--alert-url`: posts when a lasting problem begins and ends. `--heartbeat-url`: shows a monitor that the cluster works.
//!
//! Of the servers that have the same receiver and reach each other, one is the sender. It need not lead, and it needs neither a
//! majority nor a writable disk. Each message is the difference between the findings and the record of what the receiver was told.
//! Only the beginnings of problems wait for a receiver that is down.
//!
//! # Layout
//! | module | what it holds |
//! | --- | --- |
//! | `server` | what alerts need of their server |
//! | `endpoint` | a secret URL, and the request to it |
//! | `receiver` | the checked settings of alerts |
//! | [`peer`] | what servers report to each other, and which of them sends |
//! | `observation` | the problems of one round, and what it could not check |
//! | `tracker` | which problems have lasted, and which have ended |
//! | `message` | the forms of Alertmanager, ntfy and Slack |
//! | `record` | what the receiver was told, in a ConfigMap and in memory |
//! | `sender` | the rounds, with their rate limit and retries |
//! | [`heartbeat`] | whether the cluster works, and the request that reports it |
#![forbid(unsafe_code)]

mod endpoint;
pub mod heartbeat;
mod message;
mod observation;
pub mod peer;
mod receiver;
mod record;
mod sender;
mod server;
mod tracker;

use coracle_apimachinery::clock;
use coracle_apimachinery::status::Status;
use coracle_common::findings::{Code, Finding};
use http::StatusCode;
use serde::{Deserialize, Serialize};

pub use self::endpoint::Endpoint;
use self::heartbeat::Missed;
use self::message::Message;
use self::observation::{Observation, Source};
pub use self::receiver::{Format, InvalidReceiver, Receiver};
use self::record::Alert;
pub use self::sender::run;
pub use self::server::{Server, Settings};
use self::tracker::Changes;

/// The response of `alerts/test` and `alerts/heartbeat`.
#[derive(Debug, Serialize, Deserialize)]
pub struct Tested {
    /// Its scheme, host and port.
    pub receiver: String,
}

/// Posts one alert that is in no record.
pub async fn test(settings: &Settings, server: &dyn Server) -> Result<Tested, Status> {
    let receiver = settings.receiver.as_ref().ok_or_else(|| Status::bad_request("this server has no alert-url"))?;
    if server.is_drill() {
        return Err(Status::bad_request("this server is a restore drill, which posts no alerts"));
    }
    let (server, now) = (&settings.name, clock::timestamp());
    let finding = Finding::coded(Code::AlertTest, format!("this is a test of the alerts of server {server}"), "");
    let mut observation = Observation::default();
    observation.add(&Source::Servers, [finding]);
    let begun = observation.problems().map(|(key, source, one)| (key.clone(), Alert::new(source, one, now)));
    let cluster = receiver.cluster_name.as_ref().unwrap_or(server);
    let changes = Changes { begun: begun.collect(), ..Changes::default() }.of_cluster(cluster);
    let message = Message { cluster, server, now, changes: &changes, ongoing: Vec::new(), observation: &observation };
    match receiver.post(settings, message.payload(receiver.format, message::TEST_LIFETIME)).await {
        Ok(()) => {
            settings.findings.set(Code::AlertsUndelivered, None);
            Ok(Tested { receiver: receiver.endpoint.origin() })
        }
        Err(error) => {
            let why = format!("failed to post to {}: {error}", receiver.endpoint.origin());
            Err(Status::new(StatusCode::BAD_GATEWAY, "BadGateway", why))
        }
    }
}

/// Sends one heartbeat now if the cluster works, whichever server is the sender.
pub async fn test_heartbeat(settings: &Settings, server: &dyn Server) -> Result<Tested, Status> {
    let heartbeat =
        settings.heartbeat.as_ref().ok_or_else(|| Status::bad_request("this server has no heartbeat-url"))?;
    if server.is_drill() {
        return Err(Status::bad_request("this server is a restore drill, which sends no heartbeat"));
    }
    match heartbeat.beat(settings, server).await {
        Ok(()) => Ok(Tested { receiver: heartbeat.endpoint.origin() }),
        Err(error @ Missed::Withheld(_)) => Err(Status::new(StatusCode::CONFLICT, "Conflict", error.to_string())),
        Err(error) => Err(Status::new(StatusCode::BAD_GATEWAY, "BadGateway", error.to_string())),
    }
}
