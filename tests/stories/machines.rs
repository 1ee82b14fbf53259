//! Machines that are not a clean Debian: installer and node work there, or name the cause.

use std::os::unix::fs::PermissionsExt;
use std::process::Command;

use crate::assert_eventually;
use crate::harness::{Server, binary, run};
use crate::install::{Machine, SYSTEMD};

/// A shell that runs the installer in a mount namespace of its own, between two scripts.
fn between(before: &str, after: &str) -> Vec<String> {
    let script = format!("set -e; {before}; dash \"$@\"; {after}");
    ["unshare", "--mount", "sh", "-c", &script, "sh"].map(str::to_owned).into()
}

fn install(machine: &Machine, shell: &[String], settings: &[(&str, &str)], args: &[&str]) -> Result<String, String> {
    machine.install(&shell.iter().map(String::as_str).collect::<Vec<_>>(), settings, args)
}

/// A command that mounts overlayfs at `target`, with its layers in the current folder.
fn overlay(target: &str) -> String {
    format!("mkdir -p l u w {target} && mount -t overlay -o lowerdir=l,upperdir=u,workdir=w overlay {target}")
}

#[test]
fn the_installer_follows_the_configuration_file_and_waits_for_the_node() {
    let machine = Machine::new();
    machine.publish("1");
    let (config, data) = (machine.path("config.yaml"), machine.path("data"));
    let text = format!("\u{feff}data-dir: {}\r\nhttps-listen-port: 7443\r\nnode-name: n1\r\n", data.display());
    std::fs::write(&config, text).unwrap();
    let shell = ["env", "-u", "CORACLE_DATA_DIR", "dash"];
    let output = machine.install(&shell, &[("CORACLE_CONFIG_FILE", config.to_str().unwrap())], &[]).unwrap();
    assert!(output.contains("NOT start at boot") && output.contains("the node to be Ready"), "{output}");
    let mut kubectl = machine.host.command("kubectl");
    kubectl.arg("--kubeconfig").arg(machine.path("kubeconfig")).env("KUBECACHEDIR", machine.path("cache"));
    let ready = run(kubectl.args(["get", "node/n1", "-o=jsonpath={.status.conditions[?(@.type=='Ready')].status}"]));
    assert_eq!(ready.stdout, b"True");
}

#[test]
fn a_machine_that_cannot_run_pods_gets_nothing_installed() {
    let machine = Machine::new();
    machine.publish("1");
    let data = machine.path("root/data");
    let settings = [("CORACLE_DATA_DIR", data.to_str().unwrap())];
    let refusal = install(&machine, &between(&overlay("root"), ":"), &settings, &[]).unwrap_err();
    assert!(refusal.contains("MISSING  overlayfs on the data directory's file system: put --data-dir on"), "{refusal}");
    assert!(!machine.installed());
}

#[test]
fn a_node_that_cannot_start_is_not_ready_with_the_cause_until_it_is_gone() {
    struct Mounted(std::path::PathBuf);
    impl Drop for Mounted {
        fn drop(&mut self) {
            let _ = Command::new("umount").arg("--lazy").arg(&self.0).status();
        }
    }
    let mut server = Server::start(&["--disable-agent"]);
    run(Command::new("sh").args(["-c", &overlay("data/agent/containers")]).current_dir(server.dir.path()));
    let mounted = Mounted(server.data_dir().join("agent/containers"));
    server.restart_with(&[]);
    let condition = |wanted: &str| {
        let path = "-o=jsonpath={.status.conditions[?(@.type=='Ready')]['status','message']}";
        let found = server.kubectl_try(&["get", "node/n1", path])?;
        if found.starts_with(wanted) { Ok(()) } else { Err(found) }
    };
    assert_eventually!(60, "the cause", condition("False the check \"overlayfs on the data directory's file system\""));
    let ready = || server.host.command(binary()).args(["ready", "-d"]).arg(server.data_dir()).output().unwrap();
    assert_eq!(ready().status.code(), Some(3));
    let status = server.coracle(&["status"]);
    assert!(status.contains("  Fix    put --data-dir on ext4"), "{status}");
    drop(mounted);
    assert_eventually!(60, "the node starts", condition("True"));
    assert_eventually!(60, "ready", if ready().status.success() { Ok(()) } else { Err(format!("{:?}", ready())) });
}

