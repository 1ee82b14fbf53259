//! What a server does and reports while it is not the confirmed holder of its identity: its disk was moved, copied or rolled back.

use std::net::SocketAddr;

use coracle_common::findings::{Code, Finding, Reference, Severity};
use coracle_raft::{Holder, HolderState, Node, Refusal};

use crate::Settings;

/// Exists while a refusal forbids pods, for a start that cannot open the store.
pub(crate) const PODS_REFUSED: &str = "server/pods-refused";
/// The states exclude each other, so they share this entry.
const FINDING: Code = Code::ServerRefused;
const REJOIN: &str = "run `coracle reset-identity` and join it again with --server and --token";

/// Returns once this server may act as its member.
pub(crate) async fn active(node: &Node) {
    wait_for(node, |holder| holder.state == HolderState::Active).await;
}

/// Returns once this machine may run the pods of its node.
pub(crate) async fn pods_allowed(node: &Node) {
    wait_for(node, may_run_pods).await;
}

async fn wait_for(node: &Node, condition: fn(&Holder) -> bool) {
    let mut changes = node.holder_changes();
    while !condition(&node.holder()) && changes.changed().await.is_ok() {}
}

/// The original machine keeps its pods, as in a partition. One that may be a copy would run them a second time.
fn may_run_pods(holder: &Holder) -> bool {
    match holder.state {
        HolderState::Active => true,
        HolderState::Waiting(_) => !holder.new_hardware,
        HolderState::Refused(Refusal::Outdated | Refusal::PredatesPeers) => {
            !holder.new_hardware && holder.previous_address.is_none()
        }
        HolderState::Checking | HolderState::Refused(_) => false,
    }
}

/// Keeps the finding current. Returns when the server must restart, because it has started parts that a refusal forbids.
pub(crate) async fn follow(node: &Node, settings: &Settings) {
    let mut changes = node.holder_changes();
    let (mut has_api, mut has_node) = (false, false);
    loop {
        let holder = node.holder();
        settings.node.findings.set(FINDING, finding(&holder, "this server"));
        has_api |= holder.state == HolderState::Active;
        has_node |= settings.agent && may_run_pods(&holder);
        if may_run_pods(&holder) {
            let _ = std::fs::remove_file(settings.data_dir.join(PODS_REFUSED));
        }
        if matches!(holder.state, HolderState::Refused(_)) {
            let loses_pods = settings.agent && !may_run_pods(&holder);
            if loses_pods {
                stop_pods(settings).await;
            }
            if has_api || (has_node && loses_pods) {
                return;
            }
        }
        // `node` is the sender, so the channel stays open.
        let _ = changes.changed().await;
    }
}

async fn stop_pods(settings: &Settings) {
    let data_dir = settings.data_dir.clone();
    let stop = move || {
        let marked = coracle_common::files::write_durably(&data_dir.join(PODS_REFUSED), b"", 0o600);
        coracle_agent::replication::stop_pods_and_copies(&data_dir).and(marked)
    };
    if let Ok(Err(error)) = coracle_tasks::spawn_blocking(stop).await {
        tracing::warn!(%error, "failed to stop the pods of a refused server");
    }
}

/// Why this server is inactive.
pub(crate) fn own_problem(node: &Node) -> Option<Finding> {
    let holder = node.holder();
    let checking = || {
        Finding::coded(
            Code::ServerIdentityUnconfirmed,
            "this server is verifying that it is not a copy",
            "wait a few seconds",
        )
    };
    (holder.state != HolderState::Active).then(|| finding(&holder, "this server").unwrap_or_else(checking))
}

/// The other machines that wait or are refused.
pub(crate) fn problems_of_others(node: &Node) -> Vec<Finding> {
    let problem = |holder: &Holder| {
        let found = finding(holder, &format!("server {} at {}", holder.peer.name, holder.peer.address))?;
        let remedy = format!("on that machine: {}", found.remedy);
        Some(Finding { remedy, ..found }.about(Reference::node(&holder.peer.name)))
    };
    node.inactive_holders().iter().filter_map(problem).collect()
}

fn finding(holder: &Holder, subject: &str) -> Option<Finding> {
    match &holder.state {
        HolderState::Active | HolderState::Checking => None,
        HolderState::Waiting(missing) => Some(waiting(holder, subject, &missing.join(", "))),
        HolderState::Refused(refusal) => Some(refused(holder, subject, refusal)),
    }
}

fn waiting(holder: &Holder, subject: &str, missing: &str) -> Finding {
    // A machine without a usable address falls back to loopback.
    let is_loopback = |address: &str| address.parse::<SocketAddr>().is_ok_and(|it| it.ip().is_loopback());
    let previous = holder.previous_address.as_ref().filter(|previous| !is_loopback(previous));
    if let Some(previous) = previous.filter(|_| is_loopback(&holder.peer.address)) {
        return Finding::coded(
            Code::ServerWithoutAddress,
            format!("{subject} has no usable network address (previously {previous}), so it cannot reach {missing}"),
            "check its network link and the DHCP server; it continues by itself when the address is back",
        )
        .with_severity(Severity::Critical);
    }
    let change = match &holder.previous_address {
        _ if holder.new_hardware => "has started on other hardware".to_owned(),
        Some(previous) => format!("has a new address (previously {previous})"),
        None => "is claiming its identity".to_owned(),
    };
    Finding::coded(
        Code::ServerIdentityUnconfirmed,
        format!(
            "{subject} {change}, and has no vote until the other servers confirm that it is not a copy; waiting for {missing}"
        ),
        format!(
            "start them, or if they have new addresses, run `coracle member locate ADDRESS...` with those. If one is lost \
             and no other machine has a copy of this disk, run `coracle member takeover`. If it is a copy, {REJOIN}"
        ),
    )
}

fn refused(holder: &Holder, subject: &str, refusal: &Refusal) -> Finding {
    let cause = match refusal {
        Refusal::Duplicate(address) => format!("its disk is a copy of that of the server at {address}"),
        Refusal::Renamed(name) => format!("its disk is a copy of that of server {name}, or was moved and renamed"),
        Refusal::Retired => "another machine with a copy of its disk has taken over its identity".to_owned(),
        Refusal::Outdated => {
            "its disk is an old image or copy, which lacks writes or votes that it has acknowledged".to_owned()
        }
        Refusal::PredatesPeers => "its disk is an old image or copy, from before the other servers joined".to_owned(),
    };
    let takeover = "run `coracle member takeover` while the other servers are running";
    let remedy = match refusal {
        Refusal::PredatesPeers => format!(
            "delete its Node through another server, {REJOIN}. If the others lack a majority, stop it and run \
             `coracle server --cluster-reset` on one of them first. If all are lost, run `coracle member takeover --force`"
        ),
        Refusal::Outdated if may_run_pods(holder) => format!("{takeover}; it then catches up with them"),
        _ => format!("{REJOIN}, under a name of its own. If the other machine is permanently gone, {takeover} instead"),
    };
    Finding::coded(Code::ServerRefused, format!("{subject} is refused: {cause}"), remedy)
        .with_severity(Severity::Critical)
}
