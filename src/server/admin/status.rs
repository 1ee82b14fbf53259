//! `coracle status`: everything that can be wrong with this server and its cluster, each with what to do.

use std::path::Path;
use std::time::{Duration, Instant, SystemTime};

use bytes::Bytes;
use coracle_raft::MembershipStatus;
use http::{Request, StatusCode, header};
use http_body_util::Full;
use serde::{Deserialize, Serialize};

use super::Admin;
use super::certificates::{self, CertificateView};
use super::disk_usage::{self, DiskUsage};
use super::members::{self, MemberView};
use super::workloads;
use crate::auth::pki::clock;
use crate::auth::pki::rotation::Progress;
use crate::server::rotation::followers::{self, Kind, RotationView};
use crate::server::{VERSION, cluster};
use crate::storage::objects::Objects;

/// Less than this free is worth a warning.
const LITTLE_SPACE: u64 = 1 << 30;
/// A sync that takes longer is worth a warning: every write waits for one.
const SLOW_SYNC: Duration = Duration::from_millis(100);
/// Clocks that are further apart are worth a warning, in seconds.
const SKEW: i64 = 5;
/// So long before the end of the old keys those who have not followed are a problem.
const LAST_CALL: jiff::SignedDuration = jiff::SignedDuration::from_hours(24);
/// A member that lacks more entries is worth a warning.
const FAR_BEHIND: u64 = 10_000;

/// What there is to say.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct StatusView {
    /// Name of this server.
    pub name: String,
    /// Its id.
    pub id: String,
    /// Its URL.
    pub address: String,
    /// Version of the program.
    pub version: String,
    /// `leader`, `follower`, `learner`, or what else it is.
    pub role: String,
    /// Name of the leader.
    pub leader: Option<String>,
    /// All servers.
    pub members: Vec<MemberHealth>,
    /// The disk under the data folder.
    pub disk: Disk,
    /// What takes space on it.
    #[serde(default)]
    pub disk_usage: Vec<DiskUsage>,
    /// This machine's clock.
    pub clock: String,
    /// Certificates of this server.
    pub certificates: Vec<CertificateView>,
    /// The replacement of the cluster's keys, while one is under way.
    #[serde(default)]
    pub rotation: Option<RotationView>,
    /// What is wrong.
    pub problems: Vec<Problem>,
}

/// A server and whether it is well.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct MemberHealth {
    /// Who.
    #[serde(flatten)]
    pub member: MemberView,
    /// `ready`, `not ready: ...` or `unreachable: ...`.
    pub health: String,
    /// How far its clock is ahead of this machine's, in seconds.
    pub clock_ahead: Option<i64>,
}

/// The disk under the data folder.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Disk {
    /// Bytes free.
    pub free: u64,
    /// Bytes in all.
    pub size: u64,
    /// How long one small durable write took, in microseconds; none when it failed.
    pub sync_microseconds: Option<u64>,
}

/// Something that is wrong.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Problem {
    /// What.
    pub what: String,
    /// The remedy.
    pub remedy: String,
}

pub(super) fn problem(what: impl Into<String>, remedy: impl Into<String>) -> Problem {
    Problem { what: what.into(), remedy: remedy.into() }
}

