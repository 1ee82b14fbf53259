//! Three servers and two agents under a supervisor, while a client writes and a pod resolves and calls a Service.

use std::io::Read;
use std::process::{Command, Stdio};
use std::time::Duration;

use serde_json::Value;

use super::super::agents::node_is;
use super::super::hosts::{Cluster, Role};
use super::super::load::Load;
use super::super::switch::Weather;
use super::publisher::Publisher;
use super::{add, assert_has, command, installed, status, upgrade};
use crate::assert_eventually;
use crate::harness::{Background, container_of};
use crate::web::WEB;

const SERVERS: [usize; 3] = [0, 1, 2];
const AGENTS: [usize; 2] = [3, 4];
/// Seconds for one pass over all machines, with a debug build on a busy machine.
const PASS: u64 = 600;

/// Runs until its input ends; prints the number of calls, then each failure.
const CALLER: &str = r#"
import http.client, select, socket, struct, sys, time
name = b"".join(bytes([len(part)]) + part for part in b"web.default.svc.cluster.local".split(b".")) + b"\0"
calls, failures = 0, []
while not select.select([sys.stdin], [], [], 0.05)[0]:
    calls += 1
    try:
        step = "DNS"
        with socket.socket(type=socket.SOCK_DGRAM) as dns:
            dns.settimeout(10)
            dns.connect(("10.43.0.10", 53))
            dns.send(struct.pack(">6H", 7, 0x100, 1, 0, 0, 0) + name + struct.pack(">2H", 1, 1))
            response = dns.recv(1500)
        assert response[7] == 1, response
        step = "HTTP"
        service = http.client.HTTPConnection(socket.inet_ntoa(response[-4:]), timeout=10)
        service.request("GET", "/")
        assert service.getresponse().status == 200
        service.close()
    except Exception as error:
        failures.append(f"{time.strftime('%T')} {step}: {error!r}")
print(calls, *failures[:20], sep="\n")
"#;

struct Fleet {
    caller: Background,
    load: Load,
    cluster: Cluster,
    publisher: Publisher,
}

impl Fleet {
    fn start() -> Fleet {
        let (publisher, mut cluster) = (Publisher::new(), Cluster::empty());
        for _ in SERVERS {
            add(&mut cluster, &publisher, Role::Server, &["--node-taint=server=true:NoSchedule"]);
        }
        for _ in AGENTS {
            add(&mut cluster, &publisher, Role::Agent, &[]);
        }
        cluster.apply(0, WEB);
        cluster.kubectl(0, &["rollout", "status", "deployment/web", "--timeout=180s"]).unwrap();
        let of_a1 = ["get", "pods", "--field-selector=spec.nodeName=a1", "-o", "jsonpath={.items[0].metadata.uid}"];
        let pod = container_of(&cluster.kubectl(0, &of_a1).unwrap()).unwrap();
        let call = |input: Stdio| {
            let mut caller = Command::new("nsenter");
            caller.arg(format!("--net=/proc/{pod}/ns/net")).args(["python3", "-c", CALLER]);
            Background(caller.stdin(input).stdout(Stdio::piped()).spawn().unwrap())
        };
        let service = cluster.kubectl(0, &["get", "service", "web", "-o", "jsonpath={.spec.clusterIP}"]).unwrap();
        assert_eventually!(60, "the Service responds", cluster.fetch(AGENTS[0], &format!("http://{service}/")));
        let client = cluster.add(Role::Client, &[]);
        for server in SERVERS {
            // Keeps the history of several minutes small.
            cluster.weather(client, server, Weather { delay: Duration::from_millis(50), ..Weather::default() });
        }
        Fleet { caller: call(Stdio::piped()), load: Load::start(&cluster, 2, &[client]), cluster, publisher }
    }

    /// As `Restart=always` does.
    fn supervise(&mut self) {
        for host in SERVERS.into_iter().chain(AGENTS) {
            if self.cluster.hosts[host].reap() {
                self.cluster.start(host);
            }
        }
    }

    fn spawn(&self, args: &[&str]) -> Background {
        let host = &self.cluster.hosts[0];
        if !args[0].starts_with("--") {
            assert_eventually!(120, "the cluster is healthy", upgrade(host, &[args[0], "--dry-run"]));
        }
        Background(command(host, args).stderr(Stdio::piped()).spawn().unwrap())
    }

    /// Waits for the command; its error if it fails.
    fn wait(&mut self, mut command: Background) -> Result<(), String> {
        let exit = assert_eventually!(PASS, "the command ends", {
            self.supervise();
            command.0.try_wait().unwrap().ok_or_else(String::new)
        });
        let mut error = String::new();
        command.0.stderr.take().unwrap().read_to_string(&mut error).unwrap();
        self.load.wait_for_writes(5, 120);
        if exit.success() { Ok(()) } else { Err(error) }
    }

    fn run(&mut self, args: &[&str]) -> Result<(), String> {
        self.wait(self.spawn(args))
    }

    fn state(&self, host: usize) -> Value {
        let text = std::fs::read(self.cluster.hosts[host].data_dir().join("server/upgrade/state.json"));
        serde_json::from_slice(&text.unwrap_or_default()).unwrap_or_default()
    }

    /// Waits until one of these machines is on trial.
    fn on_trial(&self, hosts: &[usize]) -> usize {
        let find = || hosts.iter().copied().find(|host| self.state(*host)["trial"].is_object());
        assert_eventually!(PASS, "a trial begins", find().ok_or_else(String::new))
    }

