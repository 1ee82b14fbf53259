//! `coracle kubeconfig --merge`, as root and with the variables that sudo sets.

use std::fs;
use std::os::unix::fs::{MetadataExt, PermissionsExt, chown, symlink};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use serde_json::Value;

use crate::harness::{Server, binary, run};

const JANE: u32 = 61_234;
const WORK: &str = "\
apiVersion: v1
kind: Config
# The office
current-context: work
clusters: [{name: coracle, cluster: {server: 'https://192.0.2.9:6443'}}]
users: [{name: me, user: {token: 'yes'}}]
contexts: [{name: work, context: {cluster: coracle, user: me}}]
extensions: [{name: tool, extension: {colour: blue}}]
";

/// A server, and the home directory of a user on its machine.
struct Machine {
    server: Server,
    dir: tempfile::TempDir,
}

impl Machine {
    fn new() -> Machine {
        let machine = Machine { server: Server::start(&["--disable-agent"]), dir: tempfile::tempdir().unwrap() };
        fs::set_permissions(machine.dir.path(), fs::Permissions::from_mode(0o755)).unwrap();
        fs::create_dir(machine.path("jane")).unwrap();
        chown(machine.path("jane"), Some(JANE), Some(JANE)).unwrap();
        machine
    }

    fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    fn as_root(&self) -> Command {
        let mut command = self.server.host.command(binary());
        command.env_remove("KUBECONFIG").env_remove("SUDO_UID").env("HOME", self.path("root"));
        command.args(["kubeconfig", "--data-dir"]).arg(self.server.data_dir()).arg("--merge");
        command
    }

    fn with_sudo(&self) -> Command {
        let mut command = self.as_root();
        command.envs(["SUDO_UID", "SUDO_GID"].map(|name| (name, JANE.to_string()))).env("SUDO_HOME", self.path("jane"));
        command
    }

    fn kubectl(&self, file: &Path, line: &str) -> String {
        let mut kubectl = self.server.host.command("kubectl");
        kubectl.env("KUBECONFIG", file).env("KUBECACHEDIR", self.path("cache")).args(line.split(' '));
        printed(&mut kubectl)
    }

    /// The IDs of the valid credentials.
    fn credentials(&self) -> Vec<String> {
        let all: Vec<Value> =
            serde_json::from_str(&self.server.coracle(&["kubeconfig", "list", "-o", "json"])).unwrap();
        all.iter().map(|one| one["id"].as_str().unwrap().to_owned()).collect()
    }
}

fn printed(command: &mut Command) -> String {
    String::from_utf8(run(command).stdout).unwrap()
}

fn assert_refused(command: &mut Command, expected: &str) {
    let output = command.output().unwrap();
    let text = String::from_utf8(output.stderr).unwrap();
    assert_eq!(output.status.code(), Some(1), "{text}");
    assert!(text.contains(expected), "{expected:?}: {text}");
}

fn owner_and_mode(path: &Path) -> (u32, u32) {
    let metadata = path.metadata().unwrap();
    (metadata.uid(), metadata.mode() & 0o777)
}

