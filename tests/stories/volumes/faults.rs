//! The slow proofs of `tests/run volume-faults`: many backups of busy databases, kills, a full disk and an unreachable bucket.

use std::time::Duration;

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use serde_json::json;

use super::{BANK, IDLE, IMAGE, Site, UNSCHEDULED, audit, deployment};
use crate::assert_eventually;
use crate::cluster::hosts::Role;
use crate::environment::number;
use crate::harness::{Background, binary, container_of, run};
use crate::offsite::Storage;

/// A small log and cache, so that checkpoints and evictions happen during copies.
const POSTGRES: &str = "export PGDATA=/data/pg; rm -f $PGDATA/postmaster.pid
if [ ! -d $PGDATA ]; then initdb --no-locale -A trust && pg_ctl -w start && pgbench -i -s 2 postgres && pg_ctl -w stop; fi
pg_ctl -w -t 300 -o '-c max_wal_size=48MB -c min_wal_size=32MB -c shared_buffers=4MB' start
if [ $0 = busy ]; then pgbench -n -c 2 -R 200 -T 100000 postgres; else sleep 100000; fi";
const BALANCED: &str = "select count(distinct coalesce(total, 0)) = 1, (select count(*) from pgbench_history) from (
    select sum(abalance) total from pgbench_accounts union all select sum(tbalance) from pgbench_tellers
    union all select sum(bbalance) from pgbench_branches union all select sum(delta) from pgbench_history) totals";

impl Site {
    fn deploy_postgres(&self, name: &str) {
        let mut app = deployment(name, "postgres:17", &["sh", "-c", POSTGRES, name], &[name], &json!({}));
        app["spec"]["template"]["spec"]["securityContext"] = json!({"runAsUser": 999, "runAsGroup": 999});
        self.cluster.apply(0, &app.to_string());
    }

    /// The number of transactions. Panics if the invariant is broken.
    fn audit_postgres(&self, name: &str) -> u64 {
        let pod = self.await_pod(name, None);
        let found = assert_eventually!(
            300,
            "it opens",
            self.cluster.kubectl(0, &["exec", &pod, "--", "psql", "-qtAc", BALANCED, "postgres"])
        );
        found.strip_prefix("t|").expect(&found).parse().unwrap()
    }
}

#[test]
#[ignore = "takes minutes"]
fn every_backup_of_postgresql_and_sqlite_opens_and_keeps_its_invariant() {
    let site = Site::with_folder(0, &[]);
    crate::database::import_postgres_into(site.dir.path().join("image"), &[site.cluster.hosts[0].data_dir()]);
    site.claim("busy", "s1");
    site.claim("db", "s1");
    site.deploy_postgres("busy");
    site.deploy(BANK, &["db"], &json!({}));
    assert_eventually!(300, "pgbench runs", (site.audit_postgres("busy") > 0).then_some(()).ok_or(String::new()));
    for round in 0..number("BACKUPS", 30) {
        let before = (site.audit_postgres("busy"), site.await_bank("db", 0));
        let made = site.volume("backup busy db");
        site.volume("restore busy --as copy");
        site.volume("restore db --as trial");
        site.deploy_postgres("copy");
        let found = (site.audit_postgres("copy"), audit(&site.folder("trial")).unwrap());
        assert!(found.0 >= before.0 && found.1 >= before.1, "{found:?} {before:?}");
        site.kubectl("delete deployment/copy pvc/copy pvc/trial");
        println!("round {round}: {found:?} {}", made.replace('\n', "; "));
    }
    assert_eq!(site.kubectl("get pods -ojsonpath={..restartCount}"), "0 0");
}

