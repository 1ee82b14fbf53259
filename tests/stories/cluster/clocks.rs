//! Clocks that start in 1970, are stale, or are ahead for a moment.

use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::sync::Arc;

use jiff::Timestamp;

use super::hosts::{Cluster, Host, Role};
use crate::assert_eventually;
use crate::clock::{self, DAY};
use crate::harness::binary;

const TIMEOUT: u64 = 120;
const BEHIND: &str = "the system clock is behind";
const POD_TOKEN: &str = "exec hello -- cat /var/run/secrets/kubernetes.io/serviceaccount/token";

/// Started machines with these roles and clocks.
fn cluster_of(machines: &[(Role, i64)], server_flags: &[&str]) -> Option<Cluster> {
    if !clock::IS_SUPPORTED {
        coracle_golden::skip("the clock of a process can be shifted only on amd64");
        return None;
    }
    let mut cluster = Cluster::empty();
    for &(role, offset) in machines {
        start_machine(&mut cluster, role, offset, server_flags);
    }
    Some(cluster)
}

fn start_machine(cluster: &mut Cluster, role: Role, offset: i64, server_flags: &[&str]) -> usize {
    let host = cluster.add(role, if role == Role::Server { server_flags } else { &[] });
    cluster.hosts[host].clock = Some(offset);
    cluster.start(host);
    if role == Role::Server {
        is_ok(&cluster.hosts[host], "/readyz");
    }
    host
}

/// The output of a program that has the host's clock.
fn run(host: &Host, program: &Path, args: &str) -> String {
    let mut command = host.command(program);
    command.args(args.split(' ')).stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped());
    command.env("KUBECACHEDIR", host.kubeconfig().with_file_name("cache"));
    let output = clock::spawn(&mut command, program, host.clock.unwrap()).wait_with_output().unwrap();
    let text = if output.stdout.is_empty() { output.stderr } else { output.stdout };
    String::from_utf8_lossy(&text).trim().to_owned()
}

fn coracle(host: &Host, args: &str) -> String {
    run(host, &binary(), &format!("{args} --data-dir={}", host.data_dir().display()))
}

fn kubectl_program() -> PathBuf {
    let path = std::env::var_os("PATH").unwrap();
    std::env::split_paths(&path).map(|dir| dir.join("kubectl")).find(|file| file.exists()).unwrap()
}

fn kubectl(host: &Host, args: &str) -> String {
    run(host, &kubectl_program(), &format!("--kubeconfig={} {args}", host.kubeconfig().display()))
}

/// The server's response to a client that has only the CA and a token, as in a pod.
fn whoami(host: &Host, token: &str) -> String {
    let ca = host.data_dir().join("server/tls/server-ca.crt");
    let access = format!("--server=https://{} --certificate-authority={} --token={token}", host.api(), ca.display());
    run(host, &kubectl_program(), &format!("--kubeconfig=/dev/null {access} auth whoami"))
}

fn bootstrap_token(host: &Host, ttl: &str) -> String {
    let text = coracle(host, &format!("token create --ttl={ttl}"));
    text.lines().next().and_then(|line| line.split_once("::")).expect(&text).1.to_owned()
}

fn shows(wanted: &str, read: impl Fn() -> String) {
    assert_eventually!(TIMEOUT, wanted, {
        let text = read();
        text.contains(wanted).then_some(()).ok_or(text)
    });
}

/// A failure contains the word too, for each check that has passed.
fn is_ok(host: &Host, path: &str) {
    assert_eventually!(TIMEOUT, path, {
        let text = kubectl(host, &format!("get --raw {path}"));
        (text == "ok").then_some(()).ok_or(text)
    });
}

fn reports_no_wrong_clock(host: &Host) {
    assert_eventually!(TIMEOUT, "status reports no wrong clock", {
        let text = coracle(host, "status --verbose");
        (text.contains("plausible") && !text.contains(" clock ")).then_some(()).ok_or(text)
    });
}

fn run_pod(host: &Host) {
    shows("created", || kubectl(host, "run hello --image=coracle.local/hello"));
    shows("Running", || kubectl(host, "get pod hello"));
}

fn step(cluster: &mut Cluster, seconds: i64) {
    cluster.hosts.iter_mut().for_each(|host| assert!(host.set_clock(seconds)));
}

