//! `--alert-url`: posts when a lasting problem begins and ends.
//!
//! Of the servers that have the same receiver and reach each other, one is the sender. It need not lead, and it needs neither a
//! majority nor a writable disk. Each message is the difference between the findings and the record of what the receiver was told,
//! so there is no queue.
//!
//! # Layout
//! | module | what it holds |
//! | --- | --- |
//! | `receiver` | the checked settings, and the request to the receiver |
//! | `peer` | what servers report to each other, and which of them sends |
//! | `observation` | the problems of one round, and what it could not check |
//! | `tracker` | which problems have lasted, and which have ended |
//! | `message` | the forms of Alertmanager, ntfy and Slack |
//! | `record` | what the receiver was told, in a ConfigMap and in memory |
//! | `sender` | the rounds, with their rate limit and retries |

mod message;
mod observation;
pub(crate) mod peer;
mod receiver;
mod record;
mod sender;
mod tracker;

use coracle_apimachinery::clock;
use coracle_apimachinery::status::Status;
use coracle_common::findings::{Code, Finding};
use coracle_tasks::Task;
use futures::future::{BoxFuture, Either, select};
use http::StatusCode;
use serde::{Deserialize, Serialize};

use self::message::Message;
use self::observation::{Observation, Source};
pub use self::receiver::{Format, InvalidReceiver, Receiver};
use self::record::Alert;
use self::tracker::Changes;
use crate::Settings;
use crate::admin::Admin;

/// The response of `alerts/test`.
#[derive(Debug, Serialize, Deserialize)]
pub struct Tested {
    /// Its scheme, host and port.
    pub receiver: String,
}

/// Sends the alerts of an open server until it is dropped.
pub(crate) async fn run(admin: Admin) {
    Box::pin(sender::run(admin.settings.clone(), Some(admin))).await;
}

/// Runs a step that precedes the open store. If it lasts, as on a full disk, the server calls for help on its own.
pub async fn while_starting<T>(settings: &Settings, step: impl Future<Output = T> + Unpin) -> T {
    let Some(alone) = alone(settings) else { return step.await };
    match select(step, alone).await {
        Either::Left((output, _)) => output,
        Either::Right(((), step)) => step.await,
    }
}

fn alone(settings: &Settings) -> Option<BoxFuture<'static, ()>> {
    settings.alerts.as_ref()?;
    Some(Task::Alerts.owned().run(settings.clone(), |settings| sender::run(settings, None)))
}

/// Posts one alert that is in no record.
pub(crate) async fn test(admin: &Admin) -> Result<Tested, Status> {
    let settings = &admin.settings;
    let receiver = settings.alerts.as_ref().ok_or_else(|| Status::bad_request("this server has no alert-url"))?;
    if crate::recovery::drill::is_drill(&admin.cluster) {
        return Err(Status::bad_request("this server is a restore drill, which posts no alerts"));
    }
    let (server, now) = (&settings.node.name, clock::timestamp());
    let finding = Finding::coded(Code::AlertTest, format!("this is a test of the alerts of server {server}"), "");
    let mut observation = Observation::default();
    observation.add(&Source::Servers, [finding]);
    let begun = observation.problems().map(|(key, source, one)| (key.clone(), Alert::new(source, one, now)));
    let cluster = receiver.cluster_name.as_ref().unwrap_or(server);
    let changes = Changes { begun: begun.collect(), ..Changes::default() }.of_cluster(cluster);
    let message = Message { cluster, server, now, changes: &changes, ongoing: Vec::new(), observation: &observation };
    match receiver.post(settings, message.payload(receiver.format, message::TEST_LIFETIME)).await {
        Ok(()) => {
            settings.node.findings.set(Code::AlertsUndelivered, None);
            Ok(Tested { receiver: receiver.origin() })
        }
        Err(error) => {
            let why = format!("failed to post to {}: {error}", receiver.origin());
            Err(Status::new(StatusCode::BAD_GATEWAY, "BadGateway", why))
        }
    }
}