/// Checks everything.
pub async fn collect(admin: &Admin) -> StatusView {
    let cluster = &admin.cluster;
    let views = members::list(cluster);
    let probes = views.into_iter().map(|view| probe(admin, view));
    let members: Vec<MemberHealth> = futures::future::join_all(probes).await;
    let data_dir = admin.settings.data_dir.clone();
    let disk = tokio::task::spawn_blocking(move || measure_disk(&data_dir)).await.unwrap_or(Disk {
        free: 0,
        size: 0,
        sync_microseconds: None,
    });
    let settings = admin.settings.clone();
    let disk_usage = tokio::task::spawn_blocking(move || disk_usage::measure_all(&settings)).await.unwrap_or_default();
    let standing = *cluster.node.standing().borrow();
    let own_id = cluster::to_text(cluster.node.id());
    let own = members.iter().find(|m| m.member.id == own_id);
    let role = match (standing, own) {
        (MembershipStatus::Removed, _) => "removed from the cluster",
        (MembershipStatus::Superseded, _) => "left behind by a restored cluster",
        (MembershipStatus::Member, Some(own)) if own.member.leader => "leader",
        (MembershipStatus::Member, Some(own)) if own.member.learner => "learner",
        (MembershipStatus::Member, Some(_)) => "follower",
        (MembershipStatus::Member, None) => "waiting to be let in",
    };
    let born = cluster.keyring.keys.current().server_ca.not_before();
    let clock_problem = clock::problem(SystemTime::now(), clock::earliest(Some(born)));
    let certificates = certificates::list(admin);
    let mut problems: Vec<Problem> =
        cluster.address.machine.problem().map(|(what, remedy)| problem(what, remedy)).into_iter().collect();
    problems.extend(of_members(&members, &own_id, role));
    problems.extend(of_disk(&disk));
    let in_vain = crate::server::cluster_settings::without_effect(&admin.settings);
    problems.extend(in_vain.into_iter().map(|(what, remedy)| problem(what, remedy)));
    let (objects, now) = (Objects::new(cluster.node.store().clone()), jiff::Timestamp::now());
    let workloads = tokio::task::spawn_blocking(move || workloads::problems(&objects, now.as_second()));
    problems.extend(match workloads.await {
        Ok(Ok(found)) => found,
        Ok(Err(error)) => vec![problem(format!("the objects of the cluster cannot be read: {error}"), "see the log")],
        Err(error) => vec![problem(format!("the objects of the cluster could not be checked: {error}"), "see the log")],
    });
    problems.extend(of_dns(admin).await);
    problems
        .extend(clock_problem.iter().map(|why| problem(why.clone(), "set the clock (timedatectl, or an NTP client)")));
    problems.extend(certificates.iter().filter(|c| c.state != "ok").map(of_certificate));
    let rotation = followers::view(admin).await.inspect_err(|error| tracing::warn!(%error, "reading the rotation"));
    let rotation = rotation.ok().filter(|rotation| rotation.phase.is_some());
    problems.extend(rotation.iter().flat_map(|rotation| of_rotation(rotation, jiff::Timestamp::now())));
    StatusView {
        rotation,
        name: cluster.name.clone(),
        id: own_id,
        address: format!("https://{}", cluster.address),
        version: VERSION.to_owned(),
        role: role.to_owned(),
        leader: members.iter().find(|m| m.member.leader).map(|m| m.member.name.clone()),
        disk,
        disk_usage,
        clock: clock_problem.unwrap_or_else(|| "plausible".to_owned()),
        certificates,
        problems,
        members,
    }
}

/// Asks a server how it is; its clock is in the header of every answer.
async fn probe(admin: &Admin, member: MemberView) -> MemberHealth {
    let address = member.address.trim_start_matches("https://").to_owned();
    let request = Request::get("/readyz").header("host", "kubernetes").body(Full::new(Bytes::new()));
    let (Some(id), Ok(request)) = (cluster::from_text(&member.id), request) else {
        return MemberHealth { member, health: "unknown".to_owned(), clock_ahead: None };
    };
    let begin = SystemTime::now();
    let answer = admin.cluster.peers.request(id, &address, request).await;
    let (health, clock_ahead) = match answer {
        Ok(answer) => {
            let date = answer.headers().get(header::DATE).and_then(|date| date.to_str().ok()).and_then(seconds_of);
            let here = begin.duration_since(SystemTime::UNIX_EPOCH).map(|d| d.as_secs() as i64).unwrap_or_default();
            let health = match answer.status() {
                StatusCode::OK => "ready".to_owned(),
                _ => format!("not ready: {}", reasons(&String::from_utf8_lossy(answer.body()))),
            };
            (health, date.map(|there| there - here))
        }
        Err(error) => (format!("unreachable: {error}"), None),
    };
    MemberHealth { member, health, clock_ahead }
}

/// Seconds since 1970 of an HTTP date (RFC 9110, 5.6.7).
fn seconds_of(date: &str) -> Option<i64> {
    let parsed = jiff::fmt::rfc2822::DateTimeParser::new().parse_timestamp(date.replace("GMT", "+0000")).ok()?;
    Some(parsed.as_second())
}

