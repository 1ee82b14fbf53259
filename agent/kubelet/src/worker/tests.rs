//! Stories of pods on a node without a kernel. The clock is paused: waiting costs nothing.

use std::time::Duration;

use coracle_runtime::fake::CrashPoint;
use serde_json::{Value, json};
use tokio::time::Instant;

use crate::testing::TestNode;

fn container(name: &str) -> Value {
    json!({"name": name, "image": "app"})
}

fn exec(command: &str) -> Value {
    json!({"exec": {"command": command.split(' ').collect::<Vec<_>>()}})
}

impl TestNode {
    fn phase(&self, pod: &str) -> String {
        self.status(pod).phase.unwrap_or_default()
    }

    fn is_ready(&self, pod: &str) -> bool {
        self.status(pod).container_statuses.iter().flatten().all(|status| status.ready) && self.phase(pod) == "Running"
    }

    /// `state.waiting.reason` of the first container.
    fn waits_for(&self, pod: &str) -> Option<String> {
        let status = self.status(pod).container_statuses?.into_iter().next()?;
        status.state?.waiting?.reason
    }

    fn called(&self, call: &str) -> bool {
        self.runtime.calls().iter().any(|known| known == call)
    }

    fn count(&self, call: &str) -> usize {
        self.runtime.calls().iter().filter(|known| *known == call).count()
    }

    async fn delete(&self, pod: &str, grace: u64) {
        self.api.delete_pod(pod, grace);
        self.until("nothing is left of the pod", |node| {
            node.runtime.is_empty() && node.statuses.read().is_empty() && node.api.pod(pod).is_none()
        })
        .await;
        let folders = std::fs::read_dir(&self.context.volumes.pods_dir).unwrap().count();
        assert_eq!(folders, 0, "its folder is gone");
    }
}

#[tokio::test(start_paused = true)]
async fn a_pod_runs_and_goes() {
    let node = TestNode::new();
    node.start("p", json!({"containers": [container("a"), container("b")]}));
    node.until("running", |node| node.is_ready("p")).await;
    assert_eq!(node.runtime.running_containers(), ["a", "b"]);
    assert_eq!(node.status("p").pod_ip.as_deref(), Some("10.42.0.1"));
    node.delete("p", 30).await;
}

#[tokio::test(start_paused = true)]
async fn a_container_that_fails_restarts_at_once_and_then_waits_longer_each_time() {
    let node = TestNode::new();
    node.runtime.exits_at_once("a", Some(1));
    let begun = Instant::now();
    node.start("p", json!({"containers": [container("a")]}));
    let mut starts = Vec::new();
    for count in 1..=5 {
        node.until("started again", |node| node.count("start a") >= count).await;
        starts.push(begun.elapsed().as_secs());
    }
    assert_eq!(starts, [0, 0, 10, 30, 70]);
    node.until("the delay shows", |node| node.waits_for("p").as_deref() == Some("CrashLoopBackOff")).await;
    node.runtime.exits_at_once("a", None);
    node.until("running again", |node| node.is_ready("p")).await;
    assert_eq!(node.status("p").container_statuses.unwrap()[0].restart_count, 5);
}

#[tokio::test(start_paused = true)]
async fn a_job_that_is_done_is_not_started_again() {
    let node = TestNode::new();
    node.start("p", json!({"restartPolicy": "OnFailure", "containers": [container("a")]}));
    node.until("running", |node| node.is_ready("p")).await;
    node.runtime.exit("a", 1);
    node.until("running again", |node| node.count("start a") == 2 && node.is_ready("p")).await;
    node.runtime.exit("a", 0);
    node.until("done", |node| node.phase("p") == "Succeeded").await;
    assert_eq!((node.count("start a"), node.runtime.ready_sandboxes()), (2, 0));
}

