//! `coracle recover` and the commands that it prints, on machines without a service manager.

use std::process::Command;

use coracle_node::lock::DataDirLock;

use crate::assert_eventually;
use crate::harness::{Machine, Role, binary, run};

/// The last line before `coracle recover` waits for the other machines.
pub const END_OF_COMMANDS: &str = "If a node will never return";

/// `coracle` on a machine whose installation stays in its own folder.
pub fn command(machine: &Machine) -> Command {
    let bin = machine.dir.join("bin");
    if !bin.exists() {
        std::fs::create_dir(&bin).unwrap();
        std::os::unix::fs::symlink(binary(), bin.join("coracle")).unwrap();
    }
    let mut command = machine.command(binary());
    command.envs([("INSTALL_CORACLE_SKIP_SYSTEMD", "true"), ("INSTALL_CORACLE_SKIP_DOWNLOAD", "true")]);
    command.env("INSTALL_CORACLE_BIN_DIR", bin).env("CORACLE_DATA_DIR", machine.data_dir());
    command.env("CORACLE_CONFIG_FILE", &machine.config);
    if machine.role == Role::Server {
        command.env("CORACLE_KUBECONFIG_OUTPUT", machine.kubeconfig());
    }
    command
}

/// The token and the arguments of the command that `coracle recover` has printed for a node.
pub fn printed_for<'a>(printed: &'a str, node: &str) -> (&'a str, Vec<&'a str>) {
    let line = printed.lines().find_map(|line| line.strip_prefix(&format!("  {node}: CORACLE_TOKEN=")));
    let mut words = line.unwrap_or_else(|| panic!("no command for {node} in: {printed}")).split(' ');
    (words.next().unwrap(), words.skip(1).collect())
}

/// Stops the process that the installer has started, so that the story can start its own. The pods keep running.
pub fn stop_service(machine: &Machine) {
    let data_dir = machine.data_dir();
    run(Command::new("kill").arg(DataDirLock::holder(&data_dir).unwrap().to_string()));
    assert_eventually!(
        60,
        "the service ends",
        DataDirLock::holder(&data_dir).map_or(Ok(()), |pid| Err(pid.to_string()))
    );
}
