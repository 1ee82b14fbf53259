//! One change to a healthy application, and all the findings that it causes.

use serde_json::{Value, json};

use super::{World, ago, condition, controller};
use crate::Kind::*;

pub(super) fn check(expected: &[&str], text: &str, change: impl FnOnce(&mut World) -> &mut World) {
    let mut world = World::shop();
    let report = change(&mut world).report();
    assert_eq!(super::summary(&report), expected, "{:#?}", report.findings);
    let all = report.findings.iter().map(|one| format!("{} | {}", one.what, one.remedy)).collect::<String>();
    assert!(all.contains(text), "{text:?} is not in {all:?}");
}

fn restarted(count: u32, run: i64, since: i64, exit: Value) -> Value {
    let mut end = json!({"startedAt": ago(since + run + 1), "finishedAt": ago(since + 1)});
    super::merge(&mut end, exit);
    let status = json!({"name": "c", "ready": true, "restartCount": count, "state": {"running": {"startedAt": ago(since)}}, "lastState": {"terminated": end}});
    json!({"status": {"containerStatuses": [status]}})
}

fn run<'w>(world: &'w mut World, name: &str, age: i64, end: Option<&str>) -> &'w mut World {
    let metadata = json!({"creationTimestamp": ago(age), "ownerReferences": controller(CronJob, "backup")});
    let conditions: Vec<_> = end.iter().map(|end| condition(end, "True", "BackoffLimitExceeded", "")).collect();
    world.set(CronJob, "backup", json!({"spec": {"schedule": "0 3 * * *"}}));
    world.set(
        Job,
        name,
        json!({"metadata": metadata, "status": {"active": u8::from(end.is_none()), "conditions": conditions}}),
    )
}

#[test]
fn a_healthy_application_is_fully_checked() {
    let report = World::shop().report();
    assert!(report.findings.is_empty() && report.pending.is_empty() && report.unchecked.is_empty(), "{report:?}");
}

#[test]
fn a_crash_loop_lasts_until_a_run_outlives_the_previous_one() {
    let exit = || json!({"exitCode": 1});
    check(&["crash-loop Deployment/web"], "logs web-0 -c c --previous", |it| it.crash("web-0"));
    check(&["crash-loop Deployment/web"], "code 1 after 60 s", |it| it.set(Pod, "web-0", restarted(3, 60, 50, exit())));
    check(&[], "", |it| it.set(Pod, "web-0", restarted(3, 60, 120, exit())));
    check(&[], "", |it| it.set(Pod, "web-0", restarted(1, 60, 5, exit())));
}

#[test]
fn running_out_of_memory_is_reported_for_an_hour() {
    let oom = |count, since| restarted(count, 2000, since, json!({"exitCode": 137, "reason": "OOMKilled"}));
    check(&["advice out-of-memory Deployment/web"], "OOMKilled", |it| it.set(Pod, "web-0", oom(1, 600)));
    check(&["out-of-memory Deployment/web"], "OOMKilled", |it| it.set(Pod, "web-0", oom(9, 600)));
    check(&[], "", |it| it.set(Pod, "web-0", oom(9, 4000)));
}

#[test]
fn a_probe_is_the_cause_of_the_restarts_that_it_orders() {
    check(&["liveness-probe-failing Deployment/web"], "fails: dial tcp :81", |it| {
        it.crash("web-0").warn("web-0", "Unhealthy", "Liveness probe failed: dial tcp :81");
        it.warn("web-0", "Killing", "Container c failed liveness probe, will be restarted")
    });
}

#[test]
fn waiting_for_the_previous_pod_is_a_problem_only_if_it_lasts() {
    fn waiting(world: &mut World, age: i64) -> &mut World {
        let state = json!({"waiting": {"reason": "WaitingForPreviousPod", "message": "the pod web-1 must stop first"}});
        world.set(Pod, "web-0", json!({"metadata": {"creationTimestamp": ago(age)}}));
        world.container("web-0", "Pending", json!({"state": state}))
    }
    check(&[], "", |it| waiting(it, 40));
    check(&["pod-not-starting Deployment/web"], "web-1 must stop", |it| waiting(it, 400));
    check(&["advice rollout-paused Deployment/web"], "rollout resume", |it| {
        waiting(it, 400).set(Deployment, "web", json!({"spec": {"paused": true}}))
    });
}