    /// Waits until the plan has this phase and nothing is pending, and checks what runs and what is installed.
    fn settles(&mut self, phase: &str, version: &str) {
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

    fn finish(mut self) {
        drop(self.caller.0.stdin.take());
        let report = std::io::read_to_string(self.caller.0.stdout.take().unwrap()).unwrap();
        let calls: u64 = report.trim().parse().unwrap_or_else(|_| panic!("calls of the Service failed:\n{report}"));
        assert!(calls > 0);
        println!("{calls} calls of the Service by name, none failed");
        let restarts = "jsonpath={.items[*].status.containerStatuses[0].restartCount}";
        assert_eq!(self.cluster.kubectl(0, &["get", "pods", "-o", restarts]).unwrap(), "0 0 0");
        self.load.finish(&self.cluster);
    }
}

#[test]
#[ignore = "tests/run upgrade"]
fn an_upgrade_survives_its_terminal_its_leader_and_an_offline_agent_and_is_rolled_back() {
    let mut fleet = Fleet::start();
    let release = fleet.publisher.release("0.2.0");
    fleet.cluster.hosts[AGENTS[1]].stop();
    let leader = fleet.cluster.wait_leader();
    let terminal = fleet.spawn(&[&release]);
    assert_ne!(fleet.on_trial(&SERVERS), leader);
    drop(terminal);
    fleet.cluster.hosts[leader].kill9();
    fleet.cluster.start(leader);
    assert_eventually!(PASS, "only the offline agent is left", {
        std::thread::sleep(Duration::from_secs(1));
        let plan = &status(&fleet.cluster.hosts[0])?["plan"];
        if plan["phase"] == "upgraded" && plan["pending"][0] == "a2" { Ok(()) } else { Err(plan.to_string()) }
    });
    fleet.cluster.start(AGENTS[1]);
    fleet.settles("upgraded", "0.2.0");
    node_is(&mut fleet.cluster, 0, AGENTS[1], "True");
    for host in &fleet.cluster.hosts[..5] {
        assert_eventually!(60, format!("{} keeps only its previous binary", host.name), {
            let files = std::fs::read_dir(host.data_dir().join("server/upgrade/binaries")).unwrap().count();
            if files == 1 { Ok(()) } else { Err(files.to_string()) }
        });
    }

    fleet.run(&["--rollback"]).unwrap();
    fleet.settles("rolledBack", "0.1.0");
    assert_has(&upgrade(&fleet.cluster.hosts[0], &["--rollback"]).unwrap_err(), "no reachable machine runs 0.2.0");
    fleet.finish();
}

#[test]
#[ignore = "tests/run upgrade"]
fn builds_that_crash_hang_or_stay_unready_and_a_power_cut_are_taken_back() {
    let mut fleet = Fleet::start();
    let crashing = fleet.publisher.broken("0.3.0", "exit 1");
    assert_has(&fleet.run(&[&crashing]).unwrap_err(), "version 0.3.0 exited");
    fleet.settles("rolledBack", "0.1.0");
    let report = fleet.cluster.hosts[0]
        .command(crate::harness::binary())
        .arg("status")
        .arg("--data-dir")
        .arg(fleet.cluster.hosts[0].data_dir())
        .output();
    assert_has(&String::from_utf8_lossy(&report.unwrap().stdout), "the upgrade to 0.3.0 or its rollback failed on s");

    let hanging = fleet.publisher.broken("0.4.0", "exec sleep 600");
    assert_has(&fleet.run(&[&hanging, "--timeout=10s"]).unwrap_err(), "within 10 s and was killed");
    fleet.settles("rolledBack", "0.1.0");

    // A server that is cut off from the others starts, but never becomes ready.
    let release = fleet.publisher.release("0.2.0");
    let command = fleet.spawn(&[&release, "--timeout=20s"]);
    let isolated = fleet.on_trial(&SERVERS);
    let others: Vec<usize> = SERVERS.into_iter().filter(|server| *server != isolated).collect();
    fleet.cluster.part(&[isolated], &others);
    assert_eventually!(
        120,
        "it goes back by itself",
        fleet.state(isolated)["failure"].as_object().map(drop).ok_or_else(String::new)
    );
    for other in others {
        fleet.cluster.weather(isolated, other, Weather::default());
        fleet.cluster.weather(other, isolated, Weather::default());
    }
    assert_has(&fleet.wait(command).unwrap_err(), "version 0.2.0 did not become healthy within 20 s: ");
    fleet.settles("rolledBack", "0.1.0");

    // The third server is killed on trial, so the other two must go back.
    let command = fleet.spawn(&[&release]);
    let last = assert_eventually!(PASS, "two servers are upgraded", {
        let waiting: Vec<usize> = SERVERS.into_iter().filter(|host| fleet.state(*host)["previous"].is_null()).collect();
        if let [last] = waiting[..] { Ok(last) } else { Err(format!("{waiting:?}")) }
    });
    fleet.on_trial(&[last]);
    fleet.cluster.hosts[last].kill9();
    fleet.cluster.start(last);
    assert_has(&fleet.wait(command).unwrap_err(), "version 0.2.0 exited");
    fleet.settles("rolledBack", "0.1.0");
    fleet.finish();
}