#[tokio::test(start_paused = true)]
async fn a_finished_pod_is_packed_and_loses_nothing() {
    let mut node = TestNode::new();
    node.runtime.exits_at_once("a", Some(0));
    node.start("p", json!({"restartPolicy": "Never", "containers": [{"name": "a", "image": "app", "args": ["x"]}]}));
    node.until("done", |node| node.phase("p") == "Succeeded").await;
    for agent in ["first", "restarted"] {
        let path = "/api/v1/namespaces/default/pods/p";
        let mut pod = node.api.get(path).unwrap();
        pod["metadata"]["labels"] = json!({"agent": agent});
        node.api.put(path, pod);
        let is_packed = |one: &super::Published| {
            one.packed.is_some() && one.is_reported && json!(one.pod.metadata.labels)["agent"] == agent
        };
        node.until("packed", |node| node.statuses.read().values().any(is_packed)).await;
        let published = node.statuses.read()["uid-p"].clone();
        assert!(published.pod.spec.as_ref().unwrap().containers.is_empty());
        let spec = node.api.pod("p").unwrap().spec;
        assert_eq!(published.whole_pod().spec, spec);
        let copy = coracle_volumes::pod_copy::load_copy(&node.context.pod_dir(&published.pod)).unwrap();
        assert_eq!(copy.spec, spec);
        assert_eq!((node.phase("p").as_str(), node.count("start a")), ("Succeeded", 1));
        if agent == "first" {
            node = node.restart();
        }
    }
    node.delete("p", 30).await;
}

#[tokio::test(start_paused = true)]
async fn an_image_that_cannot_be_pulled_is_tried_again_and_says_why() {
    let node = TestNode::new();
    node.start("p", json!({"containers": [{"name": "a", "image": "missing/app"}]}));
    node.until("refused", |node| node.waits_for("p").as_deref() == Some("ErrImagePull")).await;
    node.until("waiting", |node| node.waits_for("p").as_deref() == Some("ImagePullBackOff")).await;
    node.delete("p", 0).await;
}

#[tokio::test(start_paused = true)]
async fn a_deleted_pod_gets_its_hook_its_signal_and_its_grace() {
    let node = TestNode::new();
    let hook = json!({"preStop": exec("sleep 5")});
    node.start("p", json!({"containers": [{"name": "a", "image": "app", "lifecycle": hook}]}));
    node.until("running", |node| node.is_ready("p")).await;
    node.runtime.ignores_signals("a");
    let begun = Instant::now();
    node.delete("p", 30).await;
    assert!(node.called("exec a sleep 5") && node.called("stop a 25"), "{:?}", node.runtime.calls());
    assert_eq!(begun.elapsed().as_secs(), 30);
}

#[tokio::test(start_paused = true)]
async fn a_command_that_outlasts_the_grace_period_is_a_failed_hook_and_a_sleep_is_not() {
    for (hook, fails) in [(exec("sleep 60"), true), (json!({"sleep": {"seconds": 30}}), false)] {
        let node = TestNode::new();
        node.start("p", json!({"containers": [{"name": "a", "image": "app", "lifecycle": {"preStop": hook}}]}));
        node.until("running", |node| node.is_ready("p")).await;
        node.delete("p", 5).await;
        tokio::time::sleep(Duration::from_secs(5)).await;
        assert_eq!(node.api.events().iter().any(|event| event.starts_with("FailedPreStopHook")), fails);
    }
}

#[tokio::test(start_paused = true)]
async fn a_second_deletion_with_less_grace_hurries() {
    let node = TestNode::new();
    node.start("p", json!({"containers": [container("a")]}));
    node.until("running", |node| node.is_ready("p")).await;
    node.runtime.ignores_signals("a");
    node.api.delete_pod("p", 600);
    node.until("stopping", |node| node.called("stop a 600")).await;
    let begun = Instant::now();
    node.delete("p", 1).await;
    assert!(begun.elapsed() < Duration::from_secs(10), "{:?}", begun.elapsed());
}

#[tokio::test(start_paused = true)]
async fn a_container_is_ready_soon_after_its_program_is() {
    let node = TestNode::new();
    node.runtime.fail("exec a ready", Some("not yet"));
    let container = json!({"name": "a", "image": "app", "readinessProbe": exec("ready")});
    node.start("p", json!({"containers": [container]}));
    node.until("running", |node| node.phase("p") == "Running").await;
    tokio::time::sleep(Duration::from_millis(500)).await;
    assert!(!node.is_ready("p"));
    node.runtime.fail("exec a ready", None);
    let begun = Instant::now();
    node.until("ready", |node| node.is_ready("p")).await;
    assert!(begun.elapsed() < Duration::from_secs(1), "not a period of 10 s: {:?}", begun.elapsed());
    node.runtime.fail("exec a ready", Some("no more"));
    node.until("not ready", |node| !node.is_ready("p")).await;
    assert_eq!(node.count("start a"), 1, "a readiness probe restarts nothing");
}

