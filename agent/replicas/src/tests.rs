//! Locks, tickets and the order of a teardown, with an engine that only records.

use std::path::Path;
use std::sync::{Arc, mpsc};
use std::time::Duration;

use coracle_volume_types::replicated::{Disk, Endpoint, Link, Progress};
use parking_lot::Mutex;

use crate::engine::{Change, Device, Devices, Engine};
use crate::machine::{Connection, Lock, Machine, Scope, Session};
use crate::slot::Slots;
use crate::{Error, helper, program};

const ID: &str = "0123456789abcdef";
const PORT: u16 = 28_672;
const FROZEN: Device = Device { is_primary: true, is_frozen: true, disk: Disk::UpToDate, link: Link::Waiting };
const LONG: Duration = Duration::from_secs(60);

#[derive(Clone, Default)]
struct FakeEngine {
    devices: Arc<Mutex<Devices>>,
    changes: Arc<Mutex<Vec<String>>>,
}

impl Engine for FakeEngine {
    fn devices(&self) -> Result<Devices, Error> {
        Ok(self.devices.lock().clone())
    }

    fn load(&self, _: &Lock, _: &Path) -> Result<(), Error> {
        Ok(())
    }

    fn release(&self, _: &Path) -> Result<(), Error> {
        Ok(())
    }

    fn create_metadata(&self, _: &Lock, _: &Path) -> Result<(), Error> {
        Ok(())
    }

    fn change(&self, _: &Lock, session: &Session, change: Change<'_>) -> Result<(), Error> {
        self.changes.lock().push(format!("{change:?}").chars().take_while(char::is_ascii_alphabetic).collect());
        if change == Change::Remove {
            self.devices.lock().remove(&session.minor());
        }
        Ok(())
    }
}

pub(crate) fn session(root: &Path) -> Session {
    let peer = Endpoint { address: "192.0.2.2:28672".parse().unwrap(), key: "peer".into() };
    Session {
        volume: "pvc-1".into(),
        id: ID.into(),
        instance: "coracle-test-of-replicas".into(),
        pods_dir: root.join("pods"),
        folder: root.join("copy"),
        port: PORT,
        key: "own".into(),
        connection: Some(Connection { own: "192.0.2.1:28672".parse().unwrap(), peer }),
    }
}

/// A machine with one session, whose device is in this state.
fn machine_with(device: Device) -> (Machine, FakeEngine, tempfile::TempDir) {
    let (dir, engine) = (tempfile::tempdir().unwrap(), FakeEngine::default());
    let machine =
        Machine { engine: Box::new(engine.clone()), folder: dir.path().join("run"), mounts: dir.path().join("mounts") };
    machine.save(&session(dir.path())).unwrap();
    engine.devices.lock().insert(PORT.into(), Some(device));
    (machine, engine, dir)
}

#[test]
fn a_long_freeze_ends_without_the_peer_and_without_the_disk() {
    let (machine, engine, _dir) = machine_with(FROZEN);
    let point = machine.mounts.join("pvc-1");
    std::fs::create_dir_all(&point).unwrap();
    helper::bound_freeze(&machine, ID, Duration::ZERO, &|_| {});
    assert_eq!(*engine.changes.lock(), ["Disconnect", "Detach", "Thaw", "Remove"]);
    assert_eq!(machine.sessions(), []);
    assert!(std::fs::create_dir_all(point.join("data")).is_err(), "a runtime could create an empty volume");
}

#[test]
fn the_helper_leaves_a_copy_that_is_thawed_in_time_and_does_not_delay_a_promotion() {
    let (machine, engine, _dir) = machine_with(FROZEN);
    std::thread::scope(|scope| {
        scope.spawn(|| helper::bound_freeze(&machine, ID, LONG, &|message| panic!("{message}")));
        engine.devices.lock().insert(PORT.into(), Some(Device { is_frozen: false, ..FROZEN }));
    });
    let _promotion = machine.lock(Scope::State(ID), Duration::ZERO).unwrap();
    helper::bound_freeze(&machine, ID, Duration::ZERO, &|message| panic!("{message}"));
    assert_eq!(*engine.changes.lock(), [""; 0]);
}

