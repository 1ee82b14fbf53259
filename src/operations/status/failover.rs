//! `outages`: what would stop if a machine died.

use std::collections::BTreeSet;
use std::sync::Arc;

use coracle_apimachinery::client::object::parse;
use coracle_apimachinery::client::resource::NAMESPACES;
use coracle_apimachinery::defaults::NAMESPACE;
use coracle_apimachinery::ordering::Gather;
use coracle_apimachinery::percent;
use coracle_apimachinery::status::Status;
use coracle_common::status::members::MemberHealth;
use coracle_controllers::failover;
pub use coracle_controllers::failover::outage::{Affected, AffectedVolume, Outage};
use coracle_controllers::failover::outage::{Delays, Forecast};
use http::StatusCode;

use crate::Server;

/// One at a time, because each holds the scheduler's view of all pods.
static FORECASTS: tokio::sync::Mutex<()> = tokio::sync::Mutex::const_new(());

/// Of all machines, or of the one that a path segment names. It reads the local store, so it needs no leader.
pub async fn outages(server: Server, members: Vec<MemberHealth>, only: Option<&str>) -> Result<Vec<Outage>, Status> {
    let only = only.map(|segment| unescaped(segment).unwrap_or_else(|| segment.to_owned()));
    let turn = FORECASTS.lock().await;
    let work = move || {
        let _turn = turn;
        crate::objects::BUDGET.run(|| forecast(&server, &members, only.as_deref())).map_err(Status::internal)?
    };
    coracle_tasks::spawn_blocking(work).await.map_err(Status::internal)?
}

fn forecast(server: &Server, members: &[MemberHealth], only: Option<&str>) -> Result<Vec<Outage>, Status> {
    let objects = server.objects().pinned().map_err(Status::internal)?;
    let mut forecast = Forecast::new(only);
    let mut system = None;
    for resource in Forecast::resources() {
        let scanned = objects.scan_of(resource, "").raw(|item| {
            let mut object = parse(resource, item.json, false)?;
            object.resource_version = item.revision;
            let object = Arc::new(object);
            if *resource == NAMESPACES && item.name == NAMESPACE {
                system = Some(object.clone());
            }
            forecast.add(resource, object);
            Ok(())
        });
        scanned.map_err(Status::internal)?.skip_unreadable();
    }
    drop(objects);
    let failover = failover::delay(server.failover_after, server.node_monitor, system.as_deref());
    let delays = Delays { failover, grace: server.node_monitor.grace };
    let mut names: BTreeSet<String> =
        forecast.nodes().chain(members.iter().map(|it| &it.member.name)).cloned().gather();
    if let Some(only) = only {
        if !names.contains(only) {
            let why = format!("there is no node or server {only:?}; name one machine, or none to list all");
            return Err(Status::new(StatusCode::NOT_FOUND, "NotFound", why));
        }
        names.retain(|name| *name == only);
    }
    let voters = members.iter().filter(|it| !it.member.learner);
    let outage = |name: &str| {
        let mut left = voters.clone().filter(|it| it.member.name != name && !it.health.is_unreachable());
        let has_majority = 2 * left.clone().count() > voters.clone().count() && left.any(|it| !it.member.witness);
        forecast.without(name, delays, !has_majority)
    };
    Ok(names.iter().map(String::as_str).map(outage).collect())
}

/// Reverses `segment_escape`, which escapes `%` and `/` twice.
fn unescaped(segment: &str) -> Option<String> {
    let once = percent::decode(segment)?;
    Some(percent::decode(&once)?.into_owned())
}

#[cfg(test)]
mod tests {
    use coracle_apimachinery::client::resource::segment_escape;

    use super::*;

    #[test]
    fn a_name_arrives_as_it_was_typed() {
        for name in ["s2", "s2,s3", "s2 s3", "a/5%"] {
            assert_eq!(unescaped(&segment_escape(name)).as_deref(), Some(name));
        }
    }
}