/// The new agent removes the folder that restic writes to, and restic fails before the leader misses the lease.
#[test]
#[ignore = "tests/run volume-faults"]
fn a_restore_is_repeated_after_a_quick_restart_of_its_agent() {
    let mut site = Site::with_folder(1, &[]);
    site.claim("interrupted", "a1");
    site.deploy(IDLE, &["interrupted"], &json!({}));
    site.await_pod("app", None);
    std::fs::write(site.folder("interrupted").join("file"), "saved").unwrap();
    site.volume("backup");
    std::fs::write(site.folder("interrupted").join("file"), "changed").unwrap();
    let host = &site.cluster.hosts[0];
    let mut command = host.command(binary());
    command.args(["volume", "restore", "interrupted", "-d"]).arg(host.data_dir());
    let mut restore = Background(command.spawn().unwrap());
    let data_dir = site.cluster.hosts[1].data_dir().display().to_string();
    let is_restic = |pid: &String| {
        let has = |file, text| std::fs::read_to_string(format!("/proc/{pid}/{file}")).is_ok_and(|it| it.contains(text));
        has("comm", "restic") && has("cmdline", "--include=/interrupted") && has("mountinfo", &data_dir)
    };
    let pids = || std::fs::read_dir("/proc").unwrap().flatten().filter_map(|it| it.file_name().into_string().ok());
    let restic = assert_eventually!(120, "restic restores", pids().find(is_restic).ok_or(String::new()));
    run(std::process::Command::new("kill").args(["-STOP", &restic]));
    site.restart(1);
    let is_gone = || {
        std::fs::read_to_string(format!("/proc/{restic}/mountinfo")).map_or(true, |it| it.contains("deleted /target"))
    };
    assert_eventually!(120, "its folder is removed", is_gone().then_some(()).ok_or(String::new()));
    // The leader may have ended it by now.
    let _ = std::process::Command::new("kill").args(["-CONT", &restic]).status();
    assert!(assert_eventually!(300, "the restore ends", restore.0.try_wait().unwrap().ok_or(String::new())).success());
    assert_eq!(std::fs::read_to_string(site.folder("interrupted").join("file")).unwrap(), "saved");
}

/// Each round begins a backup, a restore or a move, and kills something at a random moment of it.
#[test]
#[ignore = "takes minutes"]
fn kills_of_agents_jobs_and_leaders_lose_nothing_and_leave_nothing_frozen() {
    let mut site = Site::empty();
    let flags = site.folder_flags();
    for _ in 0..3 {
        site.add(Role::Server, &flags, true);
    }
    site.add(Role::Agent, &[], true);
    site.claim("db", "a1");
    site.claim("files", "a1");
    site.deploy(BANK, &["db", "files"], &json!({}));
    site.await_bank("db", 0);
    site.volume("backup");
    let seed = number("SEED", 1);
    let (mut random, mut kills, mut took) = (StdRng::seed_from_u64(seed), 0, [Duration::from_secs(4); 3]);
    for round in 0.. {
        let (kind, node) = (round % 3, site.row("db")["node"].as_str().unwrap().to_owned());
        let (other, mark) = (if node == "a1" { "s2" } else { "a1" }, format!("round-{round}"));
        let saved = site.await_bank("db", 0);
        std::fs::write(site.folder("files").join(&mark), "").unwrap();
        let line =
            ["backup db".to_owned(), "restore db files".to_owned(), format!("move db --to {other}")][kind].clone();
        let host = &site.cluster.hosts[0];
        let mut command = host.command(binary());
        command.arg("volume").args(line.split(' ')).arg("-d").arg(host.data_dir());
        let (begun, mut child) =
            (std::time::Instant::now(), command.stderr(std::process::Stdio::piped()).spawn().unwrap());
        // The first round of each kind measures it.
        if round >= 3 {
            std::thread::sleep(took[kind].mul_f64(random.random_range(0.1..0.95)));
            let index = |name: &str| site.cluster.hosts.iter().position(|host| host.name == name).unwrap();
            let pods = site
                .cluster
                .kubectl(0, &["get", "pods", "-ncoracle-volumes", "-ojsonpath={.items[*].metadata.uid}"])
                .unwrap_or_default();
            let job = pods.split(' ').filter(|uid| !uid.is_empty()).find_map(|uid| container_of(uid).ok());
            let victim = match (random.random_range(0..4), job) {
                (0 | 1, Some(pid)) => Err(pid),
                (0 | 2, _) => Ok(index(if kind == 2 && random.random() { other } else { &node })),
                _ => Ok(site.cluster.wait_leader()),
            };
            if child.try_wait().unwrap().is_none() {
                kills += 1;
                println!(
                    "kill {kills} in round {round}, {line}: {:?}",
                    victim.map(|host| &site.cluster.hosts[host].name)
                );
                match victim {
                    Ok(host) => site.restart(host),
                    Err(pid) => drop(std::process::Command::new("kill").args(["-9", &pid.to_string()]).status()),
                }
            }
        }
        let ended = child.wait_with_output().unwrap();
        assert!(ended.status.success(), "seed {seed}, round {round}: {}", String::from_utf8_lossy(&ended.stderr));
        if round < 3 {
            took[kind] = begun.elapsed();
        }
        site.await_pod("app", Some(if kind == 2 { other } else { &node }));
        let now = audit(&site.folder("db")).unwrap();
        site.await_bank("db", now);
        // A restore returns to the backup of the round before, and keeps what it has replaced.
        let holder = if kind == 1 { site.hidden(".replaced-") } else { vec![site.folder("files")] };
        assert!(
            holder.iter().any(|folder| folder.join(&mark).exists()) && (kind == 1 || now >= saved),
            "round {round}"
        );
        if kind == 1 {
            assert!(
                site.folder("files").join(format!("round-{}", round - 1)).exists()
                    && !site.folder("files").join(&mark).exists()
            );
            site.volume("release db files --yes");
        }
        if kills == number("KILLS", 50) {
            break;
        }
    }
    site.volume("release db files --yes");
    site.await_tidy();
    assert_eq!((site.hidden(".replaced-").len(), site.hidden("pvc-").len()), (0, 2));
    site.volume("check");
    // The shared lock of a killed backup stays until it expires.
    run(site.restic().args(["check", "--read-data", "--no-lock"]));
}

