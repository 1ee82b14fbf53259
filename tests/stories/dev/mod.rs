//! `coracle dev`: throw-away clusters on a machine that is itself a set of namespaces.

mod choice;
mod crashes;
mod images;
pub mod machine;
mod online;
mod rounds;

use self::machine::{Machine, assert_same};
use crate::assert_eventually;
use crate::harness::Host;

/// A web server with a volume of its own and one of the node, behind an Ingress.
pub const APPLICATION: &str = r#"
kubectl apply -f - <<END
---
{apiVersion: v1, kind: PersistentVolumeClaim, metadata: {name: data},
  spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Mi}}}}
---
{apiVersion: apps/v1, kind: Deployment, metadata: {name: web}, spec: {selector: {matchLabels: {app: web}},
  template: {metadata: {labels: {app: web}}, spec: {
    containers: [{name: web, image: coracle.local/hello, resources: {limits: {memory: 64Mi}},
      volumeMounts: [{name: data, mountPath: /data}, {name: node, mountPath: /node}]}],
    volumes: [{name: data, persistentVolumeClaim: {claimName: data}},
      {name: node, hostPath: {path: /var/lib/of-the-pod, type: DirectoryOrCreate}}]}}}}
END
kubectl expose deployment web --port 80 --target-port 8080
kubectl create ingress web --rule '/*=web:80'
"#;
pub const FETCH: &str = "curl -fsS --max-time 5 http://127.0.0.1:8080/";

/// What sudo sets for a user with the ID 4321.
const SUDO: &str = "SUDO_UID=4321 SUDO_GID=4321 SUDO_HOME=$HOME HOME=/nonexistent";

#[test]
fn an_offline_cluster_serves_an_application_and_changes_nothing_of_its_machine() {
    let host = Host::new();
    let machine = Machine::on(&host);
    machine.run(
        "mkdir -p /etc/coracle shared; echo 'not: [valid' >/etc/coracle/config.yaml; echo from the host >shared/file
        kubectl config set-context work; kubectl config use-context work; chown -R 4321:4321 home",
    );
    let kubeconfig = machine.run("kubectl config view");
    let network = machine.network();
    let before = machine.state();

    let flags = "--offline --publish 8080:80 --mount shared:/mnt/shared:ro -- --node-label from=flag";
    machine.run(&format!("{SUDO} CORACLE_NODE_NAME=wrong K3S_NODE_NAME=wrong coracle dev up {flags}"));

    let ready = "{.items[*].metadata.name} {.items[*].status.conditions[?(@.type==\"Ready\")].status}";
    assert_eq!(
        machine.run(&format!("coracle kubectl get nodes -l from=flag -o 'jsonpath={ready}'")),
        "dev-server-1 True"
    );
    assert_eq!(machine.run("kubectl get storageclass,ingressclass -o name | wc -l"), "3");
    machine.run("coracle dev exec server-1 busybox nslookup -type=a kubernetes.default.svc.cluster.local 10.43.0.10");
    machine.run(APPLICATION);
    assert!(machine.eventually(FETCH).starts_with("Hello from web-"));
    assert_eq!(machine.run("stat -c '%u %a' home/.kube/config"), "4321 600");
    let status = assert_eventually!(120, "nothing is wrong", {
        let status = machine.try_run("coracle dev exec dev-server-1 -- coracle status")?;
        if status.starts_with("Nothing is wrong.") { Ok(status) } else { Err(status) }
    });
    assert!(!status.contains("backup"), "the volume of a throw-away cluster needs none: {status}");
    assert_eq!(machine.run("coracle dev exec server-1 sh -c 'exit 7' || echo $?"), "7");
    assert_eq!(machine.run("coracle dev exec server-1 cat /mnt/shared/file"), "from the host");
    machine.assert_fails("coracle dev exec server-1 touch /mnt/shared/file", "Read-only");
    machine.assert_fails("coracle dev exec server-1 test -w /usr -o -e /dev/watchdog -o -e \"$DIR\"", "");
    assert_same(&network, &machine.network());

    machine
        .run("coracle dev exec server-1 sh -c 'cd /var/lib/coracle/storage/pvc-*; echo kept >file'; coracle dev stop");
    assert_eq!(machine.clusters()[0]["state"], "stopped");
    assert!(machine.cgroups("dev").is_empty());
    machine.assert_fails("coracle dev kill server-1", "coracle dev start dev");
    machine.run("coracle dev start");
    assert_eq!(machine.eventually("kubectl exec deployment/web -- cat /data/file"), "kept");

    assert!(machine.run("coracle dev down").ends_with("Select another one with `kubectl config use-context`."));
    machine.assert_no_trace_of("dev", &before);
    assert_eq!(machine.run("kubectl config current-context"), "coracle-dev");
    machine.run("kubectl config use-context work");
    assert_eq!(machine.run("kubectl config view"), kubeconfig);
}

