//! What must hold while faults last, and after they have ended.

use std::collections::HashSet;
use std::net::{Ipv4Addr, UdpSocket};

use serde_json::Value;

use super::plan::{Machine, Step};
use super::site::Site;
use super::user::{NODE_PORT, OBJECTS, TIMEOUT, call};
use crate::cluster::switch::inside;

pub const SECRET: &str = "/api/v1/namespaces/default/secrets/kept";
pub const REFUSED: &[&str] = &["is refused: ", "this machine runs no pods", "confirm that it is not a copy"];

/// Words of `coracle status` for a cause that stops the pods of the machine.
fn local_causes(step: Step, machine: Machine) -> &'static [&'static str] {
    match step {
        Step::FullDisk(on) if on == machine => &["is full", "is nearly full", "No space", "DiskPressure"],
        Step::Copy(on) | Step::OldImage(on) | Step::NewBoard(on) if on == machine => REFUSED,
        Step::DamagedFile(on, ..) if on == machine => &["waits for the API", "is damaged"],
        _ => &[],
    }
}

/// Words for a cause that stops the API of a server.
fn api_causes(step: Step) -> &'static [&'static str] {
    match step {
        Step::Off(_) | Step::Partition(_) | Step::OfflineBoot(_) | Step::FullDisk(_) => {
            &["no majority", "a copy; waiting for", "reach each other"]
        }
        Step::Copy(_) | Step::OldImage(_) => &["is refused: ", "no majority"],
        Step::NewAddress(_) => &["member locate"],
        Step::Reset(_) => &["member keep"],
        Step::WrongClock(..) => &["clock"],
        _ => &[],
    }
}

/// The problems that the machine reports, with their remedies.
pub fn problems(site: &mut Site, machine: Machine) -> String {
    let text = site.command(machine, "status -o json", 60).unwrap_or_else(|text| text);
    serde_json::from_str::<Value>(&text).map_or(text, |status| status["problems"].to_string())
}

pub fn get(site: &Site, server: Machine, path: &str) -> Result<Value, String> {
    match site.cluster.get(server, path) {
        Ok((200, body)) => Ok(body),
        other => Err(format!("{path} on {server}: {other:?}")),
    }
}

pub fn resolve_service(name: &str) -> std::io::Result<Ipv4Addr> {
    let socket = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0))?;
    socket.set_read_timeout(Some(TIMEOUT))?;
    let mut query = b"\0\x07\x01\0\0\x01\0\0\0\0\0\0".to_vec();
    query.push(u8::try_from(name.len()).unwrap());
    query.extend(name.as_bytes());
    query.extend(b"\x07default\x03svc\x07cluster\x05local\0\0\x01\0\x01");
    socket.send_to(&query, (Ipv4Addr::new(10, 43, 0, 10), 53))?;
    let mut response = [0; 512];
    let length = socket.recv(&mut response)?;
    let address = response[..length].last_chunk::<4>().filter(|_| response[7] == 1);
    address.map(|bytes| Ipv4Addr::from(*bytes)).ok_or_else(|| std::io::Error::other("no address"))
}

/// Calls the application on the machine by its name, its node port and its Ingress.
fn application(site: &Site, machine: Machine) -> Result<(), String> {
    let host = &site.cluster.hosts[machine];
    let address = host.address;
    let calls = move || {
        let service = resolve_service("web").map_err(|error| format!("DNS: {error}"))?;
        // An endpoint stays in use until its node counts as lost.
        let retried = |address, port| (0..3).fold(call(address, port), |last, _| last.or_else(|_| call(address, port)));
        retried(service, 80)?;
        retried(address, NODE_PORT)?;
        retried(address, 80)
    };
    inside(&host.namespace, calls).join().unwrap()
}

pub fn explains(site: &mut Site, machine: Machine, failure: &str, causes: &[&str]) -> Result<(), String> {
    let problems = problems(site, machine);
    if causes.iter().any(|cause| problems.contains(cause)) { Ok(()) } else { Err(format!("{failure}\n{problems}")) }
}

/// Each machine with power serves the application and the API, or its status names a cause among the steps.
pub fn serves_or_explains(site: &mut Site, steps: &[Step]) {
    for machine in site.machines.clone() {
        if !site.has_power(machine) {
            continue;
        }
        let mut causes: Vec<&str> = steps.iter().flat_map(|step| local_causes(*step, machine)).copied().collect();
        site.until(&format!("machine {machine} serves the application or names the cause"), |site| {
            application(site, machine).or_else(|failure| explains(site, machine, &failure, &causes))
        });
        if site.servers.contains(&machine) {
            causes.extend(steps.iter().flat_map(|step| api_causes(*step)));
            site.until(&format!("server {machine} is ready or names the cause"), |site| {
                get(site, machine, "/readyz").map(drop).or_else(|failure| explains(site, machine, &failure, &causes))
            });
        }
    }
}

