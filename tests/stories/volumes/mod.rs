//! Backups, restores and moves of volumes, with the real restic. Only `moves` and `deleted` need none.

mod backups;
mod claims;
mod damage;
mod deleted;
mod disasters;
mod faults;
mod moves;
mod proof;
mod recovery;

use std::os::unix::fs::{FileExt, MetadataExt, PermissionsExt, lchown, symlink};
use std::path::{Path, PathBuf};
use std::process::Command;

use serde_json::{Value, json};

use crate::assert_eventually;
use crate::cluster::agents::node_is;
use crate::cluster::hosts::{Cluster, Role};
use crate::harness::{binary, run};
use crate::image::ImageFiles;

const PASSPHRASE: &str = "seven lazy coracles";
const IMAGE: &str = "--volume-backup-image=restic:test";
const UNSCHEDULED: &str = "--volume-backup-schedule-cron=";
/// Each transaction moves money between two of many pages, and counts itself. So a copy of mixed ages has another sum.
/// Each batch fills the log enough for a checkpoint, so both files change many times a second.
const BANK: &str = "cd /data; [ -e bank ] || { rm -f new*; sqlite3 new 'create table accounts(balance, filler); create table clock(ticks);
    insert into clock values (0); insert into accounts select 0, zeroblob(3000) from generate_series(1, 3000); pragma journal_mode=wal' && mv new bank; }
while :; do yes 'pragma synchronous=off; begin; update accounts set balance = balance - 1 where rowid = (select abs(random()) % 3000 + 1); update clock set ticks = ticks + 1;
    update accounts set balance = balance + 1 where rowid = (select abs(random()) % 3000 + 1); commit;' | head -n 100; sleep 0.05; done | sqlite3 -bail -cmd '.timeout 60000' -cmd 'pragma wal_autocheckpoint=100' bank";
const IDLE: &str = "sleep 100000";

/// A cluster whose first host is a server.
struct Site {
    cluster: Cluster,
    /// Has the passphrase, and the repository `backups`.
    dir: tempfile::TempDir,
}

impl Site {
    fn empty() -> Site {
        let dir = tempfile::tempdir().unwrap();
        std::fs::write(dir.path().join("passphrase"), PASSPHRASE).unwrap();
        std::fs::create_dir(dir.path().join("backups")).unwrap();
        Site { cluster: Cluster::empty(), dir }
    }

    /// One server and some agents, with backups to a folder.
    fn with_folder(agents: usize, flags: &[&str]) -> Site {
        let mut site = Site::empty();
        let all = [site.folder_flags(), flags.iter().map(ToString::to_string).collect()].concat();
        site.add(Role::Server, &all, true);
        for _ in 0..agents {
            site.add(Role::Agent, &[], true);
        }
        site
    }

    fn folder_flags(&self) -> Vec<String> {
        let (passphrase, folder) = (self.path("passphrase"), self.path("backups"));
        vec![
            format!("--snapshot-passphrase-file={passphrase}"),
            format!("--volume-backup={folder}"),
            IMAGE.into(),
            UNSCHEDULED.into(),
        ]
    }

    fn path(&self, name: &str) -> String {
        self.dir.path().join(name).display().to_string()
    }

    fn add(&mut self, role: Role, flags: &[String], has_restic: bool) -> usize {
        // No registry has the images, and the machine's disk may be full enough for their removal.
        let flags: Vec<_> = flags.iter().map(String::as_str).chain(["--image-gc-high-threshold=100"]).collect();
        let host = self.cluster.add(role, &flags);
        self.start(host, has_restic);
        host
    }

    /// The images are there before the first pod.
    fn start(&mut self, host: usize, has_restic: bool) {
        self.boot(host, has_restic);
        node_is(&mut self.cluster, 0, host, "True");
    }

