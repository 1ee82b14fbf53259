//! Many clusters come and go beside a real one, which must not notice.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use super::machine::Machine;
use super::{APPLICATION, FETCH};
use crate::assert_eventually;
use crate::environment::number;
use crate::harness::{Host, Server};

/// The flags of `up`, and what happens before `down`. The rounds take them in turn.
const SHAPES: [(&str, &str); 5] = [
    ("", ""),
    ("--offline", ""),
    ("--agents 1", "coracle dev kill agent-1"),
    ("", "kill -9 $(pgrep --full \"dev-keeper $CORACLE_DEV_DIR/\")"),
    ("--servers 3 --agents 2", "coracle dev cut server-1"),
];
const REQUEST_INTERVAL: Duration = Duration::from_millis(20);
const PODS: &str = "jsonpath={range .items[*]}{.metadata.uid} {.status.containerStatuses[*].restartCount} {end}";

/// Ends the load, also when a round fails.
struct Done<'a>(&'a AtomicBool);

impl Drop for Done<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

/// Returns how many requests succeeded, and the errors of the others.
fn repeat(done: &AtomicBool, request: impl Fn(usize) -> Result<String, String>) -> (usize, Vec<String>) {
    let mut succeeded = 0;
    let mut errors = Vec::new();
    while !done.load(Ordering::Relaxed) {
        match request(succeeded) {
            Ok(_) => succeeded += 1,
            Err(error) => errors.push(error),
        }
        std::thread::sleep(REQUEST_INTERVAL);
    }
    (succeeded, errors)
}

#[test]
#[ignore = "takes minutes: run it with tests/run dev-rounds"]
fn rounds_of_up_and_down_leave_no_trace_and_cost_a_real_cluster_no_request() {
    let rounds = number("ROUNDS", 100);
    let host = Host::new();
    let machine = Machine::on(&host);
    let real = Server::start_on(host, &[]);
    machine.run(&format!(
        "export KUBECONFIG={}\n{}",
        real.kubeconfig().display(),
        APPLICATION.replace("/var/lib/of-the-pod", "$DIR/real")
    ));
    let ingress = format!("http://{}/", real.host.address);
    assert_eventually!(120, "the real Ingress", real.fetch(&ingress, true));
    let service = format!("http://{}/", real.kubectl(&["get", "service", "web", "-o", "jsonpath={.spec.clusterIP}"]));
    let pods = real.kubectl(&["get", "pods", "-o", PODS]);
    let before = machine.state();

    let began = Instant::now();
    let done = AtomicBool::new(false);
    let write = |count: usize| real.kubectl_try(&["annotate", "--overwrite", "service/web", &format!("count={count}")]);
    let loads = std::thread::scope(|scope| {
        let loads = [
            ("Ingress", scope.spawn(|| repeat(&done, |_| real.fetch(&ingress, true)))),
            ("Service", scope.spawn(|| repeat(&done, |_| real.fetch(&service, false)))),
            ("API", scope.spawn(|| repeat(&done, write))),
        ];
        let guard = Done(&done);
        for (flags, accident) in SHAPES.iter().cycle().take(rounds) {
            machine.run(&format!("coracle dev up --publish 8080:80 {flags}\n{APPLICATION}"));
            machine.eventually(FETCH);
            machine.run(&format!("{accident}\ncoracle dev down"));
            machine.assert_no_trace_of("dev", &before);
        }
        drop(guard);
        loads.map(|(name, thread)| (name, thread.join().unwrap()))
    });

    println!("{rounds} rounds in {} s", began.elapsed().as_secs());
    for (name, (succeeded, errors)) in loads {
        println!("{name}: {succeeded} requests succeeded, {} failed", errors.len());
        assert_eq!(errors, [""; 0], "{name}");
        assert!(succeeded > 0, "{name} had no load");
    }
    assert_eq!(real.kubectl(&["get", "pods", "-o", PODS]), pods);
    real.wait_until_status("nothing is wrong", |status| status.starts_with("Nothing is wrong."));
}
