//! `--alert-url`, with Debian's Alertmanager and with a mock for ntfy and Slack. A slow machine has further problems, such as a
//! long start, so the stories follow only those that they cause.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicU16, Ordering};
use std::sync::{Arc, Mutex};

use serde_json::Value;

use super::hosts::{Cluster, Role};
use super::recovery::{key_file, save};
use super::tasks::{shows, status};
use crate::assert_eventually;
use crate::harness::{Background, run};

const TIMEOUT: u64 = 180;
const FLAGS: [&str; 2] = ["--disable-agent", "--alert-after=2s"];
pub(super) const BROKEN: &str = "
apiVersion: v1
kind: Service
metadata: {name: shop}
spec: {selector: {app: ghost}, ports: [{port: 80}]}
";

/// Records the requests that it accepts.
pub(super) struct Hook {
    pub(super) address: String,
    listener: TcpListener,
    /// The status of its responses.
    pub(super) code: Arc<AtomicU16>,
    /// The body of its responses.
    pub(super) body: Arc<Mutex<&'static str>>,
    /// Head and body. The head ends with the line `from: ADDRESS`.
    pub(super) requests: Arc<Mutex<Vec<(String, String)>>>,
    /// The bodies of the requests that it has not accepted.
    refused: Arc<Mutex<Vec<String>>>,
}

impl Hook {
    pub(super) fn on(cluster: &Cluster, host: usize) -> Hook {
        let ip = cluster.hosts[host].address;
        let listener = cluster.client(host, move || async move { TcpListener::bind((ip, 0)) }).join().unwrap().unwrap();
        let (address, code) = (listener.local_addr().unwrap().to_string(), Arc::new(AtomicU16::new(200)));
        let hook =
            Hook { address, listener, code, body: Arc::default(), requests: Arc::default(), refused: Arc::default() };
        let (body, refused) = (hook.body.clone(), hook.refused.clone());
        let (listener, code, requests) = (hook.listener.try_clone().unwrap(), hook.code.clone(), hook.requests.clone());
        std::thread::spawn(move || {
            for mut stream in listener.incoming().map_while(Result::ok) {
                let (request, code) = (read_request(&stream), code.load(Ordering::Relaxed));
                match code {
                    200 => requests.lock().unwrap().extend(request),
                    _ => refused.lock().unwrap().extend(request.map(|(_, body)| body)),
                }
                let body = *body.lock().unwrap();
                let _ = write!(stream, "HTTP/1.1 {code} \r\ncontent-length: {}\r\n\r\n{body}", body.len());
            }
        });
        hook
    }

    /// The lines of all texts that have this label and contain `part`.
    fn lines(&self, label: &str, part: &str) -> Vec<String> {
        let text = |body: &String| {
            serde_json::from_str::<Value>(body).map_or(body.clone(), |json| json["text"].as_str().unwrap().into())
        };
        let texts: Vec<String> = self.requests.lock().unwrap().iter().map(|(_, body)| text(body)).collect();
        let lines = texts.iter().flat_map(|text| text.lines());
        lines.filter(|line| line.starts_with(&format!("[{label}]")) && line.contains(part)).map(String::from).collect()
    }

    fn wait_for(&self, label: &str, part: &str) {
        assert_eventually!(TIMEOUT, format!("[{label}] {part}"), {
            self.lines(label, part).pop().ok_or_else(|| format!("{:?}", self.requests.lock().unwrap()))
        });
    }

    fn assert_posted_once(&self, part: &str) {
        let [warning, critical, resolved] = ["warning", "critical", "resolved"].map(|it| self.lines(it, part).len());
        assert_eq!([warning + critical, resolved], [1, 1], "{part}: {:#?}", self.requests.lock().unwrap());
    }
}

impl Drop for Hook {
    /// Ends its thread, which keeps the network namespace alive.
    fn drop(&mut self) {
        let _ =
            TcpStream::from(std::os::fd::OwnedFd::from(self.listener.try_clone().unwrap())).shutdown(Shutdown::Both);
    }
}

fn read_request(stream: &TcpStream) -> Option<(String, String)> {
    let (mut reader, mut head) = (BufReader::new(stream), String::new());
    while reader.read_line(&mut head).ok()? > 2 {}
    let length = head.lines().find_map(|line| line.strip_prefix("content-length: ")).unwrap_or("0");
    let mut body = vec![0; length.parse().ok()?];
    reader.read_exact(&mut body).ok()?;
    Some((format!("{head}from: {}", stream.peer_addr().ok()?.ip()), String::from_utf8(body).unwrap()))
}