/// What failed, out of the text of `/readyz`.
fn reasons(text: &str) -> String {
    let failed = text.lines().filter_map(|line| line.strip_prefix("[-]")?.split_once(" failed: "));
    failed.map(|(name, why)| format!("{name}: {why}")).collect::<Vec<_>>().join("; ")
}

fn measure_disk(data_dir: &Path) -> Disk {
    let (free, size) = match nix::sys::statvfs::statvfs(data_dir) {
        Ok(all) => (all.blocks_available() * all.fragment_size(), all.blocks() * all.fragment_size()),
        Err(_) => (0, 0),
    };
    let probe = data_dir.join("server/status.probe");
    let begin = Instant::now();
    let synced = std::fs::File::create(&probe).and_then(|mut file| {
        use std::io::Write;
        file.write_all(&[0; 512])?;
        file.sync_data()
    });
    let took = begin.elapsed();
    // Nothing reads it.
    let _ = std::fs::remove_file(&probe);
    Disk { free, size, sync_microseconds: synced.ok().map(|()| u64::try_from(took.as_micros()).unwrap_or(u64::MAX)) }
}

/// `own`: the id of this server.
fn of_members(members: &[MemberHealth], own: &str, role: &str) -> Vec<Problem> {
    let mut problems = Vec::new();
    let voters = members.iter().filter(|m| !m.member.learner).count();
    let alive = members.iter().filter(|m| !m.member.learner && !m.health.starts_with("unreachable")).count();
    let restart_others = "start the other servers, or see that they reach each other on port 6443";
    match role {
        // What it knows of the others is of the past.
        "removed from the cluster" => {
            return vec![problem(
                "this server was removed from the cluster",
                "stop it for good (`coracle uninstall`), or after that start it with --server and --token to join anew",
            )];
        }
        "waiting to be let in" => problems.push(problem("this server is in no cluster yet", restart_others)),
        _ if !members.iter().any(|m| m.member.leader) => problems.push(problem(
            format!("the cluster has no leader: {alive} of {voters} servers are reached, {} are needed", voters / 2 + 1),
            format!(
                "{restart_others}; if they are lost for good, stop this server and run `coracle server --cluster-reset` here"
            ),
        )),
        _ => {}
    }
    for m in members {
        let name = &m.member.name;
        if m.member.id == own && m.health.starts_with("unreachable: ") {
            let what = format!("this server does not reach itself at {}, where others look for it", m.member.address);
            let remedy = "see that --advertise-address and --node-ip are addresses that lead to this machine";
            problems.push(problem(what, remedy));
        } else if let Some(why) = m.health.strip_prefix("unreachable: ") {
            let remedy = format!("start it, or remove it if it is gone for good: coracle member remove {name}");
            problems.push(problem(format!("server {name} is not reached: {why}"), remedy));
        } else if let Some(why) = m.health.strip_prefix("not ready: ") {
            problems.push(problem(format!("server {name} is not ready: {why}"), "see its log"));
        }
        if let Some(ahead) = m.clock_ahead.filter(|ahead| ahead.abs() > SKEW) {
            let what = format!("the clock of server {name} differs from this machine's by {ahead} s");
            problems.push(problem(what, "set both clocks by NTP"));
        }
        if let Some(lag) = m.member.lag.filter(|lag| *lag > FAR_BEHIND) {
            problems
                .push(problem(format!("server {name} lacks {lag} entries of the log"), "wait, or look at its disk"));
        }
    }
    if voters == 2 {
        let what = "the cluster has two servers: it stops when either of them is lost";
        problems.push(problem(what, "add a third server"));
    }
    problems
}

/// The responder of this machine's node, asked as its pods do.
async fn of_dns(admin: &Admin) -> Vec<Problem> {
    let settings = &admin.settings;
    if !settings.agent || !settings.node.dns {
        return Vec::new();
    }
    let mut problems = Vec::new();
    for address in &settings.cluster_dns {
        if let Err(why) = coracle_agent::dns::relay::check(*address, &settings.cluster_domain).await {
            let what = format!("the cluster's DNS does not answer at {address} on this node: {why}");
            problems.push(problem(what, "see that `lo` has this address (`ip addr show lo`), and the log"));
        }
    }
    problems
}

