//! Every task of the registry panics in a running cluster. A task that these stories do not reach fails them.
//!
//! Only a build with debug assertions can inject panics, so they ignore `CORACLE_BIN`.

use std::fs;

use coracle_tasks::{Critical, Task, injection};

use super::hosts::{Cluster, Host, Role};
use crate::assert_eventually;
use crate::harness::container_of;
pub(super) use crate::harness::shows;

const SERVER: usize = 0;
const TIMEOUT: u64 = 180;

const SERVICE: &str = "
apiVersion: v1
kind: Service
metadata: {name: NAME}
spec: {selector: {app: NAME}, ports: [{port: 8080}]}
---
apiVersion: networking.k8s.io/v1
kind: Ingress
metadata: {name: web}
spec: {defaultBackend: {service: {name: NAME, port: {number: 8080}}}}
";

const POD: &str = "
apiVersion: v1
kind: Pod
metadata: {name: NAME, labels: {app: NAME}}
spec:
  nodeSelector: {kubernetes.io/hostname: s1}
  terminationGracePeriodSeconds: 1
  containers:
  - {name: c, image: coracle.local/hello, readinessProbe: {tcpSocket: {port: 8080}, periodSeconds: 1}}
";

/// It waits for a signer that does not exist.
const CERTIFIED_POD: &str = "
apiVersion: v1
kind: Pod
metadata: {name: certified}
spec:
  nodeName: s1
  containers: [{name: c, image: coracle.local/hello, volumeMounts: [{name: v, mountPath: /v}]}]
  volumes: [{name: v, projected: {sources: [{podCertificate: {signerName: a.b/c, keyType: ED25519, keyPath: key}}]}}]
";

pub(super) fn new_cluster() -> Option<Cluster> {
    if !cfg!(debug_assertions) {
        coracle_golden::skip("panics can be injected only with debug assertions; use tests/run");
    }
    cfg!(debug_assertions).then(Cluster::empty)
}

pub(super) fn add(cluster: &mut Cluster, role: Role, flags: &[&str]) -> usize {
    let index = cluster.add(role, flags);
    let host = &mut cluster.hosts[index];
    host.program = Some(env!("CARGO_BIN_EXE_coracle").into());
    fs::create_dir_all(host.data_dir().join(injection::FOLDER)).unwrap();
    index
}

fn inject(host: &Host, task: &str) {
    fs::write(host.data_dir().join(injection::FOLDER).join(task), "").unwrap();
}

/// The output of `coracle status`, whatever its exit status.
pub(super) fn status(cluster: &Cluster) -> Result<String, String> {
    Ok(cluster.hosts[SERVER].status())
}

pub(super) fn field(cluster: &Cluster, object: &str, path: &str) -> Result<String, String> {
    cluster.kubectl(SERVER, &["get", object, "-o", &format!("jsonpath={{{path}}}")])
}

