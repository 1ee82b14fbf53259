//! The arguments and the environment of an instance: those of its running process, or else of its installed service.

use std::collections::BTreeMap;
use std::path::Path;

use clap::ValueEnum;
use coracle_node::lock::DataDirLock;

use super::uninstall;
use crate::configuration::{self, Configuration, Role, is_agent};

/// How a server or an agent is started.
#[derive(Clone, Debug)]
pub struct Invocation {
    pub role: Role,
    /// Those behind the name of the command.
    pub arguments: Vec<String>,
    pub environment: BTreeMap<String, String>,
}

impl Invocation {
    /// `None` if no process runs and no service is installed.
    pub fn find(data_dir: &Path) -> Option<Invocation> {
        DataDirLock::holder(data_dir).and_then(Self::of_process).or_else(|| {
            let service = uninstall::installed_service(data_dir)?;
            Self::new(service.arguments, service.environment)
        })
    }

    /// For an instance that was started by hand and has ended: the configuration file, and the environment of this process.
    pub fn assume(data_dir: &Path, config: Option<&Path>) -> Invocation {
        let flags = [("data-dir", data_dir)].into_iter().chain(config.map(|path| ("config", path)));
        let text = |text: std::ffi::OsString| text.to_string_lossy().into_owned();
        Invocation {
            role: if is_agent(data_dir) { Role::Agent } else { Role::Server },
            arguments: flags.map(|(name, path)| format!("--{name}={}", path.display())).collect(),
            environment: std::env::vars_os().map(|(name, value)| (text(name), text(value))).collect(),
        }
    }

    fn of_process(pid: i32) -> Option<Invocation> {
        Self::new(strings_of(pid, "cmdline").into_iter().skip(1).collect(), environment_of(pid))
    }

    fn new(mut arguments: Vec<String>, environment: BTreeMap<String, String>) -> Option<Invocation> {
        let role = Role::from_str(arguments.first()?, false).ok()?;
        arguments.remove(0);
        Some(Invocation { role, arguments, environment })
    }

    /// The value of one flag, even if other settings are invalid.
    pub fn value(&self, flag: &str) -> Option<String> {
        configuration::intended_value(self.role, &self.arguments, &|name| self.environment.get(name).cloned(), flag)
    }

    /// Its settings, with the files as they are now.
    ///
    /// # Errors
    /// As [`Configuration::load`].
    pub fn load(&self) -> anyhow::Result<Configuration> {
        Configuration::load(self.role, &self.arguments, &|name| self.environment.get(name).cloned())
    }
}

/// The processes above this one, as far as the shell of the session: `sudo su -` has four in between.
pub fn ancestors() -> impl Iterator<Item = i32> {
    const MAX_ANCESTORS: usize = 8;
    let parent_of = |pid: &i32| {
        let status = std::fs::read_to_string(format!("/proc/{pid}/status")).ok()?;
        status.lines().find_map(|line| line.strip_prefix("PPid:")?.trim().parse().ok())
    };
    std::iter::successors(Some(nix::unistd::getppid().as_raw()), parent_of).take(MAX_ANCESTORS)
}

/// A variable that sudo has removed from this process, but has itself.
pub fn variable_before_sudo(name: &str) -> Option<String> {
    let is_sudo = |pid: &i32| strings_of(*pid, "comm").concat().starts_with("sudo");
    environment_of(ancestors().find(is_sudo)?).remove(name)
}

/// The environment with which a process was started; empty if it cannot be read.
pub fn environment_of(pid: i32) -> BTreeMap<String, String> {
    let pair = |entry: String| entry.split_once('=').map(|(name, value)| (name.to_owned(), value.to_owned()));
    strings_of(pid, "environ").into_iter().filter_map(pair).collect()
}

fn strings_of(pid: i32, file: &str) -> Vec<String> {
    let bytes = std::fs::read(format!("/proc/{pid}/{file}")).unwrap_or_default();
    String::from_utf8_lossy(&bytes).split_terminator('\0').map(str::to_owned).collect()
}