#[test]
fn a_missing_secret_is_a_problem_only_for_a_pod_that_waits_for_it() {
    let volume = |optional| json!({"spec": {"volumes": [{"name": "v", "secret": {"secretName": "keys", "optional": optional}}]}});
    let creating = json!({"state": {"waiting": {"reason": "ContainerCreating"}}});
    check(&["secret-missing Deployment/web"], "\"keys\"", |it| {
        it.set(Pod, "web-0", volume(false)).container("web-0", "Pending", creating)
    });
    check(&["advice secret-missing Deployment/web"], "would not start again", |it| it.set(Pod, "web-0", volume(false)));
    check(&[], "", |it| it.set(Pod, "web-0", volume(true)));
    check(&[], "", |it| it.set(Pod, "web-0", volume(false)).set(Secret, "keys", json!({})));
}

#[test]
fn slow_starts_become_findings_after_five_minutes() {
    let waiting = |age| {
        let status = json!({"phase": "Pending", "conditions": [], "initContainerStatuses": [{"name": "wait", "state": {"running": {"startedAt": ago(age)}}}]});
        json!({"spec": {"initContainers": [{"name": "wait"}]}, "status": status})
    };
    check(&["init-container-stuck Deployment/web"], "logs web-0 -c wait", |it| it.set(Pod, "web-0", waiting(400)));
    let report = World::shop().set(Pod, "web-0", waiting(200)).report();
    assert_eq!((report.findings.len(), &*report.pending[0].name), (0, "web"));
    let creating = json!({"state": {"waiting": {"reason": "ContainerCreating"}}});
    check(&["pod-not-starting Deployment/web"], "60 minutes", |it| it.container("web-0", "Pending", creating));
}

#[test]
fn the_latest_result_of_a_cronjob_counts() {
    let failing = ["cronjob-failing CronJob/backup"];
    check(&failing, "never succeeded", |it| run(it, "b1", 900, Some("Failed")));
    check(&failing, "", |it| run(run(it, "b1", 900, Some("Failed")), "b2", 10, None));
    check(&[], "", |it| run(run(it, "b1", 900, Some("Failed")), "b2", 600, Some("Complete")));
    check(&[], "", |it| run(it, "b1", 900, Some("Failed")).set(CronJob, "backup", json!({"spec": {"suspend": true}})));
    let forgetful = json!({"spec": {"schedule": "0 3 * * *", "failedJobsHistoryLimit": 0}, "status": {"lastScheduleTime": ago(100)}});
    check(&failing, "--from=cronjob/backup", |it| it.set(CronJob, "backup", forgetful));
}

#[test]
fn a_cronjob_that_misses_its_runs_is_reported_whatever_the_time_zone() {
    let cron = |zone: Value| json!({"spec": {"schedule": "*/5 * * * *", "timeZone": zone}});
    let missed = ["cronjob-not-running CronJob/backup"];
    check(&missed, "did not run at", |it| it.set(CronJob, "backup", cron("Etc/UTC".into())));
    check(&[], "", |it| it.set(CronJob, "backup", cron(Value::Null)));
    check(&missed, "quota", |it| it.set(CronJob, "backup", cron(Value::Null)).warn("backup", "FailedCreate", "quota"));
    let blocked = json!({"metadata": {"creationTimestamp": ago(200_000)}, "spec": {"concurrencyPolicy": "Forbid"}});
    check(&missed, "delete job b1", |it| run(it, "b1", 100_000, None).set(CronJob, "backup", blocked));
}

#[test]
fn a_failed_job_becomes_advice_after_a_day() {
    let failed = |age| json!({"status": {"conditions": [{"type": "Failed", "status": "True", "reason": "DeadlineExceeded", "lastTransitionTime": ago(age)}]}});
    check(&["job-failed Job/once"], "activeDeadlineSeconds", |it| it.set(Job, "once", failed(600)));
    check(&["advice job-failed Job/once"], "", |it| it.set(Job, "once", failed(100_000)));
}