/// Runs the command that a status recommends, if one of the steps is known to need an administrator. Returns all problems.
fn follow_remedies(site: &mut Site, steps: &[Step]) -> String {
    let mut all = Vec::new();
    for machine in site.machines.clone() {
        let problems = problems(site, machine);
        for step in steps {
            let words = match *step {
                Step::NewAddress(_) if problems.contains("member locate") => {
                    let others = site.servers.clone().filter(|server| *server != machine);
                    let addresses: Vec<_> =
                        others.map(|server| site.cluster.hosts[server].address.to_string()).collect();
                    format!("member locate {}", addresses.join(" "))
                }
                Step::Copy(on) | Step::OldImage(on) if on == machine && problems.contains("this server is refused") => {
                    "member takeover".to_owned()
                }
                // The other servers may have formed a majority and served the client before they met the reset one.
                Step::Reset(on) if on == machine && problems.contains("member keep reset") => {
                    "member keep reset".to_owned()
                }
                _ => continue,
            };
            let _ = site.order(machine, &words, 30);
        }
        all.push(format!("status of {machine}: {problems}"));
    }
    all.join("\n")
}

/// All servers vote and have one state, and all nodes are connected.
fn is_whole(site: &mut Site) -> Result<(), String> {
    for server in site.servers.clone() {
        get(site, server, "/readyz")?;
        let text = site.command(server, "member hash -o json", 60).unwrap_or_else(|text| text);
        let hashes: Value = serde_json::from_str(&text).unwrap_or_default();
        assert_ne!(hashes["result"], "different", "{text}");
        let voters = hashes["members"].as_array().into_iter().flatten().filter(|member| member["learner"] == false);
        if hashes["result"] != "equal" || voters.count() != site.servers.len() {
            return Err(text);
        }
    }
    for machine in site.machines.clone() {
        get(site, 0, &format!("/api/v1/nodes/{}/proxy/healthz", site.cluster.hosts[machine].name))?;
    }
    let upgrade: Value = serde_json::from_str(&site.command(0, "upgrade --status -o json", 60)?).unwrap();
    if upgrade["plan"]["pending"].as_array().is_some_and(|pending| !pending.is_empty()) {
        return Err(upgrade.to_string());
    }
    let daemons = &get(site, 0, "/apis/apps/v1/namespaces/default/daemonsets/web")?["status"];
    if daemons["numberReady"] == site.machines.len() { Ok(()) } else { Err(daemons.to_string()) }
}

/// Writes are accepted, and every server has all that were acknowledged.
pub fn no_write_is_lost(site: &mut Site) {
    let wanted = site.user.totals().0 + 3;
    site.until("writes are accepted", |site| if site.user.totals().0 >= wanted { Ok(()) } else { Err(String::new()) });
    let kept = site.user.kept();
    for server in site.servers.clone() {
        let list = site.until("the objects are listed", |site| get(site, server, OBJECTS));
        let names: HashSet<_> =
            list["items"].as_array().unwrap().iter().filter_map(|item| item["metadata"]["name"].as_str()).collect();
        let lost: Vec<_> = kept.iter().filter(|name| !names.contains(name.as_str())).collect();
        assert!(lost.is_empty(), "server {server} has lost acknowledged writes: {lost:?}");
        let secret = site.until("the Secret opens", |site| get(site, server, SECRET));
        assert_eq!(secret["data"]["key"], "dmFsdWU=");
    }
}

pub fn recovers(site: &mut Site, steps: &[Step]) {
    site.until("the cluster is whole", |site| {
        is_whole(site).map_err(|failure| format!("{failure}\n{}", follow_remedies(site, steps)))
    });
    site.user.set_rewinding(false);
    no_write_is_lost(site);
    for machine in site.machines.clone() {
        site.until(&format!("machine {machine} serves the application"), |site| application(site, machine));
        log_is_clean(site, machine);
    }
}

/// A divergence and a panic heal by themselves, so only the log shows them.
pub fn log_is_clean(site: &Site, machine: Machine) {
    let log = site.cluster.hosts[machine].log();
    assert_eq!(log.lines().find(|line| line.contains("state differs") || line.contains("panicked")), None);
}