    /// Does not wait for the node.
    fn boot(&mut self, host: usize, has_restic: bool) {
        let data_dirs = [self.cluster.hosts[host].data_dir()];
        std::fs::create_dir_all(&data_dirs[0]).unwrap();
        let applets = ["sh", "head", "mv", "rm", "sleep", "touch", "yes"];
        let files = ImageFiles::shell_in(self.dir.path().join("image"), &applets);
        files.program("/usr/bin/sqlite3").import_into(&data_dirs, "app:1", json!({"Env": ["PATH=/bin:/usr/bin"]}));
        if has_restic {
            import_restic(&data_dirs[0], "restic:test");
        }
        self.cluster.start(host);
        if self.cluster.hosts[host].role == Role::Server {
            self.cluster.wait_ready(host);
        }
    }

    fn restart(&mut self, host: usize) {
        if self.cluster.hosts[host].runs() {
            self.cluster.hosts[host].kill9();
        }
        self.cluster.start(host);
        if self.cluster.hosts[host].role == Role::Server {
            self.cluster.wait_ready(host);
        }
    }

    #[track_caller]
    fn kubectl(&self, line: &str) -> String {
        self.cluster.kubectl(0, &line.split(' ').collect::<Vec<_>>()).unwrap()
    }

    fn try_volume(&self, line: &str) -> Result<String, String> {
        self.cluster.hosts[0].coracle(&["volume"].into_iter().chain(line.split(' ')).collect::<Vec<_>>())
    }

    #[track_caller]
    fn volume(&self, line: &str) -> String {
        self.try_volume(line).unwrap_or_else(|error| panic!("coracle volume {line}: {error}"))
    }

    #[track_caller]
    fn json(&self, line: &str) -> Value {
        serde_json::from_str(&self.volume(&format!("{line} -o json"))).unwrap()
    }

    #[track_caller]
    fn refuses(&self, line: &str, cause: &str) {
        let error = self.try_volume(line).unwrap_err();
        assert!(error.contains(cause), "{cause:?} is missing in: {error}");
    }

    /// The row of `coracle volume ls`.
    fn row(&self, claim: &str) -> Value {
        self.json("ls")["volumes"].as_array().unwrap().iter().find(|row| row["claim"]["name"] == claim).unwrap().clone()
    }

    fn folder(&self, claim: &str) -> PathBuf {
        self.row(claim)["path"].as_str().unwrap().into()
    }

    /// A bound claim, written as NAME or NAMESPACE/NAME.
    fn claim(&self, name: &str, node: &str) -> PathBuf {
        let (namespace, name) = name.split_once('/').unwrap_or(("default", name));
        let mut claim = claim(namespace, name);
        claim["metadata"]["annotations"] = json!({"volume.kubernetes.io/selected-node": node});
        assert_eventually!(60, "the class exists", self.cluster.kubectl(0, &["get", "storageclass/local-path"]));
        self.cluster.apply(0, &claim.to_string());
        self.kubectl(&format!("wait -n {namespace} pvc/{name} --for=jsonpath={{.status.phase}}=Bound --timeout=120s"));
        self.folder(name)
    }

    /// The Deployment `app`, with the first claim at `/data` and each at its name.
    fn deploy(&self, script: &str, claims: &[&str], annotations: &Value) {
        self.cluster.apply(0, &deployment("app", "app:1", &["sh", "-c", script], claims, annotations).to_string());
        self.await_pod("app", None);
    }

    /// Returns the name of the one running pod.
    fn await_pod(&self, app: &str, node: Option<&str>) -> String {
        let columns = "custom-columns=:status.containerStatuses[0].ready,:metadata.deletionTimestamp,:spec.nodeName,:metadata.name";
        assert_eventually!(180, format!("{app} runs on {node:?}"), {
            let found = self
                .cluster
                .kubectl(0, &["get", "pods", "-A", "-l", &format!("app={app}"), "--no-headers", "-o", columns])?;
            match found.split_whitespace().collect::<Vec<_>>()[..] {
                ["true", "<none>", own, name] if node.is_none_or(|node| node == own) => Ok(name.to_owned()),
                _ => Err(found),
            }
        })
    }

