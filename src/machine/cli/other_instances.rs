//! Refuses a start that would take the network namespace or the kubeconfig of another instance on the machine.

use std::path::Path;

use anyhow::bail;
use coracle_common::instance::Instance;
use coracle_server::user_kubeconfig_link;

use super::uninstall;
use crate::configuration::Checked;

/// Runs before the instance creates or joins a cluster.
pub(super) fn check(checked: &Checked) -> anyhow::Result<()> {
    match checked {
        Checked::Agent(settings) => check_network(&settings.data_dir),
        Checked::Server(settings) => {
            if settings.agent {
                check_network(&settings.data_dir)?;
            }
            check_kubeconfig(&settings.data_dir, &settings.kubeconfig)
        }
    }
}

fn check_network(data_dir: &Path) -> anyhow::Result<()> {
    let (instance, agent_dir) = (Instance::of(data_dir), data_dir.join("agent"));
    coracle_network::instances::check(instance.id(), &agent_dir)?;
    // The order of starts after a reboot must not decide whether the machine's own cluster runs.
    if uninstall::installed_data_dir(None).is_ok_and(|dir| Instance::of(&dir) == instance) {
        return Ok(());
    }
    Ok(coracle_network::instances::check_ranges(instance.id(), &agent_dir)?)
}

/// Otherwise the administrator's next `kubectl` would reach the wrong cluster.
fn check_kubeconfig(data_dir: &Path, kubeconfig: &Path) -> anyhow::Result<()> {
    let Ok(target) = kubeconfig.canonicalize() else { return Ok(()) };
    let is_target = |path: &Path| path.canonicalize().is_ok_and(|path| path == target);
    // A server that has written the file before keeps starting.
    if is_target(&user_kubeconfig_link(data_dir)) {
        return Ok(());
    }
    let mut known = Instance::data_dirs();
    known.extend(uninstall::installed_data_dir(None).ok());
    if let Some(owner) = known.iter().find(|dir| uninstall::own_kubeconfig(dir).is_some_and(|path| is_target(&path))) {
        bail!(
            "--write-kubeconfig {kubeconfig:?}: this is the kubeconfig of the instance in {}; choose another file, or delete \
             it if that instance is no longer used",
            owner.display()
        );
    }
    Ok(())
}
