//! Connects [`coracle_alerts`] to this server.

use std::sync::Arc;

use coracle_alerts::Tested;
use coracle_alerts::peer::{PeerReport, REPORT};
use coracle_apimachinery::client::Client;
use coracle_apimachinery::status::Status;
use coracle_apiserver::transport::protocols::UnauthenticatedHandler;
use coracle_auth::Identity;
use coracle_common::endpoint::Channel;
use coracle_common::findings::Finding;
use coracle_raft::{MemberState, MembershipStatus, Node};
use coracle_status::checks::Checks;
use coracle_status::network::Probes;
use coracle_tasks::Task;
use futures::future::{BoxFuture, Either, FutureExt, select};

use crate::Settings;
use crate::admin::{Admin, checks};
use crate::recovery::drill;

impl coracle_alerts::Server for Admin {
    fn node(&self) -> &Node {
        &self.cluster.node
    }

    fn client(&self) -> Client {
        coracle_apiserver::client(&self.api, Identity::apiserver())
    }

    fn is_member(&self) -> bool {
        let node = &self.cluster.node;
        *node.standing().borrow() == MembershipStatus::Member && crate::holder::own_problem(node).is_none()
    }

    fn is_drill(&self) -> bool {
        drill::is_drill(&self.cluster)
    }

    fn drill_decided(&self) -> BoxFuture<'_, ()> {
        drill::decided(&self.cluster).boxed()
    }

    fn check(&self) -> BoxFuture<'_, Checks> {
        checks::run(self, Probes::Reused).boxed()
    }

    fn machine_findings(&self) -> BoxFuture<'_, Vec<Finding>> {
        checks::of_machine(self).boxed()
    }

    fn to_peer<'a>(&'a self, member: &'a MemberState) -> Channel<'a> {
        self.cluster.peers.to(member.id, &member.address)
    }
}

/// Sends the alerts of an open server until it is dropped.
pub(crate) async fn run(admin: Admin) {
    Box::pin(coracle_alerts::run(settings_of(&admin.settings), Some(&admin))).await;
}

/// Sends the heartbeats of an open server until it is dropped.
pub(crate) async fn run_heartbeat(admin: Admin) {
    Box::pin(coracle_alerts::heartbeat::run(settings_of(&admin.settings), &admin)).await;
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
    Some(Task::Alerts.owned().run(settings_of(settings), |settings| coracle_alerts::run(settings, None)))
}

/// Serves `alerts/test`.
pub(crate) async fn test(admin: &Admin) -> Result<Tested, Status> {
    coracle_alerts::test(&settings_of(&admin.settings), admin).await
}

/// Serves `alerts/heartbeat`.
pub(crate) async fn test_heartbeat(admin: &Admin) -> Result<Tested, Status> {
    coracle_alerts::test_heartbeat(&settings_of(&admin.settings), admin).await
}

/// The handler of [`REPORT`].
pub(crate) fn peer_handler(admin: Admin) -> UnauthenticatedHandler {
    let admin = Arc::new(admin);
    Arc::new(move |_, _, _| {
        let admin = admin.clone();
        async move {
            let report = PeerReport::own(&settings_of(&admin.settings), &*admin).await;
            REPORT.respond(&report).unwrap_or_else(Status::into_response)
        }
        .boxed()
    })
}

fn settings_of(settings: &Settings) -> coracle_alerts::Settings {
    coracle_alerts::Settings {
        receiver: settings.alerts.clone(),
        heartbeat: settings.heartbeat.clone(),
        name: settings.node.name.clone(),
        data_dir: settings.data_dir.clone(),
        findings: settings.node.findings.clone(),
        resolv_conf: settings.node.resolv_conf.clone(),
        cluster_domain: settings.cluster_domain.clone(),
        cluster_cidr: settings.cluster_cidr.clone(),
        service_cidr: settings.service_cidr.clone(),
    }
}