#[test]
fn a_connection_decides_about_a_target_port() {
    let (wrong, other) =
        (["target-port-mismatch Service/web"], json!({"spec": {"ports": [{"port": 80, "targetPort": 81}]}}));
    check(&wrong, "refuses connections there; it declares 8080", |it| it.set(Service, "web", other.clone()));
    for (listening, is_other, expected, text) in [
        (vec![81], true, &[][..], ""),
        (vec![81], false, &wrong, "127.0.0.1"),
        (vec![], true, &["advice target-port-mismatch Service/web"], "declares only 8080"),
        (vec![], false, &[], ""),
    ] {
        check(expected, text, |it| {
            it.listening = listening;
            it.set(Service, "web", if is_other { other.clone() } else { json!({}) })
        });
    }
}

#[test]
fn databases_get_no_connection() {
    let mut world = World::shop();
    let containers = json!([{"name": "c", "ports": [{"containerPort": 5432}]}]);
    world.remove(Ingress).set(Pod, "web-0", json!({"spec": {"containers": containers}}));
    world.set(Service, "web", json!({"spec": {"ports": [{"port": 5432}, {"port": 3306}]}}));
    assert_eq!(world.snapshot(None).probes(), []);
}

#[test]
fn an_isolated_pod_gets_a_connection_only_to_a_port_that_appears_wrong() {
    let mut world = World::shop();
    assert_eq!(world.snapshot(None).probes().len(), 1);
    world.set(NetworkPolicy, "p", json!({"spec": {"podSelector": {}, "policyTypes": ["Ingress"]}}));
    assert_eq!(world.snapshot(None).probes(), []);
    world.set(Service, "web", json!({"spec": {"ports": [{"port": 80, "targetPort": 81}]}}));
    assert_eq!(world.snapshot(None).probes().len(), 1);
}

#[test]
fn a_wrong_selector_names_the_workload_that_was_meant() {
    let selector = json!({"spec": {"selector": {"app": "wbe"}}});
    check(&["selector-mismatch Service/web"], "deployment shop/web have app=web", |it| {
        it.set(Service, "web", selector)
    });
    check(&[], "", |it| it.remove(Pod).application("web", 0));
}

#[test]
fn a_policy_must_admit_the_proxy_and_dns() {
    let policy = |kind: &str, rules: Value| json!({"spec": {"podSelector": {}, "policyTypes": [kind], kind.to_lowercase(): rules}});
    let denied = ["traffic-denied NetworkPolicy/p"];
    check(&denied, "port 8080", |it| {
        it.set(Ingress, "web", json!({"metadata": {"annotations": {"coracle.io/ingress-addresses": ""}}}));
        it.set(NetworkPolicy, "p", policy("Ingress", json!([{"from": [{"podSelector": {}}]}])))
    });
    check(&denied, "port 8080", |it| it.set(NetworkPolicy, "p", policy("Ingress", json!([{"ports": [{"port": 80}]}]))));
    check(&[], "", |it| it.set(NetworkPolicy, "p", policy("Ingress", json!([{"from": [{"namespaceSelector": {}}]}]))));
    let database = json!({"to": [{"podSelector": {}}]});
    check(&["dns-denied NetworkPolicy/p"], "53", |it| it.set(NetworkPolicy, "p", policy("Egress", json!([database]))));
    let dns = json!({"ports": [{"port": 53, "protocol": "UDP"}]});
    check(&[], "", |it| it.set(NetworkPolicy, "p", policy("Egress", json!([database, dns]))));
}

#[test]
fn a_route_needs_its_class_and_its_gateway() {
    let ingress =
        |class: &str| json!({"spec": {"ingressClassName": class}, "status": {"loadBalancer": {"ingress": []}}});
    check(&["ingress-class-missing Ingress/web"], "one of: coracle", |it| it.set(Ingress, "web", ingress("ngnix")));
    check(&[], "", |it| it.set(Ingress, "web", ingress("theirs")).set(IngressClass, "theirs", json!({})));
    let gateway = json!({"metadata": {"namespace": "infra"}, "spec": {"gatewayClassName": "gone"}});
    check(&["gateway-class-missing Gateway/edge", "gateway-missing HTTPRoute/lost"], "`namespace: infra`", |it| {
        it.set(Gateway, "edge", gateway).set(HTTPRoute, "lost", json!({"spec": {"parentRefs": [{"name": "edge"}]}}));
        it.set(HTTPRoute, "below", json!({"spec": {"parentRefs": [{"name": "edge", "namespace": "infra"}]}}));
        it.set(HTTPRoute, "mesh", json!({"spec": {"parentRefs": [{"group": "", "kind": "Service", "name": "web"}]}}))
    });
}