/// Waits until a time in an object is within a day of the host's clock.
fn follows_clock(host: &Host, object: &str, field: &str) {
    assert_eventually!(TIMEOUT, format!("{field} of {object} follows the clock"), {
        let text = kubectl(host, &format!("get {object} -o=jsonpath={{{field}}}"));
        let offset = text.parse().map(|time: Timestamp| time.duration_since(Timestamp::now()).as_secs());
        offset.is_ok_and(|offset| (offset - host.clock.unwrap()).abs() < DAY).then_some(()).ok_or(text)
    });
}

#[test]
fn a_cluster_that_is_founded_in_1970_works_before_and_after_its_clocks_are_set() {
    let machines = [(Role::Server, clock::to_1970()), (Role::Agent, clock::to_1970()), (Role::Agent, 0)];
    let Some(mut cluster) = cluster_of(&machines, &["--disable-agent"]) else { return };
    let server = &cluster.hosts[0];
    shows(" Ready", || kubectl(server, "get node a1"));
    shows("cordoned", || kubectl(server, "cordon a2"));
    run_pod(server);
    shows("1970-", || kubectl(server, "get pod hello -o=jsonpath={.metadata.creationTimestamp}"));
    shows("system:serviceaccount:", || whoami(server, &kubectl(server, POD_TOKEN)));
    shows("system:bootstrap:", || whoami(server, &bootstrap_token(server, "1h")));
    shows(BEHIND, || coracle(server, "status"));
    shows(BEHIND, || coracle(&cluster.hosts[1], "status"));
    shows("the clock of node a2 differs", || coracle(server, "status"));
    shows("set it first", || coracle(server, "clock accept"));

    step(&mut cluster, 0);
    let server = &cluster.hosts[0];
    follows_clock(server, "lease a1 -n=kube-node-lease", ".spec.renewTime");
    shows("system:serviceaccount:", || whoami(server, &kubectl(server, POD_TOKEN)));
    is_ok(server, "/api/v1/nodes/a2/proxy/healthz");
    reports_no_wrong_clock(server);
    assert!(cluster.hosts[2].set_clock(400 * DAY));
    shows("the clock of this machine or of a server is wrong", || coracle(&cluster.hosts[2], "status"));
}

#[test]
fn an_expired_token_stays_refused_until_an_earlier_time_is_accepted() {
    let Some(mut cluster) = cluster_of(&[(Role::Server, 0)], &["--disable-agent"]) else { return };
    let [valid, expired] = ["1h", "1s"].map(|ttl| bootstrap_token(&cluster.hosts[0], ttl));
    shows("Unauthorized", || whoami(&cluster.hosts[0], &expired));
    shows("created", || kubectl(&cluster.hosts[0], "create namespace last-write"));
    for offset in [clock::to_1970(), -2 * DAY] {
        cluster.hosts[0].kill9();
        step(&mut cluster, offset);
        shows(BEHIND, || coracle(&cluster.hosts[0], "clock"));
        cluster.start(0);
        shows("system:bootstrap:", || whoami(&cluster.hosts[0], &valid));
        assert!(whoami(&cluster.hosts[0], &expired).contains("Unauthorized"));
    }
    shows("is now", || coracle(&cluster.hosts[0], "clock accept"));
    assert!(whoami(&cluster.hosts[0], &expired).contains("system:bootstrap:"));

    cluster.hosts[0].stop();
    step(&mut cluster, -3 * DAY);
    shows("is now", || coracle(&cluster.hosts[0], "clock accept"));
    cluster.start(0);
    reports_no_wrong_clock(&cluster.hosts[0]);
}

#[test]
fn servers_that_are_behind_join_and_use_the_time_of_the_others() {
    let Some(mut cluster) = cluster_of(&[(Role::Server, 500 * DAY)], &["--disable-agent"]) else { return };
    let expired = bootstrap_token(&cluster.hosts[0], "1s");
    // One at a time: a server in 1970 follows the earliest plausible clock, which becomes that of the last one.
    for offset in [clock::to_1970(), 0] {
        let joined = start_machine(&mut cluster, Role::Server, offset, &["--disable-agent"]);
        let (right, wrong) = (&cluster.hosts[0], &cluster.hosts[joined]);
        shows("the time of the other servers", || coracle(wrong, "status"));
        shows("system:serviceaccount:", || whoami(right, &kubectl(wrong, "create token default")));
        shows("system:serviceaccount:", || whoami(wrong, &kubectl(right, "create token default")));
        shows("Unauthorized", || whoami(wrong, &expired));
        shows(&format!("the clock of server {} differs", wrong.name), || coracle(right, "status"));
    }
}

