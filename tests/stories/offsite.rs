//! Recovery points in a folder and in S3, against MinIO and SeaweedFS on a machine of the test's own network. `tests/run` installs them.

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use base64::{Engine, engine::general_purpose::STANDARD};
use http::Method;
use serde_json::{Value, json};

use crate::assert_eventually;
use crate::cluster::hosts::{Cluster, Host, Role};
use crate::harness::{Background, binary, run};
use crate::publishing::containing;

const SECRETS: &str = "/api/v1/namespaces/default/secrets";
const ACCESS_KEY: &str = "backup-user";
const SECRET_KEY: &str = "backup-secret-key";
const PASSPHRASE: &str = "seven lazy coracles";
const NO_AGENT: &str = "--disable-agent";

#[derive(Clone, Copy, PartialEq)]
enum Service {
    Minio,
    SeaweedFs,
}

/// S3 with the bucket `backups`, behind TLS with a private CA.
pub struct Storage {
    service: Service,
    dir: tempfile::TempDir,
    host: usize,
    endpoint: String,
    process: Option<Background>,
}

impl Storage {
    pub fn new(cluster: &mut Cluster) -> Storage {
        Storage::of(Service::Minio, cluster)
    }

    fn of(service: Service, cluster: &mut Cluster) -> Storage {
        let (dir, host) = (tempfile::tempdir().unwrap(), cluster.add(Role::Client, &[]));
        let address = cluster.hosts[host].address;
        let mut storage = Storage { service, dir, host, endpoint: format!("{address}:9000"), process: None };
        let mut authority = rcgen::CertificateParams::default();
        authority.is_ca = rcgen::IsCa::Ca(rcgen::BasicConstraints::Unconstrained);
        authority.distinguished_name.push(rcgen::DnType::CommonName, "private CA");
        let authority = rcgen::CertifiedIssuer::self_signed(
            authority,
            rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap(),
        )
        .unwrap();
        let key = rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
        let leaf = rcgen::CertificateParams::new([address.to_string()]).unwrap().signed_by(&key, &authority).unwrap();
        storage.write("ca.pem", authority.pem());
        storage.write("certs/public.crt", leaf.pem());
        storage.write("certs/private.key", key.serialize_pem());
        storage.write("passphrase", format!("{PASSPHRASE}\n"));
        storage.start(cluster);
        storage.curl(cluster, "", &["-X", "PUT"]).unwrap();
        storage
    }

    pub fn path(&self, name: &str) -> String {
        self.dir.path().join(name).display().to_string()
    }

    pub fn write(&self, name: &str, content: impl AsRef<[u8]>) -> String {
        let path = PathBuf::from(self.path(name));
        std::fs::create_dir_all(path.parent().unwrap()).unwrap();
        std::fs::write(path, content).unwrap();
        self.path(name)
    }

    fn start(&mut self, cluster: &Cluster) {
        let mut command = if self.service == Service::Minio { self.minio(cluster) } else { self.seaweedfs(cluster) };
        self.process = Some(Background(command.stdout(Stdio::null()).spawn().unwrap()));
        assert_eventually!(120, "the storage serves", self.request(cluster, "/", &[]));
    }

    fn seaweedfs(&self, cluster: &Cluster) -> Command {
        let credentials = json!([{"accessKey": ACCESS_KEY, "secretKey": SECRET_KEY}]);
        let users = json!({"identities": [{"name": "backup", "credentials": credentials, "actions": ["Admin"]}]});
        let mut weed = cluster.hosts[self.host].command("weed");
        weed.args(["-logtostderr", "server", "-dir=.", "-master.telemetry=false"]);
        weed.args(["-master.volumeSizeLimitMB=64", "-volume.max=50"]);
        weed.arg(format!("-ip={}", cluster.hosts[self.host].address));
        weed.args(["-s3", "-s3.port=9000", "-s3.config", &self.write("users.json", users.to_string())]);
        weed.args(["-s3.cert.file=certs/public.crt", "-s3.key.file=certs/private.key"]);
        weed.args(["-s3.localSocket=s3.sock", "-filer.localSocket=filer.sock"]);
        weed.current_dir(self.dir.path()).stderr(Stdio::null());
        weed
    }

    fn minio(&self, cluster: &Cluster) -> Command {
        let mut minio = cluster.hosts[self.host].command("minio");
        minio.args(["server", "--quiet", "--address", &self.endpoint, "--certs-dir", &self.path("certs")]);
        minio.envs([("MINIO_ROOT_USER", ACCESS_KEY), ("MINIO_ROOT_PASSWORD", SECRET_KEY), ("HOME", &self.path(""))]);
        minio.envs([("MINIO_UPDATE", "off"), ("MINIO_BROWSER", "off")]).arg(self.path("data"));
        minio.env("MINIO_KMS_SECRET_KEY", format!("key:{}", STANDARD.encode([7; 32])));
        minio
    }