#[test]
fn objects_of_a_removed_add_on_are_reported() {
    let service = json!({"namespace": "shop", "name": "gone"});
    let hook =
        |policy| json!({"webhooks": [{"name": "h", "failurePolicy": policy, "clientConfig": {"service": service}}]});
    let webhook = ["webhook-unavailable MutatingWebhookConfiguration/w"];
    check(&webhook, "shop/gone does not exist", |it| it.set(MutatingWebhookConfiguration, "w", hook("Fail")));
    check(&[], "", |it| it.set(MutatingWebhookConfiguration, "w", hook("Ignore")));
    let conditions = [condition("NamespaceDeletionDiscoveryFailure", "True", "", "stale")];
    let namespace = json!({"metadata": {"deletionTimestamp": ago(400)}, "status": {"conditions": conditions}});
    check(&["deletion-stuck Namespace/old"], "stale", |it| it.set(Namespace, "old", namespace.clone()));
    let api = json!({"status": {"conditions": [condition("Available", "False", "", "no endpoints")]}});
    check(&["api-service-unavailable APIService/a"], "no endpoints", |it| {
        it.set(Namespace, "old", namespace).set(APIService, "a", api)
    });
}

#[test]
fn a_name_that_a_shell_would_interpret_gives_no_command() {
    let mut world = World::shop();
    let name = "x; reboot";
    world.crash("web-0").set(Pod, "web-0", json!({"spec": {"containers": [{"name": name}]}}));
    world
        .objects
        .iter_mut()
        .filter(|(kind, _)| *kind == Pod)
        .for_each(|(_, pod)| pod["status"]["containerStatuses"][0]["name"] = name.into());
    let finding = &world.report().findings[0];
    assert!(finding.command.is_none() && !finding.remedy.contains("reboot"), "{finding:?}");
}

#[test]
fn a_reboot_is_no_crash_loop_but_a_pod_must_return_from_it() {
    let lost = json!({"exitCode": 255, "reason": "Unknown"});
    check(&[], "", |it| it.set(Pod, "web-0", restarted(2, 300, 30, lost.clone())));
    check(&["mount-failing Deployment/web"], "no NFS", |it| {
        it.container("web-0", "Running", json!({"state": {"terminated": lost}})).warn("web-0", "FailedMount", "no NFS")
    });
}

#[test]
fn advice_hides_no_problem_of_the_same_pod() {
    check(&["readiness-probe-failing Deployment/web"], "", |it| {
        let mut status =
            restarted(1, 2000, 600, json!({"reason": "OOMKilled"}))["status"]["containerStatuses"][0].take();
        status["ready"] = false.into();
        it.set(Pod, "web-0", json!({"spec": {"containers": [{"name": "c", "readinessProbe": {}}]}}));
        it.container("web-0", "Running", status)
    });
}

#[test]
fn a_cordon_is_blamed_only_if_the_pod_would_fit_that_node() {
    let message =
        "0/2 nodes are available: 1 node(s) didn't match Pod's node affinity/selector, 1 node(s) were unschedulable.";
    for (disk, expected) in [("ssd", "node-cordoned Node/n2"), ("sdd", "unschedulable Deployment/web")] {
        let status =
            json!({"phase": "Pending", "conditions": [condition("PodScheduled", "False", "Unschedulable", message)]});
        check(&[expected], "", |it| {
            it.set(Node, "n2", json!({"metadata": {"labels": {"disk": "ssd"}}, "spec": {"unschedulable": true}}));
            it.set(Pod, "web-0", json!({"spec": {"nodeName": "", "nodeSelector": {"disk": disk}}, "status": status}))
        });
    }
}

