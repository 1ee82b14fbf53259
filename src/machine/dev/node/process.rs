//! The keeper's side of a node: starts, signals and reaps its process 1.

use std::fs::{self, File};
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::sync::{Arc, mpsc};

use coracle_common::findings::Report;
use nix::sched::{CloneFlags, unshare};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use crate::DevError;
use crate::error::Step;
use crate::folder::Cluster;
use crate::network::switch::Switch;
use crate::spec::Node;

/// Process 1 of a node. Dropping this kills it.
pub(crate) struct Process {
    child: Child,
    /// The thread that has started the child ends when this is dropped. The kernel ties a child to that thread, not to the process.
    _thread: mpsc::Sender<()>,
}

impl Process {
    pub fn start(
        cluster: &Cluster,
        node: &Node,
        switch: &Arc<Switch>,
        variables: &[(String, String)],
    ) -> Result<Process, DevError> {
        let log = File::options().create(true).append(true).open(cluster.node_log(&node.name));
        let (log, copy) = log.and_then(|log| Ok((log.try_clone()?, log))).step("open the node's log")?;
        let mut command = super::own_program();
        command.arg0("coracle").arg(super::COMMAND).arg(&cluster.dir).arg(&node.name).envs(variables.iter().cloned());
        command.stdin(Stdio::piped()).stdout(log).stderr(copy);

        let (result_sender, result) = mpsc::channel();
        let (thread, dropped) = mpsc::channel::<()>();
        let switch = switch.clone();
        let host = node.host;
        let parent = move || {
            let _ = result_sender.send(spawn_in_new_namespaces(command, &switch, host));
            let _ = dropped.recv();
        };
        std::thread::Builder::new().name("node-parent".to_owned()).spawn(parent).step("start a thread")?;
        let child = result.recv().map_err(std::io::Error::other).step("start the node")??;
        Ok(Process { child, _thread: thread })
    }

    pub fn pid(&self) -> u32 {
        self.child.id()
    }

    /// Reaps it if it has ended.
    pub fn has_ended(&mut self) -> bool {
        !matches!(self.child.try_wait(), Ok(None))
    }

    pub fn signal(&mut self, signal: Signal) {
        // The pid cannot be reused before the child is reaped.
        if !self.has_ended() {
            let _ = kill(Pid::from_raw(self.pid().cast_signed()), signal);
        }
    }

    /// What the node reports about itself for `coracle ready`.
    pub fn report(&self, root: &Path) -> Option<Report> {
        let seen = Path::new("/proc").join(self.pid().to_string()).join("root");
        // Until the node has changed its root directory, this path leads to the instances of the host.
        let inode = |path: &Path| path.metadata().ok().map(|found| std::os::unix::fs::MetadataExt::ino(&found));
        if inode(&seen)? != inode(root)? {
            return None;
        }
        let mut instances = fs::read_dir(seen.join("run/coracle")).ok()?.flatten();
        instances
            .find_map(|instance| serde_json::from_slice(&fs::read(instance.path().join("findings.json")).ok()?).ok())
    }
}

/// Changes the namespaces of the calling thread for good.
fn spawn_in_new_namespaces(mut command: Command, switch: &Switch, host: u8) -> Result<Child, DevError> {
    let kinds =
        CloneFlags::CLONE_NEWNET | CloneFlags::CLONE_NEWPID | CloneFlags::CLONE_NEWUTS | CloneFlags::CLONE_NEWIPC;
    unshare(kinds).step("create the node's namespaces")?;
    switch.plug_in(host)?;
    command.spawn().step("start the node")
}