    fn request(&self, cluster: &Cluster, path: &str, args: &[&str]) -> Result<Vec<u8>, String> {
        let mut curl = cluster.hosts[self.host].command("curl");
        curl.args(["-fsS", "--noproxy", "*", "--cacert", &self.path("ca.pem"), "--aws-sigv4", "aws:amz:us-east-1:s3"]);
        curl.args(["--user", &format!("{ACCESS_KEY}:{SECRET_KEY}"), "-H", "x-amz-content-sha256: UNSIGNED-PAYLOAD"]);
        let output = curl.args(args).arg(format!("https://{}{path}", self.endpoint)).output().unwrap();
        if output.status.success() { Ok(output.stdout) } else { Err(String::from_utf8_lossy(&output.stderr).into()) }
    }

    /// A request for an object, as another program would send it.
    pub fn curl(&self, cluster: &Cluster, url: &str, args: &[&str]) -> Result<Vec<u8>, String> {
        self.request(cluster, &format!("/backups/{}", url.trim_start_matches("s3://backups/")), args)
    }

    fn put(&self, cluster: &Cluster, url: &str, content: &[u8]) {
        self.curl(cluster, url, &["--upload-file", &self.write("upload", content)]).unwrap();
    }

    /// The settings of a server under k3s's names, without the passphrase.
    pub fn flags(&self) -> Vec<String> {
        let values = [
            ("endpoint", self.endpoint.as_str()),
            ("endpoint-ca", &self.path("ca.pem")),
            ("bucket", "backups"),
            ("folder", "site/one"),
            ("access-key", ACCESS_KEY),
            ("secret-key", SECRET_KEY),
        ];
        values.iter().map(|(key, value)| format!("--etcd-s3-{key}={value}")).chain(["--etcd-s3".into()]).collect()
    }

    pub fn passphrase_flag(&self) -> String {
        format!("--snapshot-passphrase-file={}", self.path("passphrase"))
    }
}

fn start(cluster: &mut Cluster, host: usize, flags: impl IntoIterator<Item = String>) {
    // The default schedule would add a copy at noon and midnight.
    let defaults = [NO_AGENT, "--snapshot-schedule-cron=@every 12h"].map(str::to_owned);
    cluster.hosts[host].flags = defaults.into_iter().chain(flags).collect();
    cluster.start(host);
    cluster.wait_ready(host);
}

/// Starts a host as the first of its cluster, which makes it host 0.
fn start_alone(cluster: &mut Cluster, host: usize, flags: impl IntoIterator<Item = String>) {
    cluster.hosts.swap(0, host);
    start(cluster, 0, flags);
}

fn create_secret(cluster: &Cluster, path: &str, name: &str, data: Value) {
    let secret = json!({"metadata": {"name": name}, "stringData": data});
    assert_eq!(cluster.call(0, Method::POST, path, Some(&secret)).unwrap().0, 201);
}

fn wait_for_secrets(cluster: &Cluster, expected: &[&str]) {
    assert_eventually!(60, "exactly these Secrets are readable", {
        let (_, list) = cluster.get(0, SECRETS).map_err(|error| format!("{error:?}"))?;
        let items = list["items"].as_array().into_iter().flatten();
        let readable = items.filter(|item| item["data"]["password"] == STANDARD.encode("hunter2"));
        let names: Vec<_> = readable.map(|item| item["metadata"]["name"].as_str().unwrap()).collect();
        if names == expected { Ok(()) } else { Err(format!("{names:?}")) }
    });
}

/// Saves a snapshot and returns the URL of its copy.
fn save(host: &Host, args: &[&str]) -> String {
    let printed = host.coracle(&[&["snapshot", "save"], args].concat()).unwrap();
    let line = printed.lines().find(|line| line.starts_with("s3://")).expect(&printed);
    line.rsplit_once("  ").unwrap().0.to_owned()
}

fn copies(host: &Host) -> Vec<String> {
    let all: Vec<Value> = serde_json::from_str(&host.coracle(&["snapshot", "ls", "-o", "json"]).unwrap()).unwrap();
    all.iter().map(|one| one["path"].as_str().unwrap().to_owned()).filter(|path| path.starts_with("s3://")).collect()
}

