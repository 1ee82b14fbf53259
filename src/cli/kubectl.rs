//! `coracle kubectl`: the kubectl of this machine, pointed at the server of this machine.

use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode};

use anyhow::{Context, bail};
use coracle_server::admin_kubeconfig;

use super::args::{DATA_DIR, KUBECONFIG, KubectlArgs};
use super::instance::Lookup;

const HOW_TO_GET_ONE: &str = "kubectl was not found in PATH. Install it from https://kubernetes.io/docs/tasks/tools/ or with \
    `apt-get install kubernetes-client` (Debian; may be older), and run the command again";

/// Becomes kubectl.
pub fn run(args: KubectlArgs) -> anyhow::Result<ExitCode> {
    let Some(program) = find("kubectl") else { bail!(HOW_TO_GET_ONE) };
    let mut command = Command::new(program);
    command.args(args.args);
    if std::env::var_os("KUBECONFIG").is_none() {
        command.env("KUBECONFIG", kubeconfig()?);
    }
    Err(command.exec()).context("start kubectl")
}

/// The instance's own kubeconfig; for a user who may not read that, the one that its server writes for users.
fn kubeconfig() -> anyhow::Result<PathBuf> {
    let (lookup, is_root) = (Lookup::new(None, None), nix::unistd::geteuid().is_root());
    // Other users may be unable to read the configuration.
    let data_dir = lookup.data_dir().or_else(|error| if is_root { Err(error) } else { Ok(DATA_DIR.into()) })?;
    if super::agent_status::is_agent(&data_dir) {
        bail!(
            "{} is the data directory of an agent: run this command on a server, or set KUBECONFIG",
            data_dir.display()
        );
    }
    let own = admin_kubeconfig(&data_dir);
    let shared = match std::fs::File::open(&own) {
        Ok(_) => return Ok(own),
        Err(error) if error.kind() == std::io::ErrorKind::PermissionDenied => {
            Some(lookup.kubeconfig().unwrap_or_else(|_| KUBECONFIG.into()))
        }
        Err(_) => None,
    };
    shared.filter(|path| std::fs::File::open(path).is_ok()).with_context(|| {
        format!(
            "no server was ever started in {}: {} is missing or not readable (try sudo; set CORACLE_DATA_DIR for \
             another directory)",
            data_dir.display(),
            own.display()
        )
    })
}

/// The first executable of that name on PATH.
pub(super) fn find(name: &str) -> Option<PathBuf> {
    use std::os::unix::fs::PermissionsExt;
    let executable = |path: &Path| path.metadata().is_ok_and(|m| m.is_file() && m.permissions().mode() & 0o111 != 0);
    std::env::split_paths(&std::env::var_os("PATH")?).map(|dir| dir.join(name)).find(|path| executable(path))
}
