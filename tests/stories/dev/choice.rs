//! Which cluster a command acts on, on a machine with an installed server and a throw-away cluster.

use super::SUDO;
use super::machine::Machine;
use crate::harness::{Host, Server};

const UNCLEAR: &str = "unclear which cluster you mean";
const CHANGES: [&str; 13] = [
    "coracle kubectl delete configmap mark",
    "link/kubectl -n default delete configmap mark",
    "coracle images push app.tar",
    "coracle images rm --cluster app",
    "coracle images import app.tar",
    "coracle deleted-pods purge --all --yes",
    "timeout 60 coracle dashboard",
    "coracle token create",
    "coracle node revoke n1",
    "coracle volume release data --yes",
    "coracle snapshot prune",
    "coracle secrets-encrypt rotate-keys",
    "coracle upgrade --finalize",
];
/// It sees what root sees, but ends after the choice, so that it removes nothing from the host.
const UNINSTALL: &str =
    "setpriv --reuid=4321 --inh-caps=+dac_override --ambient-caps=+dac_override bin/coracle uninstall --yes";
const MARK: &str = "get configmap mark -o 'jsonpath={.data.cluster}'";

/// The ConfigMap `mark` of each cluster says which one it is.
fn machine_with_server() -> (Machine, Server) {
    let host = Host::new();
    let machine = Machine::on(&host);
    let server = Server::start_on(host, &["--disable-agent"]);
    server.kubectl(&["create", "configmap", "mark", "--from-literal=cluster=installed"]);
    machine.run(&format!(
        "mkdir -p /etc/coracle link home/.kube; ln -s ../bin/coracle link/kubectl
        echo 'data-dir: {}' >/etc/coracle/config.yaml",
        server.data_dir().display()
    ));
    (machine, server)
}

fn start_trial(machine: &Machine) {
    machine.run("coracle dev up --offline");
    machine.run("kubectl create configmap mark --from-literal=cluster=trial");
}

/// What a script that succeeds prints on standard error.
fn notes(machine: &Machine, script: &str) -> String {
    machine.run(&format!("{script} 2>&1 >/dev/null"))
}

#[test]
fn a_change_needs_a_choice_while_another_context_is_current_and_after_its_removal() {
    let (machine, server) = machine_with_server();
    start_trial(&machine);
    machine.run("chown -R 4321:4321 home");

    for command in CHANGES {
        machine.assert_fails(command, UNCLEAR);
        machine.assert_fails(&format!("{SUDO} {command}"), UNCLEAR);
    }
    machine.assert_fails(UNINSTALL, "add CORACLE_DATA_DIR=");
    machine.assert_fails(CHANGES[0], "add --context coracle-dev");
    machine.assert_fails(CHANGES[0], &format!("add --kubeconfig {}", server.data_dir().display()));
    machine.assert_fails("coracle token create", &format!("add --data-dir {}", server.data_dir().display()));
    assert_eq!(machine.run(&format!("coracle kubectl {MARK}")), "installed");
    assert!(notes(&machine, "coracle kubectl get nodes").contains("add --context coracle-dev"));
    assert_eq!(notes(&machine, "link/kubectl completion bash"), "");
    assert!(notes(&machine, "coracle snapshot save").contains("using the server on this machine"));

    let data_dir = server.data_dir().display().to_string();
    for (variables, flags, expected) in [
        ("", "--context coracle-dev", "trial"),
        (SUDO, "--context coracle-dev", "trial"),
        ("KUBECONFIG=home/.kube/config", "", "trial"),
        ("", "--kubeconfig home/.kube/config", "trial"),
        (&format!("CORACLE_DATA_DIR={data_dir}"), "", "installed"),
    ] {
        let change = "annotate --overwrite configmap/mark a=b -o 'jsonpath={.data.cluster}'";
        assert_eq!(
            machine.run(&format!("{variables} coracle kubectl {flags} {change}")),
            expected,
            "{variables} {flags}"
        );
        let printed = notes(&machine, &format!("{variables} coracle deleted-pods purge --all --yes {flags}"));
        let name = if expected == "trial" { "using the context coracle-dev" } else { "using the server" };
        assert!(printed.contains(name), "{variables} {flags}: {printed}");
    }
    assert!(!notes(&machine, &format!("coracle token create --data-dir {data_dir}")).contains("using"));
    machine.assert_fails("KUBECONFIG=home/.kube/config coracle token create", UNCLEAR);
    machine.assert_fails(
        &format!("CORACLE_DATA_DIR={data_dir} KUBECONFIG=home/.kube/config coracle token create"),
        UNCLEAR,
    );
    machine.eventually("KUBECONFIG=home/.kube/config coracle status | grep 'Server .*dev-server-1'");

    machine.run("chown -R 0:0 home; coracle dev down");
    for command in CHANGES {
        machine.assert_fails(command, "config unset current-context");
    }
    machine.run("coracle kubeconfig --merge; link/kubectl config use-context system:admin@coracle");
    machine.run("coracle token create");
    machine.run("link/kubectl --kubeconfig home/.kube/config config delete-context system:admin@coracle");
    machine.assert_fails(CHANGES[0], UNCLEAR);
    machine.run("link/kubectl --kubeconfig home/.kube/config config unset current-context");
    assert_eq!(machine.run(&format!("{} -o name", CHANGES[0])), "configmap/mark");
}