#[tokio::test(start_paused = true)]
async fn liveness_is_probed_after_the_start_and_a_dead_container_is_replaced() {
    let node = TestNode::new();
    node.runtime.fail("exec a started", Some("not yet"));
    node.runtime.fail("exec a alive", Some("no"));
    let (mut startup, liveness) = (exec("started"), exec("alive"));
    startup["failureThreshold"] = json!(100);
    let container = json!({"name": "a", "image": "app", "startupProbe": startup, "livenessProbe": liveness});
    node.start("p", json!({"containers": [container]}));
    node.until("probed", |node| node.count("exec a started") == 3).await;
    assert!(!node.called("exec a alive"));
    assert_eq!(node.status("p").container_statuses.unwrap()[0].started, Some(false));
    node.runtime.fail("exec a started", None);
    node.until("replaced", |node| node.count("start a") == 2).await;
    let calls = node.runtime.calls();
    let before = calls.iter().take_while(|call| *call != "stop a 30").filter(|call| *call == "exec a alive").count();
    assert_eq!(before, 3, "the default threshold");
    node.until("said", |node| node.api.events().iter().any(|event| event.contains("failed liveness probe"))).await;
}

#[tokio::test(start_paused = true)]
async fn init_containers_run_in_order_and_sidecars_end_last() {
    let node = TestNode::new();
    node.runtime.exits_at_once("first", Some(0));
    node.runtime.exits_at_once("second", Some(0));
    let sidecar = json!({"name": "sidecar", "image": "app", "restartPolicy": "Always"});
    let init = json!([container("first"), sidecar, container("second")]);
    node.start("p", json!({"initContainers": init, "containers": [container("main")]}));
    node.until("running", |node| node.is_ready("p")).await;
    node.delete("p", 30).await;
    let order = ["start first", "start sidecar", "start second", "start main", "stop main 30", "stop sidecar 30"];
    let calls = node.runtime.calls();
    assert_eq!(calls.iter().filter(|call| order.contains(&call.as_str())).collect::<Vec<_>>(), order);
}

#[tokio::test(start_paused = true)]
async fn a_pod_whose_sandbox_is_lost_gets_another() {
    let node = TestNode::new();
    node.start("p", json!({"containers": [container("a")]}));
    node.until("running", |node| node.is_ready("p")).await;
    node.runtime.lose_sandboxes();
    node.until("running again", |node| node.count("start a") == 2 && node.is_ready("p")).await;
    assert_eq!(node.runtime.ready_sandboxes(), 1);
}

#[tokio::test(start_paused = true)]
async fn an_init_container_that_runs_again_is_shown_so_only_where_the_api_allows_it() {
    for (policy, state) in [("OnFailure", "terminated"), ("Always", "running")] {
        let node = TestNode::new();
        node.runtime.exits_at_once("init", Some(0));
        let spec =
            json!({"restartPolicy": policy, "initContainers": [container("init")], "containers": [container("a")]});
        node.start("p", spec);
        node.until("running", |node| node.is_ready("p")).await;
        node.runtime.exits_at_once("init", None);
        node.runtime.lose_sandboxes();
        tokio::time::sleep(Duration::from_secs(5)).await;
        let init = || json!(node.status("p").init_container_statuses.unwrap()[0]);
        assert!(init()["state"][state].is_object() && !node.is_ready("p"), "{policy}: {}", init());
        node.runtime.exit("init", 0);
        node.until("running again", |node| node.is_ready("p")).await;
        assert_eq!(init()["restartCount"], 1);
    }
}

#[tokio::test(start_paused = true)]
async fn a_container_with_a_new_image_is_shown_running_although_its_policy_is_never() {
    let node = TestNode::new();
    let slow = json!({"name": "a", "image": "app", "lifecycle": {"postStart": exec("sleep 5")}});
    node.start("p", json!({"restartPolicy": "Never", "containers": [slow]}));
    node.until("running", |node| node.is_ready("p")).await;
    let path = "/api/v1/namespaces/default/pods/p";
    let mut pod = node.api.get(path).unwrap();
    (pod["spec"]["containers"][0]["image"], pod["metadata"]["generation"]) = (json!("other"), json!(2));
    node.api.put(path, pod);
    tokio::time::sleep(Duration::from_secs(3)).await;
    assert!(!node.is_ready("p") && node.waits_for("p").is_some(), "{:?}", node.status("p"));
    tokio::time::sleep(Duration::from_secs(20)).await;
    assert!(node.count("start a") == 2 && node.is_ready("p"), "{:?}", node.status("p"));
}