#[test]
fn a_time_that_was_taken_from_another_server_ends_with_its_correction() {
    let Some(mut cluster) = cluster_of(&[(Role::Server, 0); 2], &["--disable-agent"]) else { return };
    let token = bootstrap_token(&cluster.hosts[0], "1h");
    assert!(cluster.hosts[1].set_clock(800 * DAY));
    shows("the time of the other servers", || cluster.hosts[0].log());
    // Longer than the renewal of certificates and the poll that follow a step.
    std::thread::sleep(std::time::Duration::from_secs(5));
    assert!(cluster.hosts[1].set_clock(0));
    shows("system:bootstrap:", || whoami(&cluster.hosts[0], &token));
    reports_no_wrong_clock(&cluster.hosts[0]);
}

#[test]
fn a_clock_that_was_ahead_at_the_first_start_or_beyond_the_life_of_the_cas_leaves_no_harm() {
    let Some(mut cluster) = cluster_of(&[(Role::Server, 400 * DAY)], &[]) else { return };
    run_pod(&cluster.hosts[0]);
    let token = kubectl(&cluster.hosts[0], POD_TOKEN);
    let create = "create cronjob daily --image=coracle.local/hello --schedule=@daily -- true";
    shows("created", || kubectl(&cluster.hosts[0], create));
    let recovers = |cluster: &mut Cluster| {
        step(cluster, 0);
        let server = &cluster.hosts[0];
        follows_clock(server, "lease s1 -n=kube-node-lease", ".spec.renewTime");
        follows_clock(server, "cronjob daily", ".status.lastScheduleTime");
        shows("system:serviceaccount:", || whoami(server, &token));
        reports_no_wrong_clock(server);
    };
    recovers(&mut cluster);
    step(&mut cluster, 20 * 365 * DAY);
    shows("the system clock is years ahead", || cluster.hosts[0].log());
    shows("the system clock is years ahead", || coracle(&cluster.hosts[0], "status"));
    recovers(&mut cluster);
    step(&mut cluster, 2 * DAY);
    shows("the system clock jumped", || coracle(&cluster.hosts[0], "status"));
    follows_clock(&cluster.hosts[0], "cronjob daily", ".status.lastScheduleTime");
    shows("daily-", || kubectl(&cluster.hosts[0], "get jobs"));
}

#[test]
fn in_1970_the_certificate_of_a_registry_can_be_expired_but_not_too_new() {
    let Some(cluster) = cluster_of(&[(Role::Server, clock::to_1970())], &[]) else { return };
    let host = &cluster.hosts[0];
    // Dates are checked before the issuer.
    for (year, expected) in [(2020, "certificate has expired"), (2090, "unknown authority")] {
        let (key, ip) = (rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap(), host.address);
        let mut params = rcgen::CertificateParams::new([ip.to_string()]).unwrap();
        [params.not_before, params.not_after] = [1, 12].map(|month| rcgen::date_time_ymd(year, month, 1));
        let chain = vec![params.self_signed(&key).unwrap().der().clone()];
        let tls = rustls::ServerConfig::builder_with_provider(Arc::new(coracle_http::tls::provider()));
        let tls = tls.with_safe_default_protocol_versions().unwrap().with_no_client_auth();
        let tls = Arc::new(tls.with_single_cert(chain, key.serialize_der().try_into().unwrap()).unwrap());
        let bind = move || async move { std::net::TcpListener::bind((ip, 0)).unwrap() };
        let listener = cluster.client(0, bind).join().unwrap();
        let create = format!("run p{year} --image={}/app", listener.local_addr().unwrap());
        std::thread::spawn(move || {
            for mut stream in listener.incoming().flatten() {
                let _ = rustls::ServerConnection::new(tls.clone()).unwrap().complete_io(&mut stream);
            }
        });
        shows("created", || kubectl(host, &create));
        shows(expected, || kubectl(host, &format!("describe pod p{year}")));
    }
}
