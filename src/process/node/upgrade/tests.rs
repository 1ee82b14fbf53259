//! A machine's side of an upgrade, up to the point where the process would be replaced.

use std::fs;
use std::os::unix::fs::PermissionsExt;

use coracle_common::upgrade::protocol::Attempt;

use super::*;

struct Machine {
    dir: tempfile::TempDir,
    upgrader: Upgrader,
}

fn signed(version: &str, content: &[u8]) -> (String, Signed) {
    release::testing::signed(version, own_architecture(), content)
}

fn attempt() -> Attempt {
    Attempt { id: "plan-0".to_owned(), timeout: 60 }
}

impl Machine {
    fn new(key: Option<String>) -> Machine {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("coracle");
        fs::write(&path, "old").unwrap();
        fs::set_permissions(&path, fs::Permissions::from_mode(0o755)).unwrap();
        Machine { upgrader: Upgrader::open_as(path, key, dir.path(), &Findings::default(), false), dir }
    }

    async fn send(&self, request: Request, bytes: &[u8]) -> anyhow::Result<State> {
        self.upgrader.handle(request.encode(bytes)?.into()).await
    }

    async fn receive(&self, release: &Signed, bytes: &[u8]) -> anyhow::Result<State> {
        let architecture = own_architecture().to_owned();
        self.send(Request::Receive { release: release.clone(), architecture, offset: 0 }, bytes).await
    }

    async fn install(&self, release: &Signed) -> anyhow::Result<State> {
        self.send(Request::Install { release: release.clone(), plan: "plan".to_owned(), attempt: attempt() }, b"").await
    }

    fn trial(&self, version: &str) -> Record {
        let (installation, version) = (self.upgrader.0.installation.clone(), version.to_owned());
        let trial = Trial {
            version,
            attempt: attempt(),
            installation,
            replaces: None,
            pid: 1,
            is_supervised: true,
            was_dialled: false,
            agents: None,
            verdict: None,
        };
        Record { trial: Some(trial), ..Record::default() }
    }
}

#[tokio::test]
async fn a_machine_with_a_key_takes_no_release_of_another_signer() {
    let ((key, release), (_, foreign)) = (signed("9.0.0", b"new"), signed("9.0.0", b"new"));
    let machine = Machine::new(Some(key));
    assert!(machine.receive(&foreign, b"new").await.is_err());
    assert!(machine.receive(&release, b"bad").await.is_err());
    assert!(machine.install(&release).await.unwrap_err().to_string().contains("lacks the binary"));
    assert!(machine.receive(&release, b"new").await.unwrap().complete.contains(own_architecture()));
    assert!(machine.install(&foreign).await.unwrap_err().to_string().contains("its own key"));
    let state = machine.send(Request::Check { release: foreign, architectures: Vec::new() }, b"").await.unwrap();
    assert!(state.obstacle.unwrap().contains("signature") && !state.busy);
}

#[tokio::test]
async fn a_binary_that_cannot_run_fails_before_anything_is_stopped() {
    let other_version = b"#!/bin/sh\necho '{\"version\": \"8.0.0\"}'\n";
    for (content, reason) in [(&b"#!/bin/sh\nexit 7\n"[..], "exit status: 7"), (other_version, "\"8.0.0\"")] {
        let (machine, (_, release)) = (Machine::new(None), signed("9.0.0", content));
        machine.receive(&release, content).await.unwrap();
        let mut state = machine.install(&release).await.unwrap();
        while state.busy && !machine.upgrader.wants_restart() {
            tokio::time::sleep(std::time::Duration::from_millis(20)).await;
            state = machine.send(Request::State, b"").await.unwrap();
        }
        let failure = state.failure.unwrap();
        assert!(failure.attempt == "plan-0" && failure.reason.contains(reason), "{failure:?}");
        assert!(!machine.upgrader.0.installation.candidate.parent().unwrap().exists());
        assert_eq!(fs::read(machine.dir.path().join("coracle")).unwrap(), b"old");
    }
}

#[tokio::test]
async fn a_new_release_replaces_the_files_of_an_earlier_one() {
    let (machine, (_, first), (_, second)) = (Machine::new(None), signed("8.0.0", b"one"), signed("9.0.0", b"two"));
    machine.receive(&first, b"one").await.unwrap();
    machine.receive(&second, b"t").await.unwrap();
    let state = machine.send(Request::Check { release: first, architectures: Vec::new() }, b"").await.unwrap();
    assert_eq!((state.complete.len(), state.obstacle), (0, None));
}

#[tokio::test]
async fn after_a_power_cut_the_binary_that_starts_decides_the_trial() {
    let machine = Machine::new(None);
    let Installation { installed, candidate } = machine.upgrader.0.installation.clone();
    let recovered = |path: &Path, version: &str| {
        let mut record = machine.trial("9.0.0");
        trial::recover(&mut record, path, version);
        record
    };
    let old = recovered(&installed, "8.0.0");
    assert!(old.trial.is_none() && old.failure.unwrap().reason.starts_with("version 9.0.0 exited"));
    assert_eq!(recovered(&installed, "9.0.0"), Record::default(), "the rename came first");
    assert_eq!(recovered(&candidate, "9.0.0"), machine.trial("9.0.0"), "the trial goes on");
}

#[tokio::test]
async fn a_stop_is_no_failure_unless_there_was_a_verdict() {
    let machine = Machine::new(None);
    let (mut stopped, mut rejected) = (machine.trial("9.0.0"), machine.trial("9.0.0"));
    stopped.abandon();
    assert_eq!(stopped, Record::default());
    rejected.reject("hung");
    rejected.reject("exited");
    rejected.abandon();
    assert_eq!(rejected.failure.unwrap().reason, "version 9.0.0 hung");
}

#[tokio::test]
async fn only_the_first_failure_of_an_attempt_is_reviewed() {
    let mut record = Machine::new(None).trial("9.0.0");
    record.reject("missed an agent");
    record.abandon();
    assert!(!record.needs_review());
    record.missing.insert("a1".to_owned());
    assert!(record.needs_review());
    record.repeated = Some(attempt().id);
    assert!(!record.needs_review());
}
