//! Stories about Ingresses and Gateways, and what they share.

mod chart;
mod external_names;
mod gateway;
mod keys;
mod memory;
pub mod nodes;
mod process;
mod rules;
mod tls_options;
mod traefik_routes;

use std::path::Path;
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::thread::JoinHandle;

use coracle_common::instance::Instance;

use crate::assert_eventually;
pub use crate::harness::{output, shows as wait_for};

/// The host name of [`SHOP`].
pub const HOST: &str = "shop.example.com";
/// A pod that responds with `Hello from <its name>`, its Service `shop`, and an Ingress for [`HOST`].
pub const SHOP: &str = "
apiVersion: apps/v1
kind: Deployment
metadata: {name: shop}
spec:
  selector: {matchLabels: {app: shop}}
  template:
    metadata: {labels: {app: shop}}
    spec:
      containers:
        - name: shop
          image: coracle.local/hello
          ports: [{name: http, containerPort: 8080}]
          readinessProbe: {tcpSocket: {port: http}, periodSeconds: 1}
          lifecycle: {preStop: {sleep: {seconds: 3}}}
---
apiVersion: v1
kind: Service
metadata: {name: shop}
spec: {selector: {app: shop}, ports: [{port: 80, targetPort: http}]}
---
apiVersion: networking.k8s.io/v1
kind: Ingress
metadata: {name: shop}
spec:
  rules:
    - host: shop.example.com
      http: {paths: [{path: /, pathType: Prefix, backend: {service: {name: shop, port: {number: 80}}}}]}
";

/// Makes `curl`, a command on some host, send its requests for every name to `address`, and fail on a status from 400 on.
pub fn via(mut curl: Command, address: &str) -> Command {
    curl.args(["-sS", "--fail", "--noproxy", "*", "--max-time", "20", "--connect-to", &format!("::{address}:")]);
    curl
}

/// The text of the feed that a command prints, up to the first commit. The feed itself never ends.
fn first_commit(command: &mut Command) -> String {
    use std::io::BufRead;
    let mut reader = crate::harness::Background(command.stdout(std::process::Stdio::piped()).spawn().unwrap());
    let lines = std::io::BufReader::new(reader.0.stdout.take().unwrap()).lines().map(Result::unwrap);
    lines.take_while(|line| line != "commit").collect::<Vec<_>>().join("\n")
}

/// The proxy processes of the instance in `data_dir`.
pub fn proxies(data_dir: &Path) -> Vec<u32> {
    let cgroup = format!("/{}/ingress/", Instance::of(data_dir).scoped_name());
    let pids =
        std::fs::read_dir("/proc").unwrap().flatten().filter_map(|entry| entry.file_name().to_str()?.parse().ok());
    let is_member =
        |pid: &u32| std::fs::read_to_string(format!("/proc/{pid}/cgroup")).is_ok_and(|text| text.contains(&cgroup));
    // A process that has exited stays in its cgroup until process 1 reaps it.
    pids.filter(is_member).filter(|pid| std::fs::read_link(format!("/proc/{pid}/exe")).is_ok()).collect()
}

/// Waits until the instance has exactly one proxy process, which is not `previous`.
pub fn proxy_other_than(data_dir: &Path, previous: Option<u32>) -> u32 {
    // The process that forks the proxy into its namespace is briefly alone in the cgroup.
    let is_detached = |pid| {
        let status = std::fs::read_to_string(format!("/proc/{pid}/status")).unwrap_or_default();
        status.lines().any(|line| line.starts_with("NSpid:") && line.ends_with("\t1"))
    };
    assert_eventually!(
        90,
        "one new proxy runs",
        match proxies(data_dir)[..] {
            [pid] if Some(pid) != previous && is_detached(pid) => Ok(pid),
            ref all => Err(format!("{all:?}")),
        }
    )
}

/// Waits until the instance has no proxy process.
pub fn no_proxy(data_dir: &Path) {
    wait_for("[]", || Ok(format!("{:?}", proxies(data_dir))));
}

/// Runs a command again and again until it is dropped or fails.
pub struct Load {
    rounds: Arc<AtomicUsize>,
    is_stopped: Arc<AtomicBool>,
    thread: Option<JoinHandle<Result<(), String>>>,
}

impl Load {
    pub fn start(mut command: Command) -> Load {
        let (rounds, is_stopped) = (Arc::new(AtomicUsize::new(0)), Arc::new(AtomicBool::new(false)));
        let (counted, stop) = (rounds.clone(), is_stopped.clone());
        let thread = std::thread::spawn(move || {
            while !stop.load(Ordering::Relaxed) {
                output(&mut command)?;
                counted.fetch_add(1, Ordering::Relaxed);
            }
            Ok(())
        });
        let mut load = Load { rounds, is_stopped, thread: Some(thread) };
        load.assert_unbroken("the start");
        load
    }

    /// Fails if any run has failed, including one that begins after this call.
    pub fn assert_unbroken(&mut self, during: &str) {
        let enough = self.rounds.load(Ordering::Relaxed) + 2;
        assert_eventually!(90, "requests continue", {
            if let Some(thread) = self.thread.take_if(|thread| thread.is_finished()) {
                panic!("a request failed during {during}: {:?}", thread.join().unwrap());
            }
            if self.rounds.load(Ordering::Relaxed) >= enough { Ok(()) } else { Err(String::new()) }
        });
    }
}

impl Drop for Load {
    fn drop(&mut self) {
        self.is_stopped.store(true, Ordering::Relaxed);
        drop(self.thread.take().map(JoinHandle::join));
    }
}
