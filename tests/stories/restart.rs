//! Pods resolve names and call Services, without retries, while their node's process is stopped, killed and started.

use std::io::{Read, Write};
use std::net::{IpAddr, SocketAddr, TcpStream, UdpSocket};
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, RwLock};
use std::thread::JoinHandle;
use std::time::Duration;

use coracle_common::instance::Instance;
use coracle_runtime::cgroup::Hierarchy;

use crate::assert_eventually;
use crate::harness::{Host, Network, Server, container_of, kill9, run};

/// Only what is lost takes this long.
const TIMEOUT: Duration = Duration::from_secs(20);
/// Between two attempts of a client. Each leaves an entry in the connection tracking table for up to two minutes.
const PAUSE: Duration = Duration::from_millis(20);
const EXTERNAL: [u8; 4] = [192, 0, 2, 7];

const WORKLOAD: &str = r#"
apiVersion: v1
kind: Pod
metadata: {name: web, labels: {app: web}}
spec:
  containers:
  - {name: web, image: coracle.local/hello, readinessProbe: {httpGet: {port: 8080}, periodSeconds: 1, timeoutSeconds: 20}}
---
apiVersion: v1
kind: Service
metadata: {name: web}
spec:
  selector: {app: web}
  ports: [{port: 80, targetPort: 8080}]
  ipFamilyPolicy: RequireDualStack
  clusterIP: 10.43.0.80
  clusterIPs: [10.43.0.80, "fd43::80"]
"#;

/// Runs `work` on a thread in the network namespace of a process.
pub fn beside<T: Send + 'static>(pid: u32, work: impl FnOnce() -> T + Send + 'static) -> JoinHandle<T> {
    Network::of(pid).spawn(work)
}

/// Clients in the network of pods, each of which repeats one attempt.
#[derive(Default)]
pub struct Probes {
    shared: Arc<Shared>,
    clients: Vec<(Arc<AtomicU64>, JoinHandle<()>)>,
}

#[derive(Default)]
struct Shared {
    is_stopped: AtomicBool,
    /// Read during each attempt.
    turn: RwLock<()>,
    failures: Mutex<Vec<String>>,
}

impl Probes {
    /// `attempt` gets its own number.
    pub fn add(&mut self, pid: u32, name: String, mut attempt: impl FnMut(u64) -> Result<(), String> + Send + 'static) {
        let (shared, count) = (self.shared.clone(), Arc::new(AtomicU64::new(0)));
        let attempts = count.clone();
        let thread = beside(pid, move || {
            while !shared.is_stopped.load(Ordering::Relaxed) {
                let turn = shared.turn.read().unwrap();
                if let Err(error) = attempt(count.load(Ordering::Relaxed)) {
                    shared.failures.lock().unwrap().push(format!("{name}: {error}"));
                }
                drop(turn);
                count.fetch_add(1, Ordering::Relaxed);
                std::thread::sleep(PAUSE);
            }
        });
        self.clients.push((attempts, thread));
    }

    /// Waits for ten more attempts of every client; none so far may have failed. Returns the number of all attempts.
    pub fn assert_unharmed(&self, when: &str) -> u64 {
        let counts = || self.clients.iter().map(|(count, _)| count.load(Ordering::Relaxed)).collect::<Vec<_>>();
        let before = counts();
        assert_eventually!(120, "the clients go on", {
            let failures = self.shared.failures.lock().unwrap().clone();
            assert!(
                failures.is_empty(),
                "{when}: {} failures: {:#?}",
                failures.len(),
                &failures[..failures.len().min(20)]
            );
            let now = counts();
            if now.iter().zip(&before).all(|(now, before)| *now > before + 10) {
                Ok(())
            } else {
                Err(format!("{now:?}"))
            }
        });
        counts().iter().sum()
    }
}

impl Drop for Probes {
    fn drop(&mut self) {
        self.shared.is_stopped.store(true, Ordering::Relaxed);
        self.clients.drain(..).for_each(|(_, thread)| drop(thread.join()));
    }
}

fn connect(address: SocketAddr) -> std::io::Result<TcpStream> {
    let stream = TcpStream::connect_timeout(&address, TIMEOUT)?;
    stream.set_read_timeout(Some(TIMEOUT))?;
    Ok(stream)
}

/// One request to a Service in front of the built-in image.
pub fn call(service: SocketAddr) -> Result<(), String> {
    let fetch = || {
        let (mut stream, mut page) = (connect(service)?, String::new());
        stream.write_all(b"GET / HTTP/1.0\r\n\r\n")?;
        stream.read_to_string(&mut page).map(|_| page)
    };
    let page = fetch().map_err(|error| error.to_string())?;
    if page.contains("Hello from") { Ok(()) } else { Err(format!("the page is {page:?}")) }
}