/// What `coracle status` prints, which fails when it finds problems.
fn status(host: &Host, format: &str) -> String {
    let output = host.command(binary()).args(["status", "-o", format, "-d"]).arg(host.data_dir()).output().unwrap();
    String::from_utf8(output.stdout).unwrap()
}

fn wait_for_offsite(host: &Host, what: &str, holds: impl Fn(&Value) -> bool) -> Value {
    assert_eventually!(120, what, {
        let view = serde_json::from_str::<Value>(&status(host, "json")).unwrap_or_default()["offsite"][0].clone();
        if holds(&view) { Ok(view) } else { Err(view.to_string()) }
    })
}

#[track_caller]
fn assert_refused(result: Result<String, String>, part: &str) {
    let text = result.unwrap_err();
    assert!(text.contains(part), "{part:?} is missing in: {text}");
}

#[test]
fn secrets_come_back_from_s3_on_a_new_machine_after_all_keys_were_replaced() {
    let mut cluster = Cluster::empty();
    let [_, fresh] = [(); 2].map(|()| cluster.add(Role::Server, &[]));
    let storage = Storage::new(&mut cluster);
    let settings = || storage.flags().into_iter().chain([storage.passphrase_flag()]);
    // The KMS is lost together with the first machine.
    let kms = crate::kms::start_plugin(storage.path("kms.sock").as_ref(), &["key"]);
    start(&mut cluster, 0, settings().chain([format!("--kms-endpoint=unix://{}", storage.path("kms.sock"))]));
    create_secret(&cluster, SECRETS, "first", json!({"password": "hunter2"}));
    let before = save(&cluster.hosts[0], &[]);
    cluster.hosts[0].coracle(&["secrets-encrypt", "rotate-keys"]).unwrap();
    cluster.hosts[0].coracle(&["certificate", "rotate-ca", "--now"]).unwrap();
    create_secret(&cluster, SECRETS, "second", json!({"password": "hunter2"}));
    // Encrypted Secrets do not compress, so this copy has more than one part.
    for n in 0..6 {
        create_secret(&cluster, SECRETS, &format!("large{n}"), json!({"a": "x".repeat(950_000)}));
    }
    let after = save(&cluster.hosts[0], &[]);
    let sealed = storage.curl(&cluster, &after, &[]).unwrap();
    assert!(sealed.len() > 5 << 20 && coracle_raft::check_snapshot(storage.write("f", &sealed).as_ref()).is_err());

    // The running cluster restores by name, with its own settings.
    let name = before.rsplit('/').next().unwrap().split('.').next().unwrap();
    cluster.hosts[0].coracle(&["snapshot", "restore", name]).unwrap();
    wait_for_secrets(&cluster, &["first"]);
    assert!(!cluster.hosts[0].data_dir().join("server/staging").exists());
    assert!(!cluster.hosts[0].log().contains(SECRET_KEY) && !cluster.hosts[0].log().contains(PASSPHRASE));
    cluster.hosts[0].stop();
    drop(kms);

    let restore = |cluster: &Cluster, host: usize, args: &[&str], passphrase: &str| {
        let mut command = cluster.hosts[host].command(binary());
        command.args(["snapshot", "restore", "-c", "/dev/null", "--s3-endpoint", &storage.endpoint, "-d"]);
        command.arg(cluster.hosts[host].data_dir()).args(args).env("CORACLE_SNAPSHOT_PASSPHRASE", passphrase);
        let output = command.envs([("AWS_ACCESS_KEY_ID", ACCESS_KEY), ("AWS_SECRET_ACCESS_KEY", SECRET_KEY)]).output();
        let output = output.unwrap();
        if output.status.success() { Ok(String::new()) } else { Err(String::from_utf8(output.stderr).unwrap()) }
    };
    let ca = format!("--s3-endpoint-ca={}", storage.path("ca.pem"));
    storage.put(&cluster, "truncated", &sealed[..100_000]);
    storage.put(&cluster, "zipped", b"\x1f\x8b\x08\x00");
    for (args, passphrase, part) in [
        (&[after.as_str()][..], PASSPHRASE, "set snapshot-s3-endpoint-ca"),
        (&[&after, "--s3-skip-ssl-verify"], PASSPHRASE, "certificates are always verified"),
        (&[&after, &ca, "--s3-secret-key=wrong"], PASSPHRASE, "SignatureDoesNotMatch"),
        (&[&before, &ca], "", "--passphrase-file"),
        (&[&before, &ca], "another passphrase", "the passphrase is wrong"),
        (&["s3://backups/truncated", &ca], PASSPHRASE, "damaged or truncated"),
        (&["s3://backups/zipped", &ca], PASSPHRASE, "a gzip file"),
        (&["s3://backups/site/", &ca], PASSPHRASE, "holds no snapshots of Coracle, but s3://backups/site/one does"),
        (&["s3://backups/site", &ca], PASSPHRASE, "but s3://backups/site/one does"),
    ] {
        assert_refused(restore(&cluster, fresh, args, passphrase), part);
    }
    let written = ["server/db", "server/cluster.key"].map(|name| cluster.hosts[fresh].data_dir().join(name).exists());
    assert_eq!(written, [false, false]);

    // With the configuration file of the lost machine, no flag is needed.
    let line = |flag: String| {
        let (key, value) = flag[2..].split_once('=').unwrap_or((&flag[2..], "true"));
        format!("{key}: {value}\n")
    };
    let config = storage.write("config.yaml", settings().map(line).collect::<String>());
    let listed = cluster.hosts[fresh].coracle(&["snapshot", "ls", "-c", &config]).unwrap();
    assert!(listed.contains(&before) && listed.contains(&after), "{listed}");
    cluster.hosts[fresh].coracle(&["snapshot", "restore", &before, "-c", &config]).unwrap();
    start_alone(&mut cluster, fresh, settings());
    wait_for_secrets(&cluster, &["first"]);
    // This machine has the keys from before the rotation; the newest copy brings the later ones.
    assert_refused(cluster.hosts[0].coracle(&["snapshot", "restore", &after]), "stop the server and repeat");
    cluster.hosts[0].stop();
    restore(&cluster, 0, &["s3://backups/site/one", &ca], PASSPHRASE).unwrap();
    start(&mut cluster, 0, settings());
    wait_for_secrets(&cluster, &["first", "second"]);
    cluster.hosts[0].stop();

    // k3s's way to restore, on one more bare machine.
    let last = cluster.add(Role::Server, &[]);
    let mut reset = cluster.hosts[last].command(binary());
    reset.args(["server", "--config=/dev/null", "--cluster-reset", NO_AGENT]).args(settings());
    reset.args(["--cluster-reset-restore-path", after.rsplit('/').next().unwrap(), "-d"]);
    run(reset.arg(cluster.hosts[last].data_dir()));
    start_alone(&mut cluster, last, []);
    wait_for_secrets(&cluster, &["first", "second"]);
}