#[tokio::test(start_paused = true)]
async fn the_end_of_a_container_is_counted_once() {
    let node = TestNode::new();
    // The counter is shared with the other tests, of which none uses this code.
    node.runtime.exits_at_once("a", Some(201));
    node.start("p", json!({"restartPolicy": "Never", "containers": [container("a")]}));
    node.until("failed", |node| node.phase("p") == "Failed").await;
    node.delete("p", 30).await;
    let mut text = coracle_apimachinery::metrics::Text::default();
    crate::metrics::write(&mut text, "node", &node.statuses);
    let text = text.finish();
    let series = r#"kubelet_terminated_containers_total{container_type="container",exit_code="201""#;
    assert!(text.lines().any(|line| line.starts_with(series) && line.ends_with(" 1")), "{text}");
}

#[tokio::test(start_paused = true)]
async fn a_pod_past_its_deadline_fails() {
    let node = TestNode::new();
    node.start("p", json!({"activeDeadlineSeconds": 60, "containers": [container("a")]}));
    node.until("running", |node| node.is_ready("p")).await;
    node.until("failed", |node| node.phase("p") == "Failed").await;
    assert_eq!(node.status("p").reason.as_deref(), Some("DeadlineExceeded"));
    assert!(node.runtime.running_containers().is_empty());
}

/// The agent dies in each call of a pod's life, before and after the call has done its work. The next one finds what is
/// there and brings it to the same end, with nothing twice.
#[tokio::test(start_paused = true)]
async fn an_agent_that_dies_anywhere_is_replaced_without_a_trace() {
    let sidecar = json!({"name": "sidecar", "image": "app", "restartPolicy": "Always"});
    let hooks = json!({"postStart": exec("hello"), "preStop": exec("goodbye")});
    let main = json!({"name": "main", "image": "app", "lifecycle": hooks});
    let spec = json!({"initContainers": [container("init"), sidecar], "containers": [main, container("other")]});
    for moment in [CrashPoint::Before, CrashPoint::After] {
        for call in 0.. {
            let mut node = TestNode::new();
            node.runtime.exits_at_once("init", Some(0));
            node.runtime.crash_at(call, moment);
            node.start("p", spec.clone());
            let is_up = |node: &TestNode| node.is_ready("p") && node.runtime.running_containers().len() == 3;
            node.until("running or dead", |node| is_up(node) || node.runtime.is_dead()).await;
            let died_early = node.runtime.is_dead();
            if died_early {
                node = node.restart();
                node.until("running", is_up).await;
            }
            assert_eq!(node.runtime.running_containers(), ["main", "other", "sidecar"], "{call} {moment:?}");
            assert_eq!(node.runtime.ready_sandboxes(), 1, "{call} {moment:?}");
            node.api.delete_pod("p", 30);
            node.until("gone or dead", |node| node.api.pod("p").is_none() || node.runtime.is_dead()).await;
            let died_late = node.runtime.is_dead();
            if died_late {
                node = node.restart();
            }
            node.until("gone", |node| node.api.pod("p").is_none() && node.runtime.is_empty()).await;
            if !died_early && !died_late {
                assert!(call > 10, "the life of a pod has more calls than {call}");
                break;
            }
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_failed_write_of_the_cached_copy_is_retried() {
    let node = TestNode::new();
    node.start("p", json!({"containers": [container("c")]}));
    node.until("ready", |node| node.is_ready("p")).await;
    let folder = node.context.volumes.pods_dir.join("uid-p");
    let file = folder.join(coracle_volumes::pod_copy::FILE);
    std::fs::remove_file(&file).and_then(|()| std::fs::create_dir(&file)).unwrap();
    let path = "/api/v1/namespaces/default/pods/p";
    let mut pod = node.api.get(path).unwrap();
    pod["metadata"]["labels"] = json!({"new": "label"});
    node.api.put(path, pod);
    tokio::time::sleep(Duration::from_secs(60)).await;
    std::fs::remove_dir(&file).unwrap();
    let labels = || coracle_volumes::pod_copy::load_copy(&folder)?.metadata.labels;
    node.until("the copy has the label", |_| labels().is_some()).await;
}
