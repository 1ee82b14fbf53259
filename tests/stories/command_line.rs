//! The command line leads a newcomer: to kubectl, to the verdict, to the cluster of `KUBECONFIG`, and to a joined machine.

use std::path::PathBuf;
use std::process::Command;

use serde_json::Value;

use crate::assert_eventually;
use crate::harness::{Server, binary, run};

/// An installed instance, which is removed at the end of the test.
struct Installed(PathBuf);

impl Drop for Installed {
    fn drop(&mut self) {
        crate::run_dir::assert_no_leaks(crate::run_dir::uninstall(&self.0).as_slice());
    }
}

/// Standard output and standard error.
fn streams(command: &mut Command) -> [String; 2] {
    let output = command.output().unwrap();
    [output.stdout, output.stderr].map(|bytes| String::from_utf8(bytes).unwrap())
}

/// The text of `coracle status` once it has `expected`, with single blanks.
fn status_with(server: &Server, args: &[&str], expected: &str) -> String {
    assert_eventually!(120, format!("status has {expected:?}"), {
        let text = server.coracle(&[&["status"], args].concat());
        let lines: Vec<String> = text.lines().map(|line| Vec::from_iter(line.split_whitespace()).join(" ")).collect();
        let text = lines.join("\n");
        if text.contains(expected) { Ok(text) } else { Err(text) }
    })
}

#[test]
fn a_command_of_kubectl_is_a_usage_error_that_names_the_right_line() {
    let output = Command::new(binary()).args(["get", "pods", "-A"]).output().unwrap();
    assert_eq!(output.status.code(), Some(2));
    let text = String::from_utf8(output.stderr).unwrap();
    assert!(text.contains("\n  coracle kubectl get pods -A\n"), "{text}");
}

#[test]
fn status_refuses_verbose_where_it_has_nothing_to_add() {
    let empty = tempfile::tempdir().unwrap();
    for subject in ["deployment/web", "--namespace=default", "--if-lost"] {
        let mut status = Command::new(binary());
        let output = status.args(["status", subject, "--verbose", "--data-dir"]).arg(empty.path()).output().unwrap();
        let text = String::from_utf8(output.stderr).unwrap();
        assert_eq!(output.status.code(), Some(2), "{subject}: {text}");
        assert!(text.contains("cannot be used with '--verbose'"), "{subject}: {text}");
    }
}

#[test]
fn status_shows_the_verdict_then_problems_then_nodes_and_workloads_and_internals_on_request() {
    let server = Server::start(&[]);
    server.kubectl(&["create", "deployment", "web", "--image=coracle.local/hello", "--replicas=2"]);
    server.kubectl(&["create", "deployment", "absent", "--image=coracle.local/absent"]);
    status_with(&server, &[], "\ndefault 1/2 2/3\n");
    let text = status_with(&server, &[], "coracle.local/absent");
    assert!(text.lines().next().unwrap().ends_with(" attention."), "{text}");
    let order = ["\nProblem ", "\nn1 Ready server 3\n", "\nNAMESPACE ", "\nServer n1 ", "--verbose"];
    let places = order.map(|part| text.find(part).unwrap_or_else(|| panic!("{part:?} is missing: {text}")));
    assert!(places.is_sorted(), "{text}");
    let verbose = status_with(&server, &["--verbose"], "\nn1 Ready server 3\n");
    for internal in ["\nRole leader", " LAG ", "\nDisk ", "\nClock ", "\nCerts ", "\nON DISK "] {
        assert!(verbose.contains(internal), "{internal:?}: {verbose}");
        assert!(!text.contains(internal), "{internal:?}: {text}");
    }
    let namespace = status_with(&server, &["-n", "default"], "\ndefault 1/2 2/3\n");
    assert!(namespace.lines().next().unwrap().ends_with(" attention."), "{namespace}");

    let json: Value = serde_json::from_str(&server.coracle(&["status", "-o", "json", "--verbose"])).unwrap();
    let keys = Vec::from_iter(json.as_object().unwrap().keys().map(String::as_str)).join(" ");
    let expected = "address advice apiAddresses certificates clock disk diskUsage id leader members name offsite \
                    paths pending problems role rotation trafficTotals unchecked upgrade url version";
    assert_eq!(keys, expected);
}