#[test]
fn scheduled_copies_are_pruned_and_every_server_reports_their_age_and_failures() {
    let mut cluster = Cluster::empty();
    let [_, second] = [(); 2].map(|()| cluster.add(Role::Server, &[]));
    let mut storage = Storage::new(&mut cluster);
    let foreign = ["site/one/scheduled-s1-1.00000000-00000000.sealed", "site/one/scheduled-s1-2"];
    foreign.iter().for_each(|name| storage.put(&cluster, name, b"x"));
    let schedule = ["--etcd-snapshot-schedule-cron=@every 1s", "--etcd-s3-retention=2"].map(str::to_owned);
    start(&mut cluster, 0, storage.flags().into_iter().chain(schedule));
    start(&mut cluster, second, []);

    let view = wait_for_offsite(&cluster.hosts[second], "a copy", |view| view["ageSeconds"].is_i64());
    assert_eq!(view["server"], "s1");
    assert_eventually!(60, "the first copy is pruned and two are kept", {
        let copies = copies(&cluster.hosts[0]);
        let is_pruned = !copies.iter().any(|url| view["lastGood"]["path"] == **url);
        if is_pruned && copies.len() == 3 { Ok(()) } else { Err(format!("{copies:?}")) }
    });
    assert_eventually!(60, "the table shows the other server's copy", {
        containing(status(&cluster.hosts[second], "table"), "Backup   restorable to ")?;
        containing(status(&cluster.hosts[second], "json"), "sealed with the server token")
    });

    let cluster_id = &view["lastGood"]["path"].as_str().unwrap().rsplit('.').nth(1).unwrap()[..8];
    let former: Vec<_> = (10..33).map(|n| format!("scheduled-s1-{n}.{cluster_id}-000000{n}.sealed")).collect();
    former.iter().for_each(|name| storage.put(&cluster, &format!("site/one/{name}"), b"x"));
    let remedy = format!("coracle snapshot delete {}\"", former[0]);
    wait_for_offsite(&cluster.hosts[second], "the surplus is reported", |view| view.to_string().contains(&remedy));
    assert!(copies(&cluster.hosts[0]).iter().any(|url| url.ends_with(&former[0])));
    let delete: Vec<_> = ["snapshot", "delete", "--yes"].into_iter().chain(former.iter().map(String::as_str)).collect();
    cluster.hosts[0].coracle(&delete).unwrap();
    wait_for_offsite(&cluster.hosts[0], "the report ends", |view| !view.to_string().contains("retention skips"));

    storage.process = None;
    let view = wait_for_offsite(&cluster.hosts[second], "the failure is reported", |view| {
        view["stale"] == true && view["problems"].to_string().contains("cannot upload snapshots")
    });
    cluster.hosts[0].stop();
    start(&mut cluster, 0, storage.flags());
    let remembered = wait_for_offsite(&cluster.hosts[0], "the state is back", Value::is_object);
    assert_eq!(remembered["lastGood"], view["lastGood"]);
    assert!(remembered["problems"].to_string().contains("cannot upload snapshots"), "{remembered}");

    // Without a command, and long before the next scheduled time.
    storage.start(&cluster);
    let view = wait_for_offsite(&cluster.hosts[0], "the upload is retried", |view| {
        let codes = view["problems"].as_array().into_iter().flatten().map(|finding| finding["code"].as_str());
        view["lastGood"] != remembered["lastGood"] && codes.eq([Some("offsite-without-key")])
    });
    cluster.hosts[0].coracle(&["snapshot", "prune", "--yes", "--keep=0"]).unwrap();
    assert_eq!(copies(&cluster.hosts[0])[1..], [view["lastGood"]["path"].as_str().unwrap()]);
    assert_refused(cluster.hosts[0].coracle(&["snapshot", "delete", "--yes", "scheduled-s1-1"]), "another cluster");
    assert_refused(cluster.hosts[0].coracle(&["snapshot", "restore", "s3://backups/site/one/"]), "several clusters");
    cluster.hosts[0].coracle(&["snapshot", "delete", "--yes", view["lastGood"]["name"].as_str().unwrap()]).unwrap();
    assert_eq!(copies(&cluster.hosts[0]).len(), 1);
    assert!(foreign.iter().all(|name| storage.curl(&cluster, name, &[]).is_ok()));
}