#[test]
fn with_a_read_only_usr_the_binary_goes_to_opt() {
    let machine = Machine::new();
    machine.publish("1");
    let shell = between("mount -t tmpfs -o ro t /usr/local/bin; mount -t tmpfs t /opt", "test -x /opt/bin/coracle");
    let settings = |folder| [("INSTALL_CORACLE_SKIP_START", "true"), ("INSTALL_CORACLE_BIN_DIR", folder)];
    let output = install(&machine, &shell, &settings(""), &[]).unwrap();
    assert!(output.contains("installed /opt/bin/coracle"), "{output}");
    let named = install(&machine, &shell, &settings("/usr/local/bin"), &[]).unwrap_err();
    assert!(named.contains("/usr/local/bin cannot be written: choose another directory"), "{named}");
}

const SERVICE_ONLY: [(&str, &str); 2] = [("INSTALL_CORACLE_SKIP_SYSTEMD", ""), ("INSTALL_CORACLE_SKIP_START", "true")];

#[test]
fn a_unit_holds_no_agent_token_and_arguments_stay_text() {
    let machine = Machine::new();
    machine.publish("1");
    let shell = [&SYSTEMD[..], &["dash"]].concat();
    let unit = |name: &str| std::fs::read_to_string(machine.path("systemd").join(name)).unwrap();
    for token in [&["--agent-token", "secret"][..], &["--agent-token=secret"]] {
        machine.install(&shell, &SERVICE_ONLY, &[token, &[r"--tls-san=a\n%h$b"]].concat()).unwrap();
        let file = machine.path("data/agent-join-token");
        let start = format!(r"server '--tls-san=a\\n%%h$$b' '--agent-token-file' '{}'", file.display());
        assert!(unit("coracle.service").contains(&start), "{}", unit("coracle.service"));
        assert!(!(unit("coracle.service") + &unit("coracle.service.env")).contains("secret"));
        assert_eq!(file.metadata().unwrap().permissions().mode() & 0o777, 0o600);
        assert_eq!(std::fs::read_to_string(&file).unwrap(), "secret\n");
        std::fs::remove_file(file).unwrap();
    }
    assert!(unit("coracle-pods.service").contains("coracle stop-pods '--data-dir' "));
    let broken = machine.install(&shell, &SERVICE_ONLY, &["--tls-san=a\nExecStartPre=/x"]).unwrap_err();
    assert!(broken.contains("the argument --tls-san holds a line break"), "{broken}");
}

#[test]
fn the_command_variable_is_split_at_blanks_and_line_breaks_outside_of_quotes() {
    let machine = Machine::new();
    machine.publish("1");
    let install = |shell: &[&str], text| {
        machine.install(
            &[&SYSTEMD[..], shell].concat(),
            &[&SERVICE_ONLY[..], &[("INSTALL_CORACLE_EXEC", text)]].concat(),
            &[],
        )
    };
    for shell in [&["dash"][..], &["busybox", "sh"]] {
        install(shell, "server \\\n  --a='b=c<1 *'\r\n--dd \"e_'f\" `g`\n").unwrap();
        let unit = std::fs::read_to_string(machine.path("systemd/coracle.service")).unwrap();
        assert!(unit.contains(r"coracle server '--a=b=c<1 *' '--dd' 'e_'\''f' '`g`' "), "{unit}");
        assert!(install(shell, "server 'a").unwrap_err().contains("is not closed"));
    }
}

#[test]
fn openrc_gets_a_service_with_the_same_arguments_and_environment() {
    let machine = Machine::new();
    machine.publish("1");
    let before = "mount -t tmpfs t /run; mkdir /run/openrc /run/bin /run/u /run/w; PATH=/run/bin:$PATH
        mount -t overlay -o lowerdir=/etc,upperdir=/run/u,workdir=/run/w overlay /etc
        printf '#!/bin/sh\\necho \"$@\" >>/run/calls\\n' >/run/bin/rc-update; chmod +x /run/bin/rc-update
        ln -s rc-update /run/bin/rc-service";
    // openrc-run sources both files and evaluates the arguments.
    let after = "cat /run/calls; env -i sh -c '. /etc/conf.d/coracle; . /etc/init.d/coracle
        eval printf \"[%s]\" \"$command_args\"; printenv CORACLE_NODE_NAME'";
    let settings = [&SERVICE_ONLY[..], &[("CORACLE_NODE_NAME", "$n \"1\"")]].concat();
    let output = install(&machine, &between(before, after), &settings, &["--tls-san=it's $(x)"]).unwrap();
    assert!(output.ends_with("add coracle default\n[server][--tls-san=it's $(x)]$n \"1\""), "{output}");
}