fn query(name: &str) -> Vec<u8> {
    let labels = name.split('.').flat_map(|label| [&[u8::try_from(label.len()).unwrap()], label.as_bytes()].concat());
    [0, 7, 1, 0, 0, 1, 0, 0, 0, 0, 0, 0].into_iter().chain(labels).chain([0, 0, 1, 0, 1]).collect()
}

fn by_datagram(server: SocketAddr, name: &str) -> std::io::Result<Vec<u8>> {
    let any: IpAddr = if server.is_ipv4() { [0_u8; 4].into() } else { [0_u8; 16].into() };
    let (socket, mut response) = (UdpSocket::bind((any, 0))?, vec![0; 512]);
    socket.set_read_timeout(Some(TIMEOUT))?;
    socket.connect(server)?;
    socket.send(&query(name))?;
    let length = socket.recv(&mut response)?;
    response.truncate(length);
    Ok(response)
}

fn by_stream(stream: &mut TcpStream, name: &str) -> std::io::Result<Vec<u8>> {
    let (query, mut length) = (query(name), [0; 2]);
    stream.write_all(&[&u16::try_from(query.len()).unwrap().to_be_bytes()[..], &query].concat())?;
    stream.read_exact(&mut length)?;
    let mut response = vec![0; usize::from(u16::from_be_bytes(length))];
    stream.read_exact(&mut response).map(|()| response)
}

fn has_address(response: std::io::Result<Vec<u8>>, address: [u8; 4]) -> Result<(), String> {
    let response = response.map_err(|error| error.to_string())?;
    if response.ends_with(&address) { Ok(()) } else { Err(format!("rcode {}", response[3] & 15)) }
}

/// The machine's name server: every name has the address [`EXTERNAL`]. It is slow, so that queries are waiting at any moment.
fn serve_external_names(pid: u32) -> impl FnMut(u64) -> Result<(), String> + Send + 'static {
    let socket = beside(pid, || UdpSocket::bind("127.0.0.1:53").unwrap()).join().unwrap();
    socket.set_nonblocking(true).unwrap();
    move |_| {
        let mut buffer = [0; 512];
        while let Ok((_, peer)) = socket.recv_from(&mut buffer) {
            let end = 12 + buffer[12..].iter().position(|byte| *byte == 0).unwrap() + 5;
            let (head, record) = ([0x81, 0x80, 0, 1, 0, 1, 0, 0, 0, 0], [0xc0, 12, 0, 1, 0, 1, 0, 0, 0, 30, 0, 4]);
            let _ = socket.send_to(&[&buffer[..2], &head, &buffer[12..end], &record, &EXTERNAL].concat(), peer);
        }
        Ok(())
    }
}

/// The processes of the instance that have this name.
fn processes(server: &Server, name: &str) -> Vec<i32> {
    let all = Hierarchy::detect().unwrap().pids(&Instance::of(&server.data_dir()).scoped_name());
    let is_named =
        |pid: &i32| std::fs::read_to_string(format!("/proc/{pid}/comm")).is_ok_and(|comm| comm.trim() == name);
    all.into_iter().filter(is_named).collect()
}

/// Waits for these numbers of standbys and stand-ins.
fn wait_for_helpers(server: &Server, expected: [usize; 2]) {
    assert_eventually!(60, format!("{expected:?} standbys and stand-ins"), {
        let found = ["coracle-standby", "coracle-dns"].map(|name| processes(server, name).len());
        if found == expected { Ok(()) } else { Err(format!("{found:?}")) }
    });
}

fn pid_file(server: &Server) -> PathBuf {
    coracle_node::lock::pid_file(&server.data_dir())
}