fn of_disk(disk: &Disk) -> Vec<Problem> {
    let mut problems = Vec::new();
    if disk.free < LITTLE_SPACE {
        problems.push(problem(format!("{} MiB are free on the disk of the data folder", disk.free >> 20), "make room"));
    }
    match disk.sync_microseconds {
        None => problems.push(problem("the data folder cannot be written", "look at the disk (dmesg)")),
        Some(took) if Duration::from_micros(took) > SLOW_SYNC => problems.push(problem(
            format!("a durable write takes {} ms: every write to the API waits for one", took / 1000),
            "use a faster disk for the data folder, or find what else keeps it busy",
        )),
        Some(_) => {}
    }
    problems
}

/// Who has not followed when the old keys end has to join again: that is worth a warning the day before.
fn of_rotation(rotation: &RotationView, now: jiff::Timestamp) -> Vec<Problem> {
    let Some(ends) = rotation.ends.filter(|ends| ends.duration_since(now) < LAST_CALL) else { return Vec::new() };
    let late = rotation.followers.iter().filter(|one| one.progress != Progress::Followed);
    late.map(|one| {
        let (what, remedy) = match one.kind {
            Kind::Server => ("server", "member remove"),
            Kind::Node => ("node", "kubectl delete node"),
        };
        let name = &one.name;
        problem(
            format!("{what} {name} does not have the new keys of the cluster yet; the old ones end at {ends:.0}"),
            format!("start it before that, else it has to join again; if it is gone for good: coracle {remedy} {name}"),
        )
    })
    .collect()
}

fn of_certificate(certificate: &CertificateView) -> Problem {
    let what = format!("the certificate {:?} {} ({})", certificate.name, certificate.state, certificate.expires);
    problem(what, "coracle certificate rotate")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn member(name: &str, leader: bool, health: &str) -> MemberHealth {
        let member = MemberView {
            name: name.into(),
            id: name.into(),
            address: String::new(),
            leader,
            learner: false,
            lag: None,
            reachable: None,
        };
        MemberHealth { member, health: health.into(), clock_ahead: Some(0) }
    }

    #[test]
    fn a_healthy_cluster_has_no_problems_and_each_fault_has_a_remedy() {
        let well = [member("a", true, "ready"), member("b", false, "ready"), member("c", false, "ready")];
        assert_eq!(of_members(&well, "a", "leader"), []);
        let mut ill = well.clone();
        ill[2].health = "unreachable: connection refused".into();
        ill[1].clock_ahead = Some(-3600);
        let text = format!("{:?}", of_members(&ill, "a", "leader"));
        for part in ["server c is not reached", "member remove c", "differs from this machine's by -3600 s"] {
            assert!(text.contains(part), "{part} is missing in {text}");
        }
        let itself = format!("{:?}", of_members(&ill, "c", "follower"));
        assert!(itself.contains("does not reach itself") && !itself.contains("member remove"), "{itself}");
        ill[0].member.leader = false;
        ill[1].health = "unreachable: x".into();
        let text = format!("{:?}", of_members(&ill, "a", "follower"));
        assert!(
            text.contains("1 of 3 servers are reached, 2 are needed") && text.contains("--cluster-reset"),
            "{text}"
        );
    }

    #[test]
    fn who_has_not_followed_is_a_problem_on_the_last_day() {
        let now = jiff::Timestamp::now();
        let follower = |name: &str, progress| followers::Follower { kind: Kind::Node, name: name.into(), progress };
        let view = |hours| RotationView {
            generation: 1,
            phase: Some(crate::auth::pki::rotation::Phase::Issue),
            started: Some(now),
            ends: Some(now + jiff::SignedDuration::from_hours(hours)),
            early: false,
            followers: vec![follower("a1", Progress::Followed), follower("a2", Progress::Away)],
        };
        assert_eq!(of_rotation(&view(48), now), []);
        let late = of_rotation(&view(1), now);
        assert!(late.len() == 1 && late[0].remedy.ends_with("coracle kubectl delete node a2"), "{late:?}");
    }

    #[test]
    fn reasons_and_dates_are_read() {
        assert_eq!(reasons("[+]ping ok\n[-]store failed: no leader\nreadyz check failed\n"), "store: no leader");
        assert_eq!(seconds_of("Sun, 06 Nov 1994 08:49:37 GMT"), Some(784_111_777));
        assert_eq!(seconds_of("yesterday"), None);
    }
}