/// Uploads in one part and in several, with a wrong clock, to a locked and versioned bucket with names that need encoding.
fn round_trip(service: Service, encryption: &str) {
    const FOLDER: &str = "Köln 1/a+b&c=d%20'(*)";
    let mut cluster = Cluster::empty();
    let [_, fresh] = [(); 2].map(|()| cluster.add(Role::Server, &[]));
    let storage = Storage::of(service, &mut cluster);
    storage
        .request(&cluster, "/locked.example", &["-X", "PUT", "-H", "x-amz-bucket-object-lock-enabled: true"])
        .unwrap();
    let rule = "<ObjectLockConfiguration><ObjectLockEnabled>Enabled</ObjectLockEnabled><Rule><DefaultRetention>\
                <Mode>COMPLIANCE</Mode><Days>1</Days></DefaultRetention></Rule></ObjectLockConfiguration>";
    storage.request(&cluster, "/locked.example?object-lock=", &["-T", &storage.write("rule", rule)]).unwrap();
    let moved = |flag: String| flag.replace("=backups", "=locked.example").replace("site/one", FOLDER);
    let flags: Vec<String> = storage.flags().into_iter().map(moved).chain([storage.passphrase_flag()]).collect();
    let options = [encryption, "--snapshot-s3-storage-class=REDUCED_REDUNDANCY"].map(str::to_owned);
    cluster.hosts[0].clock = crate::clock::IS_SUPPORTED.then_some(-3 * 3600);
    start(&mut cluster, 0, flags.iter().cloned().chain(options).chain(["--snapshot-schedule-cron=".to_owned()]));
    assert!(!crate::clock::IS_SUPPORTED || cluster.hosts[0].set_clock(-3 * 3600), "the clock is not shifted");

    let small = [(); 2].map(|()| save(&cluster.hosts[0], &[]));
    create_secret(&cluster, SECRETS, "last", json!({"password": "hunter2"}));
    for n in 0..6 {
        create_secret(&cluster, SECRETS, &format!("large{n}"), json!({"a": "x".repeat(950_000)}));
    }
    let large = save(&cluster.hosts[0], &[]);
    cluster.hosts[0].coracle(&["snapshot", "prune", "--yes", "--name=on-demand", "--keep=2"]).unwrap();
    assert_eq!(copies(&cluster.hosts[0]), [small[1].clone(), large]);
    let metrics = cluster.kubectl(0, &["get", "--raw", "/metrics"]).unwrap();
    assert!(metrics.contains("coracle_backup_age_seconds{location=\"s3\"}"));
    let plain = save(&cluster.hosts[0], &["--s3-bucket=backups", "--s3-folder=plain"]);
    let headers = String::from_utf8(storage.curl(&cluster, &plain, &["--head"]).unwrap()).unwrap().to_lowercase();
    assert!(headers.contains("x-amz-server-side-encryption:") && headers.contains("reduced_redundancy"), "{headers}");
    cluster.hosts[0].stop();

    restore_with(&cluster.hosts[fresh], &format!("s3://locked.example/{FOLDER}/"), &flags).unwrap();
    start_alone(&mut cluster, fresh, []);
    wait_for_secrets(&cluster, &["last"]);
}

