//! `coracle kubectl` on a machine without kubectl. The image comes from a mirror on loopback, with no fallback; its "kubectl" is
//! `printenv`, which shows that it ran and with which kubeconfig.

use std::fs;
use std::io::{BufRead, BufReader, Write};
use std::os::unix::fs::{FileExt, PermissionsExt, symlink};
use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};

use crate::assert_eventually;
use crate::harness::{Background, Host, binary, run};
use crate::registry::Registry;

const TAG: &str = coracle_apimachinery::kubernetes::RELEASE;
const KUBECONFIG: &str = "/the/kubeconfig";

struct Machine {
    host: Host,
    dir: tempfile::TempDir,
}

impl Machine {
    fn new(mirror: &str) -> Machine {
        let machine = Machine { host: Host::new(), dir: tempfile::tempdir().unwrap() };
        for (name, mode) in [("", 0o755), ("data", 0o700), ("path", 0o755), ("home", 0o777)] {
            fs::create_dir_all(machine.path(name)).unwrap();
            fs::set_permissions(machine.path(name), fs::Permissions::from_mode(mode)).unwrap();
        }
        let (data, registries) = (machine.path("data"), machine.path("registries.yaml"));
        fs::write(&registries, format!("mirrors: {{ registry.k8s.io: {{ endpoint: [{mirror:?}] }} }}")).unwrap();
        let config =
            format!("data-dir: {data:?}\nprivate-registry: {registries:?}\ndisable-default-registry-endpoint: true\n");
        fs::write(machine.path("config.yaml"), config).unwrap();
        machine
    }

    fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    /// A program with an environment that has no kubectl and no proxy, started through `wrapper`.
    fn command(&self, wrapper: &[&str], program: &Path) -> Command {
        let mut command = self.host.command("env");
        command.args(wrapper).args(["env", "-i"]).arg(format!("KUBECONFIG={KUBECONFIG}"));
        for (name, path) in [("PATH", "path"), ("HOME", "home"), ("CORACLE_CONFIG_FILE", "config.yaml")] {
            command.arg(format!("{name}={}", self.path(path).display()));
        }
        command.arg(program).stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped());
        command
    }

    fn kubectl(&self, wrapper: &[&str], coracle: &Path) -> Output {
        self.command(wrapper, coracle).args(["kubectl", "KUBECONFIG"]).output().unwrap()
    }

    /// The directory of the binary need not be open to that user.
    fn kubectl_of_nobody(&self, variables: &[&str]) -> Output {
        let as_nobody = r#"exec setpriv --reuid=65534 --regid=65534 --clear-groups "$@" 3<"$0""#;
        let mut command = self.command(&["sh", "-c", as_nobody, binary().to_str().unwrap()], "/usr/bin/env".as_ref());
        command.args(variables).args(["/proc/self/fd/3", "kubectl", "KUBECONFIG"]).output().unwrap()
    }

    /// A copy of the binary whose stamp pins this digest.
    fn release(&self, digest: &str) -> PathBuf {
        let (path, marker) = (self.path("coracle"), r"\x00coracle-stamp-1\x00");
        // Other threads fork, and a child that inherits a descriptor for writing makes the file unexecutable.
        run(Command::new("cp").arg(binary()).arg(&path));
        let found = run(Command::new("grep").env("LC_ALL", "C").args(["-obUaP", marker]).arg(&path));
        let offset: u64 = String::from_utf8_lossy(&found.stdout).split(':').next().unwrap().parse().unwrap();
        let stamp = format!("{:2031}", format!(r#"{{"kubectlDigest":"{digest}"}}"#));
        fs::File::options().write(true).open(&path).unwrap().write_all_at(stamp.as_bytes(), offset + 17).unwrap();
        path
    }
}

/// Checks that the image's program ran; returns standard error.
fn assert_ran(output: Output) -> String {
    let stderr = String::from_utf8(output.stderr).unwrap();
    assert_eq!(String::from_utf8(output.stdout).unwrap(), format!("{KUBECONFIG}\n"), "{stderr}");
    stderr
}

fn assert_fails(output: Output, message: &str) {
    let stderr = String::from_utf8(output.stderr).unwrap();
    assert!(!output.status.success() && output.stdout.is_empty() && stderr.contains(message), "{stderr}");
}

#[test]
fn files_that_are_closed_to_a_user_do_not_prevent_the_fetch() {
    let machine = Machine::new("http://127.0.0.1:5000");
    for name in ["registries.yaml", "config.yaml"] {
        fs::set_permissions(machine.path(name), fs::Permissions::from_mode(0o640)).unwrap();
        // Nothing listens there, and the request goes no further.
        assert_fails(machine.kubectl_of_nobody(&["HTTPS_PROXY=http://127.0.0.1:1"]), "Connection refused");
    }
}

#[test]
fn kubectl_is_fetched_once_from_a_mirror_and_then_works_offline() {
    let machine = Machine::new("http://127.0.0.1:5000");
    let registry = Registry::start(&machine.host, &machine.path("registry"), 5000, false);
    let fetched = machine.path(&format!("data/bin/kubectl-{TAG}"));
    let push = |program: &str| {
        fs::create_dir_all(machine.path("image/bin")).unwrap();
        fs::copy(program, machine.path("image/bin/kubectl")).unwrap();
        registry.push_directory(&machine.host, "kubectl", TAG, &machine.path("image"))
    };
    symlink(binary(), machine.path("path/kubectl")).unwrap();
    assert_fails(machine.kubectl(&[], &binary()), "coracle images import FILE");
    push("/etc/os-release");
    assert_fails(machine.kubectl(&[], &binary()), "not a program for this architecture");

    // The work directory holds the output of that failed fetch.
    let pinned = push("/usr/bin/printenv");
    let start = || machine.command(&[], &binary()).args(["kubectl", "KUBECONFIG"]).spawn().unwrap();
    let notes = [(); 3].map(|()| start()).map(|child| assert_ran(child.wait_with_output().unwrap()));
    assert_eq!(notes.iter().filter(|notes| notes.contains("fetching it once")).count(), 1, "{notes:?}");
    assert_eq!(fs::read_dir(machine.path("data/bin")).unwrap().count(), 1);

    assert_ran(machine.kubectl_of_nobody(&[]));
    assert!(machine.path(&format!("home/.cache/coracle/kubectl-{TAG}")).exists());

    // A release gets the image of its digest, wherever the tag points.
    push("/usr/bin/false");
    fs::remove_file(&fetched).unwrap();
    let release = machine.release(&pinned);
    assert_eventually!(60, "the copy is executable", {
        let output = machine.command(&[], &release).arg("version").output().unwrap();
        if output.status.success() { Ok(()) } else { Err(format!("{output:?}")) }
    });
    assert_ran(machine.kubectl(&[], &release));

    push("/usr/bin/printenv");
    run(machine.command(&[], &binary()).args(["images", "pull", &format!("registry.k8s.io/kubectl:{TAG}")]));
    drop(registry);
    fs::remove_file(&fetched).unwrap();
    assert_eq!(assert_ran(machine.kubectl(&[], &binary())), "", "the stored image needs no registry");
    assert_ran(machine.command(&[], &machine.path("path/kubectl")).arg("KUBECONFIG").output().unwrap());
    let noexec = r#"mount --bind "$0" "$0" && mount -o remount,bind,noexec "$0" && exec "$@""#;
    let data = machine.path("data");
    assert_ran(machine.kubectl(&["unshare", "--mount", "sh", "-c", noexec, data.to_str().unwrap()], &binary()));

    symlink("/usr/bin/echo", machine.path("data/bin/kubectl")).unwrap();
    assert_eq!(machine.kubectl(&[], &binary()).stdout, b"KUBECONFIG\n", "the bundle's precedes the fetched one");
    fs::remove_file(machine.path("path/kubectl")).unwrap();
    symlink("/usr/bin/printenv", machine.path("path/kubectl")).unwrap();
    assert_ran(machine.kubectl(&[], &binary()));
}

#[test]
fn the_kubectl_of_the_previous_release_is_used_while_the_registry_is_unreachable() {
    let machine = Machine::new("http://127.0.0.1:5000");
    let previous = machine.path("data/bin/kubectl-v1.35.4");
    run(Command::new("install").args(["-D", "/usr/bin/printenv"]).arg(previous));
    // A plug-in whose name sorts later is no kubectl.
    run(Command::new("install").arg("/usr/bin/false").arg(machine.path("data/bin/kubectl-view_secret")));
    let tries_to_fetch = || assert_ran(machine.kubectl(&[], &binary())).contains("failed to fetch");
    assert_eq!([tries_to_fetch(), tries_to_fetch()], [true, false]);
    run(Command::new("touch").args(["-d", "2 hours ago"]).arg(machine.path("data/bin/.kubectl-download/failure")));
    assert_eq!([tries_to_fetch(), tries_to_fetch()], [true, false]);
}

#[test]
fn a_truncated_kubectl_is_reported_instead_of_started() {
    let machine = Machine::new("http://127.0.0.1:5000");
    fs::create_dir(machine.path("data/bin")).unwrap();
    for name in [format!("kubectl-{TAG}"), "kubectl".to_owned()] {
        let program = machine.path("data/bin").join(name);
        fs::write(&program, &fs::read("/usr/bin/printenv").unwrap()[..4096]).unwrap();
        fs::set_permissions(&program, fs::Permissions::from_mode(0o755)).unwrap();
        assert_fails(machine.kubectl(&[], &binary()), &format!("{} is truncated; delete it", program.display()));
    }
}

#[test]
fn kubectl_is_fetched_through_the_proxy_of_the_running_server() {
    let machine = Machine::new("http://mirror.test:5000");
    let proxy = machine.host.listen_inside("127.0.0.1:3128");
    let (sender, requests) = std::sync::mpsc::channel();
    std::thread::spawn(move || {
        for mut stream in proxy.incoming().flatten() {
            let lines = BufReader::new(&stream).lines().map_while(Result::ok);
            let head: Vec<String> = lines.take_while(|line| !line.is_empty()).collect();
            sender.send(head).unwrap();
            stream.write_all(b"HTTP/1.1 404 Not Found\r\nConnection: close\r\nContent-Length: 0\r\n\r\n").unwrap();
        }
    });
    let mut server = machine.host.command(binary());
    server.args(["server", "--disable-agent", "--config"]).arg(machine.path("config.yaml"));
    server
        .arg("--write-kubeconfig")
        .arg(machine.path("kubeconfig"))
        .env("CONTAINERD_HTTP_PROXY", "http://127.0.0.1:3128");
    let server = Background(server.stdin(Stdio::null()).stderr(Stdio::null()).spawn().unwrap());
    assert_eventually!(60, "the server runs", fs::metadata(machine.path("kubeconfig")).map_err(|e| e.to_string()));
    let output = machine.kubectl(&[], &binary());
    drop(server);
    run(Command::new(binary()).args(["uninstall", "--yes", "--data-dir"]).arg(machine.path("data")));
    assert_fails(output, "could not be fetched");
    let request = requests.try_recv().unwrap();
    assert!(request[0].contains("mirror.test:5000"), "{request:?}");
}