#[test]
fn a_crash_quotes_the_error_in_the_log_of_one_replica() {
    let mut snapshot = World::shop().application("web", 2).crash("web-0").crash("web-1").snapshot(None);
    let [log] = snapshot.logs().try_into().unwrap();
    assert!(log.pod == "web-0" && log.is_previous, "{log:?}");
    snapshot.add_log(log, "starting\nError: no database\n    at fail (a.js)\nbye\n\n");
    assert!(snapshot.diagnose().findings[0].what.ends_with("; its log has: Error: no database"));
}

#[test]
fn a_claim_is_led_to_its_released_volume() {
    let volume = json!({"spec": {"storageClassName": "manual", "claimRef": {"namespace": "shop", "name": "data"}}, "status": {"phase": "Released"}});
    let claim = json!({"spec": {"storageClassName": "manual"}, "status": {"phase": "Pending"}});
    check(&["claim-pending PersistentVolumeClaim/data"], "patch persistentvolume old --type=merge", |it| {
        it.set(PersistentVolume, "old", volume.clone()).set(PersistentVolumeClaim, "data", claim.clone())
    });
    let mut world = World::shop();
    world.set(PersistentVolume, "old", volume).set(PersistentVolumeClaim, "data", claim);
    assert!(world.report().findings[0].is_problem());
    world.set(StorageClass, "manual", json!({"volumeBindingMode": "WaitForFirstConsumer"}));
    assert!(!world.report().findings[0].is_problem(), "the claim only waits for a pod");
}

#[test]
fn a_broken_pod_of_an_earlier_template_must_be_deleted() {
    let (stalled, crashing) = ("rollout-stalled StatefulSet/db", "crash-loop StatefulSet/db");
    for (revision, partition, expected) in [("new", 0, stalled), ("old", 0, crashing), ("new", 1, crashing)] {
        let metadata =
            json!({"labels": {"controller-revision-hash": "old"}, "ownerReferences": controller(StatefulSet, "db")});
        check(&[expected], "keeps crashing", |it| {
            it.set(StatefulSet, "db", json!({"status": {"replicas": 1, "updateRevision": revision}}));
            it.set(StatefulSet, "db", json!({"spec": {"updateStrategy": {"rollingUpdate": {"partition": partition}}}}));
            it.set(Pod, "web-0", json!({"metadata": metadata})).crash("web-0")
        });
    }
}

#[test]
fn a_refused_connection_may_be_a_wide_selector_or_the_protocol() {
    let worker = json!({"metadata": {"labels": {"app": "web"}}, "spec": {"containers": [{"name": "c"}]}});
    let mut world = World::shop();
    world
        .application("worker", 1)
        .set(Pod, "worker-0", worker)
        .objects
        .retain(|(kind, it)| ![Service, Ingress].contains(kind) || it["metadata"]["name"] == "web");
    let mut snapshot = world.snapshot(None);
    let probe = snapshot.probes().into_iter().find(|probe| probe.pod == "worker-0").unwrap();
    snapshot.observe(probe, crate::Outcome::Refused);
    assert_eq!(super::summary(&snapshot.diagnose()), ["selector-mismatch Service/web"]);
    let containers = json!([{"name": "c", "ports": [{"containerPort": 67, "protocol": "UDP"}]}]);
    check(&["target-port-mismatch Service/web"], "set the protocol", |it| {
        it.set(Pod, "web-0", json!({"spec": {"containers": containers}}));
        it.set(Service, "web", json!({"spec": {"ports": [{"port": 80, "targetPort": 67}]}}))
    });
}

#[test]
fn a_memory_limit_in_thousandths_is_named() {
    let containers = json!([{"name": "c", "resources": {"limits": {"memory": "512m"}}}]);
    check(&["container-config-invalid Deployment/web"], "512m", |it| {
        it.set(Pod, "web-0", json!({"spec": {"containers": containers}}));
        it.container("web-0", "Pending", json!({"state": {"waiting": {"reason": "RunContainerError"}}}))
    });
}