fn restore_with(host: &Host, source: &str, flags: &[String]) -> Result<String, String> {
    let words = ["snapshot", "restore", "-c", "/dev/null", source].into_iter().chain(flags.iter().map(String::as_str));
    host.coracle(&words.collect::<Vec<_>>())
}

#[test]
fn minio_with_object_lock_and_encryption_stores_and_returns_copies() {
    round_trip(Service::Minio, "--snapshot-s3-sse-kms-key-id=key");
}

#[test]
fn seaweedfs_with_object_lock_and_encryption_stores_and_returns_copies() {
    round_trip(Service::SeaweedFs, "--snapshot-s3-sse=AES256");
}

#[test]
fn a_drill_does_not_become_the_newest_copy_and_a_recovery_does() {
    const FOLDER: &str = "s3://backups/site/one/";
    let mut cluster = Cluster::empty();
    let [_, spare] = [(); 2].map(|()| cluster.add(Role::Server, &[]));
    let storage = Storage::new(&mut cluster);
    let flags: Vec<String> = storage.flags().into_iter().chain([storage.passphrase_flag()]).collect();
    let replace = |host: &mut Host| {
        host.stop();
        std::fs::remove_dir_all(host.data_dir()).unwrap();
        restore_with(host, FOLDER, &flags)
    };
    start(&mut cluster, 0, flags.clone());
    let original = save(&cluster.hosts[0], &[]);
    replace(&mut cluster.hosts[0]).unwrap();
    start(&mut cluster, 0, flags.clone());
    let recovered = save(&cluster.hosts[0], &[]);
    cluster.hosts[0].stop();
    assert!(restore_with(&cluster.hosts[0], FOLDER, &flags).unwrap().contains(&recovered));
    start(&mut cluster, 0, flags.clone());
    let restored = save(&cluster.hosts[0], &[]);
    cluster.hosts[0].coracle(&["snapshot", "prune", "--yes", "--name=on-demand", "--keep=1"]).unwrap();
    // Copies of different histories can have the same second, and then any order.
    let kept = copies(&cluster.hosts[0]);
    assert!(kept.len() == 3 && [&original, &recovered, &restored].iter().all(|url| kept.contains(url)), "{kept:?}");
    cluster.hosts[0].stop();

    // The original is out of reach, so this server cannot know that it is a drill.
    assert!(restore_with(&cluster.hosts[spare], FOLDER, &flags).unwrap().contains(&restored));
    start_alone(&mut cluster, spare, flags.clone());
    save(&cluster.hosts[0], &[]);
    assert_refused(replace(&mut cluster.hosts[0]), &restored);
    restore_with(&cluster.hosts[0], &restored, &[&flags[..], &["--drill".to_owned()]].concat()).unwrap();
    start(&mut cluster, 0, flags.clone());
    assert_refused(cluster.hosts[0].coracle(&["snapshot", "save"]), "restore drill");
    assert_refused(cluster.hosts[0].coracle(&["snapshot", "delete", "--yes", &restored]), "restore drill");
}

#[test]
fn lost_settings_are_reported_until_uploads_are_disabled_explicitly() {
    let mut cluster = Cluster::empty();
    cluster.add(Role::Server, &[]);
    let storage = Storage::new(&mut cluster);
    start(&mut cluster, 0, storage.flags());
    save(&cluster.hosts[0], &[]);
    cluster.hosts[0].stop();
    start(&mut cluster, 0, []);
    wait_for_offsite(&cluster.hosts[0], "it is reported", |view| view.to_string().contains("no longer are"));
    cluster.hosts[0].stop();
    cluster.hosts[0].config = storage.write("config.yaml", "snapshot-s3: false").into();
    start(&mut cluster, 0, []);
    wait_for_offsite(&cluster.hosts[0], "the report ends", Value::is_null);
}

