//! Sysctls of a pod's links. The shim sets the others when it makes the namespaces; these wait until the pod is attached to the
//! network, as under containerd: `eth0` does not exist before, and `disable_ipv6` would keep it from getting its addresses.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io;
use std::path::PathBuf;

use coracle_apimachinery::names;
use nix::sched::{CloneFlags, setns};

use super::RuntimeResult;
use super::embedded::step;

/// The spelling with dots. The first separator decides, the other character belongs to a name (sysctl.d(5)).
pub fn dotted(name: &str) -> String {
    if name.chars().find(|c| matches!(c, '.' | '/')) == Some('/') { swapped(name) } else { name.to_owned() }
}

fn swapped(name: &str) -> String {
    name.split('/').map(|part| part.replace('.', "/")).collect::<Vec<_>>().join(".")
}

/// The file of a sysctl of links; `None` for any other.
pub(crate) fn file(name: &str) -> Option<PathBuf> {
    let name = Some(dotted(name)).filter(|name| names::is_sysctl(name))?;
    let is_of_link = matches!(name.split('.').collect::<Vec<_>>()[..], ["net", "ipv4" | "ipv6", "conf" | "neigh", ..]);
    is_of_link.then(|| PathBuf::from("/proc/sys").join(swapped(&name)))
}

/// Sets those of `sysctls` that are of links, in the network namespace at `namespace`.
pub(crate) async fn apply(namespace: PathBuf, sysctls: &BTreeMap<String, String>) -> RuntimeResult<()> {
    for (name, value) in sysctls {
        let Some(file) = file(name) else { continue };
        let (namespace, text) = (namespace.clone(), value.clone());
        let (sender, receiver) = tokio::sync::oneshot::channel();
        // A thread of its own, which ends in the pod's namespace.
        let spawned = std::thread::Builder::new().spawn(move || {
            let entered = File::open(namespace).and_then(|pod| Ok(setns(pod, CloneFlags::CLONE_NEWNET)?));
            let _ = sender.send(entered.and_then(|()| fs::write(file, text)));
        });
        let written = async { spawned.and(receiver.await.map_err(io::Error::other)?) };
        written.await.map_err(step(format!("set sysctl {name}={value}")))?;
    }
    Ok(())
}
