//! Three servers and two agents under a supervisor, while a client writes and a pod on each node resolves and calls a Service.

use std::io::Read;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;

use serde_json::Value;

use super::super::disks::Disk;
use super::super::hosts::{Cluster, Role};
use super::super::load::Load;
use super::super::switch::Weather;
use super::publisher::Publisher;
use super::{add, command, installed, status, upgrade};
use crate::assert_eventually;
use crate::harness::{Background, container_of, kill9, run};
use crate::web::WEB;

pub const SERVERS: [usize; 3] = [0, 1, 2];
pub const AGENTS: [usize; 2] = [3, 4];
/// Seconds for one pass over all machines, with a debug build on a busy machine.
pub const PASS: u64 = 600;

/// Runs until its input ends; prints the number of calls, then each failure with the time at which its call began.
/// It tells a late DNS response, which means that the node has stalled, from a lost one.
const CALLER: &str = r#"
import http.client, select, socket, struct, sys, time
name = b"".join(bytes([len(part)]) + part for part in b"web.default.svc.cluster.local".split(b".")) + b"\0"
calls, failures = 0, []
while not select.select([sys.stdin], [], [], 0.1)[0]:
    calls += 1
    began = time.time()
    try:
        step = "DNS"
        with socket.socket(type=socket.SOCK_DGRAM) as dns:
            dns.settimeout(60)
            dns.connect(("10.43.0.10", 53))
            dns.send(struct.pack(">6H", 7, 0x100, 1, 0, 0, 0) + name + struct.pack(">2H", 1, 1))
            response = dns.recv(1500)
        assert time.time() - began < 10, f"the response took {time.time() - began:.1f} s"
        assert response[7] == 1, response
        step = "HTTP"
        service = http.client.HTTPConnection(socket.inet_ntoa(response[-4:]), timeout=10)
        service.request("GET", "/")
        assert service.getresponse().status == 200
        service.close()
    except Exception as error:
        failures.append(f"{time.strftime('%T', time.localtime(began))} {step}: {error!r}")
print(calls, *failures[:20], sep="\n")
"#;

/// A pod whose network a [`CALLER`] uses.
struct Caller {
    node: String,
    uid: String,
    container: u32,
    process: Background,
}

pub struct Fleet {
    callers: Vec<Caller>,
    load: Load,
    /// Those of the servers, if they have their own.
    disks: Vec<Disk>,
    pub cluster: Cluster,
    pub publisher: Publisher,
}

impl Fleet {
    /// Every machine is a node.
    pub fn start() -> Fleet {
        Fleet::published_by(Publisher::new())
    }

    /// As [`Fleet::start`], with this publisher's first version.
    pub fn published_by(publisher: Publisher) -> Fleet {
        let mut cluster = Cluster::empty();
        for _ in SERVERS {
            add(&mut cluster, &publisher, Role::Server, &[]);
        }
        Fleet::complete(publisher, cluster, Vec::new(), &SERVERS)
    }

    /// Servers have no nodes, and keep their data and their binary on disks that can lose power.
    pub fn start_with_disks() -> Fleet {
        let (publisher, mut cluster) = (Publisher::new(), Cluster::empty());
        let mut disks = Vec::new();
        for _ in SERVERS {
            let server = cluster.add(Role::Server, &["--disable-agent"]);
            disks.push(cluster.disk_for_upgrades(server));
            let program = publisher.install_in(&disks[server].at.join("bin"));
            run(Command::new("sync").arg("--file-system").arg(&program));
            cluster.hosts[server].program = Some(program);
            cluster.start(server);
            cluster.wait_ready(server);
        }
        Fleet::complete(publisher, cluster, disks, &[])
    }

    /// Adds the agents and the load; `nodes` are the servers that run pods.
    fn complete(publisher: Publisher, mut cluster: Cluster, disks: Vec<Disk>, nodes: &[usize]) -> Fleet {
        for _ in AGENTS {
            add(&mut cluster, &publisher, Role::Agent, &[]);
        }
        let nodes = [nodes, &AGENTS[..]].concat();
        // A probe that times out on a busy machine would take its pod out of the Service.
        let web = WEB.replace("periodSeconds: 5", "periodSeconds: 5\n            timeoutSeconds: 20");
        cluster.apply(0, &web.replace("kind: Deployment", "kind: DaemonSet").replace("  replicas: 3\n", ""));
        assert_eventually!(180, "every node has a ready pod", {
            let ready = cluster.kubectl(0, &["get", "daemonset", "web", "-o", "jsonpath={.status.numberReady}"])?;
            if ready == nodes.len().to_string() { Ok(()) } else { Err(ready) }
        });
        let service = cluster.kubectl(0, &["get", "service", "web", "-o", "jsonpath={.spec.clusterIP}"]).unwrap();
        let call_from = |host: &usize| {
            assert_eventually!(60, "the Service responds", cluster.fetch(*host, &format!("http://{service}/")));
            let node = cluster.hosts[*host].name.clone();
            let selector = format!("--field-selector=spec.nodeName={node}");
            let uid = cluster.kubectl(0, &["get", "pods", &selector, "-o", "jsonpath={.items[0].metadata.uid}"]);
            let uid = uid.unwrap();
            let container = container_of(&uid).unwrap();
            let mut caller = Command::new("nsenter");
            caller.arg(format!("--net=/proc/{container}/ns/net")).args(["python3", "-c", CALLER]);
            let process = Background(caller.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap());
            Caller { node, uid, container, process }
        };
        let callers: Vec<Caller> = nodes.iter().map(call_from).collect();
        let client = cluster.add(Role::Client, &[]);
        for server in SERVERS {
            // Keeps the history of several minutes small.
            cluster.weather(client, server, Weather { delay: Duration::from_millis(50), ..Weather::default() });
        }
        Fleet { callers, load: Load::start(&cluster, 2, &[client]), disks, cluster, publisher }
    }