#[test]
fn a_context_of_the_installed_cluster_needs_no_choice() {
    let (machine, server) = machine_with_server();
    let copy = format!("cp {} home/.kube/config", server.kubeconfig().display());
    let of_earlier_installation = "sed -i '/certificate-authority-data/d' home/.kube/config";
    let merged = "rm home/.kube/config; coracle kubeconfig --merge --server k8s.example.com";
    for preparation in [":", ": >home/.kube/config", &copy, of_earlier_installation, merged] {
        machine.run(preparation);
        for command in ["coracle kubectl annotate --overwrite configmap/mark a=b", "coracle token create"] {
            let notes = notes(&machine, command);
            assert!(notes.starts_with("coracle: using the server on this machine"), "{preparation}: {notes}");
        }
        assert_eq!(notes(&machine, "coracle kubectl get configmaps"), "", "{preparation}");
    }

    // The server's file has a context of this name too.
    machine.run(&format!("{copy}; {of_earlier_installation}; sed -i s/:6443/:6444/ home/.kube/config"));
    machine.assert_fails("coracle kubectl --context default delete configmap mark", UNCLEAR);
    machine.run("mv home/.kube/config home/listed; echo 'clusters: [' >home/.kube/config");
    machine.assert_fails(CHANGES[0], "cannot be read as a kubeconfig");

    machine.run(&format!(
        r#"rm home/.kube/config; printf '#!/bin/sh\nenv -u KUBECONFIG {SUDO} "$@"\nexit\n' >bin/sudo; chmod +x bin/sudo"#
    ));
    machine.assert_fails(&format!("KUBECONFIG=$DIR/home/listed sudo {}", CHANGES[0]), UNCLEAR);
    machine.run(&format!("sudo {}", CHANGES[0]));
}

#[test]
fn config_commands_act_on_the_kubeconfig_of_the_user() {
    let (machine, server) = machine_with_server();
    machine.run("coracle kubectl config view --raw >home/.kube/config");
    for (owner, sudo) in [(0, ""), (4321, SUDO)] {
        machine.run(&format!("chown -R {owner}:{owner} home"));
        // The first is as `dev down` leaves it.
        for preparation in ["set current-context gone", "unset current-context"] {
            machine.run(&format!("kubectl config {preparation}; {sudo} coracle kubectl config use-context default"));
            assert_eq!(machine.run("kubectl config current-context"), "default", "{sudo} {preparation}");
        }
    }
    machine.run("chown -R 0:0 home; coracle kubectl config rename-context default mine");
    assert_eq!(machine.run("coracle kubectl config current-context"), "mine");
    let named = format!("CORACLE_DATA_DIR={} coracle kubectl config current-context", server.data_dir().display());
    assert_eq!(machine.run(&named), "default");
    machine.assert_fails(&format!("{SUDO} coracle kubectl config use-context mine"), "is not yours");
}