#[test]
fn a_merge_under_sudo_belongs_to_the_user_keeps_other_clusters_and_can_be_repeated() {
    let machine = Machine::new();
    let config = machine.path("jane/.kube/config");
    printed(&mut machine.with_sudo());
    assert_eq!([owner_and_mode(config.parent().unwrap()), owner_and_mode(&config)], [(JANE, 0o700), (JANE, 0o600)]);
    assert!(!machine.path("root").exists());
    assert_eq!(machine.kubectl(&config, "auth can-i * *"), "yes\n");
    let first = fs::read(&config).unwrap();
    assert!(printed(&mut machine.with_sudo()).contains("is up to date"));
    assert_eq!(fs::read(&config).unwrap(), first);
    assert_eq!(machine.credentials().len(), 1);
    let replaced = format!("is still valid. To revoke it: coracle kubeconfig revoke {}", machine.credentials()[0]);
    let renewed = printed(machine.with_sudo().arg("--ttl=1h"));
    assert!(renewed.contains(&replaced), "{renewed}");
    assert_eq!(machine.kubectl(&config, "config get-contexts -o name"), "system:admin@coracle\n");

    fs::write(&config, WORK).unwrap();
    fs::set_permissions(&config, fs::Permissions::from_mode(0o644)).unwrap();
    let text = printed(&mut machine.with_sudo());
    assert!(text.contains("kubectl config use-context system:admin@coracle-2"), "{text}");
    let backup = machine.path("jane/.kube/config.coracle-backup");
    assert_eq!(fs::read_to_string(&backup).unwrap(), WORK);
    assert_eq!([owner_and_mode(&config), owner_and_mode(&backup)], [(JANE, 0o600); 2]);
    let view = "config view --raw --minify";
    assert_eq!(machine.kubectl(&config, view), machine.kubectl(&backup, view));
    printed(machine.with_sudo().arg("--use-context"));
    assert_eq!(machine.kubectl(&config, "auth can-i * *"), "yes\n");
    assert!(fs::read_to_string(&config).unwrap().contains("\n# The office\ncurrent-context: "));

    // The names and the current context of the later file stay in effect.
    let listed = machine.path("first");
    fs::write(machine.path("second"), WORK).unwrap();
    let list = std::env::join_paths([&listed, &machine.path("second")]).unwrap();
    printed(machine.as_root().env("KUBECONFIG", &list));
    assert_eq!(machine.kubectl(&listed, "config get-contexts -o name"), "system:admin@coracle-2\n");
    assert_eq!(machine.kubectl(list.as_ref(), "config current-context"), "work\n");
    printed(machine.with_sudo().arg(machine.path("root/config")));
    assert_eq!(owner_and_mode(&machine.path("root/config")), (0, 0o600));
}

#[test]
fn a_merge_that_could_do_harm_changes_no_file_and_leaves_no_credential() {
    let machine = Machine::new();
    let config = machine.path("jane/config");
    fs::write(machine.path("protected"), WORK).unwrap();
    symlink(machine.path("protected"), &config).unwrap();
    assert_refused(machine.with_sudo().arg(&config), "may not create");
    assert_refused(machine.as_root().arg(&config), "belongs to another user");
    assert_eq!(fs::read_to_string(machine.path("protected")).unwrap(), WORK);

    let damaged = machine.path("damaged");
    fs::write(&damaged, "clusters: [\n").unwrap();
    assert_refused(machine.as_root().arg(&damaged), "repair the file");
    assert_eq!(fs::read_to_string(&damaged).unwrap(), "clusters: [\n");
    assert_refused(machine.as_root().env("KUBECONFIG", machine.server.kubeconfig()), "that the server writes");

    fs::create_dir(machine.path("protected.coracle-backup")).unwrap();
    assert_refused(machine.as_root().arg(machine.path("protected")), "its credential was revoked");
    assert_eq!(fs::read_to_string(machine.path("protected")).unwrap(), WORK);
    assert!(!machine.path("protected.lock").exists());
    assert_eq!(machine.credentials(), [""; 0]);
}

#[test]
fn after_overlapping_merges_each_valid_credential_is_in_a_file_or_was_reported_as_replaced() {
    let machine = Machine::new();
    let mut accounted = String::new();
    for round in 0..5 {
        let config = machine.path(&format!("config-{round}"));
        let start = |()| machine.as_root().arg(&config).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
        for merge in [(); 4].map(start) {
            let output = merge.wait_with_output().unwrap();
            let notes = String::from_utf8(output.stderr).unwrap();
            assert!(output.status.success() || notes.contains("another program is changing"), "{notes}");
            accounted += &String::from_utf8(output.stdout).unwrap();
        }
        accounted += &fs::read_to_string(&config).unwrap();
    }
    let valid = machine.credentials();
    assert!(valid.len() >= 5, "each file needs a valid credential: {valid:?}");
    let lost = Vec::from_iter(valid.iter().filter(|id| !accounted.contains(id.as_str())));
    assert!(lost.is_empty(), "{lost:?} are in no file and in no report");
}