    /// Waits until the database in the claim has counted beyond `ticks`, and checks it.
    fn await_bank(&self, claim: &str, ticks: u64) -> u64 {
        let folder = self.folder(claim);
        assert_eventually!(
            120,
            "the database is in use",
            audit(&folder).and_then(|now| (now > ticks).then_some(now).ok_or(now.to_string()))
        )
    }

    fn await_event(&self, claim: &str, text: &str) -> String {
        assert_eventually!(120, text, {
            let events = self
                .cluster
                .kubectl(0, &["get", "events", "-A", &format!("--field-selector=involvedObject.name={claim}")])?;
            if events.contains(text) { Ok(events) } else { Err(events) }
        })
    }

    fn status(&self) -> Value {
        let host = &self.cluster.hosts[0];
        let output = host.command(binary()).args(["status", "-o", "json", "-d"]).arg(host.data_dir()).output().unwrap();
        serde_json::from_slice(&output.stdout).unwrap()
    }

    fn findings(&self) -> Vec<Value> {
        let status = self.status();
        let mut all: Vec<Value> =
            ["problems", "advice"].iter().flat_map(|key| status[key].as_array()).flatten().cloned().collect();
        all.retain(|finding| finding["code"].as_str().unwrap().starts_with("volume-"));
        all
    }

    fn await_finding(&self, code: &str) -> Value {
        assert_eventually!(180, code, {
            let all = self.findings();
            all.iter().find(|finding| finding["code"] == code).cloned().ok_or(format!("{all:?}"))
        })
    }

    /// restic without Coracle, with the password as the manual derives it.
    fn restic(&self) -> Command {
        let script = r#"export RESTIC_PASSWORD=$(openssl kdf -keylen 32 -kdfopt digest:SHA256 -kdfopt iter:600000 -kdfopt salt:coracle-volumes -kdfopt "pass:$(cat passphrase)" PBKDF2); exec restic --no-cache -r backups "$@""#;
        let mut command = Command::new("sh");
        command.current_dir(self.dir.path()).args(["-c", script, "restic"]);
        command
    }

    /// The hidden folders of all hosts whose names begin so.
    fn hidden(&self, prefix: &str) -> Vec<PathBuf> {
        let all = self
            .cluster
            .hosts
            .iter()
            .flat_map(|host| std::fs::read_dir(host.data_dir().join("storage")))
            .flatten()
            .flatten();
        all.filter(|entry| entry.file_name().to_string_lossy().starts_with(prefix)).map(|entry| entry.path()).collect()
    }

    fn await_tidy(&self) {
        assert_eventually!(180, "no copy and no Job is left", {
            let (copies, jobs) =
                (self.hidden(".copy-"), self.cluster.kubectl(0, &["get", "jobs,pods", "-ncoracle-volumes", "-oname"])?);
            if copies.is_empty() && jobs.is_empty() { Ok(()) } else { Err(format!("{copies:?} {jobs}")) }
        });
    }
}

pub fn import_restic(data_dir: &Path, name: &str) {
    let path = std::env::var_os("PATH").unwrap();
    let mut all = std::env::split_paths(&path).map(|dir| dir.join("restic"));
    let program = all.find(|file| file.exists()).expect("`tests/run volumes` installs restic");
    std::fs::create_dir_all(data_dir).unwrap();
    let files = ImageFiles::shell_in(data_dir.with_file_name("restic"), &[]);
    // conda-forge's build needs the loader, which any program brings along.
    files.program("/bin/true").copy_to(&program, "/bin/restic");
    files.import_into(&[data_dir.to_owned()], name, json!({"Env": ["PATH=/bin"]}));
}

