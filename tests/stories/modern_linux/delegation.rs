//! What Coracle needs from the cgroups of systemd's units outlasts `systemctl daemon-reload`.

use std::path::Path;
use std::process::Command;

use coracle_common::instance::Instance;
use coracle_runtime::LinuxContainerResources;
use coracle_runtime::cgroup::{Hierarchy, slices};
use serde_json::json;

use super::require_guest;
use crate::assert_eventually;
use crate::cgroups::{file, read, run_pod};
use crate::harness::{Server, run};
use crate::storage::import_shell;

const RESERVE: &str = "134217728";

/// A unit that is stopped at the end of the test.
pub(super) struct Unit(pub String);

impl Drop for Unit {
    fn drop(&mut self) {
        let _ = Command::new("systemctl").args(["stop", &self.0]).output();
    }
}

fn reload() {
    run(Command::new("systemctl").arg("daemon-reload"));
    // systemd writes the files after the reload, and before it answers the next request.
    run(Command::new("systemctl").args(["show", "--property=Version"]));
}

fn needs_reload(unit: &Unit) -> bool {
    let shown = run(Command::new("systemctl").args(["show", "--value", "--property=NeedDaemonReload", &unit.0]));
    shown.stdout.starts_with(b"yes")
}

/// Writes the file of a unit, or a drop-in. The guest discards them.
fn write_unit(name: &str, text: &str) {
    let path = Path::new("/run/systemd/system").join(name);
    std::fs::create_dir_all(path.parent().unwrap()).unwrap();
    std::fs::write(path, text).unwrap();
}

fn machine_file(cgroup: &str, name: &str) -> String {
    read(Path::new("/sys/fs/cgroup").join(cgroup).join(name))
}

#[test]
#[ignore = "needs systemd with cgroup v2"]
fn a_reload_keeps_the_protection_of_the_service_and_the_limits_of_pods() {
    require_guest();
    let mut server = Server::start(&[&format!("--kube-reserved=memory={RESERVE}")]);
    import_shell(&server);
    server.stop();
    // The slice keeps this story from changing `system.slice`.
    let name = format!("story{}", Instance::of(&server.data_dir()).id());
    let (slice, service) = (Unit(format!("{name}.slice")), Unit(format!("{name}.service")));
    let inner = server.command();
    let words = std::iter::once(inner.get_program()).chain(inner.get_args());
    let command = words.map(|word| format!("'{}'", word.display())).collect::<Vec<_>>().join(" ");
    let settings = format!("Slice={}\nKillMode=process\nDelegate=yes\nMemoryMin=64M", slice.0);
    write_unit(&service.0, &format!("[Service]\nExecStart={command}\n{settings}\n"));
    // This is the file of `systemctl edit`. It sorts after the one in which systemd keeps the protection.
    write_unit(&format!("{}.d/override.conf", service.0), "[Service]\nTasksMax=infinity\n");
    reload();
    run(Command::new("systemctl").args(["start", &service.0]));
    run_pod(&server, "batch", "shell:1", &json!({}));
    let protection = || [&slice.0, &format!("{}/{}", slice.0, service.0)].map(|at| machine_file(at, "memory.min"));
    assert_eventually!(60, "the service is protected", {
        let present = protection();
        if present == [RESERVE; 2] { Ok(()) } else { Err(format!("{present:?}")) }
    });
    assert_eventually!(60, "systemctl does not warn about the service", {
        if needs_reload(&service) { Err("it needs a reload".to_owned()) } else { Ok(()) }
    });
    let files = [("", "cpu.weight"), ("kubepods", "memory.max"), ("kubepods/besteffort", "cpu.weight")];
    let limits = || files.map(|(below, name)| read(file(&server, below, name)));
    let before = limits();

    reload();

    assert_eq!(protection(), [RESERVE; 2]);
    assert_eq!(limits(), before);

    // A boot removes the protection. The next start must not activate an administrator's edit of another unit.
    run(Command::new("systemctl").args(["stop", &service.0]));
    std::fs::remove_dir_all(format!("/run/systemd/system.control/{}.d", service.0)).unwrap();
    reload();
    write_unit(&format!("{}.d/edit.conf", slice.0), "[Unit]\nDescription=unfinished\n");
    run(Command::new("systemctl").args(["start", &service.0]));
    assert_eventually!(60, "the reload is left to the administrator", {
        let journal = run(Command::new("journalctl").args(["--output=cat", "--unit", &service.0]));
        let log = String::from_utf8_lossy(&journal.stdout).into_owned();
        if log.contains(&format!("{} has changed on disk", slice.0)) { Ok(()) } else { Err(log) }
    });
    assert!(needs_reload(&slice));

    drop(service);
    assert!(server.uninstall().status.success());
    let drop_ins = std::fs::read_dir("/run/systemd/system.control").unwrap().map(|entry| entry.unwrap().file_name());
    let left: Vec<_> = drop_ins.filter(|entry| entry.to_string_lossy().starts_with(&name)).collect();
    assert!(left.is_empty(), "{left:?}");
}

/// This is how pods are limited on a CRI runtime with the systemd driver.
#[test]
#[ignore = "needs systemd with cgroup v2"]
fn a_slice_has_its_limits_at_once_and_after_a_reload() {
    require_guest();
    let (cgroups, path) = (Hierarchy::detect().unwrap(), slices::path(&format!("story-{}", std::process::id())));
    let resources = LinuxContainerResources {
        cpu_quota: Some(50_000),
        memory_limit_in_bytes: Some(64 << 20),
        pids_limit: Some(50),
        ..LinuxContainerResources::default()
    };
    let shown = || ["cpu.weight", "cpu.max", "memory.max", "pids.max"].map(|name| machine_file(&path, name));
    cgroups.apply_supported(&path, &resources).unwrap();
    cgroups.ensure_shares(&path, 512).unwrap();
    let at_once = shown();
    reload();
    let reloaded = shown();
    slices::stop(&path).unwrap();
    assert_eq!(at_once, ["20", "50000 100000", "67108864", "50"]);
    assert_eq!(reloaded, at_once);
}