#[test]
fn no_query_and_no_call_fails_while_the_node_restarts_or_is_killed() {
    let (host, resolv_conf) = (Host::new(), tempfile::NamedTempFile::new().unwrap());
    run(host.command("ip").args(["addr", "add", "fd77::1/64", "dev", "eth0", "nodad"]));
    std::fs::write(&resolv_conf, "nameserver 127.0.0.1\n").unwrap();
    let resolver = format!("--resolv-conf={}", resolv_conf.path().display());
    let flags = ["--cluster-cidr=10.42.0.0/16,fd42::/48", "--service-cidr=10.43.0.0/16,fd43::/112", &resolver];
    let mut server = Server::start_on(host, &flags);
    assert_eventually!(60, "the pod is created", server.apply_try(WORKLOAD));
    server.kubectl(&["wait", "pod/web", "--for=condition=Ready", "--timeout=60s"]);
    let pod = container_of(&server.kubectl(&["get", "pod/web", "-o", "jsonpath={.metadata.uid}"])).unwrap();
    let node = std::fs::read_to_string(pid_file(&server)).unwrap().parse().unwrap();
    let mut upstream = Probes::default();
    upstream.add(node, "upstream".into(), serve_external_names(node));

    let (mut probes, mut connections) = (Probes::default(), Probes::default());
    for (dns, service) in [("10.43.0.10:53", "10.43.0.80:80"), ("[fd43::a]:53", "[fd43::80]:80")] {
        let (dns, service): (SocketAddr, SocketAddr) = (dns.parse().unwrap(), service.parse().unwrap());
        assert_eventually!(60, "the Service responds", beside(pod, move || call(service)).join().unwrap());
        probes.add(pod, format!("call to {service}"), move |_| call(service));
        for (zone, address) in [("", [10, 43, 0, 80]), ("example", EXTERNAL)] {
            // External names are never in the cache.
            let name = move |client: &str, number: u64| match zone {
                "" => "web.default.svc.cluster.local".to_owned(),
                _ => format!("{client}-{number}-{}.{zone}", dns.is_ipv4()),
            };
            let what = |client: &str| format!("{} at {dns}", name(client, 0));
            probes.add(pod, what("udp"), move |number| has_address(by_datagram(dns, &name("udp", number)), address));
            probes.add(pod, what("tcp"), move |number| {
                has_address(connect(dns).and_then(|mut stream| by_stream(&mut stream, &name("tcp", number))), address)
            });
            let mut stream = beside(pod, move || connect(dns).unwrap()).join().unwrap();
            connections.add(pod, format!("one connection for {}", what("kept")), move |number| {
                has_address(by_stream(&mut stream, &name("kept", number)), address)
            });
        }
    }
    wait_for_helpers(&server, [1, 0]);
    probes.assert_unharmed("before the restart");

    // Changes of the last moment count, for the stand-in and for the next start.
    server.kubectl(&["create", "service", "clusterip", "late", "--tcp=80", "--clusterip=10.43.0.81"]);
    let late = move || {
        let resolve = || by_datagram(([10, 43, 0, 10], 53).into(), "late.default.svc.cluster.local");
        has_address(beside(pod, resolve).join().unwrap(), [10, 43, 0, 81])
    };
    assert_eventually!(60, "the new Service resolves", late());
    server.stop();
    // A stop does not wait for a disk that stalls, and reports that.
    assert!(late().is_ok() || server.log().contains("the cluster DNS may lack the last changes"), "{:?}", late());
    probes.assert_unharmed("after SIGTERM");
    server.start_again();
    wait_for_helpers(&server, [1, 0]);
    probes.assert_unharmed("after the restart");
    connections.assert_unharmed("after the restart");
    drop(connections);

    // What a killed process has read is lost with it, so no attempt is under way at that instant.
    let turn = probes.shared.turn.write().unwrap();
    server.kill9();
    drop(turn);
    probes.assert_unharmed("after SIGKILL");
    server.start_again();
    wait_for_helpers(&server, [1, 0]);
    let attempts = probes.assert_unharmed("after the second restart");
    println!("{attempts} queries and calls, none failed");
    drop(probes);

    let standby = processes(&server, "coracle-standby")[0];
    kill9(standby.try_into().unwrap());
    assert_eventually!(60, "the standby is replaced", {
        let found = processes(&server, "coracle-standby");
        if found.len() == 1 && found[0] != standby { Ok(()) } else { Err(format!("{found:?}")) }
    });
    server.stop();
    late().unwrap();
    wait_for_helpers(&server, [0, 1]);
    let stand_in = processes(&server, "coracle-dns")[0];
    let program = std::fs::read_link(format!("/proc/{stand_in}/exe")).unwrap();
    assert!(program.to_string_lossy().starts_with("/memfd:"), "{program:?} could not be overwritten");
    server.coracle(&["stop-pods"]);
    wait_for_helpers(&server, [0, 0]);
}

#[test]
fn a_node_without_pods_has_no_standby() {
    let mut server = Server::start(&[]);
    let run = ["run", "one", "--image=coracle.local/hello", r#"--overrides={"spec":{"hostNetwork":true}}"#];
    assert_eventually!(60, "the pod is created", server.kubectl_try(&run));
    wait_for_helpers(&server, [1, 0]);
    server.kubectl(&["delete", "pod/one", "--timeout=60s"]);
    wait_for_helpers(&server, [0, 0]);
    server.stop();
    wait_for_helpers(&server, [0, 0]);
}