fn claim(namespace: &str, name: &str) -> Value {
    let spec = json!({"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}});
    json!({"apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": {"namespace": namespace, "name": name}, "spec": spec})
}

fn deployment(name: &str, image: &str, command: &[&str], claims: &[&str], annotations: &Value) -> Value {
    let path = |at: usize| if at == 0 { "/data".to_owned() } else { format!("/{}", claims[at]) };
    let mounts: Vec<_> = (0..claims.len()).map(|at| json!({"name": claims[at], "mountPath": path(at)})).collect();
    let volumes: Vec<_> =
        claims.iter().map(|claim| json!({"name": claim, "persistentVolumeClaim": {"claimName": claim}})).collect();
    let container = json!({"name": "c", "image": image, "command": command, "volumeMounts": mounts});
    let pod = json!({"terminationGracePeriodSeconds": 1, "containers": [container], "volumes": volumes});
    let template = json!({"metadata": {"labels": {"app": name}, "annotations": annotations}, "spec": pod});
    let spec =
        json!({"selector": {"matchLabels": {"app": name}}, "strategy": {"type": "Recreate"}, "template": template});
    json!({"apiVersion": "apps/v1", "kind": "Deployment", "metadata": {"name": name}, "spec": spec})
}

/// The number of transactions of the [`BANK`] in a folder. Panics if its invariant is broken.
fn audit(folder: &Path) -> Result<u64, String> {
    if !folder.join("bank").exists() {
        return Err(format!("no database in {folder:?}"));
    }
    let query = "begin; pragma integrity_check; select sum(balance), count(*) from accounts; select ticks from clock";
    let output =
        Command::new("sqlite3").args(["-cmd", ".timeout 20000"]).arg(folder.join("bank")).arg(query).output().unwrap();
    let text = String::from_utf8_lossy(&output.stdout);
    let ticks = text.strip_prefix("ok\n0|3000\n").and_then(|rest| rest.trim().parse().ok());
    Ok(ticks.unwrap_or_else(|| panic!("{folder:?}: {text}{}", String::from_utf8_lossy(&output.stderr))))
}

/// Fills a folder with all that a copy must keep.
fn furnish(folder: &Path) {
    std::fs::create_dir(folder.join("inner")).unwrap();
    std::fs::write(folder.join("inner/file"), "text").unwrap();
    // Names that a pattern might take for Coracle's own, for rubbish, or for a pattern.
    for name in [".env", ".copy-1", ".replaced-1", "inner/.git", "old.tmp", "-a [b]*", "größe"] {
        std::fs::write(folder.join(name), name).unwrap();
    }
    std::fs::write(folder.join("inner/CACHEDIR.TAG"), "Signature: 8a477f597d28d172789f06886806bc55").unwrap();
    std::fs::hard_link(folder.join("inner/file"), folder.join("same")).unwrap();
    symlink("/credentials/password", folder.join("link")).unwrap();
    std::fs::File::create(folder.join("sparse")).unwrap().write_all_at(b"end", 64 << 20).unwrap();
    run(Command::new("mknod").arg(folder.join("pipe")).arg("p"));
    for (name, mode) in [("", 0o1770), ("inner", 0o2750), ("same", 0o4711)] {
        lchown(folder.join(name), Some(70), Some(71)).unwrap();
        std::fs::set_permissions(folder.join(name), PermissionsExt::from_mode(mode)).unwrap();
    }
    let script = "import os, sys\nfor name in ['user.a', 'trusted.b']: os.setxattr(sys.argv[1], name, b'kept')";
    run(Command::new("python3").args(["-c", script]).arg(folder.join("same")));
}

/// All that [`furnish`] has set.
fn describe(folder: &Path) -> String {
    assert!(folder.join("sparse").metadata().unwrap().blocks() < 32 << 10, "the hole is filled");
    let script = r#"find . -printf '%p %y %m %U:%G %l %n %T@\n' | sort; cksum same sparse
python3 -c "import os; print(sorted((name, os.getxattr('same', name)) for name in os.listxattr('same')))""#;
    String::from_utf8(run(Command::new("sh").current_dir(folder).args(["-c", script])).stdout).unwrap()
}
