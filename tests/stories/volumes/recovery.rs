//! A site is lost, and `coracle recover` brings it back.

use std::io::{BufRead, BufReader};
use std::os::unix::process::CommandExt;
use std::process::{Command, Stdio};

use serde_json::json;

use super::{IDLE, IMAGE, PASSPHRASE, Site, UNSCHEDULED};
use crate::cluster::hosts::Role;
use crate::harness::{output, printed, run};
use crate::recover::{END_OF_COMMANDS, command, printed_for};

/// What the command prints in each of its steps.
const STEPS: [&str; 6] =
    ["Opening", "Unpacking", "The settings are in", "The state of", "waiting for", END_OF_COMMANDS];
const MANIFEST: &str = "{apiVersion: v1, kind: ConfigMap, metadata: {name: from-manifest, namespace: default}}";

impl Site {
    fn recover(&self, passphrase: &str, flags: &[&str]) -> Command {
        let mut recover = command(&self.cluster.hosts[0]);
        recover.args(["recover", &self.path("backups")]).args(flags).env("CORACLE_SNAPSHOT_PASSPHRASE", passphrase);
        recover
    }
}

/// Kills the command and its installer as soon as it reports one of these steps.
fn interrupt(recover: &mut Command, steps: &[&str]) {
    let mut child = recover.process_group(0).stdout(Stdio::piped()).spawn().unwrap();
    let mut output = BufReader::new(child.stdout.take().unwrap());
    // The installer does not end its line while it waits.
    let mut seen = Vec::new();
    while !steps.iter().any(|step| String::from_utf8_lossy(&seen).contains(step)) {
        assert_ne!(
            output.read_until(b' ', &mut seen).unwrap(),
            0,
            "it ended before {steps:?}: {}",
            String::from_utf8_lossy(&seen)
        );
    }
    run(Command::new("kill").args(["-9", "--", &format!("-{}", child.id())]));
    child.wait().unwrap();
}

#[test]
fn one_command_for_each_machine_recovers_a_site_however_often_it_is_killed() {
    let mut site = Site::empty();
    let flags = [
        format!("--backup-to={}", site.path("backups")),
        format!("--snapshot-passphrase-file={}", site.path("passphrase")),
        "--audit".into(),
        "--node-ip=10.80.0.1".into(),
        IMAGE.into(),
        UNSCHEDULED.into(),
    ];
    site.add(Role::Server, &flags, true);
    let [replaced, survivor, lost] = [true, false, false].map(|has_restic| site.add(Role::Agent, &[], has_restic));
    std::fs::write(site.claim("data", "a1").join("orders"), "42").unwrap();
    site.deploy(IDLE, &["data"], &json!({}));
    let spec =
        json!({"nodeName": "a2", "containers": [{"name": "app", "image": "app:1", "command": ["sleep", "100000"]}]});
    site.cluster
        .apply(0, &json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "till"}, "spec": spec}).to_string());
    site.kubectl("wait pod/till --for=condition=Ready --timeout=120s");
    let manifests = site.cluster.hosts[0].data_dir().join("server/manifests");
    std::fs::create_dir_all(&manifests).unwrap();
    std::fs::write(manifests.join("own.yaml"), MANIFEST).unwrap();
    site.volume("backup");
    site.cluster.hosts[0].coracle(&["snapshot", "save"]).unwrap();
    let refusal = output(&mut site.recover(PASSPHRASE, &[])).unwrap_err();
    assert!(refusal.contains("belongs to a cluster"), "{refusal}");

    [0, replaced, lost].into_iter().for_each(|host| site.destroy(host));
    std::fs::remove_file(site.path("passphrase")).unwrap();
    let new = site.cluster.add(Role::Server, &[]);
    site.cluster.hosts.swap(0, new);
    site.cluster.hosts[0].config = site.cluster.hosts[0].dir.join("config.yaml");
    let (data_dir, config) = (site.cluster.hosts[0].data_dir(), site.cluster.hosts[0].config.clone());
    let refusal = output(&mut site.recover("another passphrase", &[])).unwrap_err();
    assert!(refusal.contains("nothing was changed"), "{refusal}");
    assert!(!data_dir.exists());
    assert!(!config.exists());

    for step in 0..STEPS.len() {
        interrupt(&mut site.recover(PASSPHRASE, &[]), &STEPS[step..]);
    }
    let result = site.recover("", &["--timeout=1s"]).output().unwrap();
    let text = String::from_utf8_lossy(&result.stdout).into_owned();
    assert!(!result.status.success(), "{text}");
    assert!(text.contains("Not ready: Deployment default/app: 0 of 1 pods are ready"), "{result:?}");
    assert!(text.contains("Not ready: Pod default/till: its node a2 has not reported"), "{text}");
    let states = site.kubectl(r#"get nodes -o jsonpath={..conditions[?(@.type=="Ready")].status}"#);
    assert_eq!(states, "Unknown Unknown Unknown True");

    let (token, mut arguments) = printed_for(&text, "a1");
    arguments.push("--image-gc-high-threshold=100");
    run(command(&site.cluster.hosts[replaced]).env("CORACLE_TOKEN", token).args(arguments));
    let url = text.lines().find_map(|line| line.split_once("coracle member locate ")).unwrap().1;
    site.cluster.hosts[survivor].coracle(&["member", "locate", url]).unwrap();
    let text = printed(&mut site.recover("", &["--lost=a3", "--timeout=3m"]));
    assert!(text.contains("its applications are ready"), "{text}");
    assert_eq!(site.kubectl("get nodes -o jsonpath={.items[*].metadata.name}"), "a1 a2 s1");
    assert_eq!(std::fs::read_to_string(site.folder("data").join("orders")).unwrap(), "42");
    assert_eq!(std::fs::read_to_string(data_dir.join("server/manifests/own.yaml")).unwrap(), MANIFEST);
    let audit = printed(
        Command::new("grep")
            .args(["-rl", r#""name":"till".*"responseStatus":{[^}]*201"#])
            .arg(data_dir.join("server/logs")),
    );
    assert!(audit.contains("audit"), "the audit log lacks the creation of the pod: {audit}");
    let settings = std::fs::read_to_string(config).unwrap();
    assert!(settings.contains("volume-backup-image"), "{settings}");
    assert!(!settings.contains("node-ip"), "{settings}");
    assert!(site.status()["backup"]["point"].is_object(), "the point of the recovery is forgotten");
    site.cluster.hosts[0].coracle(&["snapshot", "save", "--name=later"]).unwrap();
    let newest = site.cluster.hosts[0].coracle(&["snapshot", "verify", &site.path("backups")]).unwrap();
    assert!(newest.contains("later-s1-"), "a second recovery would take: {newest}");
}
