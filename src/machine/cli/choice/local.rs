//! The instance on this machine, as far as this user can see it.

use std::fmt;
use std::fs::File;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use anyhow::anyhow;
use coracle_http::kubeconfig_file::{Context, first_entries};
use coracle_node::DATA_DIR;
use coracle_node::lock::pid_file;
use coracle_server::admin_kubeconfig;

use super::Reach;
use super::identity::Identity;
use crate::cli::client::require_access;
use crate::cli::instance::Lookup;
use crate::cli::terminal::shell_word;
use crate::cli::uninstall::installed_data_dir;
use crate::configuration::KUBECONFIG;
use crate::configuration::is_agent;

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Presence {
    Absent,
    /// This user has no way to the instance.
    Closed,
    Agent,
    /// Also one that is only configured, or whose disk is missing: its commands must fail, and not go to another cluster.
    Server,
}

pub struct Local {
    data_dir: PathBuf,
    pub presence: Presence,
    /// The server's own; for a user who may not read that, the one that it writes for users.
    pub kubeconfig: anyhow::Result<PathBuf>,
    pub identity: Identity,
}

impl Local {
    pub fn find(lookup: &Lookup) -> Local {
        let (data_dir, (presence, kubeconfig)) = match lookup.data_dir() {
            Ok(data_dir) => (data_dir.clone(), inspect(&data_dir)),
            Err(error) if nix::unistd::geteuid().is_root() || lookup.is_named() => {
                (DATA_DIR.into(), (Presence::Server, Err(error)))
            }
            // Other users may be unable to read the configuration.
            Err(error) => match inspect(DATA_DIR.as_ref()) {
                (Presence::Absent, _) => (DATA_DIR.into(), (Presence::Closed, Err(error))),
                found => (DATA_DIR.into(), found),
            },
        };
        let identity = match &kubeconfig {
            Ok(path) => first_entries(path).map(|(cluster, _)| Identity::of(&cluster)).unwrap_or_default(),
            Err(_) if presence == Presence::Agent => Identity::of_authority(&data_dir.join("agent/server-ca.crt")),
            Err(_) => Identity::default(),
        };
        Local { data_dir, presence, kubeconfig, identity }
    }

    /// Whether there is an instance whose data directory this user may read.
    pub fn is_readable(&self) -> bool {
        matches!(self.presence, Presence::Server | Presence::Agent) && require_access(&self.data_dir).is_ok()
    }

    pub fn has_run(&self) -> bool {
        pid_file(&self.data_dir).exists()
    }

    pub fn has_context(&self, name: &str) -> bool {
        self.kubeconfig.as_ref().is_ok_and(|path| Context::read(std::slice::from_ref(path), Some(name)).is_ok())
    }

    /// The flag that chooses it.
    pub fn flag(&self, reach: Reach) -> String {
        let data_dir = self.data_dir.to_string_lossy();
        // With `--data-dir`, `uninstall` would leave the service.
        if reach == Reach::Instance {
            return format!("CORACLE_DATA_DIR={} to the environment", shell_word(&data_dir));
        }
        if reach != Reach::Kubectl {
            return format!("--data-dir {}", shell_word(&data_dir));
        }
        let file = self.kubeconfig.as_ref().map_or_else(|_| admin_kubeconfig(&self.data_dir), PathBuf::clone);
        format!("--kubeconfig {}", shell_word(&file.to_string_lossy()))
    }
}

impl fmt::Display for Local {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let role = match self.presence {
            Presence::Agent => "agent",
            Presence::Server => "server",
            Presence::Absent | Presence::Closed => "instance",
        };
        let url = self.identity.server.as_ref().map(|url| format!("{url}, ")).unwrap_or_default();
        write!(f, "the {role} on this machine ({url}{})", self.data_dir.display())
    }
}

fn inspect(data_dir: &Path) -> (Presence, anyhow::Result<PathBuf>) {
    let (own, shown) = (admin_kubeconfig(data_dir), data_dir.display());
    if is_agent(data_dir) {
        let error =
            anyhow!("{shown} is the data directory of an agent: run this command on a server, or set KUBECONFIG");
        return (Presence::Agent, Err(error));
    }
    match File::open(&own) {
        Ok(_) => (Presence::Server, Ok(own)),
        Err(error) if error.kind() == ErrorKind::PermissionDenied => match shared_kubeconfig(data_dir) {
            Some(shared) => (Presence::Server, Ok(shared)),
            None => {
                let remedy = "run the command with sudo, or name a kubeconfig with --kubeconfig";
                (Presence::Closed, Err(anyhow!("this user may not read {}: {remedy}", own.display())))
            }
        },
        Err(error) => {
            let is_expected =
                data_dir != Path::new(DATA_DIR) || pid_file(data_dir).exists() || data_dir.join("server").exists();
            let remedy = "set CORACLE_DATA_DIR for another directory, or name a cluster with --kubeconfig";
            let error = anyhow!("no server was ever started in {shown}: {}: {error}; {remedy}", own.display());
            (if is_expected { Presence::Server } else { Presence::Absent }, Err(error))
        }
    }
}

/// The kubeconfig for users, unless it is that of an installed instance with another directory.
fn shared_kubeconfig(data_dir: &Path) -> Option<PathBuf> {
    let is_other =
        |installed: PathBuf| installed.exists() && installed.canonicalize().ok() != data_dir.canonicalize().ok();
    if installed_data_dir(None).is_ok_and(is_other) {
        return None;
    }
    let shared = Lookup::new(None, None).kubeconfig().unwrap_or_else(|_| KUBECONFIG.into());
    File::open(&shared).is_ok().then_some(shared)
}
