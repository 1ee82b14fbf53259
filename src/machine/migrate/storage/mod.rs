//! Whether k3s's objects still describe the data on the disks. A revert is refused where they do not, or where that is unknown.
//!
//! A driver's objects are not copied back: k3s would start the driver on the old ones before it accepts the new ones, and their
//! uids cannot be set through its API.
//!
//! A rollback needs no decision. It happens before Coracle has started, so no API has accepted a write since the freeze.
//!
//! | file | what it holds |
//! | --- | --- |
//! | `state` | what a cluster's objects record about data |
//! | `drivers` | which of them belong to a storage driver |
//! | `hazard` | the decision and its reasons |

mod drivers;
mod hazard;
mod state;
#[cfg(test)]
mod tests;

use std::collections::BTreeSet;
use std::path::Path;
use std::time::Duration;

use coracle_apimachinery::client::Client;
use coracle_apimachinery::client::resource::{PERSISTENT_VOLUME_CLAIMS, PERSISTENT_VOLUMES};
use coracle_apimachinery::error_chain::explain;

pub use self::hazard::Refusal;
use self::hazard::{Hazard, LOCAL_PATH, Observation};
pub(crate) use self::state::State;
use crate::changes::Inventory;
use crate::report::Report;
use crate::source::pages::Pages;
use crate::source::{Source, SourceError, kinds};
use crate::switch::journal::{ATTEMPTS, Journal};
use crate::switch::step::Step;

/// Of the check's findings, whose subjects are the names of drivers.
const CODE: &str = "revert";
/// Long enough for the election of a leader.
const RETRY_DELAY: Duration = Duration::from_secs(2);

/// Announces before the migration what may prevent a revert.
pub(crate) fn report(state: &State, report: &mut Report) {
    for driver in drivers::of(state) {
        let text = match driver.is_volatile {
            true => {
                "this storage driver keeps state in objects, which its restart is likely to change: expect `--revert` to be refused"
            }
            false => {
                "this storage driver keeps state in objects: `--revert` is refused once they change, and while Coracle is down"
            }
        };
        report.differs(CODE, driver.name, text, "make a backup with the driver's own tools, as your way back");
    }
    if state.bound().any(|(_, volume)| volume.is_local_path) {
        let text = "`--revert` is refused once a volume is restored elsewhere or a claim is replaced, and with several \
            machines also while Coracle is down";
        report.differs(CODE, LOCAL_PATH, text, "");
    }
}

/// The drivers that the check has announced.
pub fn announced(report: &Report) -> BTreeSet<String> {
    report.items().iter().filter(|item| item.code == CODE).map(|item| item.subject.clone()).collect()
}

/// The decision of the first server, once Coracle may have run.
///
/// # Errors
/// There are hazards besides the accepted ones.
pub async fn verify(
    journal: &Journal,
    coracle: Client,
    data_dir: &Path,
    accepted: &BTreeSet<String>,
) -> Result<(), Refusal> {
    let Some(before) = Inventory::load(data_dir).ok().and_then(|inventory| inventory.storage) else {
        return Refusal::unless_accepted(unrecorded(journal), accepted);
    };
    let mut result = Box::pin(read(coracle.clone(), &before)).await;
    for _ in 1..ATTEMPTS {
        if matches!(result, Err(SourceError::Request { .. })) {
            tokio::time::sleep(RETRY_DELAY).await;
            result = Box::pin(read(coracle.clone(), &before)).await;
        }
    }
    let observation = match result {
        Ok(now) => Observation::Read(now),
        Err(error) => Observation::Unreadable { cause: explain(&error), in_place: in_place(journal, &before) },
    };
    Refusal::unless_accepted(hazard::find(&before, &observation), accepted)
}

/// The decision of a machine that reverts without the first server, which has the record.
///
/// # Errors
/// Coracle may have run, and the cluster has drivers besides the accepted ones.
pub fn verify_without_first(journal: &Journal, accepted: &BTreeSet<String>) -> Result<(), Refusal> {
    // A server waits in this step while Coracle already runs on those before it.
    let may_have_run = journal.progress.has_seen_coracle || journal.reached >= Step::AwaitServers;
    let is_decided = journal.step > Step::GatherRevert;
    if is_decided || !may_have_run {
        return Ok(());
    }
    Refusal::unless_accepted(unrecorded(journal), accepted)
}

fn unrecorded(journal: &Journal) -> Vec<Hazard> {
    // An earlier release has announced nothing, but the user had to allow each CSI driver.
    let allowed = || journal.allowed_drivers.iter().filter(|name| !drivers::is_stateless(name)).cloned().collect();
    let names: BTreeSet<String> = journal.offer.storage.clone().unwrap_or_else(allowed);
    names.into_iter().map(|driver| Hazard::Unrecorded { driver }).collect()
}

/// Reads only the kinds that matter, because another that is broken may be the very reason to go back.
async fn read(coracle: Client, before: &State) -> Result<State, SourceError> {
    let coracle = Source::of_coracle(coracle).await?;
    let drivers = drivers::of(before);
    let mut now = State::default();
    for kind in kinds::discover(&coracle).await? {
        let name = kind.resource.to_string();
        let is_binding = *kind.resource == PERSISTENT_VOLUMES || *kind.resource == PERSISTENT_VOLUME_CLAIMS;
        if is_binding || drivers.iter().any(|driver| driver.owns(&name)) {
            let mut pages = Pages::of(&coracle, &kind.path());
            while let Some(object) = pages.next().await? {
                now.add(&kind.resource, &object);
            }
        }
    }
    Ok(now)
}

/// The claims whose folder shows that it is current. The folder of a volume that has left a node is renamed unless that node is
/// down, and nothing happens while the only server is down.
fn in_place(journal: &Journal, before: &State) -> BTreeSet<String> {
    if !journal.progress.servers.is_empty() {
        return BTreeSet::new();
    }
    let here = before.bound().filter(|(_, volume)| volume.place.is_current_on(&journal.k3s.node_name));
    here.map(|(claim, _)| claim.clone()).collect()
}