#[test]
fn a_wrong_secret_key_is_reported_long_before_the_first_scheduled_upload() {
    let mut cluster = Cluster::empty();
    cluster.add(Role::Server, &[]);
    let storage = Storage::new(&mut cluster);
    start(&mut cluster, 0, storage.flags().into_iter().map(|flag| flag.replace(SECRET_KEY, "wrong")));
    wait_for_offsite(&cluster.hosts[0], "the failure is reported", |view| {
        view["problems"].to_string().contains("cannot upload snapshots: upload s3://backups/site/one/")
    });
}

#[test]
fn a_secret_configures_s3_and_another_clusters_snapshot_is_refused() {
    let mut cluster = Cluster::empty();
    let [_, other] = [(); 2].map(|()| cluster.add(Role::Server, &[]));
    let storage = Storage::new(&mut cluster);
    // It has no Secrets, so only its CA shows whose it is.
    start(&mut cluster, 0, []);
    let flags: Vec<String> = storage.flags().into_iter().chain([storage.passphrase_flag()]).collect();
    let foreign = save(&cluster.hosts[0], &flags.iter().map(String::as_str).collect::<Vec<_>>());
    cluster.hosts[0].stop();

    start_alone(
        &mut cluster,
        other,
        ["--etcd-s3".into(), "--etcd-s3-config-secret=s3".into(), storage.passphrase_flag()],
    );
    let root_ca = "/api/v1/namespaces/kube-system/configmaps/kube-root-ca.crt";
    assert_eventually!(60, "the CA is published", {
        cluster.get(0, root_ca).ok().filter(|(code, _)| *code == 200).map(drop).ok_or_else(String::new)
    });
    let without_secrets = cluster.hosts[0].coracle(&["snapshot", "save", "--s3=false"]).unwrap();
    assert_eventually!(60, "it is reported", {
        containing(status(&cluster.hosts[0], "json"), "kube-system has no such Secret")
    });
    assert_refused(cluster.hosts[0].coracle(&["snapshot", "save"]), "kube-system has no such Secret");
    let data = json!({
        "etcd-s3-endpoint": storage.endpoint, "etcd-s3-bucket": "backups",
        "etcd-s3-endpoint-ca": std::fs::read_to_string(storage.path("ca.pem")).unwrap(),
        "etcd-s3-access-key": ACCESS_KEY, "etcd-s3-secret-key": SECRET_KEY,
        "etcd-s3-skip-ssl-verify": "false", "etcd-s3-timeout": "5m", "etcd-s3-proxy": "",
    });
    create_secret(&cluster, "/api/v1/namespaces/kube-system/secrets", "s3", data);
    create_secret(&cluster, SECRETS, "own", json!({"password": "hunter2"}));
    let own = save(&cluster.hosts[0], &[]);
    assert_eq!(copies(&cluster.hosts[0]), [own]);

    cluster.hosts[0].coracle(&["certificate", "rotate-ca", "--now"]).unwrap();
    assert_refused(cluster.hosts[0].coracle(&["snapshot", "restore", &foreign]), "belongs to another cluster");
    let downloaded = storage.write("downloaded", storage.curl(&cluster, &foreign, &[]).unwrap());
    cluster.hosts[0].stop();
    let restored = cluster.hosts[0].coracle(&["snapshot", "restore", &downloaded, &storage.passphrase_flag()]);
    assert_refused(restored, "belongs to another cluster");
    // A member starts with settings that a new cluster would refuse.
    start(&mut cluster, 0, ["--etcd-s3".into(), "--etcd-s3-skip-ssl-verify".into()]);
    wait_for_offsite(&cluster.hosts[0], "it is reported", |view| view.to_string().contains("snapshot-s3-endpoint-ca"));
    wait_for_secrets(&cluster, &["own"]);
    cluster.hosts[0].coracle(&["snapshot", "restore", without_secrets.split(' ').next().unwrap()]).unwrap();
    wait_for_secrets(&cluster, &[]);
}

/// The number and size of the files below a folder whose paths match a pattern of `find`.
fn files_in(folder: &Path, pattern: &str) -> (usize, u64) {
    let sizes = run(Command::new("find").arg(folder).args(["-type", "f", "-path", pattern, "-printf", "%s\n"]));
    let sizes = String::from_utf8(sizes.stdout).unwrap();
    (sizes.lines().count(), sizes.lines().map(|size| size.parse::<u64>().unwrap()).sum())
}