fn readiness(cluster: &Cluster, object: &str) -> Result<String, String> {
    field(cluster, object, r#".status.conditions[?(@.type=="Ready")].status"#)
}

fn failures(cluster: &Cluster, tasks: &[Task]) -> Vec<u64> {
    let metrics = cluster.kubectl(SERVER, &["get", "--raw", "/metrics"]).unwrap();
    let count = |task: &Task| {
        let series = format!("coracle_task_failures_total{{task=\"{}\"}} ", task.name());
        metrics.lines().find_map(|line| line.strip_prefix(&series)).map_or(0, |count| count.parse().unwrap())
    };
    tasks.iter().map(count).collect()
}

fn wait_for_failures(cluster: &Cluster, tasks: &[Task], at_least: u64) {
    assert_eventually!(TIMEOUT, format!("{at_least} failures of each task"), {
        let counts = tasks.iter().zip(failures(cluster, tasks));
        let missing: Vec<_> = counts.filter(|(_, count)| *count < at_least).collect();
        missing.is_empty().then_some(()).ok_or(format!("{missing:?}"))
    });
}

pub(super) fn create_pod(cluster: &Cluster, name: &str) {
    assert_eventually!(TIMEOUT, "pods are admitted", field(cluster, "serviceaccount/default", ".kind"));
    cluster.apply(SERVER, &POD.replace("NAME", name));
}

pub(super) fn delete_pod(cluster: &Cluster, name: &str) {
    cluster.kubectl(SERVER, &["delete", "pod", name, &format!("--timeout={TIMEOUT}s")]).unwrap();
}

/// The uid of a pod and the process of its container, once it is ready.
fn running(cluster: &Cluster, name: &str) -> (String, u32) {
    let pod = format!("pod/{name}");
    shows("True", || readiness(cluster, &pod));
    let uid = field(cluster, &pod, ".metadata.uid").unwrap();
    let pid = container_of(&uid).unwrap();
    (uid, pid)
}

/// A new pod responds through its Service, and through the ingress proxy.
pub(super) fn publish(cluster: &Cluster, name: &str) {
    create_pod(cluster, name);
    cluster.apply(SERVER, &SERVICE.replace("NAME", name));
    running(cluster, name);
    let service = field(cluster, &format!("service/{name}"), ".spec.clusterIP").unwrap();
    shows(name, || cluster.fetch(SERVER, &format!("http://{service}:8080/")));
    shows(name, || cluster.fetch(SERVER, &format!("http://{}/", cluster.hosts[SERVER].address)));
}

/// Its hook would outlast the timeout of the deletion.
fn pod_whose_worker_keeps_failing_ends_without_hooks(cluster: &Cluster) {
    let hook = "name: c, lifecycle: {preStop: {sleep: {seconds: 3600}}},";
    let pod = POD.replace("NAME", "failing").replace("GracePeriodSeconds: 1", "GracePeriodSeconds: 3600");
    cluster.apply(SERVER, &pod.replace("name: c,", hook));
    running(cluster, "failing");
    let fail = || {
        let count = || cluster.hosts[SERVER].log().matches("default/failing\" cause").count();
        let before = count();
        inject(&cluster.hosts[SERVER], Task::PodWorker.name());
        assert_eventually!(TIMEOUT, "the worker fails", (count() > before).then_some(()).ok_or(String::new()));
    };
    for generation in [2, 3] {
        fail();
        let patch = format!(r#"{{"spec": {{"activeDeadlineSeconds": {}}}}}"#, 9000 - generation);
        cluster.kubectl(SERVER, &["patch", "pod/failing", "-p", &patch]).unwrap();
        shows(&generation.to_string(), || field(cluster, "pod/failing", ".status.observedGeneration"));
    }
    cluster.kubectl(SERVER, &["delete", "pod/failing", "--wait=false"]).unwrap();
    shows("4", || field(cluster, "pod/failing", ".status.observedGeneration"));
    fail();
    shows("NotFound", || field(cluster, "pod/failing", ".kind"));
}

#[test]
fn each_task_that_panics_is_reported_and_the_cluster_works_on() {
    use Task::*;
    let Some(mut cluster) = new_cluster() else { return };
    let flags = ["--metrics-bind-address=127.0.0.1", "--api-address=10.80.0.200", "--audit-log-path=-"];
    add(&mut cluster, Role::Server, &flags);
    let sink = cluster.client(SERVER, || async { std::net::TcpListener::bind("127.0.0.1:0") }).join().unwrap().unwrap();
    let webhook = tempfile::NamedTempFile::new().unwrap();
    let config = format!(
        "clusters: [{{name: a, cluster: {{server: 'http://{}'}}}}]\ncontexts: [{{name: a, context: {{cluster: a}}}}]\ncurrent-context: a",
        sink.local_addr().unwrap()
    );
    fs::write(&webhook, config).unwrap();
    cluster.hosts[SERVER].flags.push(format!("--audit-webhook-config-file={}", webhook.path().display()));
    cluster.hosts[SERVER].flags.push(format!("--alert-url=http://{}/api/v2/alerts", sink.local_addr().unwrap()));
    let except = |all: &[Task], some: &[Task]| -> Vec<Task> {
        all.iter().copied().filter(|task| !some.contains(task)).collect()
    };

    // At their start. The exceptions follow below; unit tests cover the last two.
    let tasks = except(Task::ALL, &[ServerPool, InformerHandler, OwnNode, Quarantine, Task::BlockingWork]);
    tasks.iter().for_each(|task| inject(&cluster.hosts[SERVER], task.name()));
    cluster.start(SERVER);
    cluster.wait_ready(SERVER);
    create_pod(&cluster, "poisonous");
    shows("UnexpectedAdmissionError", || field(&cluster, "pod/poisonous", ".status.reason"));
    delete_pod(&cluster, "poisonous");
    publish(&cluster, "first");
    cluster.apply(SERVER, CERTIFIED_POD);
    wait_for_failures(&cluster, &tasks, 1);
    shows("the task certificates failed", || status(&cluster));

    // In the middle of their work. A second failure also proves the restart.
    let first = running(&cluster, "first");
    let threads =
        [Watchdog, AuditLog, NetworkRecall, KernelNotifications, HostNetwork, Overlay, ServiceProxy, NetworkPolicy];
    let finished = [PodAdmission, AccessConfiguration, Kms, Snapshots, Swap, Cni, RuntimeUpkeep];
    let tasks = except(&except(&tasks, &threads), &finished);
    tasks.iter().for_each(|task| inject(&cluster.hosts[SERVER], task.name()));
    publish(&cluster, "second");
    wait_for_failures(&cluster, &tasks, 2);
    assert_eq!(running(&cluster, "first"), first);
    cluster.kubectl(SERVER, &["logs", "first"]).unwrap();
    delete_pod(&cluster, "first");
    delete_pod(&cluster, "certified");
    pod_whose_worker_keeps_failing_ends_without_hooks(&cluster);

    let agent = add(&mut cluster, Role::Agent, &[]);
    [ServerPool, NodeCertificate].iter().for_each(|task| inject(&cluster.hosts[agent], task.name()));
    cluster.start(agent);
    shows("True", || readiness(&cluster, "node/s1"));
    shows("the task pod-manager failed", || {
        inject(&cluster.hosts[SERVER], PodManager.name());
        field(&cluster, "node/s1", r#".status.conditions[?(@.status=="False")].message"#)
    });
    shows("True", || readiness(&cluster, "node/s1"));
    shows("True", || readiness(&cluster, "node/a1"));
    shows("the task server-pool failed", || status(&cluster));

    // These lose an event and the node, so they come last.
    let (last, (uid, pid)) = ([InformerHandler, OwnNode], running(&cluster, "second"));
    last.iter().for_each(|task| inject(&cluster.hosts[SERVER], task.name()));
    shows("the agent panicked, so the server has no node", || status(&cluster));
    create_pod(&cluster, "third");
    wait_for_failures(&cluster, &last, 1);
    assert_eq!(container_of(&uid), Ok(pid));
    for host in &mut cluster.hosts {
        host.assert_alive();
        let log = host.log();
        assert_eq!(log.lines().find(|line| line.contains("a task failed") && !line.contains("injected into")), None);
    }
}

#[test]
fn each_critical_task_that_panics_ends_the_process_and_pods_keep_running() {
    let Some(mut cluster) = new_cluster() else { return };
    add(&mut cluster, Role::Server, &[]);
    cluster.start(SERVER);
    cluster.wait_ready(SERVER);
    let agent = add(&mut cluster, Role::Agent, &[]);
    inject(&cluster.hosts[agent], Critical::Signals.name());
    cluster.start(agent);
    create_pod(&cluster, "web");
    let pod = running(&cluster, "web");

    // Without a service manager, the process restarts itself once.
    shows("the process restarted because its task signals failed", || status(&cluster));
    inject(&cluster.hosts[SERVER], Critical::Consensus.name());
    shows("the process restarted because its task consensus failed", || status(&cluster));
    cluster.wait_ready(SERVER);
    for host in cluster.hosts.iter_mut().rev() {
        host.stop();
        assert!(!host.log().contains("a task failed"), "a start or a stop counts as a failure:\n{}", host.log());
    }

    for task in Critical::ALL {
        let (index, name) = (if *task == Critical::Signals { agent } else { SERVER }, task.name());
        inject(&cluster.hosts[index], name);
        cluster.start(index);
        let host = &mut cluster.hosts[index];
        let exit =
            assert_eventually!(TIMEOUT, format!("{name} ends the process"), host.exit_status().ok_or(String::new()));
        assert_eq!(exit.code(), Some(70), "{name}");
        let log = host.log();
        let line = log.lines().rfind(|line| line.contains("exiting because a critical task failed"));
        assert!(line.is_some_and(|line| line.contains(name)), "{name}: {line:?}");
    }
    cluster.start(SERVER);
    cluster.wait_ready(SERVER);
    assert_eq!(running(&cluster, "web"), pod);
    delete_pod(&cluster, "web");
}