    /// All servers lose power at once, with whatever they have not synced, and start again. `on_trial` has a guard.
    pub fn cut_power(&mut self, on_trial: usize) {
        // A process that still ran could acknowledge a write that the failed disk drops.
        self.cluster.hosts[on_trial].freeze();
        assert!(self.state(on_trial)["trial"].is_object(), "the trial has ended before the power cut");
        for server in SERVERS {
            self.cluster.hosts[server].freeze();
        }
        kill9(guard_of(&self.cluster.hosts[on_trial].data_dir()).expect("the trial has a guard"));
        for server in SERVERS {
            self.disks[server].fail();
            self.cluster.hosts[server].kill9();
        }
        // Before any server starts: its mount namespace would hold the failed disks of the others.
        self.disks.iter_mut().for_each(Disk::power_up);
        for server in SERVERS {
            self.cluster.reboot(server);
            self.cluster.start(server);
        }
    }

    /// As `Restart=always` does.
    fn supervise(&mut self) {
        for host in SERVERS.into_iter().chain(AGENTS) {
            if self.cluster.hosts[host].reap() {
                self.cluster.start(host);
            }
        }
    }

    pub fn spawn(&self, args: &[&str]) -> Background {
        let host = &self.cluster.hosts[0];
        if !args[0].starts_with("--") {
            assert_eventually!(120, "the cluster is healthy", upgrade(host, &[args[0], "--dry-run"]));
        }
        Background(command(host, args).stderr(Stdio::piped()).spawn().unwrap())
    }

    /// Waits for the command; its error if it fails.
    pub fn wait(&mut self, mut command: Background) -> Result<(), String> {
        let exit = assert_eventually!(PASS, "the command ends", {
            self.supervise();
            command.0.try_wait().unwrap().ok_or_else(String::new)
        });
        let mut error = String::new();
        command.0.stderr.take().unwrap().read_to_string(&mut error).unwrap();
        self.load.wait_for_writes(5, 120);
        if exit.success() { Ok(()) } else { Err(error) }
    }

    pub fn run(&mut self, args: &[&str]) -> Result<(), String> {
        self.wait(self.spawn(args))
    }

    pub fn state(&self, host: usize) -> Value {
        let text = std::fs::read(self.cluster.hosts[host].data_dir().join("server/upgrade/state.json"));
        serde_json::from_slice(&text.unwrap_or_default()).unwrap_or_default()
    }

    /// Waits until one of these machines is on trial.
    pub fn on_trial(&self, hosts: &[usize]) -> usize {
        let find = || hosts.iter().copied().find(|host| self.state(*host)["trial"].is_object());
        assert_eventually!(PASS, "a trial begins", find().ok_or_else(String::new))
    }

    /// Waits until the plan has this phase and nothing is pending, and checks what runs and what is installed.
    pub fn settles(&mut self, phase: &str, version: &str) {
        assert_eventually!(PASS, format!("the cluster is {phase} and runs {version}"), {
            self.supervise();
            let status = status(&self.cluster.hosts[0])?;
            let machines = status["machines"].as_array().unwrap();
            let is_settled = status["plan"]["phase"] == phase && status["plan"]["pending"] == Value::Array(Vec::new());
            let is_well = machines.iter().all(|machine| machine["version"] == version && machine["state"] == "ready");
            std::thread::sleep(Duration::from_millis(500));
            if is_settled && is_well && machines.len() == 5 { Ok(()) } else { Err(status.to_string()) }
        });
        for host in SERVERS.into_iter().chain(AGENTS) {
            assert_eq!(installed(self.cluster.hosts[host].program.as_ref().unwrap()), version);
        }
    }

    /// Checks that no call has failed, no container was restarted, no guard is left and no write is lost.
    pub fn finish(self) {
        let mut calls = 0;
        for Caller { node, uid, container, mut process } in self.callers {
            drop(process.0.stdin.take());
            let report = std::io::read_to_string(process.0.stdout.take().unwrap()).unwrap();
            let made: u64 = report.trim().parse().unwrap_or_else(|_| panic!("calls from {node} failed:\n{report}"));
            assert!(made > 0, "{node}");
            assert_eq!(container_of(&uid), Ok(container), "the pod on {node} was restarted");
            calls += made;
        }
        println!("{calls} calls of the Service by name, none failed");
        for host in &self.cluster.hosts {
            assert_eventually!(60, format!("the guard of {} exits", host.name), {
                guard_of(&host.data_dir()).map_or(Ok(()), |pid| Err(pid.to_string()))
            });
        }
        self.load.finish(&self.cluster);
    }
}

fn guard_of(data_dir: &Path) -> Option<u32> {
    let start = format!("coracle-upgrade-guard\0{}\0", data_dir.display());
    let is_guard =
        |pid: &u32| std::fs::read(format!("/proc/{pid}/cmdline")).is_ok_and(|line| line.starts_with(start.as_bytes()));
    let entries = std::fs::read_dir("/proc").unwrap().flatten();
    entries.filter_map(|entry| entry.file_name().to_str()?.parse::<u32>().ok()).find(is_guard)
}