#[test]
fn status_uses_kubeconfig_on_a_machine_without_an_instance_and_names_it_on_another() {
    let [near, far] = [(); 2].map(|()| Server::start(&["--disable-agent"]));
    let laptop = far.dir.path().join("laptop");
    let issued = run(far.host.command(binary()).arg("kubeconfig").arg("--data-dir").arg(far.data_dir()));
    std::fs::write(&laptop, issued.stdout).unwrap();
    let status = |mut command: Command, kubeconfig: &PathBuf| {
        command.env("KUBECONFIG", kubeconfig).env("CORACLE_CONFIG_FILE", "/dev/null").arg("status");
        command
    };
    // The machine that runs the tests may have an instance of its own.
    let hide_instance = r#"[ ! -d /var/lib/coracle ] || mount -t tmpfs empty /var/lib/coracle && exec "$0" "$@""#;
    let mut on_laptop = far.host.outside("unshare");
    on_laptop.args(["--mount", "sh", "-c", hide_instance]).arg(binary());
    let [text, notes] = streams(&mut status(on_laptop, &laptop));
    assert!(text.contains(&format!("Server   n1 (https://{}:6443)", far.host.address)), "{text}{notes}");

    let on_server = |kubeconfig: &PathBuf, format: &str| {
        streams(status(near.host.command(binary()), kubeconfig).args(["-o", format, "-d"]).arg(near.data_dir()))
    };
    let [text, notes] = on_server(&laptop, "table");
    assert!(text.contains(&near.host.address), "{text}");
    assert!(notes.contains("KUBECONFIG, add --context system:admin@coracle"), "{notes}");
    assert_eq!(on_server(&near.kubeconfig(), "table")[1], "");
    assert_eq!(on_server(&laptop, "json")[1], "");
}

#[test]
fn the_join_command_of_a_build_without_a_release_url_installs_an_agent() {
    let server = Server::start(&["--disable-agent"]);
    let mut create = server.host.command(binary());
    create.args(["token", "create", "--print-join-command", "--install", "--data-dir"]).arg(server.data_dir());
    let [line, note] = streams(&mut create);
    assert!(note.contains("no release URL"), "{note}");
    assert!(line.starts_with("sudo ./coracle install agent --server https://"), "{line}");

    let machine = tempfile::tempdir().unwrap();
    std::os::unix::fs::symlink(binary().canonicalize().unwrap(), machine.path().join("coracle")).unwrap();
    let installed = Installed(machine.path().join("data"));
    let mut shell = server.host.outside("sh");
    shell.args(["-c", &line["sudo ".len()..]]).current_dir(machine.path()).env("CORACLE_DATA_DIR", &installed.0);
    shell.env("INSTALL_CORACLE_BIN_DIR", machine.path().join("bin")).env("INSTALL_CORACLE_SYSTEMD_DIR", machine.path());
    shell.env("INSTALL_CORACLE_SKIP_SYSTEMD", "true").env("CORACLE_CONFIG_FILE", "/dev/null");
    shell.env("CORACLE_NODE_NAME", "a1").env("CORACLE_NODE_IP", &server.host.outside_address);
    run(&mut shell);

    status_with(&server, &[], "\na1 Ready agent 0\n");
    let pid = std::fs::read_to_string(installed.0.join("server/coracle.pid")).unwrap();
    assert_eq!(std::fs::read_link(format!("/proc/{}/exe", pid.trim())).unwrap(), machine.path().join("bin/coracle"));
    let [text, _] = streams(server.host.outside(binary()).args(["status", "--data-dir"]).arg(&installed.0));
    assert!(text.lines().last().unwrap().starts_with("Agent    "), "{text}");
}
