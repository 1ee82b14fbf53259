use std::fs;
use std::os::unix::fs::{PermissionsExt, symlink};
use std::path::Path;
use std::time::Duration;

use serde_json::json;

use super::applications::{MIN_READY, ReadyPod, ReadySince, State};
use super::journal::{ATTEMPTS, Journal, Progress, Request};
use super::machines::{Machine, Offer};
use super::rendezvous::{self, Decision, Distribution, Rendezvous, Report, Secret};
use super::step::Step;
use super::{files, leftovers, scripts, service};
use crate::containers;
use crate::installation::{Init, Installation, Role, Service};
use crate::network::K3sNetwork;

fn k3s(root: &Path) -> Installation {
    let (name, file) = ("k3s".to_owned(), root.join("units/k3s.service"));
    Installation {
        role: Role::Server,
        service: Service {
            init: Init::Systemd,
            name,
            file,
            drop_ins: vec![],
            environment_files: vec![],
            is_enabled: true,
        },
        binary: root.join("bin/k3s"),
        arguments: vec!["--token=hunter2".to_owned()],
        environment: [("K3S_TOKEN".to_owned(), "hunter2".to_owned())].into(),
        config: root.join("config.yaml"),
        data_dir: root.join("k3s"),
        node_name: "s1".to_owned(),
        kubelet_root: root.join("kubelet"),
        storage_dir: root.join("k3s/storage"),
        kubeconfig: root.join("k3s.yaml"),
        port: 6443,
        server: None,
        runtime_endpoint: None,
        has_node: true,
        scripts: vec![root.join("bin/k3s-uninstall.sh")],
    }
}

/// The journal of the server s1.
pub(crate) fn journal(first: &str, step: Step) -> Journal {
    Journal {
        step,
        reached: step.min(Step::Migrated),
        k3s: k3s("/nonexistent".as_ref()),
        offer: Offer { id: "1".to_owned(), first: first.to_owned(), network: K3sNetwork::default(), storage: None },
        address: ([192, 0, 2, 1], 6443).into(),
        secret: Secret::generate(),
        token: Some("hunter2".to_owned()),
        allowed_drivers: Vec::new(),
        timeout: Duration::ZERO,
        progress: Progress::default(),
    }
}

fn resumed(first: &str, step: Step, request: Option<Request>) -> Step {
    Journal::resume(Some(journal(first, step)), request).unwrap().step
}

#[test]
fn an_interruption_rolls_back_before_the_commit_and_continues_after_it() {
    for step in [Step::Prepare, Step::ImportImages, Step::Gather, Step::Freeze, Step::Seed] {
        assert_eq!(resumed("s1", step, None), Step::RollBack);
    }
    for begin in [Step::StopK3s, Step::RollBack, Step::GatherRevert, Step::Release] {
        for step in std::iter::successors(Some(begin), |step| step.next(true)) {
            assert_eq!(resumed("s1", step, None), step);
        }
    }
    assert_eq!(resumed("s2", Step::Gather, None), Step::Gather, "the first server may have committed");
    let mut agent = journal("s2", Step::ImportImages);
    agent.k3s.role = Role::Agent;
    assert_eq!(Journal::resume(Some(agent), None).unwrap().step, Step::Prepare);
}

#[test]
fn a_request_applies_only_where_it_is_safe() {
    let revert = || {
        Some(Request::Revert {
            without: Vec::new(),
            timeout: Duration::ZERO,
            confirmed: None,
            accepted_storage: [].into(),
        })
    };
    assert_eq!(resumed("s1", Step::AwaitServers, revert()), Step::StopCoracle);
    assert_eq!(resumed("s2", Step::AwaitServers, revert()), Step::GatherRevert);
    assert_eq!(resumed("s1", Step::StartCoracle, revert()), Step::GatherRevert);
    assert_eq!(resumed("s1", Step::RemoveK3s, revert()), Step::RemoveK3s);
    assert_eq!(resumed("s1", Step::Reverted, Some(Request::Finish { volumes: Vec::new() })), Step::Reverted);
    let wait = || Some(Request::Await { timeout: Duration::ZERO });
    assert_eq!(resumed("s1", Step::Migrated, wait()), Step::StartCoracle);
    assert_eq!(resumed("s1", Step::CleanUp, wait()), Step::CleanUp);
    let mut migrated = journal("s1", Step::Migrated);
    migrated.progress.stopped_at = Some(7);
    assert_eq!(Journal::resume(Some(migrated), wait()).unwrap().progress.stopped_at, Some(7), "--finish needs it");
    let begin = || Some(Request::Begin(Box::new(journal("s1", Step::Prepare))));
    assert_eq!(resumed("s1", Step::Migrated, begin()), Step::Migrated);
    assert_eq!(resumed("s1", Step::Reverted, begin()), Step::Prepare);
}