#[test]
fn a_sidecar_keeps_a_job_from_finishing() {
    let statuses = json!([{"name": "main", "state": {"terminated": {"finishedAt": ago(400)}}}, {"name": "proxy", "state": {"running": {}}}]);
    let pod = json!({"metadata": {"ownerReferences": controller(Job, "once")}, "spec": {"nodeName": "n1"}, "status": {"phase": "Running", "containerStatuses": statuses}});
    check(&["advice job-unfinished Job/once"], "container proxy still runs", |it| it.set(Pod, "once-0", pod.clone()));
    for (ports, is_problem) in [(json!([]), false), (json!([{"containerPort": 5432}]), true)] {
        let spec = json!({"spec": {"containers": [{"name": "main"}, {"name": "proxy", "ports": ports}]}});
        let report = World::shop().set(Pod, "once-0", pod.clone()).set(Pod, "once-0", spec).report();
        assert_eq!(report.findings[0].is_problem(), is_problem);
    }
}

#[test]
fn a_missing_security_profile_is_provided_on_the_node() {
    for (cause, remedy) in [
        ("apparmor profile not found web", "load that AppArmor profile on the node n1"),
        ("cannot load seccomp profile \"/p/web.json\": No such file", "seccomp profile at that path on the node n1"),
        ("mount /data: not a directory", "correct its command, image or mounts"),
    ] {
        let message = format!("failed to create container: {cause}");
        let status = json!({"state": {"waiting": {"reason": "CreateContainerError", "message": message}}});
        let report = World::shop().container("web-0", "Pending", status).report();
        let finding = &report.findings[0];
        assert!(finding.what.contains(cause), "{finding:?}");
        assert!(finding.remedy.contains(remedy), "{finding:?}");
    }
}

#[test]
fn the_output_of_a_program_is_quoted_only_on_request() {
    let end = json!({"exitCode": 1, "message": "password=hunter2"});
    let hook = json!({"state": {"waiting": {"reason": "PostStartHookError", "message": "mysql -phunter2"}}});
    let start =
        json!({"exitCode": 128, "reason": "StartError", "message": "exec: \"db -p hunter2\": permission denied"});
    let mut probed = World::shop();
    probed.set(Pod, "web-0", json!({"spec": {"containers": [{"name": "c", "readinessProbe": {"exec": {}}}]}}));
    probed.container("web-0", "Running", json!({"state": {"running": {"startedAt": ago(900)}}}));
    for mut snapshot in [
        World::shop().set(Pod, "web-0", restarted(3, 60, 5, end)).snapshot(None),
        World::shop().set(Pod, "web-0", restarted(3, 60, 5, start)).snapshot(None),
        World::shop().container("web-0", "Pending", hook).snapshot(None),
        probed.warn("web-0", "Unhealthy", "Readiness probe failed: Get \"http://a:hunter2@db\"").snapshot(None),
    ] {
        assert!(!snapshot.diagnose().findings[0].what.contains("hunter2"));
        snapshot.quote_output();
        assert!(snapshot.diagnose().findings[0].what.contains("hunter2"));
    }
}

#[test]
fn a_service_is_not_referred_to_the_pods_of_a_built_in_component() {
    let template = json!({"metadata": {"labels": {"app": "other", "coracle.io/built-in": "traefik"}}});
    check(&["selector-mismatch Service/web"], "is built in and has none", |world| {
        world.remove(Pod).remove(ReplicaSet).set(Deployment, "web", json!({"spec": {"template": template}}))
    });
}

#[test]
fn the_restarts_of_a_migration_are_no_crash_loop() {
    let pod = |earlier: &str, sandbox_age: i64| {
        let mut pod = restarted(3, 60, 20, json!({"exitCode": 143, "containerID": earlier}));
        pod["status"]["containerStatuses"][0]["containerID"] = "coracle://2".into();
        let sandbox =
            json!({"type": "PodReadyToStartContainers", "status": "True", "lastTransitionTime": ago(sandbox_age)});
        pod["status"]["conditions"] = json!([condition("Ready", "True", "", ""), sandbox]);
        pod
    };
    check(&[], "", |it| it.set(Pod, "web-0", pod("containerd://1", 900)));
    check(&[], "", |it| it.set(Pod, "web-0", pod("coracle://1", 20)));
    check(&["crash-loop Deployment/web"], "code 143", |it| it.set(Pod, "web-0", pod("coracle://1", 80)));
}