#[test]
fn a_shutdown_gives_up_only_what_is_frozen_and_only_in_its_own_instance() {
    for (is_frozen, expected) in [(false, &["Remove"][..]), (true, &["Disconnect", "Detach", "Thaw", "Remove"])] {
        let (machine, engine, dir) = machine_with(Device { is_frozen, ..FROZEN });
        assert!(machine.take_down_all("coracle-other").is_empty());
        assert_eq!(*engine.changes.lock(), [""; 0]);
        let instance = session(dir.path()).instance;
        assert!(machine.take_down_all(&instance).is_empty());
        assert_eq!(*engine.changes.lock(), expected);
        assert!(machine.stop_marker(&instance).exists());
    }
}

#[test]
fn a_device_without_a_session_is_foreign() {
    let (machine, engine, _dir) = machine_with(FROZEN);
    engine.devices.lock().insert(0, None);
    assert_eq!(machine.foreign_minors().unwrap(), [0]);
}

#[test]
fn a_program_keeps_the_lock_after_its_caller_has_dropped_it() {
    let (machine, _, dir) = machine_with(FROZEN);
    let lock = machine.lock(Scope::State(ID), Duration::ZERO).unwrap();
    let running = dir.path().join("running");
    std::fs::write(&running, "").unwrap();
    let script = r#"exec 3<&0; while [ -e "$0" ]; do sleep 0.01; done >/dev/null 2>&1 &"#;
    program::run(&lock, "sh", &["-c", script, running.to_str().unwrap()], LONG).unwrap();
    drop(lock);
    assert!(matches!(machine.lock(Scope::State(ID), Duration::ZERO), Err(Error::Locked)));
    for other in [Scope::Machine, Scope::Work(ID), Scope::State("fedcba9876543210")] {
        machine.lock(other, Duration::ZERO).unwrap();
    }
    std::fs::remove_file(running).unwrap();
    machine.lock(Scope::State(ID), LONG).unwrap();
}

#[test]
fn a_failed_program_reveals_no_secret_and_a_slow_one_is_ended() {
    let (machine, _, _dir) = machine_with(FROZEN);
    let lock = machine.unheld_lock().unwrap();
    let failed = program::run(&lock, "sh", &["-c", "echo refused >&2; false", "secret"], LONG).unwrap_err();
    assert_eq!(failed.to_string(), "sh -c has failed: refused");
    assert!(matches!(program::run(&lock, "sleep", &["60"], Duration::ZERO), Err(Error::Timeout { .. })));
}

#[test]
fn only_the_latest_ticket_counts_and_only_once() {
    let slot = Slots::default().get(ID);
    assert!(slot.redeem(0).is_err());
    let earlier = slot.issue_ticket();
    slot.issue_ticket();
    assert!(slot.redeem(earlier).is_err());
    let latest = slot.issue_ticket();
    slot.redeem(latest).unwrap();
    assert!(slot.redeem(latest).is_err());
}

#[test]
fn stuck_work_does_not_hold_an_order_and_its_failure_reaches_the_next_one() {
    let (machine, _, _dir) = machine_with(FROZEN);
    let (slot, (release, stuck)) = (Slots::default().get(ID), mpsc::channel::<()>());
    let result = slot.run(&machine, "the mount", move |_| stuck.recv().map_err(|_| Error::GivenUp));
    assert!(matches!(result, Err(Error::Running("the mount"))));
    drop(release);
    assert!(matches!(slot.run(&machine, "the mount", |_| Ok(())), Err(Error::GivenUp)));
    slot.run(&machine, "the mount", |_| Ok(())).unwrap();
}

#[test]
fn a_transfer_is_reported_while_it_runs_and_afterwards() {
    let (machine, _, _dir) = machine_with(FROZEN);
    let (slots, (release, stuck)) = (Slots::default(), mpsc::channel());
    slots.get(ID).begin_transfer(&machine, "first", move |_| Ok(stuck.recv().unwrap())).unwrap();
    let progress = || slots.transfer(ID).unwrap().progress;
    assert_eq!(progress(), Progress::Running);
    release.send("/data".to_owned()).unwrap();
    assert!(program::wait_until(LONG, || progress() == Progress::Done { path: "/data".into() }));
}