pub(super) fn start(cluster: &mut Cluster, server: usize, flags: &[&str]) {
    cluster.hosts[server].flags.extend(flags.iter().map(ToString::to_string));
    cluster.start(server);
    cluster.wait_ready(server);
}

/// A sender that stops before its post is in the store repeats it.
fn wait_until_recorded(cluster: &Cluster, server: usize, part: &str) {
    shows(part, || {
        cluster.kubectl(server, &["get", "-n=kube-system", "configmap/coracle-alerts", "-o=jsonpath={.data}"])
    });
}

#[test]
fn three_servers_post_once_through_the_loss_of_the_leader_and_of_the_majority() {
    let mut cluster = Cluster::empty();
    let [s1, s2, s3] = [(); 3].map(|()| cluster.add(Role::Server, &FLAGS));
    let client = cluster.add(Role::Client, &[]);
    let hook = Hook::on(&cluster, client);
    let url = format!("--alert-url=http://:tk_token@{}/topic", hook.address);
    [s1, s2, s3].into_iter().for_each(|server| start(&mut cluster, server, &[&url, "--alert-format=ntfy"]));
    cluster.apply(s1, BROKEN);
    hook.wait_for("warning", "ghost");
    wait_until_recorded(&cluster, s1, "ghost");

    // The first server has founded the cluster, and sends because it has run longest.
    cluster.hosts[s1].kill9();
    hook.wait_for("critical", "server s1 is unreachable");
    cluster.wait_leader();
    wait_until_recorded(&cluster, s3, "server s1 is unreachable");

    cluster.hosts[s2].kill9();
    hook.wait_for("critical", "there is no majority");
    [s1, s2].into_iter().for_each(|server| cluster.start(server));
    hook.wait_for("resolved", "there is no majority");
    hook.wait_for("resolved", "server s1 is unreachable");
    assert_eq!(hook.lines("resolved", "ghost"), [""; 0]);
    cluster.wait_ready(s3);
    cluster.kubectl(s3, &["delete", "service/shop"]).unwrap();
    hook.wait_for("resolved", "ghost");
    ["ghost", "server s1 is unreachable", "there is no majority"]
        .into_iter()
        .for_each(|part| hook.assert_posted_once(part));
    let head = hook.requests.lock().unwrap().pop().unwrap().0;
    for part in ["POST /topic ", "authorization: Bearer tk_token\r", "title: Coracle s1: "] {
        assert!(head.contains(part), "{part} is missing in {head}");
    }
}

#[test]
fn a_failing_receiver_is_a_finding_and_a_server_without_a_store_calls_for_help() {
    let mut cluster = Cluster::empty();
    let server = cluster.add(Role::Server, &FLAGS);
    let (disk, hook) = (cluster.small_disk(server), Hook::on(&cluster, server));
    hook.code.store(503, Ordering::Relaxed);
    start(&mut cluster, server, &[&format!("--alert-url=http://me:hidden@{}/hooks/hidden", hook.address)]);
    cluster.apply(server, BROKEN);
    let failure = format!("http://{}: it responded with 503", hook.address);
    shows(&failure, || status(&cluster));
    shows(r#"coracle_findings{code="alerts-undelivered",severity="warning"} 1"#, || {
        cluster.kubectl(server, &["get", "--raw", "/metrics"])
    });
    let refused = cluster.hosts[server].coracle(&["alert", "test"]).unwrap_err();
    assert!(refused.contains(&failure), "{refused}");
    let shown = [refused, status(&cluster).unwrap(), cluster.hosts[server].log()].concat();
    assert!(!shown.contains("hidden"), "{shown}");

    hook.code.store(200, Ordering::Relaxed);
    cluster.hosts[server].coracle(&["alert", "test"]).unwrap();
    hook.wait_for("warning", "this is a test");
    hook.wait_for("warning", "ghost");
    wait_until_recorded(&cluster, server, "ghost");
    assert!(!status(&cluster).unwrap().contains(&failure));

    cluster.hosts[server].stop();
    run(Command::new("mount").args(["-o", "remount,bind,ro"]).arg(&disk.at));
    cluster.start(server);
    hook.wait_for("critical", "is read-only");
    run(Command::new("mount").args(["-o", "remount,bind,rw"]).arg(&disk.at));
    hook.wait_for("resolved", "is read-only");
    cluster.wait_ready(server);
    cluster.kubectl(server, &["delete", "service/shop"]).unwrap();
    hook.wait_for("resolved", "ghost");
    ["ghost", "is read-only"].into_iter().for_each(|part| hook.assert_posted_once(part));
    drop(cluster);
}