#[test]
fn a_lost_worker_leads_back_only_where_coracle_cannot_have_accepted_a_write() {
    let abandoned = |first, step| resumed(first, step, Some(Request::Abandon));
    assert_eq!([Step::Freeze, Step::Seed].map(|step| abandoned("s1", step)), [Step::RollBack; 2]);
    for step in [Step::StopK3s, Step::AwaitServers, Step::StopContainers, Step::CleanNetwork] {
        assert_eq!(abandoned("s1", step), Step::StopCoracle);
        assert_eq!(abandoned("s2", step), step, "Coracle may run on the first server");
    }
    for step in [Step::StartCoracle, Step::AwaitApplications, Step::Migrated, Step::GatherRevert, Step::Release] {
        assert_eq!(abandoned("s1", step), step);
    }
    let mut returning = journal("s1", Step::Seed);
    returning.enter(Step::RollBack);
    assert!(returning.can_thaw_unattended(), "the worker may be lost on the way back too");
    returning.enter(Step::RolledBack);
    assert!(!returning.can_thaw_unattended());
}

#[test]
fn a_journal_without_a_datastore_opens_and_never_reaches_the_freeze() {
    let mut stored = serde_json::to_value(journal("s1", Step::Gather)).unwrap();
    stored["progress"].as_object_mut().unwrap().remove("datastore").unwrap();
    assert_eq!(Journal::resume(Some(serde_json::from_value(stored).unwrap()), None).unwrap().step, Step::RollBack);
}

#[test]
fn a_lasting_failure_leads_back_only_until_coracle_has_started() {
    let after_failures = |step| {
        let mut journal = journal("s1", step);
        (0..ATTEMPTS).for_each(|_| journal.fail("broken".to_owned()));
        journal.step
    };
    let steps = [Step::Seed, Step::CleanNetwork, Step::StartCoracle].map(after_failures);
    assert_eq!(steps, [Step::RollBack, Step::StopCoracle, Step::StartCoracle]);
}

#[test]
fn a_revert_can_be_cancelled_until_it_is_committed() {
    let cancel = |step| Journal::resume(Some(journal("s1", step)), Some(Request::CancelRevert)).unwrap();
    let (mut waiting, committed) = (cancel(Step::GatherRevert), cancel(Step::AwaitMachines));
    assert!(waiting.progress.is_cancelled && !committed.progress.is_cancelled);
    waiting.stay(None);
    assert_eq!((waiting.step, waiting.progress.is_cancelled), (Step::Migrated, false));
}

#[test]
fn a_machine_that_has_not_moved_stops_its_containers_only_in_a_revert_after_coracle_has_run() {
    let mut unmoved = Journal { reached: Step::Prepare, ..journal("s2", Step::StopCoracle) };
    assert!(!unmoved.has_stale_containers());
    unmoved.progress.has_seen_coracle = true;
    assert!(unmoved.has_stale_containers());
    unmoved.stay(None);
    assert_eq!((unmoved.step, unmoved.has_stale_containers()), (Step::RollBack, false));
}

#[test]
fn the_last_journal_has_no_token() {
    let mut journal = journal("s1", Step::RemoveK3s);
    journal.enter(Step::Finished);
    assert!(!serde_json::to_string(&journal).unwrap().contains("hunter2"));
}

#[test]
fn a_script_that_was_disarmed_twice_is_restored() {
    let root = tempfile::tempdir().unwrap();
    let all = k3s(root.path()).scripts;
    files::write(&all[0], b"original", 0o700).unwrap();
    (0..2).for_each(|_| scripts::disarm(&all, root.path()).unwrap());
    assert!(fs::read_to_string(&all[0]).unwrap().ends_with("exit 1\n"));
    (0..2).for_each(|_| scripts::restore(&all, root.path()).unwrap());
    assert_eq!(fs::read_to_string(&all[0]).unwrap(), "original");
    assert_eq!(all[0].metadata().unwrap().permissions().mode() & 0o777, 0o700);
}

#[test]
fn finishing_keeps_volumes_the_files_of_users_and_kubectl() {
    let root = tempfile::tempdir().unwrap();
    let paths = |names: &str| names.split(' ').map(|name| root.path().join(name)).collect::<Vec<_>>();
    let own = paths(
        "bin/k3s bin/k3s-uninstall.sh units/k3s.service k3s/server/db/state.db k3s/server/tls/server-ca.key \
         k3s/agent/containerd/blob k3s/server/manifests/coredns.yaml",
    );
    let kept = paths(
        "k3s/server/cred/volume/file k3s/storage/pvc-1/file k3s/server/manifests/shop.yaml k3s/server/tls/root-ca.key \
         k3s/server/db/snapshots/1 k3s/server/token k3s.yaml",
    );
    own.iter().chain(&kept).for_each(|path| files::write(path, b"x", 0o600).unwrap());
    paths("bin/kubectl bin/ctr").iter().for_each(|link| symlink("k3s", link).unwrap());
    for _ in 0..2 {
        leftovers::remove(&k3s(root.path()), true, &paths("k3s/server/cred/volume")).unwrap();
    }
    assert_eq!(own.iter().chain(&paths("bin/ctr")).find(|path| files::exists(path)), None);
    assert_eq!(kept.iter().chain(&paths("bin/kubectl")).find(|path| !path.exists()), None);
}