#[test]
fn a_folder_has_the_pushed_images_and_opens_with_the_token_or_the_cluster_key() {
    let mut cluster = Cluster::empty();
    let [_, fresh] = [(); 2].map(|()| cluster.add(Role::Server, &[]));
    let dir = tempfile::tempdir().unwrap();
    let path = |name: &str| dir.path().join(name).display().to_string();
    let flags = [format!("--backup-to={}", path("nas")), format!("--snapshot-dir={}", path("snapshots"))];
    start(&mut cluster, 0, flags.clone());
    let (data_dir, new_dir) = (cluster.hosts[0].data_dir(), cluster.hosts[fresh].data_dir());
    cluster.hosts[0].coracle(&["images", "push", &crate::pushed_pods::archive(dir.path(), "1")]).unwrap();
    let pushed = files_in(&data_dir, "*/server/images/*/blobs/*");
    assert_refused(cluster.hosts[0].coracle(&["snapshot", "save"]), "nas does not exist");
    std::fs::create_dir(path("nas")).unwrap();
    let printed = cluster.hosts[0].coracle(&["snapshot", "save"]).unwrap();
    assert!(printed.contains("you need only the server token"), "{printed}");
    let [plain, sealed] = [0, 1].map(|line| printed.lines().nth(line).unwrap().split(' ').next().unwrap());
    std::fs::copy(data_dir.join("server/token"), path("token")).unwrap();
    std::fs::copy(data_dir.join("server/cluster.key"), path("key")).unwrap();

    let short = std::fs::read_to_string(path("token")).unwrap().rsplit(':').next().unwrap().to_owned();
    std::fs::write(path("short"), short).unwrap();
    assert_refused(restore_with(&cluster.hosts[fresh], &path("nas"), &[]), "its server token");
    for (source, flag, file) in [
        (path("nas").as_str(), "--passphrase-file", "token"),
        (sealed, "--passphrase-file", "short"),
        (sealed, "--cluster-key", "key"),
        (plain, "--cluster-key", "key"),
    ] {
        restore_with(&cluster.hosts[fresh], source, &[flag.to_owned(), path(file), "--force".to_owned()]).unwrap();
        assert_eq!(files_in(&new_dir, "*/server/images/*/blobs/*"), pushed, "{source} {file}");
        std::fs::remove_dir_all(&new_dir).unwrap();
    }

    // The server has lost its images, and its tokens and keys are no longer those of the copy.
    cluster.hosts[0].stop();
    std::fs::remove_dir_all(data_dir.join("server/images")).unwrap();
    start(&mut cluster, 0, flags[..1].to_vec());
    assert_eventually!(60, "the images are fetched from the destination", {
        let found = files_in(&data_dir, "*/server/images/*/blobs/*");
        if found == pushed { Ok(()) } else { Err(format!("{found:?}")) }
    });
    // The point that follows the rotation has files under another key.
    let piece = run(Command::new("find").args([&path("nas/files"), "-name", "*.0", "-printf", "%f", "-quit"]));
    let of_old_key = format!("*/files/*/{}.*", String::from_utf8(piece.stdout).unwrap().split_once('.').unwrap().0);
    cluster.hosts[0].coracle(&["certificate", "rotate-ca", "--now"]).unwrap();
    cluster.hosts[0].coracle(&["snapshot", "verify", sealed]).unwrap();

    let before = files_in(path("nas").as_ref(), &of_old_key).1;
    cluster.hosts[0].coracle(&["images", "purge", "app:1", "--yes"]).unwrap();
    assert!(files_in(path("nas").as_ref(), &of_old_key).1 <= before - pushed.1);
}

/// Unmounts its folder.
struct Mounted<'a>(&'a Path);

impl Drop for Mounted<'_> {
    fn drop(&mut self) {
        drop(Command::new("umount").arg("--lazy").arg(self.0).status());
    }
}

#[test]
fn a_folder_on_the_own_disk_is_reported_until_a_disk_is_mounted_over_it() {
    let mut cluster = Cluster::empty();
    cluster.add(Role::Server, &[]);
    let dir = tempfile::tempdir().unwrap();
    start(&mut cluster, 0, [format!("--backup-to={}", dir.path().display())]);
    let back_up = || cluster.hosts[0].coracle(&["backup"]).unwrap();
    assert!(back_up().contains("but not after the loss of server s1"));
    let before = copies(&cluster.hosts[0]);

    run(Command::new("mount").args(["-t", "tmpfs", "disk"]).arg(dir.path()));
    let mounted = Mounted(dir.path());
    assert!(!back_up().contains("the loss of"));
    drop(mounted);
    let after = copies(&cluster.hosts[0]);
    assert!(before.iter().all(|copy| after.contains(copy)), "{before:?} {after:?}");
}