#[test]
fn a_problem_that_ends_while_the_receiver_is_down_is_posted_afterwards() {
    let mut cluster = Cluster::empty();
    let [s1, s2] = [(); 2].map(|()| cluster.add(Role::Server, &FLAGS));
    let hook = Hook::on(&cluster, s1);
    hook.code.store(503, Ordering::Relaxed);
    let url = format!("--alert-url=http://{}/hooks/x", hook.address);
    [s1, s2].into_iter().for_each(|server| start(&mut cluster, server, &[&url]));
    cluster.apply(s1, BROKEN);
    shows("ghost", || Ok(hook.refused.lock().unwrap().concat()));
    cluster.kubectl(s1, &["delete", "service/shop"]).unwrap();
    shows("(delayed; it began at", || {
        Ok(hook.refused.lock().unwrap().concat().split("\\n").filter(|line| line.contains("ghost")).collect())
    });
    hook.code.store(200, Ordering::Relaxed);
    hook.wait_for("warning", "ghost");
    hook.wait_for("resolved", "ghost");
}

#[test]
fn a_drill_posts_nothing_and_a_server_without_the_setting_is_reported_by_another() {
    let mut cluster = Cluster::empty();
    let (first, second) = (cluster.add(Role::Server, &FLAGS[..1]), cluster.add(Role::Server, &FLAGS));
    let (disk, spare) = (cluster.small_disk(first), cluster.add(Role::Server, &FLAGS));
    let hook = Hook::on(&cluster, second);
    let url = format!("--alert-url=http://{}/hooks/x", hook.address);
    start(&mut cluster, first, &[]);
    let (file, key) = (save(&cluster, first), key_file(&cluster));
    cluster.hosts[spare].coracle(&["snapshot", "restore", &file, "--cluster-key", &key]).unwrap();
    start(&mut cluster, spare, &[&url]);
    let refused = cluster.hosts[spare].coracle(&["alert", "test"]).unwrap_err();
    assert!(refused.contains("restore drill"), "{refused}");

    start(&mut cluster, second, &[&url]);
    let available = coracle_common::room::measure(&disk.at).unwrap().available.bytes;
    run(Command::new("fallocate").arg(format!("-l{}", available - (50 << 20))).arg(disk.at.join("foreign")));
    hook.wait_for("warning", "s1/data is filling up");
    cluster.apply(first, BROKEN);
    hook.wait_for("warning", "ghost");
    assert_eq!(["warning", "critical"].map(|label| hook.lines(label, "drill").len()), [0, 0]);
    drop(cluster);
    drop(disk);
}

#[test]
fn alertmanager_holds_an_alert_from_its_beginning_to_its_end() {
    let mut cluster = Cluster::empty();
    let (server, dir) = (cluster.add(Role::Server, &FLAGS), tempfile::tempdir().unwrap());
    let config = dir.path().join("config.yaml");
    std::fs::write(&config, "route: {receiver: none}\nreceivers: [{name: none}]").unwrap();
    let mut command = cluster.hosts[server].command("prometheus-alertmanager");
    command.args(["--web.listen-address=127.0.0.1:9093", "--cluster.listen-address="]).stderr(Stdio::null());
    command.arg("--config.file").arg(&config).arg("--storage.path").arg(dir.path());
    let _alertmanager = Background(command.spawn().unwrap());
    let url = "http://127.0.0.1:9093/api/v2/alerts";
    let active = |cluster: &Cluster, filter: &str| cluster.fetch(server, &format!("{url}?filter={filter}"));
    shows("[]", || active(&cluster, "name=shop"));
    start(&mut cluster, server, &[&format!("--alert-url={url}"), "--alert-cluster-name=till-7"]);

    cluster.apply(server, BROKEN);
    shows("ghost", || active(&cluster, "name=shop"));
    let alerts: Value = serde_json::from_str(&active(&cluster, "name=shop").unwrap()).unwrap();
    let labels = ["cluster", "severity", "kind", "namespace"].map(|name| &alerts[0]["labels"][name]);
    assert_eq!(labels, ["till-7", "warning", "Service", "default"], "{alerts}");
    cluster.hosts[server].coracle(&["alert", "test"]).unwrap();
    shows("this is a test", || active(&cluster, "alertname=alert-test"));

    // The end needs the labels of the beginning, whatever has changed since.
    wait_until_recorded(&cluster, server, "ghost");
    cluster.hosts[server].stop();
    cluster.hosts[server].flags.pop();
    start(&mut cluster, server, &[]);
    cluster.kubectl(server, &["delete", "service/shop"]).unwrap();
    shows("[]", || {
        active(&cluster, "name=shop").map(|text| if text.contains("ghost") { "firing".into() } else { text })
    });
}