#[test]
fn a_context_of_the_installed_cluster_gives_the_namespace() {
    let (machine, server) = machine_with_server();
    machine.run(&format!("cp {} home/.kube/config", server.kubeconfig().display()));
    machine.run("kubectl create namespace shop; kubectl config set-context --current --namespace shop");
    machine.run("chown -R 4321:4321 home");
    let named = format!("CORACLE_DATA_DIR={}", server.data_dir().display());
    for (variables, flags, expected) in [
        ("", "", "shop"),
        (SUDO, "", "shop"),
        ("", "--context default", "shop"),
        ("", "-n default", "default"),
        (&named, "", "default"),
    ] {
        let create =
            format!("{variables} coracle kubectl {flags} create configmap x -o 'jsonpath={{.metadata.namespace}}'");
        assert_eq!(machine.run(&create), expected, "{variables} {flags}");
        machine.run(&format!("kubectl -n {expected} delete configmap x"));
        let printed = notes(&machine, &format!("{variables} coracle deleted-pods list {flags}"));
        assert!(printed.contains(&format!("in the namespace {expected}")), "{variables} {flags}: {printed}");
    }
    machine.assert_fails(CHANGES[0], "your context has the namespace shop");
    // Unlike `--namespace`, a context lets a manifest name another one.
    machine.run("kubectl -n default get configmap mark -o yaml | coracle kubectl delete -f -");
}

#[test]
fn a_user_who_forgets_sudo_changes_no_cluster_on_another_machine() {
    let (machine, _server) = machine_with_server();
    // The directory of the binary need not be open to that user.
    let coracle = "setpriv --reuid=4321 --regid=4321 --clear-groups /proc/self/fd/3 3<bin/coracle";
    let change = format!("{coracle} kubectl annotate --overwrite configmap/mark a=b");
    machine.run("coracle kubeconfig --merge; chown -R 4321:4321 home");
    let printed = notes(&machine, &change);
    assert!(printed.contains("using the context system:admin@coracle"), "{printed}");
    machine.assert_fails(&format!("{change} --context typo"), "no context \"typo\"");

    machine.run("sed -i 's|server: .*|server: https://work.invalid|' home/.kube/config");
    machine.assert_fails(&change, "use sudo and add --kubeconfig");
    machine.assert_fails(&format!("{coracle} images push app.tar"), "add --context system:admin@coracle");
    // Nobody uninstalls a cluster of other machines.
    machine.run("sed -i /certificate-authority-data/d home/.kube/config");
    machine.assert_fails("coracle token create", UNCLEAR);
    machine.assert_fails(UNINSTALL, "using the server on this machine");
}

#[test]
fn sudo_finds_the_only_cluster_but_runs_no_program_of_the_user() {
    let host = Host::new();
    let machine = Machine::on(&host);
    machine.run("mkdir home/.kube; echo '# Ask Joe for a token.' >home/.kube/config");
    start_trial(&machine);
    machine.run("chown -R 4321:4321 home");
    assert_eq!(machine.run(&format!("{SUDO} coracle kubectl {MARK}")), "trial");
    machine.run(&format!("{SUDO} coracle images ls --cluster"));

    machine.run("cp -p home/.kube/config saved; kubectl config set-credentials coracle-dev --exec-command=/bin/false");
    machine.assert_fails(&format!("{SUDO} coracle kubectl {MARK}"), "run the command without sudo");

    machine.run("mv saved home/.kube/config; chown -R 0:0 home; coracle dev down");
    assert!(machine.run("cat home/.kube/config").starts_with("# Ask Joe for a token.\n"));
    machine.assert_fails(&format!("coracle kubectl {MARK}"), "coracle-dev");
}
