//! `coracle node remove`. The machine is uninstalled last, because a repeated command reads its name from its data directory.

use anyhow::{Context, anyhow, ensure};
use coracle_apimachinery::names;
use coracle_common::routes;

use super::binaries::Binaries;
use super::cluster::{self, Cluster};
use super::protocol::{Machine, Request};
use super::ssh::{Connection, Disconnected, WorkerVersion};
use super::{RemoveArgs, drain, volumes};
use crate::cli::client::{Client, Instance};
use crate::cli::terminal;

const MANUAL_STEPS: &str = "The argument is an SSH destination, not a node name. If SSH cannot reach the machine, move its volumes \
    away and take these steps (see docs/guide/add-machines.md):\n\
    1. kubectl drain NODE --ignore-daemonsets\n\
    2. for a server or witness: coracle member remove NODE\n\
    3. on the machine, unless it is lost: coracle uninstall\n\
    4. kubectl delete node NODE";

pub fn run(instance: &Instance, args: &RemoveArgs) -> anyhow::Result<()> {
    let client = Client::open(instance)?;
    let mut binaries = Binaries::new(instance, &args.connection);
    let mut connection =
        Connection::open(&args.host, &args.connection, &mut binaries, WorkerVersion::Any).map_err(with_manual_steps)?;
    let machine: Machine = connection.call(&Request::Inspect { data_dir: None })?;
    let cluster = Cluster::read(&client, &instance.data_dir)?;
    let Some(identity) = cluster.identify(&machine)? else {
        ensure!(!machine.has_started, "the machine's instance has joined no cluster: run `coracle uninstall` on it");
        connection.report("no installed instance was found, so nothing was removed");
        return Ok(());
    };
    let name = &identity.name;
    ensure!(names::dns1123_subdomain(name).is_empty(), "the machine reports the invalid name {name:?}");
    cluster.require_holder(&machine, name)?;
    let is_this_server = identity.member_id.is_some() && identity.member_id == cluster::member_id(&instance.data_dir);
    ensure!(!is_this_server, "a server cannot remove itself: run this command on another server");
    let secret: String = connection.call(&Request::NodeSecret)?;
    let require_secret = || cluster.require_secret(name, cluster::secret_hash(&client, name)?.as_deref(), &secret);
    require_secret()?;
    let mut ephemeral = volumes::EphemeralClaims::default();
    let mut require_no_volumes = |connection: &mut Connection| {
        volumes::require_none(&client, &instance.data_dir, name, &mut ephemeral, connection)
    };
    require_no_volumes(&mut connection)?;
    let require_controllers = || {
        if args.force {
            return Ok(());
        }
        drain::require_controllers(&cluster::retry(cluster::ELECTION_TIMEOUT, || drain::evictees(&client, name))?)
    };
    require_controllers()?;
    let erased = "emptyDir and ephemeral volumes, deleted volumes, snapshots and settings";
    if !args.yes {
        terminal::consent(false, &format!("{name} will be removed, and its {erased} erased for good."))?;
        // Another machine may have taken the name while the question was open.
        require_secret()?;
    }
    if let Some(node) = cluster.nodes.get(name) {
        drain::cordon(&client, name)?;
        connection.report(format_args!("draining the node {name}; if you keep it, run `kubectl uncordon {name}`"));
        // A pod may have arrived while the question was open.
        require_controllers()?;
        drain::run(&client, name, machine.is_running && node.is_ready, args.timeout, &|text| connection.report(text))?;
        // A volume may have been created before the cordon took effect.
        require_no_volumes(&mut connection)?;
    }
    if let Some(member) = cluster.member(name) {
        // The server still runs, because the change may need its vote.
        connection.report("removing the server from the members");
        cluster::delete(&client, &format!("{}{}", routes::REMOVE_MEMBER.prefix(), member.id))
            .context("remove the member")?;
    }
    // A running kubelet would register again, and a pod that is left would run beside its replacement.
    connection.report("stopping the service");
    connection.call::<()>(&Request::Stop)?;
    // A cordon does not stop a forced move, so only now can no more data arrive.
    require_no_volumes(&mut connection)
        .context("the service is stopped, but the machine keeps its data (see docs/node-add.md)")?;
    connection.report("deleting the node");
    cluster::delete(&client, &format!("/api/v1/nodes/{name}")).context("delete the node")?;
    connection.report("uninstalling");
    connection.call::<()>(&Request::Uninstall)?;
    connection.report(format_args!("{name} has left the cluster"));
    if identity.member_id.is_some()
        && let Ok(cluster) = Cluster::read(&client, &instance.data_dir)
    {
        cluster.warn_of_two_voters();
    }
    Ok(())
}

fn with_manual_steps(error: anyhow::Error) -> anyhow::Error {
    if error.is::<Disconnected>() { anyhow!("{error}.\n{MANUAL_STEPS}") } else { error }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_unreachable_machine_gets_the_manual_steps() {
        assert!(with_manual_steps(Disconnected.into()).to_string().contains("coracle uninstall"));
        assert_eq!(with_manual_steps(anyhow!("sudo failed")).to_string(), "sudo failed");
    }
}