#[test]
#[ignore = "takes minutes"]
fn a_full_disk_and_an_unreachable_bucket_cost_no_pod_and_no_good_backup() {
    let mut site = Site::empty();
    let server = site.cluster.add(Role::Server, &[IMAGE, UNSCHEDULED, "--volume-backup=s3"]);
    let storage = Storage::new(&mut site.cluster);
    site.cluster.hosts[server].flags.extend(storage.flags().into_iter().chain([storage.passphrase_flag()]));
    site.start(server, true);
    let agent = site.cluster.add(Role::Agent, &[]);
    let disk = site.cluster.disk(agent);
    site.start(agent, true);
    let (db, media) = (site.claim("db", "a1"), site.claim("media", "a1"));
    site.deploy(BANK, &["db"], &json!({}));
    site.cluster.apply(0, &deployment("viewer", "app:1", &["sh", "-c", IDLE], &["media"], &json!({})).to_string());
    let pods = [site.await_pod("app", None), site.await_pod("viewer", None)];
    site.await_bank("db", 0);
    let good = site.json("backup db")["status"]["backups"][0]["id"].clone();

    // Neither volume fits a second time.
    for folder in [&db, &media] {
        std::fs::write(folder.join("large"), vec![1; 310 << 20]).unwrap();
    }
    site.refuses("backup db", "the backup is inconsistent");
    assert!(site.await_finding("volume-backup-inconsistent")["what"].as_str().unwrap().contains("free disk space"));
    assert!(site.volume("backup media").contains("is consistent"));
    site.refuses("restore media", "free disk space");
    assert_eq!(site.json("restore db --as trial --node s1")["status"]["backups"][0]["id"], good);
    site.volume("move media --to s1");
    site.refuses("move media --to a1", "free disk space");
    site.volume("release media --yes");
    std::fs::remove_file(db.join("large")).unwrap();

    // The copy gives way when the application needs the room during an upload that hangs.
    std::fs::write(db.join("large"), vec![2; 250 << 20]).unwrap();
    site.cluster.part(&[agent], &[1]);
    std::thread::scope(|scope| {
        let backup = scope.spawn(|| site.try_volume("backup db"));
        assert_eventually!(
            120,
            "it uploads",
            Some(site.volume("ls")).filter(|it| it.contains("Uploading")).ok_or(String::new())
        );
        let free =
            nix::sys::statvfs::statvfs(&disk.at).map(|disk| disk.blocks_available() * disk.fragment_size()).unwrap();
        run(std::process::Command::new("fallocate").arg(format!("-l{}", free - (20 << 20))).arg(db.join("growth")));
        assert_eventually!(
            120,
            "the copy is removed",
            site.hidden(".copy-").pop().map_or(Ok(()), |it| Err(format!("{it:?}")))
        );
        std::fs::remove_file(db.join("growth")).unwrap();
        let error = backup.join().unwrap().unwrap_err();
        assert!(error.contains("cannot open the repository"), "{error}");
    });
    site.await_finding("volume-backup-failed");
    site.await_tidy();
    assert_eq!(site.await_pod("app", None), pods[0]);
    site.await_bank("db", audit(&db).unwrap());
    site.cluster.switch.heal();
    // Although the node still reports its disk pressure.
    site.volume("backup db");
    site.cluster.hosts[agent].stop();
    assert_eq!(crate::run_dir::uninstall(&site.cluster.hosts[agent].data_dir()), None);
}