#[test]
fn finishing_removes_the_gateway_manifest_only_if_it_is_packaged() {
    for (content, stays) in [("chart: https://k3s/static/charts/gateway-api-crd-1.tgz", false), ("kind: List", true)] {
        let root = tempfile::tempdir().unwrap();
        let names = ["manifests/gateway-api-crd.yaml", "static/charts/gateway-api-crd-1.tgz"];
        let paths = names.map(|name| root.path().join("k3s/server").join(name));
        paths.iter().for_each(|path| files::write(path, content.as_bytes(), 0o600).unwrap());
        leftovers::remove(&k3s(root.path()), true, &[]).unwrap();
        assert_eq!(paths.map(|path| path.exists()), [stays; 2]);
    }
}

#[test]
fn only_new_containers_that_stay_ready_count() {
    let pod = |id: &str, ready: &str| {
        let container = json!({"containerID": id, "state": {"waiting": {"reason": "ErrImagePull"}}});
        let status = json!({"conditions": [{"type": "Ready", "status": ready}], "containerStatuses": [container]});
        [json!({"metadata": {"namespace": "a", "name": "b"}, "spec": {"restartPolicy": "Always"}, "status": status})]
    };
    let before = ReadyPod::of(&pod("old", "True")[0]).unwrap();
    let (mut since, mut now) = (ReadySince::new(), Duration::ZERO);
    let mut next = |pods: &[serde_json::Value]| {
        now += MIN_READY;
        before.state(pods, &mut since, now)
    };
    assert!(matches!(next(&pod("old", "True")), State::Waiting(_)));
    assert_eq!(next(&pod("new", "True")), State::Settling);
    assert_eq!(next(&pod("new", "False")), State::Waiting("ErrImagePull".to_owned()));
    let states = ["new", "restarted", "restarted"].map(|id| next(&pod(id, "True")));
    assert_eq!(states, [State::Settling, State::Settling, State::Ready]);
    assert_eq!(next(&[]), State::Gone);
}

#[test]
fn a_machine_waits_for_one_migration_and_one_direction() {
    let offer = journal("s1", Step::Gather).offer;
    let is_waiting = |value| {
        let node = json!({"metadata": {"annotations": {"migration.coracle.io/waiting": value}}});
        Machine::of(&node).is_waiting(&offer, Distribution::K3s)
    };
    assert_eq!(["1/stop-k3s", "0/stop-k3s", "1/stop-coracle"].map(is_waiting), [true, false, false]);
}

#[tokio::test]
async fn the_rendezvous_ignores_idle_connections_and_other_secrets() {
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let (address, secret) = (listener.local_addr().unwrap(), Secret::generate());
    let mut server = Rendezvous::new(listener, secret.text().parse().unwrap());
    let decision = Decision { stop: Distribution::K3s, is_complete: false };
    let report = |node: &str| Report { node: node.to_owned(), stopped: Some(Distribution::K3s) };
    let machines = async {
        assert_eq!(rendezvous::report(address, &Secret::generate(), &report("s3")).await, None);
        let connect = || tokio::net::TcpStream::connect(address);
        let _idle = [connect().await.unwrap(), connect().await.unwrap()];
        assert_eq!(rendezvous::report(address, &secret, &report("s2")).await, Some(decision));
    };
    let (received, ()) = tokio::join!(server.next(decision), machines);
    assert_eq!(received.unwrap().0, report("s2"));
}

#[tokio::test]
async fn a_damaged_record_of_the_containers_is_reported_and_does_not_block_a_revert() {
    let root = tempfile::tempdir().unwrap();
    let (k3s, data_dir) = (k3s(root.path()), root.path().join("coracle"));
    let record = data_dir.join("agent/hand-over.json");
    files::write(&record, b"{", 0o600).unwrap();
    let warnings = containers::abandon(&k3s, &data_dir).await.concat();
    assert!(warnings.contains("as succeeded") && warnings.contains("hand-over.json"), "{warnings}");
    containers::give_back(&k3s, &data_dir, true).unwrap();
    assert!(!record.exists());
}

#[test]
fn coracle_waits_for_a_disk_that_had_both_k3s_and_the_volumes() {
    let (root, disk) = (tempfile::tempdir().unwrap(), tempfile::tempdir_in("/dev/shm").unwrap());
    let (k3s, data_dir, unit) = (k3s(root.path()), root.path().join("coracle"), service::Unit::coracle(Role::Server));
    let drop_ins = root.path().join("coracle.service.d");
    unit.require_volumes(&k3s, &data_dir, root.path()).unwrap();
    assert!(!drop_ins.exists());
    std::os::unix::fs::symlink(disk.path(), &k3s.data_dir).unwrap();
    unit.require_volumes(&k3s, &data_dir, root.path()).unwrap();
    let text = std::fs::read_to_string(drop_ins.join("k3s-volumes.conf")).unwrap();
    assert_eq!(text, format!("[Unit]\nRequiresMountsFor=\"{}\"\n", disk.path().display()));
    unit.forget_volumes(root.path()).unwrap();
    assert!(!drop_ins.exists());
}