#[test]
fn the_installer_keeps_earlier_settings_until_they_are_replaced_or_unset() {
    let machine = Machine::new();
    machine.publish("1");
    let install = |settings: &[(&str, &str)], args: &[&str]| {
        let shell = [&SYSTEMD[..], &["dash"]].concat();
        machine.install(&shell, &[&SERVICE_ONLY[..], settings].concat(), args).unwrap();
        let read = |name: &str| std::fs::read_to_string(machine.path("systemd").join(name)).unwrap();
        let unit = read("coracle-agent.service");
        let flags = unit.lines().find_map(|line| line.split_once("/coracle agent ")).unwrap().1;
        (flags.trim_end().to_owned(), read("coracle-agent.service.env"))
    };
    let server = "--server=https://127.0.0.1:6443";
    let odd = r#"--node-label=it's "$a" \n %h `b`"#;
    let first = install(
        &[("CORACLE_NODE_NAME", odd)],
        &["agent", server, odd, "-i", "127.0.0.2", "--kubelet-arg", "--max-pods=9", "--kubelet-arg=v=1"],
    );
    assert_eq!(install(&[], &[]), first);
    assert_eq!(install(&[("CORACLE_NODE_NAME", "")], &[odd]), first);

    let changes = ["--unset", "node-label", "--kubelet-arg=v=2", "--node-name=b"];
    let (flags, variables) = install(&[("CORACLE_NODE_IP", "127.0.0.3")], &changes);
    assert_eq!(flags, format!("'{server}' '--kubelet-arg' '--max-pods=9' '--kubelet-arg=v=2' '--node-name=b'"));
    assert!(!variables.contains("CORACLE_NODE_NAME"), "{variables}");

    let (flags, variables) = install(&[], &["--reset-settings", server]);
    assert_eq!(flags, format!("'{server}'"));
    assert!(!variables.contains("CORACLE_NODE_IP"), "{variables}");
}

#[test]
fn without_a_service_manager_the_installer_finds_the_earlier_data_directory() {
    let machine = Machine::new();
    machine.publish("1");
    // A run that lost the directory must not write into the host's.
    let shell = between("mount -t tmpfs t /var/lib; unset CORACLE_DATA_DIR", ":");
    let data_dir = format!("--data-dir={}", machine.path("data").display());
    install(&machine, &shell, &[], &[&data_dir, "--disable-agent"]).unwrap();
    install(&machine, &shell, &[], &["--tls-san=a"]).unwrap();
    let start = std::fs::read_to_string(machine.path("data/server/start")).unwrap();
    assert!(start.starts_with(&format!("'{data_dir}' '--disable-agent' '--tls-san=a' \n")), "{start}");
}

#[test]
fn a_second_installation_needs_no_token_but_a_command_that_it_understands() {
    let machine = Machine::new();
    machine.publish("1");
    let install = |settings: &[(&str, &str)], args: &[&str]| {
        let shell = [&SYSTEMD[..], &["dash"]].concat();
        machine.install(&shell, &[&SERVICE_ONLY[..], settings].concat(), args)
    };
    install(&[("CORACLE_URL", "https://127.0.0.1:6443"), ("CORACLE_TOKEN", "secret")], &[]).unwrap();
    std::fs::remove_file(machine.path("data/join-token")).unwrap();
    install(&[], &[]).unwrap();

    let unit = machine.path("systemd/coracle-agent.service");
    let original = std::fs::read_to_string(&unit).unwrap();
    for (from, to, problem) in [
        ("/coracle agent", "/coracle agent $EXTRA", "uses a variable"),
        ("ExecStart=", "ExecStart=/usr/bin/nice -n 5 ", "does not start with"),
    ] {
        std::fs::write(&unit, original.replace(from, to)).unwrap();
        assert!(install(&[], &[]).unwrap_err().contains(problem), "{to}");
        install(&[], &["agent", "--reset-settings"]).unwrap();
        assert_eq!(std::fs::read_to_string(&unit).unwrap(), original);
    }
}