#[test]
#[ignore = "takes minutes"]
fn a_group_that_is_half_restored_stays_stopped_until_the_restore_is_repeated() {
    let mut site = Site::empty();
    site.add(Role::Server, &[], false);
    let folders = ["a", "b"].map(|name| site.claim(name, "s1"));
    folders.iter().for_each(|folder| std::fs::write(folder.join("file"), "").unwrap());
    site.deploy(IDLE, &["a", "b"], &json!({}));
    site.volume("restore a b --empty");
    let has_files = || folders.each_ref().map(|folder| folder.join("file").exists());
    assert_eq!(has_files(), [false; 2]);

    let mut intruder = deployment("intruder", "app:1", &["sh", "-c", IDLE], &["v"], &json!({}));
    intruder["spec"]["template"]["spec"]["volumes"] = json!([{"name": "v", "hostPath": {"path": folders[1]}}]);
    site.cluster.apply(0, &intruder.to_string());
    site.await_pod("intruder", None);
    site.refuses("restore a b --undo", "the pods stay stopped");
    site.restart(0);
    site.await_finding("volume-restore-partial");
    assert_eq!(
        (has_files(), site.kubectl("get pods -lapp=app -ojsonpath={..nodeName}")),
        ([true, false], String::new())
    );
    site.refuses("move a --to s1", "holds the volume");
    site.refuses("release a --yes", "holds the volume");
    site.refuses("restore b --undo", "name all of them");

    site.kubectl("delete deployment/intruder --cascade=foreground");
    site.volume("restore a b --undo");
    site.await_pod("app", None);
    assert_eq!(has_files(), [true; 2]);

    site.cluster.apply(0, &intruder.to_string());
    site.await_pod("intruder", None);
    site.refuses("restore a b --empty", "the pods stay stopped");
    site.refuses("restore a b --undo", "has restored only some");
    assert_eq!(has_files(), [false, true]);

    // A repetition that fails too, and then one that succeeds.
    site.refuses("restore a b --empty", "the pods stay stopped");
    assert!(site.volume("ls").contains("(Failed): only some of"));
    site.kubectl("delete deployment/intruder --cascade=foreground");
    site.volume("restore a b --empty");
    assert_eq!(has_files(), [false; 2]);
    site.volume("restore a b --undo");
    assert_eq!(has_files(), [true; 2]);

    site.volume("restore a b --empty");
    std::fs::write(folders[1].join("file"), "").unwrap();
    site.volume("restore a b --empty");
    site.volume("restore a b --undo");
    assert_eq!(has_files(), [false, true], "an empty volume returns empty");

    let fail_halfway = || {
        site.cluster.apply(0, &intruder.to_string());
        site.await_pod("intruder", None);
        site.refuses("restore a b --empty", "the pods stay stopped");
        site.kubectl("delete deployment/intruder --cascade=foreground");
        site.kubectl("get pv -ojsonpath={.items[0].metadata.annotations.coracle\\.io/held-by}")
    };
    let (holder, host) = (fail_halfway(), &site.cluster.hosts[0]);
    let cancelled = run(host.command(binary()).args(["volume", "cancel", &holder, "-d"]).arg(host.data_dir()));
    assert!(String::from_utf8_lossy(&cancelled.stderr).contains("only some claims restored"));
    site.await_pod("app", None);

    fail_halfway();
    site.kubectl("delete deployment/app pvc/a pvc/b");
    assert_eventually!(120, "the data of the deleted claims is removed", {
        let left = [site.hidden("pvc-"), site.hidden(".replaced-")].concat();
        if left.is_empty() { Ok(()) } else { Err(format!("{left:?}")) }
    });
}