#[test]
fn the_kubeconfig_keeps_working_while_nodes_are_killed_cut_off_and_healed() {
    let host = Host::new();
    let machine = Machine::on(&host);
    machine.run("coracle dev up shop --offline --servers 3 --agents 1");

    machine.run("coracle dev kill shop-server-1");
    machine.eventually(
        r#"kubectl run web --image coracle.local/hello --overrides '{"spec": {"nodeName": "shop-agent-1"}}'"#,
    );
    machine.run("kubectl wait pod/web --for condition=Ready --timeout 120s");
    assert!(machine.run("coracle dev ls").ends_with("The node shop-server-1 is killed."));
    machine.assert_fails("coracle dev exec server-1 true", "coracle dev heal shop-server-1");

    machine.run("coracle dev heal server-1; coracle dev cut server-2");
    let server = machine.clusters()[0]["nodes"][1]["address"].as_str().unwrap().to_owned();
    let ping = format!("coracle dev exec agent-1 busybox ping -c 1 -W 1 {server}");
    machine.assert_fails(&ping, "100% packet loss");
    machine.eventually("kubectl --request-timeout 5s annotate --overwrite pod/web written=without-server-2");
    machine.run("coracle dev heal server-2");
    machine.eventually(&ping);

    let agent = machine.clusters()[0]["nodes"][3]["pid"].clone();
    let pod = machine.run(&format!("pgrep --ns {agent} --nslist cgroup --exact coracle-shim"));
    let container = machine.run(&format!("pgrep --parent {pod} --exact hello"));
    machine.run("coracle dev kill agent-1");
    machine.assert_fails(&format!("kill -0 {container}"), "No such process");
    machine.run("coracle dev heal agent-1");
    assert_eq!(machine.eventually("kubectl exec web -- echo back"), "back");
}

#[test]
fn the_kubeconfig_keeps_working_while_a_server_hangs() {
    let host = Host::new();
    let machine = Machine::on(&host);
    machine.run("coracle dev up --offline --servers 3");
    let node = machine.clusters()[0]["nodes"][0]["pid"].clone();

    machine.run(&format!("kill -STOP $(pgrep --parent {node})"));

    machine.eventually("kubectl --request-timeout 10s annotate --overwrite namespace/default written=without-server-1");
}

#[test]
fn a_server_that_was_removed_gets_no_connections_and_is_not_awaited() {
    let host = Host::new();
    let machine = Machine::on(&host);
    machine.run("coracle dev up --offline --servers 3");
    machine.run("coracle dev exec server-2 coracle member remove dev-server-1");
    assert_eq!(machine.eventually("kubectl get --raw /readyz"), "ok");
    machine.eventually("coracle dev ls | grep 'dev-server-1 was removed'");
    machine.run("coracle dev stop");

    let output = machine.run("coracle dev start 2>&1");

    assert!(output.contains("the server dev-server-1 was removed"), "{output}");
    assert!(output.contains("The cluster dev is ready"), "{output}");
}

#[test]
fn a_cluster_that_cannot_be_created_is_explained_and_leaves_nothing() {
    let host = Host::new();
    let machine = Machine::on(&host);
    let _taken = host.listen_inside("127.0.0.1:8080");
    machine.run("mkdir clusters/other; touch clusters/other/file; echo 'kind: Pod' >pod.yaml");
    machine.run("mkdir -m 700 private; ln -s \"$DIR/private/config\" home/link; chown -h 4321 home home/link");
    let before = machine.state();

    for (arguments, expected) in [
        ("up ../x", "lowercase letters"),
        ("up --servers 0", "1..=7"),
        ("up --publish 80/udp", "such as 8080:80"),
        ("up --mount missing", "missing cannot be read"),
        ("up -- --data-dir /var/lib/coracle", "--data-dir cannot be passed"),
        ("up --publish 8080:80", "cannot listen on 127.0.0.1:8080"),
        ("up --agents 1 -- --no-such-flag", "--no-such-flag"),
        ("up --timeout 1s -- --container-runtime-endpoint /run/missing.sock", "not ready within --timeout 1s"),
        ("up --kubeconfig /etc/coracle/coracle.yaml", "the kubeconfig that the server writes"),
        ("up --no-wait --kubeconfig pod.yaml", "expected a kubeconfig"),
        ("up --dir /tmp", "writable only by root"),
        ("up other", "is not a throw-away cluster"),
        ("down other", "is not a throw-away cluster"),
        ("start", "there is no cluster dev"),
        ("cut server-1", "there is no node"),
    ] {
        machine.assert_fails(&format!("coracle dev {arguments}"), expected);
        machine.assert_no_trace_of("dev", &before);
    }
    machine
        .assert_fails(&format!("{SUDO} coracle dev up --no-wait --kubeconfig \"$DIR/home/link\""), "ID 4321 may not");
    assert_eq!(machine.run("ls private"), "");
    assert_eq!(machine.run("coracle dev down"), "There is no cluster dev. `coracle dev ls` lists the clusters.");
}
